"""Builds the values of a scrape from the loop's data at the end of a tick.

All values belong to one observation. Only some nodes have their own series (the worst by |g| and all that are out of
service), so that the size of a scrape is limited for every plant.
"""

import math
import platform
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import copy
from functools import cache, cached_property
from importlib.metadata import version
from types import MappingProxyType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from controller.config.settings import Config
from controller.views.report.run_record import RunRecord
from controller.views.telemetry.counters import REPAIR, Meter, fault_label
from controller.views.telemetry.server_states import STATUSES, service_samples, status_codes
from metrics.assessment import Assessment
from metrics.export.snapshot import ExportSnapshot, NodeSample, ServiceSample
from metrics.kpi import OwnChange, Side, settling_kpis
from metrics.notation import PLAIN
from metrics.parameters import Parameters
from metrics.store.writer import StoreAccounts
from state.exit_codes import PhaseVerdict
from state.governor_inputs import NodeView, view_nodes
from state.journal.records import POLICY, DurableState, ProposalStatus
from state.journal.repair_records import OUT_OF_SERVICE
from state.machine import event_fields as ev
from state.machine.event import BEFORE_GOVERNING, EventKind, Phase
from state.machine.event_fields import is_a
from state.nodes.guards.guards import SAFETY_GUARDS
from state.status import HELD_OUT, Status


def worst_nodes(node_view: NodeView, series_max: int) -> NDArray[np.intp]:
    """intp, ascending: positions of the `series_max` nodes with the highest |g|, and of all that are out of service."""
    if len(node_view.active) <= series_max:
        return np.arange(len(node_view.active))
    gravity = node_view.findings.shown_scores()
    sort_keys = np.where(np.isnan(gravity), -1.0, gravity)  # an unknown |g| sorts last
    is_listed = ~node_view.active
    is_listed[np.argpartition(-sort_keys, series_max)[:series_max]] = True
    return np.flatnonzero(is_listed)


PERSON, OTHERS = "person", "others"  # the cause of a drain, besides the policy


def _node_samples(
    node_view: NodeView, status: Status, record: RunRecord, config: Config, meter: Meter, now_s: float
) -> Sequence[NodeSample]:
    """The nodes that have their own series, as of now."""
    topology = node_view.topology
    findings = node_view.findings
    gravity = findings.shown_scores()
    out_since_s = meter.out_since_s  # the next tick replaces it
    records = status.in_state(*HELD_OUT)
    isolations = _latest_isolations(record, status.isolated_by_policy())

    def sample(index: int) -> NodeSample:
        node, figures = topology.nodes[index], [figure for figure in findings.figures(index) if figure.share]
        cause, reason, out_s = "", "", math.nan
        if node in out_since_s:
            isolated_s = records[node].isolated_s if node in records else None
            out_s = now_s - (out_since_s[node] if isolated_s is None else isolated_s)
        if not node_view.active[index]:  # without names of operators, as many clients may scrape the metrics
            cause = OTHERS if node not in records else POLICY if records[node].by == POLICY else PERSON
            if cause == POLICY and node in isolations:
                reason = fault_label(isolations[node]) or REPAIR
        repair = records[node].repair if node in records else None
        return NodeSample(
            node,
            topology.clusters[topology.cluster_of[index]],
            float(gravity[index]),
            not node_view.active[index],
            cause,
            reason,
            {figure.signal: (figure.own, figure.peers) for figure in figures},
            {(figure.kpi, figure.signal): figure.without for figure in figures},
            out_s,
            service=topology.services[topology.service_of[index]],
            weight_share=shares.get(node) or math.nan,
            repairing=1.0 if repair is not None and repair.stage in OUT_OF_SERVICE else math.nan,
        )

    shares = {
        node: isolation.weight_share
        for node, isolation in records.items()
        if isolation.weight_share and node in topology.index
    }
    listed = worst_nodes(node_view, config.prometheus.node_series_max).tolist()
    return _Deferred(lambda: tuple(map(sample, sorted({*listed, *(topology.index[node] for node in shares)}))))


def _service_samples(node_view: NodeView, status: Status, config: Config, meter: Meter) -> Sequence[ServiceSample]:
    """The services that have their own series, as of now; those with a problem come first."""
    avoidable = meter.avoidable.totals.copy()

    def build() -> tuple[ServiceSample, ...]:
        services = service_samples(node_view, status, avoidable=avoidable)
        ordered = sorted(services, key=lambda sample: (not sample.has_problem, sample.service))
        return tuple(ordered[: config.prometheus.service_series_max])

    return _Deferred(build)


class _Deferred[Item](Sequence[Item]):
    """Samples that are built when they are first read, since most ticks have no scrape."""

    def __init__(self, build: Callable[[], tuple[Item, ...]]) -> None:
        self._build = build

    @cached_property
    def _samples(self) -> tuple[Item, ...]:
        return self._build()

    def __getitem__(self, index: Any) -> Any:  # noqa: ANN401 - a position or a slice
        return self._samples[index]

    def __len__(self) -> int:
        return len(self._samples)


def _latest_isolations(record: RunRecord, nodes: Collection[str]) -> dict[str, ev.IsolationIntended]:
    """The data of these nodes' latest isolations, if the events are still in memory; no older event is read."""
    latest: dict[str, ev.IsolationIntended] = {}
    missing = set(nodes)
    for recorded in reversed(record.events):
        if not missing:
            break
        if is_a(recorded.event, ev.IsolationIntended) and (node := recorded.event.data["node"]) in missing:
            latest[node] = recorded.event.data
            missing.remove(node)
    return latest


def _kept_in(node_view: NodeView, status: Status, series_max: int) -> tuple[tuple[str, str, str], ...]:
    """Cluster, guard and node of the first `series_max` bad nodes in service, by name; whole clusters have no node."""
    topology, selected = node_view.topology, []
    for subject, guard in sorted(status.blocked.items())[:series_max]:
        if subject in topology.index:
            selected.append((topology.clusters[topology.cluster_of[topology.index[subject]]], str(guard), subject))
        elif subject in topology.clusters:
            selected.append((subject, str(guard), ""))
    return tuple(selected)


# Attributes of `Meter` that a snapshot has under the same name.
_COUNTERS = (
    *("transactions", "isolations", "reductions", "restorations", "blocked", "anomalies", "trials", "trials_ended"),
    *("repairs", "plant_up", "tick_interval_s", "tick_lag_s", "ticks_missed"),
)
# Those of a snapshot that change only with the governor's status.
_OF_NODES = (
    *("nodes", "node_samples", "signal_shares", "outage", "release_failing", "sources_missing", "services", "kept_in"),
)
_MAY_SETTLE = settling_kpis(OwnChange)
_RESULTS = {PhaseVerdict.PASSED: 1, PhaseVerdict.FAILED: 0, PhaseVerdict.UNDECIDED: -1}


def snapshot(
    meter: Meter,
    record: RunRecord,
    config: Config,
    *,
    state: DurableState | None = None,
    status: Status | None = None,
    assessment: Assessment | None = None,
    parameters: Parameters | None = None,
    stores: Mapping[str, StoreAccounts] = MappingProxyType({}),
    journal_events: int = 0,
    journal_failures: int = 0,
    leader: bool = False,
    earlier: ExportSnapshot | None = None,
) -> ExportSnapshot:
    """All values of a scrape.

    Args:
        meter: the counters and durations.
        record: the run so far; its outcome, once it has one, gives the exit code.
        config: has the limits for the series of nodes and services.
        state: the governor's; None if there is none yet.
        status: the governor's, at the tick of `assessment`; None if there is no governor yet.
        assessment: of the latest tick, None before the first.
        parameters: those of the latest tick; None if the plant does not report them.
        stores: accounts of each store's points.
        journal_events: events in the journal.
        journal_failures: decisions that could not be written to the journal.
        leader: whether this controller may act.
        earlier: a snapshot of the same `status`; its values of nodes and services are used again.
    """
    node_view, status = None if assessment is None else view_nodes(assessment), status or Status()
    known_kpis = {kpi.known_name for kpi in record.catalogue.values()}
    may_settle = _MAY_SETTLE & known_kpis
    values: dict[str, Any] = {name: copy(getattr(meter, name)) for name in _COUNTERS}
    if meter.repairs:
        values["repair_failed"] = sum(server.needs_person for server in status.servers.values())
    if state is not None:
        values |= {
            "state": state.phase.value,
            "healing_exhausted": any(
                at_s < group.exhausted_until_s
                for at_s in record.history.plant_time_s[-1:]
                for group in state.all_groups
            ),
            "storm": state.safe_mode_cause is EventKind.STORM_DETECTED,
            "safe_mode": state.safe_mode is not None,
            "phase_failed": state.safe_mode_cause in (EventKind.PHASE_FAILED, EventKind.PROBE_ENDED),
            "epoch": state.epoch,
        }
    if assessment is not None:
        values |= {
            "kpis": {name: verdict.value for name, verdict in assessment.kpis.items()},
            "kpi_settling": {name: kpi.is_settling for name, kpi in assessment.kpis.items() if name in may_settle},
            "forecasts": None if config.plant.kind == "fleet" else assessment.limit_forecasts,
            "scores": dict(assessment.scores),
            "received_s": assessment.received_s,
        }
    if earlier is not None:
        values |= {name: getattr(earlier, name) for name in _OF_NODES}
    elif assessment is not None and node_view is not None:
        findings = node_view.findings
        codes = np.bincount(status_codes(node_view, status), minlength=len(STATUSES))
        values |= {
            "nodes": dict(zip(STATUSES, codes.tolist(), strict=True)),
            "node_samples": _node_samples(node_view, status, record, config, meter, assessment.plant_time_s),
            "signal_shares": findings.shares(),
            "outage": any(service.outage is not None for service in status.services.values()),
            "release_failing": any(service.release is not None for service in status.services.values()),
            "sources_missing": len(findings.missing_sources()),
        }
        values["services"] = _service_samples(node_view, status, config, meter)
        values["kept_in"] = _kept_in(node_view, status, config.prometheus.node_series_max)
    unpublished = frozenset[str]() if assessment is None else assessment.unpublished
    lacks_nodes = assessment is not None and node_view is None and config.plant.kind != "fleet"
    blocking = list(status.blocked.values())
    proposals = [] if state is None else [proposal.status for proposal in state.proposals.values()]
    limits = {
        (name, level): bound
        for name, kpi in record.catalogue.items()
        for level in ("healthy", "critical")
        if (bound := getattr(kpi.alert_limit, level, None)) is not None
    }
    return ExportSnapshot(
        **{"state": Phase.IDLE.value, **values},
        state_number=Phase(values.get("state", Phase.IDLE)).number,
        states=tuple(phase.value for phase in Phase),
        phase_results=_phase_results(record),
        phase_durations_s={result.phase.value: result.ended_s - result.started_s for result in record.phases},
        owners_kpis=frozenset(record.catalogue.keys() - known_kpis),
        kpi_limits=limits,
        kpi_signs={
            name: 1.0 if kpi.alert_limit.side is Side.AT_LEAST else -1.0
            for name, kpi in record.catalogue.items()
            if kpi.alert_limit is not None
        },
        parameters={} if parameters is None else parameters.as_dict(),
        parameter_units=_units(config, parameters or ()),
        emission_tokens=meter.emission_tokens if "emission" in known_kpis - unpublished else None,
        burned_tokens=meter.burned_tokens if "burned" in known_kpis - unpublished else None,
        nodes_judged=_judged(node_view, state) if leader and not lacks_nodes else None,
        wells_blocked={guard.value: blocking.count(guard) for guard in sorted(SAFETY_GUARDS)},
        isolations_refused=_refused(status),
        proposals={status.value: proposals.count(status) for status in ProposalStatus},
        leader=leader,
        plant_requests=meter.plant_requests.read(),
        ticks=meter.ticks.read(),
        stores=dict(stores),
        journal_events=journal_events,
        journal_failures=journal_failures,
        exit_code=None if record.outcome is None else int(record.outcome.code),
        build=_build(),
        plant=record.plant,
    )


def _refused(status: Status) -> dict[str, int]:
    """The confirmed bad servers in service, by the guard that refuses their isolation now."""
    servers = (server for name, server in status.servers.items() if name in status.confirmed)
    refusals = (server.refusal for server in servers if server.state not in HELD_OUT)
    return dict(Counter(str(refusal.guard) for refusal in refusals if refusal is not None))


def _judged(node_view: NodeView | None, state: DurableState | None) -> int | None:
    """Count the nodes in service that have enough evidence to be assessed; None if there are hardly any requests."""
    if node_view is None or state is None or state.phase in BEFORE_GOVERNING:
        return 0
    judged_count = int(np.count_nonzero(node_view.active & node_view.findings.trusted & ~node_view.findings.unseen()))
    return None if not judged_count and node_view.findings.is_quiet() else judged_count


@cache
def _build() -> Mapping[str, str]:
    return {"version": version("iace"), "python": platform.python_version()}


def _phase_results(record: RunRecord) -> dict[str, int]:
    """The latest result of each phase; a skipped one has none."""
    verdicts = {result.phase.value: result.verdict for result in record.phases}
    return {phase: _RESULTS[verdict] for phase, verdict in verdicts.items() if verdict in _RESULTS}


def _units(config: Config, names: Iterable[str]) -> dict[tuple[str, str], float]:
    notations = {name: config.parameters[name].notation if name in config.parameters else PLAIN for name in names}
    return {(name, notation.unit): notation.unit_size or 1.0 for name, notation in notations.items()}
