"""Defines the answers of the telemetry routes, in the formats of existing QECS dashboards."""

from typing import Annotated, Literal, NotRequired, TypedDict

from controller.views.answers.common import AT, OUTDATED

Health = Literal["STABLE", "WARNING", "CRITICAL", "NO_DATA"]
_HEALTH = "By the limits of the KPIs; NO_DATA without current measurements."


class TickKpis(TypedDict, total=False):
    """The KPIs of a tick that commands read by name; the API's description has all of the catalogue."""

    coherence: float | None
    gas: float | None
    rsi: float | None
    action_cost: float | None
    lambda_opt: float | None
    delta_lambda: float | None
    gravity_well_count: float | None
    unseen_nodes: float | None


class ForecastFields(TypedDict):
    """A KPI that will break its limit if its trend continues."""

    kpi: Annotated[str, "Its name.", "gas"]
    limit: Annotated[float, "Its healthy limit.", 0.95]
    in_s: Annotated[float, "A rough estimate of the seconds until then.", 240.0]
    in_ticks: Annotated[int, "The same estimate in ticks.", 240]
    earliest_s: NotRequired[Annotated[float, "The start of the range in which the limit will probably break.", 123.0]]
    latest_s: NotRequired[Annotated[float, "The end of that range.", 468.0]]
    earliest_ticks: NotRequired[Annotated[int, "`earliest_s` in ticks.", 123]]
    latest_ticks: NotRequired[Annotated[int, "`latest_s` in ticks.", 468]]
    text: Annotated[str, "The forecast as a sentence.", "GAS will break its limit in 2 to 8 minutes"]


class Current(TickKpis):
    """One tick, with every KPI that the governed system has. Unknown values are null."""

    timestamp: Annotated[str | None, "When it was measured.", AT]
    phase: Annotated[str, "The controller's phase.", "GOVERNING"]
    system_health: Annotated[Health, _HEALTH]
    outdated: NotRequired[Annotated[str | None, OUTDATED, None]]
    blind_spot: NotRequired[
        Annotated[str | None, "servers_only if `error_ratio` is their own report; else null.", None]
    ]
    slow_share_of: NotRequired[Annotated[str, "What `slow_ratio` is a share of: requests, or the time.", "requests"]]
    forecasts: NotRequired[Annotated[list[ForecastFields], "The limits that are about to break, the earliest first."]]
    tick: Annotated[int, "Its number."]
    plant_time_s: Annotated[float, "`timestamp` in plant time."]
    parameters: Annotated[dict[str, float | None], "The parameters of a QECS cluster; empty for a fleet."]


class HistorySample(TypedDict):
    """A value and its time."""

    timestamp: Annotated[str, "When it was measured, or the start of its step.", AT]
    value: Annotated[float | None, "Null: not known."]


class History(TypedDict):
    """The history of one metric."""

    metric: Annotated[str, "Its name, as requested.", "coherence"]
    data: Annotated[list[HistorySample], "The samples, oldest first."]
    step_s: Annotated[float | None, "The seconds of one aggregate; null for raw samples."]
    aggregate: Annotated[str | None, "mean, min, max or last; null for raw samples.", "mean"]


class MetricLimits(TypedDict):
    """The current limits."""

    side: Annotated[Literal["at_least", "at_most"], "On which side of the limits the healthy values are."]
    healthy: Annotated[float, "Beyond this the status is warning."]
    critical: Annotated[float | None, "Beyond this the status is critical; null if it never is."]


class Metric(TypedDict):
    """One KPI."""

    name: Annotated[str, "Its name.", "coherence"]
    unit: Annotated[str, "Its unit."]
    help: Annotated[str, "Its meaning."]
    window_ticks: Annotated[int, "The ticks over which it is computed."]
    limits: Annotated[MetricLimits | None, "Null if it has none."]


class StatusAnswer(TypedDict):
    """The state of telemetry."""

    system_status: Annotated[Health, _HEALTH]
    outdated: NotRequired[Annotated[str | None, OUTDATED, None]]
    latest_update: Annotated[str | None, "When the latest tick was measured; null before the first.", AT]
    history_records: Annotated[int, "The ticks in the store."]
    subscribers: Annotated[int, "Open event streams."]
    subscribers_dropped: Annotated[int, "Event streams that were closed because their client read too slowly."]
