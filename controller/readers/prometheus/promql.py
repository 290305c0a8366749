"""Writes the PromQL queries for the signals of a fleet.

The user gives selectors; `increase`, windows, sums and buckets are added here. Every query is a sum by some labels, so
each node has one series in the answer. Nothing here sends a query.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from metrics.fleet.windows import USUAL_WINDOWS_S, WINDOW_SCRAPES

_LABEL = r"[a-zA-Z_][a-zA-Z0-9_]*"
QUOTED = r'"(?:[^"\\\n]|\\.)*"|' + r"'(?:[^'\\\n]|\\.)*'|`[^`]*`"  # delimited as by Prometheus' own lexer
_NAME = re.compile(r"\s*([a-zA-Z_:][a-zA-Z0-9_:]*)?\s*")
_MATCHER = re.compile(rf"\s*({_LABEL}|{QUOTED})\s*(?:(=~|!~|!=|=)\s*({QUOTED})\s*)?")
_REMEDY = 'write the selector alone, such as http_requests_total{job="shop"}'
_ADDED = "IACE adds rates, sums and windows itself"


@dataclass(frozen=True, slots=True)
class Matcher:
    """A condition on one label."""

    label: str
    operator: str  # "=", "!=", "=~" or "!~"
    value: str  # the quoted text as the user wrote it

    def __str__(self) -> str:
        return f"{label_list([self.label])}{self.operator}{self.value}"


@dataclass(frozen=True, slots=True)
class Selector:
    """One selector; `str` gives it as PromQL.

    Users name time series by selectors, such as `http_requests_total{job="shop"}`. A selector is a metric's name,
    matchers in braces, or both. Rates, sums, windows and offsets are not accepted: the queries add them. The parsed
    text is exactly one selector, so a query built around it keeps its meaning, whatever the quoted values contain.
    Regular expressions are validated by Prometheus, not here.
    """

    name: str  # the name of the metric; "" if there are only matchers
    matchers: tuple[Matcher, ...]  # all of them have to hold

    def __str__(self) -> str:
        conditions = list(map(str, self.matchers))
        if not _NAME.fullmatch(self.name) or self.name != self.name.strip():  # such as OpenTelemetry's, with dots
            return f"{{{','.join([quoted(self.name), *conditions])}}}"
        return f"{self.name}{{{','.join(conditions)}}}" if conditions else self.name

    @property
    def labels(self) -> frozenset[str]:
        """The labels that its matchers test."""
        return frozenset(matcher.label for matcher in self.matchers)

    def suffixed(self, suffix: str) -> Selector:
        """Copy the selector with `suffix` appended to the metric's name."""
        return replace(self, name=self.name + suffix)

    def where(self, label: str, operator: str, text: str) -> Selector:
        """Copy the selector with one more condition; `text` is quoted here."""
        return replace(self, matchers=(*self.matchers, Matcher(label, operator, quoted(text))))


def quoted(text: str) -> str:
    """Quote `text` as a PromQL string."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return f'"{escaped}"'


def label_list(labels: Iterable[str]) -> str:
    """Labels as in `by (...)`. Prometheus 3 takes any name in quotes, such as OpenTelemetry's with dots."""
    return ",".join(label if re.fullmatch(_LABEL, label) else quoted(label) for label in labels)


def _unquoted(name: str) -> str:
    if name.startswith(("'", '"')):
        return re.sub(r"\\(.)", r"\1", name[1:-1])
    return name.strip("`")


def parse_selector(text: str) -> Selector:
    """Parse exactly one selector; the `ValueError` for any other text says what to write."""
    head = _NAME.match(text)
    name, at = (head[1] or "", head.end()) if head else ("", 0)
    matchers: list[Matcher] = []
    if text[at : at + 1] == "{":
        at += 1
        while match := _MATCHER.match(text, at):
            if match[2]:
                matchers.append(Matcher(_unquoted(match[1]), match[2], match[3]))
            elif match[1][0] in "\"'`" and not name:
                name = _unquoted(match[1])
            else:
                break  # a label without a condition, or a second name
            at = match.end()
            if text[at : at + 1] != ",":
                break
            at += 1
        closing = re.compile(r"\s*}\s*").match(text, at)
        if closing is None:
            raise ValueError(_problem(text, at, 'expected label="value" or }'))
        at = closing.end()
    if at < len(text) or not (name or matchers):
        raise ValueError(_problem(text, at, "expected a metric's name" if at == 0 else "expected the end"))
    return Selector(name, tuple(matchers))


def _problem(text: str, at: int, expected: str) -> str:
    came = text[at : at + 20]
    if not came:
        return f"{expected}, but the text ends: {_REMEDY}"
    more = f"; {_ADDED}" if came[0] in "([" or re.search(r"\(|\[", re.sub(QUOTED, "", text)) else ""
    return f"{expected} at character {at + 1}, not {came!r}: {_REMEDY}{more}"


TARGET = ("job", "instance")
ENGINE = "engine"  # the label of each engine in an inference server with data parallelism
NAMES_MAX = 10_000  # characters that name series in a query; VictoriaMetrics takes queries of up to 16 KB
_SPECIAL = frozenset(r"\.+*?()|[]{}^$")


def windows_s(scrape_interval_s: float) -> tuple[float, ...]:
    """The windows in which requests are counted, s, ascending.

    They are 5, 15 and 60 s at a scrape a second, and 35, 60 and 180 s at one every 15 s.
    """
    windows = zip(USUAL_WINDOWS_S, WINDOW_SCRAPES, strict=True)
    return tuple(max(least_s, math.ceil(scrapes * scrape_interval_s - 1e-9)) for least_s, scrapes in windows)


def increase(selector: Selector, window_s: float, labels: Sequence[str], also: Sequence[Selector] = ()) -> str:
    """The increase of counters in the window that ends at the time of the query; of those in `also` too, each once."""
    return _sum(labels, " or ".join(f"increase({counter}[{_duration(window_s)}])" for counter in (selector, *also)))


def increase_if_any(selector: Selector, window_s: float, labels: Sequence[str], also: Sequence[Selector] = ()) -> str:
    """The same as `increase`, but without a value in place of 0, which is cheaper for counters of rare events."""
    return _sum(labels, " or ".join(f"increase({counter}[{_duration(window_s)}]) > 0" for counter in (selector, *also)))


def shares_above(
    share: float, parts: Sequence[Selector], total: Selector, window_s: float, node: Sequence[str], kind: Sequence[str]
) -> str:
    """The increase of some counters by the labels in `kind`, as a share of the node's `total`; only larger ones."""
    selected = increase_if_any(parts[0], window_s, (*node, *kind), parts[1:])
    return f"{selected} / on ({label_list(node)}) group_left () {increase(total, window_s, node)} > {share:g}"


def increase_up_to(buckets: Selector, bounds: Iterable[str], window_s: float, node: Sequence[str]) -> str:
    """How many requests took no longer than a bucket's bound, by the labels that identify a node.

    `bounds` are the bucket's label `le` in each way in which nodes write it, such as "1" and "1.0", and larger buckets
    for nodes without this one: each node counts by its smallest.
    """
    texts = sorted(bounds)
    if len(texts) == 1:
        return increase(buckets.where("le", "=", texts[0]), window_s, node)
    return _sum(node, increase(buckets.where("le", "=~", one_of(texts)), window_s, (*node, "le")), "min")


def resets(selector: Selector, window_s: float, labels: Sequence[str]) -> str:
    """The number of counter resets in the window."""
    return _sum(labels, f"resets({selector}[{_duration(window_s)}])")


def current(selector: Selector, window_s: float, labels: Sequence[str], *, how: str = "sum") -> str:
    """The current values of gauges, without those whose latest sample is older than the window.

    After its own restart, Prometheus returns old values for up to five minutes. `how` combines several series of a
    node: "sum", "max" or "count".
    """
    return _sum(labels, _numbers(selector, window_s), how)


def current_by_route(selector: Selector, window_s: float, labels: Sequence[str], route: Sequence[str]) -> str:
    """The current values of gauges that each node has for several routes, as far as the node is worse than others.

    A node counts by its worst route, compared with the median of that route. So a node is no worse than others because
    it alone has just had requests on a slow route. All values are raised by the usual one.
    """
    values, routes = _numbers(selector, window_s), label_list(route)
    usual = f"scalar(quantile(0.5, max by ({label_list(labels)}) ({values})))"
    median = f"quantile by ({routes}) (0.5, {values})"
    return _sum(labels, f"({values}) - on ({routes}) group_left () {median} + {usual}", "max")


def mean(time: Selector, work: Selector, window_s: float, labels: Sequence[str], route: Sequence[str]) -> str:
    """The time for a unit of work in the window; no value without work.

    Work on each route counts by the time that it usually takes there, so a node is no slower for its slow routes.
    """
    spent, done = (increase(counter, window_s, (*labels, *route)) for counter in (time, work))
    means = f"{spent} / ({done} > 0)"
    if not route:
        return means
    routes = label_list(route)
    expected = _sum(labels, f"{done} * on ({routes}) group_left () quantile by ({routes}) (0.5, {means})")
    return f"{_sum(labels, spent)} / ({expected} > 0) * scalar(quantile(0.5, {means}))"


def rate_of_last_scrape(counter: Selector, window_s: float, labels: Sequence[str]) -> str:
    """The increase of counters in a second, between the last two samples in the window."""
    return _sum(labels, f"irate({counter}[{_duration(window_s)}])")


def stalled(busy: Selector, progress: Selector, window_s: float, labels: Sequence[str]) -> str:
    """1 where a gauge has been above 0 throughout the window, and a counter has not risen; else 0.

    Of a node with several engines, one that has stalled is enough.
    """
    window = _duration(window_s)

    def by(names: Sequence[str]) -> str:
        least = _sum(names, f"min_over_time({busy}[{window}]) and {busy} offset {window}")
        return f"({least} > bool 0) * ({increase(progress, window_s, names)} == bool 0)"

    # The whole node counts as well, since only one of the two metrics may have the label.
    return _sum(labels, f"{by(tuple(dict.fromkeys((*labels, ENGINE))))} or {by(labels)}", "max")


def _numbers(selector: Selector, window_s: float) -> str:
    """The latest values in the window; those of summaries are NaN while there are no requests."""
    return f"({selector} and last_over_time({selector}[{_duration(window_s)}])) >= -Inf"


def label_sets(selector: Selector, window_s: float, labels: Sequence[str]) -> str:
    """The combinations of values that these labels had in the window."""
    return _sum(labels, f"last_over_time({selector}[{_duration(window_s)}])", "count")


def samples(selector: Selector, window_s: float) -> str:
    """The samples of the window as they were scraped."""
    return f"{selector}[{_duration(window_s)}]"


def one_of(texts: Iterable[str]) -> str:
    """A regular expression that matches exactly these texts."""
    return "|".join(
        "".join(f"\\{character}" if character in _SPECIAL else character for character in text) for text in texts
    )


def of_targets(selector: Selector, targets: Iterable[Mapping[str, str]]) -> Selector:
    """The selector, restricted to the series of these targets, which are given by their labels."""
    for label in TARGET:
        if values := sorted({labels[label] for labels in targets if label in labels}):
            selector = selector.where(label, "=~", one_of(values))
    return selector


def _sum(labels: Sequence[str], inner: str, how: str = "sum") -> str:
    return f"{how} by ({label_list(labels)}) ({inner})"


def _duration(seconds: float) -> str:
    milliseconds = round(seconds * 1000)
    return f"{milliseconds}ms" if milliseconds % 1000 else f"{milliseconds // 1000}s"
