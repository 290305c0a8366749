"""The conditions in which the cluster works."""

from dataclasses import dataclass

OFFERED_LOAD = 20.0
"""Transactions offered per node and second at demand 1."""


@dataclass(frozen=True, slots=True)
class Environment:
    """Conditions that the governor cannot change."""

    demand: float = 1.0  # offered load relative to the normal one, D
    kappa: float = 1.0  # cost of synchronisation relative to the normal one, κ
    sigma_m: float = 0.20  # noise of what a node senses of the fields, multiplied by the coupling, σm
    omega: float = 0.0  # spread of the nodes' frequency drift, δω (rad/s)
    omega_cluster: float = 0.0  # spread of the clusters' frequency drift, δΩ (rad/s)
    w0: float = 0.0  # frequency drift common to all, W0 (rad/s)
