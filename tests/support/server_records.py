"""Describes servers for a state that a test builds without events."""

from state.journal.records import POLICY, StageRecord
from state.machine.server_machine import Stage


def in_stage(stage):
    """The record of a server that the policy has brought to this stage."""
    return StageRecord(stage, "backoff_over" if stage is Stage.PROBATION else "detector", POLICY)


def with_isolations(state):
    """Make each server of a state that has a record and no stage drained or reduced; returns the state."""
    stages = {}
    for node, record in state.nodes.items():
        stages[node] = StageRecord(Stage.REDUCED if record.is_reduced else Stage.DRAINED, "detector", record.by)
    state.stages = stages | state.stages
    return state
