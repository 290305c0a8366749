"""Defines the ledger's blocks, the bytes over which they are hashed, and the rules by which a chain is verified.

Three kinds of block, heights from 0 without a gap:

- *genesis* (height 0): the initial balances;
- *tick*: the flows of one tick, aggregated per node;
- *commit*: one single transaction from `POST /ledger/commit`.

docs/reference/formats.md defines the bytes over which they are hashed.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from hashlib import sha256
from itertools import pairwise
from json.encoder import encode_basestring_ascii as _quoted
from operator import attrgetter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from qecs.errors import LedgerCorruptError, UnknownTargetError
from qecs.flows import EmissionInputs
from qecs.merkle import InclusionProof, audit_path, leaf_hash, merkle_root

NO_HASH = "0" * 64
FLOW_COLUMNS = ("committed", "paid", "received", "emitted", "burned")

_ENCODER = json.JSONEncoder(sort_keys=True, separators=(",", ":"), allow_nan=False)


class BlockKind(StrEnum):
    """What a block records."""

    GENESIS = "genesis"
    TICK = "tick"
    COMMIT = "commit"


@dataclass(frozen=True, slots=True)
class Header:
    """The header of a block; `previous_hash` chains it to the block below."""

    height: int  # position in the chain, from 0
    kind: BlockKind  # what the block records
    previous_hash: str  # hexadecimal hash of the header below
    root: str  # hexadecimal Merkle root over the leaves
    supply: int  # tokens in existence after this block
    emission: int  # tokens minted by this block
    burn: int  # tokens burned by this block
    tick: int  # the tick of a tick block; for a commit the latest one before it
    inputs: EmissionInputs | None = None  # what a tick's emission was computed from; None for the other kinds

    def to_dict(self) -> dict[str, int | str | None]:
        """Return the header as JSON-ready integers, strings and nulls."""
        fields = dict(zip(_TYPES, _header_values(self), strict=True))
        if self.inputs is None:
            return fields | _NO_INPUTS
        for name in _INPUTS:
            fields[name] = float(getattr(self.inputs, name)).hex()
        return fields

    @classmethod
    def from_text(cls, text: str) -> Header:
        """Return the header with this `canonical` text. Raises ValueError if it is not one."""
        try:
            fields = json.loads(text)
            values = {name: kind(fields[name]) for name, kind in _TYPES.items()}
            if fields["alpha"] is not None:
                values["inputs"] = EmissionInputs(**{name: float.fromhex(fields[name]) for name in _INPUTS})
            header = cls(**values)
        except (KeyError, TypeError, ValueError, OverflowError, RecursionError) as error:
            raise ValueError(f"not a block header: {error}") from error
        if header.canonical() != text:
            raise ValueError("not a block header: it does not read back as it was written")
        return header

    def canonical(self) -> str:
        """Return the text over which the header is hashed: `canonical_json` of `to_dict`, in a third of the time."""
        alpha = carry = coherence_30 = gas_target = supply_genesis = "null"
        if self.inputs is not None:
            exact = (f'"{float(value).hex()}"' for value in _input_values(self.inputs))
            coherence_30, gas_target, supply_genesis, alpha, carry = exact
        return (
            f'{{"alpha":{alpha},"burn":{self.burn},"carry":{carry},"coherence_30":{coherence_30},'
            f'"emission":{self.emission},"gas_target":{gas_target},"height":{self.height},"kind":{_quoted(self.kind)},'
            f'"previous_hash":{_quoted(self.previous_hash)},"root":{_quoted(self.root)},"supply":{self.supply},'
            f'"supply_genesis":{supply_genesis},"tick":{self.tick}}}'
        )

    def hash(self) -> str:
        """Return the hexadecimal hash that chains the next block to this one."""
        return text_hash(self.canonical())


_TYPES: Mapping[str, Callable[[Any], Any]] = {
    "height": int,
    "kind": BlockKind,
    "previous_hash": str,
    "root": str,
    "supply": int,
    "emission": int,
    "burn": int,
    "tick": int,
}
_INPUTS = tuple(EmissionInputs.__dataclass_fields__)
_NO_INPUTS = dict.fromkeys(_INPUTS)
_header_values = attrgetter(*_TYPES)
_input_values = attrgetter(*_INPUTS)


@dataclass(frozen=True, slots=True, eq=False)
class Body:
    """What a block records, as bytes.

    That is a table of little-endian int64 with a row for each of `FLOW_COLUMNS` (for genesis a single row, the
    balances) and a column for each node, or the canonical JSON text of a transaction.
    """

    kind: BlockKind
    content: bytes
    bounds: NDArray[np.int64]  # int64, cluster c owns the nodes `bounds[c] : bounds[c + 1]`

    @property
    def rows(self) -> NDArray[np.int64]:
        """The table of a genesis or tick block, int64, shape (rows, nodes), read-only."""
        count = len(FLOW_COLUMNS) if self.kind is BlockKind.TICK else 1
        return np.frombuffer(self.content, dtype="<i8").reshape(count, int(self.bounds[-1]))

    def leaf_hashes(self) -> list[bytes]:
        """Return the 32-byte hash of each leaf: one for each cluster, or that of the transaction."""
        if self.kind is BlockKind.COMMIT:
            return [leaf_hash(self.content)]
        rows = self.rows
        return [leaf_hash(rows[:, start:end].tobytes()) for start, end in pairwise(self.bounds.tolist())]

    def root(self) -> str:
        """Return the hexadecimal Merkle root over the leaves."""
        return merkle_root(self.leaf_hashes()).hex()

    def to_dict(self) -> dict[str, Any]:
        """Return the content as lists of numbers, or as the exact text, whose hash no other encoder could repeat."""
        if self.kind is BlockKind.COMMIT:
            return {"entry": self.content.decode()}
        if self.kind is BlockKind.TICK:
            return dict(zip(FLOW_COLUMNS, self.rows.tolist(), strict=True))
        return {"balances": self.rows[0].tolist(), "cluster_bounds": self.bounds.tolist()}


@dataclass(frozen=True, slots=True)
class Block:
    """A header, its recorded hash, and its body while that is still held (else None)."""

    header: Header
    hash: str
    body: Body | None

    def proof(self, leaf: int) -> InclusionProof:
        """Return the proof that leaf `leaf` is part of this block.

        Raises:
            UnknownTargetError: there is no such leaf, or the body is no longer held.
        """
        height = self.header.height
        if self.body is None:
            raise UnknownTargetError(f"the body of block {height} is no longer held")
        hashes = self.body.leaf_hashes()
        if not 0 <= leaf < len(hashes):
            raise UnknownTargetError(f"block {height} has {len(hashes)} leaves, there is no leaf {leaf}")
        path = tuple(sibling.hex() for sibling in audit_path(hashes, leaf))
        return InclusionProof(height, leaf, len(hashes), hashes[leaf].hex(), path, self.header.root)

    def to_dict(self) -> dict[str, Any]:
        """Return what an outsider needs to recompute leaves, root and hash."""
        body = None if self.body is None else self.body.to_dict()
        return {"header": self.header.to_dict(), "hash": self.hash, "body": body}


def canonical_json(value: object) -> str:
    """Return `value` as ASCII JSON with sorted keys and no white space. Raises ValueError for NaN and infinities."""
    return _ENCODER.encode(value)


def text_hash(header: str) -> str:
    """Return the hexadecimal hash of a header, given as its canonical text."""
    return sha256(b"\x02" + header.encode("ascii")).hexdigest()


@dataclass(frozen=True, slots=True)
class CommitEntry:
    """One executed transaction.

    Tokens are conserved: the sender is debited `amount`, of which `burned` leaves the supply and `credited` reaches the
    receiver, so `credited = amount - burned`.
    """

    id: str  # the client's id for it, which never executes twice
    sender: str  # account that was debited
    receiver: str  # account that was credited
    amount: int  # tokens debited
    fee: int  # tokens of it that are the fee
    burned: int  # tokens of the fee that left the supply
    credited: int  # tokens that reached the receiver
    sender_node: int | None  # index of the sender's node, None for a guest account
    receiver_node: int | None  # index of the receiver's node, None for a guest account
    content: str  # hexadecimal SHA-256 of the whole request, unknown keys included
    coherence: str | None  # C at the time, as a hexadecimal float, None while its window has not filled
    tick_emission: int  # tokens that the latest tick minted

    def to_bytes(self) -> bytes:
        """Return the canonical JSON text that is hashed as the block's leaf."""
        return canonical_json({name: getattr(self, name) for name in self.__dataclass_fields__}).encode()


def verified(blocks: Iterable[Block]) -> Iterator[Block]:
    """Yield the blocks of a chain, each verified. Raises LedgerCorruptError, which names the height of a false one.

    This needs no knowledge of the protocol. Whether emission and burn follow its laws is for an external auditor to
    recompute, see docs/reference/model.md. If the body is no longer held, only the header is checked.
    """
    previous = None
    for block in blocks:
        for problem in problems(block, previous):
            raise LedgerCorruptError(f"height {block.header.height}: {problem}")
        yield block
        previous = block


def problems(block: Block, previous: Block | None) -> Iterator[str]:
    """Yield every contradiction in `block`.

    Args:
        block: the block to check.
        previous: the block one below, None for genesis.
    """
    header = block.header
    height = 0 if previous is None else previous.header.height + 1
    if header.height != height:
        yield f"states height {header.height}, expected {height}"
    if header.hash() != block.hash:
        yield "the header does not have the recorded hash"
    if header.previous_hash != (NO_HASH if previous is None else previous.hash):
        yield "does not link to the block below"
    if (header.kind is BlockKind.GENESIS) != (previous is None):
        yield f"a {header.kind} block cannot stand here"
    if previous is not None:
        advance = header.tick - previous.header.tick
        if advance < 0 or (advance == 0) != (header.kind is BlockKind.COMMIT):
            yield f"tick {header.tick} cannot follow tick {previous.header.tick}"
        expected = previous.header.supply + header.emission - header.burn
        if header.supply != expected:
            yield f"supply {header.supply}, expected {expected}: off by {header.supply - expected}"
    if block.body is not None:
        yield from _body_problems(header, block.body)


def _body_problems(header: Header, body: Body) -> Iterator[str]:
    """Yield where the body contradicts the header."""
    try:
        root = body.root()
    except (ValueError, TypeError) as error:
        yield f"the body is damaged: {error}"
        return
    if root != header.root:
        yield "the body does not have the Merkle root of the header"
    if header.kind is BlockKind.GENESIS and int(body.rows.sum()) != header.supply:
        yield f"supply {header.supply} is not the sum of the genesis balances"
    if header.kind is BlockKind.TICK:
        committed, paid, received, emitted, burned = (int(total) for total in body.rows.sum(axis=1))
        if received != paid - burned:
            yield f"{committed} commits pay {paid}, burn {burned}, yet {received} is received"
        if emitted != header.emission:
            yield f"emission {header.emission}, expected the {emitted} that its nodes received"
        if burned != header.burn:
            yield f"burn {header.burn}, expected the {burned} that its nodes burned"
