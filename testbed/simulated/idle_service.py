"""A service of `queueing_servers.py` whose requests never wait, with weights of 1, zones, a backup and a load gauge."""

from dataclasses import replace
from functools import partial

import numpy as np

from controller.balancers.kind import Weight
from controller.config import loader
from controller.sources.detection.by_counters import BalancerEvidence
from controller.sources.services import Services
from metrics.observation import columns_of
from testbed.simulated.governed_queues import BY_COUNTERS, GovernedQueues
from testbed.simulated.queueing_servers import BUCKETS_S, HEALTHY, Fault, QueueingServers, idle

LEARNED_S = 75  # until its usual response times are known
SLOW, FAILING, BROKEN = Fault(late_s=0.3), Fault(errors=0.4), Fault(errors=0.8)
SLOW_BUCKET = BUCKETS_S.index(0.25) + 1


def idle_service(size, rate=20.0, length_s=260.0):
    """Servers that answer `rate` requests a second each, within about 20 ms."""
    return idle(20, size, rate, length_s=length_s)


class WeightedServers(QueueingServers):
    """Servers that each have a weight of 1, and get the `zones` in turn; one may be a `backup`.

    Attributes:
        faults: of the servers that are not healthy.
        capacity: the requests a second that make a server fully busy; None if the load is not measured.
        overload: the fault of a server that is more than fully busy; the load is not measured then.
        ignores_weights: whether all servers get the same requests, whatever their weights.
    """

    ignores_weights = False

    def __init__(self, service, *, zones=(), capacity=None, overload=None, backup=None):
        super().__init__(service)
        self.faults, self.capacity, self.overload = {}, capacity, overload
        self._zones, self._backup = zones, backup
        self.table.update(dict.fromkeys(self.table, Weight(1)))

    def values(self):
        """The weights of the servers, in order."""
        return [weight.value for weight in self.table.values()]

    def drained(self):
        """The servers that IACE has drained."""
        return {server.name for server in self.servers if server.drained}

    def bad_and_all(self):
        """The answers so far that have failed or were slow, and all answers."""
        bad = sum(server.errors + sum(server.by_bucket[SLOW_BUCKET:]) for server in self.servers)
        return np.array([bad, sum(sum(server.by_bucket) for server in self.servers)])

    def loads(self):
        """How busy each server is."""
        serving = self._serving()
        weights = np.array([self.table[server.name].value * (server in serving) for server in self.servers])
        return self._service.rate * len(weights) * weights / max(1, weights.sum()) / self.capacity

    def evidence(self):
        """The source of evidence, and the configuration."""
        fleet = {**BY_COUNTERS["fleet"], "group": ["zone"] if self._zones else []}
        config = loader.load(None, {**BY_COUNTERS, "fleet": fleet})
        services = Services(config.fleet)
        for number, server in enumerate(self.servers if self._zones else ()):
            services.learn(server.name, {"zone": self._zones[number % len(self._zones)]})
        source = _WithLoads if self.capacity and not self.overload else BalancerEvidence
        return source(self, services, now_s=lambda: self.now_s + 0.5), config

    def advance_to(self, until_s):
        is_overloaded = self.loads() > 1.0 if self.overload else [False] * len(self.servers)
        for server, has_too_many in zip(self.servers, is_overloaded, strict=True):
            self.suffer(self.overload if has_too_many else self.faults.get(server.name, HEALTHY), server.name)
        super().advance_to(until_s)

    def nodes(self, *_):
        waits = self._backup is not None and self.named[self._backup] not in self._serving()
        nodes = [replace(node, is_backup=node.name == self._backup) for node in super().nodes()]
        is_backed_up = any(node.is_backup and node.serving for node in nodes)
        return [
            replace(
                node,
                waiting=waits and node.is_backup,
                has_backup=waits and len(nodes) == 2,
                is_backed_up=is_backed_up and not node.is_backup,
            )
            for node in nodes
        ]

    def read(self, servers, at_s, ends_s):
        activity = super().read(servers, at_s, ends_s)  # with a backup that is not in use
        return replace(activity, counts=columns_of(activity.counts, tuple(self.named), activity.servers))

    def _serving(self):
        serving = super()._serving()
        return [server for server in serving if server.name != self._backup] or serving

    def _weight(self, server):
        return 1.0 if self.ignores_weights else super()._weight(server)


class _WithLoads(BalancerEvidence):
    def latest(self, *arguments):
        loads = self._counters.loads()
        return [
            replace(observation, fleet=observation.fleet.with_counts(load=loads))
            for observation in super().latest(*arguments)
        ]


class WeightedStage(GovernedQueues):
    """Such servers after a healthy time; `fleet` has the further arguments of `WeightedServers`."""

    def __init__(self, size, policy=None, *, dry_run=False, healthy_s=15, rate=20.0, **fleet):
        super().__init__(
            idle_service(size, rate),
            WeightedServers.evidence,
            simulate=partial(WeightedServers, **fleet),
            policy=policy,
            dry_run=dry_run,
        )
        self.tick(healthy_s)

    def suffer(self, seconds, **faults):
        """Let these servers have these faults, and the others none; returns the share of bad requests in that time."""
        self.servers.faults, before = faults, self.servers.bad_and_all()
        self.tick(seconds)
        assert self.servers.now_s <= self._length_s, "the service has no more requests"
        bad, total = self.servers.bad_and_all() - before
        return bad / max(1, total)
