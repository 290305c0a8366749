"""Turns the answers of a QECS server into observations, with its nodes or with its KPIs alone."""

import math
from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from controller.cluster.plants import contract, wire
from controller.cluster.plants.client import Client
from metrics.errors import PlantUnavailableError
from metrics.kpi import CATALOGUE
from metrics.observation import SIGNAL_NAMES, NodeSignals, Observation, ReportedGravity, Topology

BAD_STATES = ("CRITICAL", "SAFE_MODE", "FAILED")  # the words by which QECS v1.5 raises an alarm


class Count:
    """A count of the server, which may restart.

    The server's clock may be set, too. A count has been set back only after two consecutive answers with lower
    numbers, in order: a single one is a late answer, or comes from a lagging replica.

    Attributes:
        last: its latest value that was used.
    """

    def __init__(self, last: float = -math.inf) -> None:
        self.last = last
        self._lower: float | None = None

    def is_set_back(self, value: float) -> bool:
        """Whether the count has restarted, if it now has this value."""
        previous, self._lower = self._lower, value if value < self.last else None
        return self._lower is not None and previous is not None and value > previous


class NodeFeed:
    """Reads ticks with the signals of the nodes; one object per connection.

    Nodes may join, leave and change their cluster: each answer lists them. Missing or non-numeric evidence is NaN; an
    answer whose arrays do not match its own nodes is rejected as a whole.

    Args:
        client: sends requests to the server.
        monotonic_s: the controller's monotonic clock, s.

    Attributes:
        topology: nodes and clusters as of the latest answer.
    """

    def __init__(self, client: Client, monotonic_s: Callable[[], float]) -> None:
        self._client = client
        self._monotonic_s = monotonic_s
        self.topology: Topology | None = None
        self._count = Count()
        self._skipped = 0  # by how much our continuous tick numbers are ahead of the server's

    @property
    def position(self) -> float:
        """The server's number of the latest tick that was observed."""
        return self._count.last

    def connect(self, ends_s: float) -> float:
        """Read the nodes, and start observing at the latest tick; returns its number."""
        answer = self._client.ask(contract.NODES, ends_s)
        self.topology = _topology(answer, None)
        self._count.last = answer.tick - 1
        return answer.tick

    def observe(self, ends_s: float) -> Sequence[Observation]:
        """The ticks since the last call, oldest first."""
        answer = self._read(ends_s)
        latest_tick = answer.latest_tick
        if self._count.is_set_back(latest_tick):
            self._skipped += int(self._count.last) - (latest_tick - 1)
            self._count = Count(latest_tick - 1)
            answer = self._read(ends_s)
        received_s = self._monotonic_s()
        topology = _topology(answer, self.topology)
        last = int(self._count.last)
        observations = []
        for tick in answer.observations:
            # Ticks from before a change may refer to earlier nodes, whose names are no longer available.
            may_be_outdated = topology is not self.topology and tick is not answer.observations[-1]
            if may_be_outdated and len(tick.signals.active) != len(topology.nodes):
                continue
            if tick.tick <= last:
                problem = f"observations should rise from `after` on, but tick {tick.tick} follows {last}"
                raise self._client.invalid(contract.OBSERVATIONS, problem)
            observations.append(self._observation(tick, topology, received_s, answer.gravity_limit))
            last = tick.tick
        self._count.last = last
        self.topology = topology
        return observations

    def _read(self, ends_s: float) -> contract.Observations:
        arguments = {"after": self._count.last, "limit": contract.PAGE_TICKS}
        return self._client.ask(contract.OBSERVATIONS, ends_s, arguments=arguments)

    def _column(self, tick: contract.Tick, name: str, count: int) -> NDArray[Any]:
        values = getattr(tick.signals, name)
        if values is not None and len(values) != count:
            problem = f"signals.{name} should have an entry for each of the {count} nodes, got {len(values)}"
            raise self._client.invalid(contract.OBSERVATIONS, problem)
        return np.full(count, math.nan) if values is None else np.array(values)

    def _observation(
        self, tick: contract.Tick, topology: Topology, received_s: float, gravity_limit: float | None
    ) -> Observation:
        count = len(topology.nodes)
        columns = {name: self._column(tick, name, count) for name in SIGNAL_NAMES}
        gravity = (
            None if gravity_limit is None else ReportedGravity(self._column(tick, "gravity", count), gravity_limit)
        )
        return Observation(
            tick=tick.tick + self._skipped,
            plant_time_s=tick.plant_time_s,
            received_s=received_s,
            kpis=tick.kpis.by_name(),
            topology=topology,
            signals=NodeSignals(**columns),
            parameters=None if tick.parameters is None else tick.parameters.numbers(),
            safe_mode=tick.safe_mode,
            reported_gravity=gravity,
            bad_state=_bad_state(tick.kpis),
        )


class FigureFeed:
    """Reads a QECS v1.5 server, which publishes only cluster metrics and no nodes; one object per connection.

    Two routes are read: `GET /field/curvature_metrics`, and for missing values `GET /system/status`. The names in v1.5
    are those of the KPI catalogue or their aliases. Every new timestamp is a new tick.

    Args:
        client: sends requests to the server.
        monotonic_s: the controller's monotonic clock, s.
        own_kpis: the names that the configuration declares.

    Attributes:
        is_qecs: whether the server has published any other KPI when it was connected.
    """

    topology = None

    def __init__(self, client: Client, monotonic_s: Callable[[], float], own_kpis: Collection[str] = ()) -> None:
        self.is_qecs = True
        self._own_kpis = own_kpis
        self._client = client
        self._monotonic_s = monotonic_s
        self._clock = Count()
        self._tick = -1
        self._plant_time_s = 0.0

    @property
    def position(self) -> float:
        """The latest timestamp that was observed."""
        return self._clock.last

    def connect(self, ends_s: float) -> float:
        """Check that the server has both routes, and answers as v1.5 does; returns its timestamp."""
        curvature = self._client.find(contract.CURVATURE, ends_s)
        status = self._client.find(contract.STATUS, ends_s)
        if curvature is None or status is None:
            missing = contract.CURVATURE if curvature is None else contract.STATUS
            raise PlantUnavailableError(
                f"{self._client.url}: expected a QECS server, but it has no route {missing}; add it, or correct the URL"
            )
        self.is_qecs = any(name not in self._own_kpis for name in self._kpis(curvature, status))
        return curvature.timestamp

    def observe(self, ends_s: float) -> Sequence[Observation]:
        """The new observation since the last call, if any."""
        curvature = self._client.ask(contract.CURVATURE, ends_s)
        clock_s = curvature.timestamp
        if not (self._clock.is_set_back(clock_s) or clock_s > self._clock.last):
            return ()
        status = self._client.ask(contract.STATUS, ends_s)
        kpis = self._kpis(curvature, status)
        if self._tick >= 0:
            self._plant_time_s += max(0.0, clock_s - self._clock.last)
        self._tick, self._clock = self._tick + 1, Count(clock_s)
        return (
            Observation(
                tick=self._tick,
                plant_time_s=self._plant_time_s,
                received_s=self._monotonic_s(),
                kpis=kpis,
                safe_mode=curvature.safe_mode,
                bad_state=_bad_state(curvature, status, status.system_metrics),
            ),
        )

    def _kpis(self, curvature: contract.Curvature, status: contract.SystemStatus) -> dict[str, float]:
        """The KPIs, each from the first object that has a value for it; at least one is required."""
        kpis: dict[str, float] = {}
        for figures in (curvature, status, status.system_metrics):
            if figures is not None:
                for name, value in figures.by_name().items():
                    is_figure = name in CATALOGUE or name in self._own_kpis
                    if is_figure and math.isnan(kpis.get(name, math.nan)):
                        kpis[name] = value
        if not kpis:
            expected = ", ".join(self._own_kpis) or "cs, gas and rsi"
            names = wire.excerpt(", ".join(sorted(curvature.model_fields_set)))
            raise self._client.invalid(contract.CURVATURE, f"KPIs such as {expected} are missing, got {names}")
        return kpis


def _bad_state(*answers: contract.Figures | None) -> str:
    """The first of `BAD_STATES` that these answers report; "" without one. Any other value is no mistake."""
    for fields in (answer.model_extra or {} for answer in answers if answer is not None):
        if fields.get("safe_mode") is True:
            return "SAFE_MODE"
        for name in ("stability_state", "status"):
            if (state := str(fields.get(name)).upper()) in BAD_STATES:
                return state
    return ""


def _topology(answer: contract.Membership, previous: Topology | None) -> Topology:
    """The nodes of an answer; the `previous` object if nothing has changed."""
    nodes = tuple(answer.nodes)
    clusters = tuple(answer.clusters)
    cluster_of = np.array(answer.cluster_of or [0] * len(nodes), dtype=np.int32)
    has_same_names = previous is not None and (previous.nodes, previous.clusters) == (nodes, clusters)
    if previous is not None and has_same_names and np.array_equal(previous.cluster_of, cluster_of):
        return previous
    return Topology(nodes, clusters, cluster_of)
