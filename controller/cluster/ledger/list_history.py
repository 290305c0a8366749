"""Follows a ledger that is a list, and notices when entries that it has audited change or vanish.

A list has no hashes, so IACE keeps its own: one for each of the latest entries, the *tail*, and one for each *segment*
of the older ones. The tail may still grow in its middle, because a database commits in another order than it numbers.
So its entries are recognised by their content, and not by their position.

An entry is *open* while it is pending or cannot be read. It has moved nothing so far, and may change.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Generator, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from controller.cluster.ledger.accounts import AccountAudit
from controller.cluster.ledger.history_reader import Contradiction
from controller.runtime.ledger_values import EntryPage, ListedEntry
from controller.runtime.plant import LedgerState, Plant

SEGMENT_ENTRIES = 500  # also the most in one request
TAIL_ENTRIES = 10_000  # by which a commit may be late
SHIFT_MAX = 1000  # by which late commits may have moved an entry; fewer than the ids that are stored
SEGMENTS_PER_ROUND = 10  # that are read again out of turn, because they have changed, or cannot be read
_OPEN = 0  # the digest of an open entry
_DIGESTS = 2**64


class OpenEntry(NamedTuple):
    """An entry that is pending or cannot be read."""

    id: str | None
    digest: int
    accounts: Sequence[str]
    problem: str


class ListHistory:
    """The audited entries of one list. Its iterators yield before each request.

    Attributes:
        end: the position after the last audited entry.
        progress: the position that it has read up to, and the length of the list.
        rechecked_height: the position that the current pass has reached.
    """

    check = "ledger.history"

    def __init__(self, accounts: AccountAudit) -> None:
        self.progress = (0, 0)
        self.rechecked_height = 0
        self._accounts = accounts
        self._oldest = 0  # the position of the oldest entry that the ledger has not pruned
        self._segments: dict[int, int] = {}  # the digest of each, by its first position
        self._changed: set[int] = set()  # those that the ledger now shows with other entries
        self._tail_start = 0
        self._tail: list[int] = []
        self._open: dict[int, OpenEntry] = {}  # by position
        self._accepted: set[int] = set()  # the digests of unreadable entries that count as having moved nothing
        self._reread_from: int | None = None  # a position in the tail that may have changed
        self._tail_contradiction: Contradiction | None = None
        self._followed_end = 0  # the accounts already have the entries before it, whose digests are not known
        self._late_payments: list[tuple[int, ListedEntry]] = []  # that were pending, and wait for the new entries

    @property
    def end(self) -> int:
        """The position after the last audited entry."""
        return self._tail_start + len(self._tail)

    @property
    def height(self) -> int | None:
        """The position of the last audited entry; None without one."""
        return max(self.end, self._followed_end) - 1 if self.end or self._followed_end else None

    @property
    def contradiction(self) -> Contradiction | None:
        """How the latest answers differ from what was audited."""
        if self._tail_contradiction is not None or not self._changed:
            return self._tail_contradiction
        start = min(self._changed)
        text = f"the entries from {start:,} to {start + SEGMENT_ENTRIES - 1:,} have changed since they were audited"
        return Contradiction(text, start, stops_audit=False)

    def unreadable(self) -> dict[int, OpenEntry]:
        """The entries that cannot be read, by position."""
        return {at: entry for at, entry in self._open.items() if entry.problem and entry.digest not in self._accepted}

    def accept(self) -> None:
        """Take the unreadable entries as having moved nothing."""
        self._accepted.update(entry.digest for entry in self.unreadable().values())

    def follow(self, plant: Plant, state: LedgerState, *, is_whole: bool = False) -> Iterator[None]:
        """Audit the new entries. If it `is_whole`, also compare all others with their digests."""
        total = state.tip.height + 1
        sealed = sorted(self._segments) if is_whole else self._urgent_segments()
        if is_whole:
            self._reread_from = self._tail_start
        for start in sealed:
            self.progress = (start, total)
            yield from self._recheck_segment(plant, start)
        yield from self._follow_tail(plant, total)
        self._pay_late()

    def recheck_steps(self, plant: Plant, state: LedgerState) -> Iterator[bool]:
        """Recheck until a pass ends. Yields True after each step, and False before each request."""
        del state
        while self._tail_contradiction is None:
            start = max(self.rechecked_height, self._oldest)
            end = _segment_start(start) + SEGMENT_ENTRIES
            if start >= self.end:
                break
            steps = (
                self._recheck_segment(plant, start) if start < self._tail_start else self._recheck_tail(plant, start)
            )
            for _ in steps:
                yield False
            self.rechecked_height = end
            if end >= self.end:
                break
            yield True
        self.rechecked_height = 0

    def as_plain(self) -> dict[str, Any]:
        """The history as JSON values. Take them before those of the accounts."""
        self._pay_late()
        return {
            "oldest": self._oldest,
            "segments": list(self._segments.items()),
            "changed": sorted(self._changed),
            "tail_start": self._tail_start,
            "tail": self._tail,
            "open": list(self._open.items()),
            "accepted": sorted(self._accepted),
            "reread_from": self._reread_from,
            "followed_end": self._followed_end,
            "rechecked_height": self.rechecked_height,
        }

    def restore(self, values: Mapping[str, Any]) -> None:
        """Continue from what `as_plain` has returned."""
        if "tail" not in values:  # format 3 has the accounts, and no digests
            self._followed_end = self._accounts.book.height + 1
            return
        self._oldest = values["oldest"]
        self._segments = dict(values["segments"])
        self._changed = set(values["changed"])
        self._tail_start = values["tail_start"]
        self._tail = values["tail"]
        self._open = {position: OpenEntry(*fields) for position, fields in values["open"]}
        self._accepted = set(values["accepted"])
        self._reread_from = values["reread_from"]
        self._followed_end = values["followed_end"]
        self.rechecked_height = values["rechecked_height"]
        self._note_unjudged()

    def _follow_tail(self, plant: Plant, total: int) -> Iterator[None]:
        """Read from the last entry that still stands where it stood, and adopt the answer if it lacks no entry."""
        page = yield from self._find_anchor(plant, total)
        if page is None:
            return
        start = page.first
        missing = Counter(digest for digest in self._tail[start - self._tail_start :] if digest != _OPEN)
        pending = {entry.id for position, entry in self._open.items() if position >= start}
        old_end = self.end
        entries: list[tuple[ListedEntry, bool]] = []  # each with whether it is new
        for part in _pages(plant, page, total):
            if not part:
                yield
            for entry in part:
                entries.append((entry, entry.digest not in missing or self._is_open(entry)))
                if not entries[-1][1]:
                    missing[entry.digest] -= 1
                    if not missing[entry.digest]:
                        del missing[entry.digest]
            if entries and not missing:
                self._adopt(start, entries, pending)
                start += len(entries)
                entries = []
                self.progress = (start, total)
            elif missing and start + len(entries) > old_end + TAIL_ENTRIES:
                break
        if missing:
            offsets = (offset for offset, digest in enumerate(self._tail) if digest in missing)
            position = max(start, self._tail_start + next(offsets))
            has_news = any(is_new and not self._is_open(entry) for entry, is_new in entries)
            self._contradict(position, total, may_be_lag=not has_news or start + len(entries) < total)
        elif total < self._followed_end:
            self._contradict(total, total, may_be_lag=True)
        else:
            self._tail_contradiction = None
            self._reread_from = None

    def _find_anchor(self, plant: Plant, total: int) -> Generator[None, None, EntryPage | None]:
        """The page from which the tail is read again; None if the answers contradict it, or only lag."""
        positions = [self.end - 1, total - 1, *(at - 1 for at in self._open if at >= self._tail_start)]
        latest = min(positions if self._reread_from is None else (*positions, self._reread_from))
        if total <= self._tail_start and self._tail:
            self._contradict(total, total, may_be_lag=True)
            return None
        distance = 0
        while True:
            floor = max(self._tail_start, self._oldest)
            start = max(latest - distance, floor)
            yield
            page = plant.entries(start, SEGMENT_ENTRIES)
            if _lacks(page, start):
                if not self._note_pruning(plant, start, total):
                    self._contradict(start, total, may_be_lag=False)
                    return None
                if self._oldest <= start:  # another replica still has it
                    return None
                continue
            known = self._tail[start - self._tail_start] if start < self.end else _OPEN
            if start >= self.end or (known != _OPEN and page.entries and page.entries[0].digest == known):
                return page
            if start == floor:
                # An entry that moves into the tail from before it would be followed twice.
                if floor and known != _OPEN and page.entries and not self._is_open(page.entries[0]):
                    self._contradict(start, total, may_be_lag=False)
                    return None
                return page
            distance = 8 * distance + 8

    def _note_pruning(self, plant: Plant, position: int, total: int) -> bool:
        """Learn the oldest entry, since the ledger lacks this one. Returns False if it has older ones."""

        def is_kept(position: int) -> bool:
            return not _lacks(plant.entries(position, 1), position)

        if position > self._oldest and is_kept(self._oldest) and not is_kept(position):
            return False
        self._oldest = max(self._oldest, bisect_left(range(total), True, position, key=is_kept))  # noqa: FBT003
        self._segments = {start: digest for start, digest in self._segments.items() if start >= self._oldest}
        # What was open there can no longer be settled, but an entry that was never read stays a doubt.
        self._open = {at: entry for at, entry in self._open.items() if at >= self._oldest or entry.problem}
        if self._oldest > self.end:
            if self._oldest > self._followed_end:
                self._accounts.forget(self._oldest)
                self._accounts.reach(self._oldest - 1)
            self._tail = []
            self._tail_start = self._oldest
        return True

    def _contradict(self, position: int, total: int, *, may_be_lag: bool) -> None:
        audited = max(self.end, self._followed_end)
        text = f"the audited entry {position:,} has changed or vanished, or an entry before it has"
        if position >= total:
            text = f"the list has only {total:,} entries, but {audited:,} were audited"
        self._tail_contradiction = Contradiction(text, position, may_be_lag)
        self._reread_from = position

    def _adopt(self, start: int, entries: Sequence[tuple[ListedEntry, bool]], pending: set[str | None]) -> None:
        """Make these entries the end of the tail, and follow the new ones."""
        del self._tail[start - self._tail_start :]
        executed = {entry.id for entry, _ in entries if entry.id is not None and not entry.is_pending}
        self._open = {at: entry for at, entry in self._open.items() if at < start and entry.id not in executed}
        for position, (entry, _) in enumerate(entries, start):
            self._tail.append(_OPEN if self._is_open(entry) else entry.digest)
            if self._is_open(entry) and entry.id not in executed:
                self._open[position] = OpenEntry(entry.id, entry.digest, entry.awaited, entry.problem)
        self._note_unjudged()
        new = []
        for position, (entry, is_new) in enumerate(entries, start):
            if self._is_open(entry):
                continue
            if not is_new or position < self._followed_end:
                self._recheck_id(position, entry)
            elif entry.id is not None and entry.id in pending and position <= self._accounts.book.height:
                self._settle(position, entry)
            else:
                new.append((position, entry))
        for position, entry in new:
            self._accounts.check_listed(position, entry)
            self._accounts.post(position, entry.postings, entry.id)
        self._accounts.reach(self.end - 1)
        self._seal()

    def _settle(self, position: int, entry: ListedEntry) -> None:
        """Follow an entry that was open. It was executed at some time among the new ones, so it pays after them all."""
        self._accounts.check_listed(position, entry)
        self._accounts.post(position, [leg for leg in entry.postings if leg.amount >= 0], entry.id)
        self._late_payments.append((position, entry))

    def _pay_late(self) -> None:
        for position, entry in self._late_payments:
            self._accounts.post(position, [leg for leg in entry.postings if leg.amount < 0], entry.id)
        self._late_payments.clear()

    def _seal(self) -> None:
        while len(self._tail) >= TAIL_ENTRIES + SEGMENT_ENTRIES:
            count = SEGMENT_ENTRIES - self._tail_start % SEGMENT_ENTRIES
            if count == SEGMENT_ENTRIES:
                self._segments[self._tail_start] = _segment_digest(dict(enumerate(self._tail[:count])))
            del self._tail[:count]
            self._tail_start += count

    def _urgent_segments(self) -> list[int]:
        """Some segments that may be right again, and all with an open entry that may explain a balance."""
        sealed = {at: entry.accounts for at, entry in self._open.items() if at < self._tail_start}
        moved = self._accounts.may_have_moved(chain.from_iterable(sealed.values())) if sealed else set()
        awaited = {_segment_start(at) for at, accounts in sealed.items() if not moved.isdisjoint(accounts)}
        wrong = self._changed.union(map(_segment_start, self.unreadable())).intersection(self._segments)
        return sorted(awaited.intersection(self._segments).union(sorted(wrong)[:SEGMENTS_PER_ROUND]))

    def _recheck_segment(self, plant: Plant, start: int) -> Iterator[None]:
        """Compare a segment with its digest, and follow those of its open entries that are settled now."""
        entries = yield from self._read_segment(plant, start)
        if start not in self._segments or entries is None:
            return
        closed = {offset: entry.digest for offset, entry in enumerate(entries) if not self._is_open(entry)}
        settled = [offset for offset in closed if start + offset in self._open]
        unchanged = {offset: digest for offset, digest in closed.items() if offset not in settled}
        if _segment_digest(unchanged) != self._segments[start]:
            self._changed.add(start)
            return
        self._changed.discard(start)
        self._segments[start] = _segment_digest(closed)
        for offset in unchanged:
            self._recheck_id(start + offset, entries[offset])
        for offset in settled:
            del self._open[start + offset]
            self._note_unjudged()
            self._settle(start + offset, entries[offset])

    def _recheck_tail(self, plant: Plant, start: int) -> Iterator[None]:
        """Compare a part of the tail with its digests. The next round finds out why one differs."""
        entries = yield from self._read_segment(plant, start)
        for position, (entry, digest) in enumerate(zip(entries or (), self._tail[start - self._tail_start :]), start):  # noqa: B905 - either may be longer
            if digest not in {_OPEN, entry.digest}:
                self._reread_from = position if self._reread_from is None else min(position, self._reread_from)
                return
            if digest != _OPEN:
                self._recheck_id(position, entry)

    def _read_segment(self, plant: Plant, start: int) -> Generator[None, None, list[ListedEntry] | None]:
        """The audited entries from here to the end of the segment; None if they are pruned, or the replica lags."""
        end = min(_segment_start(start) + SEGMENT_ENTRIES, self.end)
        yield
        page = plant.entries(start, end - start)
        if _lacks(page, start):
            return None if self._note_pruning(plant, start, self.end) else []
        entries: list[ListedEntry] = []
        for part in _pages(plant, page, end):
            if not part:
                yield
            entries += part
        return entries[: end - start] if page.total >= end else None

    def _recheck_id(self, position: int, entry: ListedEntry) -> None:
        """Remember the id of an audited entry, since a restart loses all but the latest."""
        self._accounts.transactions.check_id(position, entry, range(position - SHIFT_MAX, position + SHIFT_MAX))

    def _is_open(self, entry: ListedEntry) -> bool:
        return entry.is_pending or (bool(entry.problem) and entry.digest not in self._accepted)

    def _note_unjudged(self) -> None:
        self._accounts.unjudged = {account for entry in self.unreadable().values() for account in entry.accounts}


def _pages(plant: Plant, page: EntryPage, end: int) -> Iterator[Sequence[ListedEntry]]:
    """Yield the entries of this page and of the next ones up to `end`, and none before each request.

    Each request repeats the last entry. If another one stands there now, a late commit has moved the entries, and the
    next round goes on.
    """
    entries = page.entries
    position = page.first + len(entries)
    while entries:
        yield entries
        if position >= end:
            return
        yield ()
        last = entries[-1]
        page = plant.entries(position - 1, SEGMENT_ENTRIES)
        if page.first != position - 1 or not page.entries or page.entries[0].digest != last.digest:
            return
        entries = page.entries[1:]
        position += len(entries)


def _lacks(page: EntryPage, position: int) -> bool:
    """Whether the ledger no longer has an entry. A replica that does not have it yet says so by its total."""
    return page.first > position or (not page.entries and page.total > position)


def _segment_start(position: int) -> int:
    return position - position % SEGMENT_ENTRIES


def _segment_digest(digests: Mapping[int, int]) -> int:
    """One digest for those of a segment's entries, by their offsets. Open entries count for nothing."""
    return sum((2 * offset + 1) * digest for offset, digest in digests.items()) % _DIGESTS
