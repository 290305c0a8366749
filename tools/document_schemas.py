"""Generates the records of all published schemas from the types that produce them.

The fields of a record and their types come from the code, so a schema cannot forbid a field that IACE writes. What the
types do not say stays in the schema: descriptions, bounds, and which fields every release has written.
"""

import json
from collections.abc import Mapping, Sequence
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints, is_typeddict

from controller.backtest.canary.documents import Canary, CanaryMeasure
from controller.backtest.documents import BacktestFile, NamedOutcome
from controller.proposals import documents as proposal
from controller.proposals.expected_effects import Confidence, Effect
from controller.replay.outcome import DecisionFields, Totals
from controller.views.answers.proposals import (
    MeasuredEffectFields,
    OutcomeFields,
    ProposalFields,
    ProposedChangeFields,
    ProposedCommandFields,
    ValueChangeFields,
)
from controller.views.answers.status import JournalTipFields
from controller.views.history.blocked import Blocked
from controller.views.history.trials import TrialSummary
from controller.views.report import documents
from metrics.kpi import Limit
from state.exit_codes import CheckResult

Schema = dict[str, Any]

_COMMON = {
    "$defs/anomaly": documents.AnomalyGroup,
    "$defs/blocked": Blocked,
    "$defs/refusal": documents.RefusalGroup,
    "$defs/trial": TrialSummary,
}
# For each file, the type behind each path in its schema.
RECORDS: Mapping[str, Mapping[str, type]] = {
    "docs/proposal.schema.json": {
        **_COMMON,
        "": ProposalFields,
        "properties/change": ProposedChangeFields,
        "properties/change/properties/settings/additionalProperties": ValueChangeFields,
        "properties/change/properties/parameters/additionalProperties": ValueChangeFields,
        "properties/optimisation/items": proposal.OptimisationFields,
        "properties/evidence": proposal.EvidenceFields,
        "properties/evidence/properties/threshold": proposal.ThresholdFields,
        "properties/evidence/properties/rehearsal": proposal.RehearsalFields,
        "properties/outcome": OutcomeFields,
        "properties/outcome/properties/effects/additionalProperties": MeasuredEffectFields,
        "properties/seen": proposal.ObservedFields,
        "properties/run": documents.PlantDescription,
        "properties/anchor": JournalTipFields,
        "properties/commands/items": ProposedCommandFields,
        "$defs/trend": proposal.TrendFields,
        "$defs/estimate": proposal.EstimateFields,
        "$defs/isolation": documents.StepFields,
        "$defs/effect": Effect,
        "$defs/sure": Confidence,
    },
    "docs/report.schema.json": {
        **_COMMON,
        "": documents.RunReport,
        "properties/wall": documents.WallTimes,
        "properties/run": documents.RunDescription,
        "properties/proposals/items": documents.ProposalSummary,
        "properties/proposals/items/properties/commands/items": documents.ProposalCommand,
        "properties/still_isolated/items": documents.StillIsolated,
        "properties/events": documents.EventCounts,
        "properties/journal_tip": documents.JournalTip,
        "$defs/check": CheckResult,
        "$defs/isolation": documents.VerifiedStepFields,
        "$defs/kpi": documents.KpiSummary,
        "$defs/kpi/properties/limit/oneOf/1": Limit,
        "$defs/phase": documents.PhaseFields,
    },
    "docs/canary.schema.json": {"": Canary, "properties/comparisons/items": CanaryMeasure},
    "docs/backtest.schema.json": {
        "": BacktestFile,
        "properties/configurations/items": NamedOutcome,
        "properties/configurations/items/properties/decisions/items": DecisionFields,
        "properties/configurations/items/properties/totals": Totals,
    },
}
# A report has other names for two fields of a trial, and for one of a check.
RENAMED = {"docs/report.schema.json": {"before": "from", "after": "to", "only_reported": "dry_run"}}
NOT_WRITTEN = {(Blocked, "servers")}
_JSON_TYPES: Mapping[object, str] = {str: "string", bool: "boolean", int: "integer", float: "number", NoneType: "null"}


def with_records(text: str, file: str) -> str:
    """The text of a schema, with every field of the types in `RECORDS`."""
    schema = json.loads(text)
    for path, record in RECORDS[file].items():
        part = schema
        for key in filter(None, path.split("/")):
            part = part[int(key) if isinstance(part, list) else key]
        for name, hint in get_type_hints(record).items():
            if (record, name) not in NOT_WRITTEN:
                _allow(part["properties"].setdefault(RENAMED.get(file, {}).get(name, name), {}), hint)
    return json.dumps(schema, indent=2, ensure_ascii=False) + "\n"


def _allow(field: Schema, hint: object) -> None:
    """Let a field have the JSON types of an annotation, besides those that earlier releases wrote."""
    if hint is object or field.keys() & {"$ref", "enum", "const", "oneOf", "anyOf", "allOf"}:
        return
    earlier = field.get("type", [])
    options = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    types = list(dict.fromkeys([*([earlier] if isinstance(earlier, str) else earlier), *map(_json_type, options)]))
    field["type"] = types[0] if len(types) == 1 else types


def _json_type(hint: object) -> str:
    if hint in _JSON_TYPES:
        return _JSON_TYPES[hint]
    if is_typeddict(hint) or get_origin(hint) in (dict, Mapping):
        return "object"
    if get_origin(hint) in (list, tuple, Sequence):
        return "array"
    raise TypeError(f"expected a type that JSON has, got {hint}: give the field an `enum` or a `$ref` in its schema")
