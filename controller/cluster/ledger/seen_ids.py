"""Remembers the ids of a ledger's transactions in a table of fixed size, to find those that were executed twice."""

from hashlib import blake2b

import numpy as np

BUCKETS = 2**16
SLOTS = 8  # in a bucket. The table takes 8 MiB, and loses almost no id among the latest 100,000
STORED_MAX = 5000  # the recheck of old entries brings the others back after a restart


class SeenIds:
    """A digest and the height of each id. A full bucket forgets its oldest one.

    Args:
        stored: what `as_plain` has returned.
    """

    def __init__(self, stored: list[list[int]] | None = None) -> None:
        self._digests = np.zeros(BUCKETS * SLOTS, np.int64).data
        self._heights = np.zeros(BUCKETS * SLOTS, np.int64).data
        for digest, height in stored or ():
            self._add(digest, height)

    def add(self, transaction: str, height: int) -> int | None:
        """Remember an id. Returns the height at which it was seen before, if there is one."""
        digest = blake2b(transaction.encode(errors="surrogatepass"), digest_size=8).digest()
        return self._add(int.from_bytes(digest, signed=True), height)

    def as_plain(self) -> list[list[int]]:
        """The latest ids as JSON values."""
        digests = np.asarray(self._digests)
        heights = np.asarray(self._heights)
        (latest,) = np.nonzero((digests != 0) & (heights > heights.max() - STORED_MAX))
        return np.column_stack((digests[latest], heights[latest])).tolist()  # type: ignore[no-any-return]

    def _add(self, digest: int, height: int) -> int | None:
        start = digest % BUCKETS * SLOTS
        digests = self._digests[start : start + SLOTS].tolist()
        if digest in digests:
            return self._heights[start + digests.index(digest)]
        if 0 in digests:
            slot = start + digests.index(0)
        else:
            slot = min(range(start, start + SLOTS), key=self._heights.__getitem__)
            if self._heights[slot] > height:
                return None
        self._digests[slot] = digest
        self._heights[slot] = height
        return None
