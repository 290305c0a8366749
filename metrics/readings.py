"""Checks and bounds the value of a declared KPI or of a parameter, where it enters IACE."""

import math
import re
import reprlib

VALUE_MAX = 1e15  # whole numbers up to here are exact as floats, and sums of their squares stay finite
_DECIMAL = re.compile(r"[+-]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?")


def as_reading(value: object) -> float:
    """A JSON value as a number within ±`VALUE_MAX`; NaN if it is no number, and no text with a decimal number.

    A huge value is bounded and not dropped, so that it still counts as outside its limit.

    >>> [as_reading(value) for value in (3, "20.1", -1e308, "20 ms", True, None)]
    [3.0, 20.1, -1000000000000000.0, nan, nan, nan]
    """
    if isinstance(value, str) and _DECIMAL.fullmatch(value.strip()):
        value = float(value)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return math.nan
    if abs(value) > VALUE_MAX:  # before the conversion, which fails for a huge whole number
        return VALUE_MAX if value > 0 else -VALUE_MAX
    return float(value)


def why_unreadable(value: object) -> str:
    """Why `as_reading` gives NaN for a value, as the end of a sentence that begins with its name."""
    return "is null" if value is None else f"is no number, but {reprlib.repr(value)}"
