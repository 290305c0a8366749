"""Starts processes that fill a journal as fast as they can, for the crash tests.

For each line "SEED KNOWN FILE" of its input it forks a writer, which saves the time for imports. It prints "ended <exit
code>" once that one has ended. A writer prints "pid <id>", opens the journal as a restarted controller does, checks the
whole chain, and prints the position: "open <tip> <hash> <hash of event KNOWN>". Then it appends batches until it is
killed and acknowledges each one: "ack <tip> <hash>". Every line is a single write, so the reader of the pipe gets it
even if the process is killed immediately afterwards.
"""

import os
import random
import sys
from pathlib import Path

from state.journal.journal import Journal
from state.machine.event import Event, EventKind

BATCH_MAX = 4
PADDING_MAX = 2000  # bytes: some events fill half a page of the database, some a few bytes of it


def say(*fields):
    os.write(sys.stdout.fileno(), (" ".join(map(str, fields)) + "\n").encode())


def write(path, seed, known_seq):
    say("pid", os.getpid())
    rng = random.Random(seed)
    journal = Journal(path)
    hashes = {entry.seq: entry.hash for entry in journal.entries()}  # raises where the chain is not whole
    assert list(hashes) == list(range(1, journal.tip.seq + 1))
    say("open", journal.tip.seq, journal.tip.hash, hashes.get(known_seq, "none"))
    while True:
        start = journal.tip.seq
        batch = [
            Event(
                EventKind.REQUESTS_REFUSED, float(start + i), {"n": start + i, "by": "x" * rng.randrange(PADDING_MAX)}
            )
            for i in range(rng.randint(1, BATCH_MAX))
        ]
        journal.append(batch, epoch=1, wall_time="2030-01-01T00:00:00Z")
        say("ack", journal.tip.seq, journal.tip.hash)


def main():
    for line in sys.stdin:
        seed, known_seq, path = line.rstrip("\n").split(" ", 2)
        if not (pid := os.fork()):
            write(Path(path), int(seed), int(known_seq))
        say("ended", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))


if __name__ == "__main__":
    main()
