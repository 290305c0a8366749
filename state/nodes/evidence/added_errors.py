"""Tells errors that a client adds to a server from errors that take the place of good answers.

A faulty server fails requests that it would otherwise have answered, so it gives fewer good answers. A broken client
that stays with one server only adds requests, and the server still gives its usual part of the good answers. Isolating
that server cannot give users one more good answer, and costs the capacity of a healthy server.

A sequential likelihood-ratio test compares the two explanations from the moment that the server looks bad. It treats
the good answers as a Poisson count, with the usual mean or with a mean that the errors have lowered. The log-likelihood
ratio, in *nats*, must reach a threshold that falls linearly with time. Users who repeat each failed request make a
fault look like a client, so the test can only delay an isolation.

Source: docs/detection.md.
"""

import math
from dataclasses import dataclass, field

import numpy as np

from metrics.observation import Bools, NodeId
from state.governor_inputs import NodeView
from state.nodes.evidence.workload import MEMORY_MAX_S, Work, Workload

REPLACED_SHARE = 0.8  # share of a faulty server's errors that cost a good answer; the others are retries
# The evidence for a fault that is required at first, and after `DECISION_S`. A few errors among many requests give no
# evidence either way, and must not keep a faulty server in service.
NATS_REQUIRED = (3.0, -1.5)
DECISION_S = 45.0  # time in which the required evidence falls from its first value to its last
PROOF_NATS = 6.0  # the evidence from which a fault is certain: 1 in 400
KEPT_SHARE_MIN = 0.05  # share of its usual good answers that even a faulty server is expected to give


@dataclass(slots=True)
class Answers:
    """The requests of a server since it began to look bad.

    Attributes:
        good, errors: its answers of each kind.
        expected: the good answers that it would usually have given, in proportion to those of its healthy peers.
        length_s: for how long they were counted.
        usual_rates: the good answers a second of each server in its group, from before that.
        served_s: for how long it has had its full weight.
    """

    good: float = 0.0
    errors: float = 0.0
    expected: float = 0.0
    length_s: float = 0.0
    usual_rates: dict[NodeId, float] = field(default_factory=dict)
    served_s: float = math.inf

    @property
    def nats_for_fault(self) -> float:
        """Poisson log-likelihood ratio that the errors have replaced good answers; negative if they seem added."""
        if not self.expected:
            return 0.0
        if_faulty = max(self.expected - REPLACED_SHARE * self.errors, KEPT_SHARE_MIN * self.expected)
        return self.good * math.log(if_faulty / self.expected) + self.expected - if_faulty

    @property
    def may_be_added(self) -> bool:
        """Whether the errors may have come in addition to the server's usual answers."""
        if not self.errors or not self.expected or self.length_s >= MEMORY_MAX_S:
            return False
        return self.nats_for_fault < float(np.interp(self.length_s, (0.0, DECISION_S), NATS_REQUIRED))


class AddedErrors:
    """Counts the answers of failing servers that keep their clients. A restart of IACE loses the counts."""

    def __init__(self) -> None:
        self._answers: dict[NodeId, Answers] = {}

    def update(self, view: NodeView, workload: Workload, has_errors: Bools, tick_s: float) -> None:
        """Count a tick. The counts of a server are kept during its isolation, and until it has served again."""
        traffic = view.findings.counts.traffic
        if traffic is None:
            return
        failing = [view.topology.nodes[index] for index in np.flatnonzero(has_errors & view.active).tolist()]
        for node in filter(view.keeps_clients, failing):
            if node not in self._answers:
                group = np.flatnonzero(view.group_of(view.topology.index[node]) & view.active & ~view.reduced).tolist()
                usual_rates = {view.topology.nodes[index]: workload.usual_good_rate(index) for index in group}
                self._answers[node] = Answers(usual_rates=usual_rates)
        for node, answers in list(self._answers.items()):
            index = view.topology.index.get(node)
            if index is not None and (not view.active[index] or view.reduced[index] or view.servers.gets_part(index)):
                answers.served_s = 0.0
                continue
            answers.served_s += tick_s
            if index is None or (node not in failing and answers.served_s > DECISION_S):
                del self._answers[node]
            elif answers.served_s > traffic.window_s:
                answers.length_s += tick_s
                if rates := _rates(view, workload, index, has_errors, answers.usual_rates):
                    work, expected_rate = rates
                    answers.good += work.good_rate * tick_s
                    answers.errors += work.errors * tick_s
                    answers.expected += expected_rate * tick_s

    def is_own_fault(self, node: NodeId) -> bool:
        """Whether the errors of this server are proven to have replaced good answers."""
        return node in self._answers and self._answers[node].nats_for_fault >= PROOF_NATS

    def may_be_added(self, node: NodeId) -> bool:
        """Whether a client may have added the errors of this server."""
        return node in self._answers and self._answers[node].may_be_added


def _rates(
    view: NodeView, workload: Workload, index: int, has_errors: Bools, usual_rates: dict[NodeId, float]
) -> tuple[Work, float] | None:
    """The latest work of a server, and the good answers a second that it would usually give now; None if unknown."""
    names = view.topology.nodes
    is_healthy = view.group_of(index) & view.active & ~view.reduced & ~has_errors
    peers = [
        (peer_work.good_rate, usual_rates[names[peer]])
        for peer in np.flatnonzero(is_healthy).tolist()
        if peer != index and usual_rates.get(names[peer]) and (peer_work := workload.of(peer))
    ]
    work = workload.of(index)
    if work is None or not peers:
        return None
    peers_now, peers_before = np.sum(peers, axis=0).tolist()
    return work, usual_rates.get(names[index], 0.0) * peers_now / peers_before
