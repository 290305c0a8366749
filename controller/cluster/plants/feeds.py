"""Turns the answers of a server into observations: of a cluster with or without nodes, or of an owner's program."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from controller.cluster.plants import contract, wire
from controller.cluster.plants.client import Client
from controller.runtime.suggestions import suggestion
from metrics.errors import PlantUnavailableError
from metrics.kpi import CATALOGUE
from metrics.observation import SIGNAL_NAMES, NodeSignals, Observation, ReportedGravity, Topology
from metrics.readings import as_reading, why_unreadable

BAD_STATES = ("CRITICAL", "SAFE_MODE", "FAILED")  # the words by which QECS v1.5 raises an alarm
SUGGESTED_FROM = 50  # members of an answer that may be a misspelt KPI; comparing thousands would delay each tick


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
        own_kpis: the names that the configuration declares.

    Attributes:
        topology: nodes and clusters as of the latest answer.
    """

    def __init__(self, client: Client, monotonic_s: Callable[[], float], own_kpis: Collection[str] = ()) -> None:
        self._own_kpis = own_kpis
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
        own_kpis, unreadable = _declared_kpis(self._own_kpis, tick.kpis)
        return Observation(
            tick=tick.tick + self._skipped,
            plant_time_s=tick.plant_time_s,
            received_s=received_s,
            kpis=tick.kpis.by_name() | own_kpis,
            topology=topology,
            signals=NodeSignals(**columns),
            parameters=None if tick.parameters is None else tick.parameters.numbers(),
            safe_mode=tick.safe_mode,
            reported_gravity=gravity,
            bad_state=_bad_state(tick.kpis),
            unreadable=unreadable,
        )


class TimestampFeed(ABC):
    """Reads a server without nodes; one object per connection.

    Two routes are read: `GET /field/curvature_metrics`, and for missing values `GET /system/status`. Every new
    timestamp is a new tick.

    Args:
        client: sends requests to the server.
        monotonic_s: the controller's monotonic clock, s.
        own_kpis: the names that the configuration declares.
    """

    topology = None

    def __init__(self, client: Client, monotonic_s: Callable[[], float], own_kpis: Collection[str] = ()) -> None:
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

    @abstractmethod
    def connect(self, ends_s: float) -> float:
        """Check that the server has both routes; returns its timestamp."""

    @abstractmethod
    def observe(self, ends_s: float) -> Sequence[Observation]:
        """The new observation since the last call, if any."""

    def _require[Answer: contract.Message](self, route: contract.Route[Answer], ends_s: float) -> Answer:
        answer = self._client.find(route, ends_s)
        if answer is None:
            expected = "a server with the declared KPIs" if self._own_kpis else "a QECS server"
            raise PlantUnavailableError(
                f"{self._client.url}: expected {expected}, but it has no route {route}; add it, or correct the URL"
            )
        return answer

    def _is_new(self, clock_s: float) -> bool:
        return self._clock.is_set_back(clock_s) or clock_s > self._clock.last

    def _next_observation(
        self, clock_s: float, kpis: Mapping[str, float], *answers: contract.Message | None
    ) -> Observation:
        """The tick with this timestamp. It has the declared KPIs of the `answers` besides `kpis`."""
        if self._tick >= 0:
            self._plant_time_s += max(0.0, clock_s - self._clock.last)
        self._tick += 1
        self._clock = Count(clock_s)
        own_kpis, unreadable = _declared_kpis(self._own_kpis, *answers)
        return Observation(
            tick=self._tick,
            plant_time_s=self._plant_time_s,
            received_s=self._monotonic_s(),
            kpis={**kpis, **own_kpis},
            unreadable=unreadable,
        )


class FigureFeed(TimestampFeed):
    """Reads a QECS v1.5 server. The names of its KPIs are those of the catalogue, or their aliases."""

    def connect(self, ends_s: float) -> float:
        """Check that the server has both routes, and answers as v1.5 does; returns its timestamp."""
        curvature = self._require(contract.CURVATURE, ends_s)
        self._kpis(curvature, self._require(contract.STATUS, ends_s))
        return curvature.timestamp

    def observe(self, ends_s: float) -> Sequence[Observation]:
        """The new observation since the last call, if any."""
        curvature = self._client.ask(contract.CURVATURE, ends_s)
        if not self._is_new(curvature.timestamp):
            return ()
        status = self._client.ask(contract.STATUS, ends_s)
        answers = (curvature, status, status.system_metrics)
        observation = self._next_observation(curvature.timestamp, self._kpis(curvature, status), *answers)
        return (replace(observation, safe_mode=curvature.safe_mode, bad_state=_bad_state(*answers)),)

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
            names = wire.excerpt(", ".join(sorted(curvature.model_fields_set)))
            raise self._client.invalid(contract.CURVATURE, f"KPIs such as cs, gas and rsi are missing, got {names}")
        return kpis


class ProgramFeed(TimestampFeed):
    """Reads an owner's program. An answer without any of its KPIs is a tick too, in which they are all unknown.

    Attributes:
        has_qecs_kpis: whether the server has published a KPI of QECS that is not declared, when it was connected.
    """

    has_qecs_kpis = False
    _has_status = False  # whether it has that route, which may have further KPIs

    def connect(self, ends_s: float) -> float:
        """Check that the server has the route of the KPIs; returns its timestamp."""
        kpis = self._require(contract.PROGRAM_KPIS, ends_s)
        status = self._client.find(contract.PROGRAM_STATUS, ends_s)
        self._has_status = status is not None
        names = {name for members in _members(kpis, status, status and status.system_metrics) for name in members}
        self.has_qecs_kpis = not names.difference(self._own_kpis).isdisjoint(contract.KPI_NAMES)
        return kpis.timestamp

    def observe(self, ends_s: float) -> Sequence[Observation]:
        """The new observation since the last call, if any."""
        kpis = self._client.ask(contract.PROGRAM_KPIS, ends_s)
        if not self._is_new(kpis.timestamp):
            return ()
        status = self._client.ask(contract.PROGRAM_STATUS, ends_s) if self._has_status else None
        return (self._next_observation(kpis.timestamp, {}, kpis, status, status and status.system_metrics),)


def _declared_kpis(
    names: Collection[str], *answers: contract.Message | None
) -> tuple[dict[str, float], dict[str, str]]:
    """The published ones of these KPIs, each from the first answer that has a number; and why some have no value."""
    kpis: dict[str, float] = {}
    unreadable: dict[str, str] = {}
    objects = _members(*answers)
    for name in names:
        values = [members[name] for members in objects if name in members]
        if not values:
            others = [key for members in objects for key in members if key not in names]
            unreadable[name] = wire.excerpt(f"is missing{suggestion(name, others[:SUGGESTED_FROM])}")
            continue
        kpis[name] = next((number for number in map(as_reading, values) if not math.isnan(number)), math.nan)
        if math.isnan(kpis[name]):
            unreadable[name] = wire.excerpt(why_unreadable(values[0]))
    return kpis, unreadable


def _members(*answers: contract.Message | None) -> list[Mapping[str, object]]:
    """The members of each answer that its model has no field for."""
    return [answer.model_extra or {} for answer in answers if answer is not None]


def _bad_state(*answers: contract.Figures | None) -> str:
    """The first of `BAD_STATES` that these answers report; "" without one. Any other value is no mistake."""
    for fields in _members(*answers):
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
