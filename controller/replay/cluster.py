"""Replays the recorded telemetry of nodes that are judged by |g|, or by their own history.

The real governor with the real isolation and healing policies processes the recording tick by tick. It is in GOVERNING
from the first row on, as a recording gives the phases nothing to check. Without recorded phases there is no cluster
field and no sensor cross-check either.
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from controller.replay.outcome import Outcome
from controller.replay.past import OF_NODES
from controller.replay.settings import ReplaySettings
from controller.replay.shadow_governor import (
    GAP_STEPS_MAX,
    NO_DATA,
    ShadowGovernor,
    recorded_unix_time_s,
)
from metrics.number_text import moment as as_text
from metrics.observation import Capability, Observation
from metrics.parameters import PARAMETER_BOUNDS
from state.machine.event import EventKind

if TYPE_CHECKING:
    from controller.config.settings import Config
    from controller.recordings.recording import Recording
    from controller.replay.evidence import Evidence

EXPLAINED = (EventKind.GRAVITY_WELL_CONFIRMED.value, EventKind.ISOLATION_INTENDED.value)


def replay_nodes(
    recording: Recording,
    evidence: Evidence,
    config: Config,
    *,
    reference_g: float,
    progress: Callable[[int], None] = lambda _row: None,
    unix_time_s: Callable[[float], float | None] = recorded_unix_time_s,
) -> Outcome:
    """Judge what `config` would have done, given the complete evidence; returns JSON values.

    A node counts as bad above |g| of `reference_g` in the sums by which configurations are compared. `progress`
    receives the number of processed rows, and `unix_time_s` converts the recording's times for the guards.
    """
    from controller.config.policies import assessor  # noqa: PLC0415 - the replay of a log does without it
    from metrics.gravity.node_comparison import FieldReading  # noqa: PLC0415 - the replay of a fleet does without it

    cluster_assessor = assessor(config)
    governor = ShadowGovernor(ReplaySettings.of(config), capabilities_of(recording), unix_time_s=unix_time_s)
    governor.connect(cluster_assessor)
    past = governor.past
    gravity = evidence.gravity
    samples = evidence.samples
    for row, moment in enumerate(evidence.moments()):
        now_s = moment.at_s
        topology = moment.topology
        past.expire(now_s)
        past.recorded = recording.parameters_at(row)
        parameters = None if past.recorded is None else past.parameters()
        observation = Observation(row, now_s, now_s, recording.kpis_at(row), parameters=parameters)
        assessment = replace(cluster_assessor.assess(observation), sensors_doubted=False)
        if recording.nodes:
            active = np.ones(len(topology.nodes), np.bool_)
            active[[topology.index[node] for node in past.out_until_s]] = False
            nothing = np.zeros(len(topology.nodes))
            reading = FieldReading(
                tick=row,
                gravity=gravity[row],
                components=np.stack([nothing, np.nan_to_num(gravity[row]), nothing], axis=1),
                samples=samples[row],
                trusted=moment.trusted,
                cluster_gravity=np.zeros(1),
                cluster_order=np.full(1, np.nan),
                mean_field=complex(np.nan, np.nan),
                unit=config.gravity.unit,
                spread=1.0,
            )
            assessment = replace(assessment, topology=topology, findings=reading, active=active)
        bad = np.flatnonzero(moment.trusted & (gravity[row] > reference_g)).tolist()
        for decision in governor.judge(assessment, parameters, moment, {topology.nodes[node] for node in bad}):
            if decision["subject"] in topology.index and decision["kind"] in EXPLAINED:
                decision["why"] = moment.why(topology.index[str(decision["subject"])])
        progress(row + 1)
    return with_unread(governor.outcome(), recording, recording.metrics)


def with_unread(outcome: Outcome, recording: Recording, metrics: Collection[str]) -> Outcome:
    """The outcome without a verdict on the nodes whose values of these metrics could not be used for a while."""
    unread = {
        node: f"its values of {metric} could not be used from {as_text(from_s)} on"
        for (node, metric), from_s in recording.unread_s.items()
        if metric in metrics and node in recording.nodes
    }
    if sum(loss.rows for loss in recording.bad) > GAP_STEPS_MAX:  # a row that cannot be read names no node
        silent = (node["node"] for node in outcome["unseen"])
        unread = dict.fromkeys(silent, f"{NO_DATA}, perhaps as its rows could not be read") | unread
    return {**outcome, "unread": unread, "no_verdict": {**outcome["no_verdict"], **unread}}


def capabilities_of(recording: Recording) -> frozenset[Capability]:
    """What can be simulated: isolations if there are nodes, and changes if all parameters were recorded."""
    has_parameters = recording.parameters.keys() == PARAMETER_BOUNDS.keys()
    return (OF_NODES if recording.nodes else frozenset()) | ({Capability.PARAMETERS} if has_parameters else set())
