"""Withdraws the verdict "healthy" from the daemon's answers while their measurements are outdated.

What was wrong at the last tick remains in the answers, since it is the best lead that an operator has. What was in
order may have failed since, and is reported as having no data.
"""

from collections.abc import Mapping
from typing import Any

from metrics.kpi import KpiStatus
from state.journal.records import NodeStatus

Json = Mapping[str, Any]


def node(fields: Json, reason: str) -> Json:
    """A node as in `/api/nodes`; `reason` says why there are no new measurements."""
    if fields["status"] not in (NodeStatus.HEALTHY, NodeStatus.UNSEEN):
        return fields
    advice = {"does": "waits for measurements", "to_do": "Run `iace doctor`"} if "to_do" in fields else {}
    return {
        **fields,
        **advice,
        "status": NodeStatus.UNSEEN.value,
        "gravity": None,
        "components": dict.fromkeys(fields["components"]),
        "signals": [],
        "reason": None,
        "trusted": False,
        "why": f"no data: {reason}",
    }


def cluster(fields: Json) -> Json:
    """A cluster or group as in `/api/clusters`."""
    unknown = {} if fields["at_fault"] or fields["bad"] else {"gravity": None, "worst_gravity": None}
    advice = {"to_do": "Run `iace doctor`"} if "to_do" in fields and not fields["stands_out"] else {}
    return {**fields, **unknown, **advice, "unseen": fields["nodes"] - fields["out"]}


def service(fields: Json) -> Json:
    """A service as in `/api/services`."""
    unknown = {} if fields["problem"] else {"error_ratio": None, "slow_ratio": None, "unjudged": None}
    return {**fields, **unknown, "unseen": fields["nodes"] - fields["out"]}


def explanation(fields: Json, reason: str) -> Json:
    """An answer of `/api/explain`; `reason` says why there are no new measurements."""
    answer = dict(fields)
    if fields.get("node"):
        answer["node"] = node(fields["node"], reason)
    if fields.get("cluster"):
        answer["cluster"] = cluster(fields["cluster"])
    if fields.get("kpi"):
        answer["kpi"] = _kpi(fields["kpi"])
    if fields.get("term"):
        term = fields["term"]
        answer["term"] = {**term, "kpis": [_kpi(kpi) for kpi in term["kpis"]]}
    return answer


def _kpi(fields: Json) -> Json:
    verdicts = {name: KpiStatus.UNKNOWN.value for name in ("status", "lasting") if fields[name] == KpiStatus.HEALTHY}
    is_bad = fields["status"] in (KpiStatus.WARNING, KpiStatus.CRITICAL)
    return {**fields, **verdicts, "value": fields["value"] if is_bad else None}
