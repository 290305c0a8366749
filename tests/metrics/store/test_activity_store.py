"""Storing what a balancer counted of each server."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from metrics.errors import StoreFailedError
from metrics.fleet.warm_up import STEP_S, learned_warm_up_s
from metrics.store.activity_store import ActivityStore
from testbed.simulated.counted_servers import CountedServers
from testbed.simulated.queueing_servers import late

WEEK_S = 604_800.0
BYTES_A_DAY = 500_000  # of a server; the documentation says 0.1 to 0.4 MB


@pytest.fixture
def store(tmp_path):
    return ActivityStore(tmp_path / "data" / "servers.db", WEEK_S)


def same(first, second):
    """Whether two records are equal, but for fractions of a millisecond."""
    return (first.at_s, first.length_s, first.servers) == (second.at_s, second.length_s, second.servers) and (
        np.array_equal(np.rint(first.counts), second.counts, equal_nan=True)
    )


def test_counts_come_back_as_they_were(store):
    """In their order, of any part of the time, and without a file none."""
    assert list(store.read(0.0, 1e9)) == []
    written = list(CountedServers(seed=1).seconds(40))
    written[0].counts[:] = np.nan
    store.write(written)
    assert all(map(same, written, store.read(0.0, 1e9), strict=True))
    assert [activity.at_s for activity in store.read(1010.0, 1012.0)] == [1011.0, 1012.0]


def test_a_row_can_be_written_while_it_grows(store):
    """What begins at the same time replaces the shorter row; what two processes have stored is read once."""
    written = list(CountedServers(seed=2).seconds(30))
    store.write(written[:10])
    store.write(written[:20])
    store.write(written[5:30])
    assert [activity.at_s for activity in store.read(0.0, 1e9)] == [activity.at_s for activity in written]


def test_a_file_of_schema_1_is_read_and_continued(store):
    """It has seven kinds of counts; the further ones are 0 there, or unknown like the others."""
    written = list(CountedServers(seed=2).seconds(20))
    for activity in written:
        activity.counts[7:] = 0.0
    written[0].counts[:] = np.nan
    store.write([replace(activity, counts=activity.counts[:7]) for activity in written[:10]])
    with closing(sqlite3.connect(store.path)) as database:
        database.execute("PRAGMA user_version = 1")
    assert [same(*pair) for pair in zip(written, store.read(0.0, 1e9), strict=False)] == [True] * 10
    written[15].counts[7:] = 3.0
    store.write(written[10:])
    assert [same(*pair) for pair in zip(written, store.read(0.0, 1e9), strict=True)] == [True] * 20
    with closing(sqlite3.connect(store.path)) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (2,)


def test_old_counts_are_deleted(tmp_path):
    """The retention counts from the latest ones."""
    store = ActivityStore(tmp_path / "servers.db", 100.0)
    servers = CountedServers(seed=3)
    store.write(list(servers.seconds(5)))
    servers.now_s += 200.0
    store.write(list(servers.seconds(5)))
    assert [activity.at_s for activity in store.read(0.0, 1e9)] == [1206.0, 1207.0, 1208.0, 1209.0, 1210.0]


def test_a_day_of_a_server_takes_as_much_as_is_said(store):
    """The size is what an operator plans the disk by."""
    store.write(list(CountedServers(seed=4).seconds(300)))
    with store.path.open("rb") as file:
        size = len(file.read())
    assert size / 10 * 86_400 / 300 < BYTES_A_DAY + 86_400 / 300 / 10 * 5 * 4096  # with SQLite's own pages


def test_another_programs_file_is_left_alone(tmp_path):
    """It is refused with what to do."""
    path = tmp_path / "servers.db"
    path.write_bytes(b"something else entirely" * 100)
    with pytest.raises(StoreFailedError, match=r"move it aside .*file is not a database"):
        ActivityStore(path, WEEK_S).write(list(CountedServers(seed=5).seconds(1)))


def test_no_counts_are_stored_on_a_full_disk(tmp_path):
    """The rest of the disk is for decisions."""
    with pytest.raises(StoreFailedError, match="nearly full"):
        ActivityStore(tmp_path / "servers.db", WEEK_S, 2**62).write(list(CountedServers(seed=6).seconds(1)))


def test_the_warm_up_is_learned_from_a_start(store):
    """The warm-up time is learned from a server that was slow for two minutes after its return."""
    servers, written = CountedServers(seed=7, count=4, rate=10.0, length_s=1080.0), []
    for activity in servers.seconds(60):
        activity.counts[:, 2] = 0.0
        written.append(activity)
    written += servers.seconds(120, {2: late(200.0)})
    written += servers.seconds(900)
    store.write(written)
    totals = list(store.totals(0.0, 1e9, STEP_S))
    assert 120.0 <= learned_warm_up_s(totals, np.zeros(4, np.int32)) <= 180.0
    assert learned_warm_up_s(totals[10:], np.zeros(4, np.int32)) is None
