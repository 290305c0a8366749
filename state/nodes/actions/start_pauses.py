"""Ends the pause of a service that had very different servers at the daemon's start, once they are alike.

At its start, the daemon checks the recent metrics, and pauses a service if its servers differ too much to be compared.
The pause ends once all active servers, or all but one, have not looked bad for `ALIKE_S`.
"""

import numpy as np

from state.governor_inputs import Draft, NodeView
from state.journal.records import POLICY
from state.machine import event_fields as ev
from state.nodes.evidence.evidence import Evidence

CHECKER = "check of the past"  # the actor that the journal names for such a pause
ALIKE_S = 900.0  # that check counts a server as different if it looks bad in every quarter of an hour


def end_if_alike(draft: Draft, view: NodeView, evidence: Evidence) -> None:
    """Resume each such service if at most one of its servers has looked bad lately. One bad server is a fault."""
    topology = view.topology
    paused = {name for name, record in draft.state.services.items() if record.pause and record.pause.by == CHECKER}
    for index in range(len(topology.services)) if paused else ():
        if topology.short_name(index) not in paused:
            continue
        calm_s = evidence.detector.nodes.calm[view.active & (topology.service_of == index)] * evidence.tick_s
        if np.count_nonzero(calm_s >= ALIKE_S) >= max(len(calm_s) - 1, 1):
            reason = "its servers can be compared now"
            draft.record(ev.ServiceResumed, service=topology.short_name(index), by=POLICY, reason=reason)
