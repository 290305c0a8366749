"""Follows which nodes IACE makes fail on purpose, so that no view takes a self-test for a real fault."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from state.machine import event_fields as ev
from state.machine.event import Event
from state.machine.event_fields import is_a


@dataclass(frozen=True, slots=True)
class SelfTests:
    """The self-tests that are going on. It is never changed, so any thread can read it."""

    probes: Mapping[str, str] = field(default_factory=dict)  # by node, the name of the probe that makes it fail

    def probe_of(self, node: str) -> str | None:
        """Return the probe that makes a node fail; None if there is none."""
        return self.probes.get(node)

    def after(self, event: Event) -> SelfTests:
        """Return those that are going on after the next event."""
        if is_a(event, ev.ProbeIntended) and event.node:
            return SelfTests({**self.probes, event.node: event.data["probe"]})
        if is_a(event, ev.ProbeEnded):
            return SelfTests({node: probe for node, probe in self.probes.items() if probe != event.data["probe"]})
        return self
