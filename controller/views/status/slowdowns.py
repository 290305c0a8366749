"""Describes a service that is slower than usual as a whole, and slowness that has become its new normal."""

import math

from controller.views.answers.usual import UsualFields
from controller.views.report.event_text import printable
from controller.views.status.daemon_status import DaemonStatus
from metrics.figures import MoreRequests, Slowdown
from metrics.fleet.usual.periods import ALIKE_TIMES
from metrics.shell_text import iace_command
from metrics.time_text import DAY_S
from state.governor_inputs import NodeView
from state.journal.records import EXPIRY
from state.nodes.slowness import UNNAMED

ROUTE_MAX = 80  # characters; clients choose them


def slowdown_text(slowdown: Slowdown, earlier_ms: float, change: str) -> str:
    """Return what follows the name of a slow service.

    Args:
        slowdown: its response times.
        earlier_ms: what it took in an earlier period with a similar load, or NaN.
        change: since when it is slow, as in "since 12:44 UTC".
    """
    text = f"takes {slowdown.time_ms:,.0f} ms instead of {slowdown.before_ms:,.0f} ms, {change}"
    has_crept_up = slowdown.before_ms > ALIKE_TIMES * earlier_ms
    return f"{text}; earlier it took {earlier_ms:,.0f} ms" if has_crept_up else text


def more_requests_text(more: MoreRequests) -> str:
    """Return a rise in requests as the cause of slowness."""
    before, now = (f"{rate:,.0f}" for rate in (more.before_rate, more.rate))
    if before in (now, "0"):
        before, now = (f"{rate:,.1f}" for rate in (more.before_rate, more.rate))
    text = f"since its requests rose from {before} to {now} a second"
    route = printable(more.route)
    if len(route) > ROUTE_MAX:
        route = f"{route[: ROUTE_MAX - 1]}…"
    return f"{text}, for {route}" if route else text


def acceptance_text(service: str) -> str:
    """Return how the slowness of a service becomes its new normal, without a full stop."""
    approve = iace_command("approve", service or UNNAMED)
    return f"If it is meant to be slower, accept that: {approve}"


def usual_fields(status: DaemonStatus, view: NodeView, index: int) -> UsualFields:
    """Return what the service at this index took in its last calm minutes, and a new normal of the last day."""
    fields: UsualFields = {}
    usual = view.findings.counts.usual.get(view.topology.services[index])
    if usual is not None and not math.isnan(usual.calm_ms):
        fields["usual_ms"] = round(usual.calm_ms, 1)
    record = status.durable.services.get(view.topology.short_name(index))
    accepted = None if record is None else record.accepted
    if accepted is not None and status.assessment and status.assessment.plant_time_s - accepted.at_s < DAY_S:
        has_returned = usual is not None and usual.returned_at >= accepted.measured_at_s
        # An idle colour does not show whether the release was rolled back.
        if has_returned or status.decided.services[view.topology.services[index]].is_idle:
            return {**fields, "new_normal": None}
        how = "IACE has accepted that after a day" if accepted.by == EXPIRY else f"{accepted.by} has accepted that"
        fields["new_normal"] = {
            "since_s": status.calendar.unix_s(accepted.at_s) or accepted.measured_at_s,
            "by": accepted.by,
            "text": f"{accepted.time_ms:,.0f} ms is its new normal, instead of {accepted.before_ms:,.0f} ms: {how}",
        }
    return fields
