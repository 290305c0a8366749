"""Text in various formats: marks, encodings, compression, line ends, and lines without end."""

import bz2
import gzip
import io
from compression import zstd

import pytest

from controller.runtime.text import NotTextError, TextInput, decoded
from controller.runtime.toml_text import toml_text

TEXT = "time,node\n1,süd\n2,北\n"


class Trickle(io.BytesIO):
    """A pipe that gives a few bytes at a time."""

    def read(self, size=-1, /):
        return super().read(min(size, 3) if size >= 0 else 3)


def lines(raw, encoding=None, **limits):
    text = TextInput(io.BytesIO(raw), encoding)
    return [
        (first + index, line)
        for first, part in text.lines_of(text.blocks(), **limits)
        for index, line in enumerate(part)
    ]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("pack", [bytes, gzip.compress, bz2.compress, zstd.compress])
def test_all_encodings_give_the_same_text(encoding, end, pack):
    """Whatever the encoding, the line ends and the packing are, the lines are the same."""
    raw = TEXT.replace("\n", end).encode(encoding)
    expected = [(1, "time,node"), (2, "1,süd"), (3, "2,北")]
    assert [line for line in lines(pack(raw)) if line[1]] == expected
    if encoding != "utf-32":
        assert decoded(raw) == TEXT


def test_a_slow_pipe_is_read_to_its_end():
    """A short read is not the end."""
    for raw in (TEXT.encode(), gzip.compress(TEXT.encode())):
        assert "".join(TextInput(Trickle(raw)).blocks()) == TEXT


def test_a_code_page_is_never_guessed():
    """For a byte of another alphabet the error has the line; with a given code page it is read."""
    raw = TEXT.replace("北", "ö").encode("cp1252")
    with pytest.raises(NotTextError, match=r"line 2 is not UTF-8 text \(byte 0xfc\): save the file as UTF-8"):
        lines(raw)
    with pytest.raises(NotTextError, match="line 2 is not UTF-8"):
        decoded(raw)
    assert lines(raw, "cp1252")[1] == (2, "1,süd")


def test_lines_are_numbered_across_blocks(monkeypatch):
    """A line across two blocks is complete, and the number of a damaged line is right."""
    monkeypatch.setattr("controller.runtime.text.BLOCK_BYTES", 7)
    monkeypatch.setattr("controller.runtime.text.HEAD_BYTES", 5)
    body = "".join(f"row {number}\r\n" for number in range(1, 100))
    assert lines(body.encode())[:99] == [(number, f"row {number}") for number in range(1, 100)]
    with pytest.raises(NotTextError, match="line 100 is"):
        lines(body.encode() + b"\xff\n")


def test_a_line_without_end_is_refused():
    """The error has the limit and the line, before the whole line is in memory."""
    with pytest.raises(NotTextError, match="line 2 is too long: a line may have 50 characters"):
        lines(b"short\n" + b"1" * 60 + b"\n3", longest=50)


@pytest.mark.parametrize(
    ("raw", "expected"),
    [
        (b"PK\x03\x04rest", "is binary data, not text: unpack it, or export it as CSV"),
        (b"\x04\x22\x4d\x18\x04\x00rest", "is binary data"),
        (b"\x28\xb5\x2f\xfd\x04\x00rest", "damaged or cut off"),
        (zstd.compress(TEXT.encode() * 9)[:30], "damaged or cut off"),
        (gzip.compress(TEXT.encode() * 9, mtime=0)[:30], "damaged or cut off"),
    ],
)
def test_binary_files_are_refused(raw, expected):
    """The message has their type and the remedy."""
    with pytest.raises(NotTextError, match=expected):
        lines(raw)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("[plant]\nnodes =\u00a012\n", r"line 2 has an unexpected character \(no-break space\) outside quotes"),
        ("```toml\n[plant]\n```\n", r"line 1 has an unexpected character \(grave accent\).*no Markdown"),
        ("# für alle\nkind = “embedded”\n", r"line 2 has an unexpected character \(left double quotation mark\)"),
    ],
)
def test_invisible_characters_are_named(text, problem):
    """The line and the character, with its name, as it may be invisible."""
    with pytest.raises(NotTextError, match=problem):
        toml_text(text.encode())


@pytest.mark.parametrize("text", ['name = "“süd”\u00a01"  # für alle\n', "nodes = = 3  # für\n"])
def test_valid_text_is_not_changed(text):
    """Strings and comments may contain every character, and the parser reports other errors."""
    assert toml_text(text.encode()) == text


@pytest.mark.parametrize(
    ("start", "repeated", "pack", "message"),
    [
        (b"", b"x", gzip.compress, "unpacks to more than 200 times its size"),
        (b"time,node\n", b"\n", gzip.compress, "1,100,000 blank lines"),
        (b"time,node\n", b",, \r\n", bytes, "1,100,000 blank lines"),
        (b"", b"1,web-1\n" + b"\n" * 1000, bytes, "1,100,000 blank lines"),
    ],
    ids=["gzip", "blank lines in gzip", "empty cells", "few rows"],
)
def test_endless_input_is_refused(start, repeated, pack, message):
    """Reading ends at the limit, not at the end of the file."""
    block = pack(repeated * (4_000_000 // len(repeated)))
    with pytest.raises(NotTextError, match=message):
        sum(map(len, TextInput(io.BytesIO(pack(start) + block * 10)).blocks()))


def test_a_blank_line_after_each_row_is_no_limit():
    """Some tools on Windows end each line twice."""
    raw = b"1,a\r\r\n" * 1_200_000
    assert sum(map(len, TextInput(io.BytesIO(raw)).blocks())) == 5 * 1_200_000
