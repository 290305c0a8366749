"""Decides whether one server may still be starting. It is then neither restarted nor judged.

A server that loads refuses connections or answers 503, and most sources count that like any other error. So errors
within `start_timeout_s` of a start are no evidence of a fault, unless a probe or a log shows an error of another kind.
"""

import math
from dataclasses import dataclass

RETRY_MIN_S = 20.0  # shortest drain of a server that was not ready for its requests
RETRY_MAX_S = 90.0  # longest such drain; in between, it lasts half as long as the start had taken
STOP_WAIT_S = 12.0  # wait for a server to stop after its repair program, which may have returned early


@dataclass(slots=True)
class Start:
    """A server from its start until it has served well. Times are plant seconds.

    Attributes:
        at_s: its latest start, or the end of its repair program.
        first_s: its first start; earlier than `at_s` if it keeps crashing.
        timeout_s: how long a start may take.
        repair_s: when its repair program was run; None if IACE has not started it.
        is_ready: whether nothing shows at present that it is down or loading.
        is_stopped: whether it refuses connections at present.
        not_ready_s: when it was last seen down or loading.
        has_restarted: whether anything shows that the old process has ended.
        has_fault: whether its requests have shown a fault since then that no start explains.
    """

    at_s: float
    first_s: float
    timeout_s: float
    repair_s: float | None = None
    is_ready: bool = True
    is_stopped: bool = False
    not_ready_s: float = -math.inf
    has_restarted: bool = False
    has_fault: bool = False

    def is_overdue(self, now_s: float) -> bool:
        """Whether its time to start is over."""
        return now_s - self.at_s >= self.timeout_s

    def is_awaited(self, now_s: float) -> bool:
        """Whether it is not ready, and still has time."""
        return not self.is_ready and not self.is_overdue(now_s)

    def note_readiness(self, now_s: float, *, is_ready: bool) -> None:
        """Take in whether it is ready. What its requests have shown before a start no longer counts."""
        self.is_ready = is_ready
        if not is_ready:
            self.not_ready_s = now_s
            self.has_fault = False

    def note_bad_requests(self, now_s: float, *, are_failures: bool) -> None:
        """Take in that it looks bad in service, by failures that a start may cause, or in another way."""
        self.has_fault = self.is_ready and (not are_failures or self.is_overdue(now_s))

    def explains_fault(self, now_s: float, *, fails_probe: bool) -> bool:
        """Whether the start may explain all that is wrong with the server."""
        if not self.is_ready:
            return not self.is_overdue(now_s)
        return not self.has_fault and not fails_probe

    def is_retry_due(self, now_s: float, isolated_s: float) -> bool:
        """Whether a server that was drained at `isolated_s` should get a few requests again."""
        wait_s = min(max((isolated_s - self.first_s) / 2.0, RETRY_MIN_S), RETRY_MAX_S)
        return self.is_ready and now_s - isolated_s >= wait_s
