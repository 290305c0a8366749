"""Recomputes a ledger's chain, block by block, from the published byte format.

This is deliberately a second implementation, since an audit with the audited party's code proves nothing. It uses only
the format that QECS publishes for `GET /ledger/blocks`, and does not depend on how the ledger is stored.

- header hash = SHA-256(0x02 ‖ JSON of the header with sorted keys and no white space);
- leaf hash = SHA-256(0x00 ‖ leaf), inner node = SHA-256(0x01 ‖ left ‖ right), an odd last node moves up (RFC 6962);
- tick numbers of tick blocks increase, and a commit has the number of the tick before it;
- genesis and tick blocks: a leaf for each cluster, little-endian int64; commit blocks: one leaf, the entry's text;
- the supply changes only by emission and burn, and no transaction pays out more than it takes in.

The owner declares the rules for fees, burning and minting. By default:

- a tick's commit pays 1000 and burns 5; a single transaction burns half of its hundredth, and mints nothing;
- emission is at most 0.0103·R·S0 + carry, R = α·max(0, ln(C_30/GT))/φ, and the unused rest is the next carry.

Source: docs/reference/formats.md, and docs/reference/model.md section 7.
"""

import hashlib
import json
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, fields, replace
from decimal import Decimal
from enum import StrEnum
from operator import itemgetter
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from controller.cluster.ledger.amounts import exact, printed, units
from controller.cluster.ledger.fees import payment
from controller.config.ledger_settings import LedgerSettings
from controller.runtime.plant import Tokens
from metrics.errors import PlantUnavailableError

EMISSION_RATE = 0.0103
ALPHA_MAX = 2.0
ENTRY_MAX = 10**12  # so that no sum over a million nodes and no price exceeds 64 bits
GOLDEN_RATIO = (1 + math.sqrt(5)) / 2
COLUMNS = ("committed", "paid", "received", "emitted", "burned")
EMISSION_INPUTS = ("coherence_30", "gas_target", "supply_genesis", "alpha", "carry")
TOLERANCE_TOKENS = 1e-6
TOLERANCE_RELATIVE = 1e-9  # log differs in its last bit between processors
FINDINGS_MAX = 20
_CANONICAL = json.JSONEncoder(sort_keys=True, separators=(",", ":"), allow_nan=False)
_AMOUNTS = itemgetter("amount", "fee", "burned", "credited")
_EXACT_JSON = json.JSONDecoder(parse_float=Decimal)


class Claim(StrEnum):
    """The claims about a chain, each audited separately."""

    CHAIN = "chain"
    ROOTS = "roots"
    SUPPLY = "supply"
    BURN = "burn"
    EMISSION = "emission"


RULES = {Claim.BURN: "fees", Claim.EMISSION: "emission"}  # the declared rules of these claims, by name
_UNSTORED = ("findings", "damaged_height", "rules", "accepted", "_forged_height")
_UNREADABLE = (LookupError, TypeError, ValueError, ArithmeticError, AttributeError, RecursionError)


class Transfer(NamedTuple):
    """A single transaction."""

    id: str
    amount: Tokens
    changes: tuple[tuple[str, Tokens], ...]  # of the sender's and the receiver's account
    unassigned: Tokens = 0  # fees and minted tokens that someone gets, without a word on who


# What a block does to the accounts: a transaction, or the tokens that each node gains. None if it does not show that.
Entry = Transfer | list[int] | None


def _no_findings() -> dict[Claim, list[str]]:
    return {claim: [] for claim in Claim}


@dataclass(slots=True)
class ChainAudit:
    """An audit in progress: blocks are added in order, findings are collected by claim."""

    # sentences by claim, at most `FINDINGS_MAX` each
    findings: dict[Claim, list[str]] = field(default_factory=_no_findings)
    blocks: int = 0  # up to the last one that was audited
    bodies: int = 0  # blocks that still had a body, and so could be recomputed
    tip: tuple[int, str | None] = (-1, "0" * 64)  # height and hash of the last block; no hash if it was left out
    supply: int | None = None  # supply after the last block; None if it was left out
    supply_genesis: int | None = None  # supply after the first block; None likewise
    _bounds: list[int] = field(default_factory=list)  # empty without the body of genesis
    _carry: float | None = 0.0  # None if the previous tick block was not audited by the CAF
    _tick: int = 0
    damaged_height: int = -1  # of the latest block with a finding
    skipped: int = 0  # the height of the last block that was left out
    has_genesis: bool = True  # False if that was left out too
    rules: LedgerSettings = field(default_factory=LedgerSettings)
    accepted: Collection[str] = ()  # the findings that an operator has accepted, which are not made again
    _forged_height: int = -1  # of the latest block that is not the recorded one

    def checkpoint(self) -> Self:
        """An audit without findings that continues after the same block."""
        return replace(self, findings=_no_findings(), damaged_height=-1, _forged_height=-1)

    def as_plain(self) -> dict[str, Any]:
        """The checkpoint as JSON values."""
        return {
            attribute.name: getattr(self, attribute.name)
            for attribute in fields(self)
            if attribute.name not in _UNSTORED
        }

    def restored(self, values: Mapping[str, Any]) -> Self:
        """The checkpoint that `as_plain` has returned, with the rules of this audit."""
        return replace(self.checkpoint(), **{**values, "tip": tuple(values["tip"])})

    def feed(self, block: Mapping[str, Any]) -> Entry:
        """Audit the next block, and return what it does to the accounts.

        Raises:
            PlantUnavailableError: it cannot be read. That says nothing about the ledger, and this audit is spoilt.
        """
        height = self.tip[0] + 1
        try:
            entry = self._audit(height, block["header"], block["hash"], block.get("body"))
        except _UNREADABLE as error:
            raise PlantUnavailableError(
                f"GET /ledger/blocks gave block {height} in a form that cannot be read: {error!r:.200}"
            ) from error
        self.blocks += 1
        return entry

    def skip_to(self, height: int) -> None:
        """Continue with the block of this height. What it takes over from the blocks before is taken on trust."""
        self.has_genesis &= self.blocks > 0
        self.tip = (height - 1, None)
        self.blocks = height
        self.skipped = height - 1
        self.supply = None
        self._carry = None

    def _follows_rule(self, claim: Claim, height: int) -> bool:
        return height >= self.rules.rules_from_height and RULES[claim] not in self.rules.unchecked

    def _audit(self, height: int, header: Mapping[str, Any], digest: str, body: Mapping[str, Any] | None) -> Entry:
        if not (
            isinstance(digest, str) and isinstance(header["previous_hash"], str) and isinstance(header["root"], str)
        ):
            raise TypeError("a hash is no text")
        self._chain(height, header, digest)
        entry = None
        if body is not None:
            self.bodies += 1
            entry = self._body(height, header, body)
        # The entries of a block that is not the recorded one would only lead to further, false findings.
        is_authentic = self._forged_height != height
        self._supply(height, header)
        self._emission(height, header, body)
        self.tip = (height, digest)
        self.supply = _whole(header, "supply")
        return entry if is_authentic else None

    def _chain(self, height: int, header: Mapping[str, Any], digest: str) -> None:
        if _whole(header, "height") != height:
            self._find(Claim.CHAIN, height, f"states height {header['height']}")
        if self.tip[1] not in (None, header["previous_hash"]):
            self._find(Claim.CHAIN, height, "does not continue the previous block")
        if hashlib.sha256(b"\x02" + _CANONICAL.encode(header).encode("ascii")).hexdigest() != digest:
            self._find(Claim.CHAIN, height, "its hash does not match its header")
        kind, tick = header["kind"], _whole(header, "tick")
        if kind not in ("genesis", "tick", "commit"):
            raise ValueError(f"kind is {kind!r}")
        if (kind == "genesis") != (height == 0):
            self._find(Claim.CHAIN, height, f"a {kind} block is not allowed here")
        is_in_order = tick == self._tick if kind == "commit" else tick > self._tick
        if height and self.tip[1] is not None and not is_in_order:
            self._find(Claim.CHAIN, height, f"tick {tick} cannot follow tick {self._tick}")
        self._tick = tick

    def _body(self, height: int, header: Mapping[str, Any], body: Mapping[str, Any]) -> Entry:
        kind = header["kind"]
        entry: Entry
        if kind == "genesis":
            self._bounds = _whole_column(body, "cluster_bounds").tolist()
            balances = _whole_column(body, "balances", self._bounds[-1])
            leaves = [balances[a:b].tobytes() for a, b in self._spans()]
            self._expect(Claim.SUPPLY, height, "supply", _whole(header, "supply"), int(balances.sum()))
            entry = list(body["balances"])
        elif kind == "tick":
            nodes = self._bounds[-1] if self._bounds else len(body[COLUMNS[0]])
            flows = np.array([_whole_column(body, name, nodes) for name in COLUMNS])
            leaves = [flows[:, a:b].tobytes() for a, b in self._spans()]
            self._flows(height, header, flows)
            _, paid, received, emitted, _ = flows
            entry = (received + emitted - paid).tolist()
        else:
            leaves = [body["entry"].encode()]
            entry = self._transaction(height, header, _EXACT_JSON.decode(body["entry"]))
        if not leaves:  # only genesis says which nodes share a leaf
            self.bodies -= 1
        elif _merkle_root(leaves) != header["root"]:
            self._find(Claim.ROOTS, height, "its Merkle root does not match its entries")
        return entry

    def _flows(self, height: int, header: Mapping[str, Any], flows: NDArray[np.int64]) -> None:
        """Compare the flows of a tick, int64[5, N] with the rows of `COLUMNS`, with each other and with the header."""
        committed, paid, received, emitted, burned = flows.sum(axis=1).tolist()
        self._expect(Claim.SUPPLY, height, "received", received, paid - burned)
        self._expect(self._claim_of(Claim.EMISSION, height), height, "emission", _whole(header, "emission"), emitted)
        if not self._follows_rule(Claim.BURN, height):
            self._expect(Claim.SUPPLY, height, "burn", _whole(header, "burn"), burned)
            return
        rules = self.rules
        self._expect(Claim.BURN, height, "burn", _whole(header, "burn"), rules.tick_burn * committed)
        of_node = dict(zip(COLUMNS, flows, strict=True))
        if not np.array_equal(of_node["burned"], rules.tick_burn * of_node["committed"]):
            self._find(Claim.BURN, height, f"a node burned other than {rules.tick_burn} tokens a commit")
        if not np.array_equal(of_node["paid"], rules.tick_amount * of_node["committed"]):
            self._find(Claim.BURN, height, f"a node paid other than {rules.tick_amount} tokens a commit")

    def _claim_of(self, claim: Claim, height: int) -> Claim:
        """The claim that wrong sums break. They must be right even where no rule applies."""
        return claim if self._follows_rule(claim, height) else Claim.SUPPLY

    def _transaction(self, height: int, header: Mapping[str, Any], entry: Mapping[str, Any]) -> Transfer | None:
        amount, fee, burned, credited = map(exact, _AMOUNTS(entry))
        emission = _whole(header, "emission")
        self._expect(self._claim_of(Claim.BURN, height), height, "burn", _whole(header, "burn"), burned)
        if min(amount, fee, credited) < 0 or credited + burned > amount + fee + emission:
            amounts = (printed(units(tokens)) for tokens in (credited, burned, amount, fee))
            self._find(Claim.SUPPLY, height, "credits {} and burns {} of {} with a fee of {}".format(*amounts))
        debited = amount + fee  # at most; what the sender has not paid of it counts as unassigned
        if self._follows_rule(Claim.BURN, height):
            expected = payment(self.rules, amount)
            if (fee, burned, credited) == (expected.fee, expected.burned, expected.credited):
                debited = expected.debited
            else:
                self._expect(Claim.BURN, height, "fee", fee, expected.fee)
                self._expect(Claim.BURN, height, "burned", burned, expected.burned)
                self._expect(Claim.BURN, height, "credited", credited, expected.credited)
        if set(map(type, map(entry.get, ("id", "sender", "receiver")))) != {str}:
            return None
        changes = ((entry["sender"], -debited), (entry["receiver"], credited))
        return Transfer(entry["id"], amount, changes, max(0, debited + emission - credited - burned))

    def _supply(self, height: int, header: Mapping[str, Any]) -> None:
        supply, emission, burn = (_whole(header, name) for name in ("supply", "emission", "burn"))
        if burn < 0:
            self._find(self._claim_of(Claim.BURN, height), height, f"burns {burn}, which mints")
        if emission < 0:
            self._find(self._claim_of(Claim.EMISSION, height), height, f"mints {emission}, which burns")
        if height == 0:
            self.supply_genesis = supply
        elif self.supply is not None:
            self._expect(Claim.SUPPLY, height, "supply", supply, self.supply + emission - burn)

    def _emission(self, height: int, header: Mapping[str, Any], body: Mapping[str, Any] | None) -> None:
        kind = header["kind"]
        allowed = {"tick": self.rules.tick_emission_max, "commit": self.rules.commit_emission_max}.get(kind, 0)
        if not self._follows_rule(Claim.EMISSION, height):
            self._carry = None
        elif allowed is None:
            self._emission_by_caf(height, header, body)
        elif header["emission"] > allowed:
            self._find(Claim.EMISSION, height, f"a {kind} block mints {header['emission']}, but {allowed} are allowed")

    def _emission_by_caf(self, height: int, header: Mapping[str, Any], body: Mapping[str, Any] | None) -> None:
        if missing := [name for name in EMISSION_INPUTS if header.get(name) is None]:
            self._find(Claim.EMISSION, height, f"header.{missing[0]} is missing")
            return
        coherence, target, genesis, alpha, carry = (float.fromhex(header[name]) for name in EMISSION_INPUTS)
        if not (
            0.0 <= coherence <= 1.0 + TOLERANCE_RELATIVE
            and 0.0 < target <= 1.0 + TOLERANCE_RELATIVE
            and 0.0 <= alpha <= ALPHA_MAX
            and math.isfinite(carry)
        ):
            self._find(Claim.EMISSION, height, "its emission is based on impossible values")
            return
        rate = alpha * max(0.0, math.log(coherence / target)) / GOLDEN_RATIO if coherence > 0 else 0.0
        allowed = EMISSION_RATE * rate * genesis + carry
        slack = TOLERANCE_TOKENS + TOLERANCE_RELATIVE * abs(allowed)
        emission = int(header["emission"])
        if self.supply_genesis not in (None, genesis):
            self._find(Claim.EMISSION, height, f"states genesis supply {genesis:g}, not {self.supply_genesis}")
        if emission > allowed + slack:
            self._find(Claim.EMISSION, height, f"mints {emission}, but {allowed:.3f} are allowed")
        if body is not None and 0 < emission < allowed - len(body["emitted"]) - 1:
            self._find(Claim.EMISSION, height, f"withholds more of {allowed:.3f} than rounding explains")
        if self._carry is not None and abs(carry - self._carry) > slack:
            self._find(Claim.EMISSION, height, f"carries {carry!r}, but {self._carry!r} was left over")
        self._carry = allowed - emission

    def _spans(self) -> list[tuple[int, int]]:
        return list(zip(self._bounds[:-1], self._bounds[1:], strict=True))

    def _expect(self, claim: Claim, height: int, name: str, stated: Tokens, expected: Tokens) -> None:
        if stated != expected:
            self._find(claim, height, f"{name} {printed(units(stated))}, recomputed {printed(units(expected))}")

    def _find(self, claim: Claim, height: int, text: str) -> None:
        if claim in (Claim.CHAIN, Claim.ROOTS):
            self._forged_height = height
        finding = f"block {height}: {text}"
        if finding not in self.accepted:
            self.damaged_height = height
            if len(self.findings[claim]) < FINDINGS_MAX:
                self.findings[claim].append(finding)


def _whole(table: Mapping[str, Any], name: str) -> int:
    value = table[name]
    if type(value) is not int:
        raise TypeError(f"{name} is {value!r}, not a whole number")
    return value


def _whole_column(body: Mapping[str, Any], name: str, length: int | None = None) -> NDArray[np.int64]:
    """A column of `body`: whole numbers, none negative, one for each node."""
    column = body[name]
    if set(map(type, column)) - {int}:
        raise TypeError(f"{name} has values other than whole numbers")
    if length is not None and len(column) != length:
        raise ValueError(f"{name} has {len(column)} entries for {length} nodes")
    values = np.array(column, dtype="<i8")
    if values.view("<u8").max(initial=0) > ENTRY_MAX:  # without its sign, a negative number is huge
        raise ValueError(f"{name} has values outside the range from 0 to {ENTRY_MAX}")
    return values


def _merkle_root(leaves: list[bytes]) -> str:
    level = [hashlib.sha256(b"\x00" + leaf).digest() for leaf in leaves]
    while len(level) > 1:
        paired = [hashlib.sha256(b"\x01" + a + b).digest() for a, b in zip(level[::2], level[1::2], strict=False)]
        level = paired + level[len(paired) * 2 :]
    return level[0].hex()
