"""Decides when the lasting slowness of a service becomes its new normal: only when a person says so.

`metrics/` detects the slowdown of a whole service. This module journals an operator's acceptance, and hides the
slowdowns that began before it.
"""

from metrics.figures import Slowdown
from metrics.observation import ServiceId
from state.governor_inputs import Draft, NodeView
from state.journal.records import Actor, DurableState
from state.machine import event_fields as ev

UNNAMED = "all"  # what commands call the only service of a fleet if it has no name


def slowdowns(state: DurableState, view: NodeView | None) -> dict[ServiceId, Slowdown]:
    """Return the slowdowns that nobody has accepted, by the full names of their services."""
    if view is None:
        return {}
    slow = {service: usual.slowdown for service, usual in view.findings.counts.usual.items() if usual.slowdown}
    accepted = accepted_at(state) if slow else {}
    naming = view.topology.naming
    return {
        name: slowdown for name, slowdown in slow.items() if slowdown.since_s > accepted.get(naming.short(name), 0.0)
    }


def accept_for_person(draft: Draft, view: NodeView | None, name: str, actor: Actor) -> Slowdown | None:
    """Accept the slowdown of the service with this name, and return it; None if there is none."""
    for service, slowdown in slowdowns(draft.state, view).items():
        if view is not None and name == (service or UNNAMED):
            _accept(draft, view.topology.naming.short(service), slowdown, actor)
            return slowdown
    return None


def accepted_at(state: DurableState) -> dict[str, float]:
    """Return when the slowness of services was last accepted, by their short names and their source's clock."""
    return {service: record.accepted.measured_at_s for service, record in state.services.items() if record.accepted}


def _accept(draft: Draft, service: str, slowdown: Slowdown, actor: Actor) -> None:
    draft.record(
        ev.SlownessAccepted,
        service=service,
        by=actor,
        measured_at_s=slowdown.at_s,
        time_ms=round(slowdown.time_ms, 1),
        before_ms=round(slowdown.before_ms, 1),
    )
