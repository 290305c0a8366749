"""Turns the paths of requests into a bounded number of routes, without identifiers, names of users and queries."""

import re
from typing import Any

import numpy as np
from numpy.typing import NDArray

from controller.readers.logs.requests import UNKNOWN_ROUTE, Route
from controller.readers.logs.spans import SPACE, ZERO, Cache, Indices, Spans, combined, hashes_of, packed

ROUTES_MAX = 2000
CHILDREN_MAX = 100  # different words after the same beginning of a path; further ones are taken for identifiers
DEPTH_MAX = 6  # segments
PATH_BYTES = 64  # that are looked at: one bit for each in a word
MIXED_CASE_MIN, WORD_MIN, WORDS_SHARE = 16, 3, 0.7  # characters of a segment and of a word; share of the letters
PARTS_MAX = 0.28  # for each character; a part begins with each change of case
ANY = "*"
OTHER = Route("", "(other)")
METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE", "PROPFIND"})

Bits = NDArray[Any]  # for each path a number with a bit for each byte

_WORD = re.compile(r"[A-Za-z_.][\w.-]{0,39}", re.ASCII)
_TOKEN = re.compile(r"(?:\D*\d){3}|(?=.*\d)[a-fA-F\d-]{6,}$|(?:.*?[a-z\d][A-Z]){5}|.*[A-Za-z\d]{25}|(?=.*\d)\w{13}")
_PART = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|\d+")
_SYLLABLES = re.compile(r"[^aeiouy]{0,3}(?>[aeiouy]{1,3}[^aeiouy]{0,4})++|(?:https?|html|xml|pdf|csv|sms|grpc)")
_BEFORE_NAME = re.compile(
    r"u|~|(?:user|member|profile|account|customer|author|session|token|key|invite)s?(?:name)?|people|"
    r".*(?:reset|verify|confirm|unsubscribe|activate).*",
    re.IGNORECASE,
)
_NO_SEPARATORS = str.maketrans("", "", "._-")
_ACTION = re.compile(r"me|new|list|search|settings|profile|register|(?:log|sign)[-_]?(?:in|out|up)", re.IGNORECASE)
_FILE = re.compile(r".+(\.(?:js|css|png|jpe?g|gif|svg|ico|webp|woff2?|pdf|mp4|zip))")


class Routes:
    """Finds the route of each request, and appends new routes to `names`."""

    def __init__(self, names: list[Route]) -> None:
        self._names = names
        self._indices: dict[Route, int] = {}
        self._children: dict[str, set[str]] = {}
        self._cache = Cache(np.int32)

    def __call__(self, methods: Spans, targets: Spans) -> NDArray[np.int32]:
        """The index of each route; a target is a path or a URL, and anything may follow a space."""
        paths, within = _paths(_without_origin(targets))
        blank = _identifiers(paths, within)
        paths *= _unpacked(within & ~blank)

        def indices(rows: Indices) -> list[int]:
            blanked = paths[rows] + _unpacked(blank[rows]) * np.uint8(ZERO)  # so Python sees few different ones
            texts = blanked.view(f"S{blanked.shape[1]}")[:, 0].tolist()
            pairs = zip(methods.take(rows).strings(), texts, strict=True)
            return [self._index(method, path.decode(errors="replace")) for method, path in pairs]

        hashes = combined(combined(blank.astype(np.uint64), methods.hashes()), hashes_of(paths))
        return self._cache.values(hashes, indices)

    def _index(self, method: str, path: str) -> int:
        route = Route(method if method in METHODS else "", self._pattern(path))
        is_full = len(self._names) - (UNKNOWN_ROUTE in self._indices) >= ROUTES_MAX - 1
        return self.number_of(OTHER if is_full and route not in self._indices else route)

    def number_of(self, route: Route) -> int:
        """The index of a route."""
        if route not in self._indices:
            self._indices[route] = len(self._names)
            self._names.append(route)
        return self._indices[route]

    def _pattern(self, path: str) -> str:
        if path in {"", "-"}:
            return ""
        segments = re.split(r"[;#]", path.replace("\\/", "/"), maxsplit=1)[0].split("/")
        if len(path) == PATH_BYTES:
            segments[-1] = ANY  # it is cut
        pattern, previous = "", ""
        for depth, segment in enumerate(segments[: DEPTH_MAX + 1]):
            is_name = _BEFORE_NAME.fullmatch(previous) and not _ACTION.fullmatch(segment)
            word = segment and (ANY if is_name else self._word(pattern, segment))
            pattern, previous = f"{pattern}/{word}" if depth else word, segment
        return pattern

    def _word(self, parent: str, segment: str) -> str:
        """The segment if it names a kind of request, else a wildcard."""
        if _WORD.fullmatch(segment) and not _is_token(segment):
            if parent not in self._children and len(self._names) < ROUTES_MAX:
                self._children[parent] = set()
            children = self._children.get(parent, set())
            if segment in children or len(children) < CHILDREN_MAX:
                children.add(segment)
                return segment
        return ANY + (file[1] if (file := _FILE.fullmatch(segment)) else "")


def _is_token(segment: str) -> bool:
    """Whether a segment looks random. A long one in both cases does, unless most of its letters form words."""
    if _TOKEN.match(segment):
        return True
    if len(segment) < MIXED_CASE_MIN or segment.islower():
        return False
    if len(parts := _PART.findall(segment)) > PARTS_MAX * len(segment):
        return True
    words = [part for part in parts if len(part) >= WORD_MIN and _SYLLABLES.fullmatch(part.lower())]
    in_words = sum(len(word) for word in words if segment.isupper() or not word.isupper() or len(word) == WORD_MIN)
    return in_words < WORDS_SHARE * len(segment.translate(_NO_SEPARATORS))


def _without_origin(targets: Spans) -> Spans:
    """Without the http://host:port that a proxy's clients and AWS write."""
    text = targets.text
    is_url = text.has(targets.starts, b"h") & (targets.lengths > len("http://"))
    if not is_url.any():
        return targets
    is_url &= text.has(targets.starts + 4, b"://") | text.has(targets.starts + 4, b"s://")
    paths = text.find(np.minimum(targets.starts + len("https://"), targets.ends), targets.ends, b"/? ")
    return Spans(text, np.where(is_url, paths, targets.starts), targets.ends)


def _paths(targets: Spans) -> tuple[NDArray[np.uint8], Bits]:
    """The first bytes of each target as a row, and which of them belong to its path."""
    windows = targets.text.windows(targets.starts, _width(int(targets.lengths.max())))
    is_end = windows == SPACE
    is_end |= windows == ord("?")
    ends = packed(is_end)
    ends |= ends.dtype.type(1) << np.minimum(targets.lengths, PATH_BYTES).astype(ends.dtype)
    within = ~ends & (ends - 1)
    width = _width(int(within.max()).bit_length())
    return np.ascontiguousarray(windows[:, :width]), within.astype(f"<u{width // 8}", copy=False)


def _width(length: int) -> int:
    return next((width for width in (PATH_BYTES // 4, PATH_BYTES // 2) if length <= width), PATH_BYTES)


def _identifiers(paths: NDArray[np.uint8], within: Bits) -> Bits:
    """The bytes of identifiers: of runs between slashes and dots that begin with a digit, or have three."""
    digits: Bits = packed(paths - np.uint8(ZERO) < 10) & within  # noqa: PLR2004 - digits
    if not digits.any():
        return digits
    inside: Bits = packed(paths | np.uint8(1) != ord("/")) & within  # the dot is the byte before the slash

    def to_end(marks: Bits) -> Bits:
        """From each mark to the end of its run, by the carry of an addition."""
        return np.asarray((((inside + marks) ^ inside) | marks) & inside)

    third = digits & (to_end(digits & (to_end(digits) << 1)) << 1)
    blank, reach = to_end(third | (digits & ~(inside << 1))), inside
    for shift in (1, 2, 4, 8, 16, 32)[: paths.shape[1].bit_length() - 1]:  # back to the beginning of the run
        blank |= (blank >> shift) & reach
        reach = reach & (reach >> shift)
    return blank


def _unpacked(bits: Bits) -> NDArray[np.uint8]:
    return np.unpackbits(bits.view(np.uint8), bitorder="little").reshape(len(bits), -1)
