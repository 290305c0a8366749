"""Defines the parameters that a governor may change, and their bounds.

A set of parameters is validated as a whole when it is created, so it can be used without further checks. The
environment (demand, prices, noise) is not included, because it cannot be governed.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Self

from qecs.errors import InvalidRequestError

BOUNDS: Mapping[str, tuple[float, float]] = {
    "lambda1": (0.01, 1.0),
    "lambda2": (0.01, 1.0),
    "alpha": (0.0, 2.0),
    "action_cost_limit": (0.001, 1.0),
}
"""Inclusive bounds of each parameter. The limit of the action cost is above zero, where coupling would end."""


@dataclass(frozen=True, slots=True)
class Parameters:
    """The tunable parameters. Source: docs/reference/model.md section 1.

    Raises:
        InvalidRequestError: a value is not a number or is out of `BOUNDS`; the message lists all of them.
    """

    lambda1: float = 0.30  # coupling of a node to its cluster, λ1
    lambda2: float = 0.35  # coupling of a node to the system and its beacon, λ2
    alpha: float = 1.0  # gain of the emission law (CAF), α
    action_cost_limit: float = 0.05  # share of the offered load that synchronisation may cost, I_lim

    def __post_init__(self) -> None:
        problems = [
            problem
            for field in fields(self)
            if (problem := _problem(field.name, getattr(self, field.name))) is not None
        ]
        if problems:
            raise InvalidRequestError("parameters: " + "; ".join(problems))

    def to_dict(self) -> dict[str, float]:
        """The parameters as a JSON object."""
        return {name: getattr(self, name) for name in self.__dataclass_fields__}

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Self:
        """The reverse of `to_dict`; a missing key takes its default.

        Raises:
            InvalidRequestError: a key is unknown, or a value is refused.
        """
        unknown = sorted(set(data) - set(BOUNDS))
        if unknown:
            raise InvalidRequestError(f"parameters: unknown {', '.join(unknown)}; known are {', '.join(BOUNDS)}")
        return cls(**data)


def _problem(name: str, value: object) -> str | None:
    low, high = BOUNDS[name]
    if isinstance(value, bool) or not isinstance(value, int | float):
        return f"{name} must be a number, not {value!r}"
    # The comparison also refuses NaN, the infinities, and integers too large for a float.
    if not low <= value <= high:
        return f"{name} must be between {low} and {high}, not {value}"
    return None


BURNED = 5
"""Tokens of the fee that are burned by each commit."""
