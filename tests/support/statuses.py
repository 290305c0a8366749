"""Makes the governor's status from a state that a test has written, without the ticks that would lead to it."""

from server_records import with_isolations

from state.governor_inputs import view_nodes
from state.journal.records import DurableState
from state.machine.state_machine import PhaseMachine
from state.nodes.isolation import IsolationPolicy, ServicePolicies
from state.nodes.statuses import observed_status


def durable_state(**fields):
    """The state of a daemon with these fields."""
    return with_isolations(DurableState(PhaseMachine(daemon=True), **fields))


def status_of(state=None, assessment=None):
    """The status at a tick, with the default settings."""
    view = None if assessment is None else view_nodes(assessment)
    return observed_status(state or durable_state(), view, ServicePolicies(IsolationPolicy()), errors_max=0.1)
