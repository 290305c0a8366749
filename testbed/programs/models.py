"""Models of programs, each with the parameters and the limits that its owner would declare."""

import math
from collections import deque
from dataclasses import dataclass


@dataclass(frozen=True)
class Range:
    """The range of a parameter, and the value that the owner has set."""

    low: float
    high: float
    owners: float
    is_whole: bool = True


class Program:
    """`step` takes the values, and the factors on the usual load and on the work of a request. All limits are maxima.

    Attributes:
        noise: of a second's measurement.
        affects, responds_in_s: what its owner could know of the parameters.
        costly: the parameter of which less is cheaper.
    """

    ranges: dict[str, Range]
    limits: dict[str, float]
    noise = 0.15
    affects: dict[str, dict[str, str]] | None = None
    responds_in_s = 0
    costly = ""

    def step(self, values, load, work):
        raise NotImplementedError


def queueing_share(busy, servers):
    """The mean wait in a queue with random arrivals, in units of one service time."""
    busy = min(busy, 0.97)
    return busy ** (math.sqrt(2 * (servers + 1)) - 1) / (servers * (1 - busy))


class Pool(Program):
    """Connections to a database. Too few make queries wait, and too many make them fight."""

    costly = "pool_size"

    def __init__(self, dice):
        self.query_s, self.backlog = dice.uniform(0.01, 0.05), 0.0
        size = dice.choice((5, 8, 10, 20))
        self.fight = 1 / (size * dice.uniform(4, 7)) ** 2
        self.rate = dice.uniform(0.5, 0.65) * size / self.query_s
        self.ranges = {"pool_size": Range(2, 16 * size, size)}
        self.limits = {"wait_ms": 1000 * self.query_s, "query_ms": 5000 * self.query_s}
        self.affects = {"pool_size": {"wait_ms": "lowers", "query_ms": "raises"}}

    def step(self, values, load, work):
        size, arrivals = values["pool_size"], self.rate * load
        active = size if self.backlog else min(size, 1.3 * arrivals * self.query_s * work)
        query_s = self.query_s * work * (1 + self.fight * active**2)
        capacity = size / query_s
        self.backlog = min(max(self.backlog + arrivals - capacity, 0.0), 5 * capacity)  # clients give up after 5 s
        wait_s = self.backlog / capacity + query_s * queueing_share(arrivals / capacity, size)
        return {"wait_ms": 1000 * wait_s + 0.1, "query_ms": 1000 * query_s}


class Cache(Program):
    """More memory helps only as it fills, and less hurts at once. Beyond the host's memory, it swaps."""

    noise = 0.06
    costly = "memory_mb"

    def __init__(self, dice):
        self.filled = memory = dice.choice((256, 512, 1024))
        self.working_set, self.host = memory * dice.uniform(1.05, 1.2), memory * dice.uniform(4.5, 7)
        self.fill_rate = memory / dice.uniform(10, 40)
        self.ranges = {"memory_mb": Range(memory / 4, memory * 8, memory)}
        self.limits = {"miss_share": 0.15, "latency_ms": 3.0}
        self.affects = {"memory_mb": {"miss_share": "lowers", "latency_ms": "raises"}}

    def step(self, values, load, work):
        miss_share = 1 - 0.98 * min(1.0, self.filled / (self.working_set * work * load**0.7)) ** 0.35
        self.filled = min(values["memory_mb"], self.filled + miss_share * load * self.fill_rate)
        return {"miss_share": miss_share, "latency_ms": 1 + 60 * max(0.0, self.filled / self.host - 1)}


class Consumer(Program):
    """Workers of a queue. The lag is a sum of the past, so it still rises after a step that helps too little."""

    noise = 0.05
    costly = "workers"

    def __init__(self, dice):
        workers, batch = dice.choice((2, 4, 6)), dice.choice((10, 20, 50))
        self.overhead_s, self.item_s, self.backlog = 0.01 * batch * dice.uniform(0.3, 2), 0.01, 0.0
        self.rate = dice.uniform(0.55, 0.7) * workers * batch / (self.overhead_s + batch * self.item_s)
        self.database_room = workers * dice.uniform(4, 6)
        self.ranges = {"workers": Range(1, 10 * workers, workers), "batch": Range(1, 1000, batch)}
        self.limits = {"lag_s": 10.0, "database_ms": 20.0}
        self.affects = {"workers": {"lag_s": "lowers", "database_ms": "raises"}, "batch": {"lag_s": "lowers"}}

    def step(self, values, load, work):
        batch_s = self.overhead_s + values["batch"] * self.item_s * work
        self.backlog = max(self.backlog + self.rate * load - values["workers"] * values["batch"] / batch_s, 0.0)
        database_ms = 10 * (1 + (values["workers"] / self.database_room) ** 3)
        return {"lag_s": self.backlog / (self.rate * load) + 1.5 * batch_s, "database_ms": database_ms}


class HotRows(Program):
    """Slower work means more fights over locks, so fewer connections are better. The measurements are very noisy."""

    noise = 0.7

    def __init__(self, dice):
        size = dice.choice((16, 24, 40))
        self.knee, self.need = size * dice.uniform(1.2, 1.5), size * dice.uniform(0.08, 0.12)
        self.ranges = {"pool_size": Range(2, 4 * size, size)}
        self.limits = {"query_ms": 150.0, "wait_ms": 100.0}
        self.affects = {"pool_size": {"query_ms": "raises", "wait_ms": "lowers"}}

    def step(self, values, load, work):
        size = values["pool_size"]
        query_ms = 50 * (1 + (size * work * load**0.5 / self.knee) ** 2.5)
        return {"query_ms": query_ms, "wait_ms": 2 + 100 * (self.need * load / size) ** 3}


class WebServer(Program):
    """Worker processes. A new number applies only after a reload of some seconds, and too many make the host swap."""

    costly = "workers"

    def __init__(self, dice):
        workers = dice.choice((3, 4, 8, 12))
        self.request_s, self.backlog = dice.uniform(0.03, 0.2), 0.0
        self.rate = dice.uniform(0.5, 0.65) * workers / self.request_s
        self.fitting = workers * dice.uniform(3, 5)
        self.responds_in_s = dice.choice((5, 20, 45))
        self.running = deque([workers] * (self.responds_in_s + 1), maxlen=self.responds_in_s + 1)
        self.ranges = {"workers": Range(1, 8 * workers, workers)}
        self.limits = {"latency_ms": 3000 * self.request_s, "failed_share": 0.02}
        self.affects = {"workers": {"latency_ms": "lowers", "failed_share": "lowers"}}

    def step(self, values, load, work):
        self.running.append(values["workers"])
        workers, arrivals = self.running[0], self.rate * load
        request_s = self.request_s * work * (1 + 8 * max(0.0, workers / self.fitting - 1))
        capacity = workers / request_s
        waiting = max(self.backlog + arrivals - capacity, 0.0)
        self.backlog = min(waiting, 3 * capacity)  # the listen queue refuses the rest
        latency_s = self.backlog / capacity + request_s * (1 + queueing_share(arrivals / capacity, workers))
        return {"latency_ms": 1000 * latency_s, "failed_share": 0.001 + (waiting - self.backlog) / arrivals}


class Heap(Program):
    """A garbage collector runs the more often the less room is left, and pauses the longer the larger the heap is."""

    noise = 0.25
    costly = "heap_mb"

    def __init__(self, dice):
        heap = dice.choice((512, 1024, 4096))
        self.live, self.usual_heap = heap * dice.uniform(0.35, 0.45), heap
        self.ranges = {"heap_mb": Range(heap / 4, heap * 8, heap), "threads": Range(1, 16, 4)}
        self.limits = {"collecting_share": 0.05, "pause_ms": dice.uniform(250, 400)}
        self.affects = {
            "heap_mb": {"collecting_share": "lowers", "pause_ms": "raises"},
            "threads": {"pause_ms": "lowers"},
        }

    def step(self, values, load, work):
        live = self.live * work
        room = max(values["heap_mb"] - live, 0.02 * live)
        pause_ms = 100 * values["heap_mb"] / self.usual_heap * (4 / values["threads"]) ** 0.7
        return {"collecting_share": min(0.9, 0.05 * load * live / room), "pause_ms": pause_ms}


class Admission(Program):
    """A limit on concurrent requests. Too low a limit refuses some, and too high a one makes all of them slow."""

    noise = 0.1

    def __init__(self, dice):
        limit = dice.choice((50, 100, 400))
        self.concurrent, self.knee = limit * dice.uniform(0.55, 0.7), limit * dice.uniform(2.0, 3.0)
        self.ranges = {"connections": Range(0, 6 * limit, limit)}
        self.limits = {"refused_share": 0.01, "latency_ms": 120.0}
        self.affects = {"connections": {"refused_share": "lowers", "latency_ms": "raises"}}

    def step(self, values, load, work):
        wanted = self.concurrent * load * work
        admitted = min(wanted, values["connections"])
        near_limit = 0.02 * (admitted / max(values["connections"], 1)) ** 8
        latency_ms = 40 * (1 + (admitted / self.knee) ** 4)
        return {"refused_share": 1 - admitted / wanted + near_limit + 0.0005, "latency_ms": latency_ms}


class Compaction(Program):
    """Files pile up while compaction is too slow, and reads search them all. Compaction takes the disk from writes."""

    costly = "compaction_mb_s"

    def __init__(self, dice):
        throughput = dice.choice((16, 32, 64))
        self.written, self.disk = throughput * dice.uniform(0.55, 0.7), throughput * dice.uniform(5, 7)
        self.file_mb, self.pending_mb = throughput * dice.uniform(3, 10), 0.0
        self.ranges = {"compaction_mb_s": Range(throughput / 4, 8 * throughput, throughput, is_whole=False)}
        self.limits = {"read_ms": 8.0, "write_ms": 6.0}
        self.affects = {"compaction_mb_s": {"read_ms": "lowers", "write_ms": "raises"}}

    def step(self, values, load, work):
        throughput = values["compaction_mb_s"]
        self.pending_mb = max(self.pending_mb + self.written * load * work - throughput, 0.0)
        disk_share = min(0.95, (throughput + self.written * load) / self.disk)
        return {"read_ms": 3 + self.pending_mb / self.file_mb, "write_ms": 1.5 / (1 - disk_share)}


KINDS = (Pool, Cache, Consumer, HotRows, WebServer, Heap, Admission, Compaction)
