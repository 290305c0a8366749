"""Checks that a new version did the same work as the old one: the same routes, with the same kinds of answers.

Shares of all requests hide a small route that always fails, and say nothing about a route that got no request. Routes
are compared by `compare_counts`, as the daemon does it, with each version as one node.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from controller.fleet.request_labels import Answer
from controller.views.report.event_text import named
from metrics.fleet.evidence import compare_counts
from metrics.fleet.routes import ROUTE_WORSE_BY, worst_route
from metrics.kpi import ERROR_RATIO
from metrics.number_text import percent
from metrics.observation import Bools, Floats, RequestCounts, RouteCounts

DOUBT = 0.5  # of the excess that makes a version worse, from which on it does not pass
EXPECTED_MIN = 15.0  # requests that the new version should have had on a route, for their absence to be no chance
SERVED_SHARE = 0.1  # of these, which it must have had
PERIODS = 4  # of the time; a route that the old version serves in just one of them is no regular work
UNASSIGNED_SHARE = 0.5  # of the new version's answers, which may be 3xx and 4xx of unknown servers


@dataclass(frozen=True, slots=True, eq=False)
class Answers:
    """The answers that one metric has counted."""

    name: str
    routes: tuple[str, ...]  # a single "" if they are not known
    is_probe: Bools  # bool[R], the routes of health checks and scrapes
    counts: Floats  # float64[T, N, R, len(Answer)]; 0 without data
    unassigned: float = 0.0  # answers with 3xx or 4xx of unknown servers, which `counts` has as successes
    has_statuses: bool = True  # otherwise all answers but errors count as successes

    def title(self, measure: str) -> str:
        """The name of a measure, with that of the metric if it has one."""
        return f"{measure} ({self.name})" if self.name else measure


class Difference(NamedTuple):
    """A way in which the new version did other work."""

    name: str
    is_worse: bool  # otherwise it only prevents a pass
    reason: str  # as a sentence without full stop
    old: float | None = None  # share of the requests
    new: float | None = None
    requests_old: int | None = None
    requests_new: int | None = None


class _Shift(NamedTuple):
    """Answers that may take the place of others, and by how much their share may grow."""

    text: str
    answer: Answer
    among: tuple[Answer, ...]
    worse_by: float
    is_bad: bool


_SHIFTS = (
    _Shift("errors", Answer.ERROR, tuple(Answer), ROUTE_WORSE_BY, is_bad=True),
    # Clients cause most of the others, so these may differ more.
    _Shift("status 4xx", Answer.REJECTION, tuple(Answer), 2 * ROUTE_WORSE_BY, is_bad=True),
    _Shift("status 3xx", Answer.REDIRECT, tuple(Answer), 2 * ROUTE_WORSE_BY, is_bad=True),
    _Shift("pages in place of redirects", Answer.SUCCESS, (Answer.SUCCESS, Answer.REDIRECT), 0.9, is_bad=False),
)


def differences(answers: Answers, is_new: Bools) -> Iterator[Difference]:
    """How the work of the new servers differs, in the time in which both versions had requests of users."""
    requests = answers.counts[:, :, ~answers.is_probe].sum(axis=(2, 3))
    of_old, of_new = (requests[:, servers].any(axis=1) for servers in (~is_new, is_new))
    if of_old.any() and not of_new.any():
        if probes := np.flatnonzero(answers.counts[:, is_new].any(axis=(0, 1, 3))).tolist():
            routes = named([answers.routes[route] for route in probes])
            reason = f"the new version has answered only probes ({routes}): check that users' requests reach it"
            yield Difference(answers.title("routes"), is_worse=False, reason=reason)
        return
    if not (counts := answers.counts[of_old & of_new]).size:
        return
    versions = np.stack([counts[:, servers].sum(axis=1) for servers in (~is_new, is_new)], axis=1)
    for shift in _SHIFTS:
        yield from _shifted(answers, versions, shift)
    yield from _missing_routes(answers, counts, is_new)
    if answers.unassigned >= UNASSIGNED_SHARE * (of_new_version := versions[:, 1].sum()):
        reason = (
            f"the balancer does not say which servers gave {answers.unassigned:,.0f} answers with 3xx or 4xx, which "
            f"may be most of the new version's {of_new_version:,.0f}: give each server a zone, or use --prometheus"
        )
        yield Difference("statuses", is_worse=False, reason=reason)


def _shifted(answers: Answers, versions: Floats, shift: _Shift) -> Iterator[Difference]:
    """The shift, if there is one; `versions` is float64[T, 2, R, len(Answer)], with the old one first."""
    overall, recent = (
        _by_route(answers, part.sum(axis=0), shift) for part in (versions, versions[len(versions) // 2 :])
    )
    excess, recent_excess = _excess(overall, shift), _excess(recent, shift)
    if max(excess, recent_excess) < DOUBT:
        return
    counts = overall if excess >= recent_excess else recent
    route = worst_route(counts, 1)
    routes = [answers.routes.index(route.name)] if route else slice(None)
    bad, total = (values[0][:, routes].sum(axis=1) for values in (counts.bad, counts.of))
    old, new = (bad / np.maximum(total, 1.0)).tolist()
    name = f"{shift.text} on {route.name}" if route else shift.text
    if not route and len(answers.routes) > 1:
        name += " on some routes"
    is_worse = shift.is_bad and max(excess, recent_excess) >= 1.0 and recent_excess >= DOUBT
    reason = f"{name}: {percent(new)} with the new version, {percent(old)} with the old one"
    reason += f" ({total[1]:,.0f} requests of the new one){'' if is_worse else ', so it may not do the same work'}"
    yield Difference(answers.title(name), is_worse, reason, old, new, round(total[0]), round(total[1]))


def _by_route(answers: Answers, sums: Floats, shift: _Shift) -> RouteCounts:
    bad, total = sums[np.newaxis, :, :, shift.answer], sums[np.newaxis][..., list(shift.among)].sum(axis=3)
    return RouteCounts(np.arange(2), answers.routes, total, bad, bad)


def _excess(counts: RouteCounts, shift: _Shift) -> float:
    """By how much the new version is worse, overall or on a route; 1 would make the daemon isolate a server."""
    bad, total = counts.bad.sum(axis=2), counts.of.sum(axis=2)
    old, new = np.column_stack([counts.bad[0], bad[0]]) / np.maximum(np.column_stack([counts.of[0], total[0]]), 1e-9)
    if (new - old).max() < DOUBT * shift.worse_by:  # as usual, and much faster
        return 0.0
    by_route = (counts,) if len(counts.routes) > 1 else ()
    signal = RequestCounts(shift.text, shift.text, ERROR_RATIO, (1.0,), bad, total, shift.worse_by, by_route)
    group: NDArray[np.intp] = np.zeros(2, np.intp)
    return float(np.nan_to_num(compare_counts(signal, group, group == 0, np.ones(2), bad_min=1.0).excess[1]))


def _missing_routes(answers: Answers, counts: Floats, is_new: Bools) -> Iterator[Difference]:
    """The routes that most old servers serve regularly, and of which the new version has had hardly any requests."""
    counts = counts * ~answers.is_probe[:, np.newaxis]
    served = counts[:, ~is_new][..., [Answer.SUCCESS, Answer.REDIRECT]].sum(axis=3)  # not what a scanner asks for
    new = counts[:, is_new].sum(axis=(0, 1, 3))
    expected = served.sum(axis=(0, 1)) * new.sum() / counts[:, ~is_new].sum()
    periods = np.sum([part.any(axis=(0, 1)) for part in np.array_split(served, PERIODS)], axis=0)
    is_shared = 2 * served.any(axis=0).sum(axis=0) > served.any(axis=(0, 2)).sum()
    is_missing = is_shared & (periods > 1) & (expected >= EXPECTED_MIN) & (new < SERVED_SHARE * expected)
    if missing := sorted(np.flatnonzero(is_missing).tolist(), key=lambda route: -expected[route]):
        routes = named([answers.routes[at] for at in missing])
        reason = (
            f"the new version has had {new[missing].sum():,.0f} requests on {routes}, where "
            f"{expected[missing].sum():,.0f} were expected: send it these too, or add --ignore-route PATTERN"
        )
        yield Difference(answers.title("routes"), is_worse=False, reason=reason)
