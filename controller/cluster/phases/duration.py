"""Says for how many ticks the phases of a QECS cluster watch it, and how long a run will take."""

from collections.abc import Sequence

from controller.loop.loop import ProcessedTick
from controller.loop.phases.session import Session, tick_length_s
from metrics.observation import Capability
from metrics.time_text import duration

TRANSACTIONS_TICKS = 45  # ΔH compares 30-tick averages over 10 ticks
FIELD_TICKS = 60


def transactions_ticks(session: Session) -> int:
    """The window of phase II; none if the cluster publishes no KPI that it judges."""
    return TRANSACTIONS_TICKS if _publishes(session, "delta_entropy") or _publishes(session, "action_cost") else 0


def field_ticks(session: Session) -> int:
    """The window of phase III; none without coherence and without nodes."""
    return FIELD_TICKS if session.offers(Capability.NODES) or _publishes(session, "coherence") else 0


def expected_duration(session: Session, observed: Sequence[ProcessedTick]) -> str:
    """How long a run takes that has seen these first ticks."""
    schedule = session.config.schedule
    tick_s = tick_length_s(session, observed)
    checking_ticks = schedule.persistence_ticks + transactions_ticks(session) + field_ticks(session)
    total_s = (checking_ticks + schedule.ticks) * tick_s
    return (
        f"this run takes about {duration(total_s)}: {checking_ticks} ticks of checks and {schedule.ticks} of governing "
        f"(--ticks), at {tick_s:.2g} s each. Probes, healing or a long ledger add to that"
    )


def _publishes(session: Session, kpi: str) -> bool:
    assessment = session.loop.assessment
    return assessment is None or kpi not in assessment.unpublished
