"""The SQLite store: the common contract, upgrades, damage, roll-ups, and retention."""

import itertools
import math
import random
import sqlite3
import subprocess
import sys
import time
from contextlib import closing

import numpy as np
import pytest
import store_contract

from controller.config.rules import rule_problems
from controller.config.settings import Config, StoreSettings
from metrics.errors import StoreFailedError
from metrics.store import rollups
from metrics.store.frame_stream import Frame, Telemetry
from metrics.store.rollups import HOUR_NS, MINUTE_NS, NS_PER_S, Aggregate, Point, Retention, Sample, WriteResult
from metrics.store.sqlite import SqliteStore
from metrics.store.writer import StoreWriter
from testbed.real.real_servers import without_root_privileges

globals().update(store_contract.TESTS)


@pytest.fixture
def store(tmp_path):
    """An empty store, for the contract."""
    with closing(SqliteStore(tmp_path / "telemetry.sqlite")) as opened:
        yield opened


def test_a_write_counts_what_cannot_be_stored(store):
    """An empty batch is no error, and the store passes its check."""
    assert store.write([]) == WriteResult(0, 0)
    assert store.write([Point("a", 1, math.nan), Point("a", 2**63, 1.0), Point("a", 3, 1.0)]) == WriteResult(1, 2)
    store.check()


def test_a_closed_store_says_so(store):
    """After close, which may come twice, reading and writing are errors."""
    store.close()
    store.close()
    for use in (lambda: store.write([Point("a", 1, 1.0)]), lambda: store.latest("a"), store.check):
        with pytest.raises(StoreFailedError, match="is closed"):
            use()


def execute(directory, statements):
    """Change the file t.sqlite of a directory behind the store's back."""
    with closing(sqlite3.connect(directory / "t.sqlite")) as connection:
        connection.executescript(statements)


def test_sqlite_full_disk_writes_nothing_of_the_batch(tmp_path):
    """When space runs out the whole batch is undone, the error says what to do, and later writes work again."""
    with closing(SqliteStore(tmp_path / "t.sqlite")) as store:
        store.write([Point("a", 1, 1.0)])
        (pages,) = store._writer.execute("PRAGMA page_count").fetchone()
        store._writer.execute(f"PRAGMA max_page_count = {pages}")
        with pytest.raises(StoreFailedError, match=r"t\.sqlite: the disk is full: free space"):
            store.write([Point(f"new.{i % 50}", i, 1.0) for i in range(5000)])
        assert store.series() == ("a",)
        store._writer.execute("PRAGMA max_page_count = 100000")
        assert store.write([Point("new.1", 1, 2.0)]) == WriteResult(1, 0)
        assert store.latest("new.1") == Sample(1, 2.0)


def test_sqlite_read_only_directory_is_a_permission_problem(tmp_path):
    """A directory in which no file can be created is named."""
    tmp_path.chmod(0o500)
    program = (
        "import pathlib, sys; from metrics.store.sqlite import SqliteStore; SqliteStore(pathlib.Path(sys.argv[1]))"
    )
    try:
        process = subprocess.run(
            [sys.executable, "-c", program, tmp_path / "t.sqlite"],
            preexec_fn=without_root_privileges,
            capture_output=True,
            text=True,
            check=False,
        )
    finally:
        tmp_path.chmod(0o700)
    assert "NotPermittedError: " in process.stderr
    assert "t.sqlite must be readable and writable, with its directory" in process.stderr


def test_sqlite_missing_directory_is_explained(tmp_path):
    """A path into nowhere fails with the path and what to check."""
    with pytest.raises(StoreFailedError, match=r"nowhere/t\.sqlite: it cannot be opened: check that its directory"):
        SqliteStore(tmp_path / "nowhere" / "t.sqlite")


@pytest.mark.parametrize(
    ("statements", "message"),
    [
        (None, "file is not a database"),
        ("CREATE TABLE precious (value)", "database of another program"),
        ("PRAGMA application_id = 0x49414345; PRAGMA user_version = 4", "has schema 4, .* this version supports 3"),
    ],
)
def test_sqlite_refuses_the_files_of_others(tmp_path, statements, message):
    """What is no database, not ours, or of a newer version is left as it is."""
    path = tmp_path / "t.sqlite"
    if statements is None:
        path.write_bytes(b"precious text " * 100)
    else:
        execute(tmp_path, statements)
    content = path.read_bytes()
    with pytest.raises(StoreFailedError, match=message):
        SqliteStore(path)
    assert path.read_bytes() == content


def test_sqlite_damage_is_found(tmp_path):
    """A file whose pages were overwritten fails its check with what to do."""
    path = tmp_path / "t.sqlite"
    with closing(SqliteStore(path)) as store:
        store.write([Point(f"s{i % 7}", i, float(i)) for i in range(5000)])
    content = bytearray(path.read_bytes())
    content[3 * 4096 : 12 * 4096] = b"\xff" * (9 * 4096)
    path.write_bytes(content)
    with closing(SqliteStore(path)) as store, pytest.raises(StoreFailedError, match="damaged: move it aside"):
        store.check()


def test_sqlite_locked_by_another_writer_is_no_long_wait(tmp_path):
    """While another process holds the file for writing, a write fails soon and says why; then it works again."""
    path = tmp_path / "t.sqlite"
    with closing(SqliteStore(path)) as store, closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(StoreFailedError, match="another process is writing"):
            store.write([Point("a", 1, 1.0)])
        other.execute("ROLLBACK")
        assert store.write([Point("a", 1, 1.0)]) == WriteResult(1, 0)


DAY_S = 86_400.0
KEEP_ALL = Retention(10 * DAY_S, 20 * DAY_S, 30 * DAY_S)
KEEP_LITTLE = Retention(raw_s=600.0, minute_s=2 * 3600.0, hour_s=5 * 3600.0)


def walk(hours, *, seed=0, every_s=7.0):
    """A random walk with uneven steps, beginning within an hour."""
    rng, at_ns, value, points = random.Random(seed), 1000 * NS_PER_S + 123, 0.0, []
    while at_ns < (1000 + 3600 * hours) * NS_PER_S:
        points.append(Point("a", at_ns, value))
        at_ns += round(rng.uniform(0.2, 2.0) * every_s * NS_PER_S)
        value += rng.gauss(0.0, 1.0)
    return points


def tidied(path, points, retention, *, at_ns=None):
    """A store that holds `points`, tidied until nothing is left to do."""
    store = SqliteStore(path, retention)
    store.write(points)
    for _ in range(200):
        store.tidy(points[-1].at_ns + 1 if at_ns is None else at_ns)
    return store


def rows(directory, tier):
    """The rows of a tier in the file t.sqlite of a directory, in time order."""
    with closing(sqlite3.connect(directory / "t.sqlite")) as connection:
        return connection.execute(f"SELECT * FROM {tier} ORDER BY at_ns").fetchall()  # noqa: S608 - the test's own words


def test_tidy_rolls_samples_up_into_minutes_and_hours(tmp_path):
    """A minute that is over has least, greatest, sum, last and count of its samples, an hour those of its minutes."""
    values = [(0, 4.0), (30, -1.0), (59, 2.0), (60, 5.0), (3599, 7.0), (3600, 9.0), (3661, 1.0)]
    with closing(SqliteStore(tmp_path / "t.sqlite", KEEP_ALL)) as store:
        store.write([Point("a", second * NS_PER_S, value) for second, value in values])
        for _ in range(10):
            store.tidy(3661 * NS_PER_S)
        assert rows(tmp_path, "minutes") == [
            (1, 0, -1.0, 4.0, 5.0, 2.0, 3),
            (1, MINUTE_NS, 5.0, 5.0, 5.0, 5.0, 1),
            (1, 59 * MINUTE_NS, 7.0, 7.0, 7.0, 7.0, 1),
            (1, 60 * MINUTE_NS, 9.0, 9.0, 9.0, 9.0, 1),
        ]
        assert rows(tmp_path, "hours") == [(1, 0, -1.0, 7.0, 17.0, 7.0, 5)]
        store.check()


def test_rollups_give_what_every_sample_gives(tmp_path):
    """While the samples are stored, every aggregate equals that of the samples, aligned or not."""
    points = walk(hours=5)
    steps = (MINUTE_NS, 5 * MINUTE_NS, HOUR_NS, 3 * HOUR_NS, 90 * NS_PER_S, 7 * NS_PER_S)
    ends = (points[-1].at_ns, 4 * HOUR_NS, 4 * HOUR_NS + 61 * NS_PER_S)
    with (
        closing(tidied(tmp_path / "rolled.sqlite", points, KEEP_ALL)) as rolled,
        closing(SqliteStore(tmp_path / "plain.sqlite")) as plain,
    ):
        plain.write(points)
        for arguments in itertools.product("a", (0, 20 * NS_PER_S), ends, steps, Aggregate):
            expected, actual = (np.array(store.aggregate(*arguments)) for store in (plain, rolled))
            np.testing.assert_allclose(actual, expected, rtol=1e-12, atol=1e-12, err_msg=str(arguments))


def test_each_tier_forgets_by_its_own_retention(tmp_path):
    """Samples are deleted first, minutes next, hours last; deleted data is replaced by that of the next tier."""
    points = walk(hours=9)
    now_ns = points[-1].at_ns + 1
    with (
        closing(tidied(tmp_path / "t.sqlite", points, KEEP_LITTLE)) as store,
        closing(SqliteStore(tmp_path / "plain.sqlite")) as plain,
    ):
        plain.write(points)
        kept_samples, kept_minutes = rows(tmp_path, "points"), rows(tmp_path, "minutes")
        assert now_ns - 660 * NS_PER_S <= kept_samples[0][1] <= now_ns - 590 * NS_PER_S
        assert now_ns - 3 * HOUR_NS <= kept_minutes[0][1] <= now_ns - HOUR_NS
        first_hour_ns = rows(tmp_path, "hours")[0][1]
        assert now_ns - 6 * HOUR_NS <= first_hour_ns <= now_ns - 5 * HOUR_NS + 1
        hourly = ("a", first_hour_ns, now_ns, HOUR_NS)
        for aggregate in (Aggregate.MIN, Aggregate.MAX, Aggregate.LAST, Aggregate.COUNT):
            assert store.aggregate(*hourly, aggregate) == plain.aggregate(*hourly, aggregate)
        store.check()


@pytest.mark.parametrize(("tier", "coarser", "finer"), [("points", "minutes", ()), ("minutes", "hours", ("minutes",))])
def test_expired_rows_stay_until_they_are_rolled_up(tmp_path, tier, coarser, finer):
    """After a long downtime, the only copy of a sample is not deleted."""
    with closing(SqliteStore(tmp_path / "t.sqlite")) as store:
        store.write([Point("a", NS_PER_S, 1.0)])
    now_ns = 4 * HOUR_NS
    with closing(sqlite3.connect(tmp_path / "t.sqlite")) as connection:
        rollups.roll_up(connection, now_ns, finer)
        assert rollups.forget(connection, now_ns, KEEP_LITTLE, {tier}) == 0
        rollups.roll_up(connection, now_ns, {"minutes", coarser})
        assert rollups.forget(connection, now_ns, KEEP_LITTLE, {tier}) == 1


def test_what_is_long_gone_leaves_no_name(tmp_path):
    """New names do not fill memory and file permanently, and a returning node is stored again."""
    hours = range(20)
    with closing(SqliteStore(tmp_path / "t.sqlite", KEEP_LITTLE)) as store:
        for hour in hours:
            store.write([Point(f"node-{hour}", hour * HOUR_NS, 1.0), Point("all", hour * HOUR_NS, 1.0)])
            store.tidy(hour * HOUR_NS + 1)
        with closing(sqlite3.connect(tmp_path / "t.sqlite")) as connection:
            names = {name for (name,) in connection.execute("SELECT name FROM series")}
        assert names == {"all", *(f"node-{hour}" for hour in hours[-6:])}
        store.write([Point("node-0", 20 * HOUR_NS, 2.0)])
        assert store.latest("node-0") == Sample(20 * HOUR_NS, 2.0)
        assert len(store.range("all", 0, 20 * HOUR_NS)) == 6


def test_where_samples_are_forgotten_a_bucket_stands_for_them(tmp_path):
    """A range shows a mean a minute, before that a mean an hour; a step takes the buckets that begin in it."""
    seconds = range(0, 6 * 3600, 30)
    points = [Point("a", second * NS_PER_S, float(second // 3600)) for second in seconds]
    with closing(tidied(tmp_path / "t.sqlite", points, KEEP_LITTLE, at_ns=6 * HOUR_NS)) as store:
        samples = store.range("a", 0, 6 * HOUR_NS)
        assert [sample for sample in samples if sample.at_ns < 4 * HOUR_NS] == [
            Sample(hour * HOUR_NS, float(hour)) for hour in range(1, 4)
        ]
        gaps = {b.at_ns - a.at_ns for a, b in itertools.pairwise(samples)}
        assert gaps == {HOUR_NS, MINUTE_NS, 30 * NS_PER_S}
        counts = store.aggregate("a", 4 * HOUR_NS, 4 * HOUR_NS + 270 * NS_PER_S, 90 * NS_PER_S, Aggregate.COUNT)
        assert [sample.value for sample in counts] == [4.0, 2.0, 4.0]


def test_what_comes_late_is_rolled_up_again(tmp_path):
    """A sample for a completed minute changes its minute and its hour; a later one changes nothing."""
    points = walk(hours=5)
    late = Point("a", 3 * HOUR_NS + 5, 1e6)
    with closing(tidied(tmp_path / "t.sqlite", points, KEEP_ALL)) as store:
        store.write([late, Point("new", 3 * HOUR_NS + 7, 2.0)])
        hour = ("a", 3 * HOUR_NS, 4 * HOUR_NS, HOUR_NS)
        assert store.aggregate(*hour, Aggregate.MAX) == [Sample(3 * HOUR_NS, 1e6)]
        assert store.aggregate("new", *hour[1:], Aggregate.LAST) == [Sample(3 * HOUR_NS, 2.0)]
    with closing(tidied(tmp_path / "little.sqlite", points, KEEP_LITTLE)) as store:
        maximum_before = store.aggregate(*hour, Aggregate.MAX)
        store.write([late])
        assert store.aggregate(*hour, Aggregate.MAX) == maximum_before


def test_latest_and_series_remember_what_only_rollups_hold(tmp_path):
    """A series that fell silent long ago is still listed, with the last value of its last bucket."""
    points = [Point("silent", 0, 1.0), Point("silent", 30 * NS_PER_S, 2.0), *walk(hours=2)]
    with closing(tidied(tmp_path / "t.sqlite", points, KEEP_LITTLE)) as store:
        assert store.series() == ("a", "silent")
        assert store.latest("silent") == Sample(0, 2.0)
        assert store.latest("a") == Sample(points[-1].at_ns, points[-1].value)


def test_a_long_backlog_is_tidied_piece_by_piece(tmp_path):
    """One call processes ten minutes of a backlog, to limit its duration; a gap in time is no backlog."""
    with closing(SqliteStore(tmp_path / "t.sqlite", KEEP_ALL)) as store:
        store.write(walk(hours=2))
        counts = []
        for _ in range(3):
            store.tidy(3 * HOUR_NS)
            counts.append(len(rows(tmp_path, "minutes")))
        assert counts == [10, 20, 30]
        store.write([Point("a", 10**6 * HOUR_NS, 1.0)])
        for _ in range(12):
            store.tidy(10**6 * HOUR_NS + MINUTE_NS)
        assert rows(tmp_path, "minutes")[-1][1] == 10**6 * HOUR_NS


def test_without_a_retention_nothing_is_tidied(tmp_path):
    """A store that was opened for reading deletes nothing."""
    with closing(SqliteStore(tmp_path / "t.sqlite")) as store:
        store.write(walk(hours=1))
        assert store.tidy(10**6 * HOUR_NS) == 0
        assert rows(tmp_path, "minutes") == []


def test_what_is_coarser_is_kept_longer():
    """A retention by which something would be forgotten before its roll-up is refused, here and in the settings."""
    with pytest.raises(ValueError, match="expected longer retentions for coarser tiers"):
        Retention(2.0, 1.0, 3.0)
    config = Config(store=StoreSettings(retention_s=10.0, rollup_minute_retention_s=5.0, rollup_hour_retention_s=4.0))
    assert list(rule_problems(config)) == [
        ("store.rollup_minute_retention_s", "5.0 must be at least store.retention_s (10.0)"),
        ("store.rollup_hour_retention_s", "4.0 must be at least store.rollup_minute_retention_s (5.0)"),
    ]


VERSION_1 = """
CREATE TABLE series (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE);
CREATE TABLE points (
    series_id INTEGER NOT NULL REFERENCES series (id),
    at_ns INTEGER NOT NULL,
    value REAL NOT NULL,
    PRIMARY KEY (series_id, at_ns)
) WITHOUT ROWID;
INSERT INTO series VALUES (1, 'a');
INSERT INTO points VALUES (1, 5, 1.5), (1, 60000000005, 2.5);
PRAGMA application_id = 0x49414345;
PRAGMA user_version = 1;
"""


def test_a_file_of_version_1_is_brought_up_to_date(tmp_path):
    """What an older version wrote is kept, can be read and is rolled up from then on."""
    path = tmp_path / "t.sqlite"
    execute(tmp_path, VERSION_1)
    with closing(SqliteStore(path, KEEP_ALL)) as store:
        assert store.range("a", 0, HOUR_NS) == [Sample(5, 1.5), Sample(60_000_000_005, 2.5)]
        store.tidy(2 * MINUTE_NS)
        assert [row[1:] for row in rows(tmp_path, "minutes")] == [
            (0, 1.5, 1.5, 1.5, 1.5, 1),
            (MINUTE_NS, 2.5, 2.5, 2.5, 2.5, 1),
        ]
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA user_version").fetchone() == (2,)


def test_an_upgrade_that_fails_leaves_the_file_as_it_was(tmp_path):
    """After a failed upgrade the file still has its old version and all its data."""
    path = tmp_path / "t.sqlite"
    execute(tmp_path, VERSION_1 + "CREATE TABLE hours (in_the_way);")
    with pytest.raises(StoreFailedError, match="hours"):
        SqliteStore(path)
    with closing(sqlite3.connect(path)) as connection:
        tables = {name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
        assert tables == {"series", "points", "hours"}
        assert connection.execute("PRAGMA user_version").fetchone() == (1,)


def test_a_reader_in_another_process_sees_one_moment(tmp_path):
    """While samples are rolled up and forgotten, every count that another process reads is of all samples."""
    points = [Point("a", second * NS_PER_S, 1.0) for second in range(3600)]
    path, over = tmp_path / "t.sqlite", tmp_path / "over"
    script = (
        "import sys; from pathlib import Path\n"
        "from metrics.store.sqlite import SqliteStore\n"
        "from metrics.store.rollups import Aggregate\n"
        "store = SqliteStore(Path(sys.argv[1])); print('ready', flush=True)\n"
        "ask = ('a', 0, 3600 * 10**9, 60 * 10**9, Aggregate.COUNT)\n"
        "counts, is_over = set(), False\n"
        "while not is_over:\n"
        "    is_over = Path(sys.argv[2]).exists()\n"
        "    counts.add(sum(sample.value for sample in store.aggregate(*ask)))\n"
        "print(counts)"
    )
    with closing(SqliteStore(path, KEEP_LITTLE)) as store:
        store.write(points)
        with subprocess.Popen([sys.executable, "-c", script, path, over], stdout=subprocess.PIPE, text=True) as reader:
            assert reader.stdout.readline() == "ready\n"
            for _ in range(100):
                store.tidy(3600 * NS_PER_S)
                time.sleep(0.005)
            over.touch()
            assert reader.stdout.read() == "{3600.0}\n"
        assert len(rows(tmp_path, "points")) < 3600


def test_the_writer_tidies_once_a_minute_of_plant_time(tmp_path):
    """The store writer rolls up and deletes over time, and a failure of that loses no point."""
    telemetry = Telemetry()
    with closing(SqliteStore(tmp_path / "t.sqlite", KEEP_LITTLE)) as store:
        called = []

        def tidy(now_ns):
            called.append(now_ns // NS_PER_S)
            if len(called) == 2:
                raise StoreFailedError("no space")
            return store.tidy(now_ns)

        writer = StoreWriter(telemetry, store, batch_frames=20, tidy=tidy)
        for tick in range(1800):
            telemetry.publish(Frame(tick, float(tick), "GOVERNING", {"a": 1.0}))
            writer.flush_when_due()
        writer.close()
        assert called[:4] == [19, 79, 139, 199]
        assert writer.accounts().written == 1800
        assert 600 <= len(rows(tmp_path, "points")) <= 760
        assert store.aggregate("a", 0, HOUR_NS, HOUR_NS, Aggregate.COUNT) == [Sample(0, 1800.0)]
