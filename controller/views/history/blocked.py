"""A bad node that a safety guard has kept in service, as reports show it."""

from dataclasses import asdict, dataclass
from typing import Any

from state.machine import event_fields as ev
from state.machine.event import Event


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

    @classmethod
    def of(cls, event: Event[ev.IsolationBlocked]) -> Blocked:
        """Return the refusal that an event records."""
        data = event.data
        guard = str(data["guard"])
        return cls(
            data["subject"], data["gravity"], guard, data["observed"], data["limit"], event.at_s, data.get("servers", 0)
        )

    def as_dict(self) -> dict[str, Any]:
        """The fields that reports and proposals have."""
        return {name: value for name, value in asdict(self).items() if name != "servers"}
