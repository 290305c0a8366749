"""Asks several balancers that share the work, so that one that is down or hangs delays no other."""

import threading
import time
from collections.abc import Callable, Collection

from metrics.errors import PlantError

PROBE_S = 5.0  # the timeout of a question in the background
SLOW_FAILURE_S = 0.1  # a balancer that fails more quickly, as with a refused connection, is simply asked again
CHECK_EVERY_S = 0.5  # so about once a tick
CHECK_SHARE = 0.1  # of a call's time, for which a check waits
CHECK_MIN_S = 0.15
CHECK_FACTOR = 4.0  # times the duration of its latest probe, for which a check waits for a distant or busy balancer


class FanOut[B]:
    """Remembers which balancers hang. They are only probed, in the background, until they answer again.

    `probe` gets a balancer and a deadline in monotonic time, and raises `PlantError` without an answer. It may run
    in another thread. It is quick whatever the size of the site, so it also finds a new hang long before the timeout of
    a real question would.

    Attributes:
        errors: why each balancer that is away has not answered.
    """

    def __init__(self, probe: Callable[[B, float], object]) -> None:
        self.errors: dict[B, PlantError] = {}
        self._probe = probe
        self._probes: dict[B, _Probe] = {}
        self._latencies_s: dict[B, float] = {}  # of the latest probe
        self._checked_at = time.monotonic()

    def ask_each[T](self, balancers: Collection[B], ask: Callable[[B, float], T], deadline: float) -> dict[B, T]:
        """Return what `ask` gives for each balancer that answers; raise the last `PlantError` if none does.

        `ask` gets a balancer and its deadline. The time is divided, so that a balancer that begins to hang leaves
        enough for the others and the caller.
        """
        has_others = len(balancers) > 1
        reachable = [balancer for balancer in balancers if not self._hangs(balancer)]
        if len(reachable) > 1 and time.monotonic() - self._checked_at >= CHECK_EVERY_S:
            reachable = [balancer for balancer in reachable if self._passes_check(balancer, deadline)]
            self._checked_at = time.monotonic()
        reachable = reachable or list(balancers)
        answers = {}
        for number, balancer in enumerate(reachable):
            start_time = time.monotonic()
            share_s = (deadline - start_time) / (len(reachable) - number + (len(reachable) > 1))
            try:
                answers[balancer] = ask(balancer, start_time + share_s)
            except PlantError as error:
                self.errors[balancer] = error
                if has_others and balancer not in self._probes and time.monotonic() - start_time > SLOW_FAILURE_S:
                    self._start_probe(balancer)
            else:
                self.errors.pop(balancer, None)
                self._probes.pop(balancer, None)
        if reachable and not answers:
            raise self.errors[reachable[-1]]
        return answers

    def _passes_check(self, balancer: B, deadline: float) -> bool:
        """Probe a balancer with a short timeout. If that runs out, it is only probed in the background from now on."""
        start_time = time.monotonic()
        left_s = deadline - start_time
        timeout_s = max(CHECK_MIN_S, CHECK_SHARE * left_s, CHECK_FACTOR * self._latencies_s.get(balancer, left_s))
        timeout_s = min(timeout_s, left_s / 3)  # the question itself would not wait longer
        try:
            self._probe(balancer, start_time + timeout_s)
        except PlantError as error:
            if time.monotonic() - start_time > SLOW_FAILURE_S:
                self.errors[balancer] = error
                self._start_probe(balancer)
                return False
        else:
            self._latencies_s[balancer] = time.monotonic() - start_time
        return True

    def _hangs(self, balancer: B) -> bool:
        probe = self._probes.get(balancer)
        if probe is not None and not probe.is_alive():
            if probe.is_responsive:
                self._latencies_s[balancer] = probe.duration_s
                del self._probes[balancer]
            else:
                self._start_probe(balancer)
        return balancer in self._probes

    def _start_probe(self, balancer: B) -> None:
        self._probes[balancer] = _Probe(lambda: self._probe(balancer, time.monotonic() + PROBE_S))
        self._probes[balancer].start()


class _Probe(threading.Thread):
    """One question to a balancer that hangs. It does not delay the end of the process."""

    def __init__(self, ask: Callable[[], object]) -> None:
        super().__init__(name="iace-balancer-probe", daemon=True)
        self.is_responsive = False  # it has answered, or has failed quickly
        self.duration_s = 0.0
        self._ask = ask

    def run(self) -> None:
        start_time = time.monotonic()
        try:
            self._ask()
        except PlantError:
            self.is_responsive = time.monotonic() - start_time <= SLOW_FAILURE_S
        else:
            self.is_responsive = True
        self.duration_s = time.monotonic() - start_time
