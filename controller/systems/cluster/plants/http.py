"""Adapts a QECS server in another process or on another machine to the `Plant` protocol.

A server that lists its capabilities at `GET /capabilities` must provide them. One without that route counts as QECS
v1.5: the published metrics and the commit route, but no nodes and no isolation. Capabilities are read once, when
connecting; a restart of the server, or a change of its nodes, is an error until the next connection.

Every call ends by its total deadline. Writes have an idempotency key and the epoch, so they may be repeated on a new
connection; a commit may not, and is sent once.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from urllib.parse import quote

from controller.leadership.plant_lease import Claim, LeaseKeeper, PlantHeldError
from controller.plant import SILENT_TICKS, CommitAnswer, LedgerState, Plant, PlantInfo
from controller.system.endpoint import Headers, Token
from controller.system.http_client import ANSWER_MAX_BYTES
from controller.systems.cluster.plants import wire
from controller.systems.cluster.plants.client import Client, PermissionRefusedError
from metrics.errors import (
    BadDataError,
    NotPermittedError,
    PlantError,
    PlantRefusedError,
    PlantUnavailableError,
    UnsupportedError,
)
from metrics.kpi import CATALOGUE
from metrics.observation import (
    SIGNAL_NAMES,
    Capability,
    ClusterId,
    NodeId,
    NodeSignals,
    Observation,
    Parameters,
    Topology,
)

_ANSWER_BYTES_A_NODE = 256  # ten signals of up to twenty digits, and the name
_TICK_S_MAX = 86_400.0
STALLED_S = 10.0  # without a new tick, after which a server that still answers is not connected again
TRIALS = "trials"  # listed by servers that end a trial of parameters with the controller's lease


class HttpPlant(Plant):
    """A QECS server; implements `Plant`. Calls from several threads run one after the other.

    Args:
        url: the server's URL, e.g. "http://127.0.0.1:8080".
        deadline_s: default for the total time of a call.
        token, headers: see `Transport`.
        monotonic_s: the clock for the times of receipt, s.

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
    ) -> None:
        self._deadline_s = deadline_s
        self._monotonic_s = monotonic_s
        self._client = Client(url, token, headers)
        self._info: PlantInfo | None = None
        self._has_trials = False
        self._feed: NodeFeed | FigureFeed = FigureFeed(self._client, monotonic_s)
        self._position: float | None = None  # the server's latest tick or timestamp that was observed
        self._advanced_s = 0.0  # when that was

    @property
    def info(self) -> PlantInfo:
        """The server's name, system and capabilities.

        Raises:
            PlantUnavailableError: there was no connection yet.
        """
        if self._info is None:
            raise PlantUnavailableError(f"{self._client.url}: its capabilities are not known yet: connect first")
        return self._info

    def connect(self, deadline_s: float) -> PlantInfo:
        """Connect to the server and read its capabilities; also needed after its restart.

        Raises:
            PlantUnavailableError: it does not answer, not as a QECS server does, or it has stopped ticking.
            NotPermittedError: it requires a token, or another one.
        """
        ends_s = time.monotonic() + deadline_s
        v15 = {"capabilities": ["commit"], "system": "qecs", "version": "1.5 (figures only)", "interval_s": 0.0}
        try:
            self._info = self._connect(
                self._client.find("/capabilities", ends_s) or wire.Fields(self._client.url, v15), ends_s
            )
        except PermissionRefusedError as error:
            raise NotPermittedError(f"{error}; configure a token that {self._client.url} accepts") from error
        return self._info

    def observe(self, deadline_s: float) -> Sequence[Observation]:
        """The ticks since the last call, oldest first; the first call starts with the latest tick."""
        observations = self._feed.observe(time.monotonic() + deadline_s)
        if observations and self._feed.position != self._position:
            self._position = self._feed.position
            self._advanced_s = self._monotonic_s()
        return observations

    def isolated(self) -> frozenset[NodeId]:
        """The isolated nodes, even if the latest tick did not show it."""
        answer = self._ask(Capability.ISOLATE, "GET", "/isolations")
        return frozenset(map(NodeId, answer.fields("isolations").values))

    def isolate(self, node: NodeId, *, key: str, epoch: int, ttl_s: float, reason: str = "") -> None:
        """Isolate a node for at most `ttl_s` of plant time; a repetition with another key renews the limit."""
        del reason
        self._switch("isolate", node, {"idempotency_key": key, "epoch": epoch, "ttl_s": ttl_s}, isolated=True)

    def restore(self, node: NodeId, *, key: str, epoch: int) -> None:
        """Restore a node."""
        self._switch("restore", node, {"idempotency_key": key, "epoch": epoch}, isolated=False)

    def parameters(self) -> Parameters:
        """The current parameters, read from the server."""
        return _parameters(self._ask(Capability.PARAMETERS, "GET", "/parameters"))

    def apply(self, parameters: Parameters, *, key: str, epoch: int, trial: bool = False) -> None:
        """Apply parameters, on trial until they are kept or our lease ends; a server without trials keeps them."""
        body: dict[str, object] = {"parameters": parameters.as_dict(), "idempotency_key": key, "epoch": epoch}
        if trial and self._has_trials:
            body["trial"] = True
        self._ask(Capability.PARAMETERS, "PUT", "/parameters", body)

    def keep_trial(self, *, key: str, epoch: int) -> None:
        """Make the parameters on trial permanent."""
        if self._has_trials:
            body = {"idempotency_key": key, "epoch": epoch}
            self._ask(Capability.PARAMETERS, "POST", "/parameters/keep", body)

    def inject(self, fault: Mapping[str, object], *, key: str, epoch: int) -> None:
        """Start a fault, in the JSON format of `POST /faults`."""
        self._ask(Capability.FAULTS, "POST", "/faults", {"fault": dict(fault), "idempotency_key": key, "epoch": epoch})

    def clear(self, fault_id: str, *, key: str, epoch: int) -> None:
        """End a fault."""
        self._ask(Capability.FAULTS, "POST", "/faults", {"clear": fault_id, "idempotency_key": key, "epoch": epoch})

    def epoch_seen(self, deadline_s: float) -> int:
        """The highest epoch that the server has seen, 0 if it does not report it; a controller claims a higher one."""
        return self._client.epoch_seen(time.monotonic() + deadline_s)

    def ledger(self) -> LedgerState:
        """The ledger's latest block, the supply, and each node's latest block, all from the same moment."""
        return wire.read_ledger(self._ask(Capability.LEDGER, "GET", "/ledger/tips"))

    def blocks(self, start: int, limit: int) -> Sequence[Mapping[str, object]]:
        """Up to `limit` blocks from height `start` on; a server may return fewer, but none only past the end."""
        answer = self._ask(Capability.LEDGER, "GET", f"/ledger/blocks?from={start}&limit={limit}")
        return [wire.as_fields(block, answer.source).values for block in answer.array("blocks", limit)]

    def commit(self, transaction: Mapping[str, object]) -> CommitAnswer:
        """Submit a transaction to the live ledger, once; a refusal is an answer."""
        self._require(Capability.COMMIT)
        return self._client.commit("/ledger/commit", transaction, time.monotonic() + self._deadline_s)

    def balance(self, account: str) -> int:
        """The balance of a node or another account, tokens."""
        self._require(Capability.LEDGER)
        route = f"/ledger/accounts/{quote(account, safe='')}"
        return self._client.ask("GET", route, time.monotonic() + self._deadline_s).whole("balance", -wire.WHOLE_MAX)

    def close(self) -> None:
        """Close the connection; the server is not changed."""
        self._client.transport.close()

    def _connect(self, listed: wire.Fields, ends_s: float) -> PlantInfo:
        """Use the capabilities that the server lists; without nodes it cannot isolate."""
        offered = set(listed.texts("capabilities", 100))
        capabilities = {capability for capability in Capability if capability in offered}
        if Capability.NODES in capabilities:
            nodes = listed.whole("nodes", 1, wire.NODES_MAX)
            self._client.transport.answer_max_bytes = max(ANSWER_MAX_BYTES, nodes * _ANSWER_BYTES_A_NODE)
            feed: NodeFeed | FigureFeed = NodeFeed(self._client, self._monotonic_s)
        else:
            capabilities.discard(Capability.ISOLATE)
            feed = FigureFeed(self._client, self._monotonic_s, has_parameters=Capability.PARAMETERS in capabilities)
        interval_s = listed.finite("interval_s", 0.0, _TICK_S_MAX)
        is_same_tick = feed.connect(ends_s) == self._position
        # A new connection starts with the latest tick, which would make an old one look current.
        if is_same_tick and self._monotonic_s() - self._advanced_s > max(STALLED_S, SILENT_TICKS * interval_s):
            raise PlantUnavailableError(f"{self._client.url} answers, but has stopped ticking: read its log")
        self._feed, self._has_trials = feed, TRIALS in offered
        return PlantInfo(
            name=self._client.name,
            system=f"{listed.text('system')} {listed.text('version')}",
            capabilities=frozenset(capabilities),
            seed=listed.whole("seed", 0, 2**64 - 1) if listed.values.get("seed") is not None else None,
            real_time=True,
            interval_s=interval_s,
        )

    def _switch(self, verb: str, node: NodeId, body: Mapping[str, object], *, isolated: bool) -> None:
        self._require(Capability.ISOLATE)
        names = self._feed.topology
        if names is not None and node not in names.index:
            raise PlantRefusedError(
                f"to {verb} {node!r}", f"there is no node {node!r}; there are {names.nodes[0]} to {names.nodes[-1]}"
            )
        answer = self._ask(Capability.ISOLATE, "POST", f"/nodes/{quote(node, safe='')}/{verb}", body)
        if answer.flag("isolated") is not isolated:
            raise answer.unintelligible("isolated", str(isolated).lower())

    def _ask(
        self, capability: Capability, method: str, route: str, body: Mapping[str, object] | None = None
    ) -> wire.Fields:
        """Send a request that needs a capability."""
        self._require(capability)
        offers = None if capability is Capability.FAULTS else capability  # a fault's node may be missing, too
        return self._client.ask(method, route, time.monotonic() + self._deadline_s, body, offers=offers)

    def _require(self, capability: Capability) -> None:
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
        self._client = Client(url, token, headers)

    def hold(self, claim: Claim, deadline_s: float, *, take_over: bool = False) -> None:
        """Take, renew or give up the lease."""
        ends_s = time.monotonic() + deadline_s
        body = asdict(claim) | ({"take_over": True} if take_over else {})
        try:
            self._client.ask("PUT", "/controller", ends_s, body, offers="leases")
        except (PlantRefusedError, UnsupportedError):
            # Without proof of another controller this is a server that grants no leases, and epochs are used.
            with suppress(PlantRefusedError):
                answer = self._client.find("/controller", ends_s)
                if answer is not None and answer.values.get("controller") is not None:
                    wire.require_ours(answer.fields("controller"), claim)
            epoch = self._client.epoch_seen(ends_s)
            if epoch > claim.epoch:
                raise PlantHeldError(
                    f"a newer controller has acted there (epoch {epoch}, ours is {claim.epoch})"
                ) from None

    def close(self) -> None:
        """Close the connection."""
        self._client.transport.close()


TICK_MAX = 2**53
"""No realistic plant has more ticks, and every tick up to here is exact as a float."""
TIME_MAX_S = 9e9
"""Larger plant times do not fit into 64-bit nanoseconds, in which they are stored."""
PAGE_TICKS = 512
_FIGURES_MAX = 1000
_FLOAT_SIGNALS = tuple(name for name in SIGNAL_NAMES if name != "active")


class Count:
    """A count of the server, which may restart.

    The server's clock may be set, too. A count has been set back only after two consecutive answers with lower
    numbers, in order: a single one is a late answer, or comes from a lagging replica.

    Attributes:
        last: its latest value that was used.
    """

    def __init__(self, last: float = -math.inf) -> None:
        self.last = last
        self._lower: float | None = None

    def is_set_back(self, value: float) -> bool:
        """Whether the count has restarted, if it now has this value."""
        previous, self._lower = self._lower, value if value < self.last else None
        return self._lower is not None and previous is not None and value > previous


class NodeFeed:
    """Reads ticks with all node signals; one object per connection.

    Nodes may join, leave and change their cluster: each answer lists them. Missing or non-numeric evidence is NaN; an
    answer whose arrays do not match its own nodes is rejected as a whole.

    Args:
        client: sends requests to the server.
        monotonic_s: the controller's monotonic clock, s.

    Attributes:
        topology: nodes and clusters as of the latest answer.
    """

    def __init__(self, client: Client, monotonic_s: Callable[[], float]) -> None:
        self._client = client
        self._monotonic_s = monotonic_s
        self.topology: Topology | None = None
        self._count = Count()
        self._skipped = 0  # by how much our continuous tick numbers are ahead of the server's

    @property
    def position(self) -> float:
        """The server's number of the latest tick that was observed."""
        return self._count.last

    def connect(self, ends_s: float) -> float:
        """Read the nodes, and start observing at the latest tick; returns its number."""
        answer = self._client.ask("GET", "/nodes", ends_s, offers=Capability.NODES)
        self.topology = _topology(answer)
        self._count.last = answer.whole("tick", 1, TICK_MAX) - 1
        return self._count.last + 1

    def observe(self, ends_s: float) -> Sequence[Observation]:
        """The ticks since the last call, oldest first."""
        answer = self._read(ends_s)
        latest_tick = answer.whole("latest_tick", 0, TICK_MAX)
        if self._count.is_set_back(latest_tick):
            self._skipped += int(self._count.last) - (latest_tick - 1)
            self._count = Count(latest_tick - 1)
            answer = self._read(ends_s)
        received_s = self._monotonic_s()
        topology, is_changed = self._nodes_of(answer)
        ticks = [wire.as_fields(entry, answer.source) for entry in answer.array("observations", PAGE_TICKS)]
        if is_changed:
            # Ticks from before the change may refer to earlier nodes, whose names are no longer available.
            ticks = [tick for tick in ticks[:-1] if _fits(tick, topology)] + ticks[-1:]
        last, observations = int(self._count.last), []
        for tick in ticks:
            number = tick.whole("tick", last + 1, TICK_MAX)
            observations.append(_observation(tick, number + self._skipped, topology, received_s))
            last = number
        self._count.last, self.topology = last, topology
        return observations

    def _read(self, ends_s: float) -> wire.Fields:
        route = f"/observations?after={self._count.last}&limit={PAGE_TICKS}"
        return self._client.ask("GET", route, ends_s, offers="observations")

    def _nodes_of(self, answer: wire.Fields) -> tuple[Topology, bool]:
        """The nodes of an answer, the same object if nothing has changed, and whether something has."""
        previous = self.topology
        if (
            previous is not None
            and answer.array("nodes", wire.NODES_MAX) == list(previous.nodes)
            and answer.array("clusters", wire.NODES_MAX) == list(previous.clusters)
            and answer.array("cluster_of", wire.NODES_MAX) == previous.cluster_of.tolist()
        ):
            return previous, False
        return _topology(answer), True


def _topology(answer: wire.Fields) -> Topology:
    nodes = answer.texts("nodes", wire.NODES_MAX)
    clusters = answer.texts("clusters", wire.NODES_MAX)
    if not nodes or "" in nodes:
        raise answer.unintelligible("nodes", "at least one name, and none empty")
    return Topology(
        nodes=tuple(map(NodeId, nodes)),
        clusters=tuple(map(ClusterId, clusters)),
        cluster_of=answer.indices("cluster_of", len(nodes), len(clusters)),
    )


def _fits(tick: wire.Fields, topology: Topology) -> bool:
    """Whether the signals of a tick have as many entries as there are nodes."""
    return len(tick.fields("signals").array("active", wire.NODES_MAX)) == len(topology.nodes)


def _observation(tick: wire.Fields, number: int, topology: Topology, received_s: float) -> Observation:
    count = len(topology.nodes)
    signals = tick.fields("signals")
    figures = tick.fields("kpis").values
    if len(figures) > _FIGURES_MAX:
        raise tick.unintelligible("kpis", f"at most {_FIGURES_MAX} figures")
    return Observation(
        tick=number,
        plant_time_s=tick.finite("plant_time_s", 0.0, TIME_MAX_S),
        received_s=received_s,
        kpis={name: wire.as_number(value) for name, value in figures.items()},
        topology=topology,
        signals=NodeSignals(
            **{name: signals.floats(name, count) for name in _FLOAT_SIGNALS}, active=signals.flags("active", count)
        ),
        parameters=_parameters(tick),
        safe_mode=tick.flag("safe_mode"),
    )


def _parameters(answer: wire.Fields) -> Parameters:
    """The parameters in the field `parameters`; without valid ones the answer is unusable."""
    try:
        return Parameters.parse(answer.fields("parameters").values)
    except BadDataError as error:
        raise PlantUnavailableError(f"{answer.source}: expected the four parameters, but {error}") from error


CURVATURE = "/field/curvature_metrics"
STATUS = "/system/status"
_WALL_TIME_MAX_S = 1e11


class FigureFeed:
    """Reads a QECS v1.5 server, which publishes only cluster metrics and no nodes; one object per connection.

    Two routes are read: `GET /field/curvature_metrics`, and for missing values `GET /system/status`. The names in v1.5
    are those of the KPI catalogue or their aliases. Every new timestamp is a new tick.

    Args:
        client: sends requests to the server.
        monotonic_s: the controller's monotonic clock, s.
        has_parameters: whether the server offers `GET /parameters`, which is then read with each tick.
    """

    topology = None

    def __init__(self, client: Client, monotonic_s: Callable[[], float], *, has_parameters: bool = False) -> None:
        self._client = client
        self._monotonic_s = monotonic_s
        self._has_parameters = has_parameters
        self._clock = Count()
        self._tick = -1
        self._plant_time_s = 0.0

    @property
    def position(self) -> float:
        """The latest timestamp that was observed."""
        return self._clock.last

    def connect(self, ends_s: float) -> float:
        """Check that the server has both routes, and answers as v1.5 does; returns its timestamp."""
        curvature, status = (self._client.find(route, ends_s) for route in (CURVATURE, STATUS))
        if curvature is None or status is None:
            raise PlantUnavailableError(
                f"{self._client.url}: expected a QECS server, but it has neither /capabilities nor the "
                "field and status routes of v1.5; correct the URL"
            )
        timestamp_s = _timestamp_s(curvature)
        _kpis(curvature, status)
        return timestamp_s

    def observe(self, ends_s: float) -> Sequence[Observation]:
        """The new observation since the last call, if any."""
        curvature = self._client.ask("GET", CURVATURE, ends_s)
        clock_s = _timestamp_s(curvature)
        if not (self._clock.is_set_back(clock_s) or clock_s > self._clock.last):
            return ()
        kpis = _kpis(curvature, self._client.ask("GET", STATUS, ends_s))
        parameters = self._read_parameters(ends_s)
        if self._tick >= 0:
            self._plant_time_s += max(0.0, clock_s - self._clock.last)
        self._tick, self._clock = self._tick + 1, Count(clock_s)
        return (
            Observation(
                tick=self._tick,
                plant_time_s=self._plant_time_s,
                received_s=self._monotonic_s(),
                kpis=kpis,
                parameters=parameters,
                safe_mode=curvature.flag("safe_mode") if "safe_mode" in curvature.values else None,
            ),
        )

    def _read_parameters(self, ends_s: float) -> Parameters | None:
        """The server's parameters; None if they cannot be read, which stops only healing."""
        if not self._has_parameters:
            return None
        try:
            return _parameters(self._client.ask("GET", "/parameters", ends_s))
        except PlantError:
            return None


def _timestamp_s(curvature: wire.Fields) -> float:
    """The server's timestamp, a number of seconds or ISO 8601, as Unix time."""
    raw = curvature.values.get("timestamp")
    clock_s = wire.as_number(raw)
    if isinstance(raw, str):
        with suppress(ValueError):
            stamp = datetime.fromisoformat(raw)
            clock_s = (stamp if stamp.tzinfo else stamp.replace(tzinfo=UTC)).timestamp()
    if not 0.0 <= clock_s <= _WALL_TIME_MAX_S:
        raise curvature.unintelligible("timestamp", "a time, in seconds or ISO 8601")
    return clock_s


def _kpis(curvature: wire.Fields, status: wire.Fields) -> dict[str, float]:
    """The catalogue's KPIs, each from the first object that has it under any of its names.

    Raises:
        PlantUnavailableError: no name is known.
    """
    metrics = status.values.get("system_metrics")
    sources = (curvature.values, status.values, metrics if isinstance(metrics, dict) else {})
    by_name: dict[str, float] = {}
    for name, kpi in CATALOGUE.items():
        values = [wire.as_number(source[key]) for source in sources for key in (name, *kpi.aliases) if key in source]
        if values:
            by_name[name] = next((value for value in values if not math.isnan(value)), math.nan)
    if not by_name:
        raise PlantUnavailableError(
            f"{curvature.source}: expected figures such as cs, gas and rsi, but only "
            f"{wire.excerpt(', '.join(curvature.values))} came; check whether that server is a QECS plant"
        )
    return by_name
