"""Searches, compares and converts one field of all lines of a block at once, with numpy on the block's bytes.

A regular expression takes several times as long for a line as all of this together. Python sees a value only the first
time that it occurs (`Cache`). docs/results.md has the figures.
"""

import hashlib
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, reduce
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import DTypeLike, NDArray

Indices = NDArray[np.intp]
Flags = NDArray[np.bool_]
Floats = NDArray[np.float64]
Hashes = NDArray[np.uint64]
Words = NDArray[np.uint64]  # with a bit for each of some bytes

WORD = 8  # bytes
WIDTH_MAX = 256  # bytes of a value that are compared
MARGIN = bytes(2 * WIDTH_MAX)  # around a text, so that a window may reach beyond it
WORD_BITS = 8 * WORD  # bytes of the widest window that one word has a bit for
QUOTE, SPACE, NEWLINE, DASH, COMMA, COLON, ZERO, BACKSLASH = b'" \n-,:0\\'

_KEYS = np.frombuffer(os.urandom(WIDTH_MAX), np.uint64) | np.uint64(1)
_MIXER = np.uint64(0x9E3779B97F4A7C15)
_ALL_BITS = ~np.uint64(0)
_SLOT_BITS = 16
_COLUMNS_MAX = 4  # words of a hash that are added one at a time
_BYTES_COMPARED_MAX = 2  # of a literal, one at a time
_GAP_MAX = 5  # bytes between two fields that are hashed as one
_RARE = 8  # a search of their own costs little for one in so many rows
_NEAR_SEARCHES_MIN = 3  # for one byte within a window, from which its bits pay
_PIECE_BYTES = 1 << 17  # of a pass over the whole text, so that its flags stay in the processor's cache


class _Windows(NamedTuple):
    """The bytes from some starts on, and a bit for each place of those that were searched for."""

    starts: Indices
    rows: NDArray[np.uint8]
    bits: dict[bytes, Words]


class Text:
    """Whole lines, each with its newline. All positions are indices into `data`, which begins with a margin."""

    def __init__(self, *parts: bytes | memoryview) -> None:
        self.data = _without_escapes(b"".join((MARGIN, *parts, MARGIN)))
        self.bytes = np.frombuffer(self.data, np.uint8)
        # As one string, in which numpy searches between any positions. It would look for its end among final zeros.
        self._string = np.ndarray((1,), f"S{len(self.data) - len(MARGIN)}", self.data)
        self._latest = _Windows(np.zeros(0, np.intp), np.zeros((0, WORD_BITS), np.uint8), {})
        self._windows: dict[int, NDArray[Any]] = {}

    def lines(self) -> Spans:
        """All lines, without their ends and the spaces before these."""
        ends = self._rare_positions(NEWLINE)
        starts = np.append(len(MARGIN), ends + 1)[:-1]
        for _ in range(4):
            last = self.at(ends - 1)
            is_padded = ((last == SPACE) | (last == ord("\r"))) & (ends > starts)
            if not is_padded.any():
                break
            ends = ends - is_padded
        return Spans(self, starts, ends)

    def at(self, positions: Indices, offset: int = 0) -> NDArray[np.uint8]:
        """The byte at an offset from each position."""
        return self.bytes[offset:].take(positions, mode="wrap")  # the quickest mode; no position is beyond the margin

    def windows(self, starts: Indices, width: int) -> NDArray[np.uint8]:
        """A copy of the `width` bytes from each start, as rows. Whatever the width, it costs four calls of `at`."""
        if width not in self._windows:
            dtype = "u8" if width == WORD else f"V{width}"  # numbers are copied faster
            self._windows[width] = np.ndarray((len(self.data) - width + 1,), dtype, self.data, 0, (1,))
        return np.asarray(self._windows[width][starts].view(np.uint8).reshape(-1, width))

    def has(self, starts: Indices, literal: bytes, known: int = 0) -> Flags:
        """Whether a literal stands at each start; its first `known` bytes need not be compared."""
        if len(literal) - known > _BYTES_COMPARED_MAX:
            return np.strings.startswith(self._string, literal, starts)
        matches = np.ones(len(starts), np.bool_)
        for offset in range(known, len(literal)):
            matches &= self.at(starts, offset) == literal[offset]
        return matches

    def search(self, starts: Indices, ends: Indices, literal: bytes) -> Indices:
        """The first place of a literal from each start; its end if there is none before that."""
        positions = np.strings.find(self._string, literal, starts, ends)
        return np.minimum(positions.view(np.uintp), ends.view(np.uintp)).view(np.intp)  # -1 becomes the largest number

    def search_last(self, starts: Indices, ends: Indices, literal: bytes) -> Indices:
        """The last place of a literal between each start and its end; -1 if there is none."""
        return np.asarray(np.strings.rfind(self._string, literal, starts, ends))

    def count(self, starts: Indices, ends: Indices, literal: bytes) -> Indices:
        """How often a literal stands between each start and its end."""
        return np.asarray(np.strings.count(self._string, literal, starts, ends))

    def find(self, starts: Indices, ends: Indices, delimiters: bytes, searches: int = 1) -> Indices:
        """The first of any of the bytes in `delimiters` from each start; its end if there is none before that.

        `searches` for the same byte follow each other. Most fields are short, so one window may serve them all.
        """
        earlier, windows, bits = self._latest
        if len(earlier) == len(starts) > 0 and self._may_serve(starts, delimiters, searches):
            if delimiters not in bits:
                bits[delimiters] = packed(windows == delimiters[0])
            shifts = (starts - earlier).view(np.uint64)  # no bit is left for a start before the earlier one
            offsets, rows = _lowest_bits(np.right_shift(bits[delimiters], shifts, out=shifts))
            if len(rows) * _RARE <= len(starts):
                return self._found(starts, ends, delimiters, offsets, rows)
        if len(delimiters) == 1 and not self._are_near(starts, delimiters, searches):
            return self.search(starts, ends, delimiters)
        windows = self.windows(starts, WORD_BITS if len(delimiters) == 1 else WORD_BITS // 2)
        hits = windows == delimiters[0]
        for byte in delimiters[1:]:
            hits |= windows == byte
        hit_bits = packed(hits)
        if len(delimiters) == 1:
            self._latest = _Windows(starts.copy(), windows, {delimiters: hit_bits})
        return self._found(starts, ends, delimiters, *_lowest_bits(hit_bits))

    def _found(
        self, starts: Indices, ends: Indices, delimiters: bytes, offsets: NDArray[np.uint8], rows: Indices
    ) -> Indices:
        """The positions at these offsets. In `rows` the window was too short, so the search is repeated."""
        positions = offsets.astype(np.intp)
        positions += starts
        if rows.size:
            positions[rows] = np.min(
                [self.search(starts[rows], ends[rows], bytes([byte])) for byte in delimiters], axis=0
            )
        return np.minimum(positions, ends, out=positions)

    def _may_serve(self, starts: Indices, delimiters: bytes, searches: int) -> bool:
        """Whether the latest windows are worth a look, by one of the rows."""
        row = len(starts) // 2
        start, first = starts.item(row), self._latest.starts.item(row)
        if len(delimiters) > 1 or start < first:
            return False
        hits = self.data.count(delimiters, start, first + WORD_BITS - 1)
        return hits > 0 if delimiters in self._latest.bits else min(hits, searches) >= _NEAR_SEARCHES_MIN

    def _are_near(self, starts: Indices, byte: bytes, searches: int) -> bool:
        """Whether one window serves several searches, by three of the rows."""
        samples = starts[[0, len(starts) // 2, -1]].tolist() if len(starts) else [0]
        hits = min(self.data.count(byte, start, start + WORD_BITS) for start in samples)
        return min(hits, searches) >= _NEAR_SEARCHES_MIN

    def _packed(self, byte: int) -> NDArray[np.uint8]:
        """A bit for each byte of the text, which is set where it has this value."""
        pieces = (self.bytes[start : start + _PIECE_BYTES] for start in range(0, len(self.bytes), _PIECE_BYTES))
        return np.concatenate([np.packbits(piece == byte, bitorder="little") for piece in pieces])

    def _rare_positions(self, byte: int) -> Indices:
        """Where a byte stands, found 32 bytes at a time. That is faster if it never stands twice among these."""
        bits = self._packed(byte)
        bitmasks = bits[: len(bits) - len(bits) % 4].view("<u4")  # the rest is margin
        (positions,) = (bitmasks != 0).nonzero()
        marked = bitmasks[positions]
        below = marked - np.uint32(1)
        if (marked & below).any():
            return np.flatnonzero(self.bytes == byte)
        return np.asarray(positions * 32 + np.bitwise_count(below))

    @cached_property
    def key_ends(self) -> tuple[Indices, NDArray[np.uint8]]:
        """The closing quote of each key of JSON, and the `key_code` of the key."""
        quotes, codes = [], []
        for start in range(len(MARGIN), len(self.bytes) - 1, _PIECE_BYTES):
            piece = self.bytes[start - 2 : start + _PIECE_BYTES + 1]
            is_end = piece[3:] == COLON
            is_end &= piece[2:-1] == QUOTE
            (positions,) = is_end.nonzero()
            codes.append(piece.take(positions, mode="wrap") * np.uint8(31) + piece[1:].take(positions, mode="wrap"))
            quotes.append(positions + start)
        return np.concatenate(quotes), np.concatenate(codes)


def _without_escapes(data: bytes) -> bytes:
    """A text of the same length, in which no quote within a value is left."""
    if b"\\" not in data:
        return data
    text = np.frombuffer(data, np.uint8)
    positions = np.flatnonzero(text == BACKSLASH)
    escaped = text.take(positions + 1)
    if (escaped == BACKSLASH).any():  # only this goes from left to right, but it takes several times as long
        return data.replace(b"\\\\", b"__").replace(b'\\"', b"_'")
    if not (positions := positions[escaped == QUOTE]).size:
        return data
    text = text.copy()
    text[positions], text[positions + 1] = b"_'"
    return text.tobytes()


def packed(flags: Flags) -> NDArray[Any]:
    """Each row of 16, 32 or 64 flags as a number; the first flag is its lowest bit."""
    return np.packbits(flags.ravel(), bitorder="little").view(f"<u{flags.shape[1] // 8}")


def _lowest_bits(bitmasks: NDArray[np.unsignedinteger]) -> tuple[NDArray[np.uint8], Indices]:
    """The place of the lowest bit of each word, and the rows that have none below the highest place."""
    below = bitmasks - 1
    below ^= bitmasks
    counts = np.bitwise_count(below)
    return counts - np.uint8(1), (counts == 8 * bitmasks.itemsize).nonzero()[0]


def key_code(key: bytes) -> int:
    """A byte that tells most keys of JSON apart, by their last two letters."""
    return ((b'"' + key)[-2] * 31 + key[-1]) % 256


@dataclass(frozen=True)
class Spans:
    """A piece of the text for each row."""

    text: Text
    starts: Indices
    ends: Indices

    def __len__(self) -> int:
        return len(self.starts)

    @cached_property
    def lengths(self) -> Indices:
        """In bytes."""
        return self.ends - self.starts

    def take(self, rows: Indices | Flags) -> Self:
        """Some of the rows."""
        return type(self)(self.text, self.starts[rows], self.ends[rows])

    def where(self, condition: Flags, other: Spans) -> Self:
        """These spans where the condition holds, else the other ones."""
        starts, ends = np.where(condition, self.starts, other.starts), np.where(condition, self.ends, other.ends)
        return type(self)(self.text, starts, ends)

    def raw(self, row: int) -> bytes:
        """The bytes of one row."""
        return self.text.data[self.starts[row] : self.ends[row]]

    def strings(self) -> list[str]:
        """All rows as text."""
        data, pairs = self.text.data, zip(self.starts.tolist(), self.ends.tolist(), strict=True)
        return [data[start:end].decode(errors="replace") for start, end in pairs]

    def is_missing(self) -> Flags:
        """Whether each is empty or a dash."""
        is_missing = self.lengths <= 1
        if is_missing.any():
            is_missing &= (self.lengths <= 0) | (self.text.at(self.starts) == DASH)
        return is_missing

    def before(self, literal: bytes) -> Self:
        """Each up to a literal."""
        return type(self)(self.text, self.starts, self.text.search(self.starts, self.ends, literal))

    def after(self, head: Spans, gap: int | Indices = 1) -> Self:
        """What follows a `head` and a gap of some bytes."""
        return type(self)(self.text, np.minimum(head.ends + gap, self.ends), self.ends)

    def padded(self, width: int | None = None) -> NDArray[np.uint8]:
        """The bytes as rows, filled up with zeros or cut; by default as wide as the longest, in whole words."""
        if width is None:
            width = min(WIDTH_MAX, max(WORD, -(-int(self.lengths.max(initial=0)) // WORD) * WORD))
        windows = self.text.windows(self.starts, width)
        if (shortest := self.lengths.min(initial=width)) >= width:
            return windows
        if shortest >= width - WORD:  # only the last word has more than the text
            last = windows.view("<u8")[:, -1]
            last &= ~(_ALL_BITS << ((self.lengths - (width - WORD)) << 3).view(np.uint64))
        else:
            windows &= _masks(width).take(self.lengths, axis=0, mode="clip")
        return windows

    def hashes(self, keys: Hashes = _KEYS) -> Hashes:
        """A number for each text, 0 for an empty one. By default the keys are random ones of this process."""
        return hashes_of(self.padded(), keys)


def keys_from(secret: bytes) -> Hashes:
    """Keys for hashes."""
    return np.frombuffer(hashlib.shake_128(secret).digest(WIDTH_MAX), np.uint64) | np.uint64(1)


def hashes_of(padded: NDArray[np.uint8], keys: Hashes = _KEYS) -> Hashes:
    """The hash of each row, whatever the number of zeros at its end."""
    chunks = padded.view(np.uint64) * _MIXER
    chunks ^= chunks >> np.uint64(29)
    if chunks.shape[1] > _COLUMNS_MAX:
        chunk_keys = keys[: chunks.shape[1]]
        sums = np.einsum("ij,j->i", chunks, chunk_keys)
        return np.asarray(sums)
    hashes = chunks[:, 0] * keys[0]
    for column in range(1, chunks.shape[1]):
        hashes += chunks[:, column] * keys[column]
    return np.asarray(hashes)


def joint_hashes(hashes: Hashes, fields: Iterable[Spans]) -> Hashes:
    """Hashes combined with those of several fields. A field that directly follows the one before is read with it."""
    parts: list[Spans] = []
    for spans in fields:
        if parts and _are_neighbours(parts[-1], spans):
            parts[-1] = Spans(spans.text, parts[-1].starts, spans.ends)
        else:
            parts.append(spans)
    return reduce(combined, (spans.hashes() for spans in parts), hashes)


def _are_neighbours(first: Spans, second: Spans) -> bool:
    gap = second.starts[0] - first.ends[0]
    return bool(
        0 < gap <= _GAP_MAX
        and (second.starts - first.ends == gap).all()
        and (second.ends - first.starts).max() <= WIDTH_MAX
    )


def combined(first: Hashes, second: Hashes) -> Hashes:
    """The hash of a pair."""
    return first * _MIXER + second


@cache
def _masks(width: int) -> NDArray[np.uint8]:
    return np.tri(width + 1, width, -1, np.uint8) * np.uint8(255)


class Cache:
    """Remembers a value for each of the latest hashes, in a table of fixed size."""

    def __init__(self, dtype: DTypeLike) -> None:
        self._hashes = np.zeros(1 << _SLOT_BITS, np.uint64)
        self._hashes[0] = 1 << 63  # no slot begins with a hash that leads to it
        self._values = np.zeros(1 << _SLOT_BITS, dtype)

    def values(self, hashes: Hashes, compute: Callable[[Indices], Sequence[Any] | NDArray[Any]]) -> NDArray[Any]:
        """The value of each hash. `compute` gets the first row of each unknown hash, in the order of the rows."""
        slots = (hashes >> np.uint64(64 - _SLOT_BITS)).view(np.intp)
        values = self._values.take(slots, mode="wrap")
        (unknown,) = (self._hashes.take(slots, mode="wrap") != hashes).nonzero()
        if unknown.size:
            distinct, inverse = np.unique(hashes[unknown], return_inverse=True)
            first = np.empty(len(distinct), np.intp)
            first[inverse[::-1]] = unknown[::-1]
            rows = np.sort(first)
            values[rows] = compute(rows)
            values[unknown] = values[first][inverse]
            self._hashes[slots[rows]], self._values[slots[rows]] = hashes[rows], values[rows]
        return values


class Converter:
    """Applies a function of a text to spans, once for each distinct text."""

    def __init__(self, convert: Callable[[str], float], dtype: DTypeLike) -> None:
        self._convert = convert
        self._cache = Cache(dtype)

    def __call__(self, spans: Spans) -> NDArray[Any]:
        """The value of each span."""
        return self._cache.values(spans.hashes(), lambda rows: list(map(self._convert, spans.take(rows).strings())))
