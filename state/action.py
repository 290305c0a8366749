"""Defines the actions on the plant: the governor returns them, and the controller carries them out.

Every action carries the idempotency key of its durable intent, so that sending it twice has one effect.
"""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

from metrics.probe_hint import NO_HINT, ProbeHint, ProbeProtocol

if TYPE_CHECKING:  # it imports numpy, which commands that only ask a daemon do without
    from metrics.observation import NodeId, ServiceId
    from metrics.parameters import Parameters


class ExemptionKind(StrEnum):
    """Why a node is exempt from isolation: an operator vetoes it, or the node is under maintenance."""

    VETO = "veto"
    MAINTENANCE = "maintenance"


@dataclass(frozen=True, slots=True)
class Command:
    """A command of an operator.

    `operator_commands.py` accepts or refuses a command. The journal keeps the command with its author, reason
    and answer.
    """


@dataclass(frozen=True, slots=True)
class Pause(Command):
    """Start no new action for `for_s` plant seconds, then resume: in `service`, or everywhere if it is None."""

    for_s: float
    service: ServiceId | None = None


@dataclass(frozen=True, slots=True)
class Resume(Command):
    """End the pause of `service`, or the global one if it is None."""

    service: ServiceId | None = None


@dataclass(frozen=True, slots=True)
class StartDeployment(Command):
    """Isolate no server of `service` that starts within the next `for_s` plant seconds: a rolling deployment begins."""

    service: ServiceId
    for_s: float


@dataclass(frozen=True, slots=True)
class EndDeployment(Command):
    """End the deployment of `service`."""

    service: ServiceId


@dataclass(frozen=True, slots=True)
class Approve(Command):
    """Carry out the isolation or repair of `node` that waits for approval, or leave the zone of this name."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class ClearSafeMode(Command):
    """Leave SAFE_MODE, since its cause has been removed."""


@dataclass(frozen=True, slots=True)
class AcceptLedger(Command):
    """End the findings of the ledger's audit, and take the ledger as it is."""


@dataclass(frozen=True, slots=True)
class Isolate(Command):
    """Isolate `node` for `for_s` plant seconds, or for the policy's own duration."""

    node: NodeId
    for_s: float | None = None


@dataclass(frozen=True, slots=True)
class Restore(Command):
    """Restore `node` without waiting for its back-off; it is on probation then."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class Repair(Command):
    """Drain `node` if it is in service, and run this step of its repair, from 1 on; None for the next one."""

    node: NodeId
    step: int | None = None


@dataclass(frozen=True, slots=True)
class Exempt(Command):
    """Do not isolate `node` for `for_s` seconds, starting in `in_s` seconds."""

    node: NodeId
    kind: ExemptionKind
    for_s: float
    in_s: float = 0.0


@dataclass(frozen=True, slots=True)
class EndExemption(Command):
    """End the exemption of `node`."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class Propose(Command):
    """Write a report and any new proposals now instead of at the next scheduled time."""


@dataclass(frozen=True, slots=True)
class TryParameters(Command):
    """Try these values of parameters, and keep them or roll them back like any other trial."""

    parameters: Mapping[str, float | str]  # a text has a unit, or is one of the parameter's choices


@dataclass(frozen=True, slots=True)
class DecideProposal(Command):
    """Approve or reject the improvement proposal `proposal`."""

    proposal: str
    approve: bool


NAMES: Mapping[type, str] = {
    Pause: "pause",
    Resume: "resume",
    StartDeployment: "deploy start",
    EndDeployment: "deploy end",
    Approve: "approve",
    ClearSafeMode: "safe-mode clear",
    AcceptLedger: "ledger accept",
    Isolate: "isolate",
    Restore: "restore",
    Repair: "repair",
    Exempt: "exempt",
    EndExemption: "exempt end",
    Propose: "propose",
    TryParameters: "proposal try",
    DecideProposal: "proposal decide",
}


def described(command: Command) -> dict[str, object]:
    """The command as JSON values: its name and its arguments; a global pause names no service."""
    values = {name: _plain(value) for name, value in asdict(command).items() if (name, value) != ("service", None)}
    return {"command": NAMES[type(command)], **values}


def _plain(value: object) -> object:
    """A value that the journal can hold: NaN and infinity become text."""
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value


MOVE_SESSIONS = "move_sessions"


class NoReduction(StrEnum):
    """Why a bad server keeps its whole weight although a limit forbids its drain; texts.toml words each reason."""

    SWITCHED_OFF = "switched_off"
    NOT_ADJUSTABLE = "not_adjustable"
    ONLY_WATCHED = "only_watched"
    IN_FLIGHT = "in_flight"
    RATE = "rate"
    HAD_NO_EFFECT = "had_no_effect"
    JUST_ENDED = "just_ended"
    FEW_HEALTHY_PEERS = "few_healthy_peers"
    NOT_CLEARLY_WORSE = "not_clearly_worse"
    FEW_REQUESTS = "few_requests"
    PEERS_BUSY = "peers_busy"


@dataclass(frozen=True, slots=True)
class Refusal:
    """A decision not to act. Refusals are equal if rule, guard and subject are, regardless of the values.

    Attributes:
        rule: the action that was not taken: "isolate", "reduce", "renew", "restore", "repair", "heal",
            "transition" or `MOVE_SESSIONS`.
        guard: the guard that forbade it, see `nodes/guards.py`.
        subject: the node, cluster or parameter.
        observed: the value that the guard checked; for "reduce", the share of its requests that the node would keep.
        limit: the limit of the guard.
        at_s: plant time.
        servers: for a guard on a share of the nodes, the number of all; else 0. Only for messages.
        neighbour: for a repair, the other server that it reaches and that the guard keeps in service; else "".
        detail: the particular reason, if it says more than the guard's text, such as a balancer's answer; else "".
        no_reduction: for a drain that a limit forbids, why no lower weight took its place; else None.
    """

    rule: str
    guard: str
    subject: str
    observed: float = field(compare=False)
    limit: float = field(compare=False)
    at_s: float = field(compare=False)
    servers: int = field(default=0, compare=False)
    neighbour: str = field(default="", compare=False)
    detail: str = field(default="", compare=False)
    no_reduction: NoReduction | None = field(default=None, compare=False)


class Reply(StrEnum):
    """The plant's reply to an action; only reading back proves an effect.

    VOID: the action was never sent. DEFERRED: it must wait for an obstacle at the balancer; journaled as UNKNOWN.
    STARTED: a command carries it out, and the real reply follows; the governor never gets this one.
    """

    APPLIED = "applied"
    REFUSED = "refused"
    UNKNOWN = "unknown"
    VOID = "void"
    DEFERRED = "deferred"
    STARTED = "started"


# Why actions and trials were interrupted.
RESTART, RELOAD = "the controller was restarted", "the configuration was reloaded"


@dataclass(frozen=True, slots=True)
class IsolateNode:
    """Isolate `node` for at most `ttl_s` plant seconds; renews the limit if it is already isolated.

    With a `weight_share` the node is not drained: it keeps this share of its usual requests, by a lower weight. If that
    `is_precaution`, it is no isolation, and the plant ends it after `ttl_s`. A renewal that `moves_sessions` also
    closes a drained node to the clients that stay with it. With `replaces_first` the node serves until another one has
    taken its place.
    """

    key: str
    node: NodeId
    ttl_s: float
    reason: str = field(default="", compare=False)  # for operators; "" for a renewal
    weight_share: float | None = None
    is_precaution: bool = False
    moves_sessions: bool = False
    replaces_first: bool = False


@dataclass(frozen=True, slots=True)
class RestoreNode:
    """Return `node` to service."""

    key: str
    node: NodeId


@dataclass(frozen=True, slots=True)
class ApplyParameters:
    """Set the plant's control parameters.

    Attributes:
        replaces: the settings that may be overwritten. Any other value was set by somebody else, and stays. Without
            it, all values are overwritten.
        unread: the values before and after a step that nobody has read back. The plant may have rounded or capped it,
            so any value in its direction may be overwritten too.
        is_urgent: it takes a step back in an outage, so it is sent even if the lease on the plant cannot be renewed.
        is_forced: it is written even if the present values cannot be read.
    """

    key: str
    parameters: Parameters
    replaces: tuple[Mapping[str, float], ...] = field(default=(), compare=False)
    unread: tuple[Mapping[str, float], Mapping[str, float]] | None = field(default=None, compare=False)
    is_urgent: bool = field(default=False, compare=False)
    is_forced: bool = field(default=False, compare=False)

    @property
    def changed_names(self) -> list[str]:
        """The parameters to which it gives another value than a setting that it replaces has."""
        return [
            name
            for name, value in self.parameters.items()
            if not self.replaces or any(setting.get(name, value) != value for setting in self.replaces)
        ]

    def applied_to(self, present: Parameters) -> Parameters:
        """The parameters to write to a plant that has the `present` ones."""
        return present | self.parameters.only({name for name in present if self.may_replace(name, present[name])})

    def to_write(self, present: Parameters | None) -> Parameters:
        """Its own parameters as they are to be. Those that cannot be read are left out, unless it is forced."""
        if present is None:
            return self.parameters
        readable = self.applied_to(present).only(self.parameters)
        return self.parameters | readable if self.is_forced else readable

    def may_replace(self, name: str, value: float) -> bool:
        """Whether a present value is IACE's own."""
        if not self.replaces or any(value == setting.get(name) for setting in self.replaces):
            return True
        before, written = self.unread or ({}, {})
        return name in before and is_towards(before[name], written[name], value)


def is_towards(before: float, written: float, shown: float) -> bool:
    """Whether a parameter has moved in the direction of a write."""
    return (shown - before) * (written - before) > 0.0


Action = IsolateNode | RestoreNode | ApplyParameters


@dataclass(frozen=True, slots=True)
class RunProgram:
    """Run an operator's program for the repair of `node`, once. It is no action on the plant, and ends later.

    Attributes:
        key: identifies its result.
        command: as configured.
        node, service, address: of the server; its address is "" if it is unknown.
        timeout_s: its time limit.
        pass_variables: the environment variables that it gets even if they hold a secret of IACE.
    """

    key: str
    command: tuple[str, ...]
    node: NodeId
    service: ServiceId
    address: str
    timeout_s: float
    pass_variables: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ProbeServer:
    """Keep asking a server directly whether it is ready.

    Attributes:
        address, peer_address: its own, and that of a healthy peer to compare it with; "" without one.
        path: what to request; "" to only connect.
        awaits_stop: whether a program is about to stop it, which must not be missed.
        host, protocol: as configured. They take precedence over the balancer's `hint`.
    """

    address: str
    peer_address: str
    path: str
    awaits_stop: bool = False
    host: str = ""
    protocol: ProbeProtocol = ProbeProtocol.AUTO
    hint: ProbeHint = NO_HINT


class Readiness(StrEnum):
    """The result of a probe."""

    UNKNOWN = "unknown"  # it is not probed, or a healthy peer gives the same result
    UNREACHABLE = "unreachable"
    REFUSES = "refuses"  # the connection
    LOADING = "loading"  # it answers 502, 503 or 504, or closes the connection
    HANGS = "hangs"
    FAILS = "fails"  # with another 5xx
    ANSWERS = "answers"
