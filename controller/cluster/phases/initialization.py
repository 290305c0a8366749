"""Phase I: checks that the cluster answers, is large enough, and has its main KPIs within their limits."""

from controller.cluster.phases.duration import expected_duration
from controller.config.rules import size_problem
from controller.loop.phases.session import (
    STREAM_TICKS,
    Session,
    Ticking,
    connection_checks,
    settle,
    ticks,
    warm_up,
    within_limits,
)
from metrics.errors import ConfigInvalidError
from metrics.observation import Capability
from state.exit_codes import PhaseResult
from state.machine.event import Phase

JUDGED_KPIS = ("coherence", "gas", "rsi")


def initialization(session: Session) -> Ticking[PhaseResult]:
    """Run the phase. Raises ConfigInvalidError if the plant is too small for any isolation."""
    started_s = session.loop.now_s
    observed = yield from ticks(STREAM_TICKS)
    _require_size(session)
    if session.info.real_time and not session.daemon:
        session.console.say(expected_duration(session, observed))
    kpis = list(filter(session.expects, (*JUDGED_KPIS, *session.config.own_kpis)))
    observed += yield from warm_up(session, observed, kpis)
    observed += yield from settle(session, observed)
    checks = connection_checks(session, observed, kpis)
    checks += [session.may_recover(within_limits(session, observed[-1], name)) for name in kpis]
    return PhaseResult(Phase.PHASE_I, tuple(map(session.apply_acceptance, checks)), started_s, session.loop.now_s)


def _require_size(session: Session) -> None:
    """Check the plant's size; only for an embedded plant is it known from the configuration."""
    topology = session.loop.topology
    if topology is None or not session.offers(Capability.ISOLATE):
        return
    if problem := size_problem(topology.sizes.tolist(), session.config):
        raise ConfigInvalidError(session.info.name, [problem])
