"""Has the checks of the guards of a repair; `state/nodes/guards.py` lists them in their order.

Their docstrings say when a guard refuses, and make up the table in docs/reference/guards.md.
"""

import numpy as np

from state.journal.records import POLICY
from state.journal.repair_records import UNDER_WAY, WITH_PROGRAM
from state.nodes.isolation import Mode
from state.nodes.objection import Figures, Objection
from state.nodes.repair.candidate import RepairCandidate


def has_unsafe_name(candidate: RepairCandidate) -> Objection:
    """The server's name or address could be taken for an option, or has a space or a character special to a shell."""
    return not candidate.has_plain_names


def has_no_step_left(candidate: RepairCandidate) -> Objection:
    """No step has helped against the server's present fault."""
    steps = len(candidate.repair.steps)
    return candidate.step > steps and Figures(steps, steps)


def is_left_to_operator(candidate: RepairCandidate) -> Objection:
    """An operator has drained the server or exempted it, or it stays isolated until an operator readmits it."""
    state = candidate.state
    for name in (candidate.server, *candidate.other_names):
        exemption = state.exemptions.get(name)
        is_exempt = exemption is not None and exemption.holds(candidate.draft.now_s, candidate.draft.clock_s)
        is_kept_out = name in state.out_of_service() and (state.nodes[name].by != POLICY or state.nodes[name].flapping)
        if is_exempt or is_kept_out or candidate.view.is_drained(name):
            return True
    return False


def serves_elsewhere(candidate: RepairCandidate) -> Objection:
    """The same address still gets requests in another service."""
    return bool(np.count_nonzero(candidate.view.among(candidate.other_names) & candidate.view.active))


def is_in_deployment(candidate: RepairCandidate) -> Objection:
    """A deployment of the service is announced, or another of its servers was started within the last minute."""
    service = candidate.part.record(candidate.state)
    return (service is not None and service.deployment is not None) or candidate.is_in_rollout()


def has_shared_cause(candidate: RepairCandidate) -> Objection:
    """The fault [seems to be shared](repair.md#guards) with other servers."""
    return candidate.has_shared_cause()


def follows_other_repair(candidate: RepairCandidate) -> Objection:
    """Another repair in the service has no verdict yet."""
    repairs = candidate.repairs_in_service().items()
    return any(
        record.stage in (UNDER_WAY if candidate.part.has(node) else WITH_PROGRAM)
        for node, record in repairs
        if node != candidate.server
    )


def exceeds_server_repairs(candidate: RepairCandidate) -> Objection:
    """The server was repaired 3 times within the last hour."""
    count = candidate.runs_in_last_hour(candidate.state.repairs.get(candidate.server))
    return count >= candidate.repair.server_per_hour and Figures(count, candidate.repair.server_per_hour)


def exceeds_service_repairs(candidate: RepairCandidate) -> Objection:
    """The service has had 10 repairs within the last hour."""
    count = sum(map(candidate.runs_in_last_hour, candidate.repairs_in_service().values()))
    return count >= candidate.repair.service_per_hour and Figures(count, candidate.repair.service_per_hour)


def is_repair_only_observed(candidate: RepairCandidate) -> Objection:
    """The mode of the service or of its repairs is `observe`."""
    return candidate.mode is Mode.OBSERVE


def repair_needs_approval(candidate: RepairCandidate) -> Objection:
    """The mode of the service or of its repairs is `approve`."""
    return candidate.mode is Mode.APPROVE
