"""Holds the values of a system's parameters, and has the four of a QECS cluster."""

import math
from collections.abc import Container, Iterator, Mapping

PARAMETER_BOUNDS: Mapping[str, tuple[float, float]] = {
    "lambda1": (0.01, 1.0),
    "lambda2": (0.01, 1.0),
    "alpha": (0.0, 2.0),
    "action_cost_limit": (0.001, 1.0),
}


class Parameters(Mapping[str, float]):
    """The values of a system's parameters, by name; immutable. `parameters | {"alpha": 0.5}` has another value.

    The constructor gives the four of a QECS cluster (docs/reference/model.md section 1), and `of` any others.
    """

    __slots__ = ("_hash", "_values")

    def __init__(
        self, lambda1: float = 0.30, lambda2: float = 0.35, alpha: float = 1.0, action_cost_limit: float = 0.05
    ) -> None:
        self._set(dict(zip(PARAMETER_BOUNDS, (lambda1, lambda2, alpha, action_cost_limit), strict=True)))

    @classmethod
    def of(cls, values: Mapping[str, float]) -> Parameters:
        """Parameters with exactly these names."""
        parameters = cls.__new__(cls)
        parameters._set(values)  # noqa: SLF001 - of this class
        return parameters

    def _set(self, values: Mapping[str, float]) -> None:
        self._values = {name: float(value) for name, value in values.items()}
        self._hash = hash(frozenset(self._values.items()))

    def __getitem__(self, name: str) -> float:
        return self._values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __contains__(self, name: object) -> bool:
        return name in self._values

    def __eq__(self, other: object) -> bool:
        return self._values == (other._values if isinstance(other, Parameters) else other)

    def __hash__(self) -> int:
        return self._hash

    def __or__(self, values: Mapping[str, float]) -> Parameters:
        return Parameters.of({**self._values, **values})

    def __repr__(self) -> str:
        return f"Parameters({', '.join(f'{name}={value}' for name, value in self._values.items())})"

    def as_dict(self) -> dict[str, float]:
        """The values as JSON."""
        return dict(self._values)

    def only(self, names: Container[str]) -> Parameters:
        """The parameters that have one of these names."""
        values = {name: value for name, value in self._values.items() if name in names}
        return self if len(values) == len(self._values) else Parameters.of(values)

    @property
    def fit_model(self) -> bool:
        """Whether they include the four of a QECS cluster, with values that its model knows."""
        return all(low <= self._values.get(name, math.nan) <= high for name, (low, high) in PARAMETER_BOUNDS.items())

    @property
    def lambda1(self) -> float:
        """The coupling within clusters."""
        return self._values["lambda1"]

    @property
    def lambda2(self) -> float:
        """The coupling of the whole system."""
        return self._values["lambda2"]

    @property
    def alpha(self) -> float:
        """The gain of the CAF emission law."""
        return self._values["alpha"]

    @property
    def action_cost_limit(self) -> float:
        """I_lim, the budget of I_eff that the cluster itself enforces."""
        return self._values["action_cost_limit"]
