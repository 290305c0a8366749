"""Turns documents of JSON with lists of records, or with records spread over lines, into a line for each record."""

import codecs
import json
import re
from collections.abc import Iterable, Iterator

RECORD_BYTES_MAX = 1 << 20
DAMAGED_MAX = 200  # records after which the next one is searched; each may cost a pass over the text

# A list of records, also as the first value of an object or as Elasticsearch's hits, or records spread over lines.
DOCUMENT = re.compile(
    rb'\s*(?:(?:\{\s*"(?P<key>\w+)"\s*:\s*|\{\s*"took"[^[]{0,1000}"hits"\s*:\s*)?\[\s*(?=\{|\]\s*\})|(?=\{\s*\n))'
)
_HITS = r'\{\s*"took"[^[]{0,1000}"hits"\s*:\s*\['
_OTHER_VALUE = r'"[^"]*+"\s*:\s*(?:"[^"]*+"|[-\w.]++)(?=\s*[,}])'  # behind the list, such as a link to the next page
_FIRST_KEY = re.compile(r'\{\s*("[^"]*+")')
_LINE_BREAK = re.compile(r"[\r\n]\s*")
_DECODER = json.JSONDecoder(parse_int=str, parse_float=str)


def record_lines(pieces: Iterable[bytes], key: bytes | None) -> Iterator[bytes]:
    """The lines of any number of documents, whose lists may stand under a `key`. A damaged record stays a line."""
    splitter = _Splitter(key)
    for piece in codecs.iterdecode(pieces, "utf-8", "replace"):
        yield splitter.lines(piece, is_last=False)
    yield splitter.lines("", is_last=True)


class _Splitter:
    """Keeps the beginning of a record until its end has arrived."""

    def __init__(self, key: bytes | None) -> None:
        opening = rf'\{{\s*"{key.decode()}"\s*:\s*\[' if key else _HITS
        self._between_records = re.compile(rf"(?>[\s,\[\]}}]++|{opening}|{_OTHER_VALUE})*+")
        self._rest = ""
        self._last_record = ""
        self._damaged = 0

    def lines(self, piece: str, *, is_last: bool) -> bytes:
        text = self._rest + piece
        lines = []
        start = self._next_record(text, 0)
        while start < len(text):
            try:
                end = _DECODER.raw_decode(text, start)[1] if text[start] == "{" else None
            except ValueError, RecursionError:
                end = None
            if end is not None:
                self._last_record = _LINE_BREAK.sub("", text[start:end])
                lines.append(self._last_record + "\n")
            elif is_last or len(text) - start > RECORD_BYTES_MAX:
                self._damaged += 1
                end = self._end_of_damage(text, start) if self._damaged <= DAMAGED_MAX else len(text)
                lines.append(text[start:end].rstrip(" \t\r\n,]}") + "\n")
            else:
                break  # the record goes on in the next piece
            start = self._next_record(text, end)
        self._rest = text[start:]
        return "".join(lines).encode()

    def _next_record(self, text: str, position: int) -> int:
        gap = self._between_records.match(text, position)
        return gap.end() if gap else position

    def _end_of_damage(self, text: str, start: int) -> int:
        """Where the next record begins that has the same first key as the last whole one."""
        first_key = _FIRST_KEY.match(self._last_record) or _FIRST_KEY.match(text, start)
        record = first_key and re.compile(r"\{\s*" + re.escape(first_key[1])).search(text, start + 1)
        return record.start() if record else len(text)
