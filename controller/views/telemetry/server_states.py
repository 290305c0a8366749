"""Translates the governor's `Status` into the names and counts that the API, the metrics and the stores have."""

import math
from collections import Counter
from collections.abc import Mapping
from types import MappingProxyType

import numpy as np
from numpy.typing import NDArray

from metrics.assessment import Assessment
from metrics.export.snapshot import ServiceSample
from metrics.findings import Verdict
from metrics.fleet.service_times import known_ms, mean_times
from metrics.observation import NodeId, ServiceId
from state.governor_inputs import NodeView, view_nodes
from state.journal.records import NodeStatus
from state.status import ServerState, ServerStatus, Status

REDUCED = "reduced"  # the status of a server with a lower weight
STATUSES = (*(status.value for status in NodeStatus), REDUCED)
_CODE = {status: code for code, status in enumerate(STATUSES)}
_NAMES: Mapping[ServerState, str] = {
    ServerState.ISOLATING: NodeStatus.ISOLATING.value,
    ServerState.ISOLATED: NodeStatus.ISOLATED.value,
    ServerState.OUT_ELSEWHERE: NodeStatus.ISOLATED.value,
    ServerState.REDUCED: REDUCED,
    ServerState.PROBATION: NodeStatus.PROBATION.value,
}


def shown_status(server: ServerStatus) -> str:
    """One of `STATUSES`. For a server in service it follows the latest evidence, whether that is confirmed or not."""
    if server.state in _NAMES:
        return _NAMES[server.state]
    if server.looks_bad or server.failing_share is not None:
        return NodeStatus.SUSPECT.value
    return NodeStatus.UNSEEN.value if server.finding.verdict is Verdict.NO_DATA else NodeStatus.HEALTHY.value


def status_codes(view: NodeView, status: Status) -> NDArray[np.int8]:
    """int8[N], each node's position in `STATUSES`."""
    codes = np.full(len(view.topology.nodes), _CODE[NodeStatus.HEALTHY], dtype=np.int8)
    codes[view.findings.unseen()] = _CODE[NodeStatus.UNSEEN]
    for name, server in status.servers.items():
        if (index := view.topology.index.get(name)) is not None:
            is_down = server.state is ServerState.REDUCED and not view.active[index]
            codes[index] = _CODE[NodeStatus.ISOLATED if is_down else shown_status(server)]
    return codes


def unseen_nodes(assessment: Assessment | None) -> tuple[NodeId, ...]:
    """The nodes in service without evidence, in the plant's order, except those that are only watched."""
    view = None if assessment is None else view_nodes(assessment)
    if view is None:
        return ()
    missing = np.flatnonzero(view.active & view.findings.unmeasured()).tolist()
    return tuple(view.topology.nodes[index] for index in missing if not view.findings.watched_because(index))


def service_samples(
    view: NodeView,
    status: Status,
    *,
    avoidable: Mapping[ServiceId, float] = MappingProxyType({}),
) -> tuple[ServiceSample, ...]:
    """The sample of each service, in the order of the topology; empty if the plant is not a fleet.

    Args:
        view: the servers of a tick.
        status: what the governor has decided about them.
        avoidable: bad requests that isolating would have avoided, by service.
    """
    topology, shares = view.topology, view.findings.service_shares()
    if shares is None:
        return ()

    def count(selected: NDArray[np.bool_]) -> list[int]:
        counts: list[int] = np.bincount(topology.service_of[selected], minlength=len(topology.services)).tolist()
        return counts

    # In a bad group no single server is confirmed.
    is_bad_group = np.array([group in status.confirmed for group in topology.clusters], np.bool_)
    looks_bad = view.among(name for name, server in status.servers.items() if server.looks_bad)
    is_bad = view.among(status.confirmed) | (looks_bad & is_bad_group[topology.cluster_of])
    is_reduced, active = view.among(status.in_state(ServerState.REDUCED)), view.active
    servers, out, unmeasured = count(np.ones_like(active)), count(~active), count(active & view.findings.unmeasured())
    reduced, bad = count(active & is_reduced), count(active & is_bad & ~is_reduced)
    waiting = Counter(request.service for request in status.requests.values())
    blocked = Counter(server.service for server in status.servers.values() if server.blocked_by is not None)
    by_kpi = [(kpi, values.tolist()) for kpi, values in shares.items()]
    counts = view.findings.counts
    times_ms = mean_times(counts, topology.service_of.astype(np.intp), len(topology.services)).time_ms.tolist()
    accounts = list(map(view.findings.account, range(len(topology.services))))
    return tuple(
        ServiceSample(
            service=name,
            servers=servers[index],
            out=out[index],
            reduced=reduced[index],
            bad=bad[index],
            unmeasured=unmeasured[index],
            shares={kpi: values[index] for kpi, values in by_kpi},
            mode=service.mode.value,
            paused=service.pause is not None,
            deploying=service.deployment is not None,
            waiting=waiting.get(name, 0),
            blocked=blocked.get(name, 0) + len(status.blocked.keys() & service.bad_groups),
            outage=service.outage is not None,
            release_failing=service.release is not None,
            avoidable=avoidable.get(name, 0.0),
            requests_per_s=account.requests / account.window_s if (account := accounts[index]) else math.nan,
            response_s=(known_ms(times_ms[index]) or math.nan) / 1000.0,
            usual_s=counts.usual[name].calm_ms / 1000.0 if name in counts.usual else math.nan,
        )
        for index, (name, service) in enumerate(status.services.items())
    )
