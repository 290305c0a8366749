"""Tells errors that a client adds to a server from errors that take the place of good answers.

A faulty server fails requests that it would otherwise have answered, so it gives fewer good answers. A broken client
that stays with one server only adds requests, and the server still gives its usual part of the good answers. Isolating
that server cannot give users one more good answer, and costs the capacity of a healthy server.

A sequential test compares the two explanations from the moment that the server looks bad. Users who repeat each failed
request make a fault look like a client, so the test can only delay an isolation.

Source: docs/capacity.md.
"""

import math
from dataclasses import dataclass

import numpy as np

from metrics.observation import Bools, NodeId
from state.governor_inputs import NodeView
from state.nodes.workload import MEMORY_MAX_S, Workload

REPLACED_SHARE = 0.8  # of a faulty server's errors, which cost a good answer; the others are second tries
# The evidence for a fault that is required at first, and after `DECISION_S`. A few errors among many requests give no
# evidence either way, and must not keep a faulty server in service.
NATS_REQUIRED = (3.0, -1.5)
DECISION_S = 45.0
KEPT_SHARE_MIN = 0.05  # of its good answers, which even a faulty server is expected to give


@dataclass(slots=True)
class Answers:
    """The requests of a server since it began to look bad.

    Attributes:
        good, errors: its answers of each kind.
        expected: the good answers that it would usually have given, in proportion to those of its healthy peers.
        length_s: for how long they were counted.
    """

    good: float = 0.0
    errors: float = 0.0
    expected: float = 0.0
    length_s: float = 0.0

    @property
    def may_be_added(self) -> bool:
        """Whether the errors may have come in addition to the server's usual answers."""
        if not self.errors or not self.expected or self.length_s >= MEMORY_MAX_S:
            return False
        if_faulty = max(self.expected - REPLACED_SHARE * self.errors, KEPT_SHARE_MIN * self.expected)
        nats_for_fault = self.good * math.log(if_faulty / self.expected) + self.expected - if_faulty
        return nats_for_fault < float(np.interp(self.length_s, (0.0, DECISION_S), NATS_REQUIRED))


class AddedErrors:
    """Counts the answers of failing servers that keep their clients. A restart of IACE loses the counts."""

    def __init__(self) -> None:
        self._answers: dict[NodeId, Answers] = {}
        self._usual_rates: dict[NodeId, dict[NodeId, float]] = {}  # the good answers a second in each one's group

    def update(self, view: NodeView, workload: Workload, has_errors: Bools, tick_s: float) -> None:
        """Count a tick. A server with a lower weight has fewer answers anyway, and is not counted."""
        names = view.topology.nodes
        failing = [names[index] for index in np.flatnonzero(has_errors & view.active).tolist()]
        self._answers = {node: self._answers.get(node, Answers()) for node in failing if view.keeps_clients(node)}
        self._usual_rates = {node: rates for node, rates in self._usual_rates.items() if node in self._answers}
        for node, answers in self._answers.items():
            index = view.topology.index[node]
            group = np.flatnonzero(view.group_of(index) & view.active & ~view.reduced).tolist()
            usual = self._usual_rates.setdefault(node, {names[own]: workload.usual_good_rate(own) for own in group})
            work = workload.of(index)
            peers = [
                (peer_work.good_rate, usual[names[peer]])
                for peer in group
                if not has_errors[peer] and usual.get(names[peer]) and (peer_work := workload.of(peer))
            ]
            answers.length_s += tick_s
            if work is None or not peers or index not in group or view.servers.gets_part(index):
                continue
            peers_now, peers_before = np.sum(peers, axis=0).tolist()
            answers.good += work.good_rate * tick_s
            answers.errors += work.errors * tick_s
            answers.expected += usual.get(node, 0.0) * peers_now / peers_before * tick_s

    def may_be_added(self, node: NodeId) -> bool:
        """Whether a client may have added the errors of this server."""
        return node in self._answers and self._answers[node].may_be_added
