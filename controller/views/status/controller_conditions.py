"""Finds the conditions of IACE itself, of its repair programs, and of KPIs, in the daemon's status and metrics.

A check returns the values of its alert's `sentence` for each match. These values also replace fields of the problem:
`subject`, the KPI or store; `since_s`, a Unix time; `to_do`; `cause`, the likely one; `covers`, the servers that it
explains; `comes_and_goes`, whether it may end and return without a person's help.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from controller.views.alerting.alerts import by_name, kpi_title, safe_mode_exit, wrong_side
from controller.views.report.event_text import failed_program_text, named, times
from controller.views.report.likely_cause import likely_cause, remedy
from controller.views.status.daemon_status import DaemonStatus, safe_mode_text
from metrics.export.snapshot import ExportSnapshot
from metrics.kpi import CATALOGUE, KpiStatus, kpi_alert
from metrics.number_text import counted, percent, quantity
from metrics.shell_text import iace_command
from metrics.store.sqlite import BYTES_A_MIB
from metrics.store.writer import StoreAccounts
from state.journal.records import NodeStatus
from state.machine.event import BEFORE_GOVERNING, Phase
from state.problems.problem import Condition, SubjectKind, Wait
from state.problems.server_conditions import BLOCKED
from state.problems.service_conditions import BAD

Matches = Iterable[Mapping[str, Any]]  # each has the values that the sentence of its alert names

GATHERING_S = 120.0  # time after a start in which missing measurements are no problem
CONFIRMED_S = 30.0  # time after which a server that was bad from the start has been confirmed
_JUDGED = (NodeStatus.HEALTHY, NodeStatus.SUSPECT)
_TICKS_WINDOW_S = 300.0
_MISSED_SHARE = 0.05
_STORE_WINDOW_S = 600.0
_BACKLOG_WINDOW_S = 300.0
_ANOMALY_WINDOW_S = 300.0
_TRIALS_WINDOW_S = 1800.0
_ROLLBACK_WINDOW_S = 600.0
_ROLLED_BACK_MIN = 3

_WITHOUT_NODES = "Find out what changed in the cluster when this began: `{history}` shows the course"
_PHASE_CHECKS = ("ledger.probe.", "ledger.stress", "field.", "telemetry.")  # governing does not repeat these
_RUN_AGAIN = (
    "Remove the cause. Then stop the daemon, and let `iace run` pass this check, with the same data directory and "
    "--allow-probes or --allow-fault-injection"
)


class LiveStatus(NamedTuple):
    """The input of the checks."""

    status: DaemonStatus
    metrics: ExportSnapshot
    tick_age_s: float | None  # since the latest tick with new measurements; None before the first
    running_s: float  # since the daemon's first tick
    is_gathering: bool  # whether the daemon has just started, so that missing measurements are no problem yet
    increase: Callable[[str, float, float], float]  # of a counter, from its name, its value, and the period in seconds


class ControllerConditions:
    """Runs the checks, and remembers what they need of earlier ticks. All times are Unix times."""

    def __init__(self) -> None:
        self._counters: dict[str, _Counter] = {}
        self._tick: int | None = None
        self._tick_s = 0.0  # when that was first seen
        self._started_s: float | None = None
        self._judged_s: float | None = None  # when the first server could be judged
        self._healthy_s: dict[str, float] = {}  # when each KPI was first healthy

    def find(self, status: DaemonStatus, metrics: ExportSnapshot, now_s: float) -> Iterator[Condition]:
        """Take in the daemon's status, and yield its conditions."""
        live = self._live(status, metrics, now_s)
        for alert, check in CHECKS.items():
            for match in check(live):
                yield Condition(
                    by_name()[alert].subject,
                    match.get("subject", ""),
                    alert,
                    topic=alert,
                    figures=match,
                    servers=match.get("covers", ()),
                    since_s=match.get("since_s"),
                    comes_and_goes=match.get("comes_and_goes", False),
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

    def _live(self, status: DaemonStatus, metrics: ExportSnapshot, now_s: float) -> LiveStatus:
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
        is_gathering = self._judged_s is None and running_s < GATHERING_S
        if self._judged_s is None and any(metrics.nodes.get(node_status.value) for node_status in _JUDGED):
            self._judged_s = now_s

        def increase(name: str, value: float, window_s: float) -> float:
            return self._counters.setdefault(name, _Counter(now_s)).increase(value, window_s, now_s)

        return LiveStatus(status, metrics, tick_age_s, running_s, is_gathering, increase)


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


def cause_in_cluster(status: DaemonStatus) -> str:
    """Return what explains the bad KPIs of a QECS cluster; "" if nothing does."""
    return likely_cause(status.assessment, status.parameters, status.policies.common.gravity_critical)


def _remedy_in_cluster(status: DaemonStatus) -> str:
    """What to do about `cause_in_cluster`, as a sentence."""
    to_do = remedy(status.assessment, status.parameters, status.policies.common.gravity_critical)
    return to_do[:1].upper() + to_do[1:]


def _broken_limits(status: DaemonStatus) -> Iterator[Condition]:
    """The condition of each KPI that was outside a limit for more than half of its window.

    A healthy system exceeds limits for single ticks (docs/qecs/model.md section 4). Alerting rules judge likewise.
    """
    if status.assessment is None:
        return
    topology = status.assessment.topology
    for name, verdict in status.assessment.kpis.items():
        if verdict.persistent not in (KpiStatus.WARNING, KpiStatus.CRITICAL):
            continue
        kpi = status.record.catalogue.get(name)
        alert = by_name().get(kpi_alert(name, "Unhealthy"))
        if kpi is None or kpi.limit is None or alert is None:
            continue
        is_critical = verdict.persistent is KpiStatus.CRITICAL
        # A critical limit that only the configuration has is reported by the only alert of its KPI.
        if is_critical and alert.implied_by:
            alert = by_name()[alert.implied_by]
        bound = kpi.limit.critical if is_critical and kpi.limit.critical is not None else kpi.limit.healthy
        figures = {
            "title": kpi_title(kpi),
            "side": wrong_side(kpi.limit),
            "level": "critical" if is_critical else "healthy",
            "value": quantity(bound),
            "now": quantity(verdict.value),
            "cause": cause_in_cluster(status),
        }
        if name == "action_cost" and figures["cause"]:  # the alert's own advice only guesses the cause
            figures["to_do"] = _remedy_in_cluster(status)
        if name in CATALOGUE and (topology is None or not topology.clusters):  # the alert's own advice is about nodes
            figures["to_do"] = _WITHOUT_NODES.format(history=iace_command("history", name))
        # A fleet's KPIs are reported with its services, and phase III makes a node fail on purpose.
        is_only_shown = alert.subject is not SubjectKind.KPI or status.phase is Phase.PHASE_III
        yield Condition(SubjectKind.KPI, name, alert.name, wait=Wait.NEVER if is_only_shown else None, figures=figures)


def _when(value: object, **values: object) -> Matches:
    """One match if `value` is true, with it and `values` for the sentence."""
    return [{"value": value, **values}] if value else []


def _not_leading(now: LiveStatus) -> Matches:
    if not now.status.held_by:
        return _when(not now.metrics.leader, why="it is not the leader")
    to_do = (
        "Nothing, if this one is a standby: it takes over when the other one stops. Otherwise configure different "
        "servers for each"
    )
    return _when(not now.metrics.leader, why=f"another controller governs: {now.status.held_by}", to_do=to_do)


def _missed_ticks(now: LiveStatus) -> Matches:
    count = now.increase("missed", sum(now.metrics.ticks_missed.values()), _TICKS_WINDOW_S)
    share = count * (now.metrics.tick_interval_s or 0.0) / _TICKS_WINDOW_S
    return _when(share if share > _MISSED_SHARE else 0, share=percent(share))


def _safe_mode(now: LiveStatus) -> Matches:
    has_own_alert = now.metrics.storm or now.metrics.safe_mode_by_check
    if now.status.safe_mode is not None and now.metrics.safe_mode and not has_own_alert:
        reason, cause, since_s = now.status.safe_mode
        yield {"why": reason, "since_s": now.status.calendar.unix_s(since_s), "to_do": safe_mode_exit(cause)}


def _stale(now: LiveStatus) -> Matches:
    interval_s = now.metrics.tick_interval_s
    if interval_s is None or now.tick_age_s is None or not now.metrics.plant_up:
        return ()
    return _when(now.tick_age_s > 10 * interval_s)


def _journal_failed(now: LiveStatus) -> Matches:
    """A controller does not lead while its shared journal is away, so the problem has ended once it leads again."""
    failures = now.increase("journal", now.metrics.journal_failures, _STORE_WINDOW_S)
    if not now.metrics.journal_shared:
        return _when(failures)
    to_do = "Check the PostgreSQL database of journal.url: iace doctor. IACE continues by itself once it answers"
    return () if now.metrics.leader else _when(failures, to_do=to_do)


def _disk(now: LiveStatus, from_: float, below: float) -> Matches:
    """A match if the free space is between two multiples of the minimum."""
    free = now.metrics.disk_free_bytes
    minimum = now.metrics.disk_free_min_bytes
    if free is None or minimum is None:
        return ()
    return _when(from_ * minimum <= free < below * minimum, free=free / BYTES_A_MIB, least=minimum / BYTES_A_MIB)


def _points(now: LiveStatus, outcome: str, count: Callable[[StoreAccounts], float]) -> Matches:
    """A match for each store with new points of one outcome."""
    for store, points in now.metrics.stores.items():
        if new := now.increase(f"{outcome} {store}", count(points), _STORE_WINDOW_S):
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
            yield {"subject": kpi, "times": times(new)}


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


def _healing_exhausted(now: LiveStatus) -> Matches:
    if now.metrics.healing_exhausted:
        yield {"cause": cause_in_cluster(now.status), "to_do": _remedy_in_cluster(now.status)}


def _rollback_failed(now: LiveStatus) -> Matches:
    counts = _trials(now, "rollback_failed", _ROLLBACK_WINDOW_S)
    return [{"subject": parameter} for parameter, count in counts.items() if count]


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
        what = f"{named(sorted(gap.nodes))}: {gap.text}" if gap.nodes else gap.text
        yield {"subject": min(gap.nodes, default=""), "what": what, "to_do": gap.to_do}
    if count > len(explained):
        servers = counted(count - len(explained), "server")
        yield {"what": f"IACE has no measurements of {servers} in service, so it would not detect a failure there"}


def _failed_programs(now: LiveStatus) -> Matches:
    for program in now.status.decided.failed_programs:
        step = ("--step", str(program.step)) if program.step > 1 else ()
        test = iace_command("repair", program.node, *step, "--reason", "TEXT")
        yield {
            "subject": f"{program.service} {f'step {program.step}' if program.step else 'evidence'}".strip(),
            "what": failed_program_text(program),
            "to_do": f"Correct the program or its permissions, then test it: {test}",
            "since_s": now.status.calendar.unix_s(program.since_s),
        }


def _storm(now: LiveStatus) -> Matches:
    status = now.status
    if status.safe_mode is not None and now.metrics.storm:
        yield {
            "why": safe_mode_text(status, status.safe_mode),
            "since_s": status.calendar.unix_s(status.safe_mode.since_s),
            "covers": tuple(name for name, server in status.decided.servers.items() if server.looks_bad),
            # During one outage of a small service, storms begin and end every few minutes. If a person must end each
            # one, each needs its page.
            "comes_and_goes": status.policies.common.safe_mode_auto_clear,
        }


def _plant_down(now: LiveStatus) -> Matches:
    is_reachable = now.status.connected or now.status.held_by
    return _when(now.metrics.plant_up is False or not is_reachable, source=now.status.terms.source)


def _damaged_ledger(now: LiveStatus) -> Matches:
    failures = now.metrics.checks.ledger_failures
    description = "; ".join(f"{text} ({name})" for name, text in failures.items())
    return _when(failures, what=description, to_do=_how_to_check_again(now, failures))


def _failed_checks(now: LiveStatus) -> Matches:
    checks = now.metrics.checks
    names = checks.failures.keys() - checks.ledger_failures.keys()
    return [
        {"subject": name, "what": checks.failures[name], "to_do": _how_to_check_again(now, [name])}
        for name in sorted(names)
    ]


def _how_to_check_again(now: LiveStatus, names: Iterable[str]) -> str:
    """How a person gets these failed checks repeated; "" if the alert's own advice is enough."""
    if not any(name.startswith(_PHASE_CHECKS) for name in names):
        return ""
    if now.status.safe_mode is not None and now.metrics.phase_failed:
        return safe_mode_exit(now.status.safe_mode.cause)
    if now.status.phase in BEFORE_GOVERNING:
        return "Wait for the end of the phase, which is being repeated"
    return _RUN_AGAIN


# By alert.
CHECKS: Mapping[str, Callable[[LiveStatus], Matches]] = {
    "IaceLeadershipLost": _not_leading,
    "IaceTicksMissed": _missed_ticks,
    "IaceSafeMode": _safe_mode,
    "IaceConfigRefused": lambda now: _when(
        now.metrics.config_refused, why=" ".join((now.metrics.config_refused or "").split())
    ),
    "IacePlantDown": _plant_down,
    "IaceObservationStale": _stale,
    "IaceLedgerDamaged": _damaged_ledger,
    "IaceClusterCheckFailed": _failed_checks,
    "IaceSourceMissing": _missing_sources,
    "IaceJournalFailed": _journal_failed,
    "IaceDiskFull": lambda now: _disk(now, 0, 1),
    "IaceDiskFilling": lambda now: _disk(now, 1, 4),
    "IaceStoreBacklog": _backlog,
    "IaceStorePointsLost": lambda now: _points(now, "dropped", lambda points: points.dropped),
    "IaceStorePointsRefused": lambda now: _points(now, "refused", lambda points: sum(points.refused.values())),
    "IaceLimitForecast": lambda now: [
        {"subject": forecast.kpi, "what": str(forecast)} for forecast in now.metrics.forecasts or ()
    ],
    "IaceAnomaly": lambda now: _anomalies(now, "warning"),
    "IaceAnomalyCritical": lambda now: _anomalies(now, "critical"),
    "IaceHealingFailed": _healing_failed,
    "IaceHealingExhausted": _healing_exhausted,
    "IaceRollbackFailed": _rollback_failed,
    "IaceRepairProgramFailed": _failed_programs,
    "IaceEvidenceMissing": _unseen,
    "IaceStorm": _storm,
}
