"""Defines one model for each request body and query of the API; `controller.views.answers` has the answers.

Requests are validated strictly: unknown fields, text instead of a number, and numbers that are not finite are refused.
"""

from collections.abc import Mapping
from dataclasses import MISSING, fields
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, WithJsonSchema, create_model

from controller.views.answers.common import NODE, SERVICE
from metrics.time_text import unix_time
from state.action import Command, ExemptionKind

OUT = "out"  # all nodes out of service: isolating, isolated, and drained by operators
NodeStanding = Literal[
    "", "out", "healthy", "suspect", "isolating", "isolated", "reduced", "probation", "unseen", "out, not by us"
]
AnomalySeverity = Literal["", "warning", "critical"]
ProposalStanding = Literal[
    "", "proposed", "approved", "rejected", "expired", "applied", "verified", "rolled_back", "kept", "rollback_failed"
]

DURATION_MAX_S = 31_536_000.0
EVENTS_MAX = 1000
NODES_MAX = 100_000


class Strict(BaseModel):
    """The base of all bodies and queries."""

    model_config = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False, frozen=True)


def _moment(value: str) -> str:
    if value:
        unix_time(value)
    return value


_REASON = "Recorded in the journal with your name."
Reason = Annotated[str, Field(min_length=1, max_length=500, pattern=r"\S", description=_REASON, examples=["new disk"])]
NodeName = Annotated[str, Field(min_length=1, max_length=200, examples=[NODE])]
ServiceName = Annotated[str, Field(min_length=1, max_length=200, examples=[SERVICE])]
Duration = Annotated[float, Field(gt=0, le=DURATION_MAX_S, description="Plant seconds.", examples=[3600])]
_MOMENTS = [{"type": "integer", "minimum": 0, "maximum": 999_999_999_999}, {"type": "string", "format": "date-time"}]
Moment = Annotated[str, Field(max_length=64), AfterValidator(_moment), WithJsonSchema({"anyOf": _MOMENTS})]


class ReasonBody(Strict):
    """A command that needs only a reason."""

    reason: Reason


# A text has a unit, such as "64MB", or is one of the parameter's choices.
_ParameterValue = Annotated[float, Field(allow_inf_nan=False)] | Annotated[str, Field(min_length=1, max_length=64)]
ParameterValues = Annotated[
    dict[Annotated[str, Field(min_length=1, max_length=64)], _ParameterValue],
    Field(min_length=1, max_length=20, description="New values, by parameter.", examples=[{"lambda2": 0.5}]),
]

# The arguments of commands, by name.
_ARGUMENTS: Mapping[str, Any] = {
    "node": NodeName,
    "service": ServiceName,
    "for_s": Duration,
    "in_s": Annotated[float, Field(ge=0, le=DURATION_MAX_S, description="Plant seconds from now.")],
    "step": Annotated[int, Field(ge=1, le=1000, description="Of the repair, from 1 on.", examples=[1])],
    "parameters": ParameterValues,
    "kind": Annotated[ExemptionKind, Field(strict=False)],
}


def body_of(command: type[Command]) -> type[ReasonBody]:
    """The body of a command: a reason, and its arguments."""
    arguments: dict[str, Any] = {}
    for argument in fields(command):
        kind = _ARGUMENTS[argument.name]
        if argument.default is MISSING:
            arguments[argument.name] = (kind, ...)
        else:
            arguments[argument.name] = (kind if argument.default is not None else kind | None, argument.default)
    return create_model(f"{command.__name__}Body", __base__=ReasonBody, __doc__=command.__doc__, **arguments)


class HistoryQuery(Strict):
    """The requested part of a history; without `start` the last `hours` before `end` or the newest sample."""

    hours: float = Field(default=24.0, gt=0, le=100_000, description="Ignored if `start` is given.")
    start: Moment = Field(default="", description="Unix seconds, or ISO 8601.")
    end: Moment = Field(default="", description="Unix seconds, or ISO 8601; exclusive.")
    step: float = Field(default=0.0, ge=0, le=DURATION_MAX_S, description="Seconds of one aggregate; 0: automatic.")
    aggregate: Literal["mean", "min", "max", "last"] = Field(default="mean", description="Of the samples of a step.")


class HistoriesQuery(HistoryQuery):
    """Several metrics, and the requested part of their histories."""

    metrics: str = Field(
        max_length=2000, pattern=r"^[^,]+(,[^,]+){0,9}$", description="Up to 10 names, with commas.", examples=["gas"]
    )


class MetricsQuery(Strict):
    """Whether to return details besides the names."""

    detail: Literal["0", "1"] = Field(default="0", description="1 for unit, help and limits.")


class StreamQuery(Strict):
    """The number of events to send."""

    events: int = Field(default=0, ge=0, le=1_000_000, description="End after this many ticks; 0: never.")


class NodesQuery(Strict):
    """The nodes to return."""

    status: NodeStanding = Field(default="", description="Only those with this status; out: all out of service.")
    cluster: str = Field(default="", max_length=200, description="Only nodes of this cluster.")
    service: str = Field(default="", max_length=200, description="Only servers of this service.")
    limit: int = Field(default=1000, ge=1, le=NODES_MAX, description="The worst by |g|, at most this many.")


class AnomaliesQuery(Strict):
    """The anomalies to return; each filter that is given must match."""

    kpi: str = Field(default="", max_length=200, description="Only those of this KPI.")
    node: str = Field(default="", max_length=200, description="Only those of this node.")
    severity: AnomalySeverity = Field(default="", description="Only those of this severity; empty: all.")
    last_s: float = Field(default=0.0, ge=0, le=DURATION_MAX_S, description="Only those of the last seconds; 0: all.")
    limit: int = Field(default=100, ge=1, le=EVENTS_MAX, description="The newest, at most this many.")


_PeriodSeconds = Annotated[float, Field(gt=0, le=DURATION_MAX_S, description="How much of the past, s; a week.")]


class PeriodQuery(Strict):
    """For how long."""

    last_s: _PeriodSeconds = 604_800.0


class ReportQuery(Strict):
    """Which service, and for how long."""

    service: ServiceName
    last_s: _PeriodSeconds = 604_800.0


class ProposalsQuery(Strict):
    """The proposals to return."""

    status: ProposalStanding = Field(default="", description="Only those with this status; empty: all.")


class JournalQuery(Strict):
    """The events to return."""

    after: int = Field(default=0, ge=0, le=2**53, description="Only events with a higher sequence number.")
    limit: int = Field(default=100, ge=1, le=EVENTS_MAX)


class EventsQuery(JournalQuery):
    """The events to return; each filter that is given must match."""

    kind: str = Field(default="", max_length=2000, description="Kinds with commas, such as ISOLATION_VERIFIED.")
    service: str = Field(default="", max_length=200, description="Only events of this service and its servers.")
    node: str = Field(default="", max_length=200, description="Only events of this server.")
    by: str = Field(default="", max_length=200, description="Only events caused by this token's owner, or by policy.")


class EventStreamQuery(EventsQuery):
    """The events to send."""

    after: int = Field(default=-1, ge=-1, le=2**53, description="Begin after this sequence number; -1: from now on.")
    limit: int = Field(default=0, ge=0, le=1_000_000, description="End after this many events; 0: never.")


class IdempotencyHeaders(BaseModel):
    """Repeating a command with the same key returns its answer, without executing it again."""

    key: str = Field(default="", alias="Idempotency-Key", max_length=128, pattern=r"^[!-~]*$")


class StreamHeaders(BaseModel):
    """The position at which to resume the stream."""

    last_id: str = Field(default="", alias="Last-Event-ID", description="The id of the last event received.")
