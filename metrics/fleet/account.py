"""Counts the good, failed and slow requests of each service over sliding windows. The result is its *account*.

Everything that says how a service is, or whether an action has helped, reads this account. It includes the requests at
drained servers, at unknown addresses and at no server, so no action can improve it by moving requests out of sight.

The method is bookkeeping with fixed thresholds, not a statistical test. A balancer's counters or log show what users
got, and count a retried request once. The account adds the failures that a balancer does not notice: requests at a
server that hangs, wrong answers such as 404, and errors that only the servers report, as with gRPC. Without a
balancer's counts it has only the servers' own reports.

A *blind spot* marks an account that may miss failures: it has only the servers' reports, a server reports almost
nothing, reloads of the balancer have lost results, or answers are so late that users may have left unnoticed.

Some things no source can know. A balancer may count a cache hit for no backend, and a log line may name no upstream.
A histogram counts the requests of a hang at its end, so its share of slow ones can be too high just after that.

Array shapes: W windows, N servers, S services.

Source: docs/account.md.
"""

from collections.abc import Iterable
from functools import cached_property, reduce
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.figures import FAILURES_MIN, Account, BlindSpot
from metrics.fleet.after_drain import FirstRequests, add_reading
from metrics.fleet.coverage import valid_counts
from metrics.fleet.departed_requests import Departure, departed_requests
from metrics.fleet.detector.server_state import sums_by
from metrics.fleet.request_moves import waiting_requests
from metrics.fleet.slow_requests import Slowness, slowness
from metrics.fleet.windows import USUAL_WINDOWS_S, WINDOW_SCRAPES
from metrics.kpi import ERROR_RATIO
from metrics.observation import ANSWER_S, Bools, Count, Fleet, Floats, NodeId, ServiceId, ServiceRequests, Topology
from metrics.small_arrays import clipped, has_all, has_any

HANGING_SHARE = 0.5  # of a server's requests; if more are overdue, they count as failed before they time out
LATE_SHARE_MAX = 0.02  # of a service's requests; if more are late, it is unknown how many users have left
HIDDEN_SHARE_MAX = 0.25  # of the counted requests; if reloads hide more, the share of failures is unreliable
SEEN_MIN = 0.25  # if the balancer counts less than this part of the errors that a server reports, it misses them
SILENT_SHARE = 0.2  # of its peers' requests; a server that reports fewer may only answer its health checks
BUSY_MIN = 20.0  # mean requests per server in a window; with fewer, a server may look silent by chance
PATIENCE_S = 10.0  # how long a user is assumed to wait for an answer
TIMEOUT_S = 30.0  # how long a request is assumed to stay open at most
CHECKS_SHARE = 0.1  # of a serving server's requests; fewer in the metrics of a drained one may be health checks


class _ServerCounts(NamedTuple):
    """The requests of each server by all signals of failures; float64[W, N] each."""

    requests: Floats
    ended: Floats
    errors: Floats
    wrong: Floats  # answers that the balancer gives users as good ones: unusual 3xx and 4xx, or gRPC errors
    unanswered: Floats  # given up, or overdue
    began: Floats | None  # None if the source only sees requests end

    @property
    def bad(self) -> Floats:
        return np.minimum(self.errors + self.wrong + self.unanswered, self.requests)


class _ServiceCounts(NamedTuple):
    """The fields of `Account` for all services; float64[W, S] each."""

    good: Floats
    bad: Floats
    past: Floats
    overdue: Floats
    rejected: Floats


class Accounts:
    """The accounts of all services at one tick. Nothing is computed until one is read.

    Args:
        fleet, topology: those of the tick.
        at_s: its plant time.
        previous: the accounts of the tick before, which have the requests of servers that have left since.

    Attributes:
        windows_s: the length of each window; empty if nothing counts failed requests.
        middle: the index of the usual window.
        first_requests: the requests at each server that has gone out of service too recently for any window.
    """

    def __init__(self, fleet: Fleet, topology: Topology, at_s: float = 0.0, previous: Accounts | None = None) -> None:
        self._at_s = at_s
        self._fleet = fleet
        self._topology = topology
        signals = [counts for counts in fleet.counts.requests if counts.kpi == ERROR_RATIO]
        users = fleet.counts.service_requests
        self._users = users if users is not None and len(users.queued) == len(topology.services) else None
        self._reported = [counts for counts in signals if counts.is_scraped and self._users is not None]
        self.windows_s = self._users.windows_s if self._users else signals[0].windows_s if signals else ()
        self.middle = len(self.windows_s) // 2
        self._signals = [
            counts for counts in signals if counts not in self._reported and counts.windows_s == self.windows_s
        ]
        self._slowness: dict[int | None, Slowness] = {}  # by window
        self._fields: dict[int | None, list[dict[str, Any]]] = {}  # of each service's account, by window
        self._departures: list[Departure] = []
        if previous is not None and self._users is None and self.windows_s and previous.windows_s == self.windows_s:
            self._departures = previous.departures(topology, at_s)
        self._doubted_at_s = {} if previous is None else previous.doubts(at_s)
        self.first_requests: dict[NodeId, FirstRequests] = {}
        if self.windows_s and not has_all(fleet.servers.serving):
            earlier = {} if previous is None else previous.first_requests
            self.first_requests = add_reading(earlier, fleet, topology, self.windows_s[0] + ANSWER_S)

    def departures(self, later: Topology, later_s: float) -> list[Departure]:
        """Return the servers that a later tick no longer has, although its windows still cover their requests."""
        departures = list(self._departures)
        topology = self._topology
        if later.nodes != topology.nodes:
            bad = self._servers.bad
            good = self._servers.requests - bad
            for index, node in enumerate(topology.nodes):
                if node in later.index:
                    continue
                service = topology.services[topology.service_of[index]]
                departures.append(Departure(node, service, self._at_s, good[:, index], bad[:, index]))
        return [
            departure
            for departure in departures
            if departure.node not in later.index
            and departure.service in later.services
            and 0.0 <= later_s - departure.at_s < self.windows_s[-1]
        ]

    def doubts(self, later_s: float) -> dict[ServiceId, float]:
        """Return when each service last had many late requests, if the middle window of a later tick covers that."""
        if self._users is None or self._users.late is None:
            return {}
        services = self._topology.services
        latest = {services[index]: self._at_s for index in np.flatnonzero(self._has_late_requests).tolist()}
        window_s = self.windows_s[self.middle]
        return {name: at_s for name, at_s in (self._doubted_at_s | latest).items() if 0.0 <= later_s - at_s <= window_s}

    def of_service(self, service: int, window: int | None = None) -> Account | None:
        """The account of the service at this index; None if nothing counts failed requests."""
        if not self.windows_s:
            return None
        if window not in self._fields:
            self._fields[window] = self._service_fields(window)
        return Account(**self._fields[window][service])

    def above(self, share_max: float) -> Bools:
        """bool[S]: whether more than this share of a service's requests is bad or overdue in the middle window."""
        bad = self._services.bad[self.middle] + self._services.overdue[self.middle]
        return np.asarray(bad > share_max * (self._services.good[self.middle] + bad))

    def late_throughout(self, share_min: float) -> list[int]:
        """The services in which at least this share of the requests is late in every window."""
        users = self._users
        if users is None or users.late is None:
            return []
        is_late = (users.late > FAILURES_MIN) & (users.late >= share_min * (self._services.good + self._services.bad))
        return np.flatnonzero(is_late.all(axis=0)).tolist()

    def _service_fields(self, window: int | None) -> list[dict[str, Any]]:
        """The fields of all services' accounts. Reading the arrays once is quicker than reading each number."""
        slow = self.slowness(window)
        window = self.middle if window is None else window
        counts = self._services
        users = self._users
        common = {
            "window_s": self.windows_s[window],
            "measured_share": self._measured_share if window == self.middle else 1.0,
            "has_just_begun": self._counted_s < self.windows_s[0],
        }
        columns = {
            "good": counts.good[window],
            "bad": counts.bad[window],
            "waiting": self._waiting,
            "overdue": counts.overdue[window],
            "past": counts.past[window],
            "rejected": counts.rejected[window],
            "blind_spot": self._blind_spots,
            "slow_share": slow.share,
            "slow_samples": slow.samples,
            "has_unseen": self._has_unseen,
            "may_have_lost_users": self._may_have_lost_users,
            "has_long_waits": self._has_long_waits,
            "least_share": self._least_share,
        }
        if users is not None and users.late is not None:
            columns["late"] = users.late[window]
        if users is not None and users.too_late is not None:
            columns["too_late"] = users.too_late[window]
        rows = zip(*(column.tolist() for column in columns.values()), strict=True)
        return [dict(zip(columns, row, strict=True), **common) for row in rows]

    def slowness(self, window: int | None = None) -> Slowness:
        """The slow requests of all services in the middle window or another one."""
        if window not in self._slowness:
            tries = self._servers.requests[self.middle if window is None else window] if self.windows_s else None
            self._slowness[window] = slowness(self._fleet, self._topology, tries, window)
        return self._slowness[window]

    @cached_property
    def counted_slowness(self) -> Slowness:
        """The slow requests of all services in the longest window, by the signals that count each request."""
        return slowness(self._fleet, self._topology, None, -1, only_requests=True)

    @cached_property
    def known(self) -> tuple[Floats, Floats]:
        """float64[S] each: the bad and all requests of each service; 0 where `Account.share` is unknown.

        With a blind spot, the share is a lower bound. So it includes the requests whose results reloads have hidden.
        """
        bad = self._services.bad[self.middle].copy()
        requests = self._services.good[self.middle] + bad
        spots = self._blind_spots
        if not has_any(spots) and self._counted_s >= self.windows_s[0]:
            return bad, requests
        is_in_doubt = spots.astype(np.bool_) & (spots != BlindSpot.SERVERS_ONLY)
        for service in np.flatnonzero(is_in_doubt | (self._counted_s < self.windows_s[0])).tolist():
            if (account := self.of_service(service)) and np.isnan(account.share):
                bad[service] = requests[service] = 0.0
            elif self._users is not None and self._users.unseen is not None:
                requests[service] += self._users.unseen[self.middle, service]
        return bad, requests

    def of_server(self, node: int, window: int | None = None) -> Account | None:
        """The tries at the server at this index, also those that a balancer has repeated elsewhere."""
        if not self.windows_s:
            return None
        window = self.middle if window is None else window
        bad = self._servers.bad.item(window, node)
        return Account(window_s=self.windows_s[window], good=self._servers.requests.item(window, node) - bad, bad=bad)

    def remaining(self, node: int) -> Account | None:
        """The requests that still reach a server that is out of service; None if there are none.

        They are those of the middle window, or of the shortest one while the server has not been out for so long.
        """
        if not self.windows_s or self._fleet.servers.serving[node]:
            return None
        requests, bad = (values[: self.middle + 1, node] for values in self._since_drain)
        window = max(np.flatnonzero(requests).tolist(), default=0)
        service = self._topology.service_of[node]
        checks = 0.0 if self._users else CHECKS_SHARE * self._usual_requests[window, service]
        if requests[window] <= checks:
            return None
        return Account(
            window_s=self.windows_s[window],
            good=float(requests[window] - bad[window]),
            bad=float(bad[window]),
            blind_spot=None if self._users else BlindSpot.SERVERS_ONLY,
        )

    def first_remaining(self, node: int) -> Account | None:
        """The requests that have reached a server since its drain, until `remaining` has a window; None without any.

        They are too few to decide anything.
        """
        name = self._topology.nodes[node]
        first = self.first_requests.get(name)
        if first is None or not first.began or name in self._fleet.servers.in_maintenance:
            return None
        return Account(window_s=first.length_s, good=first.began - first.failed, bad=first.failed)

    @cached_property
    def _counted_s(self) -> float:
        """For how long there have been counts of any server."""
        return float(np.fmax.reduce(self._fleet.counts.evidence_s, initial=0.0))

    @cached_property
    def _measured_share(self) -> float:
        """The part of the middle window that lies between scrapes, if the scrape interval has set its length."""
        is_scraped = self._users is None and len(self.windows_s) == len(WINDOW_SCRAPES)
        follows_scrapes = is_scraped and self.windows_s[self.middle] > USUAL_WINDOWS_S[self.middle]
        return 1.0 - 1.0 / WINDOW_SCRAPES[self.middle] if follows_scrapes else 1.0

    @cached_property
    def _servers(self) -> _ServerCounts:
        """The counts of each server, merged over all signals of failures."""
        nothing = np.zeros((len(self.windows_s), len(self._topology.nodes)))
        bad = {counts: valid_counts(counts).bad for counts in self._signals}
        waiting = [counts for counts in self._signals if counts.is_waiting]

        def largest(arrays: Iterable[Floats]) -> Floats:  # several signals may count the same requests
            return reduce(np.maximum, arrays, nothing)

        servers = _ServerCounts(
            requests=largest(valid_counts(counts).total for counts in self._signals),
            ended=largest(valid_counts(counts).total for counts in self._signals if not counts.is_waiting),
            errors=largest(bad[counts] for counts in bad if not counts.is_waiting and not counts.is_rejection),
            wrong=np.maximum(largest(bad[counts] for counts in bad if counts.is_rejection) - self._declined, 0.0),
            unanswered=largest(bad[counts] for counts in waiting),
            began=largest(valid_counts(counts).total for counts in waiting) if waiting and self._users else None,
        )
        return servers._replace(wrong=servers.wrong + self._only_reported(servers)) if self._reported else servers

    @property
    def _declined(self) -> Floats | float:
        """float64[W, N], the 4xx that no user has got, because the balancer has asked another server; 0 for none."""
        users = self._users
        return 0.0 if users is None or users.declined is None else users.declined

    @cached_property
    def _since_drain(self) -> tuple[Floats, Floats]:
        """float64[W, N] each: all and bad requests that began after a server went out; 0 in longer windows."""
        servers = self._servers
        out_before_s = self._fleet.counts.evidence_s - np.array(self.windows_s)[:, None]
        if servers.began is not None:  # its windows end `ANSWER_S` ago, so they may have requests that the errors lack
            requests = np.minimum(servers.began, servers.ended + servers.unanswered) * (out_before_s >= ANSWER_S)
            bad = np.minimum(servers.bad, requests)
        else:
            bad = servers.bad * (out_before_s >= TIMEOUT_S)
            requests = (servers.requests - servers.bad + bad) * (out_before_s >= 0.0)
        is_reached = ~self._fleet.servers.serving & (requests[0] > 0.0)
        return requests * is_reached, bad * is_reached

    @cached_property
    def _services(self) -> _ServiceCounts:
        """The totals of each service: the balancer's if there are any, else the sums over its servers."""
        servers = self._servers
        users = self._users
        if users is None:
            bad = self._by_service(servers.bad)
            nothing = np.zeros_like(bad)
            good = self._by_service(servers.requests) - bad
            gone_good, gone_bad = departed_requests(self._departures, self._topology, self.windows_s, self._at_s)
            past = self._past(servers.bad) + gone_bad
            return _ServiceCounts(good + gone_good, bad + gone_bad, past, nothing, self._reported_rejections())
        failures = (users.failed, users.too_late, servers.unanswered, servers.wrong, users.rejected)
        if not any(has_any(counts) for counts in failures if counts is not None):
            nothing = np.zeros(users.requests.shape)
            return _ServiceCounts(np.maximum(users.requests, 0.0), nothing, nothing, nothing, nothing)
        overdue = self._overdue
        hangs = (servers.unanswered > HANGING_SHARE * servers.requests).any(axis=0)
        lost = overdue * (hangs & users.counts_waiting)
        waits = overdue - lost if users.counts_waiting else overdue * self._fleet.servers.serving
        wrong = self._by_service(servers.wrong)
        too_late = 0.0 if users.too_late is None else users.too_late  # patient users have got these answers
        good = np.maximum(users.requests - users.failed + too_late - wrong, 0.0)
        bad = users.requests - good + self._by_service(lost)
        past = self._past(self._counted + servers.wrong + lost) + (0.0 if users.past is None else users.past)
        past = clipped(past - too_late, 0.0, bad)
        rejected = 0.0 if users.rejected is None else users.rejected - wrong
        return _ServiceCounts(good, bad, past, self._by_service(waits), clipped(rejected, 0.0, good))

    @property
    def _counted(self) -> Floats:
        """float64[W, N], the failures that the balancer has counted at each server."""
        return self._servers.errors if self._users is None or self._users.of_nodes is None else self._users.of_nodes

    @cached_property
    def _overdue(self) -> Floats:
        """float64[W, N], the unanswered requests that the balancer has not counted as failed yet."""
        servers = self._servers
        return clipped(servers.errors + servers.unanswered - self._counted, 0.0, servers.unanswered)

    def _past(self, bad: Floats) -> Floats:
        """float64[W, S], the part of `bad`, float64[W, N], that was sent to servers before they left service."""
        if has_all(self._fleet.servers.serving):
            return np.zeros((len(bad), len(self._topology.services)))
        continued = np.maximum.accumulate(self._since_drain[1])
        return self._by_service(np.maximum(bad - continued, 0.0) * ~self._fleet.servers.serving)

    def _reported_rejections(self) -> Floats:
        """float64[W, S], the 4xx in the servers' own metrics, without those that count as wrong answers."""
        servers = self._servers
        shares = self._fleet.counts.rejected_shares
        rejections = servers.requests * (0.0 if shares is None else shares)
        return self._by_service(clipped(rejections - servers.wrong, 0.0, servers.requests - servers.bad))

    def _only_reported(self, servers: _ServerCounts) -> Floats:
        """float64[W, N], the errors in the servers' own metrics that the balancer takes for good answers."""
        share = np.zeros(len(self._topology.nodes))
        for counts in self._reported:
            bad = valid_counts(counts).bad[0]
            balancer_errors = (servers.bad + self._declined)[-1]
            is_unseen = balancer_errors < SEEN_MIN * bad * min(1.0, self.windows_s[-1] / counts.windows_s[0])
            share = np.maximum(share, is_unseen * bad / np.maximum(valid_counts(counts).total[0], 1.0))
        return np.asarray(share * (servers.requests - servers.bad))

    @cached_property
    def _waiting(self) -> Floats:
        """float64[S], the requests that wait at a server or in the balancer now; NaN if the source cannot see them."""
        waiting = waiting_requests(self._fleet.counts, self._topology)
        return np.full(len(self._topology.services), np.nan) if waiting is None else waiting

    @cached_property
    def _blind_spots(self) -> NDArray[np.object_]:
        """The `BlindSpot` of each service, or None."""
        users = self._users
        spots = np.empty(len(self._topology.services), np.object_)
        if users is None:
            spots[:] = [BlindSpot.SERVERS_ONLY]
            spots[self._has_silent()] = [BlindSpot.SILENT_SERVER]
            return spots
        spots[self._has_unseen] = [BlindSpot.RELOADS]
        spots[self._is_late(users)] = [BlindSpot.LATE_ANSWERS]
        if users.by_servers is not None:
            spots[users.by_servers] = [BlindSpot.SERVERS_ONLY]
        return spots

    def _is_late(self, users: ServiceRequests) -> Bools:
        """bool[S], whether more requests are late than chance explains."""
        late_min: Floats | float = FAILURES_MIN
        if users.late is not None:
            # A few late answers are a large share of a small service. They are no chance if they keep coming.
            has_lasted = users.late[-1] > np.maximum(FAILURES_MIN, LATE_SHARE_MAX * users.requests[-1])
            late_min = np.where(has_lasted & (users.late[self.middle] > 0.0), 0.0, FAILURES_MIN)
        late = self._late_requests(users, PATIENCE_S)
        return np.asarray(late > np.maximum(late_min, LATE_SHARE_MAX * users.requests[self.middle]))

    @property
    def _may_have_lost_users(self) -> Bools:
        """bool[S], whether many requests were late at any time in the window. Their end may have left no trace."""
        was_doubted = np.array([name in self._doubted_at_s for name in self._topology.services], np.bool_)
        return self._has_late_requests | was_doubted

    @cached_property
    def _has_late_requests(self) -> Bools:
        """bool[S], whether the late requests could change the share of failures, if users wait until a timeout."""
        users = self._users
        if users is None or users.late is None:
            return np.zeros(len(self._topology.services), np.bool_)
        late = np.maximum(self._late_requests(users, TIMEOUT_S), 0.0 if users.uncertain is None else users.uncertain)
        return np.asarray(late.round() > LATE_SHARE_MAX * users.requests[self.middle])

    @cached_property
    def _has_long_waits(self) -> Bools:
        """bool[S], whether the source misses users who leave, and many answers come from servers that take long."""
        users = self._users
        traffic = self._fleet.counts.traffic
        if users is None or users.late is None or traffic is None or traffic.durations is None:
            return np.zeros(len(self._topology.services), np.bool_)
        answered, took_ms = traffic.durations[len(traffic.durations) // 2]
        long_answers = self._by_service(np.where(took_ms > 1000.0 * ANSWER_S * answered, answered, 0.0)[None])[0]
        return np.asarray(long_answers > LATE_SHARE_MAX * users.requests[self.middle])

    @cached_property
    def _least_share(self) -> Floats:
        """float64[S], a lower bound of the share of failures if reloads hide many requests; else NaN.

        Reloads mostly hide long requests, so quick errors are overrepresented. A request that has ended unseen looks
        like one that hangs, so only failures that the balancer has seen end are counted.
        """
        users = self._users
        if users is None or users.hidden is None:
            return np.full(len(self._topology.services), np.nan)
        requests = users.requests[self.middle]
        has_failures = self._services.bad[self.middle] > LATE_SHARE_MAX * requests
        ended_badly = requests - self._services.good[self.middle]
        share = ended_badly / np.maximum(requests + users.hidden, 1.0)
        return np.asarray(np.where(has_failures & (users.hidden > HIDDEN_SHARE_MAX * requests), share, np.nan))

    def _late_requests(self, users: ServiceRequests, patience_s: float) -> Floats:
        """float64[S], the overdue requests and late answers. Those at a drained server count while users wait."""
        overdue: Floats = self._services.overdue[self.middle]
        if users.late is None:
            return overdue
        # The balancer does not show when the users of a server that hangs leave.
        has_users = self._fleet.counts.evidence_s < patience_s + self.windows_s[self.middle]
        if moved := self._fleet.servers.in_maintenance:  # their last requests came later than their drains
            has_users |= np.isin(self._topology.nodes, list(moved))
        hanging = self._by_service(self._stuck()[None] * (self._fleet.servers.serving | has_users))[0]
        return np.asarray(np.maximum(overdue, hanging) + users.late[self.middle])

    @cached_property
    def _has_unseen(self) -> Bools:
        """bool[S], whether reloads have hidden many results. Users leave later, so the longest window counts too."""
        users = self._users
        if users is None or users.unseen is None:
            return np.zeros(len(self._topology.services), np.bool_)
        are_many = users.unseen > np.maximum(FAILURES_MIN, LATE_SHARE_MAX * users.requests)
        return np.asarray(are_many[self.middle :].any(axis=0))

    def _stuck(self) -> Floats:
        """Return float64[N], the requests that have waited for too long at each server.

        A window counts too few of them if requests of an earlier hang time out in it, so this uses the highest count of
        all windows. Every waiting request counts at a server that gives no good answers, if it is drained or its
        requests fail; any other may only hold WebSockets. Soon after IACE's start that holds for every server without
        good answers, and for one with a backlog, since the age of open requests is unknown.
        """
        overdue: Floats = self._overdue.max(axis=0)
        traffic = self._fleet.counts.traffic
        if traffic is None or traffic.waiting is None:
            return overdue
        is_silent = traffic.ended <= traffic.errors
        activity = self._fleet.counts.activity
        if activity is not None and activity.servers == self._topology.nodes and self._counted_s < TIMEOUT_S:
            waiting = activity.counts[Count.WAITING]
            return np.asarray(np.fmax(overdue, waiting * (is_silent | (waiting > PATIENCE_S * traffic.ended))))
        is_stuck = is_silent & (~self._fleet.servers.serving | (traffic.errors > 0.0))
        return np.fmax(overdue, traffic.waiting * is_stuck)

    def _has_silent(self) -> Bools:
        """bool[S], the services in which a server with its full weight reports hardly any requests, unlike others."""
        servers = self._fleet.servers
        is_due = servers.active() if servers.partly is None else servers.active() & ~servers.partly
        usual = self._usual_requests[:, self._topology.service_of]
        is_silent = is_due & (usual >= BUSY_MIN) & (self._servers.requests < SILENT_SHARE * usual)
        is_silent &= ~(self._fleet.counts.evidence_s < np.array(self.windows_s)[:, None])
        return np.asarray(self._by_service(is_silent[: self.middle + 1]).any(axis=0))

    @cached_property
    def _usual_requests(self) -> Floats:
        """float64[W, S], the mean requests of a serving server."""
        serving = self._fleet.servers.serving
        return self._by_service(self._servers.requests * serving) / np.maximum(self._by_service(serving[None]), 1.0)

    def _by_service(self, values: Floats | Bools) -> Floats:
        """float64[W, S], the sums of float64[W, N]."""
        topology = self._topology
        return sums_by(topology.service_of, values, len(topology.services))
