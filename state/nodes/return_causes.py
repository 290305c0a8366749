"""The table of causes for which an isolated server returns early; `early_returns.py` applies it."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Self


@dataclass(frozen=True, slots=True)
class Row:
    """One cause.

    Attributes:
        code: `cause` in the journal; it never changes.
        text: the reason for people, with fields of the journaled figures.
        is_urgent: whether it also applies while IACE doubts its evidence.
        is_withdrawn: whether the isolation does not count against the server.
        ends_zone_shift: whether the other servers of its zone return too.
    """

    code: str
    text: str
    is_urgent: bool = True
    is_withdrawn: bool = False
    ends_zone_shift: bool = True


class ReturnCause(StrEnum):
    """Why a server returns early, the most urgent first; each member equals its code as a string."""

    row: Row

    def __new__(cls, row: Row) -> Self:
        """Make the member for a row."""
        cause = str.__new__(cls, row.code)
        cause._value_, cause.row = row.code, row
        return cause

    OUTAGE = Row("outage", "no other node is in service", ends_zone_shift=False)
    OVERLOAD = Row("overload", "the other servers are too busy", is_withdrawn=True)
    PEER_LOST = Row(
        "peer_lost",
        "a peer has left, and the other servers may not have enough capacity",
        is_withdrawn=True,
    )
    CAUGHT_UP = Row(
        "caught_up", "it is as quick as its peers again: its requests had only queued by chance", is_withdrawn=True
    )
    OTHERS_BAD = Row("others_bad", "too few of the other servers are healthy")
    LOAD = Row("load", "the other servers are too busy")
    NO_EFFECT = Row(
        "no_effect",
        "its lower weight has no effect: clients keep their server, or the balancer ignores weights, as `leastconn` "
        "does while servers are idle",
    )
    WORSE_PEER = Row(
        "worse_peer", "{worse} is worse, and only one of them may be out", is_urgent=False, ends_zone_shift=False
    )
    BACKUP_BAD = Row("backup_bad", "its backup is bad too", is_urgent=False, ends_zone_shift=False)
