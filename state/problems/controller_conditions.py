"""Finds the conditions of IACE itself, of its repair programs, and of KPIs, in the daemon's status and metrics.

A check returns the figures of each match, which `controller/views/status/controller_texts.py` words. Some figures also
are fields of the condition: `subject`, the KPI or store; `since_s`, a Unix time; `covers`, the servers that it
explains; `comes_and_goes`, whether it may end and return without a person's help; `concerns`, the services that it
keeps IACE from helping; `wait`; `incident`; `news`.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol

from metrics.assessment import Assessment
from metrics.export.snapshot import ExportSnapshot
from metrics.kpi import CATALOGUE, EVERY_KPI, Kpi, KpiStatus
from state.healing import HealingPolicy
from state.journal.records import DurableState, NodeStatus, ProposalStatus
from state.machine.event import BEFORE_GOVERNING, EventKind, Phase
from state.nodes.guards.guards import Guard
from state.nodes.isolation import Mode
from state.problems.problem import Condition, ProblemKind, SubjectKind, Wait
from state.problems.server_conditions import BLOCKED
from state.problems.service_conditions import BAD
from state.status import SafeMode, Status

Matches = Iterable[Mapping[str, Any]]  # the figures of each

GATHERING_S = 120.0  # time after a start in which missing measurements are no problem
CONFIRMED_S = 30.0  # time after which a server that was bad from the start has been confirmed
UNREADABLE_S = 30.0  # for which a declared KPI has had no value; an idle second often leaves a percentile undefined
STORM = "IaceStorm"
KPI_UNKNOWN = "IaceKpiUnknown"
STEP_SILENCED = "IaceStepSilencedKpis"
PROPOSAL_WAITING = "IaceProposalWaiting"
LEDGER_DAMAGED = "IaceLedgerDamaged"
LEDGER_INCIDENT = "ledger"
CLUSTER = ""  # the name of a QECS cluster as a service
# The ways in which IACE can lack its measurements. They follow each other, and come back by themselves.
_OF_SOURCE = ("IacePlantDown", "IaceObservationStale", "IaceNobodyJudged")
_FLAPPING_WINDOW_S = 120.0
_UNJUDGED_S = 600.0
_JUDGED = (NodeStatus.HEALTHY, NodeStatus.SUSPECT)
_TICKS_WINDOW_S = 300.0
_MISSED_SHARE = 0.05
_STORE_WINDOW_S = 600.0
_BACKLOG_WINDOW_S = 300.0
_ANOMALY_WINDOW_S = 300.0
_TRIALS_WINDOW_S = 1800.0
_ROLLBACK_WINDOW_S = 600.0
_ROLLED_BACK_MIN = 3


class ControllerStatus(Protocol):
    """What the checks read of the daemon's status."""

    @property
    def decided(self) -> Status:
        """What the governor has decided about servers and services."""

    @property
    def durable(self) -> DurableState:
        """Has the trials and proposals."""

    @property
    def healing(self) -> HealingPolicy:
        """Has the declared parameters."""

    @property
    def assessment(self) -> Assessment | None:
        """That of the latest tick."""

    @property
    def phase(self) -> Phase:
        """The controller's state."""

    @property
    def safe_mode(self) -> SafeMode | None:
        """Why and since when it is in SAFE_MODE; None if it is not."""

    @property
    def connected(self) -> bool:
        """Whether a plant is being governed."""

    @property
    def held_by(self) -> str:
        """The other controller that acts at the plant; "" for none."""

    @property
    def catalogue(self) -> Mapping[str, Kpi]:
        """The KPIs with their present limits."""

    @property
    def clears_storms(self) -> bool:
        """Whether the SAFE_MODE of a storm ends by itself."""

    def unix_s(self, plant_s: float) -> float | None:
        """Return the Unix time of a plant time."""


class LiveStatus(NamedTuple):
    """The input of the checks."""

    status: ControllerStatus
    metrics: ExportSnapshot
    tick_age_s: float | None  # since the latest tick with new measurements; None before the first
    running_s: float  # since the daemon's first tick
    is_gathering: bool  # whether the daemon has just started, so that missing measurements are no problem yet
    down_s: float  # for how long the plant has not answered, in all
    unjudged_s: float  # for how long no server could be judged, although some get requests
    read_s: float  # the time of the latest readings
    unknown_since_s: Mapping[str, float]  # since when they have had no value for a declared KPI, by its name
    increase: Callable[[str, float, float], float]  # of a counter, from its name, its value, and the period in seconds


class ControllerConditions:
    """Runs the checks, and remembers what they need of earlier ticks. All times are Unix times."""

    def __init__(self, kinds: Mapping[str, ProblemKind]) -> None:
        self._kinds = kinds
        self._counters: dict[str, _Counter] = {}
        self._tick: int | None = None
        self._tick_s = 0.0  # when that was first seen
        self._started_s: float | None = None
        self._judged_s: float | None = None  # when the first server could be judged
        self._seen_s: float | None = None  # the time of the latest status
        self._down_s = 0.0
        self._unjudged_s = 0.0
        self._healthy_s: dict[str, float] = {}  # when each KPI was first healthy
        self._unknown_since_s: dict[str, float] = {}  # the first of the latest readings without a value, by KPI

    def find(self, status: ControllerStatus, metrics: ExportSnapshot, now_s: float) -> Iterator[Condition]:
        """Take in the daemon's status, and yield its conditions."""
        live = self._live(status, metrics, now_s)
        for alert, check in CHECKS.items():
            for match in check(live):
                yield Condition(
                    self._kinds[alert].subject,
                    match.get("subject", ""),
                    alert,
                    topic=alert,
                    figures=match,
                    servers=match.get("covers", ()),
                    since_s=match.get("since_s"),
                    comes_and_goes=match.get("comes_and_goes", alert in _OF_SOURCE),
                    wait=match.get("wait"),
                    concerns=match.get("concerns", ()),
                    incident=match.get("incident", "source" if alert in _OF_SOURCE else ""),
                    news=match.get("news", ()),
                )
        yield from _broken_limits(status)

    def may_be_older(self, condition: Condition, since_s: float) -> bool:
        """Return whether a problem may have begun before this process, since nothing healthy was observed before."""
        if condition.since_s is not None or self._started_s is None or since_s < self._started_s:
            return False
        if condition.kind is SubjectKind.SERVER and condition.alert in (BAD, BLOCKED):
            return self._judged_s is None or since_s - self._judged_s < CONFIRMED_S
        if condition.kind is SubjectKind.KPI:
            return since_s <= self._healthy_s.get(condition.subject, since_s)
        return since_s == self._started_s

    def _live(self, status: ControllerStatus, metrics: ExportSnapshot, now_s: float) -> LiveStatus:
        if self._started_s is None:
            self._started_s = now_s
        running_s = now_s - self._started_s
        tick_age_s = None
        if (assessment := status.assessment) is not None:
            if assessment.tick != self._tick:
                self._tick = assessment.tick
                self._tick_s = now_s
            tick_age_s = now_s - self._tick_s
            for name, verdict in assessment.kpis.items():
                if verdict.persistent is KpiStatus.HEALTHY:
                    self._healthy_s.setdefault(name, now_s)
            self._unknown_since_s = {
                name: self._unknown_since_s.get(name, self._tick_s)
                for name, verdict in assessment.kpis.items()
                if verdict.status is KpiStatus.UNKNOWN and name in status.catalogue and status.catalogue[name].is_own
            }
        is_gathering = self._judged_s is None and running_s < GATHERING_S
        if self._judged_s is None and any(metrics.nodes.get(node_status.value) for node_status in _JUDGED):
            self._judged_s = now_s
        passed_s = 0.0 if self._seen_s is None else max(now_s - self._seen_s, 0.0)
        self._seen_s = now_s
        if _is_down(status, metrics):
            self._down_s += passed_s
        self._unjudged_s = self._unjudged_s + passed_s if metrics.nodes_judged == 0 else 0.0

        def increase(name: str, value: float, window_s: float) -> float:
            return self._counters.setdefault(name, _Counter(now_s)).increase(value, window_s, now_s)

        return LiveStatus(
            status,
            metrics,
            tick_age_s,
            running_s,
            is_gathering,
            self._down_s,
            self._unjudged_s,
            self._tick_s,
            self._unknown_since_s,
            increase,
        )


class _Counter:
    """A counter's values within a window: the last one before it, and each change since."""

    def __init__(self, now_s: float) -> None:
        self._values = deque([(now_s, 0.0)])  # all counters begin with the process

    def increase(self, value: float, window_s: float, now_s: float) -> float:
        values = self._values
        if value != values[-1][1]:
            values.append((now_s, value))
        while len(values) > 1 and values[1][0] <= now_s - window_s:
            values.popleft()
        return value - values[0][1]


def _broken_limits(status: ControllerStatus) -> Iterator[Condition]:
    """The condition of each KPI that was outside a limit for more than half of its window.

    A healthy system exceeds limits for single ticks (docs/reference/model.md section 4). Alerting rules judge likewise.
    """
    if status.assessment is None:
        return
    for name, verdict in status.assessment.kpis.items():
        if verdict.persistent not in (KpiStatus.WARNING, KpiStatus.CRITICAL):
            continue
        kpi = status.catalogue.get(name)
        if kpi is None or kpi.limit is None:
            continue
        default_limit = kpi.limit if kpi.is_own else EVERY_KPI[name].limit
        if default_limit is None:
            continue
        is_critical = verdict.persistent is KpiStatus.CRITICAL
        # A critical limit that only the configuration has is reported by the only alert of its KPI.
        ending = "Critical" if is_critical and default_limit.critical is not None else "Unhealthy"
        alert = kpi.alert(ending)
        figures = {"kpi": kpi, "limit": kpi.limit, "is_critical": is_critical, "now": verdict.value}
        # A fleet's KPIs are reported with its services, and phase III makes a node fail on purpose.
        is_only_shown = not (kpi.is_own or name in CATALOGUE) or status.phase is Phase.PHASE_III
        wait = Wait.NEVER if is_only_shown else None
        yield Condition(SubjectKind.KPI, name, alert, wait=wait, figures=figures, concerns=(CLUSTER,))


def _when(value: object, **values: object) -> Matches:
    """One match if `value` is true, with it and `values` as its figures."""
    return [{"value": value, **values}] if value else []


def _missed_ticks(now: LiveStatus) -> Matches:
    count = now.increase("missed", sum(now.metrics.ticks_missed.values()), _TICKS_WINDOW_S)
    share = count * (now.metrics.tick_interval_s or 0.0) / _TICKS_WINDOW_S
    return _when(share if share > _MISSED_SHARE else 0)


def _safe_mode(now: LiveStatus) -> Matches:
    has_own_alert = now.metrics.storm or now.metrics.safe_mode_by_check
    if now.status.safe_mode is not None and now.metrics.safe_mode and not has_own_alert:
        yield {"safe_mode": now.status.safe_mode, "since_s": now.status.unix_s(now.status.safe_mode.since_s)}


def _stale(now: LiveStatus) -> Matches:
    interval_s = now.metrics.tick_interval_s
    if interval_s is None or now.tick_age_s is None or not now.metrics.plant_up:
        return ()
    return _when(now.tick_age_s > 10 * interval_s)


def _journal_failed(now: LiveStatus) -> Matches:
    """A controller does not lead while its shared journal is away, so the problem has ended once it leads again."""
    failures = now.increase("journal", now.metrics.journal_failures, _STORE_WINDOW_S)
    is_shared = now.metrics.journal_shared
    return () if is_shared and now.metrics.leader else _when(failures, is_shared=is_shared)


def _disk(now: LiveStatus, from_: float, below: float) -> Matches:
    """A match if the free space is between two multiples of the minimum."""
    free = now.metrics.disk_free_bytes
    minimum = now.metrics.disk_free_min_bytes
    if free is None or minimum is None:
        return ()
    return _when(from_ * minimum <= free < below * minimum, free_bytes=free, minimum_bytes=minimum)


def _lost_points(now: LiveStatus) -> Matches:
    for store, points in now.metrics.stores.items():
        if new := now.increase(f"dropped {store}", points.dropped, _STORE_WINDOW_S):
            yield {"subject": store, "value": new}


def _refused_points(now: LiveStatus) -> Matches:
    for store, points in now.metrics.stores.items():
        if new := now.increase(f"refused {store}", sum(points.refused.values()), _STORE_WINDOW_S):
            yield {"subject": store, "value": new, "reasons": ", ".join(points.refused)}


def _backlog(now: LiveStatus) -> Matches:
    for store, points in now.metrics.stores.items():
        written = now.increase(f"written {store}", points.written, _BACKLOG_WINDOW_S)
        if points.buffered > written and now.running_s >= _BACKLOG_WINDOW_S:
            yield {"subject": store, "value": points.buffered}


def _anomalies(now: LiveStatus, severity: str) -> Matches:
    """A match for each KPI with new anomalies of this severity."""
    for (kpi, severity_), count in now.metrics.anomalies.items():
        if severity_ == severity and (new := now.increase(f"{severity} {kpi}", count, _ANOMALY_WINDOW_S)):
            yield {"subject": kpi, "value": new}


def _trials(now: LiveStatus, outcome: str, window_s: float) -> dict[str, float]:
    """The number of new trials with this outcome, by parameter."""
    return {
        parameter: now.increase(f"{outcome} {parameter}", now.metrics.trials.get((parameter, outcome), 0), window_s)
        for parameter in sorted({name for name, _ in now.metrics.trials})
    }


def _healing_failed(now: LiveStatus) -> Matches:
    kept_trials = _trials(now, "kept", _TRIALS_WINDOW_S)
    for parameter, count in _trials(now, "rolled_back", _TRIALS_WINDOW_S).items():
        if count >= _ROLLED_BACK_MIN and not kept_trials[parameter]:
            yield {"subject": parameter, "value": count}


def _rollback_failed(now: LiveStatus) -> Matches:
    """The counters name the parameters, but begin anew with each process, and forget a failure that lasts."""
    parameters = [name for name, count in _trials(now, "rollback_failed", _ROLLBACK_WINDOW_S).items() if count]
    safe_mode = now.status.safe_mode
    has_lasted = safe_mode is not None and safe_mode.cause == EventKind.ROLLBACK_FAILED
    return _when(bool(parameters) or has_lasted, parameters=", ".join(parameters) or "the parameters")


def _silencing_step(now: LiveStatus) -> Matches:
    bounded_s = [record.bounded_s for record in now.status.durable.healing_records if record.bounded_s is not None]
    since_s = now.status.unix_s(max(bounded_s)) if bounded_s else None
    return _when(since_s is not None and now.read_s - since_s < _ROLLBACK_WINDOW_S, since_s=since_s)


def _unknown_kpis(now: LiveStatus) -> Matches:
    declared = {name for name, kpi in now.status.catalogue.items() if kpi.is_own}
    has_others = declared > now.unknown_since_s.keys()
    for name, since_s in now.unknown_since_s.items():
        # Only readings count, since a source that is down has its own alert.
        if now.read_s - since_s >= UNREADABLE_S:
            # A service without requests may lack a KPI every night.
            yield {"subject": name, "since_s": since_s, "has_others": has_others, "comes_and_goes": True}


def _waiting_proposals(now: LiveStatus) -> Matches:
    """A match for each proposal of values that IACE may not try unasked. It tries the others by itself."""
    status = now.status
    if status.held_by or Guard.DRY_RUN in status.decided.stopped_by:  # an approval would start nothing
        return
    for proposal in status.durable.proposals.values():
        if proposal.status is ProposalStatus.PROPOSED and proposal.parameters:
            modes = {parameter.name: parameter.mode for parameter in status.healing.parameters}
            if Mode.APPROVE in map(modes.get, proposal.parameters):
                yield {"subject": proposal.id, "proposal": proposal, "since_s": status.unix_s(proposal.written_s)}


def _missing_sources(now: LiveStatus) -> Matches:
    findings = None if now.status.assessment is None else now.status.assessment.findings
    for source in () if findings is None else findings.missing_sources():
        yield {"subject": source.name, "source": source.text}


def _unseen(now: LiveStatus) -> Matches:
    if now.is_gathering or now.status.phase in BEFORE_GOVERNING:
        return
    assessment = now.status.assessment
    count = now.metrics.nodes.get(NodeStatus.UNSEEN.value, 0)
    kpi = None if assessment is None else assessment.kpis.get("unseen_nodes")
    if kpi is not None and math.isfinite(kpi.value):
        count = min(count, round(kpi.value))  # services without any request lack nothing
    explained = set[str]()
    for gap in () if assessment is None or assessment.findings is None else assessment.findings.missing_data():
        explained.update(gap.nodes)
        yield {"subject": min(gap.nodes, default=""), "gap": gap}
    if count > len(explained):
        yield {"value": count - len(explained)}


def _failed_programs(now: LiveStatus) -> Matches:
    for program in now.status.decided.failed_programs:
        yield {
            "subject": f"{program.service} {f'step {program.step}' if program.step else 'evidence'}".strip(),
            "program": program,
            "since_s": now.status.unix_s(program.since_s),
        }


def _storm(now: LiveStatus) -> Matches:
    status = now.status
    if status.safe_mode is not None and now.metrics.storm:
        bad = [server for server in status.decided.servers.values() if server.looks_bad]
        yield {
            "safe_mode": status.safe_mode,
            "since_s": status.unix_s(status.safe_mode.since_s),
            "covers": tuple(server.server for server in bad),
            "concerns": tuple(sorted({server.service for server in bad})),
            # During one outage of a small service, storms begin and end every few minutes. If a person must end each
            # one, each needs its page.
            "comes_and_goes": status.clears_storms,
        }


def _is_down(status: ControllerStatus, metrics: ExportSnapshot) -> bool:
    return metrics.plant_up is False or not (status.connected or status.held_by)


def _plant_down(now: LiveStatus) -> Matches:
    """A source that is away for most of the time has lasted, even if each absence is brief."""
    has_lasted = now.increase("down", now.down_s, _FLAPPING_WINDOW_S) >= _FLAPPING_WINDOW_S / 2.0
    return _when(_is_down(now.status, now.metrics), wait=Wait.NONE if has_lasted else None)


def _nobody_judged(now: LiveStatus) -> Matches:
    has_own_alert = _is_down(now.status, now.metrics) or now.metrics.safe_mode
    return _when(now.unjudged_s >= _UNJUDGED_S and not has_own_alert)


def _damaged_ledger(now: LiveStatus) -> Matches:
    """A finding may stand for days, so each further one updates the page."""
    failures = now.metrics.checks.ledger_failures
    news = tuple(failures.values())
    return _when(
        failures, failures=failures, phase_failed=now.metrics.phase_failed, incident=LEDGER_INCIDENT, news=news
    )


def _failed_checks(now: LiveStatus) -> Matches:
    checks = now.metrics.checks
    names = checks.failures.keys() - checks.ledger_failures.keys()
    return [
        {"subject": name, "what": checks.failures[name], "phase_failed": now.metrics.phase_failed}
        for name in sorted(names)
    ]


# By alert.
CHECKS: Mapping[str, Callable[[LiveStatus], Matches]] = {
    "IaceLeadershipLost": lambda now: _when(not now.metrics.leader, held_by=now.status.held_by),
    "IaceTicksMissed": _missed_ticks,
    "IaceSafeMode": _safe_mode,
    "IaceConfigRefused": lambda now: _when(now.metrics.config_refused),
    "IacePlantDown": _plant_down,
    "IaceObservationStale": _stale,
    "IaceNobodyJudged": _nobody_judged,
    LEDGER_DAMAGED: _damaged_ledger,
    "IaceClusterCheckFailed": _failed_checks,
    "IaceSourceMissing": _missing_sources,
    "IaceJournalFailed": _journal_failed,
    "IaceDiskFull": lambda now: _disk(now, 0, 1),
    "IaceDiskFilling": lambda now: _disk(now, 1, 4),
    "IaceStoreBacklog": _backlog,
    "IaceStorePointsLost": _lost_points,
    "IaceStorePointsRefused": _refused_points,
    "IaceLimitForecast": lambda now: [
        {"subject": forecast.kpi, "what": str(forecast)} for forecast in now.metrics.forecasts or ()
    ],
    "IaceAnomaly": lambda now: _anomalies(now, "warning"),
    "IaceAnomalyCritical": lambda now: _anomalies(now, "critical"),
    "IaceHealingFailed": _healing_failed,
    "IaceHealingExhausted": lambda now: _when(now.metrics.healing_exhausted, concerns=(CLUSTER,), comes_and_goes=True),
    "IaceRollbackFailed": _rollback_failed,
    PROPOSAL_WAITING: _waiting_proposals,
    STEP_SILENCED: _silencing_step,
    KPI_UNKNOWN: _unknown_kpis,
    "IaceRepairProgramFailed": _failed_programs,
    "IaceEvidenceMissing": _unseen,
    STORM: _storm,
}
