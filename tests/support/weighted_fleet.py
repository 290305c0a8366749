"""A simulated balancer with weights and zones, governed with IACE's default settings."""

from dataclasses import replace

import numpy as np
from counted_servers import CountedFleet, usual_ms
from governed_fleet import FleetStage

from controller.config.sizes import for_size
from controller.fleet.balancers.kind import Weight, WeightTable
from controller.fleet.detection.by_counters import BalancerEvidence
from controller.fleet.services import Services
from controller.fleet.settings import FleetSettings
from controller.loop.plants.fleet_plant import FleetPlant

LEARNED_S = 75
HEALTHY, SLOW, FAILING = (0.0, 0.0), (300.0, 0.0), (0.0, 0.4)  # added milliseconds, and the share of errors


class WeightedFleet(CountedFleet):
    """Servers web1, web2 and so on, each with a weight of 1, which the `zones` get in turn; one may be a `backup`.

    Attributes:
        faults: how each server is now, if it is not healthy.
        table: the weights.
        capacity: the requests a second that make a server fully busy; None if the load is not measured.
        overload: the fault of a server that is more than fully busy.
        requests: the server of each request, and whether it was bad.
        ignores_weights: whether all servers get the same requests, whatever their weights.
    """

    ignores_weights = False

    def __init__(self, size, *, zones=(), capacity=None, overload=None, backup=None, **fleet):
        self._backup = backup
        self.faults, self.capacity, self.overload, self.requests = {}, capacity, overload, []
        self.table = {f"web{number + 1}": Weight(1) for number in range(size)}
        super().__init__(size, self._answer, **fleet)
        settings = FleetSettings(group=("zone",) if zones else ())
        services = Services(settings)
        for number, name in enumerate(self.servers if zones else ()):
            services.learn(name, {"zone": zones[number % len(zones)]})
        self._plant = FleetPlant(BalancerEvidence(self, services, now_s=lambda: self.now_s + 0.5), settings, self)
        self._plant.connect(60.0)
        self.remember, self.share_work = self._plant.remember, self._plant.share_work

    def values(self):
        """The weights of the servers, in order."""
        return [weight.value for weight in self.table.values()]

    def stop_clients(self):
        """Send no requests any more."""
        self.rate = 0.0

    def observe(self):
        load = np.array([self._load(name) for name in self.servers]) if self.capacity and not self.overload else None
        return [replace(own, fleet=own.fleet.with_counts(load=load)) for own in super().observe()]

    def nodes(self, ours, deadline_s):
        waits = self._backup is not None and self._backup not in self._serving()
        return [
            replace(member, has_weight=True, waiting=waits and member.name == self._backup, has_backup=waits)
            for member in super().nodes(ours, deadline_s)
        ]

    def weights(self, *_):
        table = {name: replace(weight, serves=not self.servers[name].drained) for name, weight in self.table.items()}
        return [WeightTable(table, 256, lambda weights, _: self.table.update(weights))]

    def reduce(self, node, share):
        self._plant.reduce(node, share, key="reduce", epoch=1, ttl_s=900.0)

    def isolate(self, node, *mark):
        """Without a mark, as the plant; with one, as the balancer."""
        if mark:
            self.servers[node].drained = True
        else:
            self._plant.isolate(node, key="isolate", epoch=1, ttl_s=900.0)

    def restore(self, node, *mark):
        """The same."""
        if mark:
            self.servers[node].drained = False
        else:
            self._plant.restore(node, key="restore", epoch=1)

    def _serving(self):
        servers = self.servers.values()
        serving = [own.name for own in servers if own.passes_check and not own.drained and not own.by_operator]
        return [name for name in serving if name != self._backup] or serving

    def _load(self, name):
        weights = {server: self.table[server].value for server in self._serving()}
        return self.rate * weights.get(name, 0) / max(1, sum(weights.values())) / self.capacity

    def _choose(self, _client):
        serving = self._serving()
        weights = None if self.ignores_weights else [self.table[name].value for name in serving]
        return self._random.choices(serving, weights)[0] if serving else None

    def _answer(self, name, _client, _second):
        is_overloaded = self.overload and self._load(name) > 1.0
        more_ms, errors = self.overload if is_overloaded else self.faults.get(name, HEALTHY)
        is_error = self._random.random() < errors
        self.requests.append((name, is_error or more_ms > 0.0))
        return usual_ms(self._random) + more_ms, is_error


class WeightedStage(FleetStage):
    """Such a fleet after a healthy time; it takes `LEARNED_S` to know its usual response times."""

    def __init__(self, size, policy=None, *, dry_run=False, healthy_s=15, **fleet):
        plant = WeightedFleet(size, **{"rate": 20.0 * size, **fleet})
        super().__init__(size, policy={**for_size(size), **(policy or {})}, dry_run=dry_run, plant=plant)
        self.tick(healthy_s)

    def suffer(self, seconds, **faults):
        """Let these servers have these faults, and the others none; returns the share of bad requests in that time."""
        self.plant.faults, self.plant.requests = faults, []
        self.tick(seconds)
        return sum(is_bad for _, is_bad in self.plant.requests) / max(1, len(self.plant.requests))
