"""Decides whether the conditions of a service page. There is one rule: its users have accumulated enough harm.

The rules that find conditions give each the alert of a warning, and may name a more exact one for a page. Why IACE has
not ended the harm is in their words, and decides nothing here.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from metrics.kpi import ERROR_RATIO, kpi_alert
from metrics.observation import ServiceId
from state.governor_inputs import NodeView
from state.problems.controller_conditions import STORM
from state.problems.harm import Harm, HarmRate, accumulated, with_failures
from state.problems.problem import Condition, SubjectKind, Wait
from state.problems.service_conditions import ServiceConditions
from state.problems.tracker import Problems


def added_harms(
    problems: Problems, rates: Mapping[ServiceId, HarmRate], view: NodeView, now_s: float, passed_s: float
) -> dict[ServiceId, Harm]:
    """Return the harms after a tick. One is kept while it counts towards a page, or that page is open."""
    if not rates and not problems.harms:
        return {}
    pages = problems.pages()
    harms = {}
    for name in dict.fromkeys((*problems.harms, *rates)):
        key = SubjectKind.SERVICE.key(name)
        earlier = problems.harms.get(name)
        # The time before its first sign was without harm.
        harm = accumulated(
            earlier or Harm(now_s, now_s),
            rates.get(name),
            now_s,
            passed_s if earlier else 0.0,
            is_paged=key in pages,
            waits=problems.waits,
        )
        if name in rates or harm.sum_s or key in pages:
            harms[name] = with_failures(harm, view, name, now_s, passed_s)
    return harms


def with_pages(conditions: Sequence[Condition], services: ServiceConditions, problems: Problems) -> list[Condition]:
    """Return the conditions of a tick, with a page for each service that is harmed now and has had enough of it."""
    rates = {name: rate for name, rate in services.harm_rates.items() if name in problems.harms}
    due = {name for name in rates if _has_had_enough(problems.harms[name], problems.waits.wait_s)}
    imminent = {name for name, rate in rates.items() if rate.is_great}
    shown = []
    pages: list[Condition] = []
    for condition in conditions:
        may_page = bool(condition.page_as) or condition.kind is SubjectKind.SERVICE
        due_names = sorted(due.intersection(condition.services)) if may_page else []
        is_imminent = bool(condition.page_as) and not imminent.isdisjoint(condition.services)
        is_still_listed = condition.kind is SubjectKind.SERVER and "is_group" not in condition.figures  # as a bad one
        if is_still_listed or not (due_names or is_imminent):
            shown.append(condition)
        if due_names:
            # The last condition of a subject is the one that is reported.
            page = _page(condition, due_names, services, problems.harms)
            (shown if page.wait is Wait.NEVER else pages).append(page)
        elif is_imminent:
            shown.append(replace(condition, alert=condition.page_as, wait=_unless_only_shown(condition, Wait.HARM)))
    explained = {name for page in pages for name in page.services}
    others = filter(None, map(services.of_harm, sorted(due - explained)))
    pages += [_page(condition, [condition.service], services, problems.harms) for condition in others]
    return [*shown, *pages]


def without_needless_storm(conditions: Iterable[Condition], problems: Problems) -> list[Condition]:
    """Return the conditions of the controller. A new storm is only shown if the page for its services says more."""
    harmed = {name for name, harm in problems.harms.items() if harm.quiet_s is None}
    result = []
    for condition in conditions:
        problem = problems.by_key.get(condition.key)
        is_new_storm = condition.alert == STORM and (problem is None or not problem.opened_as)
        # Without bad servers it only cools down, as after an outage, unless a person must end it.
        is_needless = harmed.issuperset(condition.services) if condition.services else condition.comes_and_goes
        result.append(replace(condition, wait=Wait.NEVER) if is_new_storm and is_needless else condition)
    return result


def alert_of(condition: Condition, rate: HarmRate | None, paged: Collection[ServiceId]) -> str:
    """Return the alert that the status shows for the condition of a service; `paged` are those with an open page."""
    if rate is not None and condition.service in paged:
        return _page_alert(condition, rate)
    return condition.page_as if condition.page_as and rate and rate.is_great else condition.alert


def _has_had_enough(harm: Harm, wait_s: float) -> bool:
    return harm.is_paged or harm.sum_s >= wait_s


def _page_alert(condition: Condition, rate: HarmRate) -> str:
    return condition.page_as or kpi_alert(rate.kpi or ERROR_RATIO, "Critical")


def _unless_only_shown(condition: Condition, wait: Wait) -> Wait:
    return Wait.NEVER if condition.wait is Wait.NEVER else wait


def _page(
    condition: Condition, names: Sequence[ServiceId], services: ServiceConditions, harms: Mapping[ServiceId, Harm]
) -> Condition:
    """A condition as the page for these services."""
    news = list(condition.news)
    for name in names:
        news += [f"{name} {services.harm_rates[name].kpi}", f"{name} from {harms[name].wave_s:.0f}"]
    return replace(
        condition,
        alert=_page_alert(condition, services.harm_rates[names[0]]),
        wait=_unless_only_shown(condition, Wait.NONE),
        is_only_slow=False,
        harms_users=True,
        concerns=tuple(names),
        news=tuple(news),
        pause_s=max(harms[name].longest_pause_s for name in names),
    )
