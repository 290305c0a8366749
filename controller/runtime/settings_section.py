"""Defines the base model of all sections of the configuration, and detects settings that are tables."""

from dataclasses import dataclass
from typing import Any, get_args, get_origin

from pydantic import BaseModel, ConfigDict, Field


class Section(BaseModel):
    """The base of all sections: frozen, without unknown keys, NaN, and strings for numbers."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False)

    @classmethod
    def complete_model(cls) -> type[Section]:
        """The model with all settings of this section; a subclass if they are loaded on demand."""
        return cls


@dataclass(frozen=True, slots=True)
class Table:
    """A setting that is a table."""

    model: type[BaseModel]  # the settings in it
    named: bool  # whether there is one such table for each name that a user chooses, as in `[kpi.NAME]`


def number(default: float | None, unit: str, description: str | None = None, **bounds: Any) -> Any:  # noqa: ANN401 - as `Field`
    """A setting that is a number, with limits named as in pydantic, such as `ge`.

    A docstring below the setting describes it, or else `description`.
    """
    return Field(default=default, description=description, json_schema_extra={"unit": unit}, **bounds)


def as_table(annotation: object) -> Table | None:
    """The table for a setting of this type; None for a plain value."""
    if isinstance(annotation, type) and issubclass(annotation, Section):
        return Table(annotation.complete_model(), named=False)
    if get_origin(annotation) is dict and as_table(get_args(annotation)[1]):
        return Table(get_args(annotation)[1], named=True)
    return None
