"""Keeps the problems that a daemon has reported, for a `History`."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from metrics.number_text import counted
from metrics.time_text import iso_time
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind

if TYPE_CHECKING:
    from controller.views.answers.service_report import ReportedProblemFields

PROBLEM_KINDS = ev.kinds_of(ev.OfProblem)
CRITICAL = "critical"


@dataclass(slots=True)
class ReportedProblem:
    """A problem from its beginning to its end; times are Unix times.

    Attributes:
        about, about_kind: its subject, and the `SubjectKind` of that.
        services: the short names of those that it concerns; empty if it is about IACE or the whole system.
        since_s, until_s: when it began, and when it had gone; None if it has not ended.
        alerts: all that it has had, oldest first.
        severity, text: those of its first critical alert, or else of its first one. Without any text, its subject.
        is_text_old: whether that text was recorded at the time, so that it may no longer be true.
        latest_text: the text of its latest change; empty without one.
    """

    about: str
    about_kind: str
    services: Sequence[str]
    since_s: float
    severity: str
    text: str
    until_s: float | None = None
    alerts: list[str] = field(default_factory=list)
    is_text_old: bool = False
    latest_text: str = ""

    def concerns(self, service: str) -> bool:
        """Return whether it is about this service or its servers, or about all services."""
        return not self.services or service in self.services

    def dated_text(self) -> str:
        """Return its text. An old one of an open problem is marked as such, and followed by the latest change."""
        if not self.is_text_old or self.until_s is not None:
            return self.text
        latest = "" if self.latest_text in ("", self.text) else f"; last reported: {self.latest_text}"
        return f"{self.text} (when it was reported){latest}"

    def to_json(self) -> ReportedProblemFields:
        """Return it as in `/api/report`."""
        return {
            "alert": self.alerts[0],
            "alerts": self.alerts,
            "severity": self.severity,
            "about": self.about,
            "about_kind": self.about_kind,
            "text": self.dated_text(),
            "at": iso_time(self.since_s),
            "until": None if self.until_s is None else iso_time(self.until_s),
        }


class ReportedProblems:
    """The problems in the events so far. A change that a crash has repeated counts once."""

    def __init__(self) -> None:
        self._problems: dict[tuple[str, float], ReportedProblem] = {}

    @property
    def all(self) -> list[ReportedProblem]:
        """The problems, oldest first."""
        return sorted(self._problems.values(), key=lambda problem: problem.since_s)

    def apply(self, event: Event[ev.OfProblem], *, is_recorded: bool = True) -> None:
        """Add the next event. One that is not recorded describes an open problem as it is now."""
        data = event.data
        text = data.get("text") or data["about"] or "IACE"
        since_s = data["since_clock_s"]
        first = ReportedProblem(
            data["about"], data["about_kind"], data.get("services", ()), since_s, data["severity"], text
        )
        first.is_text_old = is_recorded and bool(data.get("text"))
        problem = self._problems.setdefault((data["problem"], since_s), first)
        if data["severity"] == CRITICAL and problem.severity != CRITICAL:
            problem.severity = CRITICAL
            problem.text = text
            problem.is_text_old = first.is_text_old
        if event.kind is EventKind.PROBLEM_CHANGED:
            problem.latest_text = data.get("text", "")
        if data["alert"] not in problem.alerts:
            problem.alerts.append(data["alert"])
        problem.until_s = data.get("until_clock_s", problem.until_s)


def problems_text(severities: Sequence[str]) -> str:
    """Return a sentence that counts the problems with these severities, without a full stop."""
    critical = severities.count(CRITICAL)
    return f"IACE reported {counted(len(severities), 'problem')}" + (f", {critical} critical" if critical else "")
