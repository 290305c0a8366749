"""Tells a counter that has had no events from one whose program is down.

Most libraries publish the counter for a status only after its first event, and again only after the first one since a
restart. Such a counter is 0 if something proves that its program runs.
"""

import re
from collections.abc import Callable, Container
from dataclasses import replace

from controller.readers.prometheus.promql import TARGET, Selector, label_list
from controller.readers.prometheus.query_parts import Counter, QueryParts

PAST = "1d"  # for which a selector's earlier series say which job it belongs to
# Without such a label, a selector has the other events of the same program. Without any other, it may have another's.
_OUTCOME_LABEL = re.compile(
    r"(.*[_.])?(code|status|result|outcome|err|error|exception|reason|level)([_.](type|class))?"
)


def without_events(
    query: str, parts: QueryParts, missing: Container[Selector], is_up: Callable[[Selector], bool]
) -> str:
    """The query with 0 for each `missing` counter, where its program counts other outcomes, or else if that `is_up`."""
    for counter in sorted(parts.counters, key=lambda counter: counter.call.start, reverse=True):
        if counter.selector not in missing:
            continue
        if zero := _zero_by_other_outcomes(query, counter) or ("vector(0)" if is_up(counter.selector) else ""):
            query = f"{query[: counter.call.start]}{zero}{query[counter.call.stop :]}"
    return query


def target_query(selector: Selector, *, may_be_new: bool) -> str:
    """A query that gives 1 while a target of this selector is up. Unless it `may_be_new`, it must have had series."""
    matchers = tuple(matcher for matcher in selector.matchers if matcher.label in TARGET)
    up = Selector("up", matchers)
    return f"max({up})" if matchers and may_be_new else f"max({up} and on (job) last_over_time({selector}[{PAST}]))"


def _zero_by_other_outcomes(query: str, counter: Counter) -> str:
    selector = counter.selector
    outcomes = sorted(filter(_OUTCOME_LABEL.fullmatch, selector.labels))
    if not outcomes or not selector.name:
        return ""
    others = replace(
        selector, matchers=tuple(matcher for matcher in selector.matchers if matcher.label not in outcomes)
    )
    before, after = query[counter.call.start : counter.argument.start], query[counter.argument.stop : counter.call.stop]
    return f"(0 * sum without ({label_list(outcomes)}) ({before}{others}{after}))"
