"""Finds the drained servers that could not take requests if they returned now, or would take them from a backup."""

import numpy as np

from metrics.figures import FAILURES_MIN
from metrics.observation import NodeId
from state.governor_inputs import Draft, NodeView, ServicePart
from state.machine.server_machine import Stage
from state.nodes.evidence.evidence import Evidence

USELESS_SHARE = 0.9  # of a backup's requests; if more fail, any server is worth a try
_DRAINED = (Stage.DRAINED, Stage.MAINTENANCE)


def is_down(draft: Draft, evidence: Evidence, node: NodeId) -> bool:
    """Whether IACE's own probe shows that a drained server does not serve."""
    return draft.state.stage_of(node) in _DRAINED and evidence.starts.is_down_by_probe(node)


def displaces_backup(draft: Draft, part: ServicePart, node: NodeId) -> bool:
    """Whether a drained server would take all requests from a backup that serves users better than it did.

    A balancer uses a backup only while no other server can take requests, whatever their weights. So the return adds no
    capacity, and no probation could limit its harm. A drain in favour of the backup has no other trial.
    """
    view = part.view
    record = draft.state.nodes[node]
    if node not in view.servers.backed_up or record.to_backup:
        return False
    in_service = part.of(view.active)
    is_backup = view.among(view.servers.backups)
    if not all(_only_fails(view, peer) for peer in np.flatnonzero(in_service & ~is_backup).tolist()):
        return False
    # The service's account still has the failures of the peers that have just stopped. Some backups have no own one.
    accounts = [view.findings.server_account(backup) for backup in np.flatnonzero(in_service & is_backup).tolist()]
    accounts = accounts or [view.findings.account(int(view.topology.service_of[view.topology.index[node]]))]
    failed = sum(account.bad for account in accounts if account)
    requests = sum(account.requests for account in accounts if account)
    server_share = max(record.harm or 0.0, record.baseline.server.failure_share if record.baseline else 0.0)
    return failed < FAILURES_MIN or failed <= min(server_share, USELESS_SHARE) * requests


def _only_fails(view: NodeView, index: int) -> bool:
    """Whether all of a server's latest tries have failed. nginx passes such a server over, and does not show that."""
    accounts = (view.findings.server_account(index, window) for window in (0, None, -1))
    return next((not account.good for account in accounts if account and account.requests), False)


def may_be_deployed(draft: Draft, part: ServicePart, node: NodeId) -> bool:
    """Whether an announced deployment may be working on a drained server.

    A balancer does not show that a pipeline has taken out a server that was out already. Once the server has been
    restarted and passes its health check, the pipeline has done its work. A mere drain also ends as usual
    while the service is so short of servers that a bad one has to serve.
    """
    service = part.record(draft.state)
    if service is None or service.deployment is None or not part.view.has_balancer:
        return False
    stage = draft.state.stage_of(node)
    if stage is not Stage.DRAINED:
        return stage is Stage.MAINTENANCE
    is_needed = any(map(part.has, (*draft.state.reduced(), *draft.state.blocked)))
    return not is_needed and node not in part.view.servers.restarted
