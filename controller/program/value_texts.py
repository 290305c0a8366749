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


class ValueTexts:
    """The texts of one parameter. Its methods raise `ParameterError`, whose message does not repeat a bad text.

    Attributes:
        shows_base_unit: whether a number without a unit has turned out to be bytes or seconds.
    """

    def __init__(self, table: ParameterSettings) -> None:
        self._table = table
        self._notation = table.notation
        self._low, self._high = table.range_of("")
        self.shows_base_unit = self._notation.unit.lower().endswith("ib")  # IACE itself writes these as bytes

    def value(self, text: str) -> float:
        """The value of a text in a file or in the output of a command."""
        notation = self._notation
        try:
            value = notation.value(text)
        except ValueError as error:
            kind = (
                "a number without a unit, as in min and max" if not notation.unit else f"a value like {self._example}"
            )
            raise ParameterError(
                f"expected {f'one of {", ".join(notation.words)}' if notation.words else kind}"
            ) from error
        if not notation.unit or not value:
            return value
        number, unit = split_unit(text)
        if unit and self._is_letter(unit) == self._is_letter(notation.unit):
            return value
        if not unit and not self._table.units and not self._is_letter(notation.unit):
            self._require_one_meaning(number)
        return self._of_bare(number * (self._worth(unit) if unit else 1.0))

    def queried(self, number: float) -> float:
        """The value of a query, which gives bytes or seconds."""
        return self._of_bare(number) if self._is_letter(self._notation.unit) else number

    def text(self, value: float, owners_texts: Iterable[str] = ()) -> str:
        """A value for the program. It is spelled as the owner did, if one of these texts has it."""
        for text in owners_texts:
            with suppress(ParameterError):
                if self.value(text) == value:
                    return text
        notation, highest = self._notation, self._table.max
        if self._is_letter(notation.unit) and isinstance(highest, str) and value <= self._high:
            # A program that counts in thousands would take 4096m for more than 4g.
            number, unit = split_unit(highest)
            powers = math.log(notation.value(f"1{unit}") / notation.unit_size, 1024)
            if value / notation.unit_size > number * 1000 ** round(powers):
                return highest.replace(" ", "")
        text = notation.argument(value)
        if notation.unit and self._table.units and not split_unit(text)[1]:
            return f"{value / notation.unit_size * self._worth(notation.unit):.15g}"
        return text

    def is_worth_keeping(self, text: str) -> bool:
        """Whether a command should get this text again, instead of IACE's own for the same value."""
        notation = self._notation
        if notation.words or " " in text:
            return False
        return notation == PLAIN or self._is_letter(notation.unit) or self._is_letter(split_unit(text)[1])

    @property
    def _example(self) -> str:
        return self._notation.text(self._high)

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
        possible = [unit for unit in others if self._low <= notation.value(f"{number!r}{unit}") <= self._high]
        if possible and not self.shows_base_unit:
            base = "s" if notation.is_time else "B"
            raise ParameterError(
                f"{number:.15g} has no unit, and could be {' or '.join([base, *possible])}: declare which, as in "
                f"units = {{ {possible[0]} = 1 }}"
            )
        self.shows_base_unit |= self._low <= number <= self._high
