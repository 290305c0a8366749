"""Describes invalid settings: the allowed values, or the name that an unknown one may mean."""

from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from pydantic import BaseModel
from pydantic_core import ErrorDetails

from controller.config.settings import Config
from controller.runtime.settings_section import as_table
from controller.runtime.suggestions import suggestion

_SHOWN_CHARACTERS = 60
# Errors for a value in the place of a table.
_NO_TABLE = frozenset({"dict_type", "model_type", "model_attributes_type"})


def problem_text(detail: ErrorDetails, table: Sequence[str] = ()) -> str:
    """Describe an error of pydantic; `table` is the path of the validated table, if that is not all settings."""
    parts = [*table, *(str(part) for part in detail["loc"])]
    if detail["type"] == "extra_forbidden":
        return _unknown_key(parts, detail["input"])
    if detail["type"] == "tuple_type" and parts[0] == "parameters":  # a command may have a password
        return 'should be a list, as in ["redis-cli", "config", "get", "maxmemory"]; there is no shell'
    expected = "should be a table" if detail["type"] in _NO_TABLE else detail["msg"].removeprefix("Input ")
    # A token that was entered as an address or a file by mistake must not be printed.
    is_secret = "headers" in parts or (parts[0] == "parameters" and not {"get", "set"}.isdisjoint(parts[2:]))
    if (
        parts[-1].endswith(("url", "_file"))
        or (is_secret and parts[-1] != "timeout_s")
        or isinstance(detail["input"], Mapping)
    ):
        return expected
    value = repr(detail["input"])
    excerpt = value if len(value) <= _SHOWN_CHARACTERS else f"{value[:_SHOWN_CHARACTERS]}…"
    return f"{expected}, not {excerpt}"


def setting_type(parts: Sequence[str]) -> Any:  # noqa: ANN401 - any type expression
    """The type of the setting at `parts`, None if it does not exist."""
    model = _model(parts[:-1])
    field = None if model is None else model.model_fields.get(parts[-1])
    return None if field is None or as_table(field.annotation) is not None else field.annotation


def _unknown_key(parts: Sequence[str], value: object) -> str:
    *section, key = parts
    if parts[0] == "services" and setting_type(parts[2:] or [""]) is not None:
        return f"applies to all services: set it below [{'.'.join(parts[2:-1])}]"
    model = _model(section) or Config
    is_in_name = parts[0] in ("services", "parameters") and len(parts) == 3  # noqa: PLR2004 - section, name, key
    if is_in_name and isinstance(value, Mapping) and not get_close_matches(key, model.model_fields):
        return f'unknown key; a name with dots needs quotes: [{parts[0]}."{parts[1]}.{key}"]'
    return f"unknown key{suggestion(key, model.model_fields)}"


def _model(parts: Sequence[str]) -> type[BaseModel] | None:
    """The settings in the table at `parts`, None if it does not exist."""
    model: type[BaseModel] = Config
    remaining = iter(parts)
    for part in remaining:
        field = model.model_fields.get(part)
        table = None if field is None else as_table(field.annotation)
        if table is None or (table.named and next(remaining, None) is None):
            return None
        model = table.model
    return model
