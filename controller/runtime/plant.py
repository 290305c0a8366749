"""Defines the protocols to which every governed system is adapted, and their values.

A plant states its capabilities. Unsupported calls raise `UnsupportedError`, as the protocol's own methods do, and the
checks that need them are skipped with the reason. Every call has a total deadline and ends in an answer or in a
`PlantError`: `PlantUnavailableError` (no answer, too late, or unintelligible: the effect is unknown) or
`PlantRefusedError` (the plant answered and refused).
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Protocol

from metrics.errors import PlantError, UnsupportedError
from metrics.observation import Capability, NodeId, Observation, Placement, ServiceId
from metrics.parameters import Parameters
from metrics.probe_hint import ProbeHint
from metrics.recent_requests import RecentRequests

if TYPE_CHECKING:
    from concurrent.futures import Future

    from controller.runtime.ledger_values import EntryPage, Wallets
    from state.action import ApplyParameters
    from state.governor_inputs import Replied, WritesInDoubt

Tokens = int | Fraction  # an exact amount

_REASON_FIELDS = ("reason", "error", "errors", "message", "detail")
_REASON_CHARACTERS = 500


@dataclass(frozen=True, slots=True)
class CommitAnswer:
    """The plant's answer to one ledger transaction.

    Attributes:
        http_status: 200, 400 or 409 (the embedded plant answers with the same numbers).
        status: "APPROVED", "REJECTED" or another answer of the plant.
        body: the whole answer, for comparing an identical replay with the first answer.
    """

    http_status: int
    status: str
    body: Mapping[str, object]

    @property
    def approved(self) -> bool:
        """Whether the plant approved the transaction."""
        return self.http_status in range(200, 300) and self.status == "APPROVED"

    @property
    def is_refused(self) -> bool:
        """Whether the plant refused the transaction, by its HTTP status or in the answer."""
        return self.http_status in range(400, 500) or (
            self.http_status in range(200, 300) and self.status == "REJECTED"
        )

    @property
    def reason(self) -> str:
        """The plant's own words for a refusal; all of its answer if no usual field has them."""
        texts = [str(self.body[name]) for name in _REASON_FIELDS if self.body.get(name)]
        details = {name: value for name, value in self.body.items() if name != "status"}
        return ("; ".join(dict.fromkeys(texts)) or str(details or self.status))[:_REASON_CHARACTERS]


@dataclass(frozen=True, slots=True)
class LedgerTip:
    """The end of a chain: the height of its last block and that block's hash (hex)."""

    height: int
    hash: str


@dataclass(frozen=True, slots=True)
class LedgerState:
    """The state of the ledger as the plant reports it: tip, supply, supply at genesis, and each node's tip.

    `balances_total` is the sum of all balances that the plant itself holds, and `nodes_total` that of its nodes.
    `last_tick` is the latest tick in the chain; it goes back if the cluster is restarted, or a replica lags.

    A ledger without a chain has wallets, and neither a hash nor sums. Static wallets never follow its transactions.
    """

    tip: LedgerTip
    supply: Tokens
    supply_genesis: Tokens
    balances_total: Tokens
    node_tips: Mapping[NodeId, LedgerTip] = field(default_factory=dict)
    last_tick: int = 0
    nodes_total: Tokens = 0
    has_wallets: bool = False
    has_static_wallets: bool = False
    has_chain: bool = True


OBSERVE_INTERVALS = 3.0  # that one observation may take on a busy machine,
OBSERVE_MAX_S = 20.0  # but no longer than this
SILENT_TICKS = 3.0  # that a slow plant may miss, or be too busy for, before it counts as unavailable


@dataclass(frozen=True, slots=True)
class PlantInfo:
    """A plant's description of itself.

    Attributes:
        name: which adapter and which system, e.g. "embedded" or "http://127.0.0.1:8080".
        system: the governed system and its version, e.g. "qecs 1.5".
        capabilities: the calls that it supports.
        seed: the plant's seed, where it has one, else None.
        real_time: True if ticks arrive in real time; False if `observe` advances a virtual clock.
        interval_s: real seconds between the plant's ticks; 0 for a virtual one.
        other_names: earlier names of the same plant.
        nodes: how many nodes a fleet has at the connection; 0 if that is unknown.
        no_verdict: why a run cannot judge this plant at all, and what to do instead; "" if it can.
        unannounced: the capabilities that IACE has only found by trying. The plant has not promised that they work.
        no_healing: why the plant's parameters cannot be read at present; "" if nothing has failed.
        has_chain: False if its ledger is only a list of transactions, to which the rules for fees do not apply.
        windows_s: the time over which each KPI is a mean, if the plant has found that out.
        parameter_problems: why a parameter cannot be read or set at present, by its name.
        has_epochs: False if it cannot refuse the writes of an earlier controller.
    """

    name: str
    system: str
    capabilities: frozenset[Capability]
    seed: int | None
    real_time: bool
    interval_s: float
    other_names: frozenset[str] = frozenset()
    nodes: int = 0
    no_verdict: str = ""
    unannounced: frozenset[Capability] = frozenset()
    no_healing: str = ""
    has_chain: bool = True
    windows_s: Mapping[str, float] = field(default_factory=dict)
    parameter_problems: Mapping[str, str] = field(default_factory=dict)
    has_epochs: bool = True

    def observe_s(self, deadline_s: float = 0.0) -> float:
        """The time limit of an observation, s; at least `deadline_s`."""
        return max(deadline_s, min(OBSERVE_INTERVALS * self.interval_s, OBSERVE_MAX_S))

    def patience_s(self, unavailable_s: float) -> float:
        """The time without a new tick after which it counts as unavailable, s; at least `unavailable_s`."""
        return max(unavailable_s, SILENT_TICKS * max(self.interval_s, self.observe_s()))


class KpiSource(Protocol):
    """Where the measurements of a system come from. Every system has this."""

    @property
    def info(self) -> PlantInfo:
        """The plant's name, system and capabilities; known after the first successful `connect`."""
        ...

    def connect(self, deadline_s: float) -> PlantInfo:
        """Connect to the plant and read its capabilities."""
        del deadline_s
        raise UnsupportedError("connect")

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """The ticks since the last call, oldest first; empty if there is no new one.

        A virtual plant advances by exactly one tick a call.
        """
        del deadline_s
        raise UnsupportedError("observe")

    def next_tick_in_s(self) -> float:
        """The time until `observe` has a new tick; negative if it has one already, and infinite if that is unknown."""
        return math.inf

    def past(self, span_s: float, deadline_s: float) -> Sequence[Observation]:
        """The ticks of the last `span_s` seconds, oldest first; empty if the system does not store them."""
        del span_s, deadline_s
        return ()

    def close(self) -> None:
        """Close the connection; the plant is left as it is."""
        ...


class ParameterWriter(Protocol):
    """Sets parameters by commands, which may take longer than a tick should, and may fail after their effect."""

    @property
    def in_doubt(self) -> WritesInDoubt:
        """The parameters whose latest values prove nothing."""
        ...

    def start(self, action: ApplyParameters, *, is_step: bool) -> None:
        """Begin an action, which follows the earlier ones on the same parameters."""
        ...

    def replies(self, now_s: float) -> Iterator[Replied]:
        """The replies to the actions that have ended since the last call, dated `now_s`."""
        ...

    def roll_back(self, action: ApplyParameters, timeout_s: float) -> Parameters:
        """Carry a rollback out, and return the values before it; `PlantError` if it fails or takes longer."""
        ...

    def stored(self) -> Mapping[str, Any]:
        """What another process needs to roll a trial back, as JSON."""
        ...


class ParameterSetter(Protocol):
    """Reads and sets the parameters of a system. A rollback needs nothing else."""

    @property
    def writer(self) -> ParameterWriter | None:
        """What sets the parameters instead of `apply`; None if that does."""
        return None

    def epoch_seen(self, deadline_s: float) -> int:
        """The highest fencing epoch that the plant has seen so far, 0 if none; the controller's must be higher."""
        del deadline_s
        raise UnsupportedError("epoch_seen")

    def parameters(self) -> Parameters:
        """The current parameters, read from the plant."""
        raise UnsupportedError(Capability.PARAMETERS)

    def apply(self, parameters: Parameters, *, key: str, epoch: int, trial: bool = False) -> None:
        """Apply parameters, and leave the others alone; the same key again has no further effect.

        With `trial` they apply until `keep_trial` or `apply` is called. A plant that supports trials restores the
        previous ones if the controller's lease ends first.
        """
        del parameters, key, epoch, trial
        raise UnsupportedError(Capability.PARAMETERS)

    def keep_trial(self, *, key: str, epoch: int) -> None:
        """Make the parameters on trial permanent; without a trial this has no effect."""
        del key, epoch


class NodeControl(Protocol):
    """Takes the nodes or servers of a system out of service, and back."""

    def remember(self, isolated: frozenset[NodeId]) -> None:
        """Remember the nodes that the caller's journal holds isolated; called before each `observe`.

        For systems that cannot record which controller isolated a node.
        """
        del isolated

    def note_repairs(self, warm_ups_s: Mapping[NodeId, float]) -> None:
        """Learn which nodes are being repaired or on probation after that, and for how long each may warm up."""
        del warm_ups_s

    def note_placement(self, placement: Placement) -> None:
        """Learn which hosts are bad, for systems that place their nodes; `share_work` acts on that."""
        del placement

    def accept_slowness(self, accepted_at: Mapping[str, float]) -> None:
        """Learn when the slowness of services was accepted as their new normal, by their short names."""
        del accepted_at

    def begin_batch(self, nodes: frozenset[NodeId]) -> bool:
        """Learn that actions on these nodes follow now. Return True if they may only take effect with `end_batch`.

        What an unfinished batch has not sent yet is dropped.
        """
        del nodes
        return False

    def end_batch(self) -> Mapping[NodeId, PlantError]:
        """Send what the batch has collected. Return the error for each node of which the action has failed only now."""
        return {}

    def joining_changes(self) -> AbstractContextManager[None]:
        """Enclose a tick. If changes are costly, new shares wait for the tick's batch of actions, or for its end."""
        return nullcontext()

    def share_work(self, on_probation: frozenset[NodeId], deadline_s: float) -> None:
        """Give every node its full share of the traffic, except readmitted nodes on probation, which get a part of it.

        Called before each `observe` by a controller that may act, for systems with adjustable shares. The next call
        repeats a failed change.
        """
        del on_probation, deadline_s

    def raise_shares(self, shares: Mapping[NodeId, float], deadline_s: float) -> None:
        """Give nodes on probation these shares of their usual traffic. It follows `share_work`, if there are any."""
        del shares, deadline_s

    def probe_hints(self, nodes: Collection[NodeId], deadline_s: float) -> Mapping[NodeId, ProbeHint]:
        """How the balancer talks to these nodes, as far as that is known."""
        del nodes, deadline_s
        return {}

    def recent_requests(self, node: NodeId) -> RecentRequests | None:
        """The last requests to a server; None without any. Safe from any thread."""
        del node
        return None

    def service_settings(self) -> Mapping[ServiceId, Mapping[str, str]]:
        """The service settings stored in the system itself, as texts by their names in [services.NAME]."""
        return {}

    def isolated(self) -> frozenset[NodeId]:
        """The nodes that the plant itself holds isolated, read now."""
        raise UnsupportedError(Capability.ISOLATE)

    def isolate(self, node: NodeId, *, key: str, epoch: int, ttl_s: float, reason: str = "") -> None:
        """Isolate a node; the same key again has no further effect."""
        del node, key, epoch, ttl_s, reason
        raise UnsupportedError(Capability.ISOLATE)

    def replace(self, node: NodeId, *, key: str, epoch: int, ttl_s: float, reason: str = "") -> None:
        """Start another node, and isolate this one once that is ready."""
        del node, key, epoch, ttl_s, reason
        raise UnsupportedError(Capability.ISOLATE)

    def move_sessions(self, node: NodeId, *, key: str, epoch: int, ttl_s: float) -> None:
        """Renew the isolation of a drained node, and close it also to the clients that stay with it."""
        del node, key, epoch, ttl_s
        raise UnsupportedError(Capability.ISOLATE)

    def reduce(
        self, node: NodeId, share: float, *, key: str, epoch: int, ttl_s: float, is_precaution: bool = False
    ) -> None:
        """Let a node keep `share` of its usual requests until `restore`; for `ttl_s` if that `is_precaution`."""
        del node, share, key, epoch, ttl_s, is_precaution
        raise UnsupportedError(Capability.ISOLATE)

    def restore(self, node: NodeId, *, key: str, epoch: int) -> None:
        """Restore a node; the same key again has no further effect."""
        del node, key, epoch
        raise UnsupportedError(Capability.ISOLATE)


class FaultInjector(Protocol):
    """Starts and ends the faults of a test."""

    def inject(self, fault: Mapping[str, object], *, key: str, epoch: int) -> None:
        """Start a fault; `fault` is the JSON form that the plant's scenario files use."""
        del fault, key, epoch
        raise UnsupportedError(Capability.FAULTS)

    def clear(self, fault_id: str, *, key: str, epoch: int) -> None:
        """End a fault."""
        del fault_id, key, epoch
        raise UnsupportedError(Capability.FAULTS)


class Ledger(Protocol):
    """Reads the ledger of a QECS cluster, and sends transactions to it."""

    def ledger(self) -> LedgerState:
        """Tip, supply and each node's tip, read now."""
        raise UnsupportedError(Capability.LEDGER)

    def blocks(self, start: int, limit: int) -> Sequence[Mapping[str, object]]:
        """Up to `limit` blocks from height `start` on, in the JSON form of `GET /ledger/blocks`.

        There are none if the replica that answers is behind. Pruned ones are left out, or end the answer at once.
        """
        del start, limit
        raise UnsupportedError(Capability.LEDGER)

    def entries(self, start: int, limit: int) -> EntryPage:
        """Up to `limit` entries of a ledger that is a list, from the position `start` on."""
        del start, limit
        raise UnsupportedError(Capability.LEDGER)

    def wallets(self, *, with_openings: bool) -> Future[Wallets]:
        """Begin to read the balances of all accounts. That may take seconds, in which other calls are possible."""
        del with_openings
        raise UnsupportedError(Capability.LEDGER)

    def commit(self, transaction: Mapping[str, object]) -> CommitAnswer:
        """Submit a transaction to the live ledger; a refusal is an answer, not an error."""
        del transaction
        raise UnsupportedError(Capability.COMMIT)

    def balance(self, account: str) -> Tokens:
        """The balance of a node or another account, tokens."""
        del account
        raise UnsupportedError(Capability.LEDGER)


class Plant(KpiSource, ParameterSetter, NodeControl, FaultInjector, Ledger, Protocol):
    """A governed system. An adapter supports the methods that it overrides; the others raise `UnsupportedError`."""
