"""Defines a change of a service, such as a restart, and selects the changes that may explain a problem.

The selection is a heuristic: the change must come shortly before the problem (`just_before`), and concern the bad
servers or at least half of the service (`related`). All times are seconds on the clock of the monitored system.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum

from metrics.observation import NodeId, ServiceId

BEFORE_S = 900.0  # an older change does not count as a possible cause
NOTICED_S = 60.0  # how long after its problem an inferred change may be dated, and still count as the cause
INEXACT_S = 10.0  # that margin for a change with an exact time; a later change is a reaction to the problem


class ChangeKind(StrEnum):
    """What has changed. The names are stored, and shown in the API."""

    WENT_DOWN = "went_down"  # servers fail their health checks, or refuse connections
    RESTARTED = "restarted"
    RETURNED = "returned"  # servers were down or taken out, and nothing shows whether they were restarted
    FAILED_CHECK = "failed_check"  # servers were down for a while, and went on running
    CAME = "came"
    LEFT = "left"  # servers were removed, or taken out by others
    ANNOUNCED = "deployment_announced"
    REQUESTS_CAME = "requests_came"
    REQUESTS_LEFT = "requests_left"

    @property
    def may_be_release(self) -> bool:
        """Whether other code may answer the requests since."""
        return self not in (ChangeKind.WENT_DOWN, ChangeKind.FAILED_CHECK, ChangeKind.LEFT, ChangeKind.REQUESTS_LEFT)

    @property
    def lag_s(self) -> float:
        """By how much it may be dated too late. Health checks and the counts of requests take time."""
        is_inferred = self in (ChangeKind.WENT_DOWN, ChangeKind.REQUESTS_CAME, ChangeKind.REQUESTS_LEFT)
        return NOTICED_S if is_inferred else INEXACT_S


@dataclass(frozen=True, slots=True)
class Change:
    """A change of a service, or several of one kind in quick succession.

    Attributes:
        kind: what has changed.
        from_s, until_s: when it began and ended.
        servers: the first servers that it concerns.
        count: how many servers it concerns.
        other: the service that the requests came from, or went to.
        is_rolling: whether its servers were restarted in turn, and not together.
        repaired: those of its servers that were restarted after IACE had found them bad.
    """

    kind: ChangeKind
    from_s: float
    until_s: float
    servers: tuple[NodeId, ...] = ()
    count: int = 0
    other: ServiceId = ""
    is_rolling: bool = False
    repaired: tuple[NodeId, ...] = ()


def just_before(changes: Iterable[Change], began_s: float) -> list[Change]:
    """The changes that may have caused a problem that began at this time."""
    return [change for change in changes if change.from_s - change.kind.lag_s <= began_s <= change.until_s + BEFORE_S]


def related(changes: Sequence[Change], size: int, suspects: Collection[NodeId] = ()) -> list[Change]:
    """The changes that can explain a problem of a service with `size` servers, or of these `suspects` in it.

    The start of a few servers does not explain why the others are bad. Servers that were replaced are not missed, and
    requests that have left do no harm here. A health check that has timed out is a symptom.
    """
    changes = [change for change in changes if change.kind is not ChangeKind.FAILED_CHECK]
    came = sum(change.count for change in changes if change.kind is ChangeKind.CAME)
    if came >= sum(change.count for change in changes if change.kind is ChangeKind.LEFT):
        changes = [change for change in changes if change.kind is not ChangeKind.LEFT]
    starts = [change for change in changes if change.kind.may_be_release and change.servers]
    unnamed = sum(change.count - len(change.servers) for change in starts)
    started = {server for change in starts for server in change.servers if server not in change.repaired}
    if 2 * (len(started) + unnamed) < size:
        changes = [change for change in changes if change not in starts or may_explain(change, suspects)]
    moves = [change for change in changes if change.other]
    arrival = moves[-1] if moves and moves[-1].kind is ChangeKind.REQUESTS_CAME else None
    return [change for change in changes if not change.other or change is arrival]


def may_explain(change: Change, bad_servers: Collection[NodeId]) -> bool:
    """Whether a change has started one of these servers, other than to repair it."""
    return any(server in bad_servers and server not in change.repaired for server in change.servers)
