"""Decodes text in the formats of editors and spreadsheets: with a byte-order mark, in UTF-16, compressed, or in pieces.

Text without a mark is UTF-8. Another code page is never guessed, because the same byte is another letter in each: the
error has the line and the remedy.
"""

import bz2
import codecs
import gzip
import io
import json
import lzma
import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from compression import zstd
from typing import IO, Any

BLOCK_BYTES = 1 << 20
HEAD_BYTES = 1 << 16
LINE_MAX = 1 << 20  # characters; a table of 10,000 columns with long names stays below
TEXT_BYTES_MAX = 10_000_000_000
UNPACKED_TIMES_MAX, UNPACKED_FREE_BYTES = 200, 16_000_000  # recordings shrink to a tenth or so, logs to a fiftieth
BLANK_LINES_MAX = 1_100_000  # more than the other lines; a spreadsheet may write all of its 1,048,576 rows

DAMAGE = (EOFError, zlib.error, gzip.BadGzipFile, lzma.LZMAError, zstd.ZstdError)  # of compressed data
UNPACKERS: dict[bytes, Callable[[IO[bytes]], io.BufferedIOBase]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": zstd.open,
    b"\x50\x2a\x4d\x18": zstd.open,  # pzstd begins with a skippable frame
}  # by the first bytes of a file, since names often lie

_MARK = "\ufeff"
_CONTROL = re.compile(rb"[\x01-\x08\x0e-\x1a\x1c-\x1f]")  # text has none of these
_BINARY = "is binary data, not text: unpack it, or export it as CSV or JSON"
_BLANK_LINE = re.compile(r'\n[ \t,;|"]*+(?=\n)')


class NotTextError(ValueError):
    """The bytes are not text in the expected encoding, or beyond a limit; the message has the place and the remedy."""


class OtherEncodingError(NotTextError):
    """It is text in another encoding, which the user may know."""


def decoded(raw: bytes) -> str:
    """Decode a whole file, without its byte-order mark, each line end as one newline; raises `NotTextError`."""
    encoding = encoding_of(raw)
    try:
        text = raw.decode(encoding).lstrip(_MARK)  # a further mark may have been converted with the text
    except UnicodeDecodeError as error:
        raise _foreign(1, error, encoding) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


class TextInput:
    """A file or pipe of text, read once from start to end.

    Args:
        file: open for reading bytes.
        encoding: the code page chosen by the user; None: the file's mark, else UTF-8.
        progress: called with the number of bytes read from the file.

    Raises:
        NotTextError: it is not text.
    """

    def __init__(
        self, file: IO[bytes], encoding: str | None = None, *, progress: Callable[[int], None] = lambda _bytes: None
    ) -> None:
        self._source = _Counted(file, progress)
        self._text_bytes = 0
        self._file = unpacked(io.BufferedReader(self._source, HEAD_BYTES))
        self._head = self._read(HEAD_BYTES)
        self._encoding = encoding_of(self._head, encoding)
        beginning = self._head.decode(self._encoding, "replace").encode()
        if 2 * beginning.count(0) > len(beginning) or _CONTROL.search(beginning):
            raise NotTextError(_BINARY)

    def blocks(self) -> Iterator[str]:
        """The text in blocks of about a megabyte, each line end as one newline.

        Raises `NotTextError` if it is not text in its encoding, the compressed data is damaged, or at a limit.
        """
        decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(self._encoding)(), translate=True)
        raw, number, blank_lines, is_first = self._head, 1, 0, True
        while raw or is_first:
            following = self._read(BLOCK_BYTES)
            try:
                text = decoder.decode(raw, final=not following)
            except UnicodeDecodeError as error:
                raise _foreign(number, error, self._encoding) from None
            text = text.lstrip(_MARK) if is_first else text
            text = text.replace("\0", "")  # some tools pad columns with zero bytes
            number += text.count("\n")
            blank_lines += len(_BLANK_LINE.findall(text))
            if blank_lines > BLANK_LINES_MAX + (number - blank_lines):
                raise NotTextError(f"has more than {BLANK_LINES_MAX:,} blank lines, and little else: remove them")
            yield text
            raw, is_first = following, False

    @staticmethod
    def lines_of(blocks: Iterable[str], longest: int = LINE_MAX) -> Iterator[tuple[int, list[str]]]:
        """The lines in `blocks` without their ends, many at a time, each time with the number of the first one.

        Raises:
            NotTextError: as for `blocks`, or a line is longer than `longest` characters.
        """
        number, partial = 1, ""
        for block in blocks:
            text = partial + block
            *lines, partial = text.split("\n")
            for index, line in enumerate([*lines, partial] if len(text) > longest else ()):
                if len(line) > longest:
                    raise NotTextError(f"line {number + index} is too long: a line may have {longest:,} characters")
            if lines:
                yield number, lines
                number += len(lines)
        if partial:
            yield number, [partial]

    def _read(self, size: int) -> bytes:
        try:
            raw = self._file.read(size)
        except DAMAGE as error:
            raise NotTextError(f"is compressed, and damaged or cut off: {error}") from None
        self._text_bytes += len(raw)
        if self._text_bytes > max(UNPACKED_FREE_BYTES, UNPACKED_TIMES_MAX * self._source.bytes_read):
            problem = f"is compressed, and unpacks to more than {UNPACKED_TIMES_MAX} times its size"
            raise NotTextError(f"{problem}: if it is the right file, unpack it first")
        if self._text_bytes > TEXT_BYTES_MAX:
            raise NotTextError(f"has more than {TEXT_BYTES_MAX:,} bytes of text: export a shorter time")
        return raw


def unpacked(stored: io.BufferedReader) -> io.BufferedIOBase:
    """A file with the content of this one, which may be compressed."""
    start = stored.peek(8)
    return next((unpack(stored) for mark, unpack in UNPACKERS.items() if start.startswith(mark)), stored)


def encoding_of(head: bytes, code_page: str | None = None) -> str:
    """The encoding of a file with this start. The user's `code_page` applies unless it is marked as Unicode."""
    encoding = json.detect_encoding(head)
    return code_page if code_page and encoding == "utf-8" else encoding


def _foreign(first: int, error: UnicodeDecodeError, encoding: str) -> NotTextError:
    """The error for a byte that is not in this encoding; `first` is the number of the first line in its object."""
    raw = error.object
    if _CONTROL.search(raw[: error.start + HEAD_BYTES]):
        return NotTextError(_BINARY)
    before = raw[: error.start].decode(encoding, "replace")
    line = first + (before.count("\n") or before.count("\r"))
    problem = f"line {line} is not {encoding.upper().removesuffix('-SIG')} text (byte 0x{raw[error.start]:02x})"
    return OtherEncodingError(f"{problem}: save the file as UTF-8")


class _Counted(io.RawIOBase):
    """A file that reports the number of bytes read."""

    def __init__(self, file: IO[bytes], progress: Callable[[int], None]) -> None:
        super().__init__()
        self._file = file
        self._progress = progress
        self.bytes_read = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:  # noqa: ANN401 - any writable buffer
        raw = self._file.read(len(buffer))
        buffer[: len(raw)] = raw
        self.bytes_read += len(raw)
        self._progress(self.bytes_read)
        return len(raw)
