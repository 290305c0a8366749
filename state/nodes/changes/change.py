"""Defines a change of a service, and selects those that may explain a problem. All times are plant seconds."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from metrics.observation import NodeId, ServiceId

BEFORE_S = 900.0  # an older change does not count as a possible cause
NOTICED_S = 60.0  # by which a change may be noticed later than the problem that it has caused


class ChangeKind(StrEnum):
    """What has changed. The names are stored, and shown in the API."""

    WENT_DOWN = "went_down"  # servers fail their health checks, or refuse connections
    RESTARTED = "restarted"
    RETURNED = "returned"  # servers were down or taken out, and nothing shows whether they were restarted
    CAME = "came"
    LEFT = "left"  # servers were removed, or taken out by others
    ANNOUNCED = "deployment_announced"
    REQUESTS_CAME = "requests_came"
    REQUESTS_LEFT = "requests_left"

    @property
    def may_be_release(self) -> bool:
        """Whether other code may answer the requests since."""
        return self not in (ChangeKind.WENT_DOWN, ChangeKind.LEFT, ChangeKind.REQUESTS_LEFT)


@dataclass(frozen=True, slots=True)
class Change:
    """A change of a service, or several of one kind in quick succession.

    Attributes:
        kind: what has changed.
        from_s, until_s: when it began and ended.
        servers: the first servers that it concerns.
        count: how many servers it concerns.
        other: the service that the requests came from, or went to.
    """

    kind: ChangeKind
    from_s: float
    until_s: float
    servers: tuple[NodeId, ...] = ()
    count: int = 0
    other: ServiceId = ""


def just_before(changes: Iterable[Change], began_s: float) -> list[Change]:
    """The changes that may have caused a problem that began at this time."""
    return [change for change in changes if change.from_s - NOTICED_S <= began_s <= change.until_s + BEFORE_S]
