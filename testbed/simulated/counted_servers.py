"""Yields the balancer's counters of an idle service of `queueing_servers.py`, for tests of single parts."""

from collections.abc import Iterator, Mapping

from metrics.observation import Activity
from testbed.simulated.queueing_servers import HEALTHY, Fault, QueueingServers, idle


class CountedServers:
    """`count` servers, which the counters call s0, s1 and so on; each answers `rate` requests a second in `took_ms`.

    Attributes:
        now_s: the time of the latest counts; a test may add a gap.
    """

    def __init__(self, seed: int, *, count=10, rate=6.0, took_ms=22.0, length_s=320.0) -> None:
        self.names, self.now_s, self._length_s = tuple(f"s{number}" for number in range(count)), 1000.0, length_s
        self._servers = QueueingServers(idle(took_ms, count, rate, seed=seed, length_s=length_s))

    def seconds(self, seconds: int, faults: Mapping[int, Fault] | None = None) -> Iterator[Activity]:
        """What is counted in each of the next seconds, while the servers with these numbers have these faults."""
        servers = self._servers
        for number, server in enumerate(servers.servers):
            servers.suffer((faults or {}).get(number, HEALTHY), server.name)
        for _ in range(seconds):
            self.now_s += 1.0
            servers.advance_to(servers.now_s + 1.0)
            assert servers.now_s <= self._length_s, "the service has no more requests"
            yield servers.read(self.names, self.now_s, 0.0)
