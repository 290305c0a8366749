"""Faults one after the other in one daemon, in an order and with pauses that follow from a seed."""

from dataclasses import dataclass

import numpy as np
from governed_cluster import GovernedCluster

from state.machine.event import EventKind

# Each fault with the ticks for which it lasts.
OF_A_NODE = (({"kind": "byzantine"}, 40), ({"kind": "silent"}, 40), ({"kind": "slow"}, 60), ({"kind": "detuned"}, 100))
DRIFT = ({"kind": "drift", "channels": {"omega": 0.15}, "ramp_ticks": 60}, 200)
OF_ALL = (
    ({"kind": "surge"}, 80),
    ({"kind": "sensor-noise"}, 50),
    ({"kind": "drift", "channels": {"kappa": 2.5}}, 100),
    ({"kind": "drift", "channels": {"omega": 0.15}}, 120),
)
WARM_UP_TICKS, REST_TICKS = 80, 160


@dataclass
class Result:
    """The governed cluster at the end, the isolations of nodes that never had a fault, and the faults of nodes."""

    governed: GovernedCluster
    wrong: list
    faulty: dict  # the kind of fault by node
    history: list  # the tick at which each fault began, and its kind


def run_sequence(seed, nodes=50):
    """Two faults of single nodes, the shipped drift and another fault of all nodes."""
    random = np.random.default_rng(seed)
    faults = [OF_A_NODE[index] for index in random.permutation(len(OF_A_NODE))[:2]]
    faults += [DRIFT, OF_ALL[seed % len(OF_ALL)]]
    governed, faulty, history = GovernedCluster(nodes, seed), {}, []
    targets = iter(random.permutation(governed.topology.nodes).tolist())
    governed.run(WARM_UP_TICKS)
    for index in random.permutation(len(faults)):
        fault, ticks = faults[index]
        if faults[index] in OF_A_NODE:
            fault = {**fault, "nodes": [next(targets)]}
            faulty[fault["nodes"][0]] = fault["kind"]
        history.append((governed.cluster.tick, fault))
        governed.inject(**fault)
        governed.run(ticks)
        governed.cluster.clear(fault["kind"])
        governed.run(int(random.integers(10, 100)))
    governed.run(REST_TICKS)
    isolations = governed.of_kind(EventKind.ISOLATION_INTENDED)
    return Result(governed, [event for event in isolations if event.data["node"] not in faulty], faulty, history)
