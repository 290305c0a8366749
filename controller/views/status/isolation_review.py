"""Finds the isolations that operators have undone, and the bad servers that a limit has kept in service."""

from collections import Counter
from collections.abc import Callable

from controller.views.answers.service_report import KeptFields, UndoneFields
from controller.views.history.history import History
from controller.views.history.isolations import Ending
from controller.views.report.event_text import why_refused
from state.journal.records import POLICY

UNDONE_WITHIN_S = 900.0
ONLY_LOWER_WEIGHT = "too few servers would have remained, so it only got a lower weight"
AT_BALANCER = "put back into service at the load balancer, by an operator or a reload"


def undone_isolations(history: History) -> UndoneFields:
    """How many of the policy's isolations an operator ended within `UNDONE_WITHIN_S`, and why, as JSON values."""
    isolations = [isolation for isolation in history.isolations.all if isolation.had_effect and isolation.by == POLICY]
    reasons = Counter[str]()
    for isolation in isolations:
        if isolation.ended_at_s is None or isolation.ended_at_s - isolation.started_at_s > UNDONE_WITHIN_S:
            continue
        if isolation.ending is Ending.BY_OPERATOR:
            reasons[isolation.steps[-1].return_reason or "no reason given"] += 1
        elif isolation.ending is Ending.AT_BALANCER:
            reasons[AT_BALANCER] += 1
    return {
        "times": reasons.total(),
        "of": len(isolations),
        "within_s": UNDONE_WITHIN_S,
        "reasons": [{"reason": reason, "times": times} for reason, times in reasons.most_common()],
    }


def kept_in_service(history: History, iso: Callable[[float], str | None]) -> list[KeptFields]:
    """The bad servers that a limit kept in service, once for each limit, with the latest time, as JSON values."""
    latest = {(block.subject, block.guard): (block.at_s, why_refused(block)) for block in history.blocked}
    for step in history.isolations.steps:
        if guard := step.intent.get("instead_of"):
            latest[step.node, str(guard)] = step.intended_at_s, ONLY_LOWER_WEIGHT
    return [
        {"node": node, "at": iso(at_s), "guard": guard, "reason": reason}
        for (node, guard), (at_s, reason) in latest.items()
    ]
