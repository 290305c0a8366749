"""Converts the JSON values of events and snapshots to the records of the durable state."""

from enum import EnumType
from functools import cache
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

types_of = cache(get_type_hints)


def from_json(kind: Any, raw: Any) -> Any:  # noqa: ANN401 - the annotation of a field, and its JSON value
    """Convert JSON values to the enums, sets and records of this type."""
    if get_origin(kind) in (Union, UnionType):  # a type or None
        return None if raw is None else from_json(get_args(kind)[0], raw)
    if get_origin(kind) is dict:
        return {name: from_json(get_args(kind)[1], value) for name, value in raw.items()}
    if hasattr(kind, "__dataclass_fields__"):
        types = types_of(kind)
        return kind(**{name: from_json(types[name], value) for name, value in raw.items()})
    return kind(raw) if get_origin(kind) is set or isinstance(kind, EnumType) else raw
