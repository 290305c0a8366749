"""Declares the KPIs, the parameters and the further settings of healing that every QECS cluster has."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from metrics.kpi import KPI_LABELS
from metrics.parameters import PARAMETER_BOUNDS
from state.defaults import ClusterHealingDefaults
from state.healing import HealingPolicy
from state.healing.declarations import STEP_FACTOR, Limits, Role, Target, Tunable

SMOOTHING_TICKS = 15  # length of the averages that a cluster publishes
COUPLINGS = ("lambda1", "lambda2")
COST_KPI = "action_cost"
# The KPIs that the model predicts, with the parameters that affect them.
TUNABLE_KPIS: Mapping[str, tuple[str, ...]] = {
    "coherence": COUPLINGS,
    "gas": COUPLINGS,
    COST_KPI: (*COUPLINGS, "action_cost_limit", "alpha"),
}
SUPPLY_KPI = "delta_entropy"  # it includes the change of the supply, which α alone controls
DELTA_ENTROPY_MAX = 0.002
ENTROPY_WEIGHT = 5.0  # in the objective J: docs/reference/model.md section 2
ALPHA_MIN = 0.1  # IACE sets no lower α by itself, so the emission never stops


@dataclass(frozen=True)
class ClusterLimits(Limits):
    """The healthy limits of the model's KPIs and of ΔH, beside the owner's own."""

    coherence: float = 0.90
    gas: float = 0.95
    action_cost: float = 0.05
    delta_entropy: float = DELTA_ENTROPY_MAX

    @cached_property
    def targets(self) -> Mapping[str, Target]:
        """The KPIs of the violation, by name."""
        published = (
            Target("coherence", self.coherence, -1.0, margin=0.012),
            Target("gas", self.gas, -1.0, margin=0.009),
            Target(COST_KPI, self.action_cost, 1.0, margin=0.1 * self.action_cost),
        )
        targets = (replace(kpi, smoothing_ticks=SMOOTHING_TICKS, label=KPI_LABELS[kpi.name]) for kpi in published)
        return {target.name: target for target in (*targets, *self.own)}

    @cached_property
    def slow(self) -> Target:
        """ΔH, which only α affects."""
        return Target(SUPPLY_KPI, self.delta_entropy, 1.0, weight=ENTROPY_WEIGHT, label=KPI_LABELS[SUPPLY_KPI])

    @property
    def cost(self) -> Target:
        """I_eff."""
        return self.targets[COST_KPI]


QECS_PARAMETERS = (
    *(
        Tunable(name, *PARAMETER_BOUNDS[name], math.log(STEP_FACTOR), is_logarithmic=True, steps_max=1.0)
        for name in COUPLINGS
    ),
    Tunable("alpha", *PARAMETER_BOUNDS["alpha"], 0.5, role=Role.SLOW, steps_max=1.0, floor=ALPHA_MIN),
    Tunable("action_cost_limit", *PARAMETER_BOUNDS["action_cost_limit"], 0.1, role=Role.STEERED),
)


@dataclass(frozen=True, slots=True)
class ClusterPolicy(HealingPolicy, ClusterHealingDefaults):
    """The settings of `[healing]` for a QECS cluster. Its slow parameter is α."""

    limits: ClusterLimits = field(default_factory=ClusterLimits)
    parameters: tuple[Tunable, ...] = QECS_PARAMETERS
    preventive: bool = True

    @property
    def known_names(self) -> set[str]:
        """The declared parameters, and the four that the model needs."""
        return {*PARAMETER_BOUNDS, *(parameter.name for parameter in self.parameters)}
