"""Adapts a server in another process or on another machine to the `Plant` protocol.

A server that lists its capabilities at `GET /capabilities` must provide them. One without that route counts as QECS
v1.5: the published metrics and the commit route, and its parameters and its list of transactions if it serves them.
Capabilities are read once, when connecting. A server is an owner's program if it lists neither nodes nor a ledger,
and publishes no KPI of QECS but those that the owner has declared.

Every call ends by its total deadline. Writes have an idempotency key and the epoch, so they may be repeated on a new
connection; a commit may not, and is sent once.
"""

import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import asdict, replace
from typing import cast

from controller.cluster.ledger.amounts import tokens
from controller.cluster.plants import contract, wire
from controller.cluster.plants.client import Client, PermissionRefusedError, PrunedError
from controller.cluster.plants.feeds import FigureFeed, NodeFeed, ProgramFeed, TimestampFeed
from controller.cluster.plants.listed_ledger import ListedLedger
from controller.cluster.plants.parameter_reader import ParameterReader
from controller.cluster.plants.wallet_reader import WalletReader
from controller.runtime.endpoint import Headers, Token
from controller.runtime.http_client import ANSWER_MAX_BYTES
from controller.runtime.leadership.plant_lease import Claim, LeaseKeeper, PlantHeldError
from controller.runtime.ledger_values import EntryPage, Wallets
from controller.runtime.plant import SILENT_TICKS, CommitAnswer, LedgerState, Plant, PlantInfo, Tokens
from controller.runtime.system_names import PROGRAM
from metrics.errors import NotPermittedError, PlantError, PlantRefusedError, PlantUnavailableError, UnsupportedError
from metrics.observation import Capability, NodeId, Observation
from metrics.parameters import Parameters

_ANSWER_BYTES_A_NODE = 256  # ten signals of up to twenty digits, and the name
STALLED_S = 10.0  # without a new tick, after which a server that still answers is not connected again
LEASE_ROUTES_RETRY_S = 600.0  # between two requests for a lease at a server that has no such routes
_ONLY_OF_CLUSTERS = frozenset({Capability.NODES, Capability.LEDGER, contract.TRANSACTIONS})

_log = logging.getLogger(f"iace.{__name__}")


class HttpPlant(Plant):
    """A QECS server or a program; implements `Plant`. Calls from several threads run one after the other.

    Args:
        url: the server's URL, e.g. "http://127.0.0.1:8080".
        deadline_s: default for the total time of a call.
        token, headers: see `Transport`.
        monotonic_s: the clock for the times of receipt, s.
        is_thorough: whether every breach of the contract is an error, even if governing would work despite it.
        own_kpis: the names of the KPIs that the configuration declares.

    Raises:
        ConfigInvalidError: the URL or the token cannot be used.
    """

    def __init__(
        self,
        url: str,
        *,
        deadline_s: float = 2.0,
        token: Token | None = None,
        headers: Headers = dict,
        monotonic_s: Callable[[], float] = time.monotonic,
        is_thorough: bool = False,
        own_kpis: Collection[str] = (),
    ) -> None:
        self._is_thorough = is_thorough
        self._own_kpis = own_kpis
        self._deadline_s = deadline_s
        self._monotonic_s = monotonic_s
        self._client = Client(url, token, headers, is_thorough=is_thorough)
        self._wallet_client = Client(url, token, headers)
        self._wallet_reader = WalletReader(self._wallet_client, deadline_s)
        self._info: PlantInfo | None = None
        self._has_trials = False
        self._has_wallets = False
        self._list: ListedLedger | None = None  # for a ledger without a chain
        self._parameter_reader = ParameterReader(self._client, monotonic_s)
        self._feed: NodeFeed | TimestampFeed = FigureFeed(self._client, monotonic_s)
        self._position: float | None = None  # the server's latest tick or timestamp that was observed
        self._advanced_at_s = 0.0  # when that position was first observed

    @property
    def info(self) -> PlantInfo:
        """The server's name, system and capabilities.

        Raises:
            PlantUnavailableError: there was no connection yet.
        """
        if self._info is None:
            raise PlantUnavailableError(f"{self._client.url}: its capabilities are not known yet: connect first")
        problem = self._parameter_reader.problem
        return replace(self._info, no_healing=problem) if problem else self._info

    @property
    def shown_parameters(self) -> Mapping[str, object]:
        """The members of the latest answer with parameters, as they were sent."""
        return self._parameter_reader.latest.model_extra or {}

    def connect(self, deadline_s: float) -> PlantInfo:
        """Connect to the server and read its capabilities; also needed after its restart.

        Raises:
            PlantUnavailableError: it does not answer, not by the contract, or it has stopped ticking.
            NotPermittedError: it requires a token, or another one.
        """
        end_time = time.monotonic() + deadline_s
        try:
            listed = self._client.find(contract.CAPABILITIES, end_time)
            self._parameter_reader.forget_failures()
            info = self._connect_program(listed, end_time) or self._connect_cluster(listed, end_time)
            unannounced = info.capabilities - {Capability.COMMIT} if listed is None else frozenset()
            self._info = replace(info, unannounced=unannounced)
        except PermissionRefusedError as error:
            raise NotPermittedError(f"{error}; configure a token that {self._client.url} accepts") from error
        return self._info

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """The ticks since the last call, oldest first; the first call starts with the latest tick."""
        end_time = time.monotonic() + deadline_s
        observations = self._feed.observe(end_time)
        if not observations:
            return observations
        if self._feed.position != self._position:
            self._position = self._feed.position
            self._advanced_at_s = self._monotonic_s()
        if observations[-1].parameters is None and self._offers(Capability.PARAMETERS):
            # Some servers send no parameters with their ticks, and have them only at a separate route.
            parameters = self._parameter_reader.read_if_due(self._optional_end_time(end_time))
            return [replace(observation, parameters=parameters) for observation in observations]
        return observations

    def isolated(self) -> frozenset[NodeId]:
        """The isolated nodes, even if the latest tick did not show it."""
        return frozenset(self._ask(contract.ISOLATIONS).isolations)

    def isolate(self, node: NodeId, *, key: str, epoch: int, ttl_s: float, reason: str = "") -> None:
        """Isolate a node for at most `ttl_s` of plant time; a repetition with another key renews the limit."""
        del reason
        self._set_isolated(node, {"idempotency_key": key, "epoch": epoch, "ttl_s": ttl_s}, isolated=True)

    def restore(self, node: NodeId, *, key: str, epoch: int) -> None:
        """Restore a node."""
        self._set_isolated(node, {"idempotency_key": key, "epoch": epoch}, isolated=False)

    def parameters(self) -> Parameters:
        """The current parameters, read from the server. Like `apply`, this needs no connection to its KPIs."""
        self._require_parameters()
        return self._parameter_reader.read(time.monotonic() + self._deadline_s)

    def apply(self, parameters: Parameters, *, key: str, epoch: int, trial: bool = False) -> None:
        """Apply parameters, on trial until they are kept or our lease ends; a server without trials keeps them."""
        members = self._parameter_reader.latest.with_numbers(parameters)
        body: dict[str, object] = {"parameters": members, "idempotency_key": key, "epoch": epoch}
        if trial and self._has_trials:
            body["trial"] = True
        self._require_parameters()
        self._client.ask(contract.APPLY, time.monotonic() + self._deadline_s, body)

    def keep_trial(self, *, key: str, epoch: int) -> None:
        """Make the parameters on trial permanent."""
        if self._has_trials:
            body = {"idempotency_key": key, "epoch": epoch}
            self._client.ask(contract.KEEP, time.monotonic() + self._deadline_s, body)

    def inject(self, fault: Mapping[str, object], *, key: str, epoch: int) -> None:
        """Start a fault, in the JSON format of `POST /faults`."""
        self._ask(contract.FAULTS, {"fault": dict(fault), "idempotency_key": key, "epoch": epoch})

    def clear(self, fault_id: str, *, key: str, epoch: int) -> None:
        """End a fault."""
        self._ask(contract.FAULTS, {"clear": fault_id, "idempotency_key": key, "epoch": epoch})

    def epoch_seen(self, deadline_s: float) -> int:
        """The highest epoch that the server has seen, 0 if it does not report it; a controller claims a higher one."""
        return self._client.epoch_seen(time.monotonic() + deadline_s)

    def ledger(self) -> LedgerState:
        """The ledger's latest block, the supply, and each node's latest block."""
        if self._list is not None:
            return self._list.state(time.monotonic() + self._deadline_s)
        return replace(wire.read_ledger(self._ask(contract.TIPS)), has_wallets=self._has_wallets)

    def entries(self, start: int, limit: int) -> EntryPage:
        """Up to `limit` entries of a list from the position `start` on; later ones or none if that is pruned."""
        if self._list is None:
            raise UnsupportedError(contract.TRANSACTIONS)
        return self._list.entries(start, limit, time.monotonic() + self._deadline_s)

    def wallets(self, *, with_openings: bool) -> Future[Wallets]:
        """Begin to read the balances of all accounts, over another connection."""
        return self._wallet_reader.start(with_openings=with_openings)

    def blocks(self, start: int, limit: int) -> Sequence[Mapping[str, object]]:
        """Up to `limit` blocks from height `start` on; a server may return fewer, or later ones if it prunes."""
        try:
            blocks = self._ask(contract.BLOCKS, arguments={"from": start, "limit": limit}).blocks
        except PrunedError:
            return []
        if len(blocks) > limit:
            raise self._client.invalid(contract.BLOCKS, f"blocks has {len(blocks)} entries, but `limit` was {limit}")
        return cast("list[Mapping[str, object]]", blocks)  # the contract leaves them as they were sent

    def commit(self, transaction: Mapping[str, object]) -> CommitAnswer:
        """Submit a transaction to the live ledger, once; a refusal is an answer."""
        self._require(Capability.COMMIT)
        return self._client.commit(transaction, time.monotonic() + self._deadline_s)

    def balance(self, account: str) -> Tokens:
        """The balance of a node or another account, tokens."""
        if self._has_wallets:
            return tokens(self._wallet_reader.read(with_openings=False).balances.get(account, 0))
        return self._ask(contract.ACCOUNT, arguments={"account": account}).balance

    def close(self) -> None:
        """Close the connection; the server is not changed."""
        self._client.transport.close()

    def _connect_program(self, listed: contract.Capabilities | None, end_time: float) -> PlantInfo | None:
        """Connect to an owner's program; None if the server is a QECS cluster."""
        # A cluster that has just restarted may publish no KPI yet, and its audit must not end because of that.
        was_cluster = self._info is not None and self._info.system != PROGRAM
        if not self._own_kpis or was_cluster or (listed and not _ONLY_OF_CLUSTERS.isdisjoint(listed.capabilities)):
            return None
        feed = ProgramFeed(self._client, self._monotonic_s, self._own_kpis)
        position = feed.connect(end_time)
        if feed.has_qecs_kpis:
            return None
        self._parameter_reader.is_of_program = True
        has_parameters = Capability.PARAMETERS in listed.capabilities if listed else self._serves_parameters(end_time)
        interval_s = listed.interval_s if listed else 0.0
        self._use_feed(feed, position, interval_s)
        self._has_trials = listed is not None and contract.TRIALS in listed.capabilities
        capabilities = frozenset({Capability.PARAMETERS} if has_parameters else ())
        return PlantInfo(self._client.name, PROGRAM, capabilities, seed=None, real_time=True, interval_s=interval_s)

    def _connect_cluster(self, listed: contract.Capabilities | None, end_time: float) -> PlantInfo:
        """Connect to a QECS cluster; `listed` is None if it lists no capabilities."""
        self._parameter_reader.is_of_program = False
        info = self._connect_feed(listed or self._discover_capabilities(end_time), end_time)
        # The audit of a list goes on even if a proxy has answered 404 for its routes during this connection.
        is_list = listed is None or not info.has_chain
        self._list = ListedLedger(self._client, may_be_v15=listed is None) if is_list else None
        return info

    def _discover_capabilities(self, end_time: float) -> contract.Capabilities:
        """The capabilities of a cluster that lists none."""
        offered: list[str] = [Capability.COMMIT]
        if self._serves_parameters(end_time):
            offered.append(Capability.PARAMETERS)
        if self._serves_list(end_time):
            offered.append(contract.TRANSACTIONS)
        return contract.Capabilities(capabilities=offered, version="1.5 (figures only)")

    def _serves_parameters(self, end_time: float) -> bool:
        """Whether a server that lists no capabilities may have parameters."""
        try:
            has_parameters = self._client.find(contract.PARAMETERS, self._optional_end_time(end_time)) is not None
        except PlantError as error:
            if self._is_thorough:
                raise
            # A route that hangs or fails may recover. One with another format serves another purpose.
            may_recover = isinstance(error, PlantUnavailableError) and not isinstance(error, wire.InvalidAnswerError)
            has_parameters = may_recover or self._offers(Capability.PARAMETERS)
            self._parameter_reader.note_failure(error)
            _log.warning("IACE cannot heal without the system's parameters: %s", error)
        return has_parameters

    def _serves_list(self, end_time: float) -> bool:
        """Whether a server that lists no capabilities may have a list. The audit retries a route that fails."""
        if self._client.is_absent(contract.WALLETS, self._optional_end_time(end_time)):
            return False
        page = {"from": 0, "limit": 1}
        return not self._client.is_absent(contract.TRANSACTION_LIST, self._optional_end_time(end_time), **page)

    def _connect_feed(self, listed: contract.Capabilities, end_time: float) -> PlantInfo:
        """Use the capabilities that the server lists; without nodes it cannot isolate."""
        offered = set(listed.capabilities)
        capabilities = {capability for capability in Capability if capability in offered}
        is_list = contract.TRANSACTIONS in offered and Capability.LEDGER not in capabilities
        if is_list:
            capabilities.add(Capability.LEDGER)
        if Capability.NODES in capabilities:
            self._client.transport.answer_max_bytes = max(ANSWER_MAX_BYTES, listed.nodes * _ANSWER_BYTES_A_NODE)
            feed: NodeFeed | FigureFeed = NodeFeed(self._client, self._monotonic_s, self._own_kpis)
        else:
            capabilities.discard(Capability.ISOLATE)
            feed = FigureFeed(self._client, self._monotonic_s, self._own_kpis)
        interval_s = listed.interval_s
        self._use_feed(feed, feed.connect(end_time), interval_s)
        self._has_trials = contract.TRIALS in offered
        self._has_wallets = is_list or (contract.ALL_BALANCES in offered and Capability.LEDGER in capabilities)
        return PlantInfo(
            name=self._client.name,
            system=f"{listed.system} {listed.version}",
            capabilities=frozenset(capabilities),
            seed=listed.seed,
            real_time=True,
            interval_s=interval_s,
            has_chain=not is_list,
        )

    def _use_feed(self, feed: NodeFeed | TimestampFeed, position: float, interval_s: float) -> None:
        """Observe with a feed that has just connected at this tick or timestamp."""
        # A new connection starts with the latest tick, which would make an old one look current.
        stalled_after_s = max(STALLED_S, SILENT_TICKS * interval_s)
        if position == self._position and self._monotonic_s() - self._advanced_at_s > stalled_after_s:
            raise PlantUnavailableError(f"{self._client.url} answers, but has stopped ticking: read its log")
        self._feed = feed

    def _set_isolated(self, node: NodeId, body: Mapping[str, object], *, isolated: bool) -> None:
        """Isolate or restore a node, and check that the answer shows its new state."""
        self._require(Capability.ISOLATE)
        verb = "isolate" if isolated else "restore"
        topology = self._feed.topology
        if topology is not None and node not in topology.index:
            problem = f"there is no node {node!r}; there are {topology.nodes[0]} to {topology.nodes[-1]}"
            raise PlantRefusedError(f"to {verb} {node!r}", problem)
        route = contract.ISOLATE if isolated else contract.RESTORE
        if self._ask(route, body, {"node": node}).isolated is not isolated:
            raise self._client.invalid(route, f"isolated should be {str(isolated).lower()}")

    def _optional_end_time(self, end_time: float) -> float:
        """The deadline of an optional request. It gets at most half of the time left, in case its route hangs."""
        now_s = time.monotonic()
        return now_s + min(self._deadline_s, (end_time - now_s) / 2)

    def _ask[Model: contract.Message](
        self,
        route: contract.Route[Model],
        body: Mapping[str, object] | None = None,
        arguments: Mapping[str, object] | None = None,
    ) -> Model:
        """Send a request, if the server has the capability for it."""
        if route.capability is not None:
            self._require(route.capability)
        return self._client.ask(route, time.monotonic() + self._deadline_s, body, arguments)

    def _offers(self, capability: Capability) -> bool:
        return self._info is not None and capability in self._info.capabilities

    def _require_parameters(self) -> None:
        if self._info is not None:
            self._require(Capability.PARAMETERS)

    def _require(self, capability: str) -> None:
        if capability not in self.info.capabilities:
            raise UnsupportedError(capability)


class HttpLeaseKeeper(LeaseKeeper):
    """The lease on a server, over a separate connection, so that a slow observation does not delay it.

    Servers without the route `PUT /controller` have no leases. There the highest epoch shows whether another controller
    has acted since; its name, and whether it still runs, are unknown.

    Args:
        url, token, headers: as for `HttpPlant`.

    Raises:
        ConfigInvalidError: the URL or the token cannot be used.
    """

    def __init__(self, url: str, token: Token | None = None, headers: Headers = dict) -> None:
        self._client = Client(url, token, headers, missing_s=LEASE_ROUTES_RETRY_S)
        self._epoch = 0

    def hold(self, claim: Claim, deadline_s: float, *, take_over: bool = False) -> None:
        """Take, renew or give up the lease."""
        end_time = time.monotonic() + deadline_s
        if claim.epoch != self._epoch:  # a new connection, perhaps to a new version of the server
            self._epoch = claim.epoch
            self._client.forget_missing()
        body = asdict(claim)
        if take_over:
            body["take_over"] = True
        try:
            self._client.ask(contract.HOLD, end_time, body)
        except PlantRefusedError, UnsupportedError:
            # Without proof of another controller this is a server that grants no leases, and epochs are used.
            with suppress(PlantRefusedError):
                answer = self._client.find(contract.CONTROLLER, end_time)
                if answer is not None and answer.controller is not None:
                    wire.require_ours(answer.controller, claim)
            epoch = self._client.epoch_seen(end_time)
            if epoch > claim.epoch:
                raise PlantHeldError(
                    f"a newer controller has acted there (epoch {epoch}, ours is {claim.epoch})"
                ) from None

    def close(self) -> None:
        """Close the connection."""
        self._client.transport.close()
