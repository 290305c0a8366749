"""Parses and encodes the strict JSON of the HTTP API.

`json.loads` accepts NaN, Infinity, `1e999`, duplicate keys and lone surrogates, and raises RecursionError on deep
nesting. `parse_object` refuses all of these. In answers NaN becomes null, because JSON has no NaN.
"""

import json
import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from qecs.errors import InvalidRequestError


def parse_object(data: bytes) -> dict[str, Any]:
    """Return the JSON object in `data`. Raises InvalidRequestError if it is anything else, or is ambiguous."""
    try:
        value = json.loads(data.decode("utf-8"), object_pairs_hook=_unique)
        # This refuses NaN and the infinities, also numbers too large for a double, and lone surrogates.
        json.dumps(value, ensure_ascii=False, allow_nan=False).encode("utf-8")
    except RecursionError:
        raise InvalidRequestError("the JSON is nested too deeply") from None
    except ValueError as error:
        raise InvalidRequestError(f"the body is not valid JSON: {error}") from None
    if not isinstance(value, dict):
        raise InvalidRequestError(f"the body must be a JSON object, not {type(value).__name__}")
    return value


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) < len(pairs):
        raise ValueError("a key appears twice in one object")
    return result


def nullable(value: float) -> float | None:
    """Return a figure for JSON, None if it is not finite."""
    return value if math.isfinite(value) else None


def column(values: NDArray[Any]) -> list[Any]:
    """Return an array for JSON, None if a float is not finite."""
    items: list[Any] = values.tolist()
    if values.dtype.kind == "f" and not bool(np.isfinite(values).all()):
        return [nullable(number) for number in items]
    return items
