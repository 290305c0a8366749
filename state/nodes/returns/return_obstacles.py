"""Finds the drained servers that could not take requests if they returned now."""

from metrics.observation import NodeId
from state.governor_inputs import Draft, ServicePart
from state.machine.server_machine import Stage
from state.nodes.evidence.evidence import Evidence

_DRAINED = (Stage.DRAINED, Stage.MAINTENANCE)


def is_down(draft: Draft, evidence: Evidence, node: NodeId) -> bool:
    """Whether IACE's own probe shows that a drained server does not serve."""
    return draft.state.stage_of(node) in _DRAINED and evidence.starts.is_down_by_probe(node)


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
