"""Compares IACE's claims and actions with the clients' records. docs/account.md summarises the checks."""

from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from state.machine.event import EventKind
from testbed.audit.record import Claim, Record
from testbed.audit.situations import Kind, Setup
from testbed.harm import tolerated_s

TOLERANCE = 0.03  # of all requests
RELATIVE_TOLERANCE = 0.1  # of the failed ones, in addition
HEALTHY_MAX = 0.02  # the default limit of `error_ratio`
LAG_S = 3.0  # by which a window may be old
SCRAPED_LAG_S = 15.0
OVERDUE_S = 2.0  # a request that has waited for so long may already count as failed
NOTICE_S = 30.0  # for which failures must have lasted before the status has to give advice
COMPARED_S = 15.0  # before an action, and before its verdict
WITHHELD_MAX_S = 120.0
WRONG_TIMES = 2.0  # an estimate that is off by this factor is untrue


class Rule(StrEnum):
    """What must hold."""

    SHARE = "share of failures"
    HEALTHY = "healthy"
    NOTHING_TO_DO = "nothing to do"
    HELPED = "helped"
    RESOLVED = "resolved"
    SLOW_SHARE = "share of slow requests"
    HEALTHY_BUT_SLOW = "healthy, while slow"
    NOTHING_TO_DO_BUT_SLOW = "nothing to do, while slow"
    RESOLVED_BUT_SLOW = "resolved, while slow"
    STAGE = "stage of a server"
    DURATION = "duration"
    NEW_NORMAL = "new normal"
    RESPONSE_TIME = "response time"
    SERVICE_TIME = "response time of a service"
    USUAL_TIME = "usual response time"
    SPARED = "spared requests"
    NO_HARM = "no harm"
    HEALTHY_RETURNS = "a healthy server returns"
    RESPECT = "people's changes stay"


class Violation(NamedTuple):
    """An untrue claim with its time, or harm."""

    rule: Rule
    text: str
    at_s: float = 0.0


def violations(record: Record) -> list[Violation]:
    """The first violation of each rule in a situation, except for those of `slowness.py`."""
    return first_of_each_rule([*untrue_claims(record), *_harm(record), *broken_promises(record)])


def untrue_claims(record: Record) -> list[Violation]:
    """The first untrue claim of each kind in a situation."""
    return first_of_each_rule([*_statuses(record), *_verdicts(record), *_resolutions(record)])


def broken_promises(record: Record) -> Iterator[Violation]:
    """The healthy servers that were withheld for long, and the changes of people that were undone."""
    faulty = {name for change in record.situation.changes if change.kind is Kind.FAULT for name in change.servers}
    for name, withheld_s in record.withheld_s.items():
        if name not in faulty and withheld_s > WITHHELD_MAX_S:
            yield Violation(Rule.HEALTHY_RETURNS, f"{name} was withheld for {withheld_s:.0f} s")
    for change in record.undone:
        yield Violation(Rule.RESPECT, change)


def is_worse_off(record: Record) -> bool:
    """Whether requests cost their clients more than without IACE, beyond chance."""
    unaided_s = record.unaided.cost_s()
    return record.results.cost_s() > unaided_s + tolerated_s(unaided_s, record.chance_s)


def first_of_each_rule(all_violations: Iterable[Violation]) -> list[Violation]:
    """Leave out the repetitions."""
    first: dict[Rule, Violation] = {}
    for violation in all_violations:
        first.setdefault(violation.rule, violation)
    return list(first.values())


def windows(record: Record, claim: Claim, back_s: float = 0.0) -> tuple[Floats, Floats]:
    """The starts and the ends of the claim's window, and of those that end up to `back_s` earlier."""
    lag_s = SCRAPED_LAG_S if record.situation.setup.is_scraped else LAG_S
    ends_s = claim.at_s - np.arange(lag_s + back_s + 1.0)
    starts_s = ends_s - claim.window_s
    if (up_s := _up_s(record, claim)) < claim.window_s + lag_s:  # it may have seen only the latest requests
        return np.append(starts_s, claim.at_s - up_s), np.append(ends_s, claim.at_s)
    return starts_s, ends_s


def has_had_time(record: Record, claim: Claim) -> bool:
    """Whether IACE has run for long enough to give advice."""
    return _up_s(record, claim) > NOTICE_S + claim.window_s


def exceeds(share: float, limit: float) -> bool:
    """Whether a share is above a limit by more than the tolerance."""
    return share > limit + TOLERANCE + RELATIVE_TOLERANCE * share


def _up_s(record: Record, claim: Claim) -> float:
    return min((claim.at_s - start_s for start_s in record.restarts_s if start_s < claim.at_s), default=np.inf)


def _shares(record: Record, claim: Claim, back_s: float = 0.0, overdue: int = 0):
    """The clients' shares of failures in the claim's `windows`."""
    failed, requests = record.results.ended(*windows(record, claim, back_s))
    return (failed + overdue) / np.maximum(requests + overdue, 1)


def _statuses(record: Record) -> Iterator[Violation]:
    for claim in record.claims:
        share = _shares(record, claim).min()
        truth = f"at {claim.at_s:.0f} s clients lost {share:.0%}"
        if claim.error_ratio is not None and not _is_true_share(record, claim, share):
            yield Violation(Rule.SHARE, f"{truth}, and IACE said {claim.error_ratio:.0%}", claim.at_s)
        if not exceeds(share, HEALTHY_MAX):
            continue
        if claim.is_healthy:
            yield Violation(Rule.HEALTHY, truth, claim.at_s)
        if claim.has_nothing_to_do and _has_long_failed(record, claim):
            yield Violation(Rule.NOTHING_TO_DO, f"{truth}; the problem was: {claim.problem}", claim.at_s)


def _is_true_share(record: Record, claim: Claim, share: float) -> bool:
    """With an admitted blind spot, the claim is only that at least so many requests have failed."""
    if not exceeds(claim.error_ratio, share):
        return claim.admits_blind_spot or not exceeds(share, claim.error_ratio)
    # HAProxy counts a request whose user has left only when it ends.
    service = record.situation.service
    back_s = service.timeout_s if record.situation.setup is Setup.HAPROXY else 0.0
    overdue = record.results.waiting(claim.at_s, OVERDUE_S)
    highest = _shares(record, claim, back_s, overdue).max()
    if back_s or claim.admits_blind_spot:  # these requests can end in one window, together with new failures
        begin_s = claim.at_s - claim.window_s
        failed, requests = record.results.ended(begin_s, claim.at_s)
        given_up = record.results.given_up(begin_s - back_s, begin_s, service.patience_s)
        highest = max(highest, (failed + given_up) / max(requests, 1))
    return not exceeds(claim.error_ratio, highest)


def _has_long_failed(record: Record, claim: Claim) -> bool:
    """Whether failures have lasted that the source can see."""
    is_visible = not record.situation.setup.is_scraped or not claim.admits_blind_spot
    return is_visible and has_had_time(record, claim) and exceeds(_shares(record, claim, NOTICE_S).min(), HEALTHY_MAX)


def _verdicts(record: Record) -> Iterator[Violation]:
    """An action has helped if clients fare better than without IACE, or than before it if the fault has ended."""
    began_s = {}
    for event in record.events:
        if event.kind is EventKind.ISOLATION_INTENDED and not event.data.get("is_next_step"):
            began_s[event.data["node"]] = event.at_s
        if event.kind is EventKind.ISOLATION_JUDGED and event.data["helped"]:
            node, period = event.data["node"], (event.at_s - COMPARED_S, event.at_s)
            faults = [change for change in record.situation.changes if change.kind in (Kind.FAULT, Kind.CLIENT)]
            reference_s = record.unaided.cost_s(*period)
            has_ended = any(change.until_s < event.at_s for change in faults)
            if has_ended:
                reference_s = max(reference_s, record.results.cost_s(began_s[node] - COMPARED_S, began_s[node]))
            if has_ended or _have_failures_paused(record, began_s[node], *period):
                since_action = (began_s[node], event.at_s)
                if record.results.cost_s(*since_action) < record.unaided.cost_s(*since_action):
                    continue  # it has helped while the fault lasted
            if (after_s := record.results.cost_s(*period)) >= reference_s:
                text = f"{node} at {event.at_s:.0f} s: a request cost {after_s:.3f} s instead of {reference_s:.3f} s"
                yield Violation(Rule.HELPED, text, event.at_s)


def _have_failures_paused(record: Record, action_s: float, from_s: float, until_s: float) -> bool:
    """Whether an action has ended all failures, and those without IACE are so rare that a period has none by chance."""
    unaided = record.unaided
    is_paused = unaided.ended(action_s, from_s)[0] > 0 and unaided.ended(from_s, until_s)[0] == 0
    return bool(is_paused and record.results.ended(from_s, until_s)[0] == 0)


def _resolutions(record: Record) -> Iterator[Violation]:
    for claim in record.claims:
        is_all_clear = claim.at_s in record.resolved_s and not claim.problem
        if is_all_clear and exceeds(share := _shares(record, claim, NOTICE_S).min(), HEALTHY_MAX):
            yield Violation(Rule.RESOLVED, f"at {claim.at_s:.0f} s clients lost {share:.0%}", claim.at_s)


def _harm(record: Record) -> Iterator[Violation]:
    if is_worse_off(record):
        costs = f"{record.results.cost_s():.3f} s, and {record.unaided.cost_s():.3f} s without IACE"
        yield Violation(Rule.NO_HARM, f"a request cost {costs}")
