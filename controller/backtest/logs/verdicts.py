"""Records what the daemon's model says of each server in the course of a log, so that the governor can be given it."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

import numpy as np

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

    def fault_at(self, at_s: float) -> Fault:
        """Return the fault with about the bad requests that it had at this time."""
        bad = np.interp(at_s, (self.from_s, self.until_s), (self.fault.bad, self.bad))
        return replace(self.fault, bad=int(bad))


class Verdicts:
    """The verdicts of one pass over a log.

    Attributes:
        all: in the order in which they became known.
    """

    def __init__(self) -> None:
        self.all: list[Verdict] = []
        self._open: dict[tuple[FaultKey, Excuse | None], Verdict] = {}

    def add(self, at_s: float, showing: Iterable[Fault], faults: Iterable[Fault]) -> None:
        """Note the faults that are `showing` at the end of an interval; `faults` are all that it has had."""
        latest = {key_of(fault): fault for fault in faults}
        earlier, self._open = self._open, {}
        for fault in showing:
            key = (key_of(fault), fault.excuse)
            if (verdict := earlier.pop(key, None)) is None:
                verdict = Verdict(fault, at_s, at_s, fault.bad)
                self.all.append(verdict)
            self._open[key] = verdict
        # A verdict ends with the last bad request, since a drained server would not have had the requests after it.
        for verdicts, end_s in ((self._open, at_s), (earlier, at_s - 1.0)):
            for (fault_key, _), verdict in verdicts.items():
                fault = latest.get(fault_key, verdict.fault)
                verdict.until_s = max(verdict.until_s, min(fault.until_s, end_s))
                verdict.bad = max(verdict.bad, fault.bad)
        # Only the requests that end a silence show that it was a hang.
        hangs = (fault for fault in latest.values() if fault.kind is FaultKind.SILENT)
        self.all += [Verdict(fault, fault.proven_s, fault.until_s, 0) for fault in hangs]


def key_of(fault: Fault) -> FaultKey:
    """Return what stays the same while a fault goes on."""
    return fault.server, fault.kind, fault.since_s
