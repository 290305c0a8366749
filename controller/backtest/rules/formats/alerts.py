"""Turns an alert of Prometheus into limits on failed or slow requests, or says why that is not possible.

The expression is computed with symbols. Each rate is a sum of good and bad requests with factors, so every way to
write the same limit gives the same result: `bad / all > 0.01`, `bad > 0.01 * all` and `100 * good / all < 99`. An
expression with any part that this cannot represent is not replayed at all.
"""

import math
import operator
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Any

import promql_parser as promql

from controller.backtest.rules.formats.alert_series import (
    REQUEST_LABEL,
    SERVER_LABELS,
    SERVICE_LABEL,
    Series,
    is_about_requests,
    series_of,
)
from controller.backtest.rules.formats.found import FoundRule, LabelMatcher, LeftOut, duration_in_s, short_text
from controller.backtest.rules.models import Combination, MinimumTraffic, Threshold

PRODUCT = "alert"
ALERTS_MAX = 2000
EXPRESSION_MAX, OPERATORS_MAX = 4000, 150  # characters, and the operators and brackets among them
STEPS_MAX, RECORDS_DEPTH, CONDITIONS_MAX = 300, 5, 16  # of one alert, with its recording rules
SUMMARY_WINDOW_S = 300.0  # assumed; the program that exports a summary decides it
NEGLIGIBLE = 1e-3  # requests a second, up to which a constant only prevents a division by zero
_ARITHMETIC: Mapping[str, Callable[[float, float], float]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": operator.truediv,
    "^": math.pow,
    "%": math.fmod,
}
_OPERATORS = {"MatchOp.Equal": "=", "MatchOp.NotEqual": "!=", "MatchOp.Re": "=~", "MatchOp.NotRe": "!~"}

Entry = Mapping[Any, Any]


@dataclass(frozen=True, slots=True)
class _Labels:
    """The labels of a result: only these, or all but these."""

    names: frozenset[str] = frozenset()
    is_all_but: bool = True

    def has(self, label: str) -> bool:
        return (label in self.names) != self.is_all_but

    def reduced(self, names: Sequence[str], *, keep: bool) -> _Labels:
        if keep:
            return _Labels(frozenset(filter(self.has, names)), is_all_but=False)
        return replace(self, names=self.names | {*names} if self.is_all_but else self.names - {*names})


@dataclass(frozen=True, slots=True)
class _Sum:
    """The good and the bad requests a second, each times a factor, plus a constant."""

    good: float = 0.0
    bad: float = 0.0
    constant: float = 0.0

    def plus(self, other: _Sum, factor: float = 1.0) -> _Sum:
        return _Sum(
            self.good + factor * other.good, self.bad + factor * other.bad, self.constant + factor * other.constant
        )


_ONE = _Sum(constant=1.0)


@dataclass(frozen=True, slots=True)
class _Value:
    """`amount / per` for each combination of `labels`; with a `quantile`, `amount.bad` multiplies its seconds."""

    series: Series
    window_s: float
    amount: _Sum
    per: _Sum = _ONE
    labels: _Labels = _Labels()
    quantile: float | None = None


@dataclass(frozen=True, slots=True)
class _Condition:
    """Holds if all limits of any alternative do. `value` is what it leaves of its left side."""

    alternatives: tuple[tuple[Threshold | MinimumTraffic, ...], ...]
    value: _Value
    drops_only_zero: bool = False  # as `> 0` does, which leaves the value usable


_Result = float | _Value | _Condition


def alert_rules(entries: Sequence[Entry]) -> Iterator[FoundRule | LeftOut]:
    """The rule of each alert among the entries of rule groups; `ValueError` if there are too many."""
    alerts = [entry for entry in entries if "alert" in entry]
    if len(alerts) > ALERTS_MAX:
        raise ValueError(f"it has over {ALERTS_MAX:,} alerts: keep only those on requests")
    records: defaultdict[str, list[Entry]] = defaultdict(list)
    for entry in entries:
        if "record" in entry:
            records[short_text(entry["record"], 200)].append(entry)
    trees: dict[str, promql.Expr] = {}
    for alert in alerts:
        name, reader = short_text(alert["alert"], 200), _Reader(records, trees)
        try:
            yield reader.rule(name, alert)
        except (ValueError, ArithmeticError) as error:
            yield LeftOut(PRODUCT, [name], f"{name}: {error}" if reader.may_be_about_requests else "")


class _Reader:
    """Computes one alert. All methods raise `ValueError` with the reason why it cannot be replayed."""

    def __init__(self, records: Mapping[str, Sequence[Entry]], trees: dict[str, promql.Expr]) -> None:
        self._records, self._trees = records, trees  # the latter by their text
        self._steps = self._depth = 0
        self._matchers: Sequence[LabelMatcher] = ()  # of the selectors of the recording rules that are being read
        self._notes: list[str] = []
        self._metrics: list[str] = []
        self.may_be_about_requests = True

    def rule(self, name: str, alert: Entry) -> FoundRule:
        """The rule of an alert."""
        tree, metrics = self._parse(alert["expr"]), list[str]()
        promql.walk(tree, lambda node: metrics.extend(_metric_names(node)))
        self.may_be_about_requests = any(is_about_requests(metric) or metric in self._records for metric in metrics)
        condition = self._result(tree)
        if not isinstance(condition, _Condition):
            raise ValueError("it compares nothing with a limit")  # noqa: TRY004 - a fault of the text
        limits = [[term for term in part if isinstance(term, Threshold)] for part in condition.alternatives]
        if not all(limits):
            raise ValueError("it limits the number of all requests, not of bad ones")
        for_s, series = duration_in_s("for", alert.get("for") or 0, 0), condition.value.series
        rule: Threshold | Combination = Combination(condition.alternatives, for_s)
        if condition.alternatives == ((limits[0][0],),):
            rule = replace(limits[0][0], for_s=for_s)
        if any(limit.slower_than_s for part in limits for limit in part):
            self._notes.append(
                "the slow requests of a bad server count as over its limit, which they may not have been"
            )
        if alert.get("keep_firing_for"):
            self._notes.append("not replayed: `keep_firing_for`")
        selectors = sorted(series.selectors, key=str)
        used = [
            matcher
            for matcher in selectors
            if SERVICE_LABEL.fullmatch(matcher.label) or matcher.label in series.server_labels
        ]
        source = f"read from {', '.join(dict.fromkeys(self._metrics))}"
        if series.is_of_proxy and not limits[0][0].per_server:
            source += ", where a proxy adds up its servers"
        if assumed := [str(matcher) for matcher in selectors if matcher not in used]:
            source += f"; this history is assumed to have {', '.join(assumed)}"
        return FoundRule(PRODUCT, [name], rule, list(dict.fromkeys([source, *self._notes])), used)

    def _parse(self, expression: object) -> promql.Expr:
        text = short_text(expression, EXPRESSION_MAX + 1)
        if text not in self._trees:
            # The parser's time grows with the square of the depth.
            operators = sum(map(text.count, "(+-*/%^<>")) + sum(
                map(text.lower().count, ("==", "or ", "and ", "unless "))
            )
            if len(text) > EXPRESSION_MAX or operators > OPERATORS_MAX:
                raise ValueError(f"it has over {EXPRESSION_MAX:,} characters or {OPERATORS_MAX} operators")
            try:
                self._trees[text] = promql.parse(text)
            except ValueError as error:
                raise ValueError(f"it is not valid PromQL ({str(error)[:80]})") from error
        return self._trees[text]

    def _result(self, node: promql.Expr) -> _Result:
        self._steps += 1
        if self._steps > STEPS_MAX or self._depth > RECORDS_DEPTH:
            raise ValueError("it has too many parts, or too many levels of recording rules")
        match node:
            case promql.NumberLiteral():
                return node.val
            case promql.ParenExpr():
                return self._result(node.expr)
            case promql.UnaryExpr():
                return self._arithmetic("*", -1.0, self._result(node.expr), None)
            case promql.VectorSelector() | promql.Call():
                return self._call(node) if isinstance(node, promql.Call) else self._instant(node)
            case promql.AggregateExpr():
                return _aggregated(node, self._result(node.expr))
            case promql.BinaryExpr():
                return self._binary(node)
        raise ValueError("it has a subquery, a range or a text where a number is expected")

    def _selector(self, node: promql.VectorSelector) -> tuple[str, list[LabelMatcher]]:
        if node.offset or node.at or node.matchers.or_matchers:
            raise ValueError("`offset`, `@` and `or` in a selector are not replayed")
        matchers = [
            LabelMatcher(matcher.name, _OPERATORS[str(matcher.op)], matcher.value) for matcher in node.matchers.matchers
        ]
        return "".join(_metric_names(node)), [
            *(matcher for matcher in matchers if matcher.label != "__name__"),
            *self._matchers,
        ]

    def _series(self, metric: str, matchers: Sequence[LabelMatcher]) -> Series:
        series = series_of(metric, matchers)
        self._metrics.append(metric)
        self._notes += series.notes
        return series

    def _instant(self, node: promql.VectorSelector) -> _Result:
        """A recording rule, or a quantile of a summary."""
        metric, matchers = self._selector(node)
        if metric not in self._records:
            series = self._series(metric, matchers)
            if series.quantile is None:
                raise ValueError(f"it uses {metric} without `rate` or `increase`")
            self._notes.append(f"its summary is taken to cover {SUMMARY_WINDOW_S / 60:g} min")
            return _Value(series, SUMMARY_WINDOW_S, _Sum(bad=1.0 / series.unit_s), quantile=series.quantile)
        candidates = []
        for record in self._records[metric]:
            labels = record["labels"] if isinstance(record.get("labels"), dict) else {}
            if all(
                matcher.accepts(short_text(labels[matcher.label], 200))
                for matcher in matchers
                if matcher.label in labels
            ):
                candidates.append((record["expr"], [matcher for matcher in matchers if matcher.label not in labels]))
        if len(candidates) != 1:
            raise ValueError(f"{len(candidates)} recording rules fit its {metric}, and one is needed")
        outer, (expression, self._matchers) = self._matchers, candidates[0]
        self._depth += 1
        result = self._result(self._parse(expression))
        self._matchers, self._depth = outer, self._depth - 1
        return result

    def _call(self, node: promql.Call) -> _Result:
        name, arguments = node.func.name, node.args
        if name in ("rate", "irate", "increase") and isinstance(arguments[0], promql.MatrixSelector):
            series = self._series(*self._selector(arguments[0].vector_selector))
            window_s = duration_in_s("its window", f"{arguments[0].range.total_seconds()}s")
            factor = window_s if name == "increase" else 1.0
            amount = _Sum(factor if series.good else 0.0, factor if series.bad else 0.0)
            return _Value(series, 0.0 if name == "irate" else window_s, amount)
        if name in ("vector", "scalar", "histogram_quantile", "clamp_min"):
            match name, [self._result(argument) for argument in arguments]:
                case "vector" | "scalar", [float(number)]:
                    return number
                case "clamp_min", [_Value(per=per, quantile=None) as value, float(least)] if per == _ONE:
                    if min(value.amount.good, value.amount.bad) >= 0 <= least <= NEGLIGIBLE * value.amount.bad:
                        return value
                case "histogram_quantile", [float(quantile), _Value() as value]:
                    return _quantile(quantile, value)
        raise ValueError(f"its `{name}` is not replayed")

    def _binary(self, node: promql.BinaryExpr) -> _Result:
        symbol, modifier = str(node.op), node.modifier
        if symbol not in (*_ARITHMETIC, "<", "<=", ">", ">=", "!=", "and", "or") or (modifier and modifier.return_bool):
            raise ValueError(f"its `{'bool' if modifier and modifier.return_bool else symbol}` is not replayed")
        left, right = self._result(node.lhs), self._result(node.rhs)
        if symbol in ("and", "or"):
            return _joined(symbol, left, right, modifier)
        if symbol in _ARITHMETIC:
            return self._arithmetic(symbol, left, right, modifier)
        difference, value = (
            self._arithmetic("-", left, right, modifier),
            _usable(right if isinstance(left, float) else left),
        )
        if not isinstance(difference, _Value) or not isinstance(value, _Value):
            raise ValueError("it compares two numbers")  # noqa: TRY004 - a fault of the text
        drops_only_zero = right == 0.0 and symbol in (">", "!=") and min(value.amount.good, value.amount.bad) >= 0
        if symbol == "!=" and not drops_only_zero:
            raise ValueError("its `!=` is not replayed")
        limit = self._limit(_scaled(difference, -1.0 if "<" in symbol else 1.0), inclusive=symbol in ("<=", ">="))
        return _Condition(((limit,),), replace(difference, amount=value.amount, per=value.per), drops_only_zero)

    def _arithmetic(self, symbol: str, first: _Result, other: _Result, modifier: promql.BinModifier | None) -> _Result:
        left, right = _usable(first), _usable(other)
        if isinstance(left, float) and isinstance(right, float):
            return _ARITHMETIC[symbol](left, right)
        if isinstance(left, _Value) and isinstance(right, _Value):
            return self._of_values(symbol, left, right, modifier)
        match symbol, left, right:
            case ("*", _Value() as value, float(number)) | ("*", float(number), _Value() as value):
                return _scaled(value, number)
            case "/", _Value() as value, float(number):
                return _scaled(value, 1.0 / number)
            case "+" | "-", _Value() as value, float(number):
                return replace(value, amount=value.amount.plus(value.per, number if symbol == "+" else -number))
            case "+" | "-", float(number), _Value() as value:
                return self._arithmetic("+", _scaled(value, 1.0 if symbol == "+" else -1.0), number, None)
        raise ValueError(f"its `{symbol}` is not replayed")

    def _of_values(self, symbol: str, left: _Value, right: _Value, modifier: promql.BinModifier | None) -> _Value:
        """Combine two results series by series."""
        if left.quantile is not None or right.quantile is not None or left.window_s != right.window_s:
            raise ValueError("it combines different windows or quantiles")
        labels, series = _matched(left, right, modifier), _common(left.series, right.series)
        if paired_labels := [label for label in series.split_by if labels.has(label) and _is_matched(label, modifier)]:
            if (left.series.split_by and right.series.split_by) or series.bound_s:
                raise ValueError(
                    f"its two sides differ in `{paired_labels[0]}`, so Prometheus finds no pairs and it never fires"
                )
            self._notes.append(
                f"Prometheus pairs series with the same `{paired_labels[0]}`, which is probably a mistake: add `sum`"
            )
            chosen = left.series if left.series.split_by else right.series
            left, right = (
                replace(
                    operand,
                    amount=replace(
                        operand.amount, good=operand.amount.good * chosen.good, bad=operand.amount.bad * chosen.bad
                    ),
                )
                for operand in (left, right)
            )
        result = replace(left, series=series, labels=labels)
        if symbol in ("+", "-") and left.per == right.per:
            return replace(result, amount=left.amount.plus(right.amount, 1.0 if symbol == "+" else -1.0))
        per = right.amount
        if (
            symbol == "/"
            and left.per == right.per
            and min(per.good, per.bad) >= 0 <= per.constant <= NEGLIGIBLE * max(per.good, per.bad) > 0
        ):
            return replace(result, per=replace(per, constant=0.0))
        raise ValueError(f"its `{symbol}` gives neither a rate nor a share of requests")

    def _limit(self, difference: _Value, *, inclusive: bool) -> Threshold | MinimumTraffic:
        """The limit that is exceeded while `difference` is above 0."""
        series, labels, window_s = difference.series, difference.labels, difference.window_s
        good, bad, constant = (
            _rounded(factor, 13)
            for factor in (difference.amount.good, difference.amount.bad, difference.amount.constant)
        )
        per_server = any(map(labels.has, series.server_labels))
        is_one = any(matcher.operator == "=" and SERVICE_LABEL.fullmatch(matcher.label) for matcher in series.selectors)
        is_of_front = series.metric.startswith(("haproxy_frontend", "envoy_http_"))
        has_services = not is_of_front and (labels.is_all_but or any(map(SERVICE_LABEL.fullmatch, labels.names)))
        by_target = not series.is_of_proxy and any(map(labels.has, SERVER_LABELS))
        scope = Threshold(
            0.0, window_s, per_server=per_server, per_service=per_server or by_target or is_one or has_services
        )
        parts = [] if labels.is_all_but else sorted(filter(REQUEST_LABEL.fullmatch, labels.names))
        if parts or (labels.is_all_but and not series.is_of_proxy):
            grouping = ", ".join(parts) or "series"
            self._notes.append(
                f"it has a limit for each {grouping}, while this history adds up the requests of a server"
            )
        if difference.quantile is not None and bad > 0 > constant:
            return replace(scope, limit=_rounded(1 - difference.quantile), slower_than_s=_rounded(-constant / bad))
        if difference.quantile is None and good == bad > 0 >= constant:
            return MinimumTraffic(_rounded(-constant / bad), window_s, inclusive)
        scope = replace(scope, slower_than_s=series.bound_s, inclusive=inclusive)
        if difference.quantile is None and constant == 0 and good <= 0 <= bad and (bad or (inclusive and good)):
            return replace(scope, limit=_rounded(-good / (bad - good)))
        if difference.quantile is None and good == 0 and bad > 0 > constant and not parts:
            return replace(scope, limit=_rounded(-constant / bad), is_share=False)
        raise ValueError("it is not an upper limit that the share or rate of a server's bad requests can exceed")


def _metric_names(node: promql.Expr) -> list[str]:
    """The name of a selector's metric; nothing for another node."""
    if isinstance(node, promql.MatrixSelector):
        return _metric_names(node.vector_selector)
    if not isinstance(node, promql.VectorSelector):
        return []
    quoted = [
        matcher.value
        for matcher in node.matchers.matchers
        if matcher.name == "__name__" and matcher.op == promql.MatchOp.Equal
    ]
    return [node.name] if node.name else quoted[:1]


def _rounded(number: float, digits: int = 9) -> float:
    """The number without the noise of binary fractions."""
    if not math.isfinite(number):
        raise ValueError("its limit is not a finite number")
    return float(f"{number:.{digits}g}") + 0.0


def _scaled(value: _Value, factor: float) -> _Value:
    return replace(value, amount=_Sum().plus(value.amount, factor))


def _usable(result: _Result) -> float | _Value:
    if not isinstance(result, _Condition):
        return result
    if not result.drops_only_zero:
        raise ValueError("it computes with the result of a comparison")
    return result.value


def _quantile(quantile: float, buckets: _Value) -> _Value:
    series, amount = buckets.series, buckets.amount
    has_bounds = buckets.labels.has("le") or not series.metric.endswith("_bucket")  # a native histogram needs none
    if not (has_bounds and 0 < quantile < 1 and buckets.per == _ONE and amount.bad > 0 == amount.constant):
        raise ValueError("its `histogram_quantile` needs a quantile between 0 and 1, and rates by `le`")
    labels = buckets.labels.reduced(["le"], keep=False)
    return replace(buckets, amount=_Sum(bad=1.0 / series.unit_s), labels=labels, quantile=quantile)


def _aggregated(node: promql.AggregateExpr, result: _Result) -> _Result:
    name, modifier = str(node.op), node.modifier
    value = result.value if isinstance(result, _Condition) else result
    if isinstance(value, _Value):
        is_by = modifier is None or modifier.type == promql.AggModifierType.By
        labels = value.labels.reduced(modifier.labels if modifier else [], keep=is_by)
        if labels == value.labels and name in ("sum", "avg", "min", "max"):  # of a single series
            return result
        is_rate = value.per == _ONE and value.quantile is None and not value.amount.constant
        if (
            name == "sum"
            and is_rate
            and (result is value or (isinstance(result, _Condition) and result.drops_only_zero))
        ):
            return replace(value, labels=labels)
        if name == "max" and (result is not value or value.amount.bad > max(value.amount.good, 0.0)):
            return result  # the worst series exceeds an upper limit as soon as any does
    raise ValueError(f"its `{name}` is not replayed")


def _common(left: Series, right: Series) -> Series:
    """The requests that two selectors have in common, apart from being good or bad."""
    if (left.selectors, left.is_of_proxy) != (right.selectors, right.is_of_proxy):
        raise ValueError("its parts select different servers")
    bounds_s = {series.bound_s for series in (left, right) if not (series.good and series.bad)}
    if len(bounds_s) > 1:
        raise ValueError("it combines errors and durations, or several buckets")
    is_all = left.good and left.bad
    return replace(right if is_all else left, split_by=left.split_by | right.split_by)


def _is_matched(label: str, modifier: promql.BinModifier | None) -> bool:
    """Whether series are paired only if they agree in this label."""
    if modifier is None or modifier.matching is None:
        return True
    return (label in modifier.matching.labels) == bool(modifier.matching.type == promql.LabelModifierType.Include)


def _matched(left: _Value, right: _Value, modifier: promql.BinModifier | None) -> _Labels:
    """The labels of the pairs of two results, which must be for the same servers."""
    sides = [left.labels, right.labels]
    if modifier is not None and modifier.matching is not None:
        is_on = modifier.matching.type == promql.LabelModifierType.Include
        sides = [labels.reduced(modifier.matching.labels, keep=is_on) for labels in sides]
    splits = [*left.series.split_by, *right.series.split_by]
    before = {labels.reduced(splits, keep=False) for labels in (left.labels, right.labels)}
    if sides[0] != sides[1] or len(before) > 1:
        raise ValueError("its parts are grouped by different labels")
    if (
        modifier is not None
        and modifier.card != promql.VectorMatchCardinality.ManyToMany
        and modifier.group_labels is not None
    ):
        raise ValueError("`group_left` and `group_right` are not replayed")
    return left.labels.reduced([label for label in splits if not _is_matched(label, modifier)], keep=False)


def _joined(symbol: str, left: _Result, right: _Result, modifier: promql.BinModifier | None) -> _Result:
    """The result of `and` or `or`."""
    is_zero = right == 0.0 or (isinstance(right, _Value) and right.amount == _Sum())
    if symbol == "or" and is_zero and not (isinstance(left, _Condition) and not left.drops_only_zero):
        return _usable(left)  # 0 in place of a missing series
    if not isinstance(left, _Condition) or not isinstance(right, _Condition):
        raise ValueError(f"its `{symbol}` does not join two limits")  # noqa: TRY004 - a fault of the text
    _matched(left.value, right.value, modifier)
    if left.value.series.selectors != right.value.series.selectors:
        raise ValueError("its conditions select different servers")
    alternatives = left.alternatives + right.alternatives
    if symbol == "and":
        alternatives = tuple(first + other for first, other in product(left.alternatives, right.alternatives))
    if sum(map(len, alternatives)) > CONDITIONS_MAX:
        raise ValueError(f"it has over {CONDITIONS_MAX} conditions")
    scopes = {
        (term.per_server, term.per_service) for part in alternatives for term in part if isinstance(term, Threshold)
    }
    if len(scopes) > 1:
        raise ValueError("some of its conditions are for each server, and some are not")
    return _Condition(alternatives, left.value)
