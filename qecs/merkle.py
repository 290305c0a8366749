"""Computes Merkle roots and inclusion proofs, as in Certificate Transparency.

Hashing is SHA-256 with domain separation, so that no leaf can be passed off as an inner node:

    leaf hash  = SHA-256(0x00 || leaf bytes)
    node hash  = SHA-256(0x01 || left hash || right hash)

A tree of n leaves splits at the largest power of two below n. Built bottom-up this is the same as pairing neighbours
and moving an unpaired last one to the next level. The empty tree does not occur here: every block has at least one
leaf.

Source: RFC 6962 section 2.1.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256


@dataclass(frozen=True, slots=True)
class InclusionProof:
    """Proof that a leaf is part of a block; only the block's root is needed to verify it."""

    height: int  # the block
    leaf_index: int  # position of the leaf, from 0
    leaf_count: int  # leaves of the block
    leaf_hash: str  # hexadecimal hash of the leaf
    path: tuple[str, ...]  # hexadecimal hashes of the siblings, from the leaf up to the root
    root: str  # hexadecimal Merkle root that the block's header states


def leaf_hash(leaf: bytes) -> bytes:
    """Return the 32-byte hash of a leaf."""
    digest = sha256(b"\x00")
    digest.update(leaf)  # not a concatenation, since the leaves of a large cluster come to tens of megabytes
    return digest.digest()


def merkle_root(leaf_hashes: Sequence[bytes]) -> bytes:
    """Return the 32-byte root over `leaf_hashes` (at least one)."""
    level = list(leaf_hashes)
    while len(level) > 1:
        level = _parents(level)
    return level[0]


def audit_path(leaf_hashes: Sequence[bytes], index: int) -> list[bytes]:
    """Return the sibling hashes of leaf `index`, from the bottom up."""
    path: list[bytes] = []
    level = list(leaf_hashes)
    while len(level) > 1:
        sibling = index ^ 1
        path += level[sibling : sibling + 1]  # an unpaired last one has none
        index, level = index // 2, _parents(level)
    return path


def _parents(level: list[bytes]) -> list[bytes]:
    """Return the level above: hashes of pairs, an unpaired last one lifted as it is."""
    pairs = zip(level[0::2], level[1::2], strict=False)
    above = [sha256(b"\x01" + left + right).digest() for left, right in pairs]
    return above if len(level) % 2 == 0 else [*above, level[-1]]
