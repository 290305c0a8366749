"""Learns the usual response time of one service, and detects when the service is slower than that.

The method is a one-sided CUSUM (Page 1954) of ln(response time / limit), where the limit is `SLOWER_TIMES` the baseline
for the present load (`periods.py`). The sum is called `evidence`. A slowdown begins when it reaches
`EVIDENCE_REQUIRED`, and ends when it is back at 0.

The baseline learns only from *calm* time, in which the service is neither slow nor failing. So slowness stops being a
problem only if it recurs at the same time of most days, or if the governor *accepts* it as the new normal. A second
CUSUM ends an acceptance when the old speed returns.

If an access log shows a shift to heavier requests, only the response time of the usual mix is judged.

Source: docs/usual.md.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from metrics.figures import MoreRequests, Slowdown, Usual
from metrics.fleet.usual.periods import ALIKE_TIMES, ANSWERS_MIN, CALM_MIN_S, LATELY_S, Periods
from metrics.fleet.usual.request_rise import RequestRise
from metrics.time_text import DAY_S, HOUR_S

SLOWER_TIMES = 1.75  # multiple of the usual response time from which a service, or a second of a server, is slow
NOTICEABLE_MS = 20.0  # least rise in the response time that can count as slow
# The CUSUM threshold. A service that takes ten times as long reaches it after 12 s, and twice as long after 150 s.
EVIDENCE_REQUIRED = 20.0
EVIDENCE_A_SECOND_MAX = math.log(10.0 / SLOWER_TIMES)  # cap of one second's CUSUM step, against spikes
SETTLING_S = HOUR_S  # time that the limits for single servers need to adapt to an accepted response time
OUTDATED_S = DAY_S / 2.0  # time without requests after which earlier slowness is forgotten
LASTING_S = 2.0 * HOUR_S  # time after which a much quicker speed is learned, and a new baseline is trusted


class HeavierMix(NamedTuple):
    """The requests in a service's log, while they are more work than those of its last calm minutes.

    Attributes:
        slower_times: how many times as long the requests of those minutes take now.
        time_ms: the duration of the requests that bring most of the additional work.
        route: their route; "" if no route has most of that work.
        is_slower: whether the additional requests have themselves become slow since they came.
    """

    slower_times: float
    time_ms: float
    route: str
    is_slower: bool = False


class Sample(NamedTuple):
    """A typical server of a service in the latest seconds.

    Attributes:
        at_s, length_s: the end of that time, and its length.
        evidence_s: how many seconds of independent measurements it is worth.
        time_ms, rate: the response time, and the good answers a second.
        is_failing: whether many of the service's requests fail, or wait at the balancer.
        tolerated_ms: by how much the user's settings allow it to be slower in any case.
        answer_rate: `rate` with the answers that have waited at the balancer; 0 if many are errors.
        service_rate: the requests a second of the whole service, good or not; None if some were not counted.
        knows_mix, heavier_mix: whether a log shows its usual mix of requests, and the present one if that is heavier.
    """

    at_s: float
    length_s: float
    evidence_s: float
    time_ms: float
    rate: float
    is_failing: bool = False
    tolerated_ms: float = 0.0
    answer_rate: float = 0.0
    service_rate: float | None = None
    knows_mix: bool = False
    heavier_mix: HeavierMix | None = None


@dataclass(slots=True)
class Present:
    """What is stored of a service besides its periods. Times are Unix times, and 0 means never.

    Attributes:
        seen_at: its latest sample.
        calm_at, calm_ms: the latest time without any sign of slowness, and the response time in the minutes before.
        evidence: the CUSUM of its slowness; at most `EVIDENCE_REQUIRED`.
        slow_at: since when it is known to be slow; 0 if it is not.
        accepted_at, accepted_ms: when slowness was last accepted as the new normal, and the response time then.
        former_ms: the response time before that slowness; 0 if it is unknown, or if the acceptance has ended.
        accepted_rate: the good answers a second when the service last was about as slow as accepted.
        returned_at: when its old speed ended that acceptance.
    """

    seen_at: float = 0.0
    calm_at: float = 0.0
    calm_ms: float = 0.0
    evidence: float = 0.0
    slow_at: float = 0.0
    accepted_at: float = 0.0
    accepted_ms: float = 0.0
    former_ms: float = 0.0
    accepted_rate: float = 0.0
    returned_at: float = 0.0


class ServiceMemory:
    """The past and the present of one service.

    Attributes:
        is_calm: whether the latest sample has shown no sign of slowness.
        is_ordinary: whether it is calm, and no heavier mix of requests has raised its response time.
    """

    def __init__(
        self, periods: Periods | None = None, present: Present | None = None, rise: RequestRise | None = None
    ) -> None:
        self.periods = periods or Periods()
        self.present = present or Present()
        self.rise = rise or RequestRise()
        self.is_calm = False
        self.is_ordinary = False
        self._harmless_s = 0.0  # for how long a heavier mix has not raised the response time
        self._quick_s = 0.0  # recent time at a much quicker speed than usual, minus the other time
        self._latest = Sample(at_s=0.0, length_s=0.0, evidence_s=0.0, time_ms=0.0, rate=1.0)
        self._return_evidence = 0.0  # CUSUM for the return of the speed before an acceptance

    @property
    def has_acceptance(self) -> bool:
        """Whether slowness was accepted as the new normal, and the old speed has not returned since."""
        return self.present.accepted_ms > 0.0

    def copy(self) -> ServiceMemory:
        """Return a copy that changes independently."""
        return ServiceMemory(self.periods.copy(), replace(self.present), replace(self.rise))

    def add(self, sample: Sample) -> Usual:
        """Take in a sample, and return what is usual at its time and load."""
        present = self.present
        if abs(sample.at_s - present.seen_at) > OUTDATED_S:
            present.evidence = 0.0
            present.slow_at = 0.0
        if abs(sample.at_s - present.seen_at) > sample.length_s + LATELY_S:
            self.rise = RequestRise()  # the time of day has changed the requests while IACE did not run
        present.seen_at = sample.at_s
        self._latest = sample
        if present.former_ms and not sample.is_failing:  # errors are often quick
            self._weigh_return(sample)
        elif present.former_ms and sample.answer_rate > 0.0:
            # The users' retries can keep the balancer's queue full for long after a rollback.
            self._weigh_return(sample._replace(rate=sample.answer_rate))
        usual_ms, measured_ms = self.periods.usual_times(sample.rate)
        if math.isnan(usual_ms) and present.slow_at and present.calm_ms:  # the slowness has outlasted all calm periods
            usual_ms = present.calm_ms
            measured_ms = present.calm_ms
        limit_ms = math.inf if math.isnan(usual_ms) else _limit_ms(usual_ms, sample)
        sample = self._with_usual_mix(sample, usual_ms)
        self.weigh(sample, limit_ms)
        if present.slow_at:
            self.periods.add_slow(sample.at_s, sample.time_ms)
        elif sample.time_ms <= limit_ms and not sample.is_failing:
            self._learn(sample, usual_ms)
        self.is_calm = present.calm_at == sample.at_s
        # A few very long requests take a while to show in the response time, and must not become usual meanwhile.
        is_harmless = self._latest.heavier_mix is not None and sample.heavier_mix is None
        self._harmless_s = self._harmless_s + sample.length_s if is_harmless else 0.0
        self.is_ordinary = self.is_calm and (self._latest.heavier_mix is None or self._harmless_s > LATELY_S)
        # Frequent reloads hide the longest requests, which would look like the end of a crawl.
        if sample.service_rate is not None:
            self.rise.add(sample.length_s, sample.service_rate, self._latest.time_ms, is_calm=self.is_ordinary)
        return self._figures(sample, usual_ms, measured_ms)

    def note_idle(self, at_s: float) -> None:
        """Note that the service has no requests, so that a later slowdown is not dated to before this time."""
        self.rise = RequestRise()
        if not self.present.evidence:
            self.present.calm_at = at_s

    def accept(self, at_s: float) -> bool:
        """Accept the present speed as normal if the service was slow at `at_s` or unseen since; return whether so.

        The second happens if another controller has governed meanwhile.
        """
        present = self.present
        if not (0.0 < present.slow_at <= at_s or present.seen_at < at_s):
            return False
        former_ms = present.calm_ms or self.periods.usual_times(self._latest.rate).expected_ms
        self.periods.forget_calm()
        now_s = max(present.seen_at, at_s)
        self.present = Present(
            seen_at=now_s,
            accepted_at=now_s,
            accepted_ms=self._latest.time_ms,
            former_ms=0.0 if math.isnan(former_ms) else former_ms,
        )
        self._return_evidence = 0.0
        return True

    def _with_usual_mix(self, sample: Sample, usual_ms: float) -> Sample:
        """Return the sample with the time that the usual requests take, if heavier ones have raised its mean."""
        mix = sample.heavier_mix
        calm_ms = self.present.calm_ms
        if mix is None or not calm_ms or sample.is_failing:  # in the balancer's queue, all kinds of requests wait
            return sample._replace(heavier_mix=None)
        usual_mix_ms = usual_ms if mix.slower_times <= ALIKE_TIMES else calm_ms * mix.slower_times
        if not sample.time_ms > ALIKE_TIMES * usual_mix_ms:  # the heavier requests have hardly changed the mean
            return sample._replace(heavier_mix=None)
        return sample if mix.is_slower else sample._replace(time_ms=usual_mix_ms)

    def _weigh_return(self, sample: Sample) -> None:
        """Do one step of the CUSUM that ends an acceptance; its reference is midway between old and accepted speed."""
        present = self.present
        slow_ms = max(present.accepted_ms, _limit_ms(present.former_ms, sample))
        if ALIKE_TIMES * sample.time_ms >= slow_ms:
            present.accepted_rate = sample.rate
        # A service that is slow only under load is quick every night, although nothing was rolled back.
        loaded_ms = sample.time_ms * max(present.accepted_rate / sample.rate, 1.0)
        halfway_ms = math.sqrt(present.former_ms * slow_ms)
        step = math.log(halfway_ms / max(loaded_ms, present.former_ms)) * sample.evidence_s
        self._return_evidence = max(self._return_evidence + step, 0.0)
        if self._return_evidence >= EVIDENCE_REQUIRED:
            self._end_acceptance(sample)

    def _end_acceptance(self, sample: Sample) -> None:
        """Replace what was learned from the accepted slowness, so that the next slowdown is found at once."""
        present = self.present
        present.calm_ms = max(sample.time_ms, present.former_ms)  # some very quick seconds must not set the standard
        self.periods.forget_calm()
        self.periods.add_calm(sample.at_s, max(CALM_MIN_S, ANSWERS_MIN / sample.rate), present.calm_ms, sample.rate)
        present.accepted_ms = 0.0
        present.former_ms = 0.0
        present.returned_at = sample.at_s

    def weigh(self, sample: Sample, limit_ms: float) -> None:
        """Do one CUSUM step. Slowness begins at `EVIDENCE_REQUIRED`, and ends at 0."""
        present = self.present
        step = min(math.log(sample.time_ms) - math.log(limit_ms), EVIDENCE_A_SECOND_MAX) * sample.evidence_s
        present.evidence = min(max(present.evidence + step, 0.0), EVIDENCE_REQUIRED)
        if not present.evidence:
            present.slow_at = 0.0
        elif present.evidence == EVIDENCE_REQUIRED and not present.slow_at:
            present.slow_at = sample.at_s

    def _learn(self, sample: Sample, usual_ms: float) -> None:
        """Add a calm sample to the baseline, unless its requests or its speed are untypical."""
        present = self.present
        has_other_requests = sample.heavier_mix is not None or self.rise.is_raised()
        is_typical = not has_other_requests and not self._is_odd_stretch(sample, usual_ms)
        if is_typical:
            self.periods.add_calm(sample.at_s, sample.length_s, sample.time_ms, sample.rate)
        if present.evidence:
            return
        if is_typical and not math.isnan(usual_ms):
            earlier_ms = present.calm_ms or usual_ms
            part = min(abs(sample.at_s - present.calm_at) / LATELY_S, 1.0)
            present.calm_ms = earlier_ms + part * (sample.time_ms - earlier_ms)
        present.calm_at = sample.at_s

    def _is_odd_stretch(self, sample: Sample, usual_ms: float) -> bool:
        """Count the sample, and return whether the service is far quicker than usual, and has not been so for long.

        A maintenance page or a flood of cached requests must not set the standard: the ordinary speed would be slow by
        it, and slow time never corrects it. A real gain in speed outlasts the calm time that speaks against it.
        """
        before_ms = min(usual_ms, self.present.calm_ms or usual_ms)
        if not _limit_ms(sample.time_ms, sample) < before_ms:
            self._quick_s = max(self._quick_s - sample.length_s, 0.0)
            return False
        self._quick_s = min(self._quick_s + sample.length_s, LASTING_S)
        if self._quick_s < self.periods.calm_s():
            return self._quick_s < LASTING_S
        # All that IACE has seen before was a slowdown. Its time would hide the next one.
        self.periods.forget_calm()
        self.periods.add_calm(sample.at_s, self._quick_s, sample.time_ms, sample.rate)
        self.present.calm_ms = sample.time_ms
        self._quick_s = 0.0
        return False

    def _figures(self, sample: Sample, usual_ms: float, measured_ms: float) -> Usual:
        present = self.present
        # Slowness that never ends is there at this time of every day too, but it is no nightly job.
        is_lasting = 0.0 < present.slow_at < sample.at_s - DAY_S
        allowed_ms = 0.0 if is_lasting else self.periods.recurring_ms(sample.at_s)
        if sample.at_s - present.accepted_at < SETTLING_S:
            allowed_ms = max(allowed_ms, present.accepted_ms)
        is_allowed = allowed_ms > 0.0 and sample.time_ms <= _limit_ms(allowed_ms, sample)
        slowdown = None
        # The evidence takes a while to fade, and a service that has recovered is not called slow meanwhile.
        if present.slow_at and not is_allowed and sample.time_ms > ALIKE_TIMES * usual_ms:
            before_ms = present.calm_ms or usual_ms
            slowdown = Slowdown(sample.at_s, sample.time_ms, present.slow_at, before_ms, present.calm_at)
        elif sample.heavier_mix is not None:
            # A server's mean in a single second can be that of the heavy requests alone.
            allowed_ms = max(allowed_ms, sample.heavier_mix.time_ms)
        # Servers that take longer at the same load are smaller, or do heavier work.
        are_alike = not present.slow_at and 0.0 < present.calm_ms <= ALIKE_TIMES * usual_ms
        carried_rate = self.periods.carried_rate(sample.at_s, present.calm_ms / ALIKE_TIMES) if are_alike else 0.0
        is_newly_accepted = present.former_ms > 0.0 and sample.at_s - present.accepted_at < DAY_S
        # IACE may have started during a slowdown. So its first hours only show that a slow service can be quicker.
        is_first_impression = not present.accepted_at and self.periods.calm_s() < LASTING_S
        return Usual(
            time_ms=usual_ms,
            measured_ms=math.nan if is_first_impression and slowdown is None else measured_ms,
            calm_ms=present.calm_ms if present.calm_ms and not is_first_impression else math.nan,
            allowed_ms=allowed_ms,
            carried_rate=carried_rate,
            slowdown=slowdown,
            returned_at=present.returned_at,
            more_requests=self._more_requests(sample),
            former_ms=present.former_ms if is_newly_accepted else math.nan,
        )

    def _more_requests(self, sample: Sample) -> MoreRequests | None:
        rise = self.rise
        if not rise.is_raised():
            return None
        if sample.knows_mix:  # a log shows itself which requests are slow
            may_be_only_slow_ones = sample.heavier_mix is not None and not self.present.slow_at
        else:  # failures, or a queue at the balancer, show an overload
            may_be_only_slow_ones = not sample.is_failing and rise.can_explain()
        mix = self._latest.heavier_mix
        return MoreRequests(rise.before_rate, rise.rate, "" if mix is None else mix.route, may_be_only_slow_ones)


def proves_slowness(times_ms: Iterable[float], usual_ms: float, step_s: float) -> bool:
    """Return whether these response times, each lasting `step_s`, take the CUSUM to its threshold."""
    memory = ServiceMemory()
    for time_ms in filter(None, times_ms):
        sample = Sample(1.0, step_s, step_s, time_ms, 0.0)
        memory.weigh(sample, _limit_ms(usual_ms, sample))
        if memory.present.slow_at:
            return True
    return False


def _limit_ms(usual_ms: float, sample: Sample) -> float:
    """Return the response time above which a service is slower than `usual_ms`."""
    return max(SLOWER_TIMES * usual_ms, usual_ms + max(sample.tolerated_ms, NOTICEABLE_MS))
