"""Keeps what the clients of a situation got, and what IACE claimed meanwhile."""

from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from state.machine.event import Event
from testbed.audit.situations import RESTART_S, Situation
from testbed.simulated.queueing_servers import FAILURE_S


class Result(NamedTuple):
    """One request, as its client has noted it."""

    sent_s: float
    ended_s: float
    has_failed: bool


class Results:
    """The requests of all clients, in the order in which they ended."""

    def __init__(self, results: Iterable[Result] | np.ndarray) -> None:
        table = np.array(results if isinstance(results, np.ndarray) else list(results), float)
        self.sent_s, self.ended_s, self.has_failed = table[np.argsort(table[:, 1], kind="stable")].T.copy()
        self._failed_before = np.append(0.0, np.cumsum(self.has_failed))

    @property
    def took_s(self) -> np.ndarray:
        """For how long each client has waited."""
        return self.ended_s - self.sent_s

    def between(self, from_s: float, until_s: float) -> Results:
        """The requests that ended in a period."""
        part = slice(*np.searchsorted(self.ended_s, [from_s, until_s]))
        return Results(np.column_stack([self.sent_s[part], self.ended_s[part], self.has_failed[part]]))

    def ended(self, from_s, until_s):
        """The failed and all requests that ended in each of these periods."""
        first, end = np.searchsorted(self.ended_s, [from_s, until_s], side="right")
        return self._failed_before[end] - self._failed_before[first], end - first

    def given_up(self, from_s: float, until_s: float, patience_s: float) -> int:
        """How many clients have lost their patience in a period."""
        is_given_up = self.took_s > 0.99 * patience_s
        return int(np.count_nonzero(is_given_up & (self.ended_s > from_s) & (self.ended_s <= until_s)))

    def waiting(self, at_s: float, longer_than_s: float) -> int:
        """How many requests have waited for so long at a time."""
        return int(np.count_nonzero((self.sent_s < at_s - longer_than_s) & (self.ended_s > at_s)))

    def cost_s(self, from_s: float = 0.0, until_s: float = np.inf) -> float:
        """The mean wait of the requests that were sent in a period; a failed one counts as `FAILURE_S` more."""
        costs_s = self.took_s + FAILURE_S * self.has_failed
        return float(costs_s[(self.sent_s >= from_s) & (self.sent_s < until_s)].mean())


class Claim(NamedTuple):
    """What the status says about a service at one tick.

    Attributes:
        slow_ratio: as in JSON. Texts state it only if it is a share of requests, and not `is_share_of_time`.
        slow_above_s: None unless a duration defines "slow".
        slow_by_log: the share of the requests that a log shows to be far slower than at other servers.
        response_ms, response_window_s, usual_ms: its response time, the time which that covers, and the usual one.
    """

    at_s: float
    error_ratio: float | None
    window_s: float
    admits_blind_spot: bool
    is_healthy: bool
    has_nothing_to_do: bool
    problem: str | None
    slow_ratio: float | None = None
    slow_above_s: float | None = None
    is_share_of_time: bool = False
    slow_by_log: float | None = None
    response_ms: float | None = None
    response_window_s: float | None = None
    usual_ms: float | None = None
    has_new_normal: bool = False


def claim_of(at_s: float, service: Mapping[str, Any], state: Mapping[str, Any]) -> Claim:
    """The claim in the answers of /api/services and /api/control/state."""
    account = service.get("account") or {}
    requests = account.get("good", 0) + account.get("bad", 0)
    slow_requests = service.get("slow_requests")
    return Claim(
        at_s,
        service["error_ratio"],
        account.get("window_s", 15.0),
        admits_blind_spot=bool(account.get("blind_spot")),
        is_healthy=service["service"] in state["healthy_services"],
        has_nothing_to_do=all(step.startswith("Nothing") for step in service["steps"]),
        problem=service["problem"],
        slow_ratio=service["slow_ratio"],
        is_share_of_time=service.get("slow_share_of") == "the time",
        slow_by_log=slow_requests / requests if slow_requests and requests else None,
        response_ms=service.get("response_ms"),
        response_window_s=service.get("response_window_s"),
        usual_ms=service.get("usual_ms"),
        has_new_normal=bool(service.get("new_normal")),
    )


@dataclass
class Record:
    """All that is known of a situation after its end; times count from its start.

    Attributes:
        events: those of the journal about its servers, which have their short names.
        resolved_s: the times of messages that a problem is resolved.
        results, unaided: what clients got with IACE, and without it.
        chance_s: the standard deviation of the cost between runs without IACE; 0 if it was not needed.
        withheld_s: the longest time for which IACE has kept most requests from each server.
        undone: the changes of people that IACE has undone.
        restarts_s: the times at which a new process of IACE has begun.
        slow_on_purpose_s: the times of the claims at which slow requests are a crawler's, or have been accepted.
    """

    situation: Situation
    claims: list[Claim] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    resolved_s: list[float] = field(default_factory=list)
    results: Results = field(init=False)
    unaided: Results = field(init=False)
    chance_s: float = 0.0
    withheld_s: Mapping[str, float] = field(default_factory=dict)
    undone: Iterable[str] = ()
    restarts_s: Iterable[float] = ()
    slow_on_purpose_s: Container[float] = ()

    def __post_init__(self) -> None:
        """Add the restart that the situation plans."""
        if self.situation.restarts_iace:
            self.restarts_s = [RESTART_S + self.situation.down_s]
