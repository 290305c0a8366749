"""Tells a counter that has had no events from one whose program is down.

Most libraries publish the counter for a status only after its first event, and again only after the first one since a
restart. Such a counter is 0 if something proves that its program runs.
"""

import re
from collections.abc import Container
from dataclasses import replace

from controller.readers.prometheus.promql import TARGET, Selector, label_list
from controller.readers.prometheus.query_parts import Counter, QueryParts

PAST = "1d"  # for which a selector's earlier series say which target it belongs to
# Without such a label, a selector has the other events of the same program. Without any other, it may have another's.
_OUTCOME_LABEL = re.compile(
    r"(.*[_.])?(code|status|result|outcome|err|error|exception|reason|level)([_.](type|class))?"
)


def without_events(query: str, parts: QueryParts, missing: Container[Selector], proven: Container[Selector]) -> str:
    """The query with 0 for its `missing` counters: if their target is `proven` up, or counts other outcomes."""
    for counter in sorted(parts.counters, key=lambda counter: counter.call.start, reverse=True):
        selector = counter.selector
        if selector in missing and not parts.offsets_s[selector]:
            zero = f"(0 * {past_series(selector)})" if selector in proven else _zero_by_other_outcomes(query, counter)
            query = f"{query[: counter.call.start]}{zero or query[counter.call]}{query[counter.call.stop :]}"
    return query


def target_query(selector: Selector, stale_s: float) -> str:
    """A query that gives 1 while a target that has had this selector is up, and 0 while all of them are down."""
    # Any pod of a job may have its counter. With further labels, the other pods may be other programs.
    labels = "job" if selector.labels <= set(TARGET) else label_list(TARGET)
    return _state_of(selector, stale_s, f" and on ({labels}) {past_series(selector)}")


def new_target_query(selector: Selector, stale_s: float) -> str:
    """The state of the targets that a selector without any past names by `job` and `instance`, as 1 or 0."""
    return _state_of(selector, stale_s, f" unless on () {past_series(selector)}")


def past_series(selector: Selector) -> str:
    """A query for the series that a selector has had lately, even if they have ended."""
    return f"last_over_time({selector}[{PAST}])"


def target_of(selector: Selector, name: str = "") -> Selector:
    """A selector of this name, with only those matchers of another one that name its target."""
    return Selector(name, tuple(matcher for matcher in selector.matchers if matcher.label in TARGET))


def _state_of(selector: Selector, stale_s: float, condition: str) -> str:
    up, on = target_of(selector, "up"), f"on ({label_list(TARGET)})"
    targets = f"({up} and {on} time() - timestamp({up}) < {stale_s:g}{condition})"
    # An exporter is up even if its program is dead, which a gauge such as redis_up says.
    program_up = target_of(selector).where("__name__", "=~", "[a-z]+_up")
    return f"max(({targets} unless {on} min by ({label_list(TARGET)}) ({program_up}) == 0) or 0 * {targets})"


def _zero_by_other_outcomes(query: str, counter: Counter) -> str:
    selector = counter.selector
    outcomes = sorted(filter(_OUTCOME_LABEL.fullmatch, selector.labels))
    if not outcomes or not selector.name:
        return ""
    others = replace(
        selector, matchers=tuple(matcher for matcher in selector.matchers if matcher.label not in outcomes)
    )
    for label in outcomes:  # or a misspelt label would give 0 for ever
        others = others.where(label, "!=", "")
    before, after = query[counter.call.start : counter.argument.start], query[counter.argument.stop : counter.call.stop]
    return f"(0 * sum without ({label_list(outcomes)}) ({before}{others}{after}))"
