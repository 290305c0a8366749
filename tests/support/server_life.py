"""Takes one server of a fleet to any stage of its life cycle, on a path that it finds in the table.

The test starts the steps in place of the policy. The governor verifies them, and notices what others do.
"""

from dataclasses import replace

from governor_stage import FakePlant, Stage as GovernorBench

from metrics.observation import NO_SERVERS
from state.action import IsolateNode, Reply, RestoreNode
from state.governor_inputs import Draft
from state.journal.records import POLICY
from state.machine import event_fields as ev
from state.machine.event import Phase
from state.machine.return_causes import ReturnCause
from state.machine.server_machine import TABLE, Stage, Trigger
from state.nodes.actions import intents
from state.nodes.isolation import IsolationPolicy

SERVER = "n9"  # the last one, so that a smaller fleet lacks it
LIMIT_S = 900.0
ACTIONS = (Trigger.WEIGHT_SET, Trigger.DRAIN_VERIFIED, Trigger.REPLACEMENT_BEGUN, Trigger.RETURN_VERIFIED)


def path_to(stage):
    """The fewest triggers that lead from SERVING to a stage."""
    paths = {Stage.SERVING: []}
    for _ in Stage:
        for source, path in list(paths.items()):
            for row in TABLE:
                if source in row.sources and row.destination is not None:
                    paths.setdefault(row.destination, [*path, row.trigger])
    return paths[stage]


class Balancer(FakePlant):
    """It has weights and no time limits. `shown` names the sets of `Servers` that contain the server."""

    def __init__(self):
        super().__init__()
        self.shown = set()
        self.share = None

    def carry_out(self, action, now_s):
        reply = self.replies.pop(0) if self.replies else Reply.APPLIED
        if reply is not Reply.APPLIED:
            return reply
        if isinstance(action, RestoreNode):
            self.readmit()
        elif action.weight_share is not None:
            self.readmit()
            self.shown.add("reduced")
            self.share = action.weight_share
        else:
            self.out[action.node] = now_s
            self.shown.discard("reduced")
            self.shown |= {"disposable"} if action.replaces_first else set()
        return reply

    def readmit(self):
        self.out.clear()
        self.shown.clear()

    def advance_to(self, now_s):
        """Nothing expires."""


class ServerLife(GovernorBench):
    """A governed fleet of ten servers, of which `SERVER` is in `stage`."""

    def __init__(self, stage):
        super().__init__(10, policy=IsolationPolicy(), fleet=True, daemon=True)
        self.plant = Balancer()
        self.reach(Phase.GOVERNING).tick()
        for trigger in path_to(stage):
            self.begin(trigger)
            self.tick()
        assert self.stage is stage

    @property
    def stage(self):
        return self.state.stage_of(SERVER)

    def assessment(self):
        shown = dict.fromkeys(self.plant.shown, frozenset({SERVER}.intersection(self.topology.nodes)))
        return replace(super().assessment(), servers=replace(NO_SERVERS, **shown))

    def begin(self, trigger, share=0.4):
        """Do what leads to this trigger in the next tick."""
        draft = Draft(self.state, self.now_s)
        shown_as = {
            Trigger.SESSIONS_MOVED: "in_maintenance",
            Trigger.REPLACEMENT_COMES_FIRST: "released",
            Trigger.DELETED: "deleted",
        }
        match trigger:
            case Trigger.FIRST_SIGN:
                draft.record(ev.PrecautionTaken, key="first", node=SERVER, weight_share=0.5, until_s=LIMIT_S)
            case Trigger.WEIGHT_SET:
                self._step(draft, share=share)
            case Trigger.DRAIN_VERIFIED:
                self._step(draft)
            case Trigger.REPLACEMENT_BEGUN:
                self._step(draft, replaces_first=True)
            case Trigger.RETURN_VERIFIED:
                intents.restore(draft, SERVER, "a test", cause=ReturnCause.BACKOFF_OVER)
            case Trigger.TAKEN_OVER:
                self.plant.shown &= {"deleted", "disposable"}
                self.held.add(SERVER)
            case _:
                self.plant.shown.add(shown_as[trigger])
        self.take(draft.finish())

    def wait(self, seconds):
        """Let this time pass within two ticks."""
        self.now_s += seconds
        self.tick(2)

    def _step(self, draft, share=None, replaces_first=None):
        key = f"isolate-{self.state.actions + 1}"
        facts = {"weight_share": share, "replaces_first": replaces_first}
        limits = {"until_s": self.now_s + LIMIT_S, "backoff_s": 60.0, "tokens": 2.0}
        draft.record(ev.IsolationIntended, key=key, node=SERVER, by=POLICY, cause="detector", **limits, **facts)
        draft.act(IsolateNode(key, SERVER, LIMIT_S, weight_share=share, replaces_first=bool(replaces_first)))
