"""Notices that the requests of a service have risen at the same time as its response time.

A crawler raises the mean response time with its expensive pages, although visitors may be as quick as ever. Counters
cannot separate the two. They do show that the additional requests came at the same time, so a release is not the cause.

The method is a before-and-after comparison of exponentially weighted means. Once the response time has risen, the
request rate is tested against the earlier one by a z-test of two Poisson rates, with a minimum effect size.
"""

import math
from dataclasses import dataclass

from metrics.fleet.usual.periods import ALIKE_TIMES, LATELY_S

LATEST_S = 60.0  # time constant of the figures since a rise
ONSET_S = 180.0  # time after the response time rose within which the requests must have risen too
RISE_MIN = 0.15  # of the earlier requests; the time of day adds far less within `ONSET_S`
NOISE_DEVIATIONS = 3.5  # threshold of the z-test; high because every sample of the onset is a further test
FOLLOW_S = 1200.0  # time constant with which the earlier requests follow the time of day during a rise
ORDINARY_S = 1800.0  # time after which a rise is ordinary traffic, if the service is not slow for that load
EXPENSIVE_MS = 3000.0  # if each additional request would have to take longer, the others are slow too
WORSE_TIMES = 2.0  # the others are also slow if that time grows to this multiple of its value at the onset


@dataclass(slots=True)
class RequestRise:
    """The requests a second of a whole service, and its response time.

    Attributes:
        before_rate, before_ms, before_s: the means before the response time rose, and the time that they cover.
        rate, time_ms, longer_s: the means of the latest minute, and the time since the response time rose.
        extra_rate, extra_ms: the requests that came at the onset, and how long each takes if it alone is slow; else 0.
    """

    before_rate: float = 0.0
    before_ms: float = 0.0
    before_s: float = 0.0
    rate: float = 0.0
    time_ms: float = 0.0
    longer_s: float = 0.0
    extra_rate: float = 0.0
    extra_ms: float = 0.0

    def add(self, length_s: float, rate: float, time_ms: float, *, is_calm: bool) -> None:
        """Take in the latest seconds; `is_calm` says whether the service is as quick as usual for its load."""
        has_settled = is_calm and self.longer_s > (ORDINARY_S if self.extra_rate else ONSET_S)
        if has_settled:
            self.before_s = 0.0
            self.extra_rate = 0.0
        is_as_before = not self.before_s or time_ms <= ALIKE_TIMES * self.before_ms
        if is_as_before and not self.extra_rate:
            self._add_before(length_s, rate, time_ms)
        else:
            self._add_longer(length_s, rate, time_ms)

    def is_raised(self) -> bool:
        """Return whether there is such a rise now."""
        # The rate of a minute varies much by chance, so a third of the rise is enough to continue it.
        return self.extra_rate > 0.0 and self.rate - self.before_rate > self.extra_rate / 3.0

    def can_explain(self) -> bool:
        """Return whether the additional requests of a rise could have raised the response time alone."""
        return self._additional_ms(self.extra_rate) <= EXPENSIVE_MS

    def _add_before(self, length_s: float, rate: float, time_ms: float) -> None:
        self.before_s = min(self.before_s + length_s, max(LATELY_S, length_s))
        part = length_s / self.before_s
        self.before_rate += part * (rate - self.before_rate)
        self.before_ms += part * (time_ms - self.before_ms)
        self.longer_s = 0.0

    def _add_longer(self, length_s: float, rate: float, time_ms: float) -> None:
        self.longer_s += length_s
        measured_s = min(self.longer_s, max(LATEST_S, length_s))
        part = length_s / measured_s
        self.rate += part * (rate - self.rate)
        self.time_ms += part * (time_ms - self.time_ms)
        extra_rate = self.rate - self.before_rate
        if self.longer_s <= ONSET_S and self._is_clear(extra_rate, measured_s):
            self.extra_rate = extra_rate
            self.extra_ms = self._additional_ms(extra_rate)
        elif self.extra_rate and self._has_ended():
            self.extra_rate = 0.0
        elif self.is_raised():
            # A crawler can stay for hours, while the visitors go to bed.
            drift = (extra_rate - self.extra_rate) * min(length_s / FOLLOW_S, 1.0)
            self.before_rate = max(self.before_rate + drift, 0.0)

    def _is_clear(self, extra_rate: float, measured_s: float) -> bool:
        """Whether the rise is both large and significant; the variance is that of a difference of Poisson rates."""
        variance = max(self.before_rate, 1.0 / self.before_s) * (1.0 / measured_s + 1.0 / self.before_s)
        return extra_rate > max(RISE_MIN * self.before_rate, NOISE_DEVIATIONS * math.sqrt(variance))

    def _has_ended(self) -> bool:
        """Whether the additional requests have gone, or no longer go together with the response time."""
        if self.rate <= self.before_rate or self.time_ms <= ALIKE_TIMES * self.before_ms:
            return True
        # A slow release or database can come during a crawl.
        extra_rate = max(self.extra_rate, self.rate - self.before_rate)
        return self.longer_s > ONSET_S and self._additional_ms(extra_rate) > WORSE_TIMES * self.extra_ms

    def _additional_ms(self, extra_rate: float) -> float:
        """Return how long each of so many additional requests must take, if all others are as quick as before."""
        return self.before_ms + (self.time_ms - self.before_ms) * self.rate / extra_rate
