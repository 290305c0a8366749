"""Turns the bytes of one source into whole lines: joins what was cut, and takes lines out of envelopes of JSON."""

import codecs
import json
import re
from functools import lru_cache
from typing import Any

from controller.readers.logs import columns, json_documents
from controller.readers.logs.formats import TABLE

LINE_BYTES_MAX = 1 << 20
TOO_LONG = b"a line is longer than the limit\n"  # stands for it, and is counted as unread

_ENVELOPES: list[str] = TABLE["lines"]["envelopes"]
_CRI = re.compile(rb"(?:\[pod/\S+\] |[\w.@-]+ +\| |\S+\.log:)?(\d{4}-\d\d-\d\dT\S+ (std(?:out|err))) ([PF])(?: |$)")
_COLOUR = re.compile(rb"\x1b\[[\d;]{0,20}m")
_DOCKER = b'{"log":'
_BEGINNING_BYTES = 4096
_BATCH = re.compile(rb'^\{\s*"(records)"\s*:\s*\[.*\n', re.MULTILINE)  # a payload of Azure's Event Hubs


class Stream:
    """The lines of one file, socket or pod."""

    def __init__(self) -> None:
        self._cut = b""  # the beginning of a line
        self._is_skipping = False  # the rest of a line that is too long
        self._is_first = True
        self._partial: dict[bytes, bytes] = {}  # what the container runtime has cut, for each of its streams
        self._has_line_ends = False  # its envelopes do, so that one without is partial

    def lines(self, data: bytes) -> list[bytes | memoryview]:
        """The parts of a text of whole lines, which is empty if no line has ended."""
        if self._is_first and data:
            data, self._is_first = data.removeprefix(codecs.BOM_UTF8), False
        if b"\0" in data:  # a file that was truncated while a program wrote to it has a hole
            data = data.replace(b"\0", b"")
        if b"\x1b" in data:
            data = _COLOUR.sub(b"", data)
        if self._is_skipping:
            _, newline, data = data.partition(b"\n")
            self._is_skipping = not newline
        end = data.rfind(b"\n") + 1
        parts: list[bytes | memoryview] = [self._cut, memoryview(data)[:end]] if end else []
        head = self._cut + data[: data.find(b"\n")] if end else b""
        self._cut = data[end:] if end else self._cut + data
        if len(self._cut) > LINE_BYTES_MAX:
            parts, self._cut, self._is_skipping = [*parts, TOO_LONG], b"", True
        if _CRI.match(head) and (self._partial or b" P " in head or b" P " in data):
            return [self._joined(b"".join(parts))]
        if head.startswith(b"{") and _envelope_of(_parsed(head)):
            return [self._unwrapped(b"".join(parts))]
        beginning = head + data[:_BEGINNING_BYTES]  # other logs are spared a search of all their text
        if b'"records"' in beginning or (b'"properties"' in beginning and b'"records"' in data):
            return [_BATCH.sub(_lines_of_batch, b"".join(parts))]
        return parts

    def rest(self) -> list[bytes | memoryview]:
        """The last line if it has no end, when the source has ended."""
        parts = self.lines(b"\n") if self._cut else []
        parts += [partial + b"\n" for partial in self._partial.values()]
        self._partial.clear()
        return parts

    def _whole(self, stream: bytes, text: bytes, *, is_partial: bool) -> bytes:
        """A line with its end, or nothing while it goes on."""
        text = self._partial.pop(stream, b"") + text
        if not is_partial:
            return text + b"\n"
        if len(text) > LINE_BYTES_MAX or len(self._partial) > 2:  # noqa: PLR2004 - stdout and stderr
            return TOO_LONG
        self._partial[stream] = text
        return b""

    def _joined(self, text: bytes) -> bytes:
        """With the partial lines of a container runtime joined."""
        lines = []
        for line in text.split(b"\n")[:-1]:
            if (match := _CRI.match(line)) is None:
                lines.append(line + b"\n")
                continue
            start = b"" if match[2] in self._partial else line[: match.end(1)] + b" F "
            lines.append(self._whole(match[2], start + line[match.end() :], is_partial=match[3] == b"P"))
        return b"".join(lines)

    def _unwrapped(self, text: bytes) -> bytes:
        """With each envelope replaced by its line."""
        lines = text.split(b"\n")[:-1]
        records = _parsed(b"[%b]" % b",".join(lines))
        if not isinstance(records, list) or len(records) != len(lines):
            records = list(map(_parsed, lines))
        self._has_line_ends |= b'\\n",' in text or b'\\n"}' in text
        unwrapped = []
        for line, record in zip(lines, records, strict=True):
            if not (key := _envelope_of(record)):
                unwrapped.append(line + b"\n")
                continue
            inner = record[key].encode(errors="replace")
            has_end = inner.endswith(b"\n")
            is_partial = not has_end and line.startswith(_DOCKER) and self._has_line_ends
            stream = b"stderr" if record.get("stream") == "stderr" else b"stdout"
            unwrapped.append(self._whole(stream, inner.removesuffix(b"\n"), is_partial=is_partial))
        return b"".join(unwrapped)


def _lines_of_batch(batch: re.Match[bytes]) -> bytes:
    return b"".join(json_documents.record_lines([batch[0]], batch[1]))


def _parsed(text: bytes) -> Any:  # noqa: ANN401 - any JSON
    try:
        return json.loads(text.decode(errors="replace"))
    except ValueError, RecursionError:
        return None


def _envelope_of(record: Any) -> str:  # noqa: ANN401 - any JSON
    """The key whose value is a line of a log; "" if the record is no envelope."""
    keys = _envelope_keys(tuple(record)) if isinstance(record, dict) else ()
    return next((key for key in keys if isinstance(record[key], str)), "")


@lru_cache(256)
def _envelope_keys(keys: tuple[str, ...]) -> tuple[str, ...]:
    """The keys that may have a line. A record with a status is a request itself, unless a shipper has added that."""
    names = [columns.plain_name(key)[0] for key in keys]
    is_request = any(
        re.fullmatch(TABLE["names"]["status"][0], name) or name in {"res", "response", "http"} for name in names
    )
    if is_request and not ("log" in keys and set(keys) & set(TABLE["lines"]["shippers"])):
        return ()
    return tuple(key for key in _ENVELOPES if key in keys)
