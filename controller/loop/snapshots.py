"""Keeps the journal of a long-lived controller short, by snapshots of its state."""

from collections.abc import Iterable

from controller.loop.controller import Controller
from state.governor_inputs import SnapshotDue
from state.journal.journal import Journal
from state.machine.event import EventKind


class Snapshots:
    """The snapshots in a journal; `existing` has the sequence numbers of the latest ones, in ascending order."""

    def __init__(self, journal: Journal, existing: Iterable[int]) -> None:
        self._journal = journal
        self._snapshot_seqs = list(existing)
        self._knows_all = False

    def take_when_due(self, controller: Controller, *, after_events: int, kept_max: int) -> None:
        """Take a snapshot every `after_events` events, and drop the events before the oldest kept snapshot."""
        last_seq = self._snapshot_seqs[-1] if self._snapshot_seqs else 0
        is_due = self._journal.tip.seq - last_seq >= after_events
        if not is_due or not controller.has_started:
            return
        if not self._knows_all:  # a start reads only the last one
            self._snapshot_seqs = sorted(entry.seq for entry in self._journal.latest([EventKind.SNAPSHOT]))
            self._knows_all = True
        controller.submit(SnapshotDue())
        self._snapshot_seqs.append(self._journal.tip.seq)
        if len(self._snapshot_seqs) > kept_max:
            self._journal.forget_before(self._snapshot_seqs[-kept_max])
            del self._snapshot_seqs[:-kept_max]
