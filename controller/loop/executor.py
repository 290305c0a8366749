"""Executes an action at the plant and reports the plant's reply.

A refusal is an answer. No answer, or an unintelligible one, leaves the effect unknown until the plant is observed
again. Nodes that an operator has drained are not changed, which is not a failure. The idempotency key at the plant is
the intent's key prefixed with the run's name, because keys of different runs must not be mistaken for repetitions.

While another controller may be acting at the plant, nothing is sent but a step back in an outage, which replaces only
IACE's own values.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace

from controller.runtime.clock import Clock
from controller.runtime.leadership.plant_lease import PlantHeldError, PlantLease
from controller.runtime.plant import ParameterSetter, Plant
from metrics.errors import (
    ActionBlockedError,
    NodeHeldError,
    PlantError,
    PlantRefusedError,
    PlantUnavailableError,
    UnsupportedError,
)
from metrics.observation import NodeId
from metrics.parameters import Parameters
from state.action import Action, ApplyParameters, IsolateNode, Reply, RestoreNode
from state.governor_inputs import NO_DOUBT, Replied, WritesInDoubt

EPOCH_DEADLINE_S = 2.0


@dataclass(slots=True)
class ActionExecutor:
    """Executes actions at one plant."""

    plant: Plant
    clock: Clock
    _: KW_ONLY
    run_id: str  # prefix of the idempotency keys
    epoch: int  # fencing epoch of the actions
    lease: PlantLease | None = None  # the lease on the plant; None if no other controller can act there
    _trial_key: str = ""  # of the parameters that the plant has on trial
    _has_checked_leadership: bool = False  # in this decision; the check reads all servers

    def carry_out_together(self, actions: Sequence[Action], send: Callable[[Action], Replied]) -> list[Replied]:
        """Execute the actions of one decision as a batch, and return their final replies; errors as for `carry_out`.

        `send` is `carry_out` with the caller's own checks.
        """
        self._has_checked_leadership = False
        nodes: dict[str, NodeId] = {}  # by the action's key
        for action in actions:
            if isinstance(action, IsolateNode | RestoreNode):
                nodes[action.key] = action.node
        if not nodes or not self.plant.begin_batch(frozenset(nodes.values())):
            return [send(action) for action in actions]
        try:
            replies = [send(action) for action in actions]
        except BaseException:
            self.plant.begin_batch(frozenset())  # drops what was not sent, as another controller may be acting
            raise
        finally:
            errors = self._end_batch(nodes.values())
        # Within a batch the plant has only collected the changes, so the end of the batch decides their replies.
        for number, action in enumerate(actions):
            if replies[number].reply is Reply.APPLIED and action.key in nodes:
                replies[number] = self._reply_after(action, errors.get(nodes[action.key]))
        return replies

    def carry_out(self, action: Action, *, trial: bool = False) -> Replied:
        """Execute an action once and return the plant's reply.

        Args:
            action: what to do.
            trial: the parameters in it are on trial, until others are applied or `keep_trial` is called.

        Raises:
            PlantHeldError: another controller holds the plant, or has acted there under a higher epoch.
        """
        is_urgent = isinstance(action, ApplyParameters) and action.is_urgent
        doubt = None if self.lease is None or is_urgent else self.lease.in_doubt()
        if doubt:
            return self._reply(action, Reply.UNKNOWN, f"not sent: {doubt}")
        try:
            if isinstance(action, ApplyParameters):
                return self._apply(action, f"{self.run_id}/{action.key}", trial=trial)
            self._send(action, f"{self.run_id}/{action.key}")
        except (PlantRefusedError, UnsupportedError, PlantUnavailableError) as error:
            return self._reply_after(action, error)
        return self._reply_after(action, None)

    def late_replies(self) -> list[Replied]:
        """The replies to the actions that had only `STARTED`, and have ended since the last call."""
        writer = self.plant.writer
        return [] if writer is None else list(writer.replies(self.clock.monotonic_s()))

    def keep_trial(self) -> None:
        """Make parameters on trial permanent; a plant that does not answer is asked again at the next call."""
        if not self._trial_key:
            return
        with suppress(PlantUnavailableError):
            with suppress(PlantRefusedError, UnsupportedError):
                self.plant.keep_trial(key=f"{self._trial_key}/keep", epoch=self.epoch)
            self._trial_key = ""

    def _send(self, action: IsolateNode | RestoreNode, key: str) -> None:
        match action:
            case IsolateNode(node=node, ttl_s=ttl_s, weight_share=float(share), is_precaution=is_precaution):
                self.plant.reduce(node, share, key=key, epoch=self.epoch, ttl_s=ttl_s, is_precaution=is_precaution)
            case IsolateNode(moves_sessions=True):
                self.plant.move_sessions(action.node, key=key, epoch=self.epoch, ttl_s=action.ttl_s)
            case IsolateNode(replaces_first=True):
                self.plant.replace(action.node, key=key, epoch=self.epoch, ttl_s=action.ttl_s, reason=action.reason)
            case IsolateNode():
                self.plant.isolate(action.node, key=key, epoch=self.epoch, ttl_s=action.ttl_s, reason=action.reason)
            case RestoreNode():
                self.plant.restore(action.node, key=key, epoch=self.epoch)

    def _apply(self, action: ApplyParameters, key: str, *, trial: bool) -> Replied:
        """Write parameters. A step of a trial is read back at once, before anybody else is likely to change it."""
        if (writer := self.plant.writer) is not None:
            writer.start(action, is_step=trial)
            return self._reply(action, Reply.STARTED, "")
        self._trial_key = key if trial else ""
        before = write_parameters(self.plant, action, key=key, epoch=self.epoch, trial=trial)
        replied = self._reply_after(action, None)
        if trial and before is not None:
            with suppress(PlantError):
                return replace(replied, around_step=(before, self.plant.parameters()))
        return replied

    def _end_batch(self, nodes: Iterable[NodeId]) -> Mapping[NodeId, PlantError]:
        try:
            return self.plant.end_batch()
        except PlantError as error:
            return dict.fromkeys(nodes, error)

    def _reply_after(self, action: Action, error: PlantError | None) -> Replied:
        match error:
            case None:
                return self._reply(action, Reply.APPLIED, "")
            case ActionBlockedError() if isinstance(action, RestoreNode):
                # A guard keeps a drain from being decided again at every tick. A return stays in flight instead.
                return self._reply(action, Reply.DEFERRED, error.reason)
            case NodeHeldError() | ActionBlockedError():
                return self._reply(action, Reply.VOID, error.reason)  # no action and no failure
            case PlantRefusedError() | UnsupportedError():
                # A plant also refuses an old epoch. Then another controller has taken over, and this one must stop.
                if not self._has_checked_leadership:
                    self._require_leadership()
                    self._has_checked_leadership = True
                return self._reply(action, Reply.REFUSED, str(error))
            case _:
                return self._reply(action, Reply.UNKNOWN, str(error))

    def _require_leadership(self) -> None:
        if self.lease is not None:
            self.lease.renew()  # raises the error with the holder's name
        try:
            epoch = self.plant.epoch_seen(EPOCH_DEADLINE_S)
        except PlantError:
            return  # there is no evidence of another controller
        if epoch > self.epoch:
            raise PlantHeldError("a newer controller has acted there")

    def _reply(self, action: Action, reply: Reply, reason: str) -> Replied:
        return Replied(action.key, reply, reason, self.clock.monotonic_s())


def writes_in_doubt(setter: ParameterSetter) -> WritesInDoubt:
    """The parameters that a command may still change."""
    return NO_DOUBT if setter.writer is None else setter.writer.in_doubt


def write_parameters(
    setter: ParameterSetter, action: ApplyParameters, *, key: str, epoch: int, trial: bool = False
) -> Parameters | None:
    """Carry out an action, and return the parameters before it; None if a forced one could not read them.

    They are read just before the write, so that a value which an operator has set meanwhile stays.

    Raises:
        PlantError: the plant does not answer, or refuses.
    """
    try:
        before = setter.parameters()
    except PlantUnavailableError:
        if not action.is_forced:
            raise
        before = None
    setter.apply(action.to_write(before), key=key, epoch=epoch, trial=trial)
    return before
