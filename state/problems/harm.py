"""Measures how fast the users of each service are harmed, and adds that up, as an alert on a burn rate does.

The unit is a second of *great* harm, in which the share of bad requests is at its critical limit or above. More does
not count faster, so that IACE has the time to end a fault by itself. `paging.py` decides what follows from the sum.

Source: docs/monitoring.md.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np

from metrics.figures import FAILURES_MIN, BlindSpot, Slowdown
from metrics.fleet.service_limits import OverLimit
from metrics.fleet.service_times import known_ms, mean_times
from metrics.kpi import ERROR_RATIO, SLOW_RATIO, Kpi
from metrics.observation import ServiceId
from metrics.time_text import DAY_S
from state.governor_inputs import NodeView
from state.problems.problem import Waits
from state.status import HELD_OUT, ServerStatus, Status

TOLERATED_RATE = 0.05  # slower harm never adds up, and each second without harm takes so much off the sum
GREAT_RATE = 0.5
HARMFUL_MS = 100.0  # a request that takes less than this longer harms nobody, however quick it usually is
NEARLY_ALL = 0.9  # of the requests; the queues that a busy service has by chance delay fewer
GREAT_TIMES = 10.0  # the multiple of the usual response time at which a slow request counts in full


@dataclass(frozen=True, slots=True)
class HarmRate:
    """How fast users are harmed at a tick.

    Attributes:
        rate: from 0 to 1.
        kpi: whether by failures or by slowness; "" if the source cannot see the harm.
        may_be_queue: whether a passing queue would look the same, so that it must last for longer.
    """

    rate: float
    kpi: str = ""
    may_be_queue: bool = False

    @property
    def is_great(self) -> bool:
        """Whether the page is so near that no warning is sent before it."""
        return self.rate >= GREAT_RATE and not self.may_be_queue


@dataclass(frozen=True, slots=True)
class Harm:
    """The harm that the users of a service have accumulated. All times are Unix times.

    Attributes:
        since_s, wave_s: when it began, and when it last came back after a pause.
        quiet_s: since when it has paused; None while it goes on.
        sum_s: the seconds of great harm that count towards the next page.
        longest_pause_s: between two of its waves.
        is_paged: whether a page for the service is open.
        failed, slow_s: the failed requests so far, and for how long slowness was the main harm.
    """

    since_s: float
    wave_s: float
    quiet_s: float | None = None
    sum_s: float = 0.0
    longest_pause_s: float = 0.0
    is_paged: bool = False
    failed: float = 0.0
    slow_s: float = 0.0


def stays_bad(server: ServerStatus, status: Status, view: NodeView) -> bool:
    """Return whether a server is known to be bad now, and has all of its requests. Operators know of an exempt one."""
    name = server.server
    index = view.topology.index.get(name)
    if index is None or not view.active[index] or server.state in HELD_OUT:
        return False
    is_confirmed = name in status.blocked or name in status.confirmed
    is_kept = name in status.blocked or name in status.requests or server.refusal is not None
    return server.looks_bad and is_confirmed and is_kept and name not in status.exemptions


def with_backlog(view: NodeView) -> list[ServiceId]:
    """Return the services in which nearly all answers have been late for the longest window, and still are.

    A queue at the balancer can outlast its cause for many minutes, while every server is as quick as usual.
    """
    return [view.topology.services[index] for index in view.findings.services_late(NEARLY_ALL)]


class HarmRates:
    """Judges the requests of the services at a tick.

    Args:
        view: the servers of that tick.
        catalogue: the KPIs with their present limits.
    """

    def __init__(self, view: NodeView, catalogue: Mapping[str, Kpi]) -> None:
        self._view = view
        self._catalogue = catalogue

    def of_failures(self, index: int, errors: OverLimit) -> HarmRate:
        """Return the harm by the failures of the service at this index, which are above their healthy limit."""
        latest = self._view.findings.account(index, 0)
        # The usual window shows a burst of three seconds for much longer, but the shortest one shows that it has ended.
        if latest is not None and not (latest.ongoing or latest.overdue):
            has_ended = errors.share * latest.requests > FAILURES_MIN
            if has_ended:
                return HarmRate(0.0)
        return HarmRate(self._rate(ERROR_RATIO, errors.share), ERROR_RATIO)

    def of_slowness(self, index: int, slow: OverLimit | None, slowdown: Slowdown | None) -> HarmRate:
        """Return the harm by the slow requests of the service at this index. It grows with how slow they are."""
        view = self._view
        # After a day, everybody knows of it. It stays a warning until somebody accepts it.
        is_old = slowdown is not None and slowdown.at_s - slowdown.since_s >= DAY_S
        account = view.findings.account(index)
        share = float(np.fmax(0.0 if slow is None else slow.share, np.nan if account is None else account.slow_share))
        if not share or is_old or self._may_be_only_new_requests(index):
            return HarmRate(0.0)
        rate = self._rate(SLOW_RATIO, share)
        may_be_queue = share < NEARLY_ALL and (slow is None or slow.main_source is None)
        topology = view.topology
        times = mean_times(view.findings.counts, topology.service_of.astype(np.intp), len(topology.services))
        time_ms = known_ms(times.time_ms[index]) or (slowdown and slowdown.time_ms)
        usual = view.findings.counts.usual.get(topology.services[index])
        usual_ms = None if usual is None else known_ms(usual.measured_ms)
        if not time_ms or not usual_ms:  # missing times are no sign that the slowness is mild
            return HarmRate(rate, SLOW_RATIO, may_be_queue)
        longer_ms = (time_ms - usual_ms) / share  # of each slow request
        if longer_ms < HARMFUL_MS:
            return HarmRate(0.0)
        # A few requests wait very long in any queue, so only the mean shows how bad that is.
        times_as_long = time_ms / usual_ms if may_be_queue else 1.0 + longer_ms / usual_ms
        return HarmRate(rate * _between(times_as_long, 1.0, GREAT_TIMES), SLOW_RATIO, may_be_queue)

    def is_unseen(self, index: int) -> bool:
        """Return whether the users of the service at this index may be failing, although its account shows nothing."""
        view = self._view
        account = view.findings.account(index)
        overall = view.findings.account(index, -1)
        if account is None or overall is None or not overall.requests:
            return True
        if account.lacks_requests and account.blind_spot is not BlindSpot.LATE_ANSWERS:  # those count as slow
            return True
        # A balancer may send the users of a service without servers to an error page, and count them there.
        serving = np.flatnonzero(view.active & (view.topology.service_of == index)).tolist()
        return not serving or any(map(view.findings.not_judged, serving))

    def _rate(self, kpi: str, share: float) -> float:
        limit = self._catalogue[kpi].alert_limit if kpi in self._catalogue else None
        return 0.0 if limit is None or limit.critical is None else _between(share, limit.healthy, limit.critical)

    def _may_be_only_new_requests(self, index: int) -> bool:
        """Whether additional requests may be the only slow ones: a crawler raises the mean while no visitor waits."""
        findings = self._view.findings
        usual = findings.counts.usual.get(self._view.topology.services[index])
        rise = None if usual is None else usual.more_requests
        if rise is None or not rise.may_be_only_slow_ones:
            return False
        # A histogram counts the slow requests, and can show that half of the usual ones are among them.
        slow_share, _ = findings.counted_slowness(index)
        return not slow_share > 1.0 - 0.5 * rise.before_rate / rise.rate


def _between(value: float, harmless: float, great: float) -> float:
    """From 0 for a harmless value to 1 for a great one. It is a square, so that mild harm takes many minutes."""
    if value >= great:
        return 1.0
    return ((value - harmless) / (great - harmless)) ** 2 if value > harmless else 0.0


def accumulated(
    harm: Harm, rate: HarmRate | None, now_s: float, passed_s: float, *, is_paged: bool, waits: Waits
) -> Harm:
    """Return the harm of a service after a tick.

    Args:
        harm: that of the tick before.
        rate: the present one; None if users are not harmed.
        now_s: the time.
        passed_s: the time since the tick before.
        is_paged: whether a page for the service is open.
        waits: the present settings.
    """
    # What has been paged is not held against the service again, or each probation afterwards would page.
    sum_s = 0.0 if is_paged else harm.sum_s
    harm = replace(harm, sum_s=sum_s, is_paged=is_paged)
    if rate is None:
        quiet_s = now_s if harm.quiet_s is None else harm.quiet_s
        return replace(harm, sum_s=max(sum_s - TOLERATED_RATE * passed_s, 0.0), quiet_s=quiet_s)
    if harm.quiet_s is None:
        slow_s = harm.slow_s + (passed_s if rate.kpi == SLOW_RATIO else 0.0)
        weight = waits.wait_s / waits.slow_wait_s if rate.may_be_queue and waits.slow_wait_s > waits.wait_s else 1.0
        return replace(harm, sum_s=sum_s + weight * rate.rate * passed_s, slow_s=slow_s)
    pause_s = now_s - harm.quiet_s
    if pause_s < waits.end_wait_s:
        return replace(harm, quiet_s=None)
    return replace(harm, quiet_s=None, wave_s=now_s, longest_pause_s=max(harm.longest_pause_s, pause_s))


def with_failures(harm: Harm, view: NodeView, service: ServiceId, now_s: float, passed_s: float) -> Harm:
    """Return the harm with the requests that have failed since the tick before."""
    services = view.topology.services
    account = view.findings.account(services.index(service)) if service in services else None
    # A failure is in the account for the length of its window, also after a drain has ended the harm.
    if account is None or (harm.quiet_s is not None and now_s - harm.quiet_s > account.window_s):
        return harm
    return replace(harm, failed=harm.failed + account.bad * min(passed_s / account.window_s, 1.0))
