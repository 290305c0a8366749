"""Every alert with its texts for the operator.

CONTRIBUTING.md says how to add one. A problem, a server, a group and a proposal have the same fields for the operator:
`does`, `does_not` and `to_do`.
"""

import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict

from controller.runtime import shipped_files
from controller.views.report.event_text import Vocabulary, named, refused_action
from metrics.kpi import CATALOGUE, EVERY_KPI, OWN_KPI, Kpi, Limit, Side, kpi_alert
from metrics.number_text import percent
from metrics.time_text import date_time, duration, unix_time
from state.problems.problem import Condition, SubjectKind, Urgency, Wait

if TYPE_CHECKING:
    from typing import ReadOnly

    from controller.views.answers.events import ChangeFields
    from controller.views.answers.problems import AdviceFields, HeldBackFields

    class Advised(TypedDict, total=False):
        """The fields for the operator, of a problem, a server, a group or a proposal."""

        does: ReadOnly[str]
        did: ReadOnly[list[ChangeFields]]
        does_not: ReadOnly[str]
        held_back: ReadOnly[list[HeldBackFields]]
        to_do: ReadOnly[str]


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


@dataclass(frozen=True, slots=True)
class Alert:
    """A kind of problem, with all texts for the operator. These name the words of a `Vocabulary` in braces.

    Attributes:
        name: CamelCase, starts with `Iace`; also the name of its rule for Prometheus and of its page in docs/runbooks.
        severity, summary: how urgent it is, and the problem in one fixed sentence; the same as in Prometheus' rule.
        does: what IACE does about it; continues "IACE ...".
        does_not: what IACE does not do, although an operator may expect it, with the reason; continues "it ...".
        to_do: what the operator should do; NODE is replaced by the name of the worst server.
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
        is_about_readings: whether its problem stays open while IACE has no current readings.
        program: the texts that differ for an owner's program, which has no servers, by their field.
    """

    name: str
    severity: Severity
    summary: str
    does: str = ""
    does_not: str = ""
    to_do: str = ""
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
    is_about_readings: bool = False
    program: Mapping[str, Any] = field(default_factory=dict, hash=False)

    def for_program(self) -> Alert:
        """The alert with its texts for an owner's program."""
        return replace(self, **self.program)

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
            alerts[name] = Alert(name, **fields)
    return alerts


def runbook(name: str) -> str:
    """The page of an alert in docs/runbooks, which is part of the package."""
    return shipped_files.read_file("docs/runbooks", f"{by_name()[name].name}.md")


def _kpi_alerts(advice: Mapping[str, Mapping[str, Any]]) -> Iterator[Alert]:
    """A warning for each `healthy` limit in the catalogue, and a critical alert for each `critical` one.

    The configuration can add a critical limit, which the only alert of a KPI then reports, too.
    """
    for kpi in (*EVERY_KPI.values(), OWN_KPI):
        if kpi.limit is None:
            continue
        has_critical = kpi.limit.critical is not None
        is_of_cluster = kpi.is_own or kpi.name in CATALOGUE
        title, side = ("A KPI of your own", "outside") if kpi.is_own else (kpi_title(kpi), wrong_side(kpi.limit))
        for level in ("healthy", "critical") if has_critical else ("healthy",):
            yield Alert(
                kpi_alert(kpi.name, "Unhealthy" if level == "healthy" else "Critical"),
                Severity.WARNING if level == "healthy" else Severity.CRITICAL,
                f"{title} has mostly been {side} its {level} limit.",
                **advice.get(kpi.name, advice["default"]),
                sentence="{title} has mostly been {side} its {level} limit of {value}, latest value {now}",
                remedies=("isolate", "heal"),
                implied_by=kpi_alert(kpi.name, "Critical") if level == "healthy" and has_critical else "",
                kpi=kpi.name,
                wait=Wait.NONE if level == "healthy" and is_of_cluster else Wait.USUAL,
                recovery="{subject} is within its limits again",
                readers=(Reader.QECS if is_of_cluster else Reader.SERVERS,),
                subject=SubjectKind.KPI if is_of_cluster else SubjectKind.SERVICE,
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


def safe_mode_exit(cause: object) -> str:
    """What ends SAFE_MODE, by the event that caused it."""
    return _SAFE_MODE_EXITS.get(str(cause), f"Remove the cause, then: {_CLEAR}")


def kpi_title(kpi: Kpi) -> str:
    """A KPI's name with its meaning."""
    return f"{kpi.name} ({kpi.meaning})" if kpi.meaning else kpi.name


def wrong_side(limit: Limit) -> str:
    """Where the unhealthy values are, relative to a limit."""
    return "below" if limit.side is Side.AT_LEAST else "above"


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


def shared_cause(groups: Sequence[str]) -> str:
    """Where to look for the cause if these groups are bad as a whole."""
    if len(groups) == 1:
        return f"Look at what only the servers of {groups[0]} share: network, clock, release"
    return f"Look at what {named(sorted(groups))} share: a database, the network, the load, a release"
