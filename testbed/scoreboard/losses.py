"""Says where the rest of the oracle's gain went.

In each second, the users' cost with IACE exceeds that with the oracle by some amount. It is charged to the stage that
the bad server was in, by the journal and the guards' refusals. So the parts add up to the whole distance. But a queue
outlasts the stage that has caused it, and a part is not what IACE would gain without that rule.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from state.machine.event import Event, EventKind
from state.machine.return_causes import ReturnCause
from testbed.audit.situations import RESTART_S, Change, Situation
from testbed.scoreboard.cases import fault_of
from testbed.scoreboard.runs import Refused
from testbed.scoreboard.scores import Score

NO_FAULT = "actions without a bad server"
DETECTION = "detection"
DOWN = "IACE is down"
PRECAUTION = "a precaution, until the fault is confirmed"
CONFIRMED = "confirmed, without an action or a refusal"
LOWER_WEIGHT = "a lower weight"
DRAINED = "drained: sessions, queues and busy peers"
UNVERIFIED = "a step that is not verified yet, or has failed"
PROBATION = "probation"
AFTERWARDS = "isolated when the fault ends: queues, and the way back"


def losses_s(score: Score) -> dict[str, float]:
    """The distance between IACE's mean cost and the oracle's, by stage; several bad servers share each second."""
    distances_s = score.run.costs_s - score.reference.oracle_s
    fault = fault_of(score.case)
    if fault is None:
        return {NO_FAULT: float(distances_s.sum())}
    losses = defaultdict(float)
    for server in fault.servers:
        for stage, distance_s in zip(_stages(score, fault, server), distances_s.tolist(), strict=True):
            losses[stage] += distance_s / len(fault.servers)
    return losses


def _stages(score: Score, fault: Change, server: str) -> Iterator[str]:
    """The stage of a bad server in each second."""
    events = defaultdict(list)
    for event in score.run.events:
        if event.data["node"] == server:
            events[int(event.at_s)].append(event)
    refusals = {
        int(refusal.at_s): refusal
        for refusal in score.run.refusals
        if refusal.server == server and refusal.rule in ("isolate", "reduce")
    }
    down_s = score.case.down_s if isinstance(score.case, Situation) else 0.0
    history = _History()
    for second in range(int(fault.until_s)):
        if second in refusals:
            history.note_refusal(refusals[second])
        for event in events[second]:
            history.note_event(event)
        if second < fault.from_s:
            yield NO_FAULT
        elif RESTART_S <= second < RESTART_S + down_s and history.stage != DRAINED:
            yield DOWN
        else:
            yield history.stage
    # A server that was left in service has a queue to work off, which belongs to the reason for leaving it.
    is_isolated = history.stage in (UNVERIFIED, LOWER_WEIGHT, DRAINED, PROBATION)
    yield from [AFTERWARDS if is_isolated else history.stage] * (len(score.run.costs_s) - int(fault.until_s))


@dataclass
class _History:
    """Follows one server. An undo lasts until the next action, whichever guard enforces it."""

    stage: str = DETECTION
    intended: str = DRAINED
    is_undone: bool = False
    did_not_help: bool = False

    def note_refusal(self, refusal: Refused) -> None:
        if not self.is_undone and self.stage != DRAINED:
            self.stage = f"guard `{refusal.guard}`"

    def note_event(self, event: Event) -> None:
        match event.kind:
            case EventKind.PRECAUTION_TAKEN if self.stage == DETECTION:
                self.stage = PRECAUTION
            case EventKind.PRECAUTION_ENDED if self.stage == PRECAUTION:
                self.stage = DETECTION
            case EventKind.GRAVITY_WELL_CONFIRMED if self.stage in (DETECTION, PRECAUTION):
                self.stage = CONFIRMED
            case EventKind.ISOLATION_INTENDED:
                self.stage = UNVERIFIED
                self.intended = LOWER_WEIGHT if "weight_share" in event.data else DRAINED
                self.is_undone = self.did_not_help = False
            case EventKind.ISOLATION_VERIFIED if not self.is_undone:
                self.stage = self.intended
            case EventKind.ISOLATION_JUDGED:
                self.did_not_help = event.data["helped"] is False
            case EventKind.RESTORATION_INTENDED:
                is_early = event.data.get("cause") not in (None, *(cause for cause in ReturnCause if cause.row.waits))
                cause = event.data.get("cause") if is_early else "no_help" if self.did_not_help else None
                self.stage = f"undo `{cause}`" if cause else PROBATION
                self.is_undone = bool(cause)
            case EventKind.NODE_READMITTED if self.stage == PROBATION:
                self.stage = DETECTION
