"""Declares the routes and the JSON that IACE needs from a QECS cluster.

The adapter and `iace doctor` check answers with these models. `docs/qecs/openapi.json` is generated from them.
Unknown fields are ignored, and no type is converted: "0.97" and true are not numbers. Only an owner's own KPIs and
parameters may be decimal numbers in a text.
"""

import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from typing import Annotated, Any, Literal, Self

import numpy as np
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    WrapValidator,
    model_validator,
)

from controller.cluster.ledger.amounts import exact, to_units
from controller.runtime import plant
from metrics.kpi import CATALOGUE
from metrics.observation import Capability, Floats
from metrics.parameters import PARAMETER_BOUNDS, Parameters
from metrics.readings import as_reading

WHOLE_MAX = 2**63 - 1
NODES_MAX = 1_000_000
TICK_MAX = 2**53  # every tick up to here is exact as a float
TIME_MAX_S = 9e9  # larger plant times do not fit into 64-bit nanoseconds, in which they are stored
TIMESTAMP_MAX_S = 1e11
PAGE_TICKS = 512
KPIS_MAX = 1000
TRIALS = "trials"  # the capability of ending a trial of parameters with the controller's lease
TRANSACTIONS = "transactions"  # the capability of a ledger that is a list, and no chain
ALL_BALANCES = "wallets"  # that of a chain which has `GET /wallets` too
QECS_TOKENS = ("FLX", "CHR", "PSY", "ATR", "RES")  # the first is meant where none is named
QECS_BALANCES = {f"{token.lower()}_balance": token for token in QECS_TOKENS}  # by their fields in a wallet
ONLY_CLUSTER = "cluster"  # the name of the cluster if a server names none
# A context of validation. It also rejects what governing would take as an unknown value, or reject only later.
THOROUGH = "thorough"
_BODY_FIELDS = {  # by the kind of block
    "genesis": ("balances", "cluster_bounds"),
    "commit": ("entry",),
    "tick": ("committed", "paid", "received", "emitted", "burned"),
}
KPI_NAMES = {key: name for name, kpi in CATALOGUE.items() for key in (name, *kpi.aliases)}


class MemberError(ValueError):
    """A rule of a whole object is broken; the message starts with the name of the wrong member."""


def as_number(value: object) -> float:
    """A finite number as a float; NaN for anything else."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return math.nan
    try:
        number = float(value)
    except OverflowError:
        return math.nan
    return number if math.isfinite(number) else math.nan


def _in_form_of(shown: object, value: float) -> object:
    """A parameter's new value in the type that the server has shown: a text, a whole number or a fraction."""
    number = int(value) if isinstance(shown, int | str | None) and value.is_integer() else value
    return str(number) if isinstance(shown, str) else number


def _is_reading(value: object) -> bool:
    return value is None or not math.isnan(as_number(value))


def _readings(values: object, info: ValidationInfo) -> Floats:
    if not isinstance(values, list) or (info.context == THOROUGH and not all(map(_is_reading, values))):
        raise ValueError("should be a list with a number or null for each node")
    if set(map(type, values)) <= {int, float, type(None)}:  # as usual, and then numpy is ten times as fast
        with suppress(OverflowError):
            numbers = np.array(values, np.float64)
            return np.where(np.isfinite(numbers), numbers, np.nan)
    return np.array([as_number(value) for value in values])


def _unix_time(value: object) -> float:
    time_s = as_number(value)
    if isinstance(value, str):
        with suppress(ValueError):
            stamp = datetime.fromisoformat(value)
            time_s = (stamp if stamp.tzinfo else stamp.replace(tzinfo=UTC)).timestamp()
    if not 0.0 <= time_s <= TIMESTAMP_MAX_S:
        raise ValueError("should be a time, in seconds or ISO 8601")
    return time_s


def _object_or_none(value: object) -> object:
    return value if isinstance(value, dict) else None


def _list_or_none(value: object, info: ValidationInfo) -> object:
    return value if isinstance(value, list) or info.context == THOROUGH else None


def _distinct(names: list[str]) -> list[str]:
    if len(set(names)) < len(names):
        raise ValueError("should have each name only once")
    return names


def _unchanged_block(block: object, validate: ValidatorFunctionWrapHandler, info: ValidationInfo) -> object:
    """The audit hashes a block exactly as it was sent, and rejects an unreadable one itself."""
    if info.context == THOROUGH or not isinstance(block, dict):
        validate(block)
    return block


def _unchanged_entry(entry: object, validate: ValidatorFunctionWrapHandler, info: ValidationInfo) -> object:
    """One transaction that cannot be read must not spoil its page."""
    if info.context == THOROUGH:
        validate(entry)
    return entry


def _upper_case(value: object) -> object:
    return value.upper() if isinstance(value, str) else value


def _qecs_token(value: object) -> object:
    """Other ledgers have other things in a field named `token`."""
    return _upper_case(value) if _upper_case(value) in QECS_TOKENS else None


def _require_indices(name: str, indices: list[int], count: int, limit: int) -> None:
    if len(indices) != count or max(indices, default=-1) >= limit:
        raise MemberError(f"{name} should have an index below {limit} for each of the {count} nodes")


def _describe_kpis(schema: dict[str, Any]) -> None:
    for key, name in KPI_NAMES.items():
        schema["properties"][key] = {"type": ["number", "null"], "description": CATALOGUE[name].help}


Whole = Annotated[int, Field(ge=0, le=WHOLE_MAX)]
Tokens = Annotated[int, Field(ge=-WHOLE_MAX, le=WHOLE_MAX)]  # a negative amount is a finding of the audit
Amount = Annotated[plant.Tokens, PlainValidator(exact, json_schema_input_type=float | str)]
Units = Annotated[int, PlainValidator(to_units, json_schema_input_type=float | str)]
Wholes = Annotated[list[Whole], Field(fail_fast=True)]
Names = Annotated[list[str], Field(max_length=NODES_MAX, fail_fast=True), AfterValidator(_distinct)]
Timestamp = Annotated[float, PlainValidator(_unix_time, json_schema_input_type=float | str)]
Readings = Annotated[Floats, PlainValidator(_readings, json_schema_input_type=list[float | None])]


class Message(BaseModel):
    """A JSON object."""

    model_config = ConfigDict(strict=True, frozen=True, defer_build=True)


class Figures(Message):
    """KPIs by name. A KPI is null while its value is unknown."""

    model_config = ConfigDict(extra="allow", json_schema_extra=_describe_kpis)

    def by_name(self) -> dict[str, float]:
        """All figures, with the catalogue's names in place of aliases; NaN for what is not a number."""
        figures: dict[str, float] = {}
        for key, value in (self.model_extra or {}).items():
            name = KPI_NAMES.get(key, key)
            number = as_number(value)
            if math.isnan(figures.get(name, math.nan)) or (key == name and not math.isnan(number)):
                figures[name] = number
        return figures

    @model_validator(mode="after")
    def _check_numbers(self, info: ValidationInfo) -> Self:
        if info.context == THOROUGH:
            for key, value in (self.model_extra or {}).items():
                if key in KPI_NAMES and not _is_reading(value):
                    raise MemberError(f"{key} should be a number or null, got {value!r}")
        return self


class Curvature(Figures):
    """The latest KPIs. This answer or the system's status must have at least one."""

    timestamp: Timestamp
    """The time of the measurement, in Unix seconds or ISO 8601. Each new one is a tick."""
    safe_mode: bool | None = None
    """Whether the cluster is in its own safe mode."""


class SystemStatus(Figures):
    """Further KPIs, if there are any."""

    system_metrics: Annotated[Figures | None, BeforeValidator(_object_or_none)] = None
    """KPIs may also be nested here."""


class ProgramFigures(Message):
    """The KPIs of an owner's program by name. No name has a meaning, and a wrong value spoils only its own KPI."""

    model_config = ConfigDict(extra="allow")


class ProgramKpis(ProgramFigures):
    """The latest KPIs of a program."""

    timestamp: Timestamp


class ProgramStatus(ProgramFigures):
    """Further KPIs of a program, if there are any."""

    system_metrics: Annotated[ProgramFigures | None, BeforeValidator(_object_or_none)] = None


class Capabilities(Message):
    """What the cluster offers."""

    capabilities: Annotated[Names, Field(max_length=100)]
    """Any of commit, parameters, trials, nodes, isolate, faults, and either transactions or ledger.

    With ledger, wallets announces `GET /wallets` in place of `GET /ledger/accounts`.
    """
    system: str = "qecs"
    """The name of the software, for reports."""
    version: str = "1.5"
    """Its version, for reports."""
    interval_s: float = Field(default=0.0, ge=0.0, le=86_400.0)
    """Real seconds between two ticks. IACE checks this rate, unless it is 0."""
    nodes: int = Field(default=1, ge=1, le=NODES_MAX)
    """The number of nodes. It is needed only if an answer can exceed 64 MiB."""
    seed: int | None = Field(default=None, ge=0, le=2**64 - 1)
    """The seed of a simulated cluster."""
    epoch: Whole = 0
    """The highest epoch of any write so far. A server that refuses lower epochs must report it."""

    @model_validator(mode="before")
    @classmethod
    def _drop_unused_count(cls, values: object) -> object:
        """A cluster that shows no nodes may report any number of them."""
        if isinstance(values, dict) and isinstance(names := values.get("capabilities"), list) and "nodes" not in names:
            return {name: value for name, value in values.items() if name != "nodes"}
        return values


class ParameterValues(Message):
    """The parameters by name: those that the configuration declares, or else the four of a QECS cluster.

    These are lambda1, lambda2, alpha and action_cost_limit. A write has any further member as it was just read.
    """

    model_config = ConfigDict(extra="allow")

    def numbers(self, *, is_of_program: bool = False) -> Parameters:
        """The members that `as_reading` can read. The four of a QECS cluster must be JSON numbers."""
        members = self.model_extra or {}
        strict = () if is_of_program else PARAMETER_BOUNDS
        values = {
            name: as_reading(value)
            for name, value in members.items()
            if not (name in strict and isinstance(value, str))
        }
        return Parameters.of({name: value for name, value in values.items() if not math.isnan(value)})

    def with_numbers(self, parameters: Parameters) -> dict[str, object]:
        """All members for a write of these parameters. Unchanged ones keep their form, and others their type."""
        members = dict(self.model_extra or {})
        for name, value in parameters.items():
            if as_reading(members.get(name)) != value:
                members[name] = _in_form_of(members.get(name), value)
        return members

    @model_validator(mode="after")
    def _check_size(self) -> Self:
        if len(self.model_extra or ()) > KPIS_MAX:
            raise MemberError(f"should have at most {KPIS_MAX} members")
        return self


class CurrentParameters(Message):
    """The parameters that are in effect."""

    parameters: ParameterValues


class Membership(Message):
    """The nodes and their clusters, which may change between answers."""

    nodes: Names
    """The names of the nodes, in the order of every list that has a value for each node."""
    clusters: Names = [ONLY_CLUSTER]
    """The names of the clusters. A node is compared with the others of its cluster."""
    cluster_of: Wholes = []
    """For each node, the index of its cluster. It is required together with `clusters`."""

    @model_validator(mode="after")
    def _check_membership(self) -> Self:
        if not self.nodes or "" in self.nodes:
            raise MemberError("nodes should have at least one name, and no empty one")
        if self.model_fields_set & {"clusters", "cluster_of"}:
            _require_indices("cluster_of", self.cluster_of, len(self.nodes), len(self.clusters))
        return self


class Nodes(Membership):
    """The nodes at the latest tick."""

    tick: int = Field(ge=1, le=TICK_MAX)
    """The number of the latest tick."""


class Signals(Message):
    """For each signal, a list with one entry for each node. Counts are for this tick alone, and null is unknown."""

    active: list[bool] = Field(fail_fast=True)
    """False while the node is isolated."""
    arrivals: Readings
    """Transactions that arrived."""
    commits: Readings
    """Transactions that were committed."""
    retries: Readings | None = None
    """Attempts that failed, and stay in the queue."""
    phase: Readings | None = None
    """The phase θ in radians. An attempt must succeed with a probability of about ((1 + cos θ) / 2)³."""
    participation: Readings | None = None
    """The amplitude of the oscillation, from 0 to 1."""
    invalid: Readings | None = None
    """Transactions that were refused as invalid."""
    shed: Readings | None = None
    """Transactions that were dropped because the queue was full."""
    queue: Readings | None = None
    """Transactions that wait at the end of the tick."""
    balance: Readings | None = None
    """The node's tokens."""
    gravity: Annotated[Readings | None, BeforeValidator(_list_or_none)] = None
    """The cluster's own measure of how bad each node is. It counts only together with `gravity_limit`.

    Send the present value in every tick, and null for an isolated node that you cannot measure. For a gravity of each
    sender, list the senders as nodes.
    """


class Tick(Message):
    """One measurement of the whole cluster."""

    tick: int = Field(ge=0, le=TICK_MAX)
    """Its number. It rises by one, and may start again when the cluster restarts."""
    plant_time_s: float = Field(ge=0.0, le=TIME_MAX_S)
    """The cluster's clock in seconds, such as Unix time."""
    kpis: Figures
    signals: Signals
    parameters: ParameterValues | None = None
    """The parameters during this tick. Without them, IACE asks `GET /parameters`."""
    safe_mode: bool | None = None
    """Whether the cluster is in its own safe mode."""

    @model_validator(mode="after")
    def _check_size(self) -> Self:
        if len(self.kpis.model_extra or ()) > KPIS_MAX:
            raise MemberError(f"kpis should have at most {KPIS_MAX} figures")
        return self


class Observations(Membership):
    """A page of ticks."""

    latest_tick: int = Field(ge=0, le=TICK_MAX)
    """The number of the latest tick, even if it is not on this page."""
    observations: list[Tick] = Field(max_length=PAGE_TICKS, fail_fast=True)
    """The ticks with a number above `after`, oldest first."""
    gravity_limit: float | None = Field(default=None, gt=0.0, allow_inf_nan=False)
    """A node is bad if its signal `gravity` is above this."""

    @model_validator(mode="after")
    def _check_gravity(self, info: ValidationInfo) -> Self:
        has_gravity = any(tick.signals.gravity is not None for tick in self.observations)
        if info.context == THOROUGH and has_gravity and self.gravity_limit is None:
            raise MemberError("gravity_limit is missing, so IACE ignores signals.gravity")
        return self


class Isolations(Message):
    """The nodes that are isolated now."""

    isolations: dict[str, Any]
    """A key for each isolated node. IACE ignores the values."""


class NodeState(Message):
    """A node after the request."""

    isolated: bool


class Tip(Message):
    """The latest block of a chain."""

    height: Whole
    hash: str


class LedgerSummary(Message):
    """The end of the chain, and the tokens."""

    tip: Tip
    supply: Tokens
    """All tokens, according to the latest block."""
    supply_genesis: Tokens
    """All tokens, according to the first block."""
    supply_nodes: Amount
    """The sum of the nodes' balances."""
    supply_guests: Amount
    """The sum of all other balances."""
    last_tick: Whole | None = None
    """The tick of the latest block. If it falls, the cluster may have restarted. Without it, the height counts."""


class Tips(Message):
    """The ledger and each node's latest block."""

    ledger: LedgerSummary
    nodes: Names
    tips: list[Tip] = Field(max_length=NODES_MAX, fail_fast=True)
    """The distinct latest blocks. A node may be behind the ledger's tip, or ahead of it."""
    tip_of: Wholes
    """For each node, an index into `tips`."""

    @model_validator(mode="after")
    def _check_indices(self) -> Self:
        _require_indices("tip_of", self.tip_of, len(self.nodes), len(self.tips))
        return self


class Header(Message):
    """The hashed part of a block. A tick block that mints by the CAF has its five inputs as hexadecimal floats."""

    height: Whole
    kind: Literal["genesis", "commit", "tick"]
    tick: Whole
    """The number of the latest tick block up to here; 0 if there is none."""
    previous_hash: str
    """The hash of the block before; 64 zeros in the first block."""
    root: str
    """The Merkle root of the body, as in RFC 6962. For a single leaf that is SHA-256(0x00 ‖ leaf)."""
    supply: Tokens
    """All tokens after this block."""
    emission: Tokens
    burn: Tokens
    coherence_30: str | None = None
    gas_target: str | None = None
    supply_genesis: str | None = None
    alpha: str | None = None
    carry: str | None = None


class Body(Message):
    """What a block records. A tick block has the five lists from `committed` on, with one entry for each node."""

    balances: Wholes | None = None
    """In the genesis block, the tokens of each node. Each cluster is a leaf of little-endian int64."""
    cluster_bounds: Wholes | None = None
    """In the genesis block, the index of each cluster's first node, and then the number of nodes."""
    accounts: Names | None = None
    """In the genesis block, the owner of each balance. Without it, these are the `nodes` of `GET /ledger/tips`."""
    entry: str | None = None
    """In a commit block, the only leaf. It is a JSON text with the numbers `amount`, `fee`, `burned` and `credited`.

    IACE follows the accounts only if it also has the texts `id`, `sender` and `receiver`.
    """
    committed: Wholes | None = None
    paid: Wholes | None = None
    received: Wholes | None = None
    emitted: Wholes | None = None
    burned: Wholes | None = None


class Block(Message):
    """One block of the chain."""

    header: Header
    hash: str
    """SHA-256 of the byte 0x02 and the header's JSON, with sorted keys and no white space."""
    body: Body | None = None
    """Null once it is pruned."""

    @model_validator(mode="after")
    def _check_fields_of_kind(self) -> Self:
        kind = self.header.kind
        for name in _BODY_FIELDS[kind]:
            if self.body is not None and getattr(self.body, name) is None:
                raise MemberError(f"body.{name} is missing")
        return self


class Blocks(Message):
    """A page of the chain."""

    blocks: list[Annotated[Block, WrapValidator(_unchanged_block)]] = Field(fail_fast=True)
    """Up to `limit` blocks from the height `from` on. If that one is pruned, start with the oldest, or send none."""


class Account(Message):
    """An account. An unknown one has no tokens."""

    balance: Amount


class Leg(Message):
    """What one account gains by a transaction."""

    account: str | None
    """Null for tokens that are minted or burned."""
    amount: Units
    """Negative for a loss."""
    asset: str | int | None = None
    """If it differs from the transaction's."""


class ListedTransaction(Message):
    """A transaction in the ledger's list. It has either `postings`, or `sender`, `receiver` and `amount`.

    Amounts are numbers or texts of digits, and may have decimals.
    """

    id: str | int
    sender: str | None = None
    """Null if the tokens are minted."""
    receiver: str | None = None
    """Null if the tokens are burned."""
    amount: Units = 0
    debited: Units | None = None
    """What the sender has lost, if a fee makes that more than the amount."""
    credited: Units | None = None
    """What the receiver has gained, if a fee makes that less than the amount."""
    postings: list[Leg] | None = None
    """Those of each asset must add up to 0."""
    asset: str | int | None = None
    """What is paid, if the ledger has several assets."""
    token: Annotated[str | None, BeforeValidator(_qecs_token)] = Field(
        default=None, validation_alias=AliasChoices("token", "token_type")
    )
    """One of FLX, CHR, PSY, ATR and RES, in place of `asset`. It may also be named `token_type`."""
    status: Annotated[
        Literal["APPROVED", "REJECTED", "PENDING", "FAILED", "REVERSED"], BeforeValidator(_upper_case)
    ] = "APPROVED"
    """A rejected transaction has moved nothing, a pending one nothing yet, and a failed one only its fee.

    A reversed one counts as approved, since a later one undoes it.
    """
    fee: Any = None
    """What a failed transaction has cost its sender."""
    reverses: str | int | None = None
    """The id of the transaction that this one undoes. Its amount may then be negative."""

    @model_validator(mode="after")
    def _check_payment(self) -> Self:
        for name in () if self.postings is not None else ("sender", "receiver", "amount"):
            if name not in self.model_fields_set:
                raise MemberError(f"{name} is missing")
        if self.status == "FAILED" and self.fee is not None:
            try:
                to_units(self.fee)
            except ValueError as error:
                raise MemberError(f"fee {error}") from None
        return self


_Listed = Annotated[list[Annotated[ListedTransaction, WrapValidator(_unchanged_entry)]], Field(fail_fast=True)]


class TransactionPage(Message):
    """A page of the transactions. They are numbered from 0, in the order of their execution, and keep their numbers."""

    first: Whole
    """The number of the first one on this page. It is `from`, or that of the oldest one if `from` is pruned."""
    total: Whole
    """How many there have ever been, the pruned ones included."""
    transactions: _Listed
    """Up to `limit` of them."""


class CommitLog(Message):
    """The ledger module of QECS v1.5."""

    transactions: list[Any] | None = None
    """All commits. Each has its request in `tx_data`, with `sender`, `recipient` or `receiver`, `amount` and `id`."""


class Wallet(Message):
    """An account. It has `balance` or `balances`."""

    balance: Amount | None = Field(default=None, validation_alias=AliasChoices("balance", "flx_balance"))
    """It may also be named `flx_balance`, and stand beside `chr_balance` and those of the other tokens of QECS."""
    balances: dict[str, Amount] = {}
    """The balance of each asset, by its name."""
    opening_balance: Amount | None = None
    """The balance before transaction 0. Without it, IACE takes the first balances that it sees on trust."""
    opening_balances: dict[str, Amount] = {}
    """The opening balance of each asset, by its name."""


class Wallets(Message):
    """Each account that has tokens, by its name, all from the same moment."""

    model_config = ConfigDict(extra="allow")

    __pydantic_extra__: dict[str, Wallet]


class Transaction(Message):
    """A payment. It also has the fields of the setting `plant.probe_fields`."""

    id: str
    """The ledger must not execute the same id twice."""
    sender: str
    receiver: str
    amount: int = Field(ge=1)


class Receipt(Message):
    """The ledger's decision. Any answer with HTTP 400, 409 or 422 is a refusal too."""

    status: Literal["APPROVED", "REJECTED"]
    tx_id: str | None = None
    """Required in an approval."""
    reason: str | None = None
    """Why the transaction was refused."""


class Write(Message):
    """A request that changes the cluster. IACE may send it twice."""

    idempotency_key: str
    """The same in a repeated request."""
    epoch: Whole
    """Rises with each new controller. Answer 409 to a lower one, to keep a former controller out."""


class ParameterWrite(Write):
    """New parameters."""

    parameters: ParameterValues
    trial: bool = False
    """Sent only with the capability `trials`: undo this write if the controller's lease ends before it is kept."""


class IsolationWrite(Write):
    """An isolation, or a new time limit for one."""

    ttl_s: float
    """Seconds of the cluster's clock, after which the cluster must readmit the node by itself."""


class FaultWrite(Write):
    """The start or the end of a test fault."""

    fault: dict[str, Any] | None = None
    """The fault to start. Phase III sends {"id": "dissonance", "kind": "byzantine", "nodes": [NODE]}."""
    clear: str | None = None
    """The id of the fault to end."""


class LeaseHolder(Message):
    """A controller."""

    holder: str
    """The unique name of its process."""
    name: str
    """Its name for people."""
    epoch: Whole


class LeaseWrite(LeaseHolder):
    """A request for the lease. Answer 409 while another controller has it."""

    ttl_s: float
    """The length of the lease in real seconds; 0 ends it."""
    take_over: bool = False
    """Whether to end another controller's lease."""


class Lease(LeaseHolder):
    """The latest lease."""

    holds: bool
    """False once it has ended."""
    silent_s: float = Field(ge=0.0, le=1e9)
    """Seconds since its last renewal."""


class Controller(Message):
    """The controller that has the lease, or had it last."""

    controller: Lease | None = None


class Step(StrEnum):
    """What a group of routes lets IACE do."""

    WATCH = "watch"
    HEAL = "heal"
    ISOLATE = "isolate"
    AUDIT = "audit"
    OPTIONAL = "optional"


@dataclass(frozen=True)
class Route[Answer: Message]:
    """One route of a cluster."""

    method: str
    path: str  # with its arguments in braces
    step: Step
    capability: str | None  # announces it in `GET /capabilities`
    summary: str
    answer: type[Answer]  # `Message` itself if IACE reads only the HTTP status
    request: type[Message] | None = None
    query: Mapping[str, str] = field(default_factory=dict)  # the meaning of each argument, which is a whole number

    def __str__(self) -> str:
        return f"{self.method} {self.path}"


CURVATURE = Route("GET", "/field/curvature_metrics", Step.WATCH, None, "Read the KPIs", Curvature)
STATUS = Route("GET", "/system/status", Step.WATCH, None, "Read further KPIs", SystemStatus)
PROGRAM_KPIS = Route(CURVATURE.method, CURVATURE.path, Step.WATCH, None, CURVATURE.summary, ProgramKpis)
PROGRAM_STATUS = Route(STATUS.method, STATUS.path, Step.WATCH, None, STATUS.summary, ProgramStatus)
COMMIT = Route("POST", "/ledger/commit", Step.WATCH, Capability.COMMIT, "Send a transaction", Receipt, Transaction)
PARAMETERS = Route("GET", "/parameters", Step.HEAL, Capability.PARAMETERS, "Read the parameters", CurrentParameters)
APPLY = Route("PUT", "/parameters", Step.HEAL, Capability.PARAMETERS, "Set the parameters", Message, ParameterWrite)
CAPABILITIES = Route("GET", "/capabilities", Step.ISOLATE, None, "List the capabilities", Capabilities)
NODES = Route("GET", "/nodes", Step.ISOLATE, Capability.NODES, "List the nodes", Nodes)
OBSERVATIONS = Route(
    "GET",
    "/observations",
    Step.ISOLATE,
    Capability.NODES,
    "Read the new ticks",
    Observations,
    query={"after": "The last tick that IACE has.", "limit": "The most ticks to return."},
)
ISOLATIONS = Route("GET", "/isolations", Step.ISOLATE, Capability.ISOLATE, "List the isolated nodes", Isolations)
ISOLATE = Route(
    "POST", "/nodes/{node}/isolate", Step.ISOLATE, Capability.ISOLATE, "Isolate a node", NodeState, IsolationWrite
)
RESTORE = Route("POST", "/nodes/{node}/restore", Step.ISOLATE, Capability.ISOLATE, "Readmit a node", NodeState, Write)
TIPS = Route("GET", "/ledger/tips", Step.AUDIT, Capability.LEDGER, "Read the end of the chain", Tips)
BLOCKS = Route(
    "GET",
    "/ledger/blocks",
    Step.AUDIT,
    Capability.LEDGER,
    "Read blocks",
    Blocks,
    query={"from": "The height of the first block.", "limit": "The most blocks to return."},
)
ACCOUNT = Route("GET", "/ledger/accounts/{account}", Step.AUDIT, Capability.LEDGER, "Read a balance", Account)
TRANSACTION_LIST = Route(
    "GET",
    "/transactions",
    Step.AUDIT,
    TRANSACTIONS,
    "Read transactions. Instead of a page, the answer may be an array of all since the first",
    TransactionPage,
    query={"from": "The number of the first transaction.", "limit": "The most transactions to return."},
)
WALLETS = Route("GET", "/wallets", Step.AUDIT, TRANSACTIONS, "Read all balances", Wallets)
COMMIT_LOG = Route(
    "GET", "/ledger", Step.OPTIONAL, None, "Read the commits of QECS v1.5, if its list is empty", CommitLog
)
HOLD = Route("PUT", "/controller", Step.OPTIONAL, None, "Take, renew or end the lease", Message, LeaseWrite)
CONTROLLER = Route("GET", "/controller", Step.OPTIONAL, None, "Read the lease", Controller)
KEEP = Route("POST", "/parameters/keep", Step.OPTIONAL, TRIALS, "Keep the parameters on trial", Message, Write)
FAULTS = Route("POST", "/faults", Step.OPTIONAL, Capability.FAULTS, "Start or end a test fault", Message, FaultWrite)

PRUNED_ROUTES = (BLOCKS, TRANSACTION_LIST)  # these may answer HTTP 410 for what is gone
EXACT_ROUTES = (TRANSACTION_LIST, COMMIT_LOG, WALLETS, TIPS, ACCOUNT)  # a float would round their amounts
ROUTES: tuple[Route[Message], ...] = (
    *(CURVATURE, STATUS, COMMIT),
    *(PARAMETERS, APPLY),
    *(CAPABILITIES, NODES, OBSERVATIONS, ISOLATIONS, ISOLATE, RESTORE),
    *(TRANSACTION_LIST, WALLETS, TIPS, BLOCKS, ACCOUNT),
    *(HOLD, CONTROLLER, KEEP, FAULTS, COMMIT_LOG),
)
