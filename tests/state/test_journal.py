"""The journal: append-only, gapless, hash-chained, and able to detect damage."""

import ctypes
import json
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing

import pytest
from governor_stage import governing

from metrics.errors import BadDataError, InvariantBreachError, NotPermittedError, StoreFailedError
from state import action as cmd
from state.action import ExemptionKind
from state.governor_inputs import InvariantBroken, ProbeIntended, ProposalWritten, SnapshotDue
from state.journal.journal import GENESIS, Journal, Tip, chained, recover, restored
from state.journal.records import DurableState, NodeRecord
from state.journal.replay import apply, replay
from state.machine.event import Event, EventKind as E, Phase
from state.machine.state_machine import PhaseMachine
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy
from testbed.simulated.loop_stage import reread

WALL = "2025-01-01T00:00:00Z"


def events(count, start=0):
    return [Event(E.GRAVITY_WELL_GONE, float(n), {"subject": f"n{n}"}) for n in range(start, start + count)]


def append(journal, count=1, *, epoch=1, start=0):
    return journal.append(events(count, start), epoch=epoch, wall_time=WALL)


@pytest.fixture
def path(tmp_path):
    """A closed journal of five events."""
    with closing(Journal(tmp_path / "journal.db")) as journal:
        append(journal, 3)
        append(journal, 2, epoch=2, start=3)
    return tmp_path / "journal.db"


@pytest.fixture
def journal(tmp_path):
    """An empty journal."""
    with closing(Journal(tmp_path / "empty.db")) as journal:
        yield journal


def edit(path, *statements):
    """Modify a closed journal with plain SQL; a statement may be a pair with its values."""
    with closing(sqlite3.connect(path)) as database, database:
        for statement in statements:
            database.execute(*([statement] if isinstance(statement, str) else statement))


def read(path):
    with closing(Journal(path, read_only=True)) as journal:
        return list(journal.entries())


# --- content


def test_entries_are_read_as_written(path):
    """The hash of each entry is SHA-256 over previous hash, sequence, epoch and canonical bytes."""
    entries, previous = read(path), GENESIS
    assert [(entry.seq, entry.epoch) for entry in entries] == [(1, 1), (2, 1), (3, 1), (4, 2), (5, 2)]
    assert [entry.event for entry in entries] == events(5)
    for entry in entries:
        assert entry.hash == chained(previous, entry.seq, entry.epoch, entry.event.canonical())
        previous = entry.hash
    assert chained(GENESIS, 1, 1, b"{}") == "a12a7753a550b195bc8da9d2b990404031eae7e00554c838cbe29c7b2c2db951"
    line = entries[0].line()  # canonical JSON without wall time
    assert line == (
        '{"at_s":0.0,"data":{"subject":"n0"},"epoch":1,'
        f'"hash":"{entries[0].hash}","kind":"GRAVITY_WELL_GONE","seq":1}}'
    )
    assert json.loads(line)["seq"] == 1


def test_wall_time_is_not_hashed(tmp_path):
    """Equal runs give equal chains at any time."""
    tips = []
    for wall in (WALL, "2031-12-31T23:59:59Z"):
        with closing(Journal(tmp_path / wall[:4] / "journal.db")) as journal:
            journal.append(events(4), epoch=1, wall_time=wall)
            tips.append(journal.tip)
    assert tips[0] == tips[1]


def test_a_reopened_journal_continues_its_chain(path):
    """There is no gap; notes are not part of the chain."""
    with closing(Journal(path)) as journal:
        tip = journal.tip
        assert (tip.seq, tip.hash) == (5, read(path)[-1].hash)
        assert journal.noted("cleared") is None
        journal.note("cleared", "no")
        journal.note("cleared", "yes")
        assert (journal.noted("cleared"), journal.tip) == ("yes", tip)
        (entry,) = append(journal, epoch=2, start=5)
    assert (entry.seq, entry.hash) == (6, chained(tip.hash, 6, 2, entry.event.canonical()))
    assert len(read(path)) == 6


def test_an_empty_append_writes_nothing(journal):
    """Nor does a batch with NaN; another thread may append then."""
    assert journal.append([], epoch=1, wall_time=WALL) == []
    batch = [*events(1), Event(E.STORM_DETECTED, 1.0, {"fraction": float("nan")})]
    with pytest.raises(ValueError, match="not JSON compliant"):
        journal.append(batch, epoch=1, wall_time=WALL)
    assert (journal.tip, list(journal.entries())) == (Tip(0, GENESIS), [])
    thread = threading.Thread(target=append, args=(journal, 3))
    thread.start()
    thread.join()
    assert journal.tip.seq == 3


@pytest.mark.parametrize("name", ["with space", "q?mode=ro", "h#ash", "p%20ercent", "ümläut", "a&b=c;d"])
def test_paths_may_contain_special_characters(tmp_path, name):
    """Characters with a meaning in URIs are escaped."""
    with closing(Journal(tmp_path / name / "journal.db")) as journal:
        append(journal)
    assert [str(file.relative_to(tmp_path)) for file in tmp_path.rglob("*")] == [name, f"{name}/journal.db"]
    assert len(read(tmp_path / name / "journal.db")) == 1


# --- what it refuses


def test_epochs_never_decrease(path):
    """An append with an earlier epoch is refused, also after a restart."""
    with closing(Journal(path)) as journal:
        with pytest.raises(InvariantBreachError, match="epoch 1 after epoch 2"):
            append(journal, epoch=1)
        assert journal.tip.seq == 5
        append(journal, epoch=3)
        with pytest.raises(InvariantBreachError, match="epoch 2 after epoch 3"):
            append(journal, epoch=2)


def test_two_writers_cannot_both_have_a_sequence_number(path):
    """The second append with the same number fails, and the chain stays intact."""
    with closing(Journal(path)) as first, closing(Journal(path)) as second:
        append(first, epoch=2)
        with pytest.raises(StoreFailedError, match="UNIQUE constraint failed"):
            append(second, epoch=2)
        assert (first.failures, second.failures) == (0, 1)
    assert len(read(path)) == 6


SWAP = (
    "UPDATE journal SET seq = 100 WHERE seq = 2",
    "UPDATE journal SET seq = 2 WHERE seq = 3",
    "UPDATE journal SET seq = 3 WHERE seq = 100",
)


@pytest.mark.parametrize(
    ("statements", "seq", "problem"),
    [
        (["UPDATE journal SET body = replace(body, 'n1', 'n7') WHERE seq = 2"], 2, "has been altered"),
        (["UPDATE journal SET body = x'00' WHERE seq = 4"], 4, "has been altered"),
        (["UPDATE journal SET epoch = 7 WHERE seq = 3"], 3, "has been altered"),
        (["UPDATE journal SET epoch = 'x' WHERE seq = 5"], 5, "has been altered"),
        (["UPDATE journal SET hash = 'abc' WHERE seq = 1"], 1, "has been altered"),
        (["DELETE FROM journal WHERE seq = 1"], 1, "is missing; the next event is 2"),
        (["DELETE FROM journal WHERE seq IN (2, 3)"], 2, "is missing; the next event is 4"),
        (SWAP, 2, "does not continue the hash chain"),
        (["UPDATE journal SET previous = hash WHERE seq = 4"], 4, "does not continue the hash chain"),
    ],
)
def test_an_edited_entry_is_reported(path, statements, seq, problem):
    """The error names the first altered event and the problem; the entries before it can still be read."""
    edit(path, *statements)
    with closing(Journal(path, read_only=True)) as journal:
        entries = journal.entries()
        assert [next(entries).seq for _ in range(seq - 1)] == list(range(1, seq))
        with pytest.raises(BadDataError, match=f"event {seq} {problem}"):
            next(entries)


EVENT = events(1)[0].canonical()
UNREADABLE = "event 5 cannot be read by this version of IACE"


@pytest.mark.parametrize(
    ("body", "epoch", "message"),
    [
        (EVENT, 1, "event 5 carries epoch 1 after epoch 2"),
        (b"no json", 2, UNREADABLE),
        (b"[]", 2, UNREADABLE),
        (b'{"kind":"PIZZA_ORDERED","at_s":1.0,"data":{}}', 2, UNREADABLE),
        (b'{"kind":"RUN_ENDED"}', 2, UNREADABLE),
        (b"\xff", 2, UNREADABLE),
    ],
)
def test_validly_chained_entries_are_checked(path, body, epoch, message):
    """A decreasing epoch, an unknown kind and invalid data are reported."""
    forged = chained(read(path)[3].hash, 5, epoch, body)
    edit(path, ("UPDATE journal SET body = ?, epoch = ?, hash = ? WHERE seq = 5", (body, epoch, forged)))
    with pytest.raises(BadDataError, match=message):
        read(path)


@pytest.mark.parametrize("version", ["10", "99", "x", "-1", ""])
def test_a_newer_or_garbled_schema_is_refused(path, version):
    """The file is not changed."""
    edit(path, ("UPDATE meta SET value = ? WHERE name = 'schema_version'", (version,)))
    content_before = path.read_bytes()
    for read_only in (False, True):
        with pytest.raises(BadDataError, match=f"expected journal schema 9, got {version}: use a newer IACE"):
            Journal(path, read_only=read_only)
    assert path.read_bytes() == content_before


@pytest.mark.parametrize("size", [0, 50, 100, 1000, 4096, 5000, 8192])
def test_a_truncated_file_is_refused(path, size):
    """A truncated file raises an error, wherever it was cut."""
    path.write_bytes(path.read_bytes()[:size])
    with pytest.raises(BadDataError, match="restore it from a backup"):
        read(path)


def test_other_files_are_refused(tmp_path):
    """They are not changed, and a missing one is not created."""
    diary = tmp_path / "diary"
    diary.write_text("dear diary\n" * 500)
    for read_only in (False, True):
        with pytest.raises(BadDataError, match="file is not a database"):
            Journal(diary, read_only=read_only)
    assert diary.read_text() == "dear diary\n" * 500
    edit(tmp_path / "other.db", "CREATE TABLE pets (name TEXT)")
    with pytest.raises(BadDataError, match="no such table"):
        Journal(tmp_path / "other.db", read_only=True)
    with pytest.raises(BadDataError, match="--run"):
        Journal(tmp_path / "journal.db", read_only=True)
    assert not (tmp_path / "journal.db").exists()
    with pytest.raises(NotPermittedError, match="unable to open"):
        Journal(tmp_path)
    with pytest.raises(StoreFailedError, match="Not a directory"):
        Journal(diary / "runs" / "journal.db")


def overrule_permissions(*, allowed):
    """Drop or regain root's right to ignore file permissions."""
    libc = ctypes.CDLL(None, use_errno=True)
    header = (ctypes.c_uint32 * 2)(0x20080522, 0)  # version 3 of the interface, this thread
    sets = (ctypes.c_uint32 * 6)()  # effective, permitted and inheritable, lower and upper half
    assert libc.capget(header, sets) == 0
    bits = 0b110  # CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH
    sets[0] = sets[0] | (bits & sets[1]) if allowed else sets[0] & ~bits
    assert libc.capset(header, sets) == 0


@pytest.fixture
def unprivileged(path):
    """The journal of five events, read-only in a read-only directory, also where the suite runs as root."""
    path.chmod(0o444)
    path.parent.chmod(0o555)
    overrule_permissions(allowed=False)
    yield
    overrule_permissions(allowed=True)
    path.parent.chmod(0o755)


@pytest.mark.usefixtures("unprivileged")
def test_a_journal_on_read_only_media_can_only_be_read(path):
    """Verifying it works, and writing raises an error that says what to do."""
    assert len(read(path)) == 5
    with pytest.raises(NotPermittedError, match="readonly database"):
        Journal(path)
    with pytest.raises(NotPermittedError, match="Permission denied: give write permission"):
        Journal(path.parent / "new" / "journal.db")


def test_a_read_only_journal_refuses_to_append(path):
    """Nothing is lost."""
    with closing(Journal(path, read_only=True)) as journal:
        with pytest.raises(NotPermittedError, match="readonly"):
            append(journal, epoch=2)
        assert len(list(journal.entries())) == 5


# --- a full disk, in a separate process; test_crash_journal.py has kills and power cuts

FILL = """
import resource, signal, sys
from pathlib import Path
from metrics.errors import StoreFailedError
from state.machine.event import Event, EventKind
from state.journal.journal import Journal
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
journal = Journal(Path(sys.argv[1]))
resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, resource.RLIM_INFINITY))
acknowledged = 0
try:
    while True:
        batch = [Event(EventKind.GRAVITY_WELL_GONE, 0.0, {"subject": "n" * 3000})] * 2
        acknowledged = journal.append(batch, epoch=1, wall_time="x")[-1].seq
except StoreFailedError as error:
    print(acknowledged, journal.tip.seq, str(error))
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
print(journal.append(batch, epoch=1, wall_time="x")[-1].seq)
journal.close()
"""


@pytest.mark.process
def test_a_full_disk_loses_no_acknowledged_event(tmp_path):
    """The failed append leaves no trace, and the chain continues once there is space."""
    command = [sys.executable, "-c", FILL, str(tmp_path / "journal.db")]
    process = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120)
    first, second = process.stdout.splitlines()
    acknowledged, tip, message = first.split(maxsplit=2)
    assert int(acknowledged) == int(tip) > 10
    assert "free some space" in message
    assert int(second) == int(acknowledged) + 2 == len(read(tmp_path / "journal.db"))


# --- recovery

POLICY = IsolationPolicy(probation_ticks=5, backoff_base_s=10.0, ttl_s=60.0)


def eventful():
    """A stage whose durable state has every kind of record."""
    stage = governing(50, 7, policy=POLICY, healing=ClusterPolicy(holdoff_s=0.0), daemon=True)
    stage.make_bad("n8", gravity=2.0)
    stage.make_bad("n20", gravity=2.2)
    stage.tick(8)
    stage.submit(SnapshotDue())
    stage.make_good("n20")
    stage.command(cmd.Exempt("n3", ExemptionKind.VETO, 5000.0), key="k2")
    stage.command(cmd.Isolate("n30", 500.0), key="k1")
    stage.command(cmd.Resume(), key="a0")
    stage.submit(ProposalWritten("p-1", "00" * 32))
    stage.tick(60)
    stage.submit(SnapshotDue())
    stage.unhealthy, stage.kpis["action_cost"] = ("action_cost",), 0.08
    stage.until(E.TRIAL_APPLIED)
    stage.submit(SnapshotDue())
    stage.command(cmd.Pause(600.0), by="bob")
    stage.submit(SnapshotDue())
    stage.answering = False
    stage.submit(InvariantBroken("budgets_hold", "3 of 5 out"))
    stage.tick(2)
    stage.submit(ProbeIntended("overdraft", {"clear": "x"}))
    stage.submit(SnapshotDue())
    stage.tick(2)
    return stage


@pytest.fixture(scope="module")
def stage():
    """The eventful stage, for tests that do not change it."""
    return eventful()


def written(path, events):
    """An open journal with these events."""
    journal = Journal(path)
    journal.append(events, epoch=1, wall_time=WALL)
    return closing(journal)


def snapshots_of(stage):
    """Sequences of the stage's snapshots."""
    return [seq for seq, event in enumerate(stage.events, start=1) if event.kind is E.SNAPSHOT]


def assert_refused(path, message):
    """Check that the journal cannot be replayed, and that the message has the reason."""
    with closing(Journal(path)) as journal, pytest.raises(BadDataError, match=message):
        recover(journal, daemon=True)


def test_a_replay_gives_the_live_state_its_time_and_its_snapshots(journal, stage):
    """The whole journal is replayed, each snapshot checked on the way; an empty one gives the initial state."""
    recovered = recover(journal, daemon=True)
    assert (recovered.state.phase, recovered.at_s, recovered.snapshots) == (Phase.IDLE, None, ())
    assert recovered.state.machine.daemon
    journal.append(stage.events, epoch=1, wall_time=WALL)
    recovered = recover(journal, daemon=True)
    assert recovered.state.snapshot() == stage.governor.snapshot()
    assert (recovered.at_s, list(recovered.snapshots)) == (stage.events[-1].at_s, snapshots_of(stage))
    assert len(recovered.snapshots) == 5


def test_a_replay_from_any_snapshot_ends_in_the_same_bytes(tmp_path, stage):
    """The events before a snapshot are not needed, and the first remaining event never moves back."""
    path, snapshots, forgotten = tmp_path / "journal.db", snapshots_of(stage), 0
    with written(path, stage.events):
        pass
    for seq in snapshots:
        with closing(Journal(path)) as journal:
            tip = journal.tip
            assert journal.forget_before(seq) == seq - 1 - forgotten
            assert [journal.forget_before(earlier) for earlier in snapshots if earlier <= seq][-1] == 0
            assert recover(journal, daemon=True).state.snapshot() == stage.governor.snapshot()
        with closing(Journal(path)) as journal:
            assert (journal.tip, next(journal.entries()).seq) == (tip, seq)
        forgotten = seq - 1
    with closing(Journal(path)) as journal:
        journal.append([reread(Event(E.PLANT_LOST, 999.0, {"reason": "silence"}))], epoch=2, wall_time=WALL)
        assert journal.tip.seq == tip.seq + 1


@pytest.mark.parametrize("offset", [-1, 1, 10_000])
def test_events_are_deleted_only_before_a_snapshot(tmp_path, stage, offset):
    """Otherwise the rest could not be replayed."""
    with written(tmp_path / "journal.db", stage.events) as journal:
        with pytest.raises(BadDataError, match="is not a snapshot, so the events before it are still needed"):
            journal.forget_before(snapshots_of(stage)[0] + offset)
        assert recover(journal, daemon=True).state.snapshot() == stage.governor.snapshot()


def test_a_journal_that_begins_in_the_middle_needs_a_snapshot(tmp_path, stage):
    """Missing events are named, also if the base was changed manually."""
    path = tmp_path / "journal.db"
    with written(path, stage.events) as journal:
        hashes = [entry.hash for entry in journal.entries()]
    edit(path, "DELETE FROM journal WHERE seq < 4")
    assert_refused(path, "event 1 is missing; the next event is 4")
    with closing(Journal(path)) as journal:
        journal.note("base", f"3:{hashes[2]}")
        assert next(journal.entries()).hash == hashes[3]
    assert_refused(path, "event 4: expected a snapshot, because the events before it were dropped")


def test_a_changed_snapshot_is_detected(tmp_path, stage):
    """A changed byte breaks the chain; in a forged chain, the snapshot contradicts the events before it."""
    seq = snapshots_of(stage)[1]
    with written(tmp_path / "journal.db", stage.events) as journal:
        body = next(journal.entries(seq)).event.canonical()
    changed = body.replace(b'"offences":1', b'"offences":0')
    assert changed != body
    edit(tmp_path / "journal.db", ("UPDATE journal SET body = ? WHERE seq = ?", (changed, seq)))
    assert_refused(tmp_path / "journal.db", f"event {seq} has been altered")
    forged = [reread(event) for event in stage.events]
    forged[seq - 1].data["state"]["nodes"]["n8"]["offences"] = 0
    with written(tmp_path / "forged.db", forged):
        pass
    assert_refused(tmp_path / "forged.db", f"event {seq}: the snapshot does not match the events before it")
    # Events may give another state in this version than in an older one, whose snapshots are accepted.
    del forged[seq - 1].data["version"]
    with written(tmp_path / "older.db", forged[:seq]) as journal:
        assert recover(journal, daemon=True).state.nodes["n8"].offences == 0


@pytest.mark.parametrize(
    "changes",
    [
        {"phase": "NOWHERE"},
        {"nodes": {"n8": {"status": "odd"}}},
        {"trial": {"number": 1}},
        {"extra": 1},
        {"wells": 5},
        None,
    ],
)
def test_a_snapshot_that_cannot_be_restored_is_refused(stage, changes):
    """Unknown fields, invalid values and missing fields raise an error."""
    plain = {} if changes is None else stage.state.as_plain() | changes
    with pytest.raises(BadDataError, match="a snapshot in the journal cannot be read"):
        restored(plain, daemon=True)


def test_a_restored_governor_decides_like_a_replayed_one(tmp_path):
    """A snapshot restores types, not only bytes."""
    endings = []
    for forget in (False, True):
        stage = eventful()
        first = len(stage.events)
        with written(tmp_path / f"journal-{forget}.db", stage.events) as journal:
            if forget:
                journal.forget_before(snapshots_of(stage)[-1])
            stage.restart(lambda journal=journal: recover(journal, daemon=True).state)
        stage.answering = True
        stage.tick(300)
        endings.append((stage.governor.snapshot(), [event.canonical() for event in stage.events[first:]]))
    assert endings[0] == endings[1]


def test_snapshot_is_canonical_json():
    """Keys are sorted, numbers are finite, and equal states give equal bytes."""
    first, second = DurableState(PhaseMachine(daemon=False)), DurableState(PhaseMachine(daemon=False))
    first.wells.update({"n2", "n1"})
    second.wells.update({"n1", "n2"})
    assert first.snapshot() == second.snapshot()
    assert first.snapshot().startswith(b'{"actions":0,"alpha_s":null,"blocked":{},"came_from":"IDLE",')


@pytest.mark.parametrize(
    ("event", "message"),
    [
        (Event(E.PHASE_PASSED, 1.0, {}), "PHASE_PASSED is not allowed in IDLE"),
        (Event(E.ACTION_APPLIED, 1.0, {"key": "isolate-9"}), "'isolate-9'"),
        (Event(E.RENEWAL_VERIFIED, 1.0, {"key": "renew-9"}), "'renew-9'"),
        (Event(E.ISOLATION_EXPIRED, 1.0, {"node": "n9"}), "'n9'"),
        (Event(E.TRIAL_APPLIED, 1.0, {"trial": 1}), "an open trial"),
        (Event(E.PROBE_ENDED, 1.0, {"probe": "p"}), "'p'"),
        (Event(E.RUN_STARTED, 1.0, {}), "'epoch'"),
        (Event(E.PAUSE_REQUESTED, 1.0, {"by": "ada"}), "'reason'"),
    ],
)
def test_an_event_that_contradicts_the_state_is_refused(event, message):
    """A foreign or incomplete journal raises an error."""
    with pytest.raises(BadDataError, match=message):
        apply(DurableState(PhaseMachine(daemon=False)), event)


def test_canonical_bytes():
    """Sorted keys, no spaces, UTF-8, and no NaN or infinity."""
    event = Event(E.RUN_STARTED, 1.5, {"epoch": 1, "a": "é"})
    assert event.canonical() == '{"at_s":1.5,"data":{"a":"é","epoch":1},"kind":"RUN_STARTED"}'.encode()
    with pytest.raises(ValueError, match="expected a finite event time, got nan"):
        Event(E.RUN_STARTED, float("nan")).canonical()
    with pytest.raises(ValueError, match="not JSON compliant"):
        Event(E.RUN_STARTED, 1.0, {"gravity": float("inf")}).canonical()


def test_isolation_that_is_judged_twice_keeps_its_signal():
    """An isolation that helped at first, and whose errors moved later, still says by which signal the node was bad."""
    state = DurableState(PhaseMachine(daemon=False))
    judged = {"node": "s1", "cluster": "shop", "signal": "slow", "before": 0.1, "after": 0.1}
    later = {"helped": False, "others": ["s2"], "until_s": 900.0, "well_below": 0.05, "moved_to": "s2"}
    state.nodes["s1"] = NodeRecord(0.0, signals=["slow"])
    replay(state, [Event(E.ISOLATION_JUDGED, 20.0, {**judged, "helped": True})])
    replay(state, [Event(E.ISOLATION_JUDGED, 30.0, {**judged, **later})])
    assert {node: left.signals for node, left in state.spared.items()} == {"s1": ["slow"], "s2": ["slow"]}
