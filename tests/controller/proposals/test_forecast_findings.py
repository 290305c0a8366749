"""A forecast gets a proposal wherever healing cannot prevent it."""

import pytest

from controller.config import loader
from controller.proposals.findings import GOVERN, Situation
from controller.proposals.forecasts import forecast_findings
from metrics.limit_forecast import LimitForecast
from metrics.parameters import Parameters


@pytest.mark.parametrize("preventive", [False, True])
def test_a_cluster_without_a_model_is_asked_to_find_the_cause(healthy_run, preventive):
    """It gets no preventive trial, whatever the setting says."""
    config = loader.load(None, {"healing": {"preventive": preventive}})
    forecasts = [LimitForecast("gas", 0.96, 0.95, 200, 200.0)]
    situation = Situation(0.0, (0, ""), config, GOVERN, parameters=Parameters(), forecasts=forecasts)
    (finding,) = forecast_findings(healthy_run, [], situation)
    assert (finding.kind, finding.subjects) == ("kpi", ("gas forecast",))
