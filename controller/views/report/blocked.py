"""A bad node that a safety guard has kept in service, as reports show it."""

from dataclasses import asdict, dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Blocked:
    """A gravity well whose isolation a safety guard refused."""

    subject: str
    gravity: float
    guard: str
    observed: float
    limit: float
    at_s: float
    servers: int = 0  # as in a `Refusal`

    def as_dict(self) -> dict[str, Any]:
        """The fields that reports and proposals have."""
        return {name: value for name, value in asdict(self).items() if name != "servers"}
