"""Reads the notes that a daemon leaves in its journal for the next process, and says so if one cannot be used."""

import logging
from collections.abc import Mapping
from dataclasses import dataclass

_log = logging.getLogger(f"iace.{__name__}")


@dataclass(frozen=True, slots=True)
class _Numbered:
    version: int = 1  # the first notes had no number


def read_note[Note](name: str, text: str | None, formats: Mapping[int, type[Note]], loss: str) -> Note | None:
    """Return a note in the class of its format; None if there is none, or if it is discarded.

    Args:
        name: of the note.
        text: its JSON.
        formats: the dataclass of each format that can be read, by its number.
        loss: what it means for the operator if the note is discarded.
    """
    if not text:
        return None
    from pydantic import TypeAdapter, ValidationError  # noqa: PLC0415 - most commands read no note

    try:
        version = TypeAdapter(_Numbered).validate_json(text).version
        if version in formats:
            return TypeAdapter(formats[version]).validate_json(text)
        reason = f"expected format {max(formats)}, got {version}"
    except ValidationError as invalid:
        first = invalid.errors()[0]
        reason = f"{'.'.join(map(str, first['loc']))}: {first['msg']}".removeprefix(": ")
    _log.warning("the journal's note %s is discarded (%s), so %s", name, reason, loss)
    return None
