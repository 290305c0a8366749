"""Reads pages of a ledger's history from replicas that may lag, or may have pruned their old blocks."""

from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from controller.cluster.ledger.chain_audit import ChainAudit
from controller.runtime.plant import LedgerState, Plant
from metrics.errors import PlantUnavailableError

Block = Mapping[str, Any]

PAGE_BLOCKS = 500  # the most in one request
PAGE_BLOCKS_MIN = 5
PAGE_ENTRIES = 50_000  # blocks times nodes in one request


class Contradiction(NamedTuple):
    """How a ledger's answers differ from the history that was audited."""

    text: str
    height: int  # of the first entry that they lack, or show otherwise
    may_be_lag: bool = False  # whether a replica that is behind would answer so
    stops_audit: bool = True  # whether the new entries cannot be followed meanwhile
    is_confirmed: bool = False  # whether hashes prove it, so that it need not last


def read_pages(
    plant: Plant, state: LedgerState, audit: ChainAudit, last_height: int, overdue_height: int, new_height: int = 0
) -> Iterator[Sequence[Block]]:
    """Yield the pages after the blocks of `audit`, and an empty one before each request. The caller audits each.

    They end at `last_height`, or where the replica that answers does. Pruned blocks are skipped in `audit`.
    `new_height` is that of the first block that no earlier audit has read.
    """
    while audit.blocks <= last_height:
        yield ()
        page = _page(plant, audit.blocks, min(page_blocks(state), last_height + 1 - audit.blocks))
        start = height_of(page[0]) if page else None
        # An empty answer means "not yet" or "no longer". Only a block that every replica should have can be pruned.
        if start is None and (audit.blocks <= max(1, overdue_height) or audit.tip[1] is None):
            start = yield from _oldest_height(plant, audit.blocks, state.tip.height)
            if start is not None and (page := _page(plant, audit.blocks, 1)):
                start = height_of(page[0])
        if start is None and audit.blocks < new_height <= last_height and hash_at(plant, new_height):
            start = new_height  # blocks that were only to be read again must not hold up the new ones
        if start is None:
            return
        if start == audit.blocks or (page and _has_hole(plant, audit.blocks)):
            yield page
        else:
            audit.skip_to(start)


def page_blocks(state: LedgerState) -> int:
    """How many blocks of this ledger fit into one request."""
    return min(PAGE_BLOCKS, max(PAGE_BLOCKS_MIN, PAGE_ENTRIES // max(1, len(state.node_tips))))


def height_of(block: Block) -> int:
    """The height that a block states. Raises `PlantUnavailableError` if it has none."""
    header = block.get("header")
    height = header.get("height") if isinstance(header, Mapping) else None
    if type(height) is not int:
        raise PlantUnavailableError("GET /ledger/blocks gave a block without a whole number in header.height")
    return height


def hash_at(plant: Plant, height: int) -> str | None:
    """The hash of a block; None if the replica that answers does not have it."""
    page = _page(plant, height, 1)
    digest = page[0].get("hash") if page and height_of(page[0]) == height else None
    return digest if isinstance(digest, str) else None


def is_contradicted(plant: Plant, page: Sequence[Block]) -> bool:
    """Whether a second request shows other blocks. One that is pruned, or not there yet, contradicts nothing."""
    start = height_of(page[0])
    plant.ledger()  # a plant may keep a list without pages until this is called
    again = _page(plant, start, len(page))
    if not again or height_of(again[0]) != start:
        return False
    return any(second.get("body") is not None and first != second for first, second in zip(page, again, strict=False))


def _page(plant: Plant, start: int, limit: int) -> Sequence[Block]:
    """The blocks from `start` on. They begin later if the ledger has pruned that one, and are none if it lacks it."""
    page = plant.blocks(start, limit)
    if page and height_of(page[0]) < start:
        raise PlantUnavailableError(f"GET /ledger/blocks gave block {height_of(page[0])}, but `from` was {start}")
    return page


def _has_hole(plant: Plant, height: int) -> bool:
    """Whether one answer has blocks on both sides of this height, but not its own. Pruning cannot explain that."""
    heights = [height_of(block) for block in _page(plant, height - 1, 2)] if height > 1 else []
    return len(heights) > 1 and heights[0] == height - 1 and heights[1] > height


def _oldest_height(plant: Plant, missing_height: int, tip_height: int) -> Generator[Sequence[Block], None, int | None]:
    """The height of the oldest block above a missing one; None if there is none. Yields before each request."""
    present_height = None
    distance = 0
    while present_height is None and tip_height - distance > missing_height:  # the replica may lack the newest too
        yield ()
        if page := _page(plant, tip_height - distance, 1):
            present_height = height_of(page[0])
        distance = 2 * distance + 1
    while present_height is not None and present_height - missing_height > 1:
        yield ()
        middle = (missing_height + present_height) // 2
        if _page(plant, middle, 1):
            present_height = middle
        else:
            missing_height = middle
    return present_height
