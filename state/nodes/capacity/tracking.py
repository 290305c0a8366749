"""Keeps the state of the capacity forecast for one bad server from tick to tick.

It updates the moving averages in `BadServer`, and recomputes the *cost curve*: the users' predicted cost for each share
of its requests that the server might keep (`share_choice.py`). Two things prevent flapping. The recent curves are
smoothed, by the median of their costs and the upper quartile of the share that they need. And a hold-down timer follows
each change, and each *undo*, which raises a share again.
"""

import math

import numpy as np

from metrics.fleet.account import PATIENCE_S
from state.nodes.capacity import share_choice
from state.nodes.capacity.bad_server import BadServer
from state.nodes.capacity.forecast import WINDOWS_MIN
from state.nodes.capacity.peers import DEMAND_S, Group
from state.nodes.capacity.room import NOTICEABLE_RATIO, lasting
from state.nodes.capacity.share_choice import CostCurve
from state.nodes.capacity.surroundings import Surroundings
from state.nodes.evidence.workload import USELESS_ERRORS, Work, noticed_share

HOLD_S = 15.0  # how long curves are smoothed over, and how long no share is lowered after an undo
CAUTION_S = 6.0 * HOLD_S  # the time after an undo in which only a severe fault is worth another try


class TrackedServer:
    """What is remembered of one bad server. After a restart, it begins with the journaled baseline.

    Attributes:
        seen_s: the time of the latest forecast.
        held_until_s: before which no share in its group is lowered, because a change has yet to show or was undone.
        peers_before_s: what a request cost at its peers before its isolation.
    """

    def __init__(self, server: Surroundings) -> None:
        self._bad = BadServer(server.share, failed=server.recorded_error_share)
        self._curve: CostCurve | None = None
        self._recent: dict[float, CostCurve] = {}  # the forecasts, by their time
        self._with_slow_clients = server.odd_peers if server.judged_error_share >= USELESS_ERRORS else []
        self._changed_s = -math.inf if server.share == 1.0 else server.draft.now_s
        self._full_demand = 0.0
        self.group_name = server.group_name
        self.seen_s = -math.inf
        overload = server.draft.state.limits.get(server.group_name)
        self._undone_s = -math.inf if overload is None else min(overload.since_s, server.draft.now_s)
        self.held_until_s = self._undone_s + HOLD_S
        self.peers_before_s = server.usual.harm_s if server.usual else 0.0
        if baseline := server.isolation and server.isolation.baseline:
            bad_server = baseline.server
            peer = baseline.peers
            self._bad.open = bad_server.open or 0.0
            self._bad.good = bad_server.rate * (1.0 - self._bad.failed)
            self._bad.worst_s = self._bad.open / max(bad_server.rate, 1e-3)
            if peer is not None and peer.open is not None:
                self.peers_before_s = Work(peer.rate, peer.rate, peer.rate * peer.failure_share, peer.open).harm_s

    def curve(self, server: Surroundings) -> CostCurve | None:
        """Return the forecast, which is renewed after a third of a window, or in a surge; None without one."""
        bad = self._bad
        now_s = server.draft.now_s
        workload = server.evidence.workload
        if server.share != bad.share:
            self._changed_s = min(now_s, self.seen_s + workload.window_s / 2.0)
            self.held_until_s = max(self.held_until_s, self._changed_s + workload.window_s / 2.0)
            bad.share = server.share
        elif now_s - self.seen_s < workload.window_s / WINDOWS_MIN and (now_s == self.seen_s or not server.is_surging):
            return self._curve
        group = server.group(self._with_slow_clients)
        bad.open_now = server.work.open if server.work else 0.0
        if bad.share:
            self._learn(server, server.work or Work(0.0, 0.0, 0.0, 0.0), group)
        demand = group.demand(bad.repeated)
        if bad.share == 1.0:
            self._full_demand = demand
        elif not workload.sees_arrivals and now_s - self._changed_s < DEMAND_S + workload.window_s:
            demand = max(demand, self._full_demand)  # the windows lack the requests that have piled up at the server
        self.seen_s = now_s
        self._curve = share_choice.cost_curve(bad, group, demand)
        # The end of an overload looks like room. So does a lull among clients who stay with their server.
        lasts_s = DEMAND_S if self.was_undone(now_s) or server.view.keeps_clients(server.node) else HOLD_S
        self._recent = {at_s: earlier for at_s, earlier in self._recent.items() if now_s - at_s < lasts_s}
        if self._curve is not None:
            self._recent[now_s] = self._curve
            self._curve = self._curve._replace(room=lasting([earlier.room for earlier in self._recent.values()]))
        return self._curve

    @property
    def is_useless(self) -> bool:
        """Whether it fails most of its requests."""
        return self._bad.failed >= USELESS_ERRORS

    @property
    def is_demand_rising(self) -> bool:
        """Whether the latest forecast is for clearly more requests than the other recent ones."""
        rates = [curve.peers_rates[0] for curve in self._recent.values()]
        return bool(rates[-1] > NOTICEABLE_RATIO * np.median(rates))

    @property
    def has_overloaded_peers(self) -> bool:
        """Whether the latest two forecasts show an overload. A single one may be a queue by chance."""
        latest = list(self._recent.values())[-2:]
        return all(share_choice.is_overloaded(curve, self.peers_before_s) for curve in latest)

    def steady(self, latest: CostCurve) -> CostCurve:
        """Return the `latest` forecast with the costs that the recent ones agree on."""
        return latest._replace(costs_s=share_choice.steady_costs_s(list(self._recent.values())))

    def was_undone(self, now_s: float) -> bool:
        """Whether its share has lately had to be raised. After a restart, the journal's latest overload counts."""
        return now_s - self._undone_s < CAUTION_S

    def note_undo(self, now_s: float) -> None:
        """Take in that its share is being raised."""
        self._undone_s = now_s
        self.held_until_s = now_s + HOLD_S

    def _learn(self, server: Surroundings, work: Work, group: Group) -> None:
        bad = self._bad
        now_s = server.draft.now_s
        workload = server.evidence.workload
        has_settled = now_s - self._changed_s > group.window_s
        due_rate = bad.share * float(np.nansum(group.past[0, -1])) / group.size
        bad.learn(work, due_rate if has_settled else None, now_s - self.seen_s)
        if workload.sees_arrivals:
            recent = np.nan_to_num(workload.windows(server.view.among([server.node]))[:, -WINDOWS_MIN:, 0])
            bad.learn_worst_wait(Work(*recent.mean(axis=1).tolist()), recent.shape[1] * group.window_s)
        else:
            bad.learn_worst_wait(work, group.window_s)
        findings = server.view.findings
        bad.looks_bad = bool(findings.score[server.index] > findings.critical)
        if bad.looks_bad:
            bad.only_fails = server.only_fails
        if server.hangs:
            bad.note_hang()
        elif work.duration_s < PATIENCE_S / 2.0:
            judged_share = server.judged_error_share if server.evidence.detector.looking_bad[server.index] else 0.0
            bad.failed = max(bad.failed, judged_share, workload.least_error_share(work))
            bad.noticed = noticed_share(server.view, server.index) if work.errors else bad.noticed
