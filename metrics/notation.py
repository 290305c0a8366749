"""Reads and writes the values of a parameter as its program does: with a unit, or as words.

Within IACE a size is a number of bytes, a time is a number of seconds, and a word is its place among the choices, from
1 on. A kilobyte has 1,024 bytes in every spelling. What a program means by `64m`, or by a number without a unit, is the
matter of `controller/program/value_texts.py`.
"""

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, Self

_QUANTITY = re.compile(r"([+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?) ?([A-Za-z]*)")
_TIMES = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "min": 60.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
_SIZES = {"b": 1.0} | {
    prefix + ending: 1024.0**power for power, prefix in enumerate("kmgt", 1) for ending in ("", "b", "i", "ib")
}
UNITS = "a size such as 64MB, 64m, 64Mi or 64MiB, or a time in us, ms, s, min, h or d"


class Notation(NamedTuple):
    """How the values of one parameter are written; by default as plain numbers.

    >>> memory = Notation.of(["64MB", "4GB"])
    >>> memory.value("1gb"), memory.text(2**30), memory.text(1536 * 1024)
    (1073741824.0, '1024MB', '1536kB')
    """

    unit: str = ""
    is_time: bool = False
    words: tuple[str, ...] = ()

    @classmethod
    def of(cls, declared: Iterable[float | str]) -> Self:
        """The notation with the smallest unit among these values; `ValueError` if they are no sizes, or no times."""
        texts = [value for value in declared if isinstance(value, str)]
        units = {unit for text in texts if (unit := split_unit(text)[1])}
        is_time = not _TIMES.keys().isdisjoint(units - {"m"})  # by itself that is a megabyte
        notations = (cls(unit, is_time) for unit in sorted(units))
        return min(notations, key=lambda notation: notation.unit_size, default=cls())

    @classmethod
    def of_json(cls, fields: Mapping[str, Any]) -> Self:
        """The notation with these fields."""
        return cls(fields["unit"], fields["is_time"], tuple(fields["words"]))

    @property
    def unit_size(self) -> float:
        """Its unit in bytes or seconds; 0 without one."""
        return self._factor(self.unit) if self.unit else 0.0

    def has_unit(self, unit: str) -> bool:
        """Whether its values may have this unit."""
        return bool(self.unit) and (unit in _TIMES if self.is_time else unit.lower() in _SIZES)

    def value(self, written: float | str) -> float:
        """The number for a text. One without a unit is bytes or seconds. Raises `ValueError` with what is expected."""
        if self.words:
            words = [word.casefold() for word in self.words]
            if (word := (written if isinstance(written, str) else f"{written:g}").casefold()) not in words:
                raise ValueError(f"expected one of {', '.join(self.words)}, got {written!r}")
            return words.index(word) + 1.0
        if not isinstance(written, str):
            return float(written)
        number, unit = split_unit(written)
        if unit and not self.unit:
            raise ValueError(f"expected a number without a unit, as in its range, got {written!r}")
        return round(number * self._factor(unit), 12) if unit else number

    def text(self, value: float) -> str:
        """A value for people. It has a smaller unit than the declared one if that avoids a fraction."""
        if self.words and value in range(1, len(self.words) + 1):
            return self.words[int(value) - 1]
        for unit in self._units():
            count = value / self._factor(unit)
            if math.isclose(count, round(count), rel_tol=1e-13):
                return f"{round(count)}{unit}"
        return f"{value:.15g}"

    def argument(self, value: float) -> str:
        """A value for its program. Few programs know KiB or MiB, so these become bytes."""
        return f"{value:.15g}" if self.unit.lower().endswith("ib") else self.text(value)

    def _factor(self, unit: str) -> float:
        factor = _TIMES.get(unit) if self.is_time else _SIZES.get(unit.lower())
        if factor is None:
            raise ValueError(f"expected the same kind of unit throughout, {UNITS}; got {unit!r}")
        return factor

    def _units(self) -> list[str]:
        """The declared unit, and then the smaller ones in its spelling."""
        if not self.unit:
            return []
        ending = self.unit[1:]
        prefixes = "gmk" if self.unit[0].islower() and ending != "B" else "GMk" if ending == "B" else "GMK"
        smaller = ("s", "ms", "us") if self.is_time else (prefix + ending for prefix in prefixes)
        return [self.unit, *(unit for unit in smaller if self._factor(unit) < self.unit_size)]


PLAIN = Notation()
type Notations = Mapping[str, Notation]  # by parameter; one that is missing has plain numbers


def is_quantity(value: float | str) -> bool:
    """Whether a declared value is a number, with or without a known unit."""
    match = _QUANTITY.fullmatch(str(value).strip())
    return match is not None and (not match[2] or match[2] in _TIMES or match[2].lower() in _SIZES)


def as_json(notations: Notations) -> dict[str, dict[str, Any]]:
    """Notations for a journal or a file."""
    return {name: notation._asdict() | {"words": list(notation.words)} for name, notation in notations.items()}


def from_json(stored: Mapping[str, Mapping[str, Any]] | None) -> dict[str, Notation]:
    """The notations that `as_json` has written."""
    return {name: Notation.of_json(fields) for name, fields in (stored or {}).items()}


def split_unit(text: str) -> tuple[float, str]:
    """The number and the unit of a text; `ValueError` if it is no quantity."""
    match = _QUANTITY.fullmatch(text.strip())
    if match is None or not math.isfinite(number := float(match[1])):
        raise ValueError(f"expected a number, or {UNITS}; got {text[:60]!r}")
    return number, match[2]
