"""Records when each fault showed in a log, so that the daemon can read those times second by second."""

from collections.abc import Iterable
from dataclasses import dataclass

from metrics.excuses import Excuse
from metrics.fleet.requests.faults import Fault, FaultKind

FaultKey = tuple[int, FaultKind, float]  # the server, the kind and the beginning


@dataclass(slots=True, eq=False)
class Verdict:
    """A time in which a fault showed with the same excuse, or without one.

    Attributes:
        fault: as it was at `from_s`, with its excuse.
        bad: its bad requests at `until_s`.
    """

    fault: Fault
    from_s: float
    until_s: float
    bad: int


class Verdicts:
    """Appends the verdicts of one pass over a log to a list, in the order in which they become known."""

    def __init__(self, verdicts: list[Verdict]) -> None:
        self._verdicts = verdicts
        self._open: dict[tuple[FaultKey, Excuse | None], Verdict] = {}

    def add(self, at_s: float, showing: Iterable[Fault], faults: Iterable[Fault]) -> None:
        """Note the faults that are `showing` at the end of an interval; `faults` are all that it has had."""
        latest = {key_of(fault): fault for fault in faults}
        earlier, self._open = self._open, {}
        for fault in showing:
            key = (key_of(fault), fault.excuse)
            if (verdict := earlier.pop(key, None)) is None:
                verdict = Verdict(fault, at_s, at_s, fault.bad)
                self._verdicts.append(verdict)
            self._open[key] = verdict
        # A verdict ends with the last bad request, since a drained server would not have had the requests after it.
        for verdicts, end_s in ((self._open, at_s), (earlier, at_s - 1.0)):
            for (fault_key, _), verdict in verdicts.items():
                fault = latest.get(fault_key, verdict.fault)
                verdict.until_s = max(verdict.until_s, min(fault.until_s, end_s))
                verdict.bad = max(verdict.bad, fault.bad)
        # Only the requests that end a silence show that it was a hang.
        hangs = (fault for fault in latest.values() if fault.kind is FaultKind.SILENT)
        self._verdicts += [Verdict(fault, fault.proven_s, fault.until_s, 0) for fault in hangs]


def key_of(fault: Fault) -> FaultKey:
    """Return what stays the same while a fault goes on."""
    return fault.server, fault.kind, fault.since_s
