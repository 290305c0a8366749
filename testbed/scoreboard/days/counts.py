"""Counts what a person would: stranded servers, needless pages, missed harm and blind time.

The clients' records and the simulation decide what was true. benchmarks/README.md states these rules for users.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from testbed.audit.checks import HEALTHY_MAX, exceeds
from testbed.audit.record import Results
from testbed.audit.slowness import SLOW_MAX, Usual
from testbed.scoreboard.days.lives import Kind, Life, Setup
from testbed.scoreboard.days.record import POLL_S, Poll, Sent

STRANDED_S = 900.0
FULL_SHARE = 0.95  # weights are rounded
MISSED_S = 300.0
UNPAGED_S = 120.0  # of great harm by failures. Slowness, which IACE must first tell from a queue, has `MISSED_S`
FAILED_CRITICAL = 0.1  # IACE's default limits
SLOW_CRITICAL = 0.5
HARM_WINDOW_S = 60.0
PAGE_LAG_S = 120.0  # by which a page may follow its reason
TRAFFIC_POLLS = 2  # a server has traffic if it has given `TRAFFIC_MIN` answers before each of so many polls
TRAFFIC_MIN = 5


class Finding(NamedTuple):
    """Something that counts against IACE; `rule` is the name of its count, or of the kind of untrue claim."""

    at_s: float
    rule: str
    text: str


class Users:
    """What the users of a service got."""

    def __init__(self, results: Results, usual: Usual) -> None:
        self.results = results
        self.usual = usual
        is_slow = (results.took_s > usual.clearly_slow_s) & (results.has_failed == 0)
        self._slow_before = np.append(0, np.cumsum(is_slow))

    def shares(self, until_s: Floats | float) -> tuple[Floats, Floats]:
        """The shares of failed and of clearly slow requests in the minute before each of these times."""
        period = (until_s - HARM_WINDOW_S, until_s)
        failed, requests = self.results.ended(*period)
        first, end = np.searchsorted(self.results.ended_s, period, side="right")
        slow = self._slow_before[end] - self._slow_before[first]
        return failed / np.maximum(requests, 1), slow / np.maximum(requests, 1)

    def are_harmed(self, at_s: float) -> bool:
        """Whether the last minute was beyond IACE's default limits by more than the audit's tolerance."""
        failed, slow = self.shares(at_s)
        return bool(exceeds(failed, HEALTHY_MAX) or exceeds(slow, SLOW_MAX))

    def are_fine(self, from_s: float, until_s: float) -> bool:
        """Whether each minute that ends in this time was within those limits."""
        failed, slow = self.shares(np.arange(from_s, until_s + 1.0))
        return bool(failed.max() <= HEALTHY_MAX and slow.max() <= SLOW_MAX)


def stranded(polls: Sequence[Poll]) -> Iterator[Finding]:
    """The servers that have been healthy for 15 minutes without their full share; each counts once until it returns."""
    for name in sorted({name for poll in polls for name in poll.truth}):
        history = [(poll.at_s, poll.truth[name]) for poll in polls if name in poll.truth]
        healthy_since_s = None
        is_counted = False
        for (_, earlier), (at_s, truth) in pairwise(history):
            # A rewritten file ends a drain for a moment, which is no return.
            has_returned = min(earlier.share, truth.share) >= FULL_SHARE
            if has_returned:
                is_counted = False
            if has_returned or not truth.is_healthy or not truth.is_up:
                healthy_since_s = None
            elif healthy_since_s is None:
                healthy_since_s = at_s
            elif at_s - healthy_since_s >= STRANDED_S and truth.share < FULL_SHARE and not is_counted:
                is_counted = True
                yield Finding(at_s, "stranded", f"{name} has {truth.share:.0%} of its weight, although it is healthy")


def is_slow_on_purpose(life: Life, at_s: float, accepted_s: Sequence[float]) -> bool:
    """Whether the slow requests of the last minute were a crawler's, or had been accepted at one of these times."""
    episode = life.episode_at(at_s)
    if episode is None or at_s > episode.until_s + HARM_WINDOW_S:
        return False
    return episode.kind is Kind.CRAWLER or any(episode.from_s <= time_s <= at_s for time_s in accepted_s)


def missed(
    life: Life, polls: Sequence[Poll], users: Users, messages: Sequence[Sent], accepted_s: Sequence[float] = ()
) -> Iterator[Finding]:
    """Harm that has not reached a person; an episode counts once.

    Clear harm needs a problem in the status and a message that is not resolved, and great harm needs such a page.
    """

    def has_problem(poll: Poll) -> bool:
        return poll.claim is not None and bool(poll.claim.problem)

    def is_unnoticed(poll: Poll) -> bool:
        return users.are_harmed(poll.at_s) and not (has_problem(poll) and _unresolved(messages, poll.at_s))

    def lacks_page(poll: Poll) -> bool:
        return "critical" not in _unresolved(messages, poll.at_s)

    def fails_unpaged(poll: Poll) -> bool:
        return exceeds(users.shares(poll.at_s)[0], FAILED_CRITICAL) and lacks_page(poll)

    def is_slow_unpaged(poll: Poll) -> bool:
        return exceeds(users.shares(poll.at_s)[1], SLOW_CRITICAL) and lacks_page(poll)

    def counts(poll: Poll) -> bool:
        # In TCP mode, nothing may show that queries fail. A bad server that IACE has found must reach a person.
        is_visible = life.setup is not Setup.TCP or has_problem(poll)
        return is_visible and not is_slow_on_purpose(life, poll.at_s, accepted_s)

    rules: tuple[tuple[str, Callable[[Poll], bool], float], ...] = (
        ("no problem or no message", is_unnoticed, MISSED_S),
        ("no page", fails_unpaged, UNPAGED_S),
        ("no page", is_slow_unpaged, MISSED_S),
    )
    counted_episodes = set()
    for lacking, applies, limit_s in rules:
        for is_missed, stretch in groupby(polls, lambda poll, applies=applies: bool(applies(poll) and counts(poll))):
            times_s = [poll.at_s for poll in stretch]
            lasted_s = times_s[-1] - times_s[0]
            episode = life.episode_at(times_s[0]) or times_s[0]
            # The window shows harm for up to a minute after its end, and the polls cut a little off both ends.
            if is_missed and lasted_s >= limit_s + HARM_WINDOW_S - 2 * POLL_S and episode not in counted_episodes:
                counted_episodes.add(episode)
                failed, slow = users.shares(times_s[0] + limit_s)
                harm = f"{failed:.0%} failed and {slow:.0%} took over {users.usual.clearly_slow_s:.2f} s"
                yield Finding(times_s[0], "missed", f"{lacking} for {lasted_s / 60:.0f} min, while {harm}")


def _unresolved(messages: Sequence[Sent], at_s: float) -> set[str]:
    """The severities of the messages about a service that have had no end by this time."""
    severities = {}
    for message in messages:
        alert = message.fields.get("alert", "")
        if message.at_s > at_s:
            break
        if message.fields["status"] == "resolved":
            for ended in ("", alert, *message.further_ends):  # a summary has no alert, and no end of its own
                severities.pop(ended, None)
        elif message.fields["status"] in ("problem", "summary"):
            severities[alert] = message.fields["severity"]
    return set(severities.values())


def without_advice(message: Sent) -> Sent:
    """The message with only the services that it is about. Its advice may name others that fail at the same time."""
    statement = message.text.partition("\nTo do: ")[0]
    return message._replace(services=message.services.intersection(re.findall(r"\w+", f"{message.fields} {statement}")))


def justifies_page(life: Life, users: Users, at_s: float) -> bool:
    """Whether a service has just had trouble, which may need a person, or its users were not fine."""
    has_trouble = any(trouble.from_s <= at_s <= trouble.until_s + PAGE_LAG_S for trouble in life.troubles)
    episode = life.episode_at(at_s)
    if episode is not None and episode.kind is Kind.CRAWLER:  # its own requests are the only slow ones
        return bool(users.shares(at_s)[0] > HEALTHY_MAX)
    return has_trouble or not users.are_fine(at_s - PAGE_LAG_S + HARM_WINDOW_S, at_s)


def needless_pages(messages: Sequence[Sent], justified_s: Mapping[str, Sequence[float]]) -> Iterator[Sent]:
    """The pages that no service in them justifies; `justified_s` has the times of the other pages, by service.

    A page that names no service is about IACE or the balancer, and these never need a person here.
    """
    for message in messages:
        if message.is_page and not any(message.at_s in justified_s[name] for name in message.services):
            yield message


def coverage(polls: Sequence[Poll]) -> Iterator[tuple[float, bool]]:
    """For each server with traffic at each poll: the time, and whether IACE has no data of it."""
    for number in range(TRAFFIC_POLLS, len(polls)):
        poll = polls[number]
        for name, truth in poll.truth.items():
            if truth.is_up and truth.share > 0.0 and _has_traffic(name, polls[number - TRAFFIC_POLLS : number + 1]):
                yield poll.at_s, name not in poll.shown or poll.shown[name].status == "unseen"


def _has_traffic(name: str, polls: Sequence[Poll]) -> bool:
    if name not in polls[0].truth:
        return False
    answers = [poll.truth[name].answers for poll in polls]
    return all(after - before >= TRAFFIC_MIN for before, after in pairwise(answers))
