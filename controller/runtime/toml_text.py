"""Converts between TOML text and what users or IACE put into it: pasted files, and single keys and values."""

import json
import re
import unicodedata
from collections.abc import Mapping

from controller.runtime.documents import toml_structure
from controller.runtime.text import NotTextError, decoded

# Outside of strings and comments, TOML has neither. Both come with settings that were copied from a page.
_PASTED = re.compile(r"[^\x00-\x7f]|`|~")


def toml_text(raw: bytes) -> str:
    """Decode a TOML file. Raises `NotTextError` if it is no text, or has a character that the parser would not name."""
    text = decoded(raw)
    structure = toml_structure(text)
    if match := _PASTED.search(structure):
        line = 1 + structure.count("\n", 0, match.start())
        name = unicodedata.name(match[0], repr(match[0])).lower()
        problem = f"line {line} has an unexpected character ({name}) outside quotes"
        raise NotTextError(f"{problem}: keep only the settings, with plain spaces and quotes, and no Markdown")
    return text


_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")


def toml_value(value: object) -> str:
    """A string, number or boolean, or a list or table of them."""
    if isinstance(value, str):
        return toml_string(value)
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(toml_value, value))}]"
    if isinstance(value, Mapping):
        return f"{{{', '.join(f'{toml_string(key)} = {toml_value(member)}' for key, member in value.items())}}}"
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
