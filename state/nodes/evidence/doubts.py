"""Detects evidence that is suspect as a whole, and decides when it is a reason for SAFE_MODE and when it has cleared.

A tick is suspect if too many nodes look bad together for all of them to be bad (a storm), or if the quality of
service contradicts the phase sensors. No node is judged by such a tick. If nodes are compared only within their
cluster, as in a fleet, a storm in one cluster does not affect the others; the remaining nodes of the service are then
checked as a whole. The number of suspect ticks before SAFE_MODE is a setting. SAFE_MODE ends after enough clear
evidence, which need not be free of noise.

The method is a saturating up/down counter. A clear tick cancels a suspect one, both before and during SAFE_MODE:
suspect ticks that are too rare to start it cannot prolong it either.

Source: the rule for storms follows Kubernetes' node-lifecycle controller.
"""

import math

import numpy as np

from metrics.observation import Bools, Topology
from state.nodes.isolation import ROUNDING, IsolationPolicy

BAD_MIN = 2  # fewest bad nodes in a storm, however small their cluster
LOOKS_MIN = 4  # fewest clear ticks that end a doubt, however long they are


class EvidenceDoubts:
    """The doubts about the evidence on one plant; volatile."""

    def __init__(self, policy: IsolationPolicy) -> None:
        self._policy = policy
        self.restart()

    def restart(self) -> None:
        """Reset the counters; SAFE_MODE still needs the whole clear time to end."""
        self._storm = self._sensors = 0  # suspect ticks minus the clear ones since
        self._clear_s = 0.0
        self._suspect = False  # the latest tick

    def count(self, tick_s: float, *, storm: bool, sensors: bool, has_evidence: bool) -> None:
        """Count the tick.

        Args:
            tick_s: its length.
            storm: whether too many nodes look bad together.
            sensors: whether the quality of service contradicts the phase sensors.
            has_evidence: whether any node had evidence; a tick without evidence is not clear.
        """
        policy = self._policy
        suspect = storm or sensors or not has_evidence
        self._storm = _moved(self._storm, policy.confirm_ticks, suspect=storm)
        self._sensors = _moved(self._sensors, policy.doubt_ticks, suspect=sensors)
        self._suspect = suspect
        clear_s = self._clear_s + (-1 if suspect else 1) * self._counted_s(tick_s)
        self._clear_s = min(policy.storm_cooldown_s, max(0.0, clear_s))

    def restart_clear_time(self) -> None:
        """Require the whole clear time from now on, since SAFE_MODE begins."""
        self._clear_s = 0.0

    @property
    def storm_confirmed(self) -> bool:
        """Whether a storm has lasted long enough for SAFE_MODE."""
        return self._storm >= self._policy.confirm_ticks

    @property
    def sensors_confirmed(self) -> bool:
        """Whether the phase sensors have been contradicted long enough for SAFE_MODE."""
        return self._sensors >= self._policy.doubt_ticks

    @property
    def has_cleared(self) -> bool:
        """Whether there has been enough clear evidence to leave SAFE_MODE."""
        return not self._suspect and self._clear_s >= self._policy.storm_cooldown_s

    def extra_ticks(self, tick_s: float) -> int:
        """Extra ticks of this length that a node must look bad if it began to do so in a suspect tick."""
        return math.ceil(self._policy.storm_cooldown_s / self._counted_s(tick_s))

    def _counted_s(self, tick_s: float) -> float:
        """The clear time that a tick of this length counts for."""
        return min(tick_s, self._policy.storm_cooldown_s / LOOKS_MIN) or 1.0


def suspect_nodes(
    policy: IsolationPolicy, topology: Topology, bad: Bools, assessed: Bools, *, by_cluster: bool
) -> Bools:
    """bool[N], nodes whose evidence does not count in this tick, because there is a storm among their peers.

    Args:
        policy: the share of bad nodes that makes a storm.
        topology: which nodes there are.
        bad: bool[N], nodes that look bad.
        assessed: bool[N], nodes with evidence in this tick.
        by_cluster: whether nodes are compared only within their cluster.
    """
    suspect = np.zeros(len(bad), dtype=np.bool_)
    if np.count_nonzero(bad) < BAD_MIN:
        return suspect
    if by_cluster:
        clusters = len(topology.clusters)
        all_here = np.bincount(topology.cluster_of[assessed], minlength=clusters)
        bad_here = np.bincount(topology.cluster_of[bad], minlength=clusters)
        storms = (bad_here >= BAD_MIN) & (bad_here >= policy.storm_fraction * all_here - ROUNDING)
        suspect |= storms[topology.cluster_of]
    remaining = assessed & ~suspect
    services = len(topology.services)
    all_there = np.bincount(topology.service_of[remaining], minlength=services)
    bad_there = np.bincount(topology.service_of[bad & remaining], minlength=services)
    storms = (all_there >= policy.evidence_nodes_min) & (bad_there >= policy.storm_fraction * all_there - ROUNDING)
    return np.asarray(suspect | storms[topology.service_of])


def _moved(level: int, ticks: int, *, suspect: bool) -> int:
    """Step a counter up in a suspect tick and down in a clear one, within 0 and `ticks`."""
    return min(ticks, level + 1) if suspect else max(0, level - 1)
