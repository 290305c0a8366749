"""Puts the requests of a log into the order of time, in batches, with a bounded number of them in memory."""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from controller.readers.logs.requests import NO_SERVER, Outcome, Requests as LoggedRequests, Timing
from controller.readers.logs.routes import ROUTES_MAX
from metrics.fleet.requests.table import Bools, Columns
from metrics.observation import Floats

BATCH = 50_000  # rows that are judged at a time; more would not fit into the processor's cache
HELD = 150_000  # further rows, among which a line that comes late finds its place
SAMPLES = 2000  # times that show where a batch ends
FINE_MS = 0.001  # the resolution of a duration that is no whole number of milliseconds
_LINE_BITS = 40


@dataclass(frozen=True, slots=True, eq=False)
class Tries(Columns):
    """A row for each try of a request, as in `controller.readers.logs.requests.Requests`; `line` finds its text."""

    at_s: Floats
    service: NDArray[np.int32]
    server: NDArray[np.int32]
    route: NDArray[np.int32]
    status: NDArray[np.int16]  # as the model expects it
    took_ms: NDArray[np.float32]  # NaN unless it is evidence
    logged_ms: NDArray[np.float32]  # also where it may span several tries
    client: NDArray[np.int64]
    is_retried: Bools
    line: NDArray[np.int64]
    size_bytes: NDArray[np.float32]

    def __len__(self) -> int:
        return len(self.at_s)

    def resolution_ms(self) -> NDArray[np.float32]:
        """To what each duration was rounded."""
        return np.where(self.took_ms == np.rint(self.took_ms), np.float32(1.0), np.float32(FINE_MS))


class Batch(NamedTuple):
    """Tries in the order of time.

    Attributes:
        tries: the rows.
        is_rewound: whether the log has gone back in time before them, as the file of a second balancer does.
        is_last: whether the log ends with them.
        masked_line: the text of a `line`; it keeps that of all its blocks in memory.
    """

    tries: Tries
    is_rewound: bool
    is_last: bool
    masked_line: Callable[[int], str]


class _Block(NamedTuple):
    number: int
    tries: Tries
    masked_line: Callable[[int], str]


def in_order(blocks: Iterable[LoggedRequests]) -> Iterator[Batch]:
    """The rows of these blocks. A batch ends at a whole second, and begins with any rows that came too late."""
    waiting: list[_Block] = []
    until_s, is_rewound, rows = -math.inf, False, 0
    service_of_route = np.zeros(ROUTES_MAX + 1, np.int32)
    for number, logged in enumerate(blocks):
        if not len(tries := _tries(logged, number, service_of_route)):
            continue
        if 2 * np.count_nonzero(logged.end_s < until_s) > len(logged):
            if waiting:
                yield _batch(waiting, is_rewound=is_rewound)
            waiting, until_s, is_rewound, rows = [], -math.inf, True, 0
        waiting.append(_Block(number, tries, logged.masked_line))
        rows += len(tries)
        if rows >= BATCH + HELD:
            times_s = np.sort(np.concatenate([block.tries.at_s[:: rows // SAMPLES + 1] for block in waiting]))
            until_s = math.floor(times_s[len(times_s) * (rows - HELD) // rows]) + 1.0
            due, waiting = _split(waiting, until_s)
            yield _batch(due, is_rewound=is_rewound)
            is_rewound, rows = False, sum(len(block.tries) for block in waiting)
    if waiting:
        yield _batch(waiting, is_rewound=is_rewound, is_last=True)


def _tries(logged: LoggedRequests, block: int, service_of_route: NDArray[np.int32]) -> Tries:
    """The tries that are evidence. `service_of_route` is kept up to date."""
    is_known, status, exact_ms = logged.evidence()
    with np.errstate(over="ignore"):
        took_ms = exact_ms.astype(np.float32)
        logged_ms = np.where(logged.timing == Timing.SHARED.value, logged.duration_ms.astype(np.float32), took_ms)
    line = logged.line + ((block % (1 << 20)) << _LINE_BITS)
    client = logged.client.view(np.int64)
    service = _services(logged, service_of_route)
    tries = Tries(
        logged.end_s,
        service,
        logged.server,
        logged.route,
        status,
        took_ms,
        logged_ms,
        client,
        logged.is_retried,
        line,
        logged.size_bytes,
    )
    return tries if is_known.all() else tries[is_known]


def _services(logged: LoggedRequests, service_of_route: NDArray[np.int32]) -> NDArray[np.int32]:
    """The service of each try. One that was refused before it had any, as by a rate limit, gets that of its route."""
    has_server = logged.server != NO_SERVER
    service_of_route[logged.route[has_server]] = logged.service[has_server]
    rows = np.flatnonzero((logged.outcome == Outcome.REFUSED.value) & (logged.service == 0))
    if not rows.size:
        return logged.service
    service = logged.service.copy()
    by_route = service_of_route[logged.route[rows]]
    service[rows] = np.where(by_route > 0, by_route, np.bincount(logged.service[has_server], minlength=1).argmax())
    return service


def _split(blocks: list[_Block], until_s: float) -> tuple[list[_Block], list[_Block]]:
    """The rows before a time, and the others."""
    due, waiting = [], []
    for block in blocks:
        is_due = block.tries.at_s < until_s
        if is_due.all():
            due.append(block)
        elif is_due.any():
            due.append(block._replace(tries=block.tries[np.flatnonzero(is_due)]))
            rest = block._replace(tries=block.tries[np.flatnonzero(~is_due)])
            # A few rows far ahead of their time must not keep the text of their whole block in memory.
            waiting.append(rest if 100 * len(rest.tries) >= len(is_due) else rest._replace(masked_line=_no_line))
        else:
            waiting.append(block)
    return due, waiting


def _no_line(_line: int) -> str:
    return ""


def _batch(blocks: list[_Block], *, is_rewound: bool, is_last: bool = False) -> Batch:
    tries = blocks[0].tries.followed_by(*(block.tries for block in blocks[1:]))
    if (tries.at_s[1:] < tries.at_s[:-1]).any():
        tries = tries[np.argsort(tries.at_s, kind="stable")]
    texts = {block.number % (1 << 20): block.masked_line for block in blocks}
    return Batch(tries, is_rewound, is_last, lambda line: texts[line >> _LINE_BITS](line % (1 << _LINE_BITS)))
