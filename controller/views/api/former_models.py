"""Provides the pydantic models of answers that programs import from `controller.views.api.models`.

IACE itself uses the TypedDicts in `controller.views.answers`. These models are made from them, and so have all fields.
"""

from pydantic import create_model

from controller.views.answers import (
    control,
    events,
    explanation,
    problems,
    records,
    servers,
    service_report,
    services,
    status,
    telemetry,
)
from controller.views.api.answer_models import answer_model, model_of

ApprovalFields = model_of(records.ApprovalFields)
CauseFields = model_of(services.CauseFields)
ChangeFields = model_of(events.ChangeFields)
ClusterFields = model_of(servers.ClusterFields)
CommandAnswer = answer_model("CommandAnswer", control.CommandAnswer.__doc__, control.CommandAnswer)
Current = model_of(telemetry.Current)
EventFields = model_of(events.EventFields)
ExplanationFields = model_of(explanation.ExplanationFields)
HealthAnswer = model_of(control.HealthAnswer)
HeldBackFields = model_of(problems.HeldBackFields)
History = model_of(telemetry.History)
HistorySample = model_of(telemetry.HistorySample)
Metric = model_of(telemetry.Metric)
MetricLimits = model_of(telemetry.MetricLimits)
NodeFields = model_of(servers.NodeFields)
OutFields = model_of(servers.OutFields)
ProblemFields = model_of(problems.ProblemFields)
ServiceFields = model_of(services.ServiceFields)
ServiceReportFields = model_of(service_report.ServiceReportFields)
StateFields = model_of(status.StateFields)
StatusAnswer = answer_model("StatusAnswer", telemetry.StatusAnswer.__doc__, telemetry.StatusAnswer)
TokenFields = model_of(control.TokenFields)
Error = create_model(
    "Error",
    __base__=model_of(control.Error),
    __doc__=control.Error.__doc__,
    repeated=(bool, False),
    problems=(list[str], []),
    suggestions=(list[str], []),
)
