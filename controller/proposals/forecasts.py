"""Proposes what to do about limits that are forecast to break, unless healing prevents that by itself."""

from collections.abc import Iterator, Sequence

from controller.proposals.findings import GOVERN, Finding, Situation
from controller.views.history.trials import TrialSummary
from controller.views.report.run_record import RunRecord
from state.qecs.declarations import SUPPLY_KPI, TUNABLE_KPIS

_PREVENTABLE_KPIS = (*TUNABLE_KPIS, SUPPLY_KPI)  # the emission follows coherence, so ΔH may show its drift first


def forecast_findings(record: RunRecord, trials: Sequence[TrialSummary], situation: Situation) -> Iterator[Finding]:
    """A trial of parameters that would hold the limits for longer, or else a search for the cause."""
    forecasts = situation.forecasts
    config = situation.config
    parameters = situation.parameters if situation.settable else None
    if not forecasts or situation.unhealthy:  # a broken limit has its own proposal
        return
    if parameters is None:
        obstacle = "IACE cannot change the parameters of this system"
    elif situation.environment is None:  # a preventive trial needs the model
        obstacle = "IACE has no model of this system, so it tries other parameters only after a limit has broken"
    elif situation.command == GOVERN and config.preventive and config.healing.enabled and not record.dry_run:
        return
    else:
        from controller.proposals.next_trial import preventive_trial  # noqa: PLC0415 - fleets have no parameters

        if any(forecast.kpi in _PREVENTABLE_KPIS for forecast in forecasts) and (
            trial := preventive_trial(record, trials, situation, parameters)
        ):
            yield trial
            return
        obstacle = "IACE knows no parameters that would prevent it"
    examples = "the load or the data" if record.is_of_program else "the demand, the nodes' clocks or the network"
    yield Finding(
        kind="kpi",
        title=f"Find out why {', '.join(forecast.kpi for forecast in forecasts)} drifted towards the limit",
        summary=f"{'. '.join(map(str, forecasts))}. {obstacle}. Look for what has changed slowly, such as {examples}.",
        subjects=tuple(f"{forecast.kpi} forecast" for forecast in forecasts),
    )
