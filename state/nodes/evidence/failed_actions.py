"""Remembers the drains and readmissions that have failed, so that each is retried after a growing wait.

The back-off follows the fixed table `RETRY_WAITS_S`, for each server and kind of action. It is kept in memory only: a
restarted controller tries again immediately.
"""

from typing import NamedTuple

from metrics.observation import NodeId
from state.journal.records import Intent, IntentKind

RETRY_WAITS_S = (2.0, 8.0, 30.0, 60.0)  # after each failure in a row; the last one is repeated
MEMORY_S = 600.0  # a later failure counts as the first one again


class FailedAction(NamedTuple):
    """The latest failure of an action on a server. `retry_time` is plant time."""

    reason: str
    attempts: int
    retry_time: float


class FailedActions:
    """The latest failure of each kind of action on each server."""

    def __init__(self) -> None:
        self._failures: dict[tuple[NodeId, IntentKind], FailedAction] = {}

    def add(self, intent: Intent, reason: str, now_s: float) -> None:
        """Record that an action was refused, or had no effect."""
        self._failures = {
            key: failure for key, failure in self._failures.items() if now_s - failure.retry_time < MEMORY_S
        }
        previous = self._failures.get((intent.node, intent.kind))
        attempts = 1 if previous is None else previous.attempts + 1
        wait_s = RETRY_WAITS_S[min(attempts, len(RETRY_WAITS_S)) - 1]
        self._failures[intent.node, intent.kind] = FailedAction(reason, attempts, now_s + wait_s)

    def forget(self, intent: Intent) -> None:
        """Delete the failures of an action that has now succeeded."""
        self._failures.pop((intent.node, intent.kind), None)

    def waiting(self, server: NodeId, kind: IntentKind, now_s: float) -> FailedAction | None:
        """Return the failure that delays this action, or None if it may be tried now."""
        failure = self._failures.get((server, kind))
        return failure if failure is not None and now_s < failure.retry_time else None
