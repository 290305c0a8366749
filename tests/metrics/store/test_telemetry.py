"""The writer of telemetry: every point is counted; on a disk that fills up it leaves a reserve for the journal."""

import math
import threading
from pathlib import Path

import pytest

from metrics.errors import NotPermittedError, StoreFailedError
from metrics.store.frame_stream import Frame, Telemetry
from metrics.store.rollups import Point, WriteResult
from metrics.store.sqlite import BYTES_A_MIB, DiskSpace, SqliteStore
from metrics.store.writer import StoreWriter
from state.journal.journal import Journal
from state.machine.event import Event, EventKind


def frame(tick, points=2):
    return Frame(tick, float(tick), "GOVERNING", {f"kpi.{i}": float(tick) for i in range(points)})


class MemoryStore:
    """A store that can be made to fail, and rejects values that are not finite."""

    def __init__(self):
        self.points: list[Point] = []
        self.error = None
        self.writes = 0

    def write(self, points):
        self.writes += 1
        if self.error is not None:
            raise self.error
        valid = [point for point in points if math.isfinite(point.value)]
        self.points += valid
        return WriteResult(len(valid), len(points) - len(valid))


def test_the_accounts_balance_at_every_instant():
    """While one thread publishes and another writes, every point is accounted for."""
    telemetry, store = Telemetry(), MemoryStore()
    writer = StoreWriter(telemetry, store, capacity=5)
    over = threading.Event()

    def write():
        while not over.is_set():
            writer.flush()

    thread = threading.Thread(target=write)
    thread.start()
    for tick in range(2000):
        telemetry.publish(frame(tick))
        assert writer.accounts().balanced
    over.set()
    thread.join()
    assert writer.accounts().written == len(store.points)


def test_writer_writes_batches_when_due():
    """Frames go to the store in batches, at plant time in nanoseconds."""
    telemetry, store = Telemetry(), MemoryStore()
    writer = StoreWriter(telemetry, store, batch_frames=3)
    for tick in range(7):
        telemetry.publish(frame(tick, points=1))
        writer.flush_when_due()
    assert store.writes == 2
    assert store.points[1] == Point("kpi.0", 1_000_000_000, 1.0)
    assert writer.accounts().buffered == 1
    writer.close()
    assert writer.accounts().written == 7


def test_writer_counts_what_the_store_rejects():
    """A point that is not finite is rejected and counted, the others of its frame are written."""
    telemetry, store = Telemetry(), MemoryStore()
    writer = StoreWriter(telemetry, store)
    telemetry.publish(Frame(1, 1.0, "IDLE", {"a": math.nan, "b": 1.0}))
    writer.flush()
    accounts = writer.accounts()
    assert (accounts.produced, accounts.written, accounts.rejected) == (2, 1, 1)
    assert accounts.balanced


@pytest.mark.parametrize("error", [StoreFailedError("disk full"), NotPermittedError("read-only")])
def test_a_failing_store_loses_no_count_and_recovers(error):
    """While the store fails points wait, and the oldest above the capacity are dropped; the rest is written later."""
    telemetry, store = Telemetry(), MemoryStore()
    writer = StoreWriter(telemetry, store, capacity=5, batch_frames=1)
    store.error = error
    for tick in range(8):
        telemetry.publish(frame(tick))
        writer.flush_when_due()
        assert writer.accounts().balanced
    assert writer.failure is error
    assert writer.accounts().dropped == 6
    with pytest.raises(type(error)):
        writer.flush(must_succeed=True)
    assert writer.accounts().buffered == 10
    store.error = None
    writer.flush()
    assert writer.failure is None
    assert [point.at_ns for point in store.points[::2]] == [tick * 1_000_000_000 for tick in range(3, 8)]
    assert writer.accounts().balanced


def test_a_failing_store_is_tried_less_and_less_often():
    """After each failure the next try waits for twice as many batches, so that it costs the loop little."""
    telemetry, store = Telemetry(), MemoryStore()
    store.error = StoreFailedError("locked")
    writer = StoreWriter(telemetry, store, batch_frames=1, capacity=1000)
    for tick in range(64):
        telemetry.publish(frame(tick))
        writer.flush_when_due()
    assert store.writes == 6


@pytest.mark.parametrize("error", [StoreFailedError("disk full"), ZeroDivisionError("a bug")])
def test_closing_on_a_failing_store_says_so_and_keeps_the_count(error):
    """Close reports what could not be written, even because of a bug, and it still counts as buffered."""
    telemetry, store = Telemetry(), MemoryStore()
    writer = StoreWriter(telemetry, store)
    telemetry.publish(frame(1))
    store.error = error
    with pytest.raises(type(error), match=str(error)):
        writer.close()
    assert (writer.accounts().buffered, writer.accounts().balanced) == (2, True)


class Disk(DiskSpace):
    """A disk with `free_mib` left, of which 100 MiB are not for telemetry."""

    free_bytes = None

    def __init__(self, free_mib=1000):
        super().__init__(Path("/data"), 100 * BYTES_A_MIB)
        self.becomes(free_mib)

    def becomes(self, free_mib):
        self.free_bytes = free_mib * BYTES_A_MIB


def fill(journal):
    """Append until it fails."""
    event = Event(EventKind.RUN_STARTED, 0.0, {"epoch": 1, "text": "x" * 400})
    for _ in range(1000):
        journal.append([event] * 20, epoch=1, wall_time="2030-01-01T00:00:00Z")


def test_free_space_is_that_of_the_file_system(tmp_path):
    """A directory has its free space; for a missing one it is unknown, which is not an error."""
    assert DiskSpace(tmp_path, 0).free_bytes > 0
    assert DiskSpace(tmp_path / "none", 10**18).free_bytes is None
    assert DiskSpace(tmp_path / "none", 10**18).problem is None
    assert "is nearly full" in DiskSpace(tmp_path, 10**18).problem


def test_telemetry_waits_while_the_disk_is_nearly_full(tmp_path):
    """Points stay buffered and counted, and are written once there is space again."""
    telemetry, disk, store = Telemetry(), Disk(), SqliteStore(tmp_path / "telemetry.db")
    writer = StoreWriter(telemetry, store, space=disk)
    disk.becomes(99)
    telemetry.publish(Frame(1, 1.0, "IDLE", {"a": 1.0}))
    writer.flush()
    assert (writer.accounts().written, writer.accounts().buffered) == (0, 1)
    assert "99 MiB are free" in str(writer.failure)
    disk.becomes(100)
    writer.flush()
    assert (writer.accounts().written, writer.accounts().buffered, writer.failure) == (1, 0, None)
    store.close()


def test_a_stop_on_a_full_disk_is_no_failure(tmp_path, caplog):
    """What is left of telemetry is given up, and the log says how much."""
    telemetry, disk, store = Telemetry(), Disk(free_mib=1), SqliteStore(tmp_path / "telemetry.db")
    writer = StoreWriter(telemetry, store, space=disk)
    telemetry.publish(Frame(1, 1.0, "IDLE", {"a": 1.0, "b": 1.0}))
    writer.close()
    assert store.series() == ()
    assert "the last 2 points of telemetry are not stored" in caplog.text
    store.close()


def test_the_journal_has_a_reserve_that_nobody_can_take(tmp_path):
    """Thousands of events are stored in a file that may not grow any more; without a reserve not even a few."""
    stored = []
    for reserved in (False, True):
        journal = Journal(tmp_path / f"{reserved}.db")
        if reserved:
            journal.reserve()
        (pages,) = journal._connection.execute("PRAGMA page_count").fetchone()
        journal._connection.execute(f"PRAGMA max_page_count = {pages}").fetchone()  # as a full disk has it
        with pytest.raises(StoreFailedError, match="full"):
            fill(journal)
        stored.append(journal.tip.seq)
        assert sum(1 for _ in journal.entries()) == journal.tip.seq
        journal.close()
    assert stored[0] < 100
    assert stored[1] > 1_000


def test_a_reserve_that_is_used_up_is_filled_up(tmp_path):
    """What is left of an interrupted attempt is taken away; a reserve that is there is left alone."""
    journal = Journal(tmp_path / "journal.db")
    journal._connection.execute("CREATE TABLE reserve (filler BLOB)")
    sizes = []
    for size in (100_000, 1_000_000, 1_000_000):
        journal.reserve(size)
        (free,) = journal._connection.execute("PRAGMA freelist_count").fetchone()
        sizes.append(free * 4096)
    assert sizes[0] >= 100_000 / 2
    assert sizes[1] == sizes[2] >= 1_000_000 * 0.9
    journal.close()
