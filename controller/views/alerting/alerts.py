"""Every alert with its texts for the operator, and the checks that find the conditions of IACE itself and of KPIs.

CONTRIBUTING.md says how to add one. A problem, a server, a group and a proposal have the same fields for the operator:
`does`, `does_not` and `to_do`.

A check returns the values of its alert's `sentence` for each match. A healthy system exceeds limits for single ticks
(docs/qecs/model.md section 4), so a limit of a KPI counts as broken if the KPI was outside it for more than half of its
window. Prometheus judges likewise, by the last minute.
"""

from __future__ import annotations

import math
import tomllib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypedDict

from controller.system import shipped_files
from controller.views.report.event_text import (
    Vocabulary,
    failed_program_text,
    named,
    refused_action,
    times,
)
from metrics.kpi import CATALOGUE, EVERY_KPI, Kpi, KpiStatus, Limit, Side, kpi_alert
from metrics.number_text import percent, quantity
from metrics.shell_text import iace_command
from metrics.store.sqlite import BYTES_A_MIB
from metrics.time_text import date_time, duration, unix_time
from state.journal.records import NodeStatus
from state.machine.event import BEFORE_GOVERNING, Phase
from state.problems.problem import Condition, SubjectKind, Urgency, Wait

if TYPE_CHECKING:
    from typing_extensions import ReadOnly

    from controller.views.answers.events import ChangeFields
    from controller.views.answers.problems import AdviceFields, HeldBackFields
    from metrics.export.snapshot import ExportSnapshot
    from metrics.kpi import KpiVerdict
    from metrics.observation import MissingData, MissingSource
    from metrics.store.writer import StoreAccounts
    from state.status import Status

    class Advised(TypedDict, total=False):
        """The fields for the operator, of a problem, a server, a group or a proposal."""

        does: ReadOnly[str]
        did: ReadOnly[list[ChangeFields]]
        does_not: ReadOnly[str]
        held_back: ReadOnly[list[HeldBackFields]]
        to_do: ReadOnly[str]


Matches = Iterable[Mapping[str, Any]]  # each has the values that the sentence of its alert names

_TICKS_WINDOW_S, _MISSED_SHARE = 300.0, 0.05
_STORE_WINDOW_S, _BACKLOG_WINDOW_S = 600.0, 300.0
_ANOMALY_WINDOW_S = 300.0
_TRIALS_WINDOW_S, _ROLLBACK_WINDOW_S, _ROLLED_BACK_MIN = 1800.0, 600.0, 3

_WITHOUT_NODES = "Find out what changed in the cluster when this began: `{history}` shows the course"
_CLEAR = "iace safe-mode clear --reason TEXT"
_RETRIED = f"See what the failed check reports. IACE retries the phase automatically; to retry now: {_CLEAR}"
_SAFE_MODE_EXITS: Mapping[str, str] = {
    "STORM_DETECTED": "Find what the bad servers share. SAFE_MODE ends automatically when few were bad for "
    "isolation.storm_cooldown_s",
    "SENSORS_DOUBTED": "Check the sensors: power, clocks, calibration. SAFE_MODE ends automatically once they agree "
    "with the service for isolation.storm_cooldown_s",
    "PHASE_FAILED": _RETRIED,
    "PHASE_UNDECIDED": _RETRIED,
    "PROBE_ENDED": "Repair the ledger, and check the balances of the accounts probe/*. IACE repeats the forbidden "
    f"transactions only when you ask: {_CLEAR}",
}
_PHASE_CHECKS = ("ledger.probe.", "ledger.stress", "field.", "telemetry.")  # governing does not repeat these
_RUN_AGAIN = (
    "Remove the cause. Then stop the daemon, and let `iace run` pass this check, with the same data directory and "
    "--allow-probes or --allow-fault-injection"
)


class Severity(StrEnum):
    """How urgent an alert is."""

    CRITICAL = "critical"  # act now
    WARNING = "warning"  # act today
    INFO = "info"  # context for other alerts


class Reader(StrEnum):
    """What an alert is about, and so who reads its runbook; the headings of the runbooks' index."""

    QECS = "QECS clusters"
    SERVERS = "Servers"
    IACE = "IACE itself"


class SafeMode(NamedTuple):
    """Why the controller is in SAFE_MODE: in words, as the kind of event, and since which plant time."""

    reason: str
    cause: str | None
    since_s: float


@dataclass(frozen=True, slots=True)
class LiveStatus:
    """The input of the checks: the daemon's status after a tick.

    Attributes:
        metrics: the content of `/metrics`.
        decided: the status of the servers and services.
        phase, safe_mode: the controller's state, and its SAFE_MODE if it is in one.
        kpis: the verdict on each KPI; empty before the first tick.
        catalogue: each KPI with its current limits.
        missing_sources: sources of measurements that do not answer while others do, each with the reason.
        missing_data: what sources that answer lack.
        groups: the clusters of the system, or the groups of a fleet.
        source: the source of the measurements, in the operator's terms.
        connected: whether the source answers.
        held_by: another controller that governs the same system; "" for none.
        tick_age_s: seconds since the latest tick with new measurements; None before the first.
        running_s: seconds since the daemon's first tick.
        gathering: whether the daemon has just started, so that missing measurements are no problem yet.
        unix_s: converts a plant time to Unix time; None if it is unknown.
        increase: the increase of a counter, from its name, its current value, and the period in seconds.
        likely_cause: says what explains a cluster's bad KPIs; "" if nothing does.
        remedy: says what a person could change about that cause.
    """

    metrics: ExportSnapshot
    decided: Status
    phase: Phase
    safe_mode: SafeMode | None
    kpis: Mapping[str, KpiVerdict]
    catalogue: Mapping[str, Kpi]
    missing_sources: Sequence[MissingSource]
    missing_data: Sequence[MissingData]
    groups: Collection[str]
    source: str
    connected: bool
    held_by: str
    tick_age_s: float | None
    running_s: float
    gathering: bool
    unix_s: Callable[[float], float | None]
    increase: Callable[[str, float, float], float]
    likely_cause: Callable[[], str]
    remedy: Callable[[], str] = str


def never(_now: LiveStatus) -> Matches:
    """The check of an alert about servers or services, or of one that only Prometheus can find."""
    return ()


@dataclass(frozen=True, slots=True)
class Alert:
    """A kind of problem, with all texts for the operator. These name the words of a `Vocabulary` in braces.

    Attributes:
        name: CamelCase, starts with `Iace`; also the name of its rule for Prometheus and of its page in docs/runbooks.
        severity, summary: how urgent it is, and the problem in one fixed sentence; the same as in Prometheus' rule.
        does: what IACE does about it; continues "IACE ...".
        does_not: what IACE does not do, although an operator may expect it, with the reason; continues "it ...".
        to_do: what the operator should do; NODE is replaced by the name of the worst server.
        check: finds the problem in the daemon's own status; returns the values of `sentence` for each match. These
            values replace fields of the problem: `subject`, the KPI or store; `since_s`, a Unix time; `to_do`;
            `cause`, the likely one; `covers`, the servers that it explains.
        sentence: the problem in `iace status`, as a format string without a full stop.
        remedies: the rules that treat it: isolate, restore, repair, heal; empty if it is not about servers or KPIs.
        implied_by: the name of a more severe alert that includes this one.
        kpi: the KPI whose limit it watches; "" for other alerts.
        readers: the parts of the runbooks' index that list it.
        subject: what it is about. `make docs` writes its rule for Prometheus, unless that is the controller.
        wait: before operators are told. By default they are not told of a mere warning about the controller.
        needs: "attention" if a person should look at a warning soon, or "decision" if IACE waits for one.
        recovery: what is true after its end, unless it is about a server or a service.
        scope: the label by which Alertmanager silences such a rule; "plant" while nothing is measured.
    """

    name: str
    severity: Severity
    summary: str
    does: str = ""
    does_not: str = ""
    to_do: str = ""
    check: Callable[[LiveStatus], Matches] = never
    sentence: str = ""
    remedies: tuple[str, ...] = ()
    implied_by: str = ""
    kpi: str = ""
    readers: tuple[Reader, ...] = (Reader.IACE,)
    subject: SubjectKind = SubjectKind.CONTROLLER
    wait: Wait = Wait.USUAL
    needs: str = ""
    recovery: str = "{alert} no longer applies"
    scope: str = "plant"

    @property
    def urgency(self) -> Urgency:
        """What it asks of operators."""
        if self.severity is Severity.CRITICAL:
            return Urgency.ACT_NOW
        return Urgency.ATTENTION if self.needs else Urgency.NOTHING

    @property
    def needs_decision(self) -> bool:
        """Whether it leaves a decision to a person."""
        return self.needs == "decision"


@dataclass(frozen=True, slots=True)
class Wording:
    """A present problem in words, without full stops.

    Attributes:
        text, to_do: what is wrong, and what to do.
        likely_cause: what explains it in a QECS cluster; "" if nothing does.
        server: the one that NODE stands for in `to_do`.
        details: further lines for a message.
        does: what IACE does about a service; continues "IACE ...".
        since: the change that may have caused a server's fault, as in "since a rolling restart at 12:44 UTC".
    """

    text: str
    to_do: str
    likely_cause: str = ""
    server: str = ""
    details: tuple[str, ...] = ()
    does: str = ""
    since: str = ""

    @property
    def full_text(self) -> str:
        """The problem with its likely cause."""
        return f"{self.text}. Likely cause: {self.likely_cause}" if self.likely_cause else self.text


@cache
def by_name() -> Mapping[str, Alert]:
    """Every alert by its name."""
    tables = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    alerts: dict[str, Alert] = {}
    for name, fields in tables.items():
        if name == "kpi":
            alerts |= {alert.name: alert for alert in _kpi_alerts(fields)}
        else:
            fields |= {"severity": Severity(fields["severity"]), "remedies": tuple(fields.get("remedies", ()))}
            fields["readers"] = tuple(Reader[reader] for reader in fields["readers"])
            fields["subject"] = SubjectKind(fields.get("subject", SubjectKind.CONTROLLER))
            is_told = fields["severity"] is Severity.CRITICAL or fields["subject"] is not SubjectKind.CONTROLLER
            fields["wait"] = Wait(fields.get("wait", Wait.USUAL if is_told else Wait.NEVER))
            alerts[name] = Alert(name, check=CHECKS.get(name, never), **fields)
    return alerts


@cache
def checked_alerts() -> Sequence[Alert]:
    """The alerts that have a check."""
    return [alert for alert in by_name().values() if alert.check is not never]


def runbook(name: str) -> str:
    """The page of an alert in docs/runbooks, which is part of the package."""
    return shipped_files.read_file("docs/runbooks", f"{by_name()[name].name}.md")


def _kpi_alerts(advice: Mapping[str, Mapping[str, str]]) -> Iterator[Alert]:
    """A warning for each `healthy` limit in the catalogue, and a critical alert for each `critical` one.

    The configuration can add a critical limit, which the only alert of a KPI then reports, too.
    """
    for kpi in EVERY_KPI.values():
        if kpi.limit is None:
            continue
        has_critical = kpi.limit.critical is not None
        healthy = {KpiStatus.WARNING: "healthy"} | ({} if has_critical else {KpiStatus.CRITICAL: "critical"})
        for level, levels in {"healthy": healthy, "critical": {KpiStatus.CRITICAL: "critical"}}.items():
            if level == "critical" and not has_critical:
                continue
            yield Alert(
                kpi_alert(kpi.name, "Unhealthy" if level == "healthy" else "Critical"),
                Severity.WARNING if level == "healthy" else Severity.CRITICAL,
                f"{kpi_title(kpi)} has mostly been {wrong_side(kpi.limit)} its {level} limit.",
                **advice.get(kpi.name, advice["default"]),
                check=partial(kpi_limit, kpi.name, levels),
                sentence="{title} has mostly been {side} its {level} limit of {value}, latest value {now}",
                remedies=("isolate", "heal"),
                implied_by=kpi_alert(kpi.name, "Critical") if level == "healthy" and has_critical else "",
                kpi=kpi.name,
                wait=Wait.NONE if level == "healthy" and kpi.name in CATALOGUE else Wait.USUAL,
                recovery="{subject} is within its limits again",
                readers=(Reader.QECS if kpi.name in CATALOGUE else Reader.SERVERS,),
                subject=SubjectKind.KPI if kpi.name in CATALOGUE else SubjectKind.SERVICE,
            )


def advice(alert: Alert, terms: Vocabulary, idle: str = "") -> AdviceFields:
    """The common fields of all problems of this kind; `idle` is the reason why IACE does not act at present."""
    return {
        "alert": alert.name,
        "severity": alert.severity.value,
        "does": f"only observes: {idle}" if alert.remedies and idle else terms.fill(alert.does),
        "does_not": terms.fill(alert.does_not),
        "to_do": terms.fill(alert.to_do),
        "remedies": list(alert.remedies),
    }


def advised(fields: AdviceFields) -> Advised:
    """The fields for the operator of an alert without a problem."""
    return {"does": fields.get("does"), "does_not": fields.get("does_not"), "to_do": fields.get("to_do")}


def lines(problem: Advised, terms: Vocabulary) -> Iterator[tuple[str, str]]:
    """The actions taken and refused, what IACE does not do, and what to do: a label and a text each."""
    yield "IACE", problem.get("does") or ""
    yield from (("so far", dated(event)) for event in problem.get("did") or ())
    yield "note", problem.get("does_not") or ""
    yield from (("prevented", refusal(reason, terms)) for reason in problem.get("held_back") or ())
    yield "to do", problem.get("to_do") or ""


def dated(event: ChangeFields) -> str:
    """An event with its time of day."""
    at = event.get("at")
    return f"{date_time(unix_time(at)) if at else ''}  {event.get('text')}".strip()


def refusal(reason: HeldBackFields, terms: Vocabulary) -> str:
    """The refused action and the reason."""
    undone = refused_action(str(reason.get("rule")), list(map(str, reason.get("subjects") or ())), terms)
    return f"{undone}: {reason.get('because')}"


def when(value: object, **values: object) -> Matches:
    """One match if `value` is true, with it and `values` for the sentence."""
    return [{"value": value, **values}] if value else []


def safe_mode_exit(cause: object) -> str:
    """What ends SAFE_MODE, by the event that caused it."""
    return _SAFE_MODE_EXITS.get(str(cause), f"Remove the cause, then: {_CLEAR}")


def kpi_title(kpi: Kpi) -> str:
    """A KPI's name with its meaning."""
    return f"{kpi.name} ({kpi.meaning})" if kpi.meaning else kpi.name


def wrong_side(limit: Limit) -> str:
    """Where the unhealthy values are, relative to a limit."""
    return "below" if limit.side is Side.AT_LEAST else "above"


def kpi_limit(name: str, levels: Mapping[KpiStatus, str], now: LiveStatus) -> Matches:
    """A match if the KPI is persistently outside one of these limits."""
    verdict, kpi = now.kpis.get(name), now.catalogue.get(name)
    if verdict is None or kpi is None or kpi.limit is None or verdict.persistent not in levels:
        return ()
    level, limit = levels[verdict.persistent], kpi.limit
    bound = limit.critical if level == "critical" and limit.critical is not None else limit.healthy
    texts = {"title": kpi_title(kpi), "now": quantity(verdict.value), "side": wrong_side(limit), "level": level}
    if name in CATALOGUE and not now.groups:  # the alert's own advice is about nodes
        texts["to_do"] = _WITHOUT_NODES.format(history=iace_command("history", name))
    return when(quantity(bound), subject=name, cause=now.likely_cause(), **texts)


def _not_leading(now: LiveStatus) -> Matches:
    if not now.held_by:
        return when(not now.metrics.leader, why="it is not the leader")
    to_do = (
        "Nothing, if this one is a standby: it takes over when the other one stops. Otherwise configure different "
        "servers for each"
    )
    return when(not now.metrics.leader, why=f"another controller governs: {now.held_by}", to_do=to_do)


def _missed_ticks(now: LiveStatus) -> Matches:
    count = now.increase("missed", sum(now.metrics.ticks_missed.values()), _TICKS_WINDOW_S)
    share = count * (now.metrics.tick_interval_s or 0.0) / _TICKS_WINDOW_S
    return when(share if share > _MISSED_SHARE else 0, share=percent(share))


def _safe_mode(now: LiveStatus) -> Matches:
    has_own_alert = now.metrics.storm or now.metrics.safe_mode_by_check
    if now.safe_mode is not None and now.metrics.safe_mode and not has_own_alert:
        reason, cause, since_s = now.safe_mode
        yield {"why": reason, "since_s": now.unix_s(since_s), "to_do": safe_mode_exit(cause)}


def _stale(now: LiveStatus) -> Matches:
    interval_s, age_s = now.metrics.tick_interval_s, now.tick_age_s
    if interval_s is None or age_s is None or not now.metrics.plant_up:
        return ()
    return when(age_s > 10 * interval_s)


def _journal_failed(now: LiveStatus) -> Matches:
    """A controller does not lead while its shared journal is away, so the problem has ended once it leads again."""
    failures = now.increase("journal", now.metrics.journal_failures, _STORE_WINDOW_S)
    if not now.metrics.journal_shared:
        return when(failures)
    to_do = "Check the PostgreSQL database of journal.url: iace doctor. IACE continues by itself once it answers"
    return () if now.metrics.leader else when(failures, to_do=to_do)


def _disk(now: LiveStatus, from_: float, below: float) -> Matches:
    """A match if the free space is between two multiples of the minimum."""
    free, minimum = now.metrics.disk_free_bytes, now.metrics.disk_free_min_bytes
    if free is None or minimum is None:
        return ()
    return when(from_ * minimum <= free < below * minimum, free=free / BYTES_A_MIB, least=minimum / BYTES_A_MIB)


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
        remedy = now.remedy()
        yield {"cause": now.likely_cause(), "to_do": remedy[:1].upper() + remedy[1:]}


def _rollback_failed(now: LiveStatus) -> Matches:
    counts = _trials(now, "rollback_failed", _ROLLBACK_WINDOW_S)
    return [{"subject": parameter} for parameter, count in counts.items() if count]


def servers_are(names: Collection[str]) -> str:
    """The subject of a sentence with its verb: "web1 is"."""
    return f"{next(iter(names))} is" if len(names) == 1 else f"{len(names)} servers ({named(sorted(names))}) are"


def servers_text(alert: str, conditions: Sequence[Condition], terms: Vocabulary) -> str:
    """The sentence of an alert about these servers, without a full stop."""
    figures = [condition.figures for condition in conditions]
    servers = servers_are([condition.subject for condition in conditions])
    if all(server_figures.get("is_partly_out") for server_figures in figures):
        return f"{servers} out at one load balancer or more"
    if "lasted_s" in figures[0]:
        return f"{servers} still out of service after {duration(figures[0]['lasted_s'])}"
    names = [
        f"most servers of {condition.subject}" if "is_group" in condition.figures else condition.subject
        for condition in conditions
    ]
    shares = [percent(share) for share in sorted(server_figures.get("share", 0.0) for server_figures in figures)]
    return terms.fill(
        by_name()[alert].sentence,
        servers=servers,
        names=named(sorted(names)),
        their="its" if len(names) == 1 else "their",
        get="gets" if len(names) == 1 else "get",
        share=" to ".join(dict.fromkeys((shares[0], shares[-1]))),
        action=" or ".join(sorted({server_figures.get("action", "") for server_figures in figures})),
        why=" until a person acts, after failing again and again" if figures[0].get("is_flapping") else "",
    )


def _unseen(now: LiveStatus) -> Matches:
    count, kpi = now.metrics.nodes.get(NodeStatus.UNSEEN.value, 0), now.kpis.get("unseen_nodes")
    if kpi is not None and math.isfinite(kpi.value):
        count = min(count, round(kpi.value))  # services without any request lack nothing
    if now.gathering or now.phase in BEFORE_GOVERNING:
        return
    for gap in now.missing_data:
        names = sorted(gap.nodes)
        yield {
            "subject": ", ".join(names[:1]),
            "what": f"{named(names)}: {gap.text}" if names else gap.text,
            "to_do": gap.to_do,
        }
    if (count := count - len(frozenset[str]().union(*(gap.nodes for gap in now.missing_data)))) > 0:
        servers = f"{count} server{'s' if count > 1 else ''}"
        yield {"what": f"IACE has no measurements of {servers} in service, so it would not detect a failure there"}


def shared_cause(groups: Sequence[str]) -> str:
    """Where to look for the cause if these groups are bad as a whole."""
    if len(groups) == 1:
        return f"Look at what only the servers of {groups[0]} share: network, clock, release"
    return f"Look at what {named(sorted(groups))} share: a database, the network, the load, a release"


def _failed_programs(now: LiveStatus) -> Matches:
    for program in now.decided.failed_programs:
        step = ("--step", str(program.step)) if program.step > 1 else ()
        test = iace_command("repair", program.node, *step, "--reason", "TEXT")
        yield {
            "subject": f"{program.service} {f'step {program.step}' if program.step else 'evidence'}".strip(),
            "what": failed_program_text(program),
            "to_do": f"Correct the program or its permissions, then test it: {test}",
            "since_s": now.unix_s(program.since_s),
        }


def _storm(now: LiveStatus) -> Matches:
    if now.safe_mode is not None and now.metrics.storm:
        bad = tuple(name for name, server in now.decided.servers.items() if server.looks_bad)
        yield {"why": now.safe_mode.reason, "since_s": now.unix_s(now.safe_mode.since_s), "covers": bad}


def _damaged_ledger(now: LiveStatus) -> Matches:
    failures = now.metrics.checks.ledger_failures
    description = "; ".join(f"{text} ({name})" for name, text in failures.items())
    return when(failures, what=description, to_do=_how_to_check_again(now, failures))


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
    if now.safe_mode is not None and now.metrics.phase_failed:
        return safe_mode_exit(now.safe_mode.cause)
    return "Wait for the end of the phase, which is being repeated" if now.phase in BEFORE_GOVERNING else _RUN_AGAIN


# By alert.
CHECKS: Mapping[str, Callable[[LiveStatus], Matches]] = {
    "IaceLeadershipLost": _not_leading,
    "IaceTicksMissed": _missed_ticks,
    "IaceSafeMode": _safe_mode,
    "IaceConfigRefused": lambda now: when(
        now.metrics.config_refused, why=" ".join((now.metrics.config_refused or "").split())
    ),
    "IacePlantDown": lambda now: when(
        now.metrics.plant_up is False or not (now.connected or now.held_by), source=now.source
    ),
    "IaceObservationStale": _stale,
    "IaceLedgerDamaged": _damaged_ledger,
    "IaceClusterCheckFailed": _failed_checks,
    "IaceSourceMissing": lambda now: [
        {"subject": source.name, "source": source.text} for source in now.missing_sources
    ],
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
