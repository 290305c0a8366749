"""Defines a problem, and the conditions that it consists of. All times are Unix times.

A *condition* is true at one tick, and has neither a memory nor words. A *problem* follows the conditions of one subject
from their beginning to their end; `tracker.py` has the rules.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from typing import Any, Protocol

GAP_S = 10.0  # a problem that is back within this time has only paused
RETURN_S = 1800.0  # a problem that is back within this time will probably come and go


class SubjectKind(StrEnum):
    """What a problem is about."""

    CONTROLLER = "controller"  # IACE itself, its stores, or the governed system as a whole
    KPI = "kpi"
    PROGRAM = "program"  # of a repair
    SERVER = "server"  # also a group, or a cluster of a QECS system
    SERVICE = "service"
    CAUSE = "cause"  # something that bad servers share

    @property
    def is_exported(self) -> bool:
        """Whether `iace_problem` shows it. Prometheus judges the others from outside, since a controller may fail."""
        return self not in (SubjectKind.CONTROLLER, SubjectKind.KPI)

    @property
    def is_measured(self) -> bool:
        """Whether only current measurements of the servers can show that its problem has begun or ended."""
        return self in (SubjectKind.SERVER, SubjectKind.SERVICE, SubjectKind.CAUSE)

    def key(self, name: str) -> str:
        """Return the key of the problem of a subject with this name."""
        return f"{self} {name}"


class Wait(StrEnum):
    """How long a condition must last before operators are told; `Waits` has the times."""

    NONE = "none"  # it has lasted already
    BRIEF = "brief"  # so that servers which are drained together share a message
    USUAL = "usual"  # it often ends by itself
    RESTART = "restart"  # a server that fails its health check may be restarting
    HOUR = "hour"  # after which an operator may have forgotten a server
    HARM = "harm"  # until its users have accumulated enough harm, which is imminent; see `paging.py`
    NEVER = "never"  # only the status shows it


@dataclass(frozen=True, slots=True)
class Waits:
    """The settings of `[problems]`."""

    wait_s: float = 30.0
    slow_wait_s: float = 180.0  # the queues of a busy service come and go by chance, in waves of up to this length
    end_wait_s: float = 60.0
    end_wait_max_s: float = RETURN_S


class Urgency(IntEnum):
    """What an alert asks of operators."""

    NOTHING = 0
    ATTENTION = 1
    ACT_NOW = 2


class ProblemKind(Protocol):
    """The columns of an alert's row that decide about its problems."""

    @property
    def subject(self) -> SubjectKind:
        """What it is usually about."""

    @property
    def wait(self) -> Wait:
        """Its usual wait."""

    @property
    def urgency(self) -> Urgency:
        """What it asks of operators."""

    @property
    def needs_decision(self) -> bool:
        """Whether it leaves a decision to a person, which no other alert does for it."""

    @property
    def is_about_readings(self) -> bool:
        """Whether only current readings can show that its problem has ended, although it is one of the controller."""


def is_covered(alert: str, known_alerts: Iterable[str], kinds: Mapping[str, ProblemKind]) -> bool:
    """Return whether operators who know some alerts have no reason to act differently because of another one."""
    if kinds[alert].needs_decision:
        return alert in known_alerts
    return any(kinds[name].urgency >= kinds[alert].urgency for name in known_alerts)


@dataclass(frozen=True, slots=True)
class Condition:
    """Something that is wrong at this tick.

    Attributes:
        kind, subject: what it is about. All conditions with one subject and topic belong to one problem.
        alert: the name of its alert; "" if it has none yet.
        service: the full name of its service; "" if it has none, or if that has no name.
        topic: tells different problems of one subject apart, such as those of the controller.
        wait: replaces the usual one of its alert.
        figures: what its words are made of. They are not stored.
        servers: those whose own conditions it explains.
        since_s: when it began, if that is known from the journal.
        is_only_slow: whether a passing queue would look the same.
        harms_users: False if a guard keeps its server in service, and users are fine.
        relapses: how often its server has lately failed again after a passed probation.
        comes_and_goes: whether a condition of the controller follows the servers' state, without a person's help.
        page_as: its alert if the users of its service are harmed enough; `paging.py` decides that.
        concerns: its services, if it has several or is no condition of one. A QECS cluster is one service.
        incident: the name under which conditions of the controller share a page.
        news: what a page for it tells operators. If it gets another entry, that page is updated.
        pause_s: the longest pause after which its harm has come back.
    """

    kind: SubjectKind
    subject: str
    alert: str
    service: str = ""
    topic: str = ""
    wait: Wait | None = None
    figures: Mapping[str, Any] = field(default_factory=dict)
    servers: tuple[str, ...] = ()
    since_s: float | None = None
    is_only_slow: bool = False
    harms_users: bool = True
    relapses: int = 0
    comes_and_goes: bool = False
    page_as: str = ""
    concerns: tuple[str, ...] = ()
    incident: str = ""
    news: tuple[str, ...] = ()
    pause_s: float = 0.0

    @property
    def services(self) -> tuple[str, ...]:
        """The services whose users it may harm."""
        return self.concerns or ((self.service,) if self.kind.is_measured else ())

    @property
    def incidents(self) -> tuple[str, ...]:
        """The incidents that it belongs to. Each has one page at a time."""
        return (self.incident,) if self.incident else tuple(map(SubjectKind.SERVICE.key, self.services))

    @property
    def key(self) -> str:
        """The key of its problem."""
        return self.kind.key(f"{self.subject} {self.topic}" if self.topic else self.subject)

    def is_critical(self, kinds: Mapping[str, ProblemKind]) -> bool:
        """Return whether its alert asks operators to act now."""
        return bool(self.alert) and kinds[self.alert].urgency is Urgency.ACT_NOW

    def is_about_requests(self, kinds: Mapping[str, ProblemKind]) -> bool:
        """Return whether it is about the requests of a whole service, unlike the condition of its zone or host."""
        return self.kind is SubjectKind.SERVICE and (not self.alert or kinds[self.alert].subject is SubjectKind.SERVICE)

    def group(self, kinds: Mapping[str, ProblemKind]) -> tuple[object, ...]:
        """Return a value that conditions share if they probably have one cause, so that they are reported together."""
        if self.kind is SubjectKind.SERVER:
            return self.alert, self.service, self.wait
        return (self.alert,) if kinds[self.alert].subject is SubjectKind.SERVICE else (self.key,)


class ProblemStage(StrEnum):
    """Where a problem is between its first sign and its end."""

    PENDING = "pending"  # only the status shows it
    OPEN = "open"  # operators are told
    RECOVERING = "recovering"  # it has gone, and may come back
    ENDED = "ended"


@dataclass(frozen=True, slots=True)
class Problem:
    """The trouble of one subject, whichever conditions it has in turn.

    Attributes:
        condition: the latest one that can be reported, or else its first one.
        since_s: its first sign.
        changed_s: since when that condition applies.
        stage: its stage.
        conditions: all of the latest tick, the most urgent one last. The status shows them.
        is_present: whether `condition` is one of these. An open problem without it is not known to have ended.
        has_lasted: whether that condition has passed its wait.
        alerts: those that operators should know of now, oldest first.
        opened_s, opened_as: when it was opened, and the alert that names it until its end.
        needed_operator: whether any of its alerts has asked something of operators.
        onset_s: when it last set in anew, if not at `since_s`. The changes just before are its likely causes.
        worsened_s: when it last stopped being mere slowness.
        gone_s: since when it has no condition that can be reported, and is known to have none.
        ends_s: when it ends if it stays away.
        relapses: the most that any of its conditions had.
        longest_pause_s: for which it had gone before it came back.
        part_of: the key of the problem that explains it, so that it is not reported itself.
        has_paged: whether any of its alerts was critical.
        calm_s: since when its incident has had no critical condition, if it has paged.
        joins: the key of the problem that had the page for its incident when it became critical too.
    """

    condition: Condition
    since_s: float
    changed_s: float
    stage: ProblemStage = ProblemStage.PENDING
    conditions: tuple[Condition, ...] = ()
    is_present: bool = False
    has_lasted: bool = False
    alerts: tuple[str, ...] = ()
    opened_s: float | None = None
    opened_as: str = ""
    needed_operator: bool = False
    worsened_s: float = 0.0
    gone_s: float | None = None
    ends_s: float | None = None
    relapses: int = 0
    longest_pause_s: float = 0.0
    part_of: str | None = None
    onset_s: float | None = None
    has_paged: bool = False
    calm_s: float | None = None
    joins: str | None = None

    @property
    def incidents(self) -> tuple[str, ...]:
        """The incidents of its latest condition."""
        return self.condition.incidents

    def is_critical(self, kinds: Mapping[str, ProblemKind]) -> bool:
        """Return whether one of its present alerts asks operators to act now."""
        return any(kinds[alert].urgency is Urgency.ACT_NOW for alert in self.alerts)

    def is_due(self, kinds: Mapping[str, ProblemKind], now_s: float) -> bool:
        """Return whether operators who have not heard of it yet may be told of its condition now.

        They are told some seconds after it has opened. By then its condition may be a lesser one, or may have paused.
        """
        if self.is_present:
            return self.has_lasted or is_covered(self.condition.alert, self.alerts, kinds)
        has_just_gone = self.gone_s is not None and now_s - self.gone_s <= GAP_S
        # A server is described as it is now, and a condition of an earlier process has no figures.
        can_describe = self.condition.kind is not SubjectKind.SERVER and bool(self.condition.figures)
        return self.has_lasted and has_just_gone and can_describe
