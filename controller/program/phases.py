"""Phases I to III for a program: checks the connection, the parameters and the KPIs before anything is changed.

Only a bad connection stops a run or a daemon. IACE heals by the parameters and KPIs that it can read, and a broken
limit is the very thing that it is there for.
"""

import math

from controller.loop.loop import ProcessedTick
from controller.loop.phases.session import (
    STREAM_TICKS,
    Session,
    Ticking,
    answers,
    round_trip,
    settle,
    stream,
    tick_length_s,
    ticks,
    unusable_parameters,
)
from metrics.kpi import Kpi, KpiStatus
from metrics.number_text import counted, quantity
from metrics.observation import Capability
from metrics.time_text import duration
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.machine.event import Phase

SCRAPED_TICKS = 2


def check_connection(session: Session) -> Ticking[PhaseResult]:
    """Phase I: the program answers and sends new measurements, and the store has them."""
    started_s = session.loop.now_s
    schedule = session.config.schedule
    is_scraped = bool(session.info.windows_s)  # IACE makes these ticks itself, so more of them would prove nothing
    observed = yield from ticks(SCRAPED_TICKS if is_scraped else STREAM_TICKS)
    if not session.daemon:
        total_s = (schedule.persistence_ticks + schedule.ticks) * tick_length_s(session, observed)
        session.console.say(f"this run takes about {duration(total_s)} (--ticks). Healing may add to that")
    while len(observed) < schedule.warmup_ticks and (session.recovering or _has_unjudged_kpi(observed[-1])):
        observed.append((yield))
    observed += yield from settle(session, observed)
    checks = (answers(session), stream(session, observed), round_trip(session, observed[-1], session.config.own_kpis))
    return PhaseResult(Phase.PHASE_I, checks, started_s, session.loop.now_s)


def check_parameters(session: Session) -> Ticking[PhaseResult]:
    """Phase II: the program shows each declared parameter, with a value in its range."""
    yield from ()
    now_s = session.loop.now_s
    unusable = unusable_parameters(session)
    checks = [_parameters_route(session), *(_without_result(name, text) for name, text in unusable.items())]
    return PhaseResult(Phase.PHASE_II, tuple(checks), now_s, now_s)


def check_kpis(session: Session) -> Ticking[PhaseResult]:
    """Phase III: each declared KPI can be read."""
    tick = yield
    now_s = session.loop.now_s
    checks = tuple(_readable(kpi, tick) for kpi in session.record.catalogue.values())
    return PhaseResult(Phase.PHASE_III, checks, now_s, now_s)


def _has_unjudged_kpi(tick: ProcessedTick) -> bool:
    """Whether a KPI has a value, but too few for a persistent status. One without a value may never get any."""
    verdicts = tick.assessment.kpis.values()
    return any(verdict.persistent is KpiStatus.UNKNOWN and not math.isnan(verdict.value) for verdict in verdicts)


def _parameters_route(session: Session) -> CheckResult:
    name = "plant.parameters"
    declared = session.config.parameters
    if not declared:
        return CheckResult(name, CheckStatus.PASSED, "no parameter is declared, so IACE only watches the KPIs")
    if not session.offers(Capability.PARAMETERS):
        return _without_result(name, "IACE cannot heal the program, because it offers no GET and PUT /parameters")
    if problem := session.plant.info.no_healing:
        return _without_result(name, f"IACE cannot heal the program, because {problem}")
    return CheckResult(name, CheckStatus.PASSED, f"{counted(len(declared), 'parameter')} declared")


def _readable(kpi: Kpi, tick: ProcessedTick) -> CheckResult:
    name = f"kpi.{kpi.name}"
    if cause := tick.observation.unreadable.get(kpi.name):
        return _without_result(name, f"IACE cannot judge {kpi.name}, which {cause}")
    value = tick.assessment.kpis[kpi.name].value
    threshold = None if kpi.limit is None else kpi.limit.healthy
    text = f"{kpi.name} is {quantity(value)}, and its limit is {kpi.limit}"
    return CheckResult(name, CheckStatus.PASSED, text, value, threshold, kpi.unit)


def _without_result(name: str, text: str) -> CheckResult:
    return CheckResult(name, CheckStatus.INCONCLUSIVE, text, required=False)
