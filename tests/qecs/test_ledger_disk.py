"""The chain on disk: its state after crashes, and refused files."""

import json
import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from qecs import chain
from qecs.block import BlockKind, CommitEntry
from qecs.chain import Ledger, holds_chain
from qecs.errors import InvalidRequestError, LedgerCorruptError, LedgerWriteError, UnknownTargetError
from qecs.flows import EmissionInputs, TickFlows

NODES = 4
BOUNDS = np.array([0, 2, 4], dtype=np.int64)
ZEROS = np.zeros(NODES, dtype=np.int64)


def flows(tick):
    committed = np.array([tick, 0, 1, 2], dtype=np.int64)
    received = ZEROS.copy()
    received[tick % NODES] = 995 * int(committed.sum())
    # A gain of 0 prevents emission, which is not tested here.
    inputs = EmissionInputs(0.97, 0.94, 2_000_000, 0.0, 0.0)
    return TickFlows(tick, committed, 1000 * committed, received, ZEROS, 5 * committed, inputs)


def entry(number):
    return CommitEntry(
        id=f"tx-{number}",
        sender="node-0000",
        receiver="guest",
        amount=200,
        fee=2,
        burned=1,
        credited=199,
        sender_node=0,
        receiver_node=None,
        content="ab" * 32,
        coherence=None,
        tick_emission=0,
    )


def new_ledger(directory, **options):
    return Ledger.genesis(np.full(NODES, 500_000, dtype=np.int64), BOUNDS, directory=directory, **options)


def write_sample(directory, ticks=3, **options):
    """Write a chain of ticks with one transaction after each; return what it contains."""
    with closing(new_ledger(directory, **options)) as ledger:
        extend(ledger, range(1, ticks + 1))
        return contents(ledger)


def contents(ledger):
    """Everything that a ledger tells about its chain."""
    return {
        "tip": ledger.tip,
        "supply": ledger.supply,
        "last_tick": ledger.last_tick,
        "balances": ledger.balances().tolist(),
        "guests": ledger.guest_balances(),
        "blocks": [block.to_dict() for block in all_blocks(ledger)],
    }


def extend(ledger, ticks):
    for tick in ticks:
        ledger.append(flows(tick))
        ledger.append_commit(entry(tick))


def all_blocks(ledger):
    return ledger.blocks(0, ledger.height + 1)


def change(directory, *statement):
    """Change the stored chain behind the ledger's back."""
    with closing(sqlite3.connect(directory / "ledger.db")) as connection, connection:
        assert connection.execute(*statement).rowcount > 0


def test_a_closed_chain_comes_back_whole(tmp_path, audit):
    """Recovery gives the same latest block, supply, balances, guests and blocks, and the chain continues."""
    written = write_sample(tmp_path)
    ledger = Ledger.recover(tmp_path)
    assert contents(ledger) == written
    assert (ledger.last_tick, ledger.guest_balances()) == (3, {"guest": 597})
    assert audit(all_blocks(ledger)) == []
    extend(ledger, [4])
    ledger.close()
    with closing(Ledger.recover(tmp_path)) as recovered:
        assert recovered.height == 8


def test_a_chain_that_was_never_closed_comes_back(tmp_path):
    """What was appended is on disk without a close."""
    with closing(new_ledger(tmp_path / "live")) as ledger:
        extend(ledger, range(1, 4))
        shutil.copytree(tmp_path / "live", tmp_path / "copy")
        with closing(Ledger.recover(tmp_path / "copy")) as copy:
            assert copy.tip == ledger.tip


def test_damage_anywhere_is_refused_or_does_no_harm(tmp_path, monkeypatch):
    """A flipped byte anywhere in the database is corruption, or in a place that holds nothing."""
    monkeypatch.setattr(chain, "_TABLES", f"PRAGMA page_size = 512; {chain._TABLES}")
    written = write_sample(tmp_path, ticks=1, bodies_max=5)
    path = tmp_path / "ledger.db"
    content = path.read_bytes()
    refused = 0
    for position in range(0, len(content), 7):
        damaged = bytearray(content)
        damaged[position] ^= 0x10
        path.write_bytes(damaged)
        try:
            with closing(Ledger.recover(tmp_path)) as ledger:
                assert contents(ledger) == written
        except LedgerCorruptError, LedgerWriteError:
            refused += 1
    assert refused > len(content) / 7 / 4


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        (
            "UPDATE blocks SET body = CAST(replace(body, '200', '300') AS BLOB) WHERE height = 2",
            "height 2: .*the Merkle root",
        ),
        ("UPDATE blocks SET header = replace(header, 'burn\":25', 'burn\":26')", "not have the recorded hash"),
        ("UPDATE blocks SET header = replace(header, 'commit', 'commut')", "height 2: not a block header"),
        ("UPDATE blocks SET header = 'x' WHERE height = 3", "height 3: "),
        ("DELETE FROM blocks WHERE height = 3", "height 4: states height 4, expected 3"),
        ("DELETE FROM blocks", "height 0: "),
        ("DELETE FROM tick_bodies WHERE height = 1", "balances add up to"),
        ("UPDATE chain SET state = replace(state, '500000', '500001')", "balances are damaged"),
    ],
)
def test_a_forged_chain_is_refused(tmp_path, statement, message):
    """Contents that were changed by way of SQLite do not verify."""
    write_sample(tmp_path)
    change(tmp_path, statement)
    with pytest.raises(LedgerCorruptError, match=message):
        Ledger.recover(tmp_path)


@pytest.mark.parametrize(("name", "value", "message"), [("balances", [1] * NODES, "add up"), ("format", 3, "format 2")])
def test_a_forged_state_is_refused(tmp_path, name, value, message):
    """Balances that do not add up to the supply are refused, and so is the format of a later release."""
    write_sample(tmp_path, ticks=5, bodies_max=1)
    with closing(sqlite3.connect(tmp_path / "ledger.db")) as connection:
        state = json.loads(connection.execute("SELECT state FROM chain").fetchone()[0]) | {name: value}
    text = json.dumps(state)
    change(tmp_path, "UPDATE chain SET state = ?, checksum = ?", (text, chain.crc32(text.encode())))
    with pytest.raises(LedgerCorruptError, match=message):
        Ledger.recover(tmp_path)


def test_an_inflated_chain_is_refused(tmp_path):
    """A supply that jumped without emission is on record, hence recovery refuses it."""
    ledger = new_ledger(tmp_path)
    ledger.inflate(50)
    ledger.append(flows(1))
    ledger.close()
    with pytest.raises(LedgerCorruptError, match=r"height 1: supply .* off by 50"):
        Ledger.recover(tmp_path)


def test_a_directory_without_a_chain_is_said_to_be_one(tmp_path):
    """Recovering nothing is an unknown target, and starting over a chain is refused."""
    assert not holds_chain(tmp_path / "absent")
    with pytest.raises(UnknownTargetError, match="holds no ledger"):
        Ledger.recover(tmp_path)
    write_sample(tmp_path)
    assert holds_chain(tmp_path)
    with pytest.raises(InvalidRequestError, match="already holds a chain"):
        new_ledger(tmp_path)


def test_a_database_without_anything_is_refused(tmp_path):
    """An empty file is no chain."""
    write_sample(tmp_path)
    (tmp_path / "ledger.db").write_bytes(b"")
    with pytest.raises(LedgerCorruptError, match="no such table"):
        Ledger.recover(tmp_path)


def failing(*_args, **_options):
    raise OSError("No space left on device")


def test_a_crash_while_a_chain_is_created_leaves_none(tmp_path, monkeypatch):
    """A directory in which a first block was never completed can be used again."""
    monkeypatch.setattr(Path, "replace", failing)
    with pytest.raises(LedgerWriteError, match="No space left"):
        new_ledger(tmp_path)
    monkeypatch.undo()
    assert not holds_chain(tmp_path)
    write_sample(tmp_path)


def test_one_process_at_a_time(tmp_path):
    """A chain that is open cannot be opened again until it is closed, twice if one likes."""
    ledger = new_ledger(tmp_path)
    with pytest.raises(LedgerWriteError, match="locked by another process"):
        Ledger.recover(tmp_path)
    ledger.close()
    ledger.close()
    Ledger.recover(tmp_path).close()


def test_a_closed_ledger_takes_nothing_more(tmp_path):
    """Appending after close is refused and does not change the memory."""
    ledger = new_ledger(tmp_path)
    tip = ledger.tip
    ledger.close()
    with pytest.raises(LedgerWriteError, match="closed database"):
        ledger.append(flows(9))
    assert ledger.tip == tip


def test_an_unusable_directory_is_named(tmp_path):
    """A path that is no directory gives a write error, not a traceback of the operating system."""
    (tmp_path / "file").write_text("")
    with pytest.raises(LedgerWriteError, match="cannot use"):
        new_ledger(tmp_path / "file" / "ledger")


def test_a_full_disk_leaves_a_sound_chain(tmp_path):
    """A write that fails is undone: the block does not exist, and the next one is accepted."""
    with closing(new_ledger(tmp_path)) as ledger:
        extend(ledger, [1])
        tip, connection = ledger.tip, ledger._file._connection
        connection.execute("PRAGMA max_page_count = 1")
        with pytest.raises(LedgerWriteError, match="disk is full"):
            ledger.append_commit(replace(entry(2), id="x" * 10_000))
        assert ledger.tip == tip
        connection.execute("PRAGMA max_page_count = 100000")
        extend(ledger, [2])
    with closing(Ledger.recover(tmp_path)) as recovered:
        assert recovered.tip == ledger.tip


@pytest.mark.parametrize("ticks", range(1, 12))
def test_old_bodies_leave_the_disk_but_nothing_else(tmp_path, ticks):
    """With a limit on bodies recovery gives the same chain, balances and commits at any length."""
    limited = write_sample(tmp_path / "limited", ticks, bodies_max=3)
    full = write_sample(tmp_path / "full", ticks)
    with closing(Ledger.recover(tmp_path / "limited")) as ledger:
        assert contents(ledger) == limited
        held = [block.header.tick for block in all_blocks(ledger) if block.header.kind is BlockKind.TICK and block.body]
    assert limited | {"blocks": None} == full | {"blocks": None}
    assert held == list(range(ticks - len(held) + 1, ticks + 1))
    assert min(3, ticks) <= len(held) <= 6


def test_a_recovered_chain_with_a_limit_goes_on(tmp_path):
    """Recovering after every tick changes nothing about a chain with a limit on bodies."""
    write_sample(tmp_path / "stop-and-go", 1, bodies_max=2)
    for tick in range(2, 10):
        ledger = Ledger.recover(tmp_path / "stop-and-go")
        extend(ledger, [tick])
        ledger.close()
    through = write_sample(tmp_path / "through", 9, bodies_max=2)
    with closing(Ledger.recover(tmp_path / "stop-and-go")) as ledger:
        assert contents(ledger) == through
