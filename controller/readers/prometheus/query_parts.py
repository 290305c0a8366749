"""Finds the selectors and the window of any PromQL query. Whether the query is valid is up to Prometheus."""

import re
from contextlib import suppress
from typing import NamedTuple, Self

from controller.readers.prometheus.promql import QUOTED, Selector, parse_selector

_BRACES = rf"\{{(?:{QUOTED}|[^}}\"'`])*\}}"
_TOKEN = re.compile(
    rf"""{QUOTED} | \#.*
    | (?i:by|without|on|ignoring|group_left|group_right) \s* \( (?:{QUOTED}|[^)])* \)
    | \[ (?P<range>[^\]:]*) (?P<step>:[^\]]*)? \]
    | [0-9.][\w.]*
    | (?P<function>[A-Za-z_]\w*) \s* \(
    | (?P<selector> [A-Za-z_:][\w:]* (?:\s*{_BRACES})? | {_BRACES} )""",
    re.VERBOSE,
)
_DURATION = re.compile(r"([0-9.]+)(ms|[smhdwy]|)")
_SECONDS = {"ms": 0.001, "": 1, "s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800, "y": 31_536_000}
# Operators, and the aggregations that may stand before `by` without a parenthesis.
_KEYWORDS = re.compile(
    r"and|or|unless|bool|offset|atan2|inf|nan|group_left|group_right"
    r"|sum|min|max|avg|group|stddev|stdvar|count|count_values|bottomk|topk|quantile|limitk|limit_ratio",
    re.IGNORECASE,
)
_FOR_MISSING_SERIES = frozenset({"vector", "absent", "absent_over_time"})


class QueryParts(NamedTuple):
    """What a query reads.

    Attributes:
        window_s: the time over which its value is a mean; 0 without a range.
        expects_absence: whether its author has given it a value for the case that there are no series.

    >>> parts = QueryParts.of('sum by (le) (rate(http_seconds_bucket{job="a[1h]"}[1m30s])) > bool 0.5')
    >>> [str(selector) for selector in parts.selectors], parts.window_s
    (['http_seconds_bucket{job="a[1h]"}'], 90.0)
    """

    selectors: tuple[Selector, ...]
    window_s: float
    expects_absence: bool

    @classmethod
    def of(cls, query: str) -> Self:
        """Read a query."""
        selectors: dict[Selector, None] = {}
        range_s = subquery_s = 0.0
        functions = set()
        for token in _TOKEN.finditer(query):
            if token["function"]:
                functions.add(token["function"])
            elif token["range"] and token["step"] is not None:
                subquery_s = max(subquery_s, _seconds(token["range"]))
            elif token["range"]:
                range_s = max(range_s, _seconds(token["range"]))
            elif token["selector"] and not _KEYWORDS.fullmatch(token["selector"]):
                with suppress(ValueError):
                    selectors[parse_selector(token["selector"])] = None
        return cls(tuple(selectors), range_s + subquery_s, not _FOR_MISSING_SERIES.isdisjoint(functions))


def _seconds(duration: str) -> float:
    with suppress(ValueError):
        return sum(float(number) * _SECONDS[unit] for number, unit in _DURATION.findall(duration))
    return 0.0
