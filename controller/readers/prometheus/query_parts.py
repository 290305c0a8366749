"""Finds the selectors, the window and the comparison of any PromQL query. Whether it is valid is up to Prometheus."""

import ast
import operator
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, Self

from controller.readers.prometheus.promql import QUOTED, Selector, parse_selector

_BRACES = rf"\{{(?:{QUOTED}|[^}}\"'`])*\}}"
_TOKEN = re.compile(
    rf"""{QUOTED}
    | (?i:by|without|on|ignoring|group_left|group_right) \s* \( (?:{QUOTED}|[^)])* \)
    | \[ (?P<range>[^\]:]*) (?::[^\]]*)? \]
    | (?i:offset) \s* (?P<offset> -?\s*[0-9.][\w.]* | \( [^()]* \) )
    | [0-9.][\w.]*
    | (?P<comparison>[<>]=?|[=!]=) (?P<bool>\s*(?i:bool)\b)?
    | (?P<set_operator>(?i:and|or|unless)) \b
    | (?P<function>[A-Za-z_]\w*)? \s* (?P<opening>\() | (?P<closing>\))
    | (?P<selector> [A-Za-z_:][\w:]* (?:\s*{_BRACES})? | {_BRACES} )""",
    re.VERBOSE,
)
_COMMENT = re.compile(rf"{QUOTED}|#.*")
_NO_CONDITION = re.compile(r">=0|(<|!=)\+?inf", re.IGNORECASE)  # these only drop NaN and infinity
_DURATION = re.compile(r"([0-9.]+)(ms|[smhdwy]|)")
_DURATIONS = re.compile(r"(?:[0-9.]+(?:ms|[smhdwy]|))+")
_SECONDS = {"ms": 0.001, "": 1, "s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800, "y": 31_536_000}
_OPERATORS: Mapping[type, Callable[[float, float], float]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
}
# Operators, and the aggregations that may stand before `by` without a parenthesis.
_KEYWORDS = re.compile(
    r"bool|offset|atan2|inf|nan|group_left|group_right"
    r"|sum|min|max|avg|group|stddev|stdvar|count|count_values|bottomk|topk|quantile|limitk|limit_ratio",
    re.IGNORECASE,
)
_OF_COUNTERS = frozenset({"rate", "irate", "increase"})


class Counter(NamedTuple):
    """A call such as `rate(errors[1m])`, with its place in the query, and that of its selector."""

    selector: Selector
    call: slice
    argument: slice


class Comparison(NamedTuple):
    """A query that ends in a comparison, as an alert does."""

    value: str
    operator: str
    threshold: str
    is_alone: bool  # the query has no other one


@dataclass(slots=True)
class _Use:
    """A selector at one place, with the ranges and offsets around it."""

    selector: Selector
    place: slice
    range_s: float = 0.0
    offset_s: float = 0.0


class QueryParts(NamedTuple):
    """What a query reads.

    Attributes:
        offsets_s: how far back it reads each of its selectors, at least.
        window_s: how old the events may be that its value shows; 0 without a range. A part with a larger offset than
            the others is only a baseline, and does not count.
        functions: those that it calls.
        comparison: None unless it has a value only while a condition holds.

    >>> parts = QueryParts.of('sum by (le) (rate(http_seconds_bucket{job="a[1h]"}[1m30s])) > bool 0.5')
    >>> [str(selector) for selector in parts.selectors], parts.window_s
    (['http_seconds_bucket{job="a[1h]"}'], 90.0)
    """

    offsets_s: Mapping[Selector, float]
    window_s: float
    functions: frozenset[str]
    counters: tuple[Counter, ...]
    comparison: Comparison | None

    @property
    def selectors(self) -> tuple[Selector, ...]:
        """All of them, each once."""
        return tuple(self.offsets_s)

    @classmethod
    def of(cls, query: str) -> Self:
        """Read a query."""
        query = _COMMENT.sub(lambda match: " " * len(match[0]) if match[0][0] == "#" else match[0], query)
        uses: list[_Use] = []
        latest: list[_Use] = []  # those of the operand that has just ended
        openings: list[tuple[re.Match[str], int]] = []
        counters, functions = [], set()
        for token in _TOKEN.finditer(query):
            if token["opening"]:
                functions.add(token["function"] or "")
                openings.append((token, len(uses)))
            elif token["closing"] and openings:
                opening, first = openings.pop()
                latest = uses[first:]
                if opening["function"] in _OF_COUNTERS and len(latest) == 1:
                    counters.append(Counter(latest[0].selector, slice(opening.start(), token.end()), latest[0].place))
            elif token["range"] or token["offset"]:
                for use in latest:
                    use.range_s += _seconds(token["range"] or "0")
                    use.offset_s += _seconds(token["offset"] or "0")
            elif token["selector"] and not _KEYWORDS.fullmatch(token["selector"]):
                with suppress(ValueError):
                    latest = [_Use(parse_selector(token["selector"]), slice(*token.span()))]
                    uses += latest
        delay_s = min((use.offset_s for use in uses), default=0.0)
        window_s = max((use.range_s for use in uses if use.offset_s == delay_s), default=0.0) + max(delay_s, 0.0)
        offsets_s: dict[Selector, float] = {}
        for use in uses:
            offsets_s[use.selector] = min(use.offset_s, offsets_s.get(use.selector, use.offset_s))
        return cls(offsets_s, window_s, frozenset(functions), tuple(counters), _comparison(query))


def _comparison(query: str) -> Comparison | None:
    """The comparison that decides whether a query has a value. One after `and` only guards it, as against a 0."""
    query = _unenclosed(query)
    operands: list[list[re.Match[str]]] = [[]]  # the comparisons of each operand of and, or and unless
    joints: list[re.Match[str]] = []
    depth = 0
    for token in _TOKEN.finditer(query):
        depth += bool(token["opening"]) - bool(token["closing"])
        if not depth and token["set_operator"]:
            joints.append(token)
            operands.append([])
        elif not depth and token["comparison"] and not token["bool"]:
            operands[-1].append(token)
    alternatives = (found for joint, found in zip(joints, operands[1:], strict=True) if joint[0].lower() == "or")
    if not all(alternatives):
        return None
    first = query[: joints[0].start()] if joints else query
    if not operands[0]:
        return _comparison(first) if joints and _is_enclosed(first.strip()) else None
    token = operands[0][-1]
    value, threshold = (" ".join(side.split()) for side in (first[: token.start()], first[token.end() :]))
    if value == threshold or _NO_CONDITION.fullmatch(f"{token['comparison']}{threshold}"):
        return None
    return Comparison(value, token["comparison"], threshold, is_alone=sum(map(len, operands)) == 1)


def _unenclosed(query: str) -> str:
    while _is_enclosed(query := query.strip()):
        query = query[1:-1]
    return query


def _is_enclosed(query: str) -> bool:
    """Whether one pair of parentheses is around all of a query."""
    depth = 0
    for token in _TOKEN.finditer(query) if query.startswith("(") else ():
        depth += bool(token["opening"]) - bool(token["closing"])
        if not depth:
            return token.end() == len(query)
    return False


def _seconds(duration: str) -> float:
    """A duration, or arithmetic on durations; 0 for anything else."""

    def number(match: re.Match[str]) -> str:
        return repr(sum(float(count) * _SECONDS[unit] for count, unit in _DURATION.findall(match[0])))

    with suppress(ValueError, SyntaxError, TypeError, ZeroDivisionError, RecursionError, MemoryError):
        return _evaluated(ast.parse(_DURATIONS.sub(number, duration).strip(), mode="eval").body)
    return 0.0


def _evaluated(node: ast.expr) -> float:
    if isinstance(node, ast.BinOp) and type(node.op) in _OPERATORS:
        return _OPERATORS[type(node.op)](_evaluated(node.left), _evaluated(node.right))
    if not isinstance(value := ast.literal_eval(node), float):
        raise ValueError(value)  # noqa: TRY004 - as `literal_eval` does
    return value
