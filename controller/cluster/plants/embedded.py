"""Adapts a QECS cluster in this process and in virtual time to the `Plant` protocol.

It uses the same host as the HTTP server, so idempotency keys, epochs and time limits of isolations work as they do over
the network. Only the clock differs: the cluster advances one tick with each `observe`, and not otherwise. Deadlines are
ignored, since no call waits.

The cluster's own values and errors are converted here: callers see only those of `metrics`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from http import HTTPStatus
from typing import TYPE_CHECKING, cast

import numpy as np

from controller.cluster.plants.contract import Lease, Tips
from controller.cluster.plants.wire import read_ledger, require_ours
from controller.runtime.clock import VirtualClock
from controller.runtime.leadership.plant_lease import Claim, LeaseKeeper, PlantHeldError
from controller.runtime.plant import CommitAnswer, LedgerState, Plant, PlantInfo
from controller.runtime.toml_text import toml_text
from metrics.errors import BadDataError, ConfigInvalidError, PlantRefusedError, PlantUnavailableError
from metrics.observation import Capability, ClusterId, NodeId, NodeSignals, Observation, Topology
from metrics.parameters import Parameters
from qecs import parameters as qecs_parameters, scenario
from qecs.cluster import Cluster
from qecs.errors import HeldError, InvalidRequestError, QecsError, StaleEpochError
from qecs.faults import Fault
from qecs.host import ClusterHost
from qecs.scenario import PlannedFault, Scenario
from qecs.transaction_commits import HTTP_STATUS

if TYPE_CHECKING:
    from flask import Blueprint

__all__ = ["PlannedFault", "Scenario"]


class EmbeddedLeaseKeeper(LeaseKeeper):
    """The lease on a cluster in this process."""

    def __init__(self, host: object) -> None:
        self._host = cast("ClusterHost", host)

    def hold(self, claim: Claim, deadline_s: float, *, take_over: bool = False) -> None:
        """Take, renew or give up the lease."""
        del deadline_s
        with self._host.lock:
            try:
                self._host.hold({**asdict(claim), "take_over": take_over})
            except (HeldError, StaleEpochError) as refused:
                holder = self._host.gate.holder()["controller"]
                if holder is not None:
                    require_ours(Lease.model_validate(holder), claim)
                raise PlantHeldError(str(refused)) from refused

    def close(self) -> None:
        """Do nothing: the cluster is in memory."""


class EmbeddedPlant(Plant):
    """A `qecs.cluster.Cluster` in this process; implements `Plant`.

    Args:
        nodes: number of nodes.
        clusters: number of clusters; None takes the model's default for so many nodes.
        seed: equal seeds give equal runs, bit for bit.
        clock: advances with every tick to the plant's time, and provides the time of receipt.
        bodies_max: number of ticks whose transactions the ledger keeps; None for the default, which keeps
        all of them in a small cluster and needs too much memory in a run of several days.

    Attributes:
        host: the cluster with its lock, for the HTTP routes.

    Raises:
        ConfigInvalidError: such a cluster is impossible.
    """

    def __init__(
        self,
        nodes: int,
        clusters: int | None = None,
        seed: int = 0,
        *,
        clock: VirtualClock,
        bodies_max: int | None = None,
    ) -> None:
        try:
            cluster = Cluster(nodes, clusters=clusters, seed=seed, bodies_max=bodies_max)
        except InvalidRequestError as error:
            raise ConfigInvalidError("plant", [str(error)]) from error
        self.host = ClusterHost(cluster, allow_faults=True, ring_ticks=1)
        self._clock = clock
        self._topology = Topology(
            nodes=tuple(map(NodeId, cluster.node_ids)),
            clusters=tuple(map(ClusterId, cluster.cluster_ids)),
            cluster_of=cluster.cluster_of,
        )
        self._info = PlantInfo(
            name="embedded",
            system="qecs 1.5",
            capabilities=frozenset(Capability),
            seed=seed,
            real_time=False,
            interval_s=0.0,
        )

    @property
    def info(self) -> PlantInfo:
        """The plant's name and system; it has every capability."""
        return self._info

    def routes(self) -> Blueprint:
        """Return the routes of the QECS API over this cluster, to be registered in any Flask application."""
        from qecs.routes import qecs_blueprint  # noqa: PLC0415 - only served clusters need Flask

        return qecs_blueprint(self.host)

    def connect(self, deadline_s: float) -> PlantInfo:
        """Do nothing: there is no server to connect to."""
        del deadline_s
        return self._info

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """Advance the cluster by one tick and return its observation."""
        del deadline_s
        with _as_plant_errors("to live one tick"):
            record = self.host.tick()
        snapshot = record.snapshot
        signals = dict(snapshot.signals)
        self._clock.advance_to(snapshot.time_s)
        active = signals.pop("active")
        float_signals = {name: values.astype(np.float64, copy=False) for name, values in signals.items()}
        observation = Observation(
            tick=snapshot.tick,
            plant_time_s=snapshot.time_s,
            received_s=self._clock.monotonic_s(),
            kpis=snapshot.kpis,
            topology=self._topology,
            signals=NodeSignals(**float_signals, active=active),
            parameters=Parameters(**record.parameters.to_dict()),
            safe_mode=bool(snapshot.safe_mode),
        )
        return (observation,)

    def isolated(self) -> frozenset[NodeId]:
        """The isolated nodes."""
        with self.host.lock:
            return frozenset(map(NodeId, self.host.cluster.isolated()))

    def isolate(self, node: NodeId, *, key: str, epoch: int, ttl_s: float, reason: str = "") -> None:
        """Isolate a node for at most `ttl_s` of plant time; a repetition with another key renews the limit."""
        del reason
        self._write(f"to isolate {node!r}", key, epoch, self.host.isolate, node, ttl_s)

    def restore(self, node: NodeId, *, key: str, epoch: int) -> None:
        """Restore a node."""
        self._write(f"to restore {node!r}", key, epoch, self.host.restore, node)

    def parameters(self) -> Parameters:
        """The current parameters."""
        return Parameters(**self.host.cluster.parameters.to_dict())

    def apply(self, parameters: Parameters, *, key: str, epoch: int, trial: bool = False) -> None:
        """Apply parameters, from the next tick on; on trial until they are kept or the controller's lease ends."""
        action = f"to apply {parameters}"
        with _as_plant_errors(action):
            values = qecs_parameters.Parameters.from_dict((self.parameters() | parameters).as_dict())
        self._write(action, key, epoch, self.host.apply, values, epoch, trial=trial)

    def keep_trial(self, *, key: str, epoch: int) -> None:
        """Make the parameters on trial permanent."""
        self._write("to keep the parameters", key, epoch, self.host.keep_trial)

    def inject(self, fault: Mapping[str, object], *, key: str, epoch: int) -> None:
        """Start a fault, in the format of `POST /faults`."""
        action = f"to inject {dict(fault)}"
        with _as_plant_errors(action):
            parsed_fault = Fault.from_dict(fault)
        self._write(action, key, epoch, self.host.inject, parsed_fault, epoch)

    def clear(self, fault_id: str, *, key: str, epoch: int) -> None:
        """End a fault."""
        self._write(f"to clear {fault_id!r}", key, epoch, self.host.clear, fault_id)

    def epoch_seen(self, deadline_s: float) -> int:
        """The highest epoch that the cluster has seen; a controller claims a higher one."""
        del deadline_s
        return self.host.gate.epoch

    def ledger(self) -> LedgerState:
        """The ledger's latest block, the supply, and each node's latest block."""
        with self.host.lock:
            return read_ledger(Tips.model_validate(self.host.ledger_tips()))

    def blocks(self, start: int, limit: int) -> Sequence[Mapping[str, object]]:
        """Up to `limit` blocks from height `start` on, in the format of `GET /ledger/blocks`."""
        with self.host.lock, _as_plant_errors("to read blocks"):
            blocks = self.host.cluster.ledger.blocks(start, limit)
        return [block.to_dict() for block in blocks]

    def commit(self, transaction: Mapping[str, object]) -> CommitAnswer:
        """Submit a transaction to the ledger; a refusal is an answer."""
        with self.host.lock, _as_plant_errors("to commit a transaction"):
            answer = self.host.desk.commit(transaction)
        return CommitAnswer(HTTP_STATUS.get(answer["status"], 200), answer["status"], answer)

    def balance(self, account: str) -> int:
        """The balance of a node or another account, tokens."""
        with self.host.lock, _as_plant_errors(f"to look up {account!r}"):
            return self.host.desk.balance(account)

    def close(self) -> None:
        """Do nothing: the cluster is in memory."""

    def _write(
        self, action: str, key: str, epoch: int, change: Callable[..., object], *values: object, **options: object
    ) -> None:
        """Execute a write with its idempotency key, as the server does."""
        with _as_plant_errors(action):
            self.host.write(key, epoch, change, *values, **options)


def load_scenario(name_or_path: str) -> Scenario:
    """Load an included scenario by its name, or one from a file.

    Raises:
        BadDataError: it does not exist, or cannot be read; the message lists every problem.
    """
    try:
        return scenario.load_scenario(name_or_path, toml_text)
    except QecsError as error:
        raise BadDataError(str(error)) from error


@contextmanager
def _as_plant_errors(action: str) -> Iterator[None]:
    """Convert the cluster's errors to plant errors."""
    try:
        yield
    except QecsError as error:
        if error.http_status < HTTPStatus.INTERNAL_SERVER_ERROR:
            raise PlantRefusedError(action, str(error)) from error
        raise PlantUnavailableError(f"the embedded plant failed {action}: {error}") from error
