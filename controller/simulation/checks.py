"""Checks all invariants of the simulation, independently of the controller's own reports.

The simulated world reports what became durable, what was sent, and what the plant did and showed; the process reports
its start and end. The oracle raises `ViolatedError` if an invariant does not hold, which ends the simulation.
"""

import json
import math
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from controller.simulation.evidence import EvidenceRecord, Intended, ObservedFacts, TickView, ViolatedError
from controller.simulation.faults import SimClock
from controller.simulation.messages import Effect, Message
from metrics.haru.plant_model import Bias, Environment, predict
from metrics.observation import Observation
from metrics.parameters import PARAMETER_BOUNDS, Parameters
from metrics.sensor_limits import DISAGREEMENT_MAX
from state.governor import Governor
from state.journal.journal import restored
from state.journal.records import MODELLED, POLICY, RELAX, RETURN, SEARCH, UNDO, DurableState
from state.journal.replay import apply
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind, Phase
from state.machine.event_fields import is_a, only
from state.machine.state_machine import PhaseMachine
from state.nodes.guards.guards import Guard
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterLimits, ClusterPolicy

if TYPE_CHECKING:
    from controller.simulation.full_world import FullWorld
    from controller.simulation.world import LightWorld

    type Core = LightWorld | FullWorld  # a plant without a network, which advances in time and executes requests

LAG_MAX_S = 10.0
SLACK_S = 1e-6
ACTIONS = frozenset({EventKind.ISOLATION_INTENDED, EventKind.RESTORATION_INTENDED, EventKind.TRIAL_STARTED})
UNDONE = frozenset({EventKind.ISOLATION_FAILED, EventKind.ACTION_ABANDONED})


class JournalChecks:
    """Watches the disk.

    Args:
        facts: what has been observed.
        on_event: called with each event.
        tick_s: between the plant's ticks.

    Attributes:
        shadow: the durable state, replayed from the synced events.
        events: number of events so far.
    """

    def __init__(self, facts: ObservedFacts, on_event: Callable[[Event], None], *, tick_s: float) -> None:
        self.shadow = DurableState(PhaseMachine(daemon=True))
        self.events = 0
        self._facts, self._on_event, self._tick_s = facts, on_event, tick_s
        self._returns: tuple[object, int] = (None, 0)  # an observation, and the nodes readmitted by the policy in it
        self._at_s = 0.0
        self._lost_s = -math.inf  # by how much the governor's time is behind true time; this never shrinks
        self._tokens: tuple[float, float] | None = None  # tokens left, and the time of that count
        self._pause_until_s = 0.0
        self._isolated: dict[str, tuple[float, float]] = {}  # start and minimum duration of each isolation
        self._offences: dict[str, int] = {}
        self._isolating: dict[str, tuple[str, str]] = {}  # node and author of each pending isolation, by key
        self._overruled: dict[str, Sequence[str]] = {}  # guards that operators have just overruled, by node

    def synced(self, rows: Sequence[tuple[Any, ...]]) -> None:
        """Check rows that have become durable."""
        events = [(epoch, _event(body)) for _, epoch, body, *_ in rows]
        self._overruled = _overruled([event for _, event in events])
        for epoch, event in events:
            self.events += 1
            if epoch < self._facts.epoch:
                raise ViolatedError("epochs_never_decrease", f"{event.kind} of epoch {epoch} after {self._facts.epoch}")
            self._facts.epoch = epoch
            self._time(event)
            self._check(event)
            if is_a(event, ev.IsolationFailed):
                self._failed(event)
            self._facts.note(event)
            self._on_event(event)
            if is_a(event, ev.Snapshot):
                snapshot = restored(event.data["state"], daemon=True)
                if snapshot.snapshot() != self.shadow.snapshot():
                    raise ViolatedError("replay_gives_the_state", "a snapshot is not what its events give")
            else:
                apply(self.shadow, event)

    def _time(self, event: Event) -> None:
        """The governor's time never goes back, nor runs faster than true time, despite clock steps and restarts."""
        if event.at_s < self._at_s:
            raise ViolatedError("time_is_monotonic", f"{event.kind} at {event.at_s} s after {self._at_s} s")
        self._at_s = event.at_s
        if self._facts.tick_s is None:
            return  # the age of the data is unknown until the plant was observed
        lost_s = self._facts.tick_s - event.at_s
        if lost_s < self._lost_s - SLACK_S:
            gained_s = self._lost_s - lost_s
            raise ViolatedError("timers_ignore_clock_steps", f"{event.kind}: the governor's time gained {gained_s:g} s")
        self._lost_s = max(self._lost_s, lost_s)

    def _check(self, event: Event) -> None:
        if event.kind in ACTIONS:
            self._may_act(event)
        if is_a(event, ev.IsolationIntended):
            self._isolation(event)
        elif event.kind is EventKind.RESTORATION_INTENDED:
            if event.by == POLICY and self._facts.evidence.any_node_serves:
                self._backoff(event)
                self._pace()
        elif event.kind is EventKind.OFFENCE_FORGIVEN:
            self._offences[event.node] -= 1
        elif event.kind is EventKind.NODE_FORGOTTEN:
            del self._offences[event.node]
        elif event.kind is EventKind.ISOLATION_VERIFIED:
            self._isolating.pop(event.key, None)
        elif is_a(event, ev.PauseRequested):
            self._pause_until_s = event.data["until_clock_s"] or 0.0
        elif event.kind is EventKind.RESUMED:
            self._resumed()
        if event.kind in UNDONE and event.key in self._isolating:
            node, actor = self._isolating.pop(event.key)
            self._offences[node] -= actor == POLICY

    def _resumed(self) -> None:
        """A pause lasts as long as requested, by true time, despite plant restarts and changes of the plant's clock."""
        now_s = self._facts.now_s
        if now_s < self._pause_until_s - SLACK_S and "resume" not in self._facts.commands:
            raise ViolatedError("pause_is_kept", f"it ended at {now_s} s, not at {self._pause_until_s} s")
        self._facts.commands = [name for name in self._facts.commands if name != "resume"]

    def _may_act(self, event: Event) -> None:
        facts = self._facts
        if facts.paused:
            raise ViolatedError("pause_is_kept", f"{event.kind} in an acknowledged pause")
        policy = facts.policy
        by_hand = self._overruled.get(event.node, ())
        node = event.node or None
        if self._facts.evidence.storm(policy, facts.now_s, node) and Guard.STORM not in by_hand:
            raise ViolatedError("storms_are_no_evidence", f"{event.kind} while the field is suspect")
        if self._facts.evidence.lag_s > LAG_MAX_S:
            raise ViolatedError(
                "evidence_is_fresh", f"{event.kind} on a tick that lags by {self._facts.evidence.lag_s:g} s"
            )

    def _isolation(self, event: Event[ev.IsolationIntended]) -> None:
        data = event.data
        policy, node, actor = self._facts.policy, str(data["node"]), str(data["by"])
        if actor == POLICY:
            bad = self._facts.evidence.bad_ticks(node, policy.gravity_critical)
            if bad < policy.confirm_ticks or not self._facts.evidence.shows_active(node):
                raise ViolatedError("isolations_need_evidence", f"{node} was to be isolated after {bad} bad ticks")
        self._counted(node)
        offences = self._offences[node] = self._offences.get(node, 0) + (actor == POLICY)
        if data["offence"] != offences:
            raise ViolatedError("offences_are_kept", f"{node}: offence {data['offence']}, counted {offences}")
        least_s = min(policy.backoff_max_s, policy.backoff_base_s * max(1, offences))
        if data["backoff_s"] < least_s - SLACK_S:
            raise ViolatedError("backoff_is_kept", f"{node}: back-off {data['backoff_s']} s, at least {least_s} s")
        self._isolated[node] = (event.at_s, float(data["backoff_s"]))
        self._isolating[str(data["key"])] = (node, actor)
        self._spend_token(event)

    def _failed(self, event: Event[ev.IsolationFailed]) -> None:
        """With operators at work, only an action that the plant refused or did not answer counts as a failure."""
        data, view = event.data, self._facts.evidence.latest
        if view is not None and view.held is not None and data["key"] not in self._facts.failed:
            raise ViolatedError("operator_actions_are_no_failures", f"{data['key']}: {data['reason']}")

    def _counted(self, node: str) -> None:
        """Budgets and quorum refer to the nodes that could serve now, including those that operators have drained."""
        view, policy = self._facts.evidence.latest, self._facts.policy
        if view is None or node not in view.topology.index:
            return
        topology, isolated = view.topology, np.zeros(len(view.topology.nodes), dtype=np.bool_)
        names = topology.index.keys() & {node, *self.shadow.out_of_service()}
        isolated[[topology.index[name] for name in names]] = True
        available = isolated | view.active
        in_cluster = topology.cluster_of == topology.cluster_of[topology.index[node]]
        size, isolated_here = (int(np.count_nonzero(nodes & in_cluster)) for nodes in (available, isolated))
        total, isolated_max = int(np.count_nonzero(isolated)), policy.fraction_max * int(np.count_nonzero(available))
        allowed = min(policy.cluster_fraction_max * size, size - policy.quorum)
        if total > min(isolated_max, policy.absolute_max or math.inf) + SLACK_S or isolated_here > allowed + SLACK_S:
            raise ViolatedError("unavailable_nodes_count", f"{node}: {total} nodes out, {isolated_here} of {size} here")

    def _backoff(self, event: Event) -> None:
        node = event.node
        since_s, backoff_s = self._isolated[node]
        if event.at_s - since_s < backoff_s - SLACK_S:
            raise ViolatedError("backoff_is_kept", f"{node} returned after {event.at_s - since_s} s of {backoff_s} s")

    def _pace(self) -> None:
        """Per tick no more nodes are readmitted than may be isolated in that time, but at least one."""
        policy = self._facts.policy
        per_minute = max(policy.rate_per_minute, policy.rate_share * self._facts.nodes)
        # A controller that was halted may process two ticks in quick succession, or the same tick again later.
        evidence = self._facts.evidence
        latest_tick = (evidence.received_s, None if evidence.latest is None else evidence.latest.tick)
        count = 1 + (self._returns[1] if self._returns[0] == latest_tick else 0)
        self._returns = (latest_tick, count)
        if count > max(1.0, per_minute / 60.0 * self._tick_s) + SLACK_S:
            raise ViolatedError("readmissions_are_limited", f"{count} nodes were readmitted in one tick")

    def _spend_token(self, event: Event) -> None:
        policy = self._facts.policy
        scaled = policy.rate_share * self._facts.nodes
        burst, per_minute = max(policy.burst, scaled), max(policy.rate_per_minute, scaled)
        tokens, at_s = self._tokens or (burst, event.at_s)
        tokens = min(burst, tokens + per_minute / 60.0 * (event.at_s - at_s)) - 1.0
        if tokens < -SLACK_S:
            raise ViolatedError("rate_is_kept", f"{event.node}: {tokens:.3f} tokens left")
        self._tokens = (tokens, event.at_s)


def _event(body: str) -> Event:
    fields = json.loads(body)
    return Event(EventKind(fields["kind"]), fields["at_s"], fields["data"])


def _overruled(events: Sequence[Event]) -> dict[str, Sequence[str]]:
    """The guards that accepted commands have overruled, as recorded in these commands, by node."""
    commands = (event.data for event in only(events, ev.Commanded))
    return {data["asked"]["node"]: guards for data in commands if (guards := data.get("overruled"))}


STEPS_MAX = 10  # changes of the parameters in one trial
SEARCH_STEPS_MAX = 100  # its looks end sooner, and checks follow
ROUNDING = 1e-5
STEP_ROUNDING = 1e-3  # of a coupling, as a share
COUPLINGS = ("lambda1", "lambda2")

Values = Mapping[str, float]


class ParameterChecks:
    """Checks trials, in the journal and at the plant.

    A controller that crashes during a trial must be able to roll it back: the values before the trial are the good
    ones. At the end of a trial the plant must have the reported values, even after restarts.

    Args:
        core: the plant.
        policy: the healing policy.
    """

    def __init__(self, core: Core, policy: ClusterPolicy) -> None:
        self._core, self._policy = core, policy
        self._good: Values | None = core.parameters.as_dict()  # None: unknown until the next trial
        self._restarts = core.restarts
        self._from: Values = {}
        self._to: Values = {}
        self._steps = 0
        self._is_search = False
        self._known: list[Values] = []  # all values that trials have begun with, or have set
        self._intended: dict[str, Values] = {}
        self._tokens: tuple[float, float] = (policy.burst, 0.0)  # trials left, and the time of that count

    def durable(self, event: Event) -> None:
        """Check an event that has become durable."""
        if is_a(event, ev.TrialStarted):
            self._start(event)
        elif is_a(event, ev.TrialSteered):
            self._step(event.data, by_model=not self._is_search)
        elif is_a(event, ev.RollbackIntended):
            self._roll_back(event.key, event.data["to"], restores_others=event.data.get("restores_others", False))
        elif is_a(event, ev.RollbackRepeated):
            self._roll_back(event.key, event.data["to"], restores_others=False)
        elif event.kind is EventKind.TRIAL_KEPT:
            self._end(self._to)
        elif event.kind is EventKind.TRIAL_ROLLED_BACK:
            self._end(self._from)
        elif event.kind is EventKind.ROLLBACK_FAILED:
            self._good = None

    def sent(self, key: str, parameters: Parameters | None) -> None:
        """Parameters, if any, are sent only as intended under this key; values from a plant's restart may stay."""
        if parameters is None:
            return
        self._notice_restart()
        allowed = [self._intended[key]] if key in self._intended else []
        if allowed and self._good is None:
            allowed.append(self._core.parameters.as_dict())
        if not all(any(value == values[name] for values in allowed) for name, value in parameters.as_dict().items()):
            raise ViolatedError("intents_precede_requests", f"{key} has {parameters}, not {self._intended.get(key)}")

    def at_rest(self) -> None:
        """With no trial open the plant has the last good parameters."""
        self._notice_restart()
        if self._good is not None and self._core.parameters.as_dict() != self._good:
            raise ViolatedError("last_good_is_restored", f"{self._core.parameters} at rest, good is {self._good}")

    def _roll_back(self, key: str, values: Values, *, restores_others: bool) -> None:
        self._notice_restart()
        # A restarted plant has values that the controller cannot tell from a person's, so it keeps them.
        if restores_others and self._good is None:
            self._from = values
        if values != self._from:
            raise ViolatedError("last_good_is_restored", f"{key}: {values}, good is {self._from}")
        self._intended[key] = values

    def _start(self, event: Event[ev.TrialStarted]) -> None:
        data = event.data
        self._notice_restart()
        self._from = self._to = data["from"]
        self._known.append(self._from)
        self._steps = 0
        self._is_search = data.get("direction") in (SEARCH, RELAX)
        if self._good is not None and self._from != self._good:
            raise ViolatedError("last_good_is_known", f"{data['key']}: from {self._from}, good is {self._good}")
        if self._from == self._core.parameters.as_dict():  # or the plant has restarted since it was observed
            self._good = self._from
        if data.get("direction") == UNDO:  # like a rollback, it goes the whole way at once
            self._to = data["to"]
        self._step(data, by_model=data.get("direction") in {*MODELLED, RETURN})
        tokens, at_s = self._tokens
        tokens = self._policy.tokens(tokens, event.at_s - at_s) - 1.0
        if tokens < -ROUNDING:
            raise ViolatedError("rate_is_kept", f"{data['key']}: {tokens:.3f} trials left")
        self._tokens = (tokens, event.at_s)

    def _step(self, data: ev.TrialStep, *, by_model: bool) -> None:
        """Only a model may move a coupling far from all earlier values, and α never moves by more than its step."""
        earlier = self._to
        self._to = self._intended[str(data["key"])] = data["to"]
        self._steps += 1
        if self._steps > (SEARCH_STEPS_MAX if self._is_search else STEPS_MAX):
            raise ViolatedError("rate_is_kept", f"{data['key']}: step {self._steps} of one trial")
        for name in () if by_model else COUPLINGS:
            factor = min(max(self._to[name] / known[name], known[name] / self._to[name]) for known in self._known)
            if factor > self._policy.step * (1.0 + STEP_ROUNDING):
                raise ViolatedError("steps_are_small", f"{data['key']}: {name} times {factor:g}")
        self._known.append(self._to)
        if abs(self._to["alpha"] - earlier["alpha"]) > self._policy.slow_step + ROUNDING:
            raise ViolatedError("steps_are_small", f"{data['key']}: alpha {earlier['alpha']} to {self._to['alpha']}")

    def _end(self, expected: Values) -> None:
        self._notice_restart()
        if self._good is None:
            return
        self._good = expected
        if self._core.parameters.as_dict() != expected:
            raise ViolatedError("last_good_is_known", f"{expected} in the journal, not {self._core.parameters}")

    def _notice_restart(self) -> None:
        """A restarted plant may have other parameters than before."""
        if self._restarts != self._core.restarts:
            self._restarts, self._good = self._core.restarts, None


EVIDENCE_MAX_S = 10.0
IN_A_PAUSE = frozenset({"renew", "rollback"})
# These keep or restore earlier values, or are verified immediately.
WITHOUT_FRESH_EVIDENCE = frozenset({"renew", "apply", "rollback"})
SLACK = 1e-9


class PlantChecks:
    """Checks the requests sent, and their effects on the plant.

    Args:
        facts: what has been observed.
        core: the plant.
        key_prefix: prefix of the controller's idempotency keys at the plant.

    Attributes:
        effects: number of requests that the plant has executed.
        parameters: the checks of parameters.
    """

    def __init__(self, facts: ObservedFacts, core: Core, key_prefix: str) -> None:
        self._facts, self._core, self._prefix = facts, core, key_prefix
        self.parameters = ParameterChecks(core, ClusterPolicy())
        self._done: Counter[tuple[int, str]] = Counter()
        self._ours: set[str] = set()
        self.effects = 0

    def sent(self, message: Message) -> None:
        """A request must respect pauses, and must be based on fresh evidence, at the moment it is sent."""
        if self._claims(message):
            if message.epoch != self._facts.epoch or message.parameters != self._core.parameters:
                raise ViolatedError("intents_precede_requests", f"{message.key} concerns no isolation")
            return
        intent = self._intent(message)
        self.parameters.sent(message.key.removeprefix(self._prefix), message.parameters)
        if message.node and self._facts.evidence.shows_held(message.node):
            raise ViolatedError("operator_drains_are_respected", f"{message.key}: {message.node} was drained by others")
        if self._facts.paused and intent.action not in IN_A_PAUSE:
            raise ViolatedError("pause_is_kept", f"{message.key} ({intent.action}) was sent in an acknowledged pause")
        age_s = self._facts.now_s - self._facts.evidence.received_s
        if intent.action not in WITHOUT_FRESH_EVIDENCE and age_s > EVIDENCE_MAX_S + SLACK:
            raise ViolatedError("evidence_is_fresh", f"{message.key} was sent on evidence {age_s:.0f} s old")

    def failed(self, message: Message) -> None:
        """A request failed or was not answered."""
        self._facts.failed.add(message.key.removeprefix(self._prefix))

    def executed(self, effect: Effect) -> None:
        """The plant has executed one of the controller's requests."""
        self.effects += 1
        message, key = effect.message, (effect.restarts, effect.message.key)
        self._done[key] += 1
        if self._done[key] > 1:
            raise ViolatedError("one_effect_per_key", f"{message.key} had {self._done[key]} effects")
        if message.epoch < effect.epoch_before:
            raise ViolatedError(
                "stale_epochs_are_fenced", f"{message.key}: {message.epoch} after {effect.epoch_before}"
            )
        if message.parameters is not None:
            self._within_bounds(message.key, message.parameters.as_dict())
        self.forget_returned()
        if self._claims(message):
            return
        intent = self._intent(message)
        if message.action == "isolate" and effect.changed:
            self._ours.add(message.node)
            if intent.action != "renew":  # which keeps an isolation, perhaps one of another policy
                self._within_budgets(message, intent)

    def forget_returned(self) -> None:
        """Forget isolations of nodes that are active again."""
        if self._ours:
            self._ours &= self._core.out

    def _claims(self, message: Message) -> bool:
        """Whether the request only announces the epoch."""
        return message.action == "apply" and message.key == f"{self._prefix}{message.epoch}/claim"

    def _intent(self, message: Message) -> Intended:
        intent = self._facts.intents.get(message.key.removeprefix(self._prefix))
        if intent is None:
            raise ViolatedError("intents_precede_requests", f"{message.key} reached the plant without a durable intent")
        return intent

    def _within_bounds(self, key: str, values: dict[str, float]) -> None:
        for name, (low, high) in PARAMETER_BOUNDS.items():
            if not low <= values[name] <= high:
                raise ViolatedError("parameters_within_bounds", f"{key}: {name} = {values[name]}")

    def _within_budgets(self, message: Message, intent: Intended) -> None:
        members, policy = self._core.cluster_of, intent.policy
        isolated = len(self._ours)
        isolated_here = sum(members[node] == members[message.node] for node in self._ours)
        for name, count, allowed in (
            ("fraction_max", isolated, policy.fraction_max * intent.nodes),
            ("absolute_max", isolated, policy.absolute_max or math.inf),
            ("cluster_fraction_max", isolated_here, policy.cluster_fraction_max * intent.members),
            ("quorum", isolated_here, intent.members - policy.quorum),
        ):
            if count > allowed + SLACK:
                raise ViolatedError("budgets_hold", f"{message.key}: {count} isolated, {name} allows {allowed:g}")


ERROR_MAX = 0.10  # by which the model may underestimate a healthy coherence
WRONG_TICKS_MAX = 60  # for which it may do so by more: right after a fault, the model is ahead of the averages


class ModelChecks:
    """Checks the identified environment during one run of the process.

    The checks use the ticks as produced, not the controller's view of them. A plant without phases has no model to
    check.
    """

    def __init__(self) -> None:
        self._latest: TickView | None = None
        self._environment: Environment | None = None
        self._recent: deque[tuple[float, Environment | None]] = deque(maxlen=WRONG_TICKS_MAX)  # with the coherence

    def assessed(self, view: TickView, environment: Environment | None) -> None:
        """Check the controller's model of the plant after a tick."""
        doubted_before = self._latest is not None and self._latest.disagreement > DISAGREEMENT_MAX
        changed = environment != self._environment
        self._latest, self._environment = view, environment
        self._recent.append((view.coherence, environment))
        # In the first such tick the model may still undo what it has learned shortly before.
        if changed and doubted_before and view.disagreement > DISAGREEMENT_MAX:
            raise ViolatedError("doubted_evidence_is_not_learned", f"the model changed at tick {view.tick}")

    def durable(self, event: Event) -> None:
        """Check an event that has become durable."""
        if event.kind is EventKind.TRIAL_APPLIED:
            self._recent.clear()
        if not is_a(event, ev.TrialStarted) or event.data["direction"] not in MODELLED:
            return
        parameters = Parameters.of(event.data["from"])
        errors = [
            coherence - float(predict(replace(environment, bias=Bias()), parameters).coherence)
            for coherence, environment in self._recent
            if environment is not None and coherence >= ClusterLimits().coherence
        ]
        if len(errors) == WRONG_TICKS_MAX and min(errors) > ERROR_MAX:
            raise ViolatedError("trials_use_a_current_model", f"coherence was {min(errors):.3f} above its prediction")


WAYS_BACK = (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III, Phase.GOVERNING)
COMPARE_EVERY = 64  # turns between comparisons of the state without events
INTENT_TICKS = 4  # ticks in addition to the time for verification
TRIAL_TICKS = 300
LATE_S = 60.0  # a turn may process a backlog of ticks, and wait for the plant


class Oracle:
    """Watches one simulation.

    Args:
        clock: true time.
        core: the plant.
        policy: the initial isolation policy.
        key_prefix: prefix of the controller's idempotency keys at the plant.
        tick_s: time between the plant's ticks.

    Attributes:
        facts: what has been observed.
        journal, plant: the checks of durable events, and of requests to the plant; called by disk, network and plant.
    """

    def __init__(self, clock: SimClock, core: Core, policy: IsolationPolicy, *, key_prefix: str, tick_s: float) -> None:
        self.facts = ObservedFacts(clock, policy)
        self._clock, self._core, self._tick_s = clock, core, tick_s
        self.plant = PlantChecks(self.facts, core, key_prefix)
        self.journal = JournalChecks(self.facts, self._durable, tick_s=tick_s)
        self._model = ModelChecks()
        self._made_s: dict[int, float] = {}
        self._newest_s, self._newest_tick = 0.0, 0
        self._compared_at, self._idle_turns = -1, 0
        self._open_ticks: dict[str, int] = {}
        self._decided_s = 0.0
        self._fresh = False

    # Reported by the simulated world.

    def received(self, observations: Sequence[Observation]) -> None:
        """The controller has received these ticks."""
        for observation in observations:
            self._made_s[observation.tick] = observation.received_s
        self._newest_s, self._newest_tick = observations[-1].received_s, observations[-1].tick

    # Reported by the process.

    def started(self, state: DurableState) -> None:
        """A process has replayed the journal; its state must be that of the synced events."""
        if state.snapshot() != self.journal.shadow.snapshot():
            raise ViolatedError("replay_gives_the_state", "recovery found another state than the synced events give")
        self._begin()

    def connected(self) -> None:
        """The process has connected to the plant, perhaps again."""
        self._begin()

    def reconfigured(self, policy: IsolationPolicy) -> None:
        """The policy has changed."""
        self.facts.policy = policy
        self._begin()

    def assessed(self, view: TickView) -> None:
        """The controller is about to decide on the nodes of a tick."""
        made_s = self._made_s[view.tick]
        self._decided_s = self._clock.now_s  # the process may be halted before the turn is over
        self.facts.tick_s = max(self.facts.tick_s or 0.0, made_s)
        self.facts.topology = view.topology
        # While a plant stalls its own clock stands still, which cannot be detected from here.
        lag_s = min(self._newest_s - made_s, (self._newest_tick - view.tick) * self._tick_s)
        self.facts.evidence.take(view, lag_s, self.facts.spared, self.facts.policy)
        self._fresh = True

    def modelled(self, environment: Environment | None) -> None:
        """The controller is about to decide on parameters, with this model of the plant."""
        if self.facts.evidence.latest is not None:
            self._model.assessed(self.facts.evidence.latest, environment)

    def after_turn(self, governor: Governor) -> None:
        """The process has finished a turn."""
        self.plant.forget_returned()
        self._replayed(governor)
        state = governor.state
        if state.phase is Phase.SAFE_MODE:
            way_back = state.machine.came_from in WAYS_BACK or not state.machine.daemon
            if not state.safe_mode or not way_back:
                raise ViolatedError("safe_mode_can_end", f"{state.safe_mode!r}, from {state.machine.came_from}")
        if self._fresh:
            self._fresh = False
            self._bounded(state)
            self._ended_in_time(state)
            self._made_s = {tick: at_s for tick, at_s in self._made_s.items() if at_s >= self._newest_s}

    def at_rest(self, state: DurableState) -> None:
        """Check, long enough after the last fault, that everything has settled.

        Nodes that the faults have permanently_bad stay bad; they may be isolated again and again.
        """
        permanently_bad = self._core.permanently_bad()
        rests = (Phase.GOVERNING, Phase.ISOLATING) if permanently_bad else (Phase.GOVERNING,)
        nodes = {node: record for node, record in state.nodes.items() if node not in permanently_bad}
        isolated = {node: state.stage_of(node) for node in nodes if state.is_out(node)}
        checks = {
            "not governing": state.phase not in rests and state.phase,
            "intents open": sorted(key for key, intent in state.intents.items() if intent.node not in permanently_bad),
            "a trial open": state.trial is not None and state.trial.key,
            "paused": state.pause is not None and state.pause.reason,
            "nodes held out": isolated,
            "nodes out at the plant": sorted(self._core.out - permanently_bad),
            "wells left": sorted(state.wells - permanently_bad),
        }
        failures = [f"{name}: {value}" for name, value in checks.items() if value]
        if not failures:
            self.plant.parameters.at_rest()
        else:
            raise ViolatedError("everything_settles", "; ".join(failures))

    def _begin(self) -> None:
        """Discard the earlier evidence."""
        self.facts.evidence, self._model = EvidenceRecord(), ModelChecks()
        self._fresh = False
        self._open_ticks.clear()

    def _durable(self, event: Event) -> None:
        self.plant.parameters.durable(event)
        self._model.durable(event)

    def _replayed(self, governor: Governor) -> None:
        """The synced events, replayed from the start, give the live state, byte for byte."""
        self._idle_turns += 1
        if self._compared_at == self.journal.events and self._idle_turns < COMPARE_EVERY:
            return
        self._compared_at, self._idle_turns = self.journal.events, 0
        if governor.snapshot() != self.journal.shadow.snapshot():
            raise ViolatedError("replay_gives_the_state", "the live state is not what the synced events give")

    def _bounded(self, state: DurableState) -> None:
        """No intent and no trial stays open for longer than it takes to settle it."""
        trial = None if state.trial is None else state.trial.key
        keys = [*state.intents, *([trial] if trial is not None else [])]
        if not keys and not self._open_ticks:
            return
        self._open_ticks = {key: self._open_ticks.get(key, 0) + 1 for key in keys}
        verify_ticks = math.ceil(self.facts.policy.verify_s / self._tick_s)
        for key, ticks in self._open_ticks.items():
            if ticks > (TRIAL_TICKS if key == trial else verify_ticks + INTENT_TICKS):
                raise ViolatedError("intents_are_settled", f"{key} is open after {ticks} ticks")

    def _ended_in_time(self, state: DurableState) -> None:
        """A pause or exemption with a time limit ends with the first tick after that, by true time."""
        now_s = self._decided_s
        left_s = {
            f"exemption of {node}": exemption.left_s(math.nan, now_s) for node, exemption in state.exemptions.items()
        }
        if state.pause is not None and state.phase is Phase.PAUSED:
            left_s["pause"] = state.pause.left_s(math.nan, now_s)
        for name, seconds in left_s.items():
            if not seconds > -LATE_S:
                raise ViolatedError("durations_end_in_time", f"the {name} lasts {-seconds:g} s too long")
