"""The journal after crashes of processes that write to it."""

import os
import random
import signal
import subprocess
import sys
import time

import pytest
from night import at_night

from state.journal.journal import Journal
from testbed.repository import ROOT

pytestmark = pytest.mark.proof

WRITER = ROOT / "tests" / "support" / "journal_writer.py"
KILLS = 20  # for each journal; each start reads all of it, so one for all kills would take minutes
KILL_AFTER_S = 0.06  # at most, from the moment that it writes
EARLY_SHARE = 0.2  # of the kills come while the journal is opened and recovered
EARLY_AFTER_S = 0.02
SEED = 20
SYNCHRONOUS_FULL = 2


class Writer:
    """A process that `journal_writer.py` has started, and its output."""

    def __init__(self, starter, path, seed, known_seq):
        self._output = starter.stdout
        print(seed, known_seq, path, file=starter.stdin, flush=True)
        self._pid = int(self._output.readline().removeprefix("pid "))
        self.opened, self.acknowledged = None, None

    def await_open(self):
        self._take(self._output.readline())

    def kill(self):
        """Kill the process, then read its output to the end."""
        os.kill(self._pid, signal.SIGKILL)
        while not (line := self._output.readline()).startswith("ended "):
            self._take(line)
        assert line == f"ended {-signal.SIGKILL}\n"

    def _take(self, line):
        kind, seq, *hashes = line.split()
        assert kind in {"open", "ack"}, line
        if kind == "open":
            self.opened = (int(seq), *hashes)
        self.acknowledged = (int(seq), hashes[0])


@pytest.fixture
def starter(capfd):
    """A running `journal_writer.py`; neither it nor its writers may print an error."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    environment = {**os.environ, "OPENBLAS_NUM_THREADS": "1"}  # a process with threads must not fork
    with subprocess.Popen([sys.executable, WRITER], env=environment, text=True, **pipes) as process:
        yield process
    assert (process.returncode, capfd.readouterr().err) == (0, "")


@pytest.mark.process
@pytest.mark.parametrize("journals", [3, at_night(10)])
def test_nothing_acknowledged_is_lost_by_kill_9(journals, starter, tmp_path):
    """After each kill at a random time, every acknowledged event is there, and the chain is intact."""
    rng = random.Random(SEED)
    counts = [kill_writers(starter, tmp_path / f"journal{number}.db", rng) for number in range(journals)]
    assert sum(early for early, _ in counts) < journals * KILLS / 2
    assert sum(events for _, events in counts) > journals * KILLS


def kill_writers(starter, path, rng):
    """Kill writers of a new journal, and check it; returns the number of early kills and of acknowledged events."""
    acknowledged, early = (0, "none"), 0
    for _ in range(KILLS):
        writer = Writer(starter, path, rng.getrandbits(32), acknowledged[0])
        if rng.random() < EARLY_SHARE:
            time.sleep(rng.uniform(0.0, EARLY_AFTER_S))
        else:
            writer.await_open()
            time.sleep(rng.uniform(0.0, KILL_AFTER_S))
        writer.kill()
        if writer.opened is None:
            early += 1
            continue
        seq, _, hashes = writer.opened
        # A batch may be durable without an acknowledgement; an acknowledged one must be there.
        assert seq >= acknowledged[0]
        assert hashes == acknowledged[1]
        if writer.acknowledged[0]:  # an empty journal has no event to look for
            acknowledged = writer.acknowledged
    journal = Journal(path)
    entries = list(journal.entries())
    assert [entry.seq for entry in entries] == list(range(1, journal.tip.seq + 1))
    assert [entry.event.data["n"] for entry in entries] == list(range(journal.tip.seq))
    assert ["none", *(entry.hash for entry in entries)][acknowledged[0]] == acknowledged[1]
    journal.close()
    return early, acknowledged[0]


def test_every_append_is_synchronised(tmp_path):
    """SQLite waits for the disk at each append, so that a power cut loses no acknowledged event either."""
    journal = Journal(tmp_path / "journal.db")
    (level,) = journal._connection.execute("PRAGMA synchronous").fetchone()
    assert level == SYNCHRONOUS_FULL
    journal.close()
