"""Generates the records in the schemas of reports and proposals from the types that produce them.

The fields of a record and their types come from the code, so a schema cannot forbid a field that IACE writes. What the
types do not say stays in the schema: descriptions, bounds, and which fields every release has written.
"""

import json
from collections.abc import Mapping
from types import NoneType, UnionType
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict

from controller.proposals.documents import EvidenceFields
from controller.proposals.expected_effects import Confidence, Effect
from controller.views.answers.proposals import ProposalFields, ProposedChangeFields
from controller.views.report import documents
from controller.views.report.timeline import TrialSummary

Schema = dict[str, Any]

_COMMON = {"$defs/anomaly": documents.AnomalyGroup, "$defs/trial": TrialSummary}
# For each file, the type behind each path in its schema.
RECORDS: Mapping[str, Mapping[str, type]] = {
    "docs/proposal.schema.json": {
        **_COMMON,
        "": ProposalFields,
        "properties/change": ProposedChangeFields,
        "properties/evidence": EvidenceFields,
        "$defs/isolation": documents.StepFields,
        "$defs/effect": Effect,
        "$defs/sure": Confidence,
    },
    "docs/report.schema.json": {
        **_COMMON,
        "": documents.RunReport,
        "$defs/isolation": documents.VerifiedStepFields,
        "$defs/kpi": documents.KpiSummary,
        "$defs/phase": documents.PhaseFields,
    },
}
RENAMED = {"docs/report.schema.json": {"before": "from", "after": "to"}}  # the fields of a trial
_JSON_TYPES: Mapping[object, str] = {str: "string", bool: "boolean", int: "integer", float: "number", NoneType: "null"}


def with_records(text: str, file: str) -> str:
    """The text of a schema, with every field of the types in `RECORDS`."""
    schema = json.loads(text)
    for path, record in RECORDS[file].items():
        part = schema
        for key in filter(None, path.split("/")):
            part = part[key]
        for name, hint in get_type_hints(record).items():
            _allow(part["properties"].setdefault(RENAMED.get(file, {}).get(name, name), {}), hint)
    return json.dumps(schema, indent=2, ensure_ascii=False) + "\n"


def _allow(field: Schema, hint: object) -> None:
    """Let a field have the JSON types of an annotation, besides those that earlier releases wrote."""
    if field.keys() & {"$ref", "enum", "const", "oneOf", "anyOf"}:
        return
    earlier = field.get("type", [])
    options = get_args(hint) if isinstance(hint, UnionType) else (hint,)
    types = list(dict.fromkeys([*([earlier] if isinstance(earlier, str) else earlier), *map(_json_type, options)]))
    field["type"] = types[0] if len(types) == 1 else types


def _json_type(hint: object) -> str:
    if hint in _JSON_TYPES:
        return _JSON_TYPES[hint]
    return "object" if is_typeddict(hint) or get_origin(hint) in (dict, Mapping) else "array"
