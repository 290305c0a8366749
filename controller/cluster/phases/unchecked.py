"""Lists the checks of a QECS cluster that have neither passed nor failed, so that the status can show them."""

from controller.cluster.support import unavailable_checks
from controller.loop.phases.session import NOT_PUBLISHED, Session, unusable_parameters
from state.exit_codes import NO_RESULT
from state.machine import event_fields as ev
from state.machine.event_fields import only

_EARLIER = "only the daemon's first start runs this, and it had no result then: stop the daemon, and use `iace run`"


def unavailable(session: Session) -> dict[str, str]:
    """The reason why a check cannot run in this session, by the name of the check."""
    return unavailable_checks(session.info.capabilities, session.config, dry_run=session.dry_run)


def unchecked(session: Session) -> dict[str, str]:
    """The reason why a check has no result, by the name of the check.

    A restarted daemon does not repeat its phases. It finds their endings in the journal, but not the reasons.
    """
    record = session.record
    events = only((recorded.event for recorded in record.events), ev.PhasePassed)
    endings = {name: ending for event in events for name, ending in event.data["checks"].items()}
    reasons = {name: _EARLIER for name, ending in endings.items() if ending.startswith(NO_RESULT)}
    reasons |= unavailable(session)
    for phase in record.phases:
        for check in phase.checks:
            if check.status in NO_RESULT:
                reasons[check.name] = check.message
            else:
                reasons.pop(check.name, None)
    assessment = session.loop.assessment
    for name, kpi in record.catalogue.items():
        reasons.pop(f"kpi.{name}", None)  # a published KPI is judged in every tick
        if (
            kpi.limit is not None
            and assessment is not None
            and name in assessment.unpublished
            and session.expects(name)
        ):
            reasons[f"kpi.{name}"] = NOT_PUBLISHED
    return reasons | unusable_parameters(session)
