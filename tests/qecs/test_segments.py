"""The import of earlier releases' files: complete, or refused with the old files unchanged."""

import fcntl
import shutil
import struct
from contextlib import closing
from pathlib import Path
from zlib import crc32

import pytest

from qecs.block import verified
from qecs.chain import Ledger, holds_chain, read_segments
from qecs.errors import LedgerCorruptError, LedgerWriteError
from testbed.repository import DATA

# Five ticks with a transaction after each, at most two tick bodies in a segment: an archive and two segments.
SAMPLE = {path.name: path.read_bytes() for path in sorted((DATA / "ledger").iterdir())}
ARCHIVE, OLDER, LATEST = SAMPLE
TIP = "3c92114ca657acda4bf13ab28798739359ddb88c62f68fbe5fe9b66352b531de"
HEAD = struct.Struct("<QII")


def stored(directory, **changed):
    """Fill `directory` with the sample, some files changed."""
    directory.mkdir(exist_ok=True)
    for name, content in {**SAMPLE, **changed}.items():
        (directory / name).write_bytes(content)


def payloads(content):
    """The payload of each record."""
    payloads_ = []
    while content:
        length, _, _ = HEAD.unpack_from(content)
        payloads_.append(content[HEAD.size : HEAD.size + length])
        content = content[HEAD.size + length :]
    return payloads_


def recorded(payload):
    """A record with valid checksums."""
    prefix = struct.pack("<QI", len(payload), crc32(payload))
    return prefix + struct.pack("<I", crc32(prefix)) + payload


def test_a_chain_of_an_earlier_release_is_imported(tmp_path, audit):
    """Every block, balance and transaction is imported; the chain continues in the database, without the old files."""
    stored(tmp_path)
    assert holds_chain(tmp_path)
    for _ in range(2):
        with closing(Ledger.recover(tmp_path)) as ledger:
            assert (ledger.height, ledger.tip.hash, ledger.last_tick) == (10, TIP, 5)
            assert [entry.id for _, entry in ledger.entries()] == [f"tx-{tick}" for tick in range(1, 6)]
            assert ledger.balances().tolist() == [490965, 511940, 499975, 495970]
            assert ledger.guest_balances() == {"guest": 995}
            assert audit(ledger.blocks(0, 11)) == []
        assert not list(tmp_path.glob("*.log"))


def test_a_torn_last_record_is_cut(tmp_path):
    """An incomplete last record disappears, wherever it ends."""
    last = len(recorded(payloads(SAMPLE[LATEST])[-1]))
    for missing in range(1, last + 1, 23):
        stored(tmp_path / str(missing), **{LATEST: SAMPLE[LATEST][:-missing]})
        with closing(Ledger.recover(tmp_path / str(missing))) as ledger:
            assert (ledger.height, ledger.last_tick) == (9, 5)


@pytest.mark.parametrize("name", SAMPLE)
def test_damage_anywhere_is_refused(tmp_path, name):
    """A flipped byte anywhere is corruption, never a torn tail."""
    stored(tmp_path)
    for position in range(0, len(SAMPLE[name]), 7):
        damaged = bytearray(SAMPLE[name])
        damaged[position] ^= 0x10
        (tmp_path / name).write_bytes(damaged)
        with pytest.raises(LedgerCorruptError, match="height"):
            list(verified(read_segments(tmp_path)[-1]))


@pytest.mark.parametrize("name", [ARCHIVE, OLDER])
def test_only_the_last_file_may_end_early(tmp_path, name):
    """A record that is missing elsewhere than at the end is damage."""
    stored(tmp_path, **{name: SAMPLE[name][:-1]})
    with pytest.raises(LedgerCorruptError, match=r"height \d: .* starts at height"):
        Ledger.recover(tmp_path)


def test_an_interrupted_move_to_the_archive_is_undone(tmp_path):
    """Blocks that a crash left both in the archive and in their segment, even incomplete, are imported once."""
    archived = b"".join(map(recorded, payloads(SAMPLE[OLDER])[1:]))
    for size in range(0, len(archived), 101):
        stored(tmp_path / str(size), **{ARCHIVE: SAMPLE[ARCHIVE] + archived[:size]})
        with closing(Ledger.recover(tmp_path / str(size))) as ledger:
            assert ledger.tip.hash == TIP


@pytest.mark.parametrize(
    ("name", "old", "new", "message"),
    [
        (LATEST, b'"amount":200,', b'"amount":300,', "does not have the Merkle root"),
        (LATEST, b'"burn":40,', b'"burn":41,', "does not have the recorded hash"),
        (ARCHIVE, b'"kind":"commit"', b'"kind":"commut"', "not a block header"),
        (OLDER, b'"version":1', b'"version":2', "record of version 1"),
        (OLDER, b'"first_height":5', b'"first_height":4', "states height 5, expected 4"),
    ],
)
def test_a_forged_record_is_refused(tmp_path, name, old, new, message):
    """Contents that were changed together with their checksums still do not verify."""
    assert old in SAMPLE[name]
    stored(tmp_path, **{name: b"".join(recorded(part.replace(old, new)) for part in payloads(SAMPLE[name]))})
    with pytest.raises(LedgerCorruptError, match=message):
        Ledger.recover(tmp_path)
    assert {path.name for path in tmp_path.glob("*.log")} == set(SAMPLE)
    assert not (tmp_path / "ledger.db").exists()


@pytest.mark.parametrize("moment", ["replace", "unlink"])
def test_an_interrupted_import_is_repeated(tmp_path, monkeypatch, moment):
    """A crash before or after the database is complete loses nothing."""

    class CrashError(BaseException):
        pass

    def crash(path, *_args, **_options):
        if path.name != "ledger.new" or moment == "replace":
            raise CrashError

    stored(tmp_path / "live")
    monkeypatch.setattr(Path, moment, crash)
    with pytest.raises(CrashError):
        Ledger.recover(tmp_path / "live")
    monkeypatch.undo()
    shutil.copytree(tmp_path / "live", tmp_path / "after")
    with closing(Ledger.recover(tmp_path / "after")) as ledger:
        assert ledger.tip.hash == TIP
    assert not list((tmp_path / "after").glob("*.log"))


def test_a_chain_that_an_earlier_release_has_open_is_not_touched(tmp_path):
    """While the old process runs, the new one gets a message to wait."""
    stored(tmp_path)
    with (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(LedgerWriteError, match="locked by another process"):
            Ledger.recover(tmp_path)
    assert not (tmp_path / "ledger.db").exists()
