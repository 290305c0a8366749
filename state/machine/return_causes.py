"""The ordered table of all causes for which a server returns. If several apply, the first one counts.

`early_returns.py` applies the causes that cannot wait, and `readmission.py` those that wait for the guards of a return.
`probation.py` applies those that end a probation.
"""

from collections.abc import Iterable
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
        is_needed: whether the server gets all of its requests at once, although its probation goes on.
        ends_zone_shift: whether the other servers of its zone return too.
        waits: whether the return waits for the guards; `is_urgent` and the like then do not apply.
        meaning: when it applies, for the manual; empty if `text` says that.
    """

    code: str
    text: str
    is_urgent: bool = True
    is_withdrawn: bool = False
    ends_zone_shift: bool = True
    waits: bool = False
    meaning: str = ""
    is_needed: bool = False


def _waiting(code: str, text: str, meaning: str = "") -> Row:
    return Row(code, text, is_urgent=False, ends_zone_shift=False, waits=True, meaning=meaning)


class ReturnCause(StrEnum):
    """Why a server returns, the most urgent first; each member equals its code as a string."""

    row: Row

    def __new__(cls, row: Row) -> Self:
        """Make the member for a row."""
        cause = str.__new__(cls, row.code)
        cause._value_ = row.code
        cause.row = row
        return cause

    # It is ordered.
    OPERATOR = Row("operator", "an operator has readmitted it")
    PROBE_OVER = Row("probe_over", "probe {probe} is over", meaning="the test that has disturbed a QECS node is over")

    # The service needs the server, or its isolation is of no use.
    OUTAGE = Row("outage", "no other node is in service", ends_zone_shift=False)
    OVERLOAD = Row(
        "overload",
        "the other servers are too busy",
        is_withdrawn=True,
        is_needed=True,
        meaning="requests at the other servers have become clearly slower, or fail",
    )
    # After a mere forecast, the first share of a probation may be enough, and lets a lower weight follow.
    PEER_LOST = Row(
        "peer_lost",
        "a peer has left, and the other servers may not have enough capacity",
        is_withdrawn=True,
    )
    NEEDED = Row("needed", "the other servers are about to become too busy", is_withdrawn=True)
    PARTLY_NEEDED = Row(
        "partly_needed",
        "the other servers are too busy without a part of its work",
        is_withdrawn=True,
        meaning="users fare best if it gets a part of its requests, so its probation begins with that part",
    )
    STILL_NEEDED = Row(
        "still_needed",
        "its part of the requests on probation does not relieve the other servers enough",
        is_needed=True,
    )
    OTHERS_BAD = Row("others_bad", "too few of the other servers are healthy")
    LOAD = Row(
        "load", "the other servers are too busy", meaning="the load gauge of the other servers is over its limit"
    )
    NO_EFFECT = Row(
        "no_effect",
        "its lower weight has no effect: clients keep their server, or the balancer ignores weights, as `leastconn` "
        "does while servers are idle",
    )
    WORSE_PEER = Row(
        "worse_peer",
        "{worse} is worse, and only one of them may be out",
        is_urgent=False,
        ends_zone_shift=False,
        meaning="a far worse peer needs its place",
    )
    BACKUP_BAD = Row("backup_bad", "its backup is bad too", is_urgent=False, ends_zone_shift=False)

    # The reason for its isolation has ended, so it needs neither a back-off nor a proof of its health.
    NEW_SERVER = _waiting("new_server", "a new server has the same name")
    ONLY_FOR_REPAIR = _waiting("only_for_repair", "it was only drained for a repair")
    REPAIRED = _waiting("repaired", "its repair has ended")
    MAY_HAVE_STARTED = _waiting("may_have_started", "it may have finished starting")
    NO_HELP = _waiting("no_help", "isolating it did not help", "the verdict is `harmed`, `client` or `no_gain`")
    TIME_LIMIT = _waiting(
        "time_limit",
        "its time limit has passed",
        "an operator's time limit has passed, or that of a reduced server with too few requests to be judged",
    )
    ZONE_RETURNS = _waiting("zone_returns", "requests return to {zone}", "requests return to its zone")

    # It has shown its health, or gets a probation to show it.
    RECOVERED = _waiting("recovered", "it has recovered", "the requests of a reduced server are good again")
    CLEAN = _waiting(
        "clean",
        "no visible fault for {clean_s:g} s, but its work is untested; was out for {isolated_s:g} s",
        "an isolated QECS node shows no fault while it has no work",
    )
    RESTARTED = _waiting(
        "restarted",
        "its health check failed and passes again, was out for {isolated_s:g} s",
        "it was restarted during its first drain",
    )
    BACKOFF_OVER = _waiting("backoff_over", "was out for {isolated_s:g} s", "the back-off of a drained server is over")
    PASSED = Row("passed", "it has passed its probation")

    @property
    def rank(self) -> int:
        """Its place in the table, from 0."""
        return list(ReturnCause).index(self)


NEEDED_CAUSES = frozenset(cause.value for cause in ReturnCause if cause.row.is_needed)


def first_cause(causes: Iterable[ReturnCause]) -> ReturnCause | None:
    """The cause that counts; None if there is none."""
    return min(causes, key=lambda cause: cause.rank, default=None)
