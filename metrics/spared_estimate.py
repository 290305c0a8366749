"""Defines the estimate of the requests that IACE spares users, which a kind of system may supply."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple, Self

if TYPE_CHECKING:  # they import NumPy, and `iace status` reads the totals without it
    from metrics.findings import Findings
    from metrics.observation import NodeId, Servers, Topology

SPARED_NOTE = "spared_requests"
PREFIX = "node."
# Of the series, by the fields of `RequestTotals`.
ENDS = (".avoided_failed", ".avoided_slow", ".failed", ".slow", ".least_failed", ".least_slow")


class RequestTotals(NamedTuple):
    """The bad requests that IACE has spared users, and those that they still got from bad servers; all estimates.

    Attributes:
        spared_failed, spared_slow: the best guess, which only JSON has.
        failed, slow: those that users got.
        least_failed, least_slow: the spared requests of the times in which the fault is known to have lasted.
    """

    spared_failed: float = 0.0
    spared_slow: float = 0.0
    failed: float = 0.0
    slow: float = 0.0
    least_failed: float = 0.0
    least_slow: float = 0.0

    @property
    def spared(self) -> float:
        """The spared requests of both kinds."""
        return self.spared_failed + self.spared_slow

    @classmethod
    def summed(cls, parts: Iterable[RequestTotals]) -> Self:
        """The sum of these totals."""
        return cls(*map(sum, zip(*parts, strict=True)))

    def points(self, server: str) -> dict[str, float]:
        """The totals of one tick by series, without those that are 0."""
        return {f"{PREFIX}{server}{end}": value for end, value in zip(ENDS, self, strict=True) if value}


class IsolationOutcome(NamedTuple):
    """What is known so far of the isolation of a server. `helped` is None without a verdict."""

    node: NodeId
    is_by_policy: bool
    helped: bool | None
    has_harmed: bool


class SparedEstimate:
    """The estimate of a system without requests, which is always empty; `SparedRequests` is that of a fleet."""

    def stored(self, unix_s: float, *, is_final: bool) -> str:
        """Return a text for the next process; "" if there is nothing to continue. `is_final` if no tick follows."""
        del unix_s, is_final
        return ""

    def resume(self, text: str, unix_s: float) -> None:
        """Continue with what `stored` has returned."""

    def note(self, isolation: IsolationOutcome) -> None:
        """Take in the latest state of an isolation."""

    def tick(self, at_s: float, topology: Topology, servers: Servers, findings: Findings) -> dict[str, float]:
        """Return the requests since the last tick, by series of the telemetry store."""
        del at_s, topology, servers, findings
        return {}
