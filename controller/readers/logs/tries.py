"""Splits a line into its tries: those that nginx lists, and those that other balancers only count."""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from controller.readers.logs.layouts import ROUNDS_MAX
from controller.readers.logs.outcomes import ERRORS, REJECTIONS, Statuses
from controller.readers.logs.requests import NO_SERVER, Outcome, Timing
from controller.readers.logs.spans import COMMA, Flags, Indices, Spans

RETRIES_MAX = 10  # rows for one request
UNAVAILABLE = 503

Columns = dict[str, NDArray[Any]]  # those of `Requests`
Fields = Mapping[str, Spans]


class Listed(NamedTuple):
    """The tries in nginx' lists, in the order of the lines. A comma separates tries, and a colon upstreams.

    Attributes:
        fields: the single values.
        line: the line of each try.
        is_redirected: whether an internal redirect followed, so that the line names another upstream than this try's.
    """

    fields: Fields
    line: Indices
    is_redirected: Flags

    @property
    def is_last(self) -> Flags:
        """Whether each is the last of its line."""
        return np.append(self.line[1:] != self.line[:-1], values=True)

    def without_error_pages(self, status: Statuses, server_status: Statuses) -> Listed:
        """Without the tries that only fetched the page for an earlier error; the arguments have a row for each try."""
        is_error = (status >= REJECTIONS) & ((server_status == status) | (np.minimum(status, server_status) >= ERRORS))
        is_cause = is_error & self.is_redirected & ~np.append(self.is_redirected[1:], values=False)
        is_kept = self.is_redirected | ~np.isin(self.line, self.line[is_cause])
        return Listed(taken(self.fields, is_kept), self.line[is_kept], self.is_redirected[is_kept])


def taken(fields: Fields, rows: Indices | Flags) -> dict[str, Spans]:
    """Some rows of each field."""
    return {name: spans.take(rows) for name, spans in fields.items()}


def listed_tries(lists: Fields) -> Listed | None:
    """The tries in the field "server" and its companions; None if no line has several."""
    rows = np.arange(len(lists["server"]))
    rest = dict(lists)
    parts: list[Listed] = []
    for _ in range(ROUNDS_MAX):
        more = np.flatnonzero(rest["server"].before(b" ").ends < rest["server"].ends)
        if not parts and not more.size:
            return None
        firsts = {}
        has_colon = np.zeros(len(rows), np.bool_)
        for name, spans in rest.items():
            list_spans = spans.take(more)
            first = list_spans.before(b" ")
            is_comma = list_spans.text.bytes.take(first.ends - 1) == COMMA
            ends = spans.ends.copy()
            ends[more] = np.maximum(first.ends - is_comma, first.starts)
            firsts[name] = Spans(list_spans.text, spans.starts, ends)
            rest[name] = list_spans.after(first, np.where(is_comma, 1, 3))
            if name == "server":
                has_colon[more] = ~is_comma
        parts.append(Listed(firsts, rows, has_colon))
        if not (rows := rows[more]).size:
            break
    line = np.concatenate([part.line for part in parts])
    order = np.argsort(line, kind="stable")
    line = line[order]

    def joined(name: str) -> Spans:
        starts, ends = zip(*((part.fields[name].starts, part.fields[name].ends) for part in parts), strict=True)
        return Spans(lists[name].text, np.concatenate(starts)[order], np.concatenate(ends)[order])

    colons = np.append(0, np.cumsum(np.concatenate([part.is_redirected for part in parts])[order]))
    return Listed({name: joined(name) for name in lists}, line, colons[line.searchsorted(line, "right")] > colons[:-1])


def retries_in(text: str) -> int:
    """The last of HAProxy's counts; negative if it has a plus, as the request then went on to another server."""
    match = re.search(r"(\+?)(\d{1,4})$", text)
    return 0 if match is None else min(int(match[2]), RETRIES_MAX) * (-1 if match[1] else 1)


def with_counted_retries(columns: Columns, retries: NDArray[np.int16]) -> Columns:
    """With a row for each failed try that a line only counts; negative `retries` went to unknown servers."""
    if not retries.any():
        return columns
    source = np.repeat(np.arange(len(retries)), np.abs(retries) + 1)
    columns = {name: column[source] for name, column in columns.items()}
    is_added = np.append(source[1:] == source[:-1], values=False)
    columns["server"][is_added & (retries[source] < 0)] = NO_SERVER
    failure = {"is_retried": True, "outcome": Outcome.FAILED, "status": UNAVAILABLE, "duration_ms": np.nan}
    for name, value in failure.items():
        columns[name][is_added] = value
    return columns


def with_own_answers(columns: Columns, own_status: Statuses) -> Columns:
    """With a row for each answer that the balancer gave after a failed try, such as a stale one from its cache.

    `own_status` has the status of that answer for each such try, and 0 for the others.
    """
    if not own_status.any():
        return columns
    source = np.repeat(np.arange(len(own_status)), 1 + (own_status > 0))
    columns = {name: column[source] for name, column in columns.items()}
    is_added = np.append(False, source[1:] == source[:-1])
    answer = {"is_retried": False, "outcome": Outcome.LOCAL, "server": NO_SERVER, "timing": Timing.OWN}
    for name, value in (answer | {"status": own_status[own_status > 0]}).items():
        columns[name][is_added] = value
    return columns
