"""Finds the untrue claims of a day: by the audit's checks, and about stages, durations and spared requests.

Each kind counts once in a *chapter*, which lasts from the beginning of one episode to that of the next.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from state.machine.event import Event, EventKind
from testbed.audit import situations
from testbed.audit.checks import WRONG_TIMES, Rule, untrue_claims
from testbed.audit.record import Record, Results
from testbed.audit.slowness import untrue_claims_of_speed
from testbed.scoreboard.days.counts import FULL_SHARE, Finding, Users, is_slow_on_purpose
from testbed.scoreboard.days.lives import AFTERMATH_S, Episode, Kind, Verb, clock
from testbed.scoreboard.days.record import POLL_S, DayRecord, Poll, Shown, StatedSpared, Truth
from testbed.scoreboard.days.runs import simulated_s
from testbed.simulated.queueing_servers import HEALTHY

MARGIN_S = 600.0  # of requests around a chapter, which its checks may need
SWITCH_S = 60.0  # after a switch of colours, in which the clients' records mix two backends
SINCE_TOLERANCE_S = 60.0
END_TOLERANCE_S = 300.0
RESPONSE_WINDOW_S = 120.0
SPARED_TOLERANCE = 1 / 3
SPARED_MIN = 20  # smaller numbers and differences are chance

_TIME = attrgetter("at_s")
_VERDICTS = (EventKind.ISOLATION_INTENDED, EventKind.ISOLATION_JUDGED)


class Spared(NamedTuple):
    """The bad requests that IACE claims to have avoided in a trouble, and those by the run without it.

    `least` counts failed and clearly slow requests. `most` takes the meaning of "slow" that suits IACE best, and
    `failed` counts no slow ones.
    """

    stated: StatedSpared
    least: int
    most: int
    failed: int

    @property
    def matters(self) -> bool:
        """Whether IACE has avoided some requests, or guesses so."""
        return max(self.stated.guess, self.least) >= SPARED_MIN

    @property
    def is_close(self) -> bool:
        """Whether the guess is within a third of the truth."""
        return (1.0 - SPARED_TOLERANCE) * self.least <= self.stated.guess <= (1.0 + SPARED_TOLERANCE) * self.most

    @property
    def is_untrue(self) -> bool:
        """Whether the truth is far below the stated range, or far above it."""
        stated = self.stated
        is_too_high = _is_far_more(stated.least, self.most) or _is_far_more(stated.least_failed, self.failed)
        return is_too_high or _is_far_more(self.least, stated.most)

    def __str__(self) -> str:
        stated = self.stated
        claim = f"{stated.least:.0f} to {stated.most:.0f} spared requests ({stated.least_failed:.0f} failed ones)"
        truth = f"{self.least} to {self.most} ({self.failed} failed ones)"
        return f"IACE claims {claim} and guesses {stated.guess:.0f}, and {truth} are true"


def _is_far_more(requests: float, other: float) -> bool:
    return requests > WRONG_TIMES * max(other, 0) + SPARED_MIN


def spared_in(trouble: Episode, stated: StatedSpared, users: Users, unaided: Results) -> Spared:
    """Compare a claim with the bad requests that only the run without IACE has."""

    def bad_requests(results: Results, slow_s: float) -> int:
        part = results.between(trouble.from_s, trouble.until_s + AFTERMATH_S)
        return int(np.count_nonzero((part.has_failed > 0) | (part.took_s > slow_s)))

    usual = users.usual
    limits_s = (usual.clearly_slow_s, usual.longest_s, 2.0 * usual.median_s, np.inf)
    avoided = [bad_requests(unaided, slow_s) - bad_requests(users.results, slow_s) for slow_s in limits_s]
    return Spared(stated, least=avoided[0], most=max(avoided), failed=avoided[-1])


def untrue_in(day: DayRecord, users: Users, unaided: Results, starts_s: Sequence[float]) -> list[Finding]:
    """The untrue claims, apart from those about spared requests. IACE has started at `starts_s`."""
    life = day.life
    borders_s = sorted({0.0, *(episode.from_s for episode in life.episodes), life.service.settled_s})
    findings = [*untrue_stages(day.polls), *untrue_returns(day), *untrue_durations(day, users)]
    findings += untrue_response_times(day)
    findings += untrue_new_normals(day)
    for from_s, until_s in pairwise(borders_s):
        record = _audit_record(day, from_s, until_s)
        record.restarts_s = starts_s
        record.results = users.results.between(from_s - MARGIN_S, until_s + MARGIN_S)
        record.unaided = unaided.between(from_s - MARGIN_S, until_s + MARGIN_S)
        violations = (*untrue_claims(record), *untrue_claims_of_speed(record, users.usual))
        findings += [Finding(violation.at_s, violation.rule, violation.text) for violation in violations]
    first = {}
    for finding in sorted(findings):
        first.setdefault((bisect_right(borders_s, finding.at_s), finding.rule), finding)
    return list(first.values())


def untrue_stages(polls: Sequence[Poll]) -> Iterator[Finding]:
    """The stages that the balancer contradicts at two polls in a row; a single one may meet a step on its way."""
    for earlier, poll in pairwise(polls):
        for name, display in poll.shown.items():
            if earlier.shown.get(name) != display or name not in poll.truth:
                continue
            if _contradicts(poll.truth[name], display) and _contradicts(earlier.truth[name], display):
                truth = f"has {poll.truth[name].share:.0%} of its weight" if poll.truth[name].is_up else "is down"
                yield Finding(poll.at_s, Rule.STAGE, f"{name} {truth}, and IACE said {display.status}, {display.stage}")


def untrue_returns(day: DayRecord) -> Iterator[Finding]:
    """The events by which a server that is down is back in service, or earns more requests."""
    for entry in day.entries:
        claims_service = entry.kind == EventKind.PROBATION_ADVANCED or "is back in service" in entry.text
        if claims_service and entry.truth is not None and not entry.truth.is_up:
            earlier = _truths(day, entry.server, entry.at_s - 2 * POLL_S, entry.at_s)
            if not any(truth.is_up for truth in earlier):
                yield Finding(entry.at_s, Rule.STAGE, f"{entry.server} is down, and IACE said: {entry.text}")


def untrue_durations(day: DayRecord, users: Users) -> Iterator[Finding]:
    """The drains with a wrong beginning, and the problems that are said to have lasted well beyond their trouble."""
    for earlier, poll in pairwise(day.polls):
        for name, display in poll.shown.items():
            is_new = display.stage == "drained" and display != earlier.shown.get(name)
            if is_new and display.since_s is not None and not _is_true_beginning(day, name, display.since_s, poll.at_s):
                yield Finding(poll.at_s, Rule.DURATION, f"{name} was not drained since {clock(display.since_s)}")
    for message in day.messages:
        if message.fields["status"] != "resolved" or len(message.services) > 1:
            continue
        since_s = simulated_s(message.fields["since"])
        until_s = simulated_s(message.fields["until"])
        from_s = until_s - END_TOLERANCE_S
        polls = _polls(day, from_s, until_s)
        # A crawler is routine, but it raises the response time that the message states.
        causes = [episode for episode in day.life.episodes if episode.kind.is_trouble or episode.kind is Kind.CRAWLER]
        has_trouble = any(trouble.from_s <= until_s and trouble.until_s >= from_s for trouble in causes)
        are_all_in = all(truth.is_up and truth.share >= FULL_SHARE for poll in polls for truth in poll.truth.values())
        if since_s < from_s and not has_trouble and are_all_in and users.are_fine(from_s, until_s):
            text = f"all was well from {clock(from_s)}, and IACE said: {message.text.splitlines()[0]}"
            yield Finding(message.at_s, Rule.DURATION, text)


def untrue_response_times(day: DayRecord) -> Iterator[Finding]:
    """The response times in findings that are far from all that the server had around that time."""
    for entry in day.entries:
        stated = re.search(r"response time (\d+) ms", entry.text)
        if stated is None or entry.kind != EventKind.GRAVITY_WELL_CONFIRMED or entry.truth is None:
            continue
        truths = _truths(day, entry.server, entry.at_s - RESPONSE_WINDOW_S, entry.at_s)
        truths += [entry.truth, *_truths(day, entry.server, entry.at_s + 1.0, entry.at_s + 2 * POLL_S)]
        means_ms = [
            1000.0 * (after.took_s - before.took_s) / (after.answers - before.answers)
            for before, after in pairwise(truths)
            if after.answers > before.answers
        ]
        if means_ms and not min(means_ms) / WRONG_TIMES <= int(stated[1]) <= WRONG_TIMES * max(means_ms):
            text = f"{entry.server} took {min(means_ms):.0f} to {max(means_ms):.0f} ms, and IACE said: {entry.text}"
            yield Finding(entry.at_s, Rule.RESPONSE_TIME, text)


def untrue_new_normals(day: DayRecord) -> Iterator[Finding]:
    """The statuses that still call a slow release the new normal, well after its rollback."""
    rollbacks = [episode for episode in day.life.episodes if episode.kind is Kind.ROLLBACK]
    for rollback in rollbacks:
        for poll in _polls(day, rollback.until_s + END_TOLERANCE_S, rollback.until_s + AFTERMATH_S):
            if poll.claim is not None and poll.claim.has_new_normal:
                text = f"the release was rolled back at {clock(rollback.until_s)}, and IACE still called it normal"
                yield Finding(poll.at_s, Rule.NEW_NORMAL, text)


def _contradicts(truth: Truth, display: Shown) -> bool:
    if not truth.is_up:
        return display.status == "healthy"
    fits = {"serving": truth.share >= FULL_SHARE, "reduced": 0.0 < truth.share < 1.0, "drained": truth.share == 0.0}
    return not fits.get(display.stage, True)


def _is_true_beginning(day: DayRecord, name: str, since_s: float, now_s: float) -> bool:
    """Whether the server has lacked requests since then, and was not drained long before."""
    before = _truths(day, name, since_s - SINCE_TOLERANCE_S, since_s)
    after = _truths(day, name, since_s + SINCE_TOLERANCE_S, now_s)
    has_served_since = any(min(first.share, second.share) >= FULL_SHARE for first, second in pairwise(after))
    # A short probation can lie between two polls.
    has_event = any(entry.server == name and abs(entry.at_s - since_s) <= SINCE_TOLERANCE_S for entry in day.entries)
    return not has_served_since and (has_event or any(truth.share > 0.0 for truth in before))


def _audit_record(day: DayRecord, from_s: float, until_s: float) -> Record:
    """The claims and verdicts of a chapter, as the audit has them."""
    life = day.life
    recoveries = tuple(
        situations.Change(situations.Kind.FAULT, (step.server,), from_s, step.at_s)
        for step in life.steps
        if from_s <= step.at_s < until_s and (step.fault == HEALTHY or step.fault.is_down)
    )
    record = Record(situations.Situation(situations.Setup.HAPROXY, life.service, recoveries))
    accepted_s = day.accepted_s
    switches_s = [step.at_s for step in life.steps if step.verb is Verb.SWITCH]
    for claim in (*(poll.claim for poll in day.polls if poll.claim), *day.resolutions):
        if from_s <= claim.at_s < until_s and not any(0.0 <= claim.at_s - at_s < SWITCH_S for at_s in switches_s):
            record.claims.append(claim)
    record.slow_on_purpose_s = {
        claim.at_s for claim in record.claims if is_slow_on_purpose(life, claim.at_s, accepted_s)
    }
    record.resolved_s = [claim.at_s for claim in day.resolutions]
    for entry in day.entries:
        is_earlier_verdict = entry.kind == EventKind.ISOLATION_JUDGED and entry.at_s < from_s
        if entry.kind in _VERDICTS and entry.at_s < until_s and not is_earlier_verdict:
            record.events.append(Event(EventKind(entry.kind), entry.at_s, entry.data))
    return record


def _polls(day: DayRecord, from_s: float, until_s: float) -> Sequence[Poll]:
    return day.polls[bisect_left(day.polls, from_s, key=_TIME) : bisect_right(day.polls, until_s, key=_TIME)]


def _truths(day: DayRecord, name: str, from_s: float, until_s: float) -> list[Truth]:
    return [poll.truth[name] for poll in _polls(day, from_s, until_s) if name in poll.truth]
