"""The chain in memory: its hashes and proofs, refused blocks, and its three faults."""

import json
from dataclasses import asdict, replace
from hashlib import sha256
from itertools import pairwise

import numpy as np
import pytest
from merkle_proofs import proves

from qecs import chain as ledger_module
from qecs.block import Block, BlockKind, Body, CommitEntry, Header, canonical_json, problems
from qecs.chain import Ledger
from qecs.errors import InvalidRequestError, UnknownTargetError
from qecs.flows import EmissionInputs, TickFlows
from qecs.merkle import InclusionProof, audit_path, leaf_hash, merkle_root
from qecs.payments import wanted_emission

NODES = 6
BOUNDS = np.array([0, 3, 6], dtype=np.int64)
ENTRY = CommitEntry(
    id="tx-1",
    sender="n0",
    receiver="guest/a",
    amount=1000,
    fee=10,
    burned=5,
    credited=995,
    sender_node=0,
    receiver_node=None,
    content="00" * 32,
    coherence=(0.97).hex(),
    tick_emission=3,
)


def column(*values):
    return np.array(values, dtype=np.int64)


def new_ledger(**options):
    return Ledger.genesis(np.full(NODES, 500_000, dtype=np.int64), BOUNDS, **options)


def lawful_flows(tick, *, carry=0.0, commits=(3, 1, 4, 1, 5, 9)):
    """Return flows that follow every rule, together with the carry of the next tick."""
    committed = column(*commits)
    paid, burned = 1000 * committed, 5 * committed
    received = np.zeros(NODES, dtype=np.int64)
    received[0] = int(paid.sum() - burned.sum())
    inputs = EmissionInputs(0.97, 0.94, 500_000 * NODES, 1.0, carry)
    emission = wanted_emission(inputs)
    emitted = np.full(NODES, int(emission) // NODES, dtype=np.int64)
    flows = TickFlows(tick, committed, paid, received, emitted, burned, inputs)
    return flows, emission - int(emitted.sum())


def grow(ledger, ticks, *, first=1):
    carry = 0.0
    for tick in range(first, first + ticks):
        flows, carry = lawful_flows(tick, carry=carry)
        ledger.append(flows)
    return ledger


def reference_root(leaves):
    """RFC 6962 section 2.1, literally: split at the largest power of two below n."""
    if len(leaves) == 1:
        return sha256(b"\x00" + leaves[0]).digest()
    split = 1
    while split * 2 < len(leaves):
        split *= 2
    left, right = reference_root(leaves[:split]), reference_root(leaves[split:])
    return sha256(b"\x01" + left + right).digest()


@pytest.mark.parametrize("count", [1, 2, 3, 5, 7, 8, 9, 33])
def test_roots_and_proofs_are_those_of_rfc_6962(count):
    """The root equals the recursive definition, and every leaf has a proof that leads to it."""
    leaves = [f"leaf {index}".encode() for index in range(count)]
    hashes = [leaf_hash(leaf) for leaf in leaves]
    root = merkle_root(hashes)
    assert root == reference_root(leaves)
    for index, digest in enumerate(hashes):
        path = tuple(sibling.hex() for sibling in audit_path(hashes, index))
        assert proves(InclusionProof(7, index, count, digest.hex(), path, root.hex()))


def all_blocks(ledger):
    return ledger.blocks(0, ledger.height + 1)


def findings(blocks):
    """Height and problem of every violation in a whole chain."""
    return [
        (block.header.height, problem)
        for previous, block in pairwise([None, *blocks])
        for problem in problems(block, previous)
    ]


def test_genesis_states_the_supply():
    """A new ledger is one block high and its supply is the sum of the balances."""
    ledger = new_ledger()
    assert (ledger.height, ledger.supply, ledger.last_tick, ledger.nodes) == (0, 3_000_000, 0, 6)


def test_a_tick_moves_supply_and_balances():
    """A tick's header states emission, burn and the new supply, and balances follow from the flows."""
    ledger = new_ledger()
    flows, _ = lawful_flows(1)
    header = ledger.append(flows)
    assert (header.height, header.tick, header.burn, header.emission) == (1, 1, 115, 594)
    assert ledger.supply == 3_000_000 + 594 - 115
    assert ledger.balances().tolist() == [
        500_000 - 3000 + 22_885 + 99,
        500_000 - 1000 + 99,
        500_000 - 4000 + 99,
        500_000 - 1000 + 99,
        500_000 - 5000 + 99,
        500_000 - 9000 + 99,
    ]
    assert int(ledger.balances().sum()) == ledger.supply


def test_a_commit_block_records_one_transaction():
    """A transaction gets its own block, burns its share, and changes the accounts of nodes and guests."""
    ledger = grow(new_ledger(), 1)
    balances_before = ledger.balances()
    header = ledger.append_commit(ENTRY)
    assert (header.kind, header.burn, header.emission, header.tick) == (BlockKind.COMMIT, 5, 0, 1)
    assert (balances_before - ledger.balances()).tolist() == [1000, 0, 0, 0, 0, 0]
    assert ledger.guest_balances() == {"guest/a": 995}
    assert list(ledger.entries()) == [(2, ENTRY)]
    assert findings(all_blocks(ledger)) == []


def test_the_text_of_an_entry_is_the_json_of_its_fields():
    """Sorted keys, no white space, ASCII: whatever a client names its transaction."""
    entry = replace(ENTRY, id='a "quoted" \\ ü\n\U0001f600', coherence=None)
    assert entry.to_bytes().decode() == json.dumps(asdict(entry), sort_keys=True, separators=(",", ":"))


@pytest.mark.parametrize(
    "change", [{"kind": "other"}, {"supply": "5"}, {"carry": "0.5"}, {"carry": 1}, {"extra": 1}, {"alpha": None}]
)
def test_a_header_that_was_not_written_by_us_is_refused(change):
    """Wrong kinds, types, unknown keys and floats in another notation are no header."""
    fields = {**grow(new_ledger(), 1).block(1).header.to_dict(), **change}
    with pytest.raises(ValueError, match="not a block header"):
        Header.from_text(canonical_json(fields))


def test_the_text_of_a_header_is_the_json_of_its_fields():
    """With and without the inputs of an emission, and whatever a damaged hash contains."""
    ledger = grow(new_ledger(), 1)
    genesis, tick = ledger.block(0).header, ledger.block(1).header
    for header in (genesis, tick, replace(tick, root='"ü', previous_hash="\\")):
        assert header.canonical() == canonical_json(header.to_dict())


def test_every_leaf_can_be_proved():
    """Each cluster's leaf of each block has a proof to the root in the header."""
    ledger = grow(new_ledger(), 2)
    proofs = [ledger.block(height).proof(leaf) for height in range(3) for leaf in range(2)]
    assert all(proves(proof) for proof in proofs)
    assert {proof.root for proof in proofs} == {ledger.block(height).header.root for height in range(3)}


@pytest.mark.parametrize(("height", "leaf"), [(5, 0), (-1, 0), (1, 2), (1, -1)])
def test_what_does_not_exist_cannot_be_proved(height, leaf):
    """A proof of an unknown block or leaf is refused."""
    with pytest.raises(UnknownTargetError, match=r"no block|no leaf"):
        grow(new_ledger(), 1).block(height).proof(leaf)


def test_flows_that_create_tokens_are_refused():
    """They leave the ledger unchanged."""
    ledger = grow(new_ledger(), 1)
    tip, (flows, _) = ledger.tip, lawful_flows(2)
    with pytest.raises(InvalidRequestError, match="does not equal 1 received"):
        ledger.append(replace(flows, received=column(1, 0, 0, 0, 0, 0)))
    assert ledger.tip == tip


def test_the_ledger_keeps_its_own_copy():
    """Arrays that the caller changes afterwards change nothing in the ledger."""
    ledger = new_ledger()
    flows, _ = lawful_flows(1)
    ledger.append(flows)
    flows.received[0] = 0
    assert findings(all_blocks(ledger)) == []


def test_dropped_bodies_leave_balances_exact():
    """With a limit on bodies the old ones are deleted, while headers, commits and balances remain."""
    limited, full = new_ledger(bodies_max=2), new_ledger()
    for ledger in (limited, full):
        grow(ledger, 3)
        ledger.append_commit(ENTRY)
        grow(ledger, 3, first=4)
    heights = [block.header.height for block in all_blocks(limited) if block.body is not None]
    assert heights == [0, 4, 6, 7]
    assert limited.balances().tolist() == full.balances().tolist()
    assert limited.tip == full.tip
    with pytest.raises(UnknownTargetError, match="body of block 2 is no longer held"):
        limited.block(2).proof(0)


@pytest.mark.parametrize(("bytes_max", "most"), [(2**28, 64), (40 * 10_001 * 5, 5)])
def test_large_clusters_hold_few_bodies(monkeypatch, bytes_max, most):
    """Above 10,000 nodes the last 64 tick bodies are kept, and fewer if they would need too much space."""
    monkeypatch.setattr(ledger_module, "_BODIES_DEFAULT_BYTES_MAX", bytes_max)
    ledger = Ledger.genesis(np.ones(10_001, np.int64), column(0, 10_001))
    nothing = np.zeros(10_001, dtype=np.int64)
    for tick in range(1, most + 9):
        ledger.append(TickFlows(tick, *[nothing] * 5, EmissionInputs(0.9, 0.94, 10_001, 1.0, 0.0)))
    held = sum(block.body is not None for block in ledger.blocks(1, most + 8))
    assert most <= held < 2 * most


def forged(ledger, height, *, header=None, body=None):
    """Return all blocks with one replaced, its hash recomputed as a forger would."""
    blocks = all_blocks(ledger)
    new_header = replace(blocks[height].header, **(header or {}))
    blocks[height] = Block(new_header, new_header.hash(), body or blocks[height].body)
    return blocks


def reasons(blocks, height):
    return [problem for found_height, problem in findings(blocks) if found_height == height]


@pytest.mark.parametrize(
    ("header", "reason"),
    [
        ({"supply": 1}, "supply 1, expected"),
        ({"emission": 1}, "emission 1, expected the"),
        ({"burn": 0}, "burn 0, expected the 115"),
        ({"height": 9}, "states height 9, expected 2"),
        ({"tick": 1}, "tick 1 cannot follow tick 1"),
        ({"previous_hash": "0" * 64}, "does not link"),
        ({"root": "0" * 64}, "does not have the Merkle root"),
        ({"kind": BlockKind.GENESIS}, "a genesis block cannot stand here"),
    ],
)
def test_a_forged_header_is_named(header, reason):
    """Each wrong field of a header is found at its height, although its hash was recomputed."""
    problems = reasons(forged(grow(new_ledger(), 3), 2, header=header), header.get("height", 2))
    assert any(reason in text for text in problems), problems


@pytest.mark.parametrize(
    ("row", "reason"),
    [(1, "is received"), (2, "is received"), (3, "that its nodes received"), (4, "that its nodes burned")],
)
def test_a_forged_body_is_named(row, reason):
    """A changed flow is found by the wrong sum, in addition to the root."""
    ledger = grow(new_ledger(), 2)
    rows = ledger.block(2).body.rows.copy()
    rows[row, 1] += 1
    problems = reasons(forged(ledger, 2, body=Body(BlockKind.TICK, rows.tobytes(), BOUNDS)), 2)
    assert any(reason in text for text in problems), problems
    assert "the body does not have the Merkle root of the header" in problems


def test_tampering_shows_in_the_root():
    """The body of the latest tick no longer has its header's root, while the chain of headers stays valid."""
    ledger = grow(new_ledger(), 3)
    ledger.append_commit(ENTRY)
    assert ledger.tamper() == 3
    assert (3, "the body does not have the Merkle root of the header") in findings(all_blocks(ledger))
    assert {height for height, _ in findings(all_blocks(ledger))} == {3}
    assert not proves(ledger.block(3).proof(0))
    with pytest.raises(UnknownTargetError, match="no tick yet"):
        new_ledger().tamper()


def test_a_fork_shows_in_the_tips_only():
    """Forked nodes hold another tip of the same height, now and after more blocks."""
    ledger = grow(new_ledger(), 5)
    ledger.fork([1, 4])
    carry = wanted_emission(ledger.latest_tick.inputs) - ledger.latest_tick.emission
    ledger.append(lawful_flows(6, carry=carry)[0])
    (main, other), tip_of = ledger.tips()
    assert main == ledger.tip
    assert other.height == main.height == 6
    assert other.hash != main.hash
    assert tip_of.tolist() == [0, 1, 0, 0, 1, 0]
    assert findings(all_blocks(ledger)) == []
    with pytest.raises(InvalidRequestError, match="no block yet"):
        new_ledger().fork([1])
