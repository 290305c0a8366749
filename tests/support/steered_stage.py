"""A governor whose cluster shows the KPIs that the model predicts, unless a test says otherwise."""

from dataclasses import replace

from governor_stage import Stage

from metrics.haru.plant_model import Environment, predict
from state.machine.event import Phase
from state.qecs.declarations import TUNABLE_KPIS, ClusterLimits, ClusterPolicy

CALM = Environment()
BRIEF = ClusterPolicy(
    preventive=False, trigger_ticks=2, baseline_ticks=2, settle_ticks=2, measure_ticks=8, holdoff_s=0.0, verify_s=3.0
)


def drift(rad_s):
    """An environment in which the nodes' frequencies differ by so much."""
    return replace(CALM, frequency_spread=rad_s**2, typical_spread=rad_s**2)


def predicted(environment, parameters):
    prediction = predict(environment, parameters)
    return {name: float(getattr(prediction, name)) for name in TUNABLE_KPIS}


class SteeredStage(Stage):
    """A daemon in GOVERNING, with short windows."""

    def __init__(self, environment=CALM, healing=BRIEF, **options):
        super().__init__(10, 2, healing=healing, daemon=True, **options)
        self.environment = environment
        self.reach(Phase.GOVERNING)

    def assessment(self):
        self.kpis |= predicted(self.environment, self.plant.parameters)
        self.breached = self.unhealthy = tuple(
            name for name in TUNABLE_KPIS if ClusterLimits().excess(name, self.kpis[name])
        )
        return super().assessment()
