"""Records all payments, emission and burn in a tamper-evident chain of blocks, kept in an SQLite database.

The chain is append-only (`qecs.block` defines its bytes). The ledger accepts only ticks that conserve tokens:
`supply' = supply + emission - burn`. Whether emission and burn follow the protocol's laws is for an auditor to
recompute, see docs/reference/model.md section 7.

Headers, the genesis body and commit blocks are kept permanently. With a limit K on the bodies of ticks, older ones are
deleted every K ticks, so that between K and 2 K are kept; `balances` stays exact because they are added up before.

Not thread-safe: callers that share a ledger between threads need a lock.

Three methods damage the ledger on purpose, to test its audit: `tamper`, `fork` and `inflate`. Tampering and forks exist
in memory only. An inflated supply is recorded like any other header, so `recover` refuses such a ledger.
"""

import json
import os
import sqlite3
import struct
import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from shutil import disk_usage
from tempfile import gettempdir
from typing import Any
from zlib import crc32

import numpy as np
from filelock import FileLock, Timeout
from numpy.typing import NDArray

from qecs.block import (
    FLOW_COLUMNS,
    NO_HASH,
    Block,
    BlockKind,
    Body,
    CommitEntry,
    Header,
    canonical_json,
    text_hash,
    verified,
)
from qecs.errors import InvalidRequestError, LedgerCorruptError, LedgerWriteError, UnknownTargetError
from qecs.flows import EmissionInputs, TickFlows
from qecs.parameters import BURNED

BODIES_ALL_NODES_MAX = 10_000
_BODIES_DEFAULT_MAX = 64
_BODIES_DEFAULT_BYTES_MAX = 128 * 1024 * 1024
_BODY_BYTES_A_NODE = 40


@dataclass(frozen=True, slots=True)
class Tip:
    """The end of a chain: its height and the hexadecimal hash of its last header."""

    height: int
    hash: str


class Ledger:
    """The chain of one cluster; made by `genesis` or `recover`, never directly.

    Attributes:
        emission, burned, committed: sums since genesis: tokens minted and burned, and transactions, single ones
            included.
        latest_tick: the header of the latest tick, None before the first.
        last_tick: the latest tick that was recorded, 0 before the first.
        tip, height: the end of the chain, and its height.
        supply, supply_genesis: tokens in existence, as the latest header states, and those at the start.
        nodes: number of nodes.
        cluster_bounds: int64, shape (clusters + 1,): cluster c owns the nodes `bounds[c] : bounds[c + 1]`.
    """

    def __init__(self, file: ChainFile) -> None:
        self._file = file
        self._tampered: dict[int, Block] = {}  # altered on purpose, in memory only
        self._forked_nodes: list[int] = []
        self._forked_tip: Tip | None = None
        self._inflation = 0
        self.emission = self.burned = self.committed = 0
        self.latest_tick: Header | None = None
        blocks = verified(file.blocks())
        genesis = next(blocks, None)
        if genesis is None or genesis.body is None:
            raise LedgerCorruptError("height 0: a ledger starts with a genesis block and its body")
        self.supply_genesis = genesis.header.supply
        self.cluster_bounds, self.nodes = file.bounds, int(file.bounds[-1])
        for block in chain([genesis], blocks):
            self._count(block)
        total = int(self.balances().sum()) + sum(self.guest_balances().values())
        if total != self.supply:  # a wrong checkpoint
            raise LedgerCorruptError(f"height {self.height}: balances add up to {total}, supply is {self.supply}")

    @classmethod
    def genesis(
        cls,
        balances: NDArray[np.int64],
        cluster_bounds: NDArray[np.int64],
        *,
        directory: Path | None = None,
        bodies_max: int | None = None,
    ) -> Ledger:
        """Return a new ledger that starts with `balances`.

        Args:
            balances: int64, shape (nodes,), tokens, none negative.
            cluster_bounds: int64, shape (clusters + 1,), cluster c owns `bounds[c] : bounds[c + 1]`.
            directory: where to persist it; must not hold a chain yet. None makes a temporary one.
            bodies_max: tick bodies to hold, of which there are up to twice as many. None holds all up to 10,000 nodes,
                and above that the last 64 or as many as fit into 128 MiB.

        Raises:
            InvalidRequestError: `directory` already holds a chain.
            LedgerWriteError: it cannot be written, or another process has it open.
        """
        nodes = len(balances)
        if bodies_max is None and nodes > BODIES_ALL_NODES_MAX:
            bodies_max = max(1, min(_BODIES_DEFAULT_MAX, _BODIES_DEFAULT_BYTES_MAX // (_BODY_BYTES_A_NODE * nodes)))
        body = Body(BlockKind.GENESIS, balances.astype("<i8").tobytes(), cluster_bounds)
        header = Header(0, BlockKind.GENESIS, NO_HASH, body.root(), int(balances.sum()), 0, 0, 0)
        state = {"bodies_max": bodies_max, **body.to_dict()}
        return cls(ChainFile(directory, state, [Block(header, header.hash(), body)]))

    @classmethod
    def recover(cls, directory: Path) -> Ledger:
        """Return the ledger persisted in `directory`, verified.

        Raises:
            LedgerCorruptError: it is damaged; names the height.
            UnknownTargetError: there is no chain in `directory`.
            LedgerWriteError: another process has it open.
        """
        file = ChainFile(directory)
        try:
            return cls(file)
        except BaseException:
            file.close()
            raise

    def append(self, flows: TickFlows) -> Header:
        """Record the flows of one tick and return the new header.

        Raises:
            InvalidRequestError: the flows create or lose tokens.
            LedgerWriteError: the block could not be persisted; the ledger is unchanged.
        """
        rows = np.array([getattr(flows, name) for name in FLOW_COLUMNS], dtype="<i8")
        _, paid, received, emission, burn = np.add.reduce(rows, axis=1).tolist()
        if received != paid - burn:
            raise InvalidRequestError(
                f"tick {flows.tick}: {paid} paid - {burn} burned does not equal {received} received"
            )
        header = self._add(
            BlockKind.TICK, rows.tobytes(), emission=emission, burn=burn, tick=flows.tick, inputs=flows.inputs
        )
        self._inflation = 0
        return header

    def append_commit(self, entry: CommitEntry) -> Header:
        """Record one transaction and return the new header.

        Raises:
            LedgerWriteError: the block could not be persisted; the ledger is unchanged.
        """
        return self._add(BlockKind.COMMIT, entry.to_bytes(), burn=entry.burned, tick=self.last_tick)

    def close(self) -> None:
        """Release the directory, whose blocks cannot be read any more then."""
        self._file.close()

    def block(self, height: int) -> Block:
        """Return the block at `height`; its body is None if no longer held.

        Raises:
            UnknownTargetError: there is no such block.
        """
        if not 0 <= height <= self.height:
            raise UnknownTargetError(f"no block at height {height}; the tip is {self.height}")
        return self.blocks(height, 1)[0]

    def blocks(self, start: int, limit: int) -> list[Block]:
        """Return up to `limit` blocks from height `start` on; empty after the last one."""
        return [self._tampered.get(block.header.height, block) for block in self._file.blocks(start, limit)]

    def tips(self) -> tuple[list[Tip], NDArray[np.int64]]:
        """Return the different tips that nodes hold, the main chain's first, and for each node the index of its tip."""
        tip_of = np.zeros(self.nodes, dtype=np.int64)
        tip_of[self._forked_nodes] = 1
        return [self.tip] if self._forked_tip is None else [self.tip, self._forked_tip], tip_of

    def entry(self, height: int) -> CommitEntry:
        """Return the transaction in the block at `height`."""
        return next(self._file.commits(height))[1]

    def entries(self) -> Iterator[tuple[int, CommitEntry]]:
        """Yield (height, entry) of every recorded transaction, oldest first."""
        return self._file.commits()

    def balances(self) -> NDArray[np.int64]:
        """Return the balance of every node recomputed from genesis and all blocks, int64, shape (nodes,)."""
        balances = self._file.balances()
        for _, entry in self.entries():
            if entry.sender_node is not None:
                balances[entry.sender_node] -= entry.amount
            if entry.receiver_node is not None:
                balances[entry.receiver_node] += entry.credited
        return balances

    def guest_balances(self) -> dict[str, int]:
        """Return the balance of every account that is not a node, recomputed from all blocks."""
        balances: dict[str, int] = {}
        for _, entry in self.entries():
            if entry.sender_node is None:
                balances[entry.sender] = balances.get(entry.sender, 0) - entry.amount
            if entry.receiver_node is None:
                balances[entry.receiver] = balances.get(entry.receiver, 0) + entry.credited
        return balances

    def tamper(self) -> int:
        """Alter the recorded body of the latest tick, its header unchanged, and return its height.

        Raises:
            UnknownTargetError: there was no tick yet.
        """
        if self.latest_tick is None:
            raise UnknownTargetError("there is no tick yet that could be altered")
        block = self.block(self.latest_tick.height)
        assert block.body is not None  # noqa: S101 - that of the latest tick is always held
        rows = block.body.rows.copy()
        rows[FLOW_COLUMNS.index("received"), 0] += 1
        body = replace(block.body, content=rows.tobytes())
        self._tampered[block.header.height] = replace(block, body=body)
        return block.header.height

    def fork(self, nodes: Sequence[int], depth: int = 3) -> Tip:
        """Give `nodes` (indices) another chain that branches off `depth` blocks below the tip, or after genesis.

        Only its tip is kept, so that only a comparison of the nodes' tips shows the fork. It grows with this chain,
        block by block, and never rejoins it. A second fork replaces the first.

        Raises:
            InvalidRequestError: there is no block yet that could differ.
        """
        if self.height == 0:
            raise InvalidRequestError("there is no block yet in which a fork could differ")
        first, *later_headers = (block.header for block in self.blocks(max(1, self.height + 1 - depth), depth))
        self._forked_nodes, self._forked_tip = list(nodes), Tip(first.height - 1, first.previous_hash)
        for header in (replace(first, root=first.previous_hash), *later_headers):
            self._extend_fork(header)
        return self._forked_tip

    def inflate(self, tokens: int) -> None:
        """Let the supply jump by `tokens` in the next tick's header, without emission."""
        self._inflation += tokens

    def _add(
        self,
        kind: BlockKind,
        content: bytes,
        *,
        burn: int,
        tick: int,
        emission: int = 0,
        inputs: EmissionInputs | None = None,
    ) -> Header:
        """Record a block and return its header."""
        body = Body(kind, content, self.cluster_bounds)
        inflation = self._inflation if kind is BlockKind.TICK else 0
        supply = self.supply + emission - burn + inflation
        header = Header(self.height + 1, kind, self.tip.hash, body.root(), supply, emission, burn, tick, inputs)
        header_text = header.canonical()
        block = Block(header, text_hash(header_text), body)
        self._file.append(block, header_text)
        self._count(block)
        self._extend_fork(header)
        return header

    def _extend_fork(self, header: Header) -> None:
        """Append a block of the main chain to the forked one, too; only its link changes."""
        if self._forked_tip is not None:
            self._forked_tip = Tip(header.height, replace(header, previous_hash=self._forked_tip.hash).hash())

    def _count(self, block: Block) -> None:
        """Take a block for the latest, and add it to the sums."""
        header = block.header
        self.tip = Tip(header.height, block.hash)
        self.height, self.supply, self.last_tick = header.height, header.supply, header.tick
        self.emission += header.emission
        self.burned += header.burn
        if header.kind is BlockKind.TICK:
            self.latest_tick = header
            self.committed += header.burn // BURNED
        elif header.kind is BlockKind.COMMIT:
            self.committed += 1


_FORMAT = 2
_TEMPORARY_BYTES = 2 * 1024**3
_DAMAGED = {sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}
_TABLES = """
CREATE TABLE chain (state TEXT, checksum INTEGER);
CREATE TABLE blocks (height INTEGER PRIMARY KEY, header TEXT, hash TEXT, body BLOB);
CREATE TABLE tick_bodies (height INTEGER PRIMARY KEY, body BLOB);
"""
_SELECT_BLOCKS = """
SELECT height, header, hash, coalesce(blocks.body, tick_bodies.body)
FROM blocks LEFT JOIN tick_bodies USING (height) WHERE height >= ? ORDER BY height LIMIT ?
"""
_BODIES = "FROM tick_bodies JOIN blocks USING (height) WHERE blocks.body IS NULL"
_OLD_BODIES = """
FROM tick_bodies WHERE height <= (SELECT height FROM tick_bodies ORDER BY height DESC LIMIT 1 OFFSET ?)
"""


class ChainFile:
    """The open database of one ledger.

    Table `blocks` holds each header as the JSON text that is hashed, its hash, and the body of genesis and commits.
    `tick_bodies` holds the bodies of ticks, and `chain` the balances before the oldest of these. Every block is on disk
    before `append` returns. Without a directory the database is a temporary one, gone with the process.

    Args:
        directory: where it is; what an earlier release stored there is imported. None makes a temporary one.
        state: starts a new chain with `blocks`: its `bodies_max`, `cluster_bounds` and `balances`. None opens the one
            that is there.
        blocks: the first blocks of a new chain.

    Attributes:
        bounds: int64, shape (clusters + 1,): cluster c owns the nodes `bounds[c] : bounds[c + 1]`.

    Raises:
        InvalidRequestError: `directory` already holds a chain, so none can be started.
        UnknownTargetError: it holds none that could be opened.
        LedgerCorruptError: the chain in it is damaged.
        LedgerWriteError: it cannot be written, or another process has it open.
    """

    def __init__(
        self, directory: Path | None, state: dict[str, Any] | None = None, blocks: Iterable[Block] = ()
    ) -> None:
        self._directory = directory
        with ExitStack() as resources, _translated(directory):
            if directory is None:
                self._connection = resources.enter_context(closing(_connected(_temporary_name())))
                self._connection.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
                _fill(self._connection, state or {}, blocks)
            else:
                if state is None and not holds_chain(directory):
                    raise UnknownTargetError(f"{directory} holds no ledger")
                resources.enter_context(_lock(directory))
                if state is not None and holds_chain(directory):
                    raise InvalidRequestError(f"{directory} already holds a chain: recover it or choose another")
                database = directory / "ledger.db"
                if not database.exists():
                    state, blocks = (state, blocks) if state is not None else read_segments(directory)
                    # Complete under another name first, so that no database ever lacks its first blocks.
                    new = directory / "ledger.new"
                    new.unlink(missing_ok=True)
                    with closing(_connected(new)) as connection:
                        _fill(connection, state, blocks)
                    new.replace(database)
                self._connection = resources.enter_context(closing(_connected(database)))
                self._connection.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")
            text, checksum = self._connection.execute("SELECT state, checksum FROM chain").fetchone() or ("", None)
            if crc32(str(text).encode()) != checksum:
                raise LedgerCorruptError(f"{directory}: the balances are damaged")
            self._state = json.loads(text)
            if self._state["format"] != _FORMAT:
                raise LedgerCorruptError(f"{directory}: expected format {_FORMAT}, got {self._state['format']}")
            self.bounds = np.array(self._state["cluster_bounds"], dtype="<i8")
            for path in _segment_files(directory) if directory else ():
                path.unlink()
            self._release = weakref.finalize(self, resources.pop_all().close)

    def blocks(self, start: int = 0, limit: int = -1) -> Iterator[Block]:
        """Yield up to `limit` blocks from height `start` on, not verified; old ticks lack their bodies.

        Raises:
            LedgerCorruptError: a block is damaged; names the height.
        """
        height = start
        try:
            for height, header, digest, content in self._connection.execute(_SELECT_BLOCKS, (start, limit)):
                yield _stored_block(height, header, digest, content, self.bounds)
        except sqlite3.Error as error:
            raise LedgerCorruptError(f"height {height}: {error}") from error

    def commits(self, start: int = 1) -> Iterator[tuple[int, CommitEntry]]:
        """Yield the height and the content of each single transaction from height `start` on, oldest first."""
        commits = "SELECT height, body FROM blocks WHERE height >= ? AND body IS NOT NULL ORDER BY height"
        for height, body in self._connection.execute(commits, (start,)):
            yield height, CommitEntry(**json.loads(body))

    def balances(self, bodies: str = _BODIES, *values: int) -> NDArray[np.int64]:
        """Return the genesis balances plus all ticks, or those up to some of the stored bodies, without commits."""
        balances = np.array(self._state["balances"], dtype="<i8")
        for (content,) in self._connection.execute(f"SELECT tick_bodies.body {bodies}", values):
            _, paid, received, emitted, _ = Body(BlockKind.TICK, content, self.bounds).rows
            balances += received + emitted - paid
        return balances

    def append(self, block: Block, header_text: str | None = None) -> None:
        """Store the next block, given with its body. Raises LedgerWriteError if it was not stored.

        `header_text` is the canonical text of its header, if the caller has it already.
        """
        header, state, limit = block.header, self._state, self._state["bodies_max"]
        try:
            # Only this connection sees a temporary database, so a commit would just take time.
            with nullcontext() if self._directory is None else self._connection:
                _insert(self._connection, block, header_text or header.canonical())
                if limit and header.kind is BlockKind.TICK and header.tick % limit == 0:
                    state = state | {"balances": self.balances(_OLD_BODIES, limit).tolist()}
                    self._connection.execute(f"DELETE {_OLD_BODIES}", (limit,))
                    self._connection.execute("UPDATE chain SET state = ?, checksum = ?", _row(state))
        except sqlite3.Error as error:
            raise LedgerWriteError(f"cannot write the ledger in {self._directory}: {error}") from error
        self._state = state

    def close(self) -> None:
        """Release the directory; a temporary database can still be read. A second call does nothing."""
        if self._directory is not None:
            self._release()


def holds_chain(directory: Path) -> bool:
    """Return whether `directory` holds a persisted ledger."""
    return (directory / "ledger.db").exists() or bool(_segment_files(directory))


def _connected(name: Path | str) -> sqlite3.Connection:
    return sqlite3.connect(name, check_same_thread=False)


def _temporary_name() -> str:
    """SQLite's name of a temporary database: on disk where a chain of many days fits there, else in memory."""
    with suppress(OSError):
        # Python passes over a TMPDIR that is full, but SQLite does not.
        if (
            disk_usage(os.environ.get("SQLITE_TMPDIR") or os.environ.get("TMPDIR") or gettempdir()).free
            >= _TEMPORARY_BYTES
        ):
            return ""
    return ":memory:"


def _lock(directory: Path) -> AbstractContextManager[object]:
    """Make `directory` if needed, and lock it until the returned context ends."""
    directory.mkdir(parents=True, exist_ok=True)
    try:
        return FileLock(directory / "lock", thread_local=False).acquire(blocking=False)
    except Timeout as error:
        raise LedgerWriteError(f"the ledger in {directory} is locked by another process") from error


def _fill(connection: sqlite3.Connection, state: dict[str, Any], blocks: Iterable[Block]) -> None:
    """Write the first blocks of a chain into a new database."""
    connection.executescript(_TABLES)
    with connection:
        connection.execute("INSERT INTO chain VALUES (?, ?)", _row(state))
        for block in verified(blocks):
            _insert(connection, block, block.header.canonical())


def _row(state: dict[str, Any]) -> tuple[str, int]:
    """Return the row of table `chain`."""
    text = canonical_json({**state, "format": _FORMAT})
    return text, crc32(text.encode())


def _insert(connection: sqlite3.Connection, block: Block, header_text: str) -> None:
    header, content = block.header, None if block.body is None else block.body.content
    is_tick = header.kind is BlockKind.TICK
    row = (header.height, header_text, block.hash, None if is_tick else content)
    connection.execute("INSERT INTO blocks VALUES (?, ?, ?, ?)", row)
    if is_tick and content is not None:
        connection.execute("INSERT INTO tick_bodies VALUES (?, ?)", (header.height, content))


def _stored_block(height: int, header: str, digest: str, content: bytes | None, bounds: NDArray[np.int64]) -> Block:
    """Return a block from its parts as stored, not yet verified."""
    try:
        parsed = Header.from_text(header)
        return Block(parsed, digest, None if content is None else Body(parsed.kind, content, bounds))
    except (ValueError, TypeError) as error:
        raise LedgerCorruptError(f"height {height}: {error}") from error


@contextmanager
def _translated(directory: Path | None) -> Iterator[None]:
    try:
        yield
    except (sqlite3.Error, OSError) as error:
        kind = LedgerCorruptError if getattr(error, "sqlite_errorcode", None) in _DAMAGED else LedgerWriteError
        raise kind(f"cannot use the ledger in {directory}: {error}") from error


_HEAD = struct.Struct("<QII")


def _segment_files(directory: Path) -> list[Path]:
    """Return the files in `directory` that earlier releases wrote, oldest blocks first."""
    segments = sorted(directory.glob("chain-*.log"))
    return segments and [*directory.glob("archive.log"), *segments]


def read_segments(directory: Path) -> tuple[dict[str, Any], Iterator[Block]]:
    """Return the state of the chain in `directory`, as `ChainFile` takes it, and its blocks, not yet verified.

    `chain-<first height>.log` holds blocks, and `archive.log` those of older segments, without the bodies of ticks.
    Both are sequences of records:

        offset  size  content, little-endian
        0       8     length of the payload
        8       4     CRC-32 of the payload
        12      4     CRC-32 of the twelve bytes before
        16      4     length of the metadata
        20      …     metadata, as JSON; then the body of the block

    An incomplete last record is a write that a crash interrupted, and is left out. Anything else that does not fit is
    damage.

    Raises:
        LedgerCorruptError: a record is damaged or missing; names the height. Also while the blocks are read.
    """
    oldest = min(directory.glob("chain-*.log"))
    meta, balances = next(_records(oldest, 0), ({}, b""))
    if meta.get("version") != 1:
        raise LedgerCorruptError(f"height 0: {oldest.name} does not start with a record of version 1")
    state = {
        "bodies_max": meta["bodies_max"],
        "cluster_bounds": meta["bounds"],
        "balances": np.frombuffer(balances, dtype="<i8").tolist(),
    }
    return state, _segment_blocks(directory, meta["first_height"], np.array(meta["bounds"], dtype="<i8"))


def _segment_blocks(directory: Path, archived: int, bounds: NDArray[np.int64]) -> Iterator[Block]:
    """Yield all blocks; a crash may have left some in the archive that are in a segment, too: from `archived` on."""
    height = 0
    for path in _segment_files(directory):
        for meta, content in _records(path, height):
            if meta["record"] == "segment":
                if meta["first_height"] != height:
                    raise LedgerCorruptError(f"height {height}: {path.name} starts at height {meta['first_height']}")
            elif path.name != "archive.log" or height < archived:
                header = canonical_json(meta["header"])
                yield _stored_block(height, header, meta["hash"], content if meta["held"] else None, bounds)
                height += 1


def _records(path: Path, height: int) -> Iterator[tuple[dict[str, Any], bytes]]:
    """Yield the metadata and body of each complete record; `height` is that of the first block."""
    with path.open("rb") as file:
        while len(head := file.read(_HEAD.size)) == _HEAD.size:
            length, checksum, head_checksum = _HEAD.unpack(head)
            intact = crc32(head[:-4]) == head_checksum
            payload = file.read(length) if intact else b""
            if intact and len(payload) < length:
                return
            if not intact or crc32(payload) != checksum:
                raise LedgerCorruptError(f"height {height}: {path.name}: the record is damaged")
            body = 4 + int.from_bytes(payload[:4], "little")
            meta = json.loads(payload[4:body])
            yield meta, payload[body:]
            height += meta["record"] == "block"
