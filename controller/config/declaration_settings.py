"""Defines the tables in which owners declare KPIs and parameters; `declaration_rules.py` checks them as a whole."""

import math
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field, PlainValidator, PositiveFloat, WithJsonSchema
from pydantic_core import PydanticCustomError

from controller.runtime.settings_section import Section, number
from metrics.notation import Notation, is_quantity
from metrics.parameters import PARAMETER_BOUNDS
from state.defaults import ModeName

VALUE = "{value}"  # in a command or a line


def _written(value: object) -> float | str:
    if isinstance(value, str) and value.strip():
        return value
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) < 1e300:  # noqa: PLR2004 - finite
        raise PydanticCustomError("value_type", 'should be a number, or a text such as "64MB"')
    return float(value)


Written = Annotated[float | str, PlainValidator(_written), WithJsonSchema({"type": "number", "format": "written"})]


class KpiSettings(Section):
    """The limits of one KPI. With a `side`, it declares a KPI of your own."""

    query: str | None = Field(default=None, min_length=1, max_length=10_000)
    """PromQL that gives a single series, with `plant.kind = "program"`."""
    side: Literal["at_least", "at_most"] | None = None
    """Whether the healthy values are at least or at most `healthy`. Only for a KPI of your own."""
    unit: str | None = Field(default=None, min_length=1, max_length=20)
    """The unit of a KPI of your own, for screens."""
    healthy: float | None = None
    """The KPI is unhealthy outside this limit."""
    critical: float | None = None
    """The KPI is critical outside this limit."""
    window_s: float | None = number(None, "s", gt=0, le=3600)
    """The time over which each reading is a mean. The search measures a setting for so long. Not set: the range in
    the query, such as 60 for `rate(…[1m])`. Only for a KPI of your own."""


class GetSettings(Section):
    """How IACE reads the parameter. A parameter in a file needs none, but is then not checked at the program."""

    command: tuple[str, ...] = Field(default=(), strict=False)
    """A program with its arguments, which prints only the value, a name and the value, or `line`. There is no shell."""
    input: str | None = Field(default=None, max_length=16_000)
    """A line for the command's standard input."""
    line: str | None = None
    """The line with the value, such as `"Maxconn: {value}"`. If it has text after the value, more may follow."""
    query: str | None = Field(default=None, min_length=1, max_length=10_000)
    """PromQL that gives the value instead, in bytes or seconds if it has a unit. It shows a change only after a scrape.
    """
    timeout_s: float = number(5.0, "s", gt=0, le=60)
    """Time limit of the command."""


class SetSettings(Section):
    """How IACE sets the parameter: by a command, or by a file and a reload. Without it, by `PUT /parameters`."""

    command: tuple[str, ...] = Field(default=(), strict=False)
    """A program with its arguments, in which IACE replaces `{value}`. There is no shell."""
    input: str | None = Field(default=None, max_length=16_000)
    """A line for the command's standard input, which may have `{value}` instead."""
    file: Path | None = Field(default=None, strict=False)
    """A file that the program reads, and that has `line` with the present value. IACE changes only that value."""
    line: str | None = None
    """The whole line in that file, without its comment, such as `"workers = {value}"`. It must be there once."""
    reload: tuple[str, ...] = Field(default=(), strict=False)
    """The command that makes the program read the file. Not set: the program watches it."""
    timeout_s: float = number(60.0, "s", gt=0, le=300)
    """Time limit of the command or the reload. A rollback has three times as long."""

    @property
    def is_declared(self) -> bool:
        """Whether there is a command or a file."""
        return bool(self.command or self.file)


class ParameterSettings(Section):
    """A parameter that [healing](healing/README.md) may change.

    In a QECS cluster, one of your own replaces the four usual ones. Give these a table too, if IACE should still change
    them. For a program, their names mean nothing.
    """

    min: Written | None = None
    """The lowest value that IACE sets; needed for a parameter of your own, unless it has `choices`."""
    max: Written | None = None
    """The highest value that IACE sets."""
    whole: bool = False
    """Whether its values are whole numbers."""
    granularity: Written | None = None
    """IACE sets only multiples of it. Not set: of the smallest unit in `min` and `max`, if they have one."""
    units: dict[str, PositiveFloat] = Field(default_factory=dict)
    """The number that the program shows without a unit for one of a unit, such as `{ ms = 1 }` or `{ m = 0.001 }`. IACE
    asks for it when a value has two meanings."""
    choices: tuple[Written, ...] = Field(default=(), strict=False, max_length=100)
    """Its only values, instead of a range: numbers, or words from the lowest to the highest."""
    mode: ModeName | None = None
    """Whether IACE never changes it, only after an approval, or by itself. Not set: `plant.mode`."""
    affects: dict[str, Literal["raises", "lowers"]] = Field(default_factory=dict)
    """What a higher value does to the KPIs that it moves, such as `{ wait_ms = "lowers" }`. The search then tries no
    other direction, unless its measurements speak for that. Parameters without a common KPI are healed separately."""
    responds_in_s: float | None = number(None, "s", ge=0, le=3600)
    """How long a change takes to show in the KPIs, including a restart. Not set: the search finds out, up to 180 s."""
    prefer: Literal["lower", "higher"] | None = None
    """The cheaper direction. IACE then moves the value that way while all limits hold with a margin, and back before
    they break. Not set: it stays at your value while the limits hold."""
    get: GetSettings = GetSettings()
    """A separate table."""
    set: SetSettings = SetSettings()
    """A separate table."""

    @property
    def notation(self) -> Notation:
        """How its values are written; `ValueError` for a value or a unit that cannot be read."""
        if not all(map(is_quantity, self.choices)):
            return Notation(words=tuple(word if isinstance(word, str) else f"{word:g}" for word in self.choices))
        return Notation.of(
            value for value in (self.min, self.max, self.granularity, *self.choices) if value is not None
        )

    def range_of(self, name: str) -> tuple[float, float]:
        """The range of the parameter with this name, NaN where it is not known; errors as for `notation`."""
        value = self.notation.value
        if self.choices:
            return min(map(value, self.choices)), max(map(value, self.choices))
        low, high = PARAMETER_BOUNDS.get(name, (math.nan, math.nan))
        return low if self.min is None else value(self.min), high if self.max is None else value(self.max)
