"""Reads files, JSON, TOML and YAML from outside within fixed limits, so that a small input cannot fill the memory.

The parsers themselves have none: a few YAML aliases stand for billions of values, a TOML key takes memory by the square
of its parts, and deep nesting ends in a RecursionError wherever the document is walked. So the text is measured before
it is parsed. `text.py` limits gzip and streams of lines, and docs/reference/limits.md lists all limits.
"""

import csv
import json
import re
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Any

from metrics.errors import PlantUnavailableError

DEPTH_MAX = 100  # levels of lists and objects; the schemas of Kubernetes and Envoy's configurations have about 40
FILE_BYTES_MAX = 64_000_000
JSON_CONTAINERS_MAX, JSON_VALUES_MAX = 3_000_000, 10_000_000
KEY_PARTS_MAX, TOML_DOTS_MAX = 16, 100_000  # each dot in a key is a table
YAML_VALUES_MAX, YAML_CHARACTERS_MAX = 500_000, 64_000_000  # with every alias replaced by its value
DIGITS_MAX = 100  # of an integer in TOML or YAML

_TOO_DEEP = f"it is nested too deeply: at most {DEPTH_MAX} levels are read"
_TOO_MANY_DIGITS = f"a number has more than {DIGITS_MAX} digits: put it in quotes if it is a text"


class DocumentError(ValueError):
    """The text is not valid in its format; the message is a clause with the place, to follow the name of the source."""


class LimitError(DocumentError):
    """The input is beyond a limit, which the message states."""


def read_file(path: Path, bytes_max: int = FILE_BYTES_MAX) -> bytes:
    """The content of a file or pipe; raises `OSError`, or `LimitError` as soon as it is longer than `bytes_max`."""
    content = bytearray()
    with path.open("rb") as file:
        while block := file.read(1 << 20):
            content += block
            if len(content) > bytes_max:
                raise LimitError(f"it has more than {bytes_max:,} bytes, which is the limit")
    return bytes(content)


@contextmanager
def expecting(expected: str, remedy: str) -> Iterator[None]:
    """Raise `PlantUnavailableError` if an answer that is read within has another form than the `expected` one."""
    try:
        yield
    except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError, csv.Error) as error:
        problem = str(error) if isinstance(error, DocumentError) else repr(error)[:200]
        raise PlantUnavailableError(f"expected {expected}, but got another format ({problem}); {remedy}") from error


_NO_STRUCTURE = bytes(set(range(256)) - set(b'[]{}",'))
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # as signed bytes, a level down or up


def load_json(data: bytes | str, *, values_max: int = JSON_VALUES_MAX, **hooks: Any) -> Any:  # noqa: ANN401 - any document
    """Parse JSON; `hooks` are those of `json.loads`. Raises `DocumentError`, also for a hook's ValueError."""
    check_json(data, values_max)
    try:
        return json.loads(data, **hooks)
    except RecursionError:  # in UTF-16, which the check does not measure exactly
        raise LimitError(_TOO_DEEP) from None
    except json.JSONDecodeError as error:
        raise DocumentError(f"line {error.lineno} is not valid JSON ({error.msg}, column {error.colno})") from error
    except UnicodeError as error:
        raise DocumentError("it is not valid UTF-8 text") from error
    except ValueError as error:  # Python's own limit for integers, or a hook
        raise DocumentError(str(error).partition(";")[0]) from error


def check_json(data: bytes | str, values_max: int = JSON_VALUES_MAX) -> None:
    """Raise `LimitError` if JSON is too deep or has too many values; takes a fraction of the time of parsing it."""
    raw = data.encode(errors="replace") if isinstance(data, str) else data
    if b"\\" in raw:
        raw = raw.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = raw.translate(None, _NO_STRUCTURE).replace(b'""', b"")  # most strings have no marks in them
    if marks.count(b'"') > 2 * values_max:
        raise LimitError(f"it has more than {values_max:,} values, which is the limit")
    marks = b"".join(marks.split(b'"')[::2])
    steps = marks.translate(_STEPS, b",")
    if max(accumulate(memoryview(steps[: 2 * JSON_CONTAINERS_MAX]).cast("b")), default=0) > DEPTH_MAX:
        raise LimitError(_TOO_DEEP)
    if len(steps) > 2 * JSON_CONTAINERS_MAX:
        raise LimitError(f"it has more than {JSON_CONTAINERS_MAX:,} lists and objects, which is the limit")
    if len(marks) - len(steps) >= values_max:
        raise LimitError(f"it has more than {values_max:,} values, which is the limit")


# Comments and the four kinds of strings. One that is not closed ends with its line or the text, so none is read twice.
_TOML_STRINGS = re.compile(
    r'''#.*|"""(?>[^"\\]|\\[\s\S]?|"(?!""))*+"{0,5}|"(?>[^"\\\n]|\\.?)*+"?|'''
    r"""'''(?>[^']|'(?!''))*+'{0,5}|'[^'\n]*+'?"""
)
_LONG_KEY = re.compile(rf"(?:\.[ \t]*+[\w-]++[ \t]*+){{{KEY_PARTS_MAX}}}")


def load_toml(text: str) -> dict[str, Any]:
    """Parse TOML; raises `DocumentError`."""
    structure = toml_structure(text)
    if key := _LONG_KEY.search(structure):
        line = 1 + structure.count("\n", 0, key.start())
        raise LimitError(f"line {line} has a key with more than {KEY_PARTS_MAX} parts, which no setting has")
    if structure.count(".") > TOML_DOTS_MAX:
        raise LimitError(f"its keys and numbers have more than {TOML_DOTS_MAX:,} dots, which is the limit")
    try:
        document = tomllib.loads(text)
    except RecursionError:
        raise LimitError(_TOO_DEEP) from None
    except tomllib.TOMLDecodeError as error:
        raise DocumentError(f"invalid TOML: {error}") from error
    except ValueError as error:  # Python's own limit for integers
        raise LimitError(_TOO_MANY_DIGITS) from error
    _check_values(document)
    return document


def toml_structure(text: str) -> str:
    """TOML with an underscore in the place of each string, and without comments; all lines keep their numbers."""
    return _TOML_STRINGS.sub(lambda match: "" if match[0][0] == "#" else "_" + "\n" * match[0].count("\n"), text)


def _check_values(document: object) -> None:
    """Raise `LimitError` if a parsed document is too deep, or has an integer that is too long to be printed."""
    level, integer_max = [document], 10**DIGITS_MAX
    for _ in range(DEPTH_MAX + 1):
        if any(isinstance(value, int) and abs(value) >= integer_max for value in level):
            raise LimitError(_TOO_MANY_DIGITS)
        containers = [value for value in level if isinstance(value, dict | list)]
        if not containers:
            return
        level = [child for value in containers for child in (value.values() if isinstance(value, dict) else value)]
    raise LimitError(_TOO_DEEP)


_LONG_INTEGER = re.compile(rf"[-+]?(?:0x[\da-fA-F_]{{{DIGITS_MAX + 1},}}+|(?:0b)?[\d_:]{{{DIGITS_MAX + 1},}}+)")


def load_yaml(text: str | bytes) -> Any:  # noqa: ANN401 - any document
    """Parse a single document of YAML, None for an empty text; raises `DocumentError`."""
    documents = load_yaml_documents(text)
    if len(documents) > 1:
        raise DocumentError(f"it has {len(documents)} YAML documents, separated by ---: expected one")
    return documents[0] if documents else None


def load_yaml_documents(text: str | bytes, *, ignore_tags: bool = False) -> list[Any]:
    """Parse all documents in a text of YAML; raises `DocumentError`.

    With `ignore_tags`, a value with the tag of another tool, such as `!vault`, is None. The result has no cycles.
    """
    import yaml  # noqa: PLC0415 - most commands read no YAML, and should start at once

    class Loader(_yaml_loader()):  # type: ignore[misc]  # the class depends on the installation
        """Has constructors of its own."""

    if ignore_tags:
        Loader.add_constructor(None, lambda *_: None)  # None stands for all unknown tags
    check_yaml(text)
    with _yaml_errors():
        return list(yaml.load_all(text, Loader))


@dataclass(slots=True)
class _Size:
    """The size of a YAML value, with every alias replaced by its value."""

    values: int = 0
    characters: int = 0
    depth: int = 0


def check_yaml(text: str | bytes) -> None:
    """Raise `DocumentError` if YAML cannot be scanned, or `LimitError`; call it before `yaml.compose`."""
    import yaml  # noqa: PLC0415 - as above

    total = _Size()
    anchors: dict[str | None, _Size | None] = {}  # None while the value has not ended
    opened: list[tuple[str | None, _Size]] = []  # each with the totals at its start, and the depth of its items
    with _yaml_errors():
        for event in yaml.parse(text, _yaml_loader()):
            size: _Size | None
            line = event.start_mark.line + 1 if event.start_mark else 1
            if isinstance(event, yaml.CollectionStartEvent):
                anchors[event.anchor] = None
                opened.append((event.anchor, _Size(total.values, total.characters)))
                size = _Size(1)
            elif isinstance(event, yaml.CollectionEndEvent):
                anchor, start = opened.pop()
                size = _Size(depth=start.depth + 1)
                anchors[anchor] = _Size(total.values - start.values, total.characters - start.characters, size.depth)
            elif isinstance(event, yaml.ScalarEvent):
                if (event.tag or not event.style) and _LONG_INTEGER.match(event.value):
                    raise LimitError(f"line {line}: {_TOO_MANY_DIGITS}")
                size = anchors[event.anchor] = _Size(1, len(event.value))
            elif isinstance(event, yaml.AliasEvent):
                size = anchors.get(event.anchor, _Size())  # the parser reports an unknown one
            else:
                continue
            if size is None:
                raise LimitError(f"line {line} has an alias within its own value, which would never end")
            total.values += size.values
            total.characters += size.characters
            if opened:
                opened[-1][1].depth = max(opened[-1][1].depth, size.depth)
            _check_size(total, len(opened) + size.depth, line)


def _check_size(total: _Size, depth: int, line: int) -> None:
    if depth > DEPTH_MAX:
        raise LimitError(f"line {line}: {_TOO_DEEP}")
    if total.values > YAML_VALUES_MAX or total.characters > YAML_CHARACTERS_MAX:
        limits = f"{YAML_VALUES_MAX:,} values or {YAML_CHARACTERS_MAX:,} characters"
        raise LimitError(
            f"by line {line} it has more than {limits}, with its aliases: keep only the part that is needed"
        )


def _yaml_loader() -> Any:  # noqa: ANN401 - one of two classes
    """The safe loader, in C if it is installed."""
    import yaml  # noqa: PLC0415 - as above

    return getattr(yaml, "CSafeLoader", yaml.SafeLoader)


@contextmanager
def _yaml_errors() -> Iterator[None]:
    import yaml  # noqa: PLC0415 - as above

    try:
        yield
    except DocumentError:
        raise
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        if "nesting depth" in (error.problem or ""):  # the scanner looks ahead, and reaches its own limit first
            raise LimitError(f"line {line}: {_TOO_DEEP}") from error
        raise DocumentError(f"line {line} is not valid YAML ({error.problem})") from error
    except (yaml.YAMLError, UnicodeError) as error:
        raise DocumentError("it is not valid YAML (it has characters that are not text)") from error
    except (ValueError, LookupError, AttributeError, TypeError, OverflowError) as error:  # such as the date 2026-13-45
        raise DocumentError(f"it is not valid YAML (a value does not fit its type: {str(error)[:80]})") from error
