"""Backtests a recording of servers that do the same work, with the policy and the comparison of a live fleet.

Servers are compared within their service. `recorded_readers.py` turns their rows into signals.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from controller.backtest import backtest
from controller.backtest.backtest import base_name, names_of_servers
from controller.backtest.balancing import Balancing
from controller.backtest.documents import Description, NamedOutcome
from controller.backtest.recorded_readers import SignalReaders, requests_and_errors, traffic_in
from controller.backtest.recorded_signals import (
    Meaning,
    RecordedSignal,
    compared_values,
    signals_in,
)
from controller.backtest.recorded_statuses import status_columns
from controller.backtest.rules.traffic import TrafficLog
from controller.config import loader as configuration
from controller.config.settings import Config
from controller.config.sizes import SMALL, for_size
from controller.recordings.notation import Hints
from controller.recordings.recording import Recording
from controller.recordings.tables import HAPROXY_STATUSES
from controller.replay.cluster import EXPLAINED, with_unread
from controller.replay.fleet import BadNodes, FleetReplay, with_weights
from controller.replay.outcome import Outcome, SuspectsAt
from controller.replay.settings import ReplaySettings
from controller.replay.shadow_governor import NO_DATA
from controller.sources.roles import ALIKE_TIMES, Levels, find_roles, name_pattern, usual_levels
from controller.views.report.event_text import named
from controller.views.telemetry.counters import heaviest
from metrics.fleet.excused_signals import apply_excuses
from metrics.number_text import moment
from metrics.observation import (
    SIGNAL_NAMES,
    Fleet,
    Floats,
    Observation,
    Servers,
    ServiceNaming,
    Topology,
)

FLEET = "recording"  # the name of the group where all servers do the same work
GAP_ROWS = 10  # without data of a server, from which on the gap is reported
GAPS_SHOWN = 5


def members_by_service(recording: Recording) -> dict[str, NDArray[np.intp]]:
    """The indices of the servers of each service; all under "" where they do the same work."""
    services = np.array(recording.services or [""] * len(recording.nodes))
    return {str(service): np.flatnonzero(services == service) for service in np.unique(services)}


class RecordedFleet:
    """Converts the rows of a recording to observations, one after the other; of the metric `worse`, higher is worse."""

    def __init__(self, recording: Recording, worse: str | None = None, balancing: Balancing | None = None) -> None:
        self._recording = recording
        self.step_s = recording.step_s
        self.members = list(members_by_service(recording).values())
        self._topology = _topology(recording)
        self._signals = signals_in(recording.metrics, worse)
        self._balancing = balancing or Balancing()
        self._traffic = traffic_in(recording, self._signals)
        self.shows_load = bool(self._traffic)

    def observations(self, settings: ReplaySettings) -> Iterator[Observation]:
        """The rows of the recording, oldest first."""
        readers = SignalReaders(self._recording, self._signals, self._topology, settings)
        all_nodes = np.ones(len(self._topology.nodes), np.bool_)
        for end, now_s in enumerate(self._recording.times_s.tolist(), start=1):
            counts, differences = readers.read(end)
            fleet = apply_excuses(Fleet(Servers(all_nodes, all_nodes, ~all_nodes), counts), self._topology, differences)
            observation = Observation(end, now_s, now_s, {}, self._topology, fleet=fleet)
            if self.shows_load:
                observation = with_weights(
                    replace(observation, fleet=fleet.with_counts(traffic=self._traffic[end - 1]))
                )
            yield self._balancing.applied(observation)

    def requests_and_errors(self) -> tuple[Floats, Floats]:
        """The requests and the errors of each row, float64[T, N] each; zeros unless both were recorded."""
        return requests_and_errors(self._recording, self._signals)

    def gaps(self) -> list[str]:
        """The times without data of a server, in words, up to a few."""
        texts, times_s = [], self._recording.times_s
        has_data: NDArray[np.bool_] = np.any(np.isfinite(self._recording.values), axis=2)
        for node, rows in zip(self._topology.nodes, map(np.flatnonzero, has_data.T), strict=True):
            gaps = [times_s[rows[at : at + 2]].tolist() for at in np.flatnonzero(np.diff(rows) > GAP_ROWS)]
            texts += [f"no data of {node} from {moment(from_s)} to {moment(to_s)}" for from_s, to_s in gaps]
        more = [f"and {len(texts) - GAPS_SHOWN} more times without data of a server"]
        return texts[:GAPS_SHOWN] + (more if len(texts) > GAPS_SHOWN else [])


def _topology(recording: Recording) -> Topology:
    names, indices = np.unique(recording.services or [""] * len(recording.nodes), return_inverse=True)
    service_of = indices.astype(np.int32)
    if len(names) == 1:
        return Topology(recording.nodes, (FLEET,), service_of)
    services = tuple(name or FLEET for name in names.tolist())
    return Topology(recording.nodes, services, service_of, services, service_of)


ALWAYS = 0.05  # quantile of a server's values that it has exceeded for the whole time, apart from single rows

_VERSION = re.compile(r"v\d[\w.+-]*|(?!\d+(?:\.\d+){3})\d+\.\d+[\w.+-]*|canary|stable|blue|green")  # no IP address


def with_roles(recording: Recording, worse: str | None = None) -> Recording:
    """The recording with a service for each kind of server, if they do different work; see `sources/roles.py`.

    Of the metric `worse`, higher is worse.
    """
    levels = []
    for signal in signals_in(recording.metrics, worse):
        values, meaning = compared_values(recording.values, signal), signal.meaning
        kind = {"is_duration": meaning is Meaning.SLOWNESS, "is_errors": meaning is Meaning.ERRORS}
        least, first = usual_levels(values, ALWAYS), usual_levels(values[: len(values) // 10 + 1])
        levels.append(Levels(usual_levels(values), meaning.value, least=least, first=first, **kind))
    services = list(recording.services or [""] * len(recording.nodes))
    for service, servers in members_by_service(recording).items():
        service_levels = [signal.of(servers) for signal in levels]
        roles = find_roles([recording.nodes[server] for server in servers], service_levels)
        for server, role in zip(servers, roles or (), strict=False):
            services[server] = f"{service} {role.removeprefix(f'{name_pattern(service)}/')}".strip()
    is_split = len(set(services)) > max(1, len(set(recording.services)))
    return replace(recording, services=tuple(services)) if is_split else recording


ALIKE_SHARE = 0.6  # of the servers, to which that applies

NOT_APPLIED = ("A recording cannot show how the other servers would have reacted to an isolation.",)


def is_fleet(recording: Recording, hints: Hints) -> bool:
    """Whether the nodes of a recording are servers that can be compared with each other.

    They are if most of them usually have about the same values as the others of their service. What was recorded of a
    QECS cluster is judged by |g|.
    """
    recording = with_roles(recording, hints.worse)
    services = [servers for servers in members_by_service(recording).values() if len(servers) > 1]
    if not services or recording.gravity is not None or recording.kpis:
        return False
    if set(SIGNAL_NAMES) - {"active"} <= set(recording.metrics):
        return False
    if hints.compare == "peers" or all(map(_VERSION.fullmatch, recording.nodes)):
        return True
    every_metric = [RecordedSignal(name, Meaning.UNKNOWN, (index,)) for index, name in enumerate(recording.metrics)]
    signals = signals_in(recording.metrics, hints.worse) or every_metric
    alike = [
        _are_alike(compared_values(recording.values[:, servers], signal)) for signal in signals for servers in services
    ]
    return 2 * sum(alike) >= len(alike)


def _are_alike(values: Floats) -> bool:
    """Whether most columns of float64[T, N] have about the same mean, up to what their rows differ by anyway."""
    measured = values[:, np.isfinite(values).any(axis=0)]
    if not measured.size:
        return False
    mean = np.nanmean(measured, axis=0)
    usual, noise = float(np.median(mean)), float(np.median(np.nanstd(measured, axis=0)))
    near = (mean >= usual / ALIKE_TIMES) & (mean <= usual * ALIKE_TIMES) | (np.abs(mean - usual) <= noise)
    return bool(near.mean() >= ALIKE_SHARE)


def judge(
    recording: Recording,
    configs: Mapping[str, Config],
    *,
    reference_g: float,
    at_s: Sequence[float] = (),
    worse: str | None = None,
    progress: Callable[[float], None] = lambda _at_s: None,
    traffic: TrafficLog | None = None,
    balancing: Balancing | None = None,
) -> tuple[list[NamedOutcome], list[SuspectsAt], list[str]]:
    """Replay the recording under each configuration; returns the outcomes, the suspects at the times `at_s`, and notes.

    The first two are JSON values. A server counts as bad above |g| of `reference_g`, and of the metric `worse`, higher
    is worse. `progress` is given the time that has been reached, s, and `traffic` the requests of each row.
    """
    given_services = recording.services
    recording = with_roles(recording, worse)
    if traffic:
        traffic.naming = ServiceNaming(recording.only_service)
    fleet = RecordedFleet(recording, worse, balancing)
    sizes = [_usual_size(recording.values[:, servers]) for servers in fleet.members if len(servers) > 1]
    smallest = min(sizes, default=len(recording.nodes))
    fitted = [_of_fleet(config, smallest) for config in configs.values()]
    results, moments = _replay(fleet, fitted, BadNodes(reference_g), at_s, progress, traffic)
    alone, pairs = (
        [recording.nodes[server] for servers in fleet.members if len(servers) == size for server in servers]
        for size in (1, 2)
    )
    outcomes: list[NamedOutcome] = [
        {"name": name, **outcome, "fingerprint": configuration.fingerprint(config)}
        for (name, config), outcome in zip(configs.items(), results, strict=True)
    ]
    for outcome in outcomes:
        outcome["unseen"] = [server for server in outcome["unseen"] if server["node"] not in alone]
        for decision in outcome["decisions"]:
            reason = str(decision["data"].get("reason", ""))
            if decision["kind"] in EXPLAINED and decision["subject"] in recording.nodes:
                decision["why"] = [{"kpi": heaviest(decision["data"].get("components")), "text": reason}]
    notes = []
    values = np.isfinite(recording.values).any(axis=2).sum(axis=0).tolist()
    needed = min(config.isolation.confirm_ticks for config in configs.values())
    few = [node for node, count in zip(recording.nodes, values, strict=True) if 0 < count < needed]
    if few:
        notes.append(f"not judged, as confirming a bad server takes {needed} values: {named(few)}")
    for outcome in outcomes:
        unseen = [server["node"] for server in outcome["unseen"]]
        reasons = {NO_DATA: unseen, f"fewer than {needed} values": few}
        reasons |= {"the only server of its service": alone, "one of two servers, either of which may be bad": pairs}
        outcome["no_verdict"] = {node: reason for reason, nodes in reasons.items() for node in nodes}
        full_outcome = with_unread(outcome, recording, _compared_metrics(recording.metrics, worse))
        outcome["no_verdict"] = full_outcome["no_verdict"]
        outcome["unread"] = full_outcome["unread"]
    if all(map(_VERSION.fullmatch, recording.nodes)):
        notes.append("these are versions, not servers: `iace canary --new` compares them")
    if alone:
        notes.append(f"not compared, as the only server of its service: {named(sorted(alone))}")
    if pairs:
        notes.append(f"two servers do not show which of them is at fault, so none is isolated: {named(pairs)}")
    if recording.services != given_services:
        by_name = len(set(recording.services)) <= len(set(map(name_pattern, recording.nodes)))
        differing = "names and usual values" if by_name else "usual values"
        names = names_of_servers(recording.nodes, recording.services)
        notes.append(f"compared in groups, as their {differing} differ: {names}")
    return outcomes, moments, [*notes, *fleet.gaps(), *_not_compared(recording.metrics, worse)]


def _replay(
    fleet: RecordedFleet,
    configs: Sequence[Config],
    bad: BadNodes,
    at_s: Sequence[float],
    progress: Callable[[float], None],
    traffic: TrafficLog | None,
) -> tuple[list[Outcome], list[SuspectsAt]]:
    """Return the outcome of each configuration, and the suspects by the first. Each has a detector of its own."""
    first, *rival_configs = configs
    replay = FleetReplay([first], bad, at_s=at_s, skips_quiet=traffic is not None, foresees_capacity=fleet.shows_load)
    rivals = [
        FleetReplay([config], bad, is_learned=True, foresees_capacity=fleet.shows_load) for config in rival_configs
    ]
    readings = [fleet.observations(ReplaySettings.of(config)) for config in configs]
    rows = zip(*fleet.requests_and_errors() if traffic else (), strict=True)
    for observation, *further in zip(*readings, strict=True):
        findings = replay.take(observation)
        for rival, its_observation in zip(rivals, further, strict=True):
            rival.take(its_observation)
        if traffic:
            traffic.add(observation, findings, (fleet.step_s, np.array(next(rows))))
        progress(observation.plant_time_s)
    return [outcome for fleet_replay in (replay, *rivals) for outcome in fleet_replay.outcomes()], replay.moments


def _usual_size(values: Floats) -> int:
    """How many servers of float64[T, N, K] there are at nearly all times, as some are removed and others added."""
    has_data: NDArray[np.bool_] = np.any(np.isfinite(values), axis=2)
    until_now, from_now = (np.logical_or.accumulate(rows, axis=0) for rows in (has_data, has_data[::-1]))
    return int(np.quantile((until_now & from_now[::-1]).sum(axis=1), 0.1))


def _compared_metrics(metrics: Sequence[str], worse: str | None) -> set[str]:
    """The metrics by which servers are judged."""
    signals = signals_in(metrics, worse)
    columns = [index for signal in signals for index in (*signal.bad, *signal.requests, *signal.per)]
    columns += [index for group in status_columns(metrics) or () for index in group]
    return {metrics[index] for index in columns}


def _not_compared(metrics: Sequence[str], worse: str | None) -> list[str]:
    """A note of the metrics by which no server is judged."""
    used = set(map(base_name, _compared_metrics(metrics, worse)))
    names = [name for name in dict.fromkeys(map(base_name, metrics)) if name not in {*used, *HAPROXY_STATUSES}]
    if not names:
        return []
    problem = "not compared:" if used else "no server can be judged by"
    choice = f"--as worse={names[0]} if more of it is worse"
    return [f"{problem} {named(names)}, as the name does not say which side is bad ({choice})"]


def describe(recording: Recording, worse: str | None = None) -> Description:
    """Describe the recording, what its servers are compared by, and the parts of the policy that cannot be applied."""
    description = backtest.describe(recording, backtest.PEERS, NOT_APPLIED)
    description["recording"]["compared_by"] = [signal.name for signal in signals_in(recording.metrics, worse)]
    return description


def _of_fleet(config: Config, nodes: int) -> Config:
    """The configuration as it would be for a fleet whose smallest service has so many nodes."""
    changes: dict[str, object] = {}
    if config.plant.kind != "fleet":
        changes = {"plant": config.plant.model_copy(update={"kind": "fleet"}), "kpi": {}}
    usual, fitted = type(config.isolation)(), for_size(nodes) if nodes <= SMALL else {}
    if fitted and all(getattr(config.isolation, key) == getattr(usual, key) for key in fitted):
        changes["isolation"] = config.isolation.model_copy(update=fitted)
    return config.model_copy(update=changes)
