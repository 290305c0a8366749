"""Withdraws the verdict "healthy" from the daemon's answers while their measurements are outdated.

What was wrong at the last tick remains in the answers, since it is the best lead that an operator has. What was in
order may have failed since, and is reported as having no data.
"""

from controller.views.answers.explanation import ExplanationFields, KpiFields
from controller.views.answers.servers import ClusterFields, NodeFields, NodeStanding
from controller.views.answers.services import ServiceFields
from metrics.kpi import KpiStatus
from state.journal.records import NodeStatus

_RUN_DOCTOR = "Run `iace doctor`"


def node(fields: NodeFields, reason: str) -> NodeFields:
    """A node as in `/api/nodes`; `reason` says why there are no new measurements."""
    if "requests_per_s" in fields:
        fields = {**fields, "requests_per_s": None, "error_ratio": None, "response_ms": None, "weight": None}
    if fields["status"] not in (NodeStatus.HEALTHY, NodeStatus.UNSEEN):
        return fields
    withdrawn: NodeFields = {
        **fields,
        "status": NodeStatus.UNSEEN.value,
        "gravity": None,
        "components": dict.fromkeys(fields["components"]),
        "signals": [],
        "reason": None,
        "trusted": False,
        "why": f"no data: {reason}",
    }
    if fields.get("to_do") is not None:
        withdrawn["does"] = "waits for measurements"
        withdrawn["to_do"] = _RUN_DOCTOR
    return withdrawn


def standing(fields: NodeStanding) -> NodeStanding:
    """The same as `node`, for a node without its texts."""
    if fields["status"] not in (NodeStatus.HEALTHY, NodeStatus.UNSEEN):
        return fields
    return {**fields, "status": NodeStatus.UNSEEN.value, "gravity": None}


def cluster(fields: ClusterFields) -> ClusterFields:
    """A cluster or group as in `/api/clusters`."""
    withdrawn: ClusterFields = {**fields, "unseen": fields["nodes"] - fields["out"]}
    if not fields["at_fault"] and not fields["bad"]:
        withdrawn["gravity"] = None
        withdrawn["worst_gravity"] = None
    if fields.get("to_do") is not None and not fields["stands_out"]:
        withdrawn["to_do"] = _RUN_DOCTOR
    return withdrawn


def service(fields: ServiceFields) -> ServiceFields:
    """A service as in `/api/services`."""
    withdrawn: ServiceFields = {**fields, "unseen": fields["nodes"] - fields["out"], "is_healthy": False}
    if not fields["problem"]:
        withdrawn["error_ratio"] = None
        withdrawn["account"] = None
        withdrawn["slow_ratio"] = None
        withdrawn["slow_requests"] = None
        withdrawn["response_ms"] = None
        withdrawn["response_window_s"] = None
        withdrawn["unjudged"] = None
    return withdrawn


def explanation(fields: ExplanationFields, reason: str) -> ExplanationFields:
    """An answer of `/api/explain`; `reason` says why there are no new measurements."""
    answer = fields.copy()
    if server := fields.get("node"):
        answer["node"] = node(server, reason)
    if group := fields.get("cluster"):
        answer["cluster"] = cluster(group)
    if kpi := fields.get("kpi"):
        answer["kpi"] = _kpi(kpi)
    if term := fields.get("term"):
        answer["term"] = {**term, "kpis": list(map(_kpi, term["kpis"]))}
    return answer


def _kpi(fields: KpiFields) -> KpiFields:
    is_bad = fields["status"] in (KpiStatus.WARNING, KpiStatus.CRITICAL)
    withdrawn: KpiFields = {**fields, "value": fields["value"] if is_bad else None}
    for name in ("status", "lasting"):
        if fields[name] == KpiStatus.HEALTHY:
            withdrawn[name] = KpiStatus.UNKNOWN.value
    return withdrawn
