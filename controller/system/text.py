"""Decodes text in the formats of editors and spreadsheets: with a byte-order mark, in UTF-16, compressed, or in pieces.

Text without a mark is UTF-8. Another code page is never guessed, because the same byte is another letter in each: the
error has the line and the remedy.
"""

import codecs
import gzip
import io
import json
import re
import unicodedata
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import IO, Any

from controller.system.documents import DocumentError, LimitError, load_toml, toml_structure

BLOCK_BYTES = 1 << 20
HEAD_BYTES = 1 << 16
PAIRS_MIN = 4  # minimum number of byte pairs for a decision
LINE_MAX = 1 << 20  # characters; a table of 10,000 columns with long names stays below
TEXT_BYTES_MAX = 10_000_000_000
UNPACKED_TIMES_MAX, UNPACKED_FREE_BYTES = 200, 16_000_000  # recordings shrink to a tenth or so, logs to a fiftieth
BLANK_LINES_MAX = 1_100_000  # more than the other lines; a spreadsheet may write all of its 1,048,576 rows

_MARK = "\ufeff"
_CONTROL = re.compile(rb"[\x01-\x08\x0e-\x1a\x1c-\x1f]")  # text has none of these
_BINARY = "is binary data and no text: unpack it, or export it as CSV or JSON"
_BLANK_LINE = re.compile(r'\n[ \t,;|"]*+(?=\n)')
_GZIP = b"\x1f\x8b"
_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # before UTF-16, whose mark it begins with
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


class NotTextError(ValueError):
    """The bytes are not text in the expected encoding, or beyond a limit; the message has the place and the remedy."""


class OtherEncodingError(NotTextError):
    """It is text in another encoding, which the user may know."""


def decoded(raw: bytes) -> str:
    """Decode a whole file, without its byte-order mark, each line end as one newline; raises `NotTextError`."""
    encoding, mark = encoding_of(raw)
    try:
        text = raw[mark:].decode(encoding).lstrip(_MARK)  # a further mark may have been converted with the text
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
        buffered = io.BufferedReader(self._source, HEAD_BYTES)
        is_packed = buffered.peek().startswith(_GZIP)
        self._file = gzip.GzipFile(fileobj=buffered) if is_packed else buffered
        head = self._read(HEAD_BYTES)
        detected, mark = encoding_of(head)
        if detected == "utf-8" and (2 * head.count(0) > len(head) or _CONTROL.search(head)):
            raise NotTextError(_BINARY)
        self._encoding = detected if mark or encoding is None else encoding
        self._head = head[mark:]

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
            text = (text.lstrip(_MARK) if is_first else text).replace(
                "\0", ""
            )  # some tools pad columns with zero bytes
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
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise NotTextError(f"is packed by gzip, and damaged or cut off: {error}") from None
        self._text_bytes += len(raw)
        if self._text_bytes > max(UNPACKED_FREE_BYTES, UNPACKED_TIMES_MAX * self._source.bytes_read):
            problem = f"is packed by gzip, and unpacks to more than {UNPACKED_TIMES_MAX} times its size"
            raise NotTextError(f"{problem}: if it is the right file, unpack it first")
        if self._text_bytes > TEXT_BYTES_MAX:
            raise NotTextError(f"has more than {TEXT_BYTES_MAX:,} bytes of text: export a shorter time")
        return raw


def encoding_of(head: bytes) -> tuple[str, int]:
    """The encoding of a file with this start, and the length of its mark."""
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding, len(mark)
    pairs = len(head) // 2
    if pairs >= PAIRS_MIN and head[1 : 2 * pairs : 2].count(0) > 0.4 * pairs and not head[: 2 * pairs : 2].count(0):
        return "utf-16-le", 0
    if pairs >= PAIRS_MIN and head[: 2 * pairs : 2].count(0) > 0.4 * pairs and not head[1 : 2 * pairs : 2].count(0):
        return "utf-16-be", 0
    return "utf-8", 0


def _foreign(first: int, error: UnicodeDecodeError, encoding: str) -> NotTextError:
    """The error for a byte that is not in this encoding; `first` is the number of the first line in its object."""
    raw = error.object
    if _CONTROL.search(raw[: error.start + HEAD_BYTES]):
        return NotTextError(_BINARY)
    before = raw[: error.start].decode(encoding, "replace")
    line = first + (before.count("\n") or before.count("\r"))
    problem = f"line {line} is not {encoding.upper()} text (byte 0x{raw[error.start]:02x})"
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


DEPTH_MAX = 32  # requests are nested at most two deep, proposals ten


def parse_object(data: bytes) -> dict[str, Any]:
    """Parse a JSON object; raises a `ValueError` with the problem for anything else, and for ambiguous data.

    `json.loads` accepts NaN, Infinity, 1e999 and duplicate keys, accepts lone surrogates that fail when the text is
    written later, and raises a RecursionError for deep nesting. Here all of these are refused with the same kind of
    error.
    """
    try:
        text = data.decode("utf-8")
        value = json.loads(
            text, object_pairs_hook=unique_keys, parse_constant=_refuse, parse_float=_finite, parse_int=_whole
        )
        json.dumps(value, ensure_ascii=False).encode("utf-8")  # fails on the lone surrogates that an escape can make
        depth = _depth(value)  # Python 3.14 parses what it cannot descend into
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None
    except UnicodeError:
        raise ValueError("it is not valid UTF-8 text") from None
    except json.JSONDecodeError as error:
        raise ValueError(f"it is not valid JSON: {error.msg} at character {error.pos}") from None
    if not isinstance(value, dict):
        raise ValueError("it must be a JSON object")  # noqa: TRY004 - to callers it is one kind of refusal
    if depth > DEPTH_MAX:
        raise ValueError("the JSON is nested too deeply")
    return value


def unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """An object hook for `json.loads` that raises `ValueError` for a key that occurs twice."""
    result = dict(pairs)
    if len(result) < len(pairs):
        raise ValueError("a key occurs twice in one object")
    return result


def _refuse(name: str) -> None:
    raise ValueError(f"it contains {name}, which is not valid JSON")


def _finite(text: str) -> float:
    value = float(text)
    if abs(value) == float("inf"):
        raise ValueError("a number is outside the range of a double")
    return value


def _whole(text: str) -> int:
    if len(text) > 20:  # noqa: PLR2004 - digits of a 64-bit number with its sign; longer ones are slow to convert
        raise ValueError("an integer has more than 64 bits")
    return int(text)


def _depth(value: object) -> int:
    """How deep containers are nested; `RecursionError` if that is very deep."""
    if isinstance(value, dict):
        return 1 + max((_depth(item) for item in value.values()), default=0)
    if isinstance(value, list):
        return 1 + max((_depth(item) for item in value), default=0)
    return 0


NAMES_MAX = 3
LISTED_MAX = 20  # names that are listed if none is similar
LIKENESS_MIN = 0.7  # minimum similarity of the letters, by difflib; "stauts" and "status" have 0.83
_PART_MIN = 3  # minimum length of a part of a name for a match
_NUMBER = re.compile(r"\d+")
_APART = re.compile(r"[\W_]+")


def nearest(misspelt: str, existing: Iterable[str]) -> list[str]:
    """The names that `misspelt` may mean, likeliest first, at most three; empty if none is similar.

    >>> nearest("Node3", ["node-0003", "node-0030", "node-0004"])
    ['node-0003']
    >>> nearest("stauts", ["status", "restore"])
    ['status']
    >>> nearest("node-0009", ["node-0003"])
    []

    Names with different numbers are different things: node-0003 is never suggested for node-0009. Names match if only
    case, separators and leading zeros differ (`Node3`, node-0003).
    """
    names = [name for name in dict.fromkeys(existing) if name]
    letters, numbers = _letters(misspelt), _numbers(misspelt)
    same_number = [name for name in names if _numbers(name) == numbers]
    same = [name for name in same_number if _letters(name) == letters]
    if same:
        return same[:NAMES_MAX]
    if len(misspelt) >= _PART_MIN:
        part = misspelt.casefold()
        holding = [name for name in names if part in name.casefold()]
        if 0 < len(holding) <= NAMES_MAX:
            return holding
    by_letters: dict[str, str] = {}
    for name in same_number:
        by_letters.setdefault(_letters(name), name)
    return [by_letters[like] for like in get_close_matches(letters, by_letters, NAMES_MAX, LIKENESS_MIN)]


def did_you_mean(names: Sequence[str]) -> str:
    """The end of a sentence with the suggestions: "; did you mean status?", or "" without any."""
    return f"; did you mean {' or '.join(names)}?" if names else ""


def suggestion(misspelt: str, existing: Iterable[str]) -> str:
    """The end of a sentence about an unknown name: which similar names exist, or which ones at all."""
    names = list(existing)
    return did_you_mean(nearest(misspelt, names)) or (f"; there are {joined(names, LISTED_MAX)}" if names else "")


def joined(texts: Sequence[str], limit: int, separator: str = ", ", total: int | None = None) -> str:
    """The first texts, and the number of further ones; `total` is the number of all if `texts` is incomplete."""
    more = (len(texts) if total is None else total) - len(texts[:limit])
    return separator.join(texts[:limit]) + (f" and {more} more" if more > 0 else "")


def _letters(name: str) -> str:
    return _APART.sub("", _NUMBER.sub("", name)).casefold()


def _numbers(name: str) -> list[str]:
    return [number.lstrip("0") or "0" for number in _NUMBER.findall(name)]


_FOREIGN = re.compile(r"[^\x00-\x7f]")
_FENCE = re.compile(r"[ \t]*+(?:```+|~~~+)[ \t]*+[\w.-]*+[ \t]*")


def toml_text(raw: bytes) -> str:
    """Decode the text of a TOML file, without a Markdown fence around it; other errors are not checked.

    Raises `NotTextError` if it is not text, or has an invalid character, such as a typographic quote, and `LimitError`.
    """
    text = decoded(raw)
    if _is_toml(text):
        return text
    lines, structure = text.split("\n"), toml_structure(text).split("\n")
    fences = [index for index, line in enumerate(structure) if _FENCE.fullmatch(line)]
    for index in fences:
        lines[index] = structure[index] = ""  # the other lines keep their numbers
    text = "\n".join(lines)
    if fences and _is_toml(text):
        return text
    if fences and (fences[2:] or "".join(structure[: fences[0]] + structure[fences[-1] :]).strip()):
        problem = f"line {fences[0] + 1} is the fence of a Markdown code block"
        raise NotTextError(f"{problem}: keep only the settings, without the fences and the text around them")
    for number, line in enumerate(structure, start=1):
        if (match := _FOREIGN.search(line)) is not None:
            name = unicodedata.name(match[0], repr(match[0])).lower()
            problem = f"line {number} has a foreign character ({name}) outside quotes"
            raise NotTextError(f"{problem}: type it again, with plain spaces and quotes")
    return text


def _is_toml(text: str) -> bool:
    try:
        load_toml(text)
    except LimitError:
        raise
    except DocumentError:
        return False
    return True


_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")


def toml_value(value: object) -> str:
    """A string, number or boolean, or a list or table of them."""
    if isinstance(value, str):
        return toml_string(value)
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(toml_value, value))}]"
    if isinstance(value, Mapping):
        return f"{{{', '.join(f'{toml_string(key)} = {toml_value(item)}' for key, item in value.items())}}}"
    return json.dumps(value)  # a number or boolean of JSON is one of TOML too


def toml_key(name: str) -> str:
    """`name` as a part of a key, quoted if need be."""
    return name if _BARE_KEY.fullmatch(name) else toml_string(name)


def toml_string(text: str) -> str:
    """Format `text` as a string, whatever it contains; characters that control a terminal are escaped."""
    if "'" not in text and text.isprintable():
        return f"'{text}'" if '"' in text or "\\" in text else f'"{text}"'
    return '"' + "".join(map(_escaped, text)) + '"'


def _escaped(character: str) -> str:
    if character in '"\\':
        return f"\\{character}"
    return character if character.isprintable() else f"\\U{ord(character):08x}"
