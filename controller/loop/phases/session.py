"""Defines the common data of a run's phases, lets a check wait for the plant, and has the checks of a connection.

A phase is a generator: it yields whenever it needs the plant's next tick and receives the observation. So the phases do
not depend on what drives the loop, the virtual clock or the scheduler.
"""

import math
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

from controller.config.check_names import ACCEPTABLE_CHECKS, checks_named_by
from controller.config.settings import Config
from controller.loop.loop import Loop, ProcessedTick
from controller.runtime.plant import Plant, PlantInfo
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import RunRecord
from metrics.errors import IaceError, PlantError
from metrics.kpi import SETTLING_TICKS, KpiStatus
from metrics.observation import Capability, NodeId
from metrics.store.rollups import Store
from metrics.store.writer import NS_PER_S, StoreWriter
from state.exit_codes import CheckResult, CheckStatus

type Ticking[Result] = Generator[None, ProcessedTick, Result]
CATCH_UP_TICKS = 1000
STREAM_TICKS = 5  # show that new measurements arrive
NOT_PUBLISHED = "the cluster publishes no such KPI"


@dataclass(frozen=True, slots=True)
class Session:
    """One run on one plant."""

    config: Config  # the current configuration
    # plant, info: the governed system with its description
    plant: Plant
    info: PlantInfo
    loop: Loop  # observes, decides, acts
    record: RunRecord  # the data for the report
    # store, writer: the destination of telemetry
    store: Store
    writer: StoreWriter
    console: RunConsole  # shows the progress
    dry_run: bool  # assess and report, without actions
    run_id: str  # identifies this run's transactions at the plant
    recovering: bool = False  # whether remains of an earlier run were just removed from the plant
    daemon: bool = False  # True under `iace govern`
    # real time that a check may take before it must let a tick pass: a daemon has waiting commands
    turn_s: float = math.inf

    def offers(self, capability: Capability) -> bool:
        """Whether the plant has a capability."""
        return capability in self.info.capabilities

    def expects(self, kpi: str) -> bool:
        """Whether a KPI is worth a check. A cluster with KPIs of its own need not publish all of the usual ones."""
        own = self.config.own_kpis
        assessment = self.loop.assessment
        return not own or kpi in own or assessment is None or kpi not in assessment.unpublished

    def serving(self) -> list[NodeId]:
        """The nodes that neither the plant nor this run has isolated, in the plant's order; empty if it shows none."""
        topology = self.loop.topology
        assessment = self.loop.assessment
        if topology is None or assessment is None or assessment.active is None:
            return []
        isolated = self.loop.governor.state.out_of_service()
        return [
            node
            for node, active in zip(topology.nodes, assessment.active, strict=True)
            if active and node not in isolated
        ]

    def may_recover(self, check: CheckResult) -> CheckResult:
        """A problem that governing may solve: it fails a run, but a daemon only reports it and starts to govern."""
        if self.daemon and check.status is CheckStatus.FAILED:
            return replace(check, only_reported=True)
        return check

    def apply_acceptance(self, check: CheckResult) -> CheckResult:
        """Skip a check without a result if `plant.accept_unchecked` names it. An error is never accepted."""
        lacks_result = check.status in (CheckStatus.SKIPPED, CheckStatus.INCONCLUSIVE)
        if not lacks_result or check.name not in ACCEPTABLE_CHECKS:
            return check
        if check.name in checks_named_by(self.config.plant.accept_unchecked):
            message = f"{check.message} (accepted by plant.accept_unchecked)"
            return replace(check, status=CheckStatus.SKIPPED, message=message, required=False)
        ends_run = check.required and not check.only_reported and not self.daemon
        if ends_run and check.status is CheckStatus.SKIPPED:
            return replace(check, message=f"{check.message}. To do without, name the check in plant.accept_unchecked")
        return check


def judged(name: str, failed: object, text: str, *values: Any, **fields: Any) -> CheckResult:  # noqa: ANN401 - its fields
    """The result of a check that has either failed or passed."""
    return CheckResult(name, CheckStatus.FAILED if failed else CheckStatus.PASSED, text, *values, **fields)


def ticks(count: int) -> Ticking[list[ProcessedTick]]:
    """Wait for `count` ticks and return them."""
    observed = []
    for _ in range(count):
        observed.append((yield))  # noqa: PERF401 - a comprehension cannot wait
    return observed


def until(session: Session, reached: Callable[[], bool], ticks_max: int) -> Ticking[int | None]:
    """Wait until `reached` returns True; returns the number of ticks, or None after `ticks_max`.

    Ticks of a backlog do not count, unless the machine is so slow that it never catches up.
    """
    waited = 0
    fresh_ticks = 0
    while not reached():
        if fresh_ticks >= ticks_max or waited >= ticks_max + CATCH_UP_TICKS:
            return None
        yield
        waited += 1
        if session.loop.backlog == 0:
            fresh_ticks += 1
    return waited


def caught_up(session: Session) -> Ticking[None]:
    """Wait until the loop has caught up with a real plant, which continues while the loop is delayed.

    There is no backlog if two consecutive observations had one tick each. A virtual plant waits for the loop.
    """
    if not session.info.real_time:
        return
    single_ticks = 0
    for _ in range(CATCH_UP_TICKS):
        yield
        single_ticks = single_ticks + 1 if session.loop.backlog == 0 else 0
        if single_ticks == 2:  # noqa: PLR2004 - as the docstring says
            break


def settled(session: Session) -> Ticking[None]:
    """Wait until each KPI that shows the controller's own change is within its limits, or stays outside them."""
    loop = session.loop
    if loop.assessment is None:
        return
    settling = [name for name, verdict in loop.assessment.kpis.items() if verdict.is_settling]

    def is_decided() -> bool:
        if loop.assessment is None:
            return True
        for name in settling:
            verdict = loop.assessment.kpis[name]
            is_outside = verdict.status in (KpiStatus.WARNING, KpiStatus.CRITICAL)
            may_still_return = verdict.persistent is KpiStatus.HEALTHY or verdict.is_settling
            if is_outside and may_still_return:
                return False
        return True

    yield from until(session, is_decided, max(SETTLING_TICKS.values()) + session.config.schedule.persistence_ticks)


RATE_FACTOR_MAX = 3.0  # with a larger deviation the announced rate is wrong
CADENCE_OBSERVATIONS = 20  # the latest ones give the rate; `settle` waits for at most as many more


def cadence(observed: Sequence[ProcessedTick], interval_s: float) -> tuple[float | None, bool]:
    """Seconds between two ticks, and whether that may be `interval_s`; None if all ticks arrived together.

    A busy machine observes late and then receives several ticks together. So the latest tick of each observation
    counts, with a tolerance of one tick: it may have been made just before the observation, or long before. A plant on
    the same machine may tick late while that is busy, so a plant that seems to have a wrong rate is observed for
    longer; only the latest observations count.
    """
    latest_tick_at = {tick.observation.received_s: tick.observation.tick for tick in observed}
    arrivals = list(latest_tick_at.items())[-CADENCE_OBSERVATIONS:]
    first_s, first_tick = arrivals[0]
    last_s, last_tick = arrivals[-1]
    elapsed_s = last_s - first_s
    ticks = last_tick - first_tick
    if ticks < 1:
        return None, True
    longest_s = elapsed_s / (ticks - 1) if ticks > 1 else math.inf
    shortest_s = elapsed_s / (ticks + 1)
    may_be_interval = shortest_s <= interval_s * RATE_FACTOR_MAX and longest_s >= interval_s / RATE_FACTOR_MAX
    return elapsed_s / ticks, may_be_interval


def tick_length_s(session: Session, observed: Sequence[ProcessedTick]) -> float:
    """The time between two ticks. If the plant does not announce it, it is measured from these first ticks."""
    if session.info.interval_s:
        return session.info.interval_s
    interval_s = session.config.schedule.interval_s
    measured_s, _ = cadence(observed[1:], interval_s)  # the first tick may have been old
    return measured_s or interval_s


def settle(session: Session, observed: Sequence[ProcessedTick]) -> Ticking[list[ProcessedTick]]:
    """Wait until the plant ticks at the announced rate, for a limited time; returns the ticks observed."""
    further: list[ProcessedTick] = []
    arrivals: set[float] = set()
    interval_s = session.info.interval_s
    while session.info.real_time and interval_s > 0 and len(arrivals) < CADENCE_OBSERVATIONS:
        measured_s, is_kept = cadence([*observed, *further], interval_s)
        if measured_s is not None and is_kept:
            break
        further.append((yield))
        arrivals.add(further[-1].observation.received_s)
    return further


CLOCK_SETS_MAX = 1  # a clock may be set back once during the check; a clock that stops or runs backwards fails it


def warm_up(session: Session, first: Sequence[ProcessedTick], limited: Sequence[str]) -> Ticking[list[ProcessedTick]]:
    """Wait until the windows of the judged KPIs have filled, but no longer than configured.

    If something was just removed from a plant, it gets all of that time to recover.
    """
    observed: list[ProcessedTick] = []
    while len(first) + len(observed) < session.config.schedule.warmup_ticks:
        if _can_judge_kpis([*first, *observed][-1], limited) and not session.recovering:
            break
        observed.append((yield))
    return observed


def _can_judge_kpis(observed: ProcessedTick, limited: Sequence[str]) -> bool:
    """Whether every published KPI with a limit can be judged."""
    kpis = observed.assessment.kpis
    published = kpis.keys() - observed.assessment.unpublished
    statuses = [kpis[name].persistent for name in limited if name in published]
    if not statuses or KpiStatus.UNKNOWN in statuses:
        return False
    in_this_tick = kpis.keys() & observed.observation.kpis.keys()
    return not any(math.isnan(kpis[name].value) for name in in_this_tick)


def connection_checks(session: Session, observed: Sequence[ProcessedTick], kpis: Sequence[str]) -> list[CheckResult]:
    """Check that the plant and its modules answer, its ticks, and that the store has the values of the last one."""
    return [answers(session), modules(session), stream(session, observed), round_trip(session, observed[-1], kpis)]


def answers(session: Session) -> CheckResult:
    """The plant has answered, with its kind and its capabilities."""
    text = f"{session.info.name} answers as {session.info.system}"
    evidence = {"capabilities": sorted(session.info.capabilities)}
    return CheckResult("plant.answers", CheckStatus.PASSED, text, evidence=evidence)


def unusable_parameters(session: Session) -> dict[str, str]:
    """Why healing cannot use a declared parameter at the latest tick, by the name of its check."""
    present = session.loop.parameters
    unusable = {} if present is None else session.loop.governor.healing.problems(present)
    texts = {name: f"{text}, so IACE does not heal by it" for name, text in unusable.items()}
    return {f"parameter.{name}": text for name, text in (texts | dict(session.plant.info.parameter_problems)).items()}


def modules(session: Session) -> CheckResult:
    """Query every module of the plant once."""
    plant = session.plant
    questions = {
        Capability.ISOLATE: plant.isolated,
        Capability.PARAMETERS: plant.parameters,
        Capability.LEDGER: plant.ledger,
    }
    states = {}
    online = ["field"]
    offline = []
    for capability, ask in questions.items():
        states[capability] = "not offered"
        try:
            if capability in session.info.unannounced:  # its failure stops only what needs it
                states[capability] = "not announced"
            elif session.offers(capability):
                ask()
                states[capability] = "online"
                online.append(capability)
        except PlantError as error:
            states[capability] = f"offline: {error}"
            offline.append(f"{capability} {states[capability]}")
    text = "; ".join(offline) or f"every module of the plant is online ({', '.join(online)})"
    return judged("plant.modules", offline, text, evidence={"modules": states})


def stream(session: Session, observed: Sequence[ProcessedTick]) -> CheckResult:
    """Observations must be fresh, in order, without gaps, and at the announced rate."""
    observations = [tick.observation for tick in observed]
    steps = [later.tick - earlier.tick for earlier, later in pairwise(observations)]
    backwards = sum(later.plant_time_s <= earlier.plant_time_s for earlier, later in pairwise(observations))
    gaps = sum(step != 1 for step in steps)
    evidence: dict[str, object] = {"observations": len(observations), "gaps": gaps, "not_monotone": backwards}
    problems = []
    if backwards > CLOCK_SETS_MAX:
        problems.append(f"plant time did not advance {backwards} times")
    if gaps and session.offers(Capability.NODES):
        problems.append(f"{gaps} gaps in {len(steps)} steps")
    interval_s = session.info.interval_s
    if session.info.real_time and interval_s > 0:
        measured_s, is_kept = cadence(observed, interval_s)
        evidence |= {"cadence_s": measured_s, "expected_s": interval_s}
        if not is_kept:
            problems.append(f"a tick every {measured_s:.3f} s instead of the announced {interval_s:.3f} s")
    # Only a plant with nodes numbers its ticks, so only there would a gap show.
    quality = "fresh, monotone and without a gap" if session.offers(Capability.NODES) else "with advancing timestamps"
    text = "; ".join(problems) or f"{len(observations)} observations, {quality}"
    return judged("stream.cadence", problems, text, gaps, 0, "ticks", evidence)


def round_trip(session: Session, last: ProcessedTick, kpis: Sequence[str]) -> CheckResult:
    """Check that the store holds every published value."""
    name = "telemetry.round_trip"
    at_ns = round(last.observation.plant_time_s * NS_PER_S)
    values = {kpi: last.assessment.kpis[kpi].value for kpi in kpis if kpi in last.assessment.kpis}
    different = []
    try:
        session.writer.flush(must_succeed=True)
        accounts = session.writer.accounts()
        for kpi, value in values.items():
            stored = [sample.value for sample in session.store.range(f"kpi.{kpi}", at_ns, at_ns + 1)]
            expected = [] if math.isnan(value) else [value]  # unknown values are not written
            if stored != expected:
                different.append(kpi)
    except IaceError as error:
        return CheckResult(name, CheckStatus.ERROR, str(error))
    evidence: dict[str, object] = {"written": accounts.written, "buffered": accounts.buffered}
    if different:
        text = f"{', '.join(different)} read back with other values than written"
        return CheckResult(name, CheckStatus.FAILED, text, len(different), 0, "series", evidence)
    if all(map(math.isnan, values.values())):
        return CheckResult(name, CheckStatus.SKIPPED, "the last tick has no value to read back", required=False)
    text = f"{accounts.written} points written, the last tick read back as written"
    return CheckResult(name, CheckStatus.PASSED, text, accounts.written, None, "points", evidence)


def within_limits(session: Session, last: ProcessedTick, name: str) -> CheckResult:
    """A KPI must be persistently within its limit."""
    verdict = last.assessment.kpis.get(name)
    limit = session.record.catalogue[name].limit
    threshold = None if limit is None else limit.healthy
    if name in last.assessment.unpublished:
        return CheckResult(f"kpi.{name}", CheckStatus.SKIPPED, NOT_PUBLISHED, threshold=threshold)
    if verdict is None or verdict.persistent is KpiStatus.UNKNOWN:
        text = f"{name} has too few measurements so far"
        return CheckResult(f"kpi.{name}", CheckStatus.INCONCLUSIVE, text, threshold=threshold)
    relation = "within" if verdict.persistent is KpiStatus.HEALTHY else "outside"
    text = f"{name} is {verdict.value:.3f}, and has been {relation} its limit for a while"
    return judged(f"kpi.{name}", verdict.persistent is not KpiStatus.HEALTHY, text, verdict.value, threshold, "1")
