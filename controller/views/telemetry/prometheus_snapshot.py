"""Builds the values of a scrape from the loop's data at the end of a tick.

All values belong to one observation. Only some nodes have their own series (the worst by |g| and all that are out of
service), so that the size of a scrape is limited for every plant.
"""

import math
import platform
from collections import Counter
from collections.abc import Mapping
from copy import copy
from functools import cache
from importlib.metadata import version
from types import MappingProxyType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from controller.config.settings import Config
from controller.views.alerting.alerts import reduced_records
from controller.views.report.run_record import RunRecord
from controller.views.telemetry.counters import Meter, heaviest
from metrics.assessment import Assessment
from metrics.export.snapshot import ExportSnapshot, NodeSample, ServiceSample
from metrics.fleet.failing_nodes import failing_nodes
from metrics.kpi import critical_errors
from metrics.observation import Parameters, ServiceId, Topology
from metrics.store.writer import StoreAccounts
from state.exit_codes import PhaseVerdict
from state.governor_inputs import NodeView, view_nodes
from state.journal.records import OUT, POLICY, DurableState, NodeStatus, ProposalStatus
from state.machine.event import BEFORE_GOVERNING, EventKind, Phase
from state.nodes.guards import SAFETY_GUARDS
from state.nodes.isolation import Mode, ServicePolicies


def service_samples(
    node_view: NodeView,
    state: Mapping[str, Any],
    policies: ServicePolicies,
    *,
    errors_max: float,
    only_service: str = "",
    avoidable: Mapping[ServiceId, float] = MappingProxyType({}),
) -> tuple[ServiceSample, ...]:
    """The sample of each service, in the order of the topology; empty if the plant is not a fleet.

    Args:
        node_view: the servers of the tick.
        state: the governor's, as JSON values.
        policies: determine the mode of each service.
        errors_max: share of failed requests that is critical.
        only_service: operators' name for the only service of a fleet, which has no name of its balancer.
        avoidable: bad requests that isolating would have avoided, by service.
    """
    topology, reading = node_view.topology, node_view.reading
    shares = reading.service_shares()
    if shares is None:
        return ()

    def count(selected: NDArray[np.bool_]) -> list[int]:
        counts: list[int] = np.bincount(topology.service_of[selected], minlength=len(topology.services)).tolist()
        return counts

    # In a bad group no single server is confirmed.
    bad_groups = [index for index, group in enumerate(topology.clusters) if group in state["wells"]]
    is_bad = np.isin(topology.cluster_of, bad_groups) & (reading.gravity > policies.common.gravity_critical)
    is_bad, is_reduced = is_bad | node_view.among(state["wells"]), node_view.among(reduced_records(state))
    outages = {fault.service for fault in reading.outages(errors_max)}
    releases = {fault.service for fault in reading.releases()}
    waiting = Counter(request["service"] for request in state.get("requests", {}).values())
    blocked = Counter(_service_of(topology, subject) for subject in state["blocked"])
    is_watched = np.array([bool(reading.watched_because(node)) for node in range(len(topology.nodes))])
    active = node_view.active
    servers, out, watched = count(np.ones_like(active)), count(~active), count(is_watched)
    reduced, bad = count(active & is_reduced), count(active & is_bad & ~is_reduced)
    unmeasured = count(active & reading.unmeasured())
    samples = []
    for index, name in enumerate(topology.services):
        record = state.get("services", {}).get(name, {})
        mode = Mode.OBSERVE if watched[index] == servers[index] else policies.of_size(name, servers[index]).mode
        samples.append(
            ServiceSample(
                service=name or only_service,
                servers=servers[index],
                out=out[index],
                reduced=reduced[index],
                bad=bad[index],
                unmeasured=unmeasured[index],
                shares={kpi: float(values[index]) for kpi, values in shares.items()},
                mode=mode.value,
                paused=bool(record.get("pause")),
                deploying=bool(record.get("deployment")),
                waiting=waiting[name],
                blocked=blocked[name],
                outage=name in outages,
                release_failing=name in releases,
                avoidable=avoidable.get(name, 0.0),
            )
        )
    return tuple(samples)


def _service_of(topology: Topology, subject: str) -> ServiceId | None:
    """The service of a server or group; None if it no longer exists."""
    if subject in topology.index:
        return topology.services[int(topology.service_of[topology.index[subject]])]
    if subject in topology.clusters:
        return topology.services[topology.cluster_service(topology.clusters.index(subject))]
    return None


REDUCED = "reduced"  # the status of a server with a lower weight
STATUSES = (*(status.value for status in NodeStatus), REDUCED)
_CODE = {status: code for code, status in enumerate(STATUSES)}


def worst_nodes(node_view: NodeView, series_max: int) -> NDArray[np.intp]:
    """intp, ascending: positions of the `series_max` nodes with the highest |g|, and of all that are out of service."""
    if len(node_view.active) <= series_max:
        return np.arange(len(node_view.active))
    gravity = node_view.reading.known_gravity()
    sort_keys = np.where(np.isnan(gravity), -1.0, gravity)  # an unknown |g| sorts last
    worst = np.argpartition(-sort_keys, series_max)[:series_max]
    return np.union1d(worst, np.flatnonzero(~node_view.active))


def statuses(node_view: NodeView, state: DurableState | None, gravity_critical: float) -> NDArray[np.int8]:
    """int8[N], each node's position in `STATUSES`: from the controller's records, else from this tick.

    Args:
        node_view: the nodes of the tick.
        state: the governor's; None if there is none yet.
        gravity_critical: |g| above which a node is suspect.
    """
    codes = np.full(len(node_view.topology.nodes), _CODE[NodeStatus.HEALTHY], dtype=np.int8)
    codes[node_view.reading.unseen()] = _CODE[NodeStatus.UNSEEN]
    codes[node_view.assessed() & (node_view.reading.gravity > gravity_critical)] = _CODE[NodeStatus.SUSPECT]
    codes[[*failing_nodes(node_view.reading.signals)]] = _CODE[NodeStatus.SUSPECT]
    codes[~node_view.active] = _CODE[NodeStatus.ISOLATED]
    for name, record in ({} if state is None else state.nodes).items():
        index = node_view.topology.index.get(name)
        if index is not None and record.status is not NodeStatus.HEALTHY:
            codes[index] = _CODE[REDUCED if record.is_reduced and node_view.active[index] else record.status]
    return codes


PERSON, OTHERS = "person", "others"  # the cause of a drain, besides the policy


def _node_samples(
    node_view: NodeView, state: DurableState | None, record: RunRecord, config: Config, meter: Meter, now_s: float
) -> tuple[NodeSample, ...]:
    """The nodes that have their own series."""
    topology, reading, gravity = node_view.topology, node_view.reading, node_view.reading.known_gravity()
    records = {} if state is None else {node: item for node, item in state.nodes.items() if item.status in OUT}
    isolations: dict[object, Mapping[str, Any]] = {  # the latest of each node, if the event is still in memory
        item.event.data["node"]: item.event.data
        for item in record.events
        if item.event.kind is EventKind.ISOLATION_INTENDED
    }

    def sample(index: int) -> NodeSample:
        node, figures = topology.nodes[index], [figure for figure in reading.figures(index) if figure.share]
        cause, reason, out_s = "", "", math.nan
        if node in meter.out_since_s:
            since_s = records[node].isolated_s if node in records else meter.out_since_s[node]
            out_s = now_s - since_s
        if not node_view.active[index]:  # without names of operators, as many clients may scrape the metrics
            cause = OTHERS if node not in records else POLICY if records[node].by == POLICY else PERSON
            if cause == POLICY and node in isolations:
                reason = heaviest(isolations[node].get("components"))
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
            service=topology.services[topology.service_of[index]] or config.only_service,
            weight_share=shares.get(node) or math.nan,
        )

    shares = {node: item.weight_share for node, item in records.items() if item.is_reduced and node in topology.index}
    listed = worst_nodes(node_view, config.prometheus.node_series_max).tolist()
    return tuple(map(sample, sorted({*listed, *(topology.index[node] for node in shares)})))


def _kept_in(node_view: NodeView, state: DurableState, series_max: int) -> tuple[tuple[str, str, str], ...]:
    """Cluster, guard and node of the first `series_max` bad nodes in service, by name; whole clusters have no node."""
    topology, selected = node_view.topology, []
    for subject, guard in sorted(state.blocked.items())[:series_max]:
        if subject in topology.index:
            selected.append((topology.clusters[topology.cluster_of[topology.index[subject]]], str(guard), subject))
        elif subject in topology.clusters:
            selected.append((subject, str(guard), ""))
    return tuple(selected)


# Attributes of `Meter` that a snapshot has under the same name.
_COUNTERS = (
    *("transactions", "isolations", "reductions", "restorations", "blocked", "anomalies", "trials", "trials_ended"),
    *("plant_up", "tick_interval_s", "tick_lag_s", "ticks_missed"),
)
_RESULTS = {PhaseVerdict.PASSED: 1, PhaseVerdict.FAILED: 0, PhaseVerdict.UNDECIDED: -1}


def snapshot(
    meter: Meter,
    record: RunRecord,
    config: Config,
    *,
    state: DurableState | None = None,
    policies: ServicePolicies | None = None,
    assessment: Assessment | None = None,
    parameters: Parameters | None = None,
    stores: Mapping[str, StoreAccounts] = MappingProxyType({}),
    journal_events: int = 0,
    journal_failures: int = 0,
    leader: bool = False,
) -> ExportSnapshot:
    """All values of a scrape.

    Args:
        meter: the counters and durations.
        record: the run so far; its outcome, once it has one, gives the exit code.
        config: has the limits for the series of nodes and services.
        state: the governor's; None if there is none yet.
        policies: those of the services; None before governing has started.
        assessment: of the latest tick, None before the first.
        parameters: those of the latest tick; None if the plant does not report them.
        stores: accounts of each store's points.
        journal_events: events in the journal.
        journal_failures: decisions that could not be written to the journal.
        leader: whether this controller may act.
    """
    node_view, errors_max = None if assessment is None else view_nodes(assessment), critical_errors(record.catalogue)
    values: dict[str, Any] = {name: copy(getattr(meter, name)) for name in _COUNTERS}
    if state is not None:
        values |= {
            "state": state.phase.value,
            "healing_exhausted": any(at_s < state.exhausted_until_s for at_s in record.history.plant_time_s[-1:]),
            "storm": state.safe_mode_cause is EventKind.STORM_DETECTED,
            "safe_mode": state.safe_mode is not None,
            "epoch": state.epoch,
        }
    if assessment is not None:
        values |= {
            "kpis": {name: verdict.value for name, verdict in assessment.kpis.items()},
            "scores": dict(assessment.scores),
            "received_s": assessment.received_s,
        }
    if assessment is not None and node_view is not None:
        reading = node_view.reading
        codes = np.bincount(statuses(node_view, state, config.gravity.critical), minlength=len(STATUSES))
        values |= {
            "nodes": dict(zip(STATUSES, codes.tolist(), strict=True)),
            "node_samples": _node_samples(node_view, state, record, config, meter, assessment.plant_time_s),
            "signal_shares": reading.shares(),
            "outage": bool(reading.outages(errors_max)),
            "release_failing": bool(reading.releases()),
            "sources_missing": len(reading.missing_sources()),
        }
    if node_view is not None and state is not None:
        values["kept_in"] = _kept_in(node_view, state, config.prometheus.node_series_max)
        if policies is not None:
            services = service_samples(
                node_view,
                state.as_plain(),
                policies,
                errors_max=errors_max,
                only_service=config.only_service,
                avoidable=meter.avoidable.totals,
            )
            ordered = sorted(services, key=lambda sample: (not sample.has_problem, sample.service))
            values["services"] = tuple(ordered[: config.prometheus.service_series_max])
    blocking = [] if state is None else list(state.blocked.values())
    proposals = [] if state is None else [proposal.status for proposal in state.proposals.values()]
    limits = {
        (name, level): bound
        for name, kpi in record.catalogue.items()
        for level in ("healthy", "critical")
        if (bound := getattr(kpi.alert_limit, level, None)) is not None
    }
    return ExportSnapshot(
        **{"state": Phase.IDLE.value, **values},
        states=tuple(phase.value for phase in Phase),
        phase_results={result.phase.value: _RESULTS[result.verdict] for result in record.phases},
        phase_durations_s={result.phase.value: result.ended_s - result.started_s for result in record.phases},
        kpi_limits=limits,
        parameters={} if parameters is None else parameters.as_dict(),
        emission_tokens=meter.emission_tokens if "emission" in record.catalogue else None,
        burned_tokens=meter.burned_tokens if "burned" in record.catalogue else None,
        nodes_judged=_judged(node_view, state) if leader else None,
        wells_blocked={guard.value: blocking.count(guard) for guard in sorted(SAFETY_GUARDS)},
        proposals={status.value: proposals.count(status) for status in ProposalStatus},
        leader=leader,
        plant_requests=meter.plant_requests.read(),
        ticks=meter.ticks.read(),
        stores=dict(stores),
        journal_events=journal_events,
        journal_failures=journal_failures,
        exit_code=None if record.outcome is None else int(record.outcome.code),
        build=_build(),
    )


def _judged(node_view: NodeView | None, state: DurableState | None) -> int | None:
    """Count the nodes in service that have enough evidence to be assessed; None if there are hardly any requests."""
    if node_view is None or state is None or state.phase in BEFORE_GOVERNING:
        return 0
    judged_count = int(np.count_nonzero(node_view.active & node_view.reading.trusted & ~node_view.reading.unseen()))
    return None if not judged_count and node_view.reading.is_quiet() else judged_count


@cache
def _build() -> Mapping[str, str]:
    return {"version": version("iace"), "python": platform.python_version()}
