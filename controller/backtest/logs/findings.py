"""Presents the proven faults of a log to the governor, as the findings of one tick."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from metrics.excuses import EXCUSED
from metrics.findings import Check, Finding, Findings, Measured, Unjudged, Verdict
from metrics.fleet.detector.proofs import limited_excess
from metrics.fleet.requests.faults import Fault, FaultKind
from metrics.observation import Bools, Floats

SIGNALS = ("errors", "slow")


def score_of(fault: Fault, bad_min: float) -> float:
    """Return the score that the daemon gives a fault, where 1 is critical. The requests of a hang are not logged."""
    return float(limited_excess(fault.excess, math.inf if fault.kind is FaultKind.SILENT else fault.bad, bad_min))


@dataclass(frozen=True, slots=True, eq=False)
class LogFindings(Findings):
    """The servers of one service. A server in service is healthy unless it has a proven fault.

    Attributes:
        faults: the worst fault of some servers with its description, by index.
        bad_min: the fewest bad requests that can be critical.
    """

    critical: ClassVar[float] = 1.0
    sees_isolated: ClassVar[bool] = False
    separates_clusters: ClassVar[bool] = True
    names: ClassVar[tuple[str, ...]] = SIGNALS

    tick: int
    trusted: Bools
    faults: Mapping[int, tuple[Fault, str]]
    bad_min: float

    @property
    def score(self) -> Floats:
        """float64[N], NaN for a server that is out."""
        score = np.where(self.trusted, 0.0, np.nan)
        for node, (fault, _) in self.faults.items():
            score[node] = score_of(fault, self.bad_min)
        return score

    @property
    def cluster_score(self) -> Floats:
        """What all servers share is no fault of the model."""
        return np.zeros(1)

    @property
    def signal_scores(self) -> Floats:
        """float64[N, 2], by errors and wrong answers, and by slowness."""
        scores = np.repeat(np.where(self.trusted, 0.0, np.nan)[:, None], len(SIGNALS), axis=1)
        for node, (fault, _) in self.faults.items():
            scores[node, int(fault.kind.is_slowness)] = score_of(fault, self.bad_min)
        return scores

    def unseen(self) -> Bools:
        """bool[N], the servers that are out."""
        return ~self.trusted

    def proven_nodes(self) -> Bools:
        """bool[N], the servers with a fault."""
        return self.score > 0.0

    def watched_because(self, node: int, /) -> str:
        """Return the excuse of the server at this index; "" if it has none."""
        excuse = self.faults[node][0].excuse if node in self.faults else None
        return EXCUSED[excuse].text if excuse else ""

    def reason(self, node: int, /) -> str | None:
        """Describe the fault of the server at this index."""
        if node not in self.faults:
            return None
        fault, text = self.faults[node]
        return f"{SIGNALS[fault.kind.is_slowness]}: {text}"

    def finding(self, node: int, critical: float, /) -> Finding:
        """The finding of the server at this index."""
        if not self.trusted[node]:
            return Finding(verdict=Verdict.NO_DATA, no_data=Unjudged.OUT)
        if node not in self.faults:
            return Finding(verdict=Verdict.HEALTHY, score=0.0)
        (fault, _), has_shares = self.faults[node], not math.isnan(self.faults[node][0].share)
        return Finding(
            verdict=Verdict.SUSPECT if self.above(critical)[node] else Verdict.HEALTHY,
            score=self.shown_score(node),
            signal=SIGNALS[fault.kind.is_slowness],
            test=Check.SEQUENTIAL,
            own=Measured(fault.share) if has_shares else None,
            peers=Measured(fault.peers_share) if has_shares else None,
            excuse=fault.excuse,
            text=self.reason(node) or "",
        )
