"""Chooses the servers that IACE probes itself: those that it may repair, or whose sessions it may end.

A probe is IACE's own request to a server, so its failure cannot be a client's fault. Up to `PROBED_MAX` servers are
chosen in this order: under repair, isolated, not ready, looking bad, and with an early sign of a fault. Each probe also
names a peer that does not look bad, if there is one.
"""

import numpy as np

from metrics.observation import NodeId
from metrics.probe_hint import ProbeProtocol
from state.action import ProbeServer
from state.governor_inputs import NodeView
from state.journal.records import POLICY, DurableState
from state.journal.repair_records import UNDER_WAY, RepairStage
from state.nodes.evidence.evidence import Evidence
from state.nodes.evidence.start_watch import policy_of
from state.nodes.guards.bound_requests import permission_for
from state.nodes.isolation import IsolationPolicy, Mode, ServicePolicies

PROBED_MAX = 32  # servers at a time; those under repair come first


def wanted_probes(
    state: DurableState, view: NodeView, policies: ServicePolicies, evidence: Evidence
) -> dict[NodeId, ProbeServer]:
    """How each server is to be probed from now on."""
    repairs = {
        name: record
        for node, record in state.repairs.items()
        for name in record.unit(node)
        if record.stage in UNDER_WAY
    }
    isolated = sorted(node for node in state.out_of_service() if state.nodes[node].by == POLICY)
    not_ready = sorted(node for node in state.nodes if not evidence.starts.is_ready(node))
    looks_bad = evidence.detector.looking_bad
    suspects = [view.topology.nodes[index] for index in np.flatnonzero(looks_bad & ~evidence.detector.doubted).tolist()]
    addresses = view.servers.addresses
    probes: dict[NodeId, ProbeServer] = {}
    for node in dict.fromkeys([*repairs, *isolated, *not_ready, *suspects, *view.findings.counts.early_signs]):
        if node not in addresses or node not in view.topology.index or len(probes) >= PROBED_MAX:
            continue
        policy = policy_of(policies, view, node)
        may_repair = policy.repair is not None and (Mode(policy.repair.mode) != Mode.OBSERVE or node in repairs)
        if not may_repair and not _may_end_sessions(view, node, policy):
            continue
        is_peer = view.active & view.group_of(view.topology.index[node]) & ~looks_bad & ~view.among([node, *repairs])
        peer = addresses.get(view.topology.nodes[int(np.argmax(is_peer))], "") if is_peer.any() else ""
        start = evidence.starts.of(node)
        is_restarting = node in repairs and repairs[node].stage in (RepairStage.RUNNING, RepairStage.STARTING)
        has_stopped = (
            is_restarting and start is not None and start.has_restarted and start.repair_s in repairs[node].runs_s[-1:]
        )
        probes[node] = ProbeServer(
            addresses[node],
            peer,
            policy.probe.path,
            awaits_stop=is_restarting and not has_stopped,
            host=policy.probe.host,
            protocol=ProbeProtocol(policy.probe.protocol),
        )
    return probes


def _may_end_sessions(view: NodeView, node: NodeId, policy: IsolationPolicy) -> bool:
    """Whether a server has sessions that IACE would end if it had proof against the server."""
    is_only_watched = policy.mode is Mode.OBSERVE or view.findings.watched_because(view.topology.index[node])
    if is_only_watched or not policy.moves_sessions or not view.keeps_clients(node):
        return False
    return not permission_for(node, view.servers, policy).allowed.protects_keys
