"""Converts between a parameter's values and the texts that its program shows and takes. It never guesses a unit.

`64m` is 64 million in Redis, 64 × 2²⁰ in nginx, and 0.064 in Kubernetes. A bare `5000` is milliseconds in PostgreSQL.
So such a text is only read where its meaning does not matter, or where the owner has declared it in `units`.
"""

import math
from collections.abc import Iterable
from contextlib import suppress

from controller.config.declaration_settings import ParameterSettings
from controller.program.errors import ParameterError
from metrics.notation import PLAIN, split_unit

_LETTERS = ("k", "m", "g", "t")
_BARE_SIZES = ("kB", "MB", "GB")  # what programs mean by a number without a unit, besides bytes
_BARE_TIMES = ("ms", "us", "min")  # and besides seconds
_UNIT_FACTORS = (60, 1000, 1024, 8192, 10**6, 2**20)
_PAGE_FACTORS = (8, 16)  # of pages that were declared as kB
_MILLISECONDS_SLACK = 10.0  # they are so common that even a value somewhat below the range may have them


class ValueTexts:
    """The texts of one parameter. Its methods raise `ParameterError`, whose message does not repeat a bad text.

    Attributes:
        shows_base_unit: whether a number without a unit has turned out to be bytes or seconds.
    """

    def __init__(self, table: ParameterSettings) -> None:
        self._table = table
        self._notation = table.notation
        self._low, self._high = table.range_of("")
        self.shows_base_unit = self._is_written_bare

    def value(self, text: str) -> float:
        """The value of a text in a file or in the output of a command."""
        notation, units = self._notation, self._table.units
        try:
            value = notation.value(text)
        except ValueError as error:
            raise ParameterError(f"expected {self._expected}") from error
        if not notation.unit or not value:
            return value
        number, unit = split_unit(text)
        if unit and self._is_written_bare and not units:
            raise ParameterError(
                f"the value has a unit, and IACE writes {notation.unit} as bytes: give min and max in {unit}, or "
                "declare units = { B = 1 } if the program takes bytes"
            )
        is_letter = self._is_letter(notation.unit)
        if unit and self._is_letter(unit) == is_letter and not (is_letter and units and unit != notation.unit):
            return value
        if not unit and not units and not is_letter:
            self._require_one_meaning(number)
        return self._of_bare(number * (self._worth(unit) if unit else 1.0))

    def queried(self, number: float) -> float:
        """The value of a query, which gives bytes or seconds."""
        return self._of_bare(number) if self._is_letter(self._notation.unit) else number

    def text(
        self, value: float, owners_texts: Iterable[str] = (), stored: str | None = None, *, is_step: bool = False
    ) -> str:
        """A value for the program, in the owner's spelling if there is one. `stored` is its file's."""
        for text in owners_texts:
            with suppress(ParameterError):
                if self.value(text) == value:
                    return text
        notation = self._notation
        text = notation.argument(value)
        if not notation.unit:
            return text
        number, unit = split_unit(stored or "0")
        is_converted = split_unit(text)[1] != notation.unit and (
            self._is_letter(notation.unit) or not split_unit(text)[1]
        )
        if (number and not unit) or (is_converted and self._table.units):  # such a file may take no unit at all
            return f"{value / notation.unit_size * self._worth(notation.unit):.15g}"
        return self._within_range(value) or text if is_step else text

    def is_other_unit(self, text: str | None, factor: float) -> bool:
        """Whether a reading that is off by this factor has another unit than IACE thinks; a query gives no `text`."""
        if not self._notation.unit or (text is not None and split_unit(text)[1]) or factor <= 0.0:
            return False
        factors = (*_UNIT_FACTORS, *_PAGE_FACTORS) if self._table.units else _UNIT_FACTORS
        return any(math.isclose(max(factor, 1.0 / factor), candidate) for candidate in factors)

    def is_worth_keeping(self, text: str) -> bool:
        """Whether a command should get this text again, instead of IACE's own for the same value."""
        notation = self._notation
        if notation.words or " " in text:
            return False
        return notation == PLAIN or self._is_letter(notation.unit) or self._is_letter(split_unit(text)[1])

    @property
    def _is_written_bare(self) -> bool:
        return self._notation.unit.lower().endswith("ib")

    @property
    def _expected(self) -> str:
        notation = self._notation
        if notation.words:
            return f"one of {', '.join(notation.words)}"
        return (
            f"a value like {notation.text(self._high)}"
            if notation.unit
            else "a number without a unit, as in min and max"
        )

    def _within_range(self, value: float) -> str:
        """The text for a value near `max`; "" for any other. Where m is a million, 4096m would be more than 4g."""
        notation, highest = self._notation, self._table.max
        if not self._is_letter(notation.unit) or not isinstance(highest, str):
            return ""
        number, unit = split_unit(highest)
        if not self._is_letter(unit) or unit == notation.unit:
            return ""
        if value == self._high and number.is_integer():
            return f"{number:.0f}{unit}"
        powers = _LETTERS.index(unit.lower()) - _LETTERS.index(notation.unit.lower())
        count_max = number * (self._worth(unit) / self._worth(notation.unit) if self._table.units else 1000**powers)
        return f"{math.floor(count_max)}{notation.unit}" if value / notation.unit_size > count_max else ""

    def _is_letter(self, unit: str) -> bool:
        return not self._notation.is_time and unit.lower() in _LETTERS

    def _of_bare(self, number: float) -> float:
        notation = self._notation
        return float(f"{number / self._worth(notation.unit) * notation.unit_size:.15g}")

    def _worth(self, unit: str) -> float:
        """The number without a unit that equals one of this unit."""
        size = self._notation.value(f"1{unit}")
        declared = {
            name: worth for name, worth in self._table.units.items() if self._is_letter(name) == self._is_letter(unit)
        }
        if not self._is_letter(unit):
            return next((worth * size / self._notation.value(f"1{name}") for name, worth in declared.items()), size)
        power = _LETTERS.index(unit.lower()) + 1
        if unit in declared:
            return declared[unit]
        for name, worth in declared.items():
            for base in (1000, 1024):
                if worth == base ** (_LETTERS.index(name.lower()) + 1):
                    return float(base**power)
        examples = f"units = {{ {unit} = {1024**power} }} for nginx or Java, {1000**power} for Redis"
        cores = ", or 0.001 for cores in Kubernetes" if unit == "m" else ""
        raise ParameterError(f"programs differ in what {unit} means: declare {examples}{cores}")

    def _require_one_meaning(self, number: float) -> None:
        """A bare number is bytes or seconds, unless the range has room for another meaning."""
        notation = self._notation
        others = _BARE_TIMES if notation.is_time else _BARE_SIZES
        lowest = {unit: self._low / _MILLISECONDS_SLACK if unit == "ms" else self._low for unit in others}
        possible = [unit for unit in others if lowest[unit] <= notation.value(f"{number!r}{unit}") <= self._high]
        if possible and not self.shows_base_unit:
            base = "s" if notation.is_time else "B"
            raise ParameterError(
                f"{number:.15g} has no unit, and could be {' or '.join([base, *possible])}: declare which, as in "
                f"units = {{ {possible[0]} = 1 }}{'' if notation.is_time else ', or kB = 0.125 for pages of 8 kB'}"
            )
        self.shows_base_unit |= self._low <= number <= self._high
