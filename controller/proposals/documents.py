"""Declares the evidence of a proposal; `make docs` brings docs/proposal.schema.json up to date with it."""

from collections.abc import Mapping, Sequence
from typing import TypedDict

from controller.views.report.documents import StepFields


class EvidenceFields(TypedDict, total=False):
    """The data behind a finding; each kind of finding has a few of these fields."""

    margins: Mapping[str, float]
    unhealthy: Sequence[str]
    isolations: Sequence[StepFields]
    blocked: Sequence[Mapping[str, object]]
    refusals: Sequence[Mapping[str, object]]
    trials: Sequence[Mapping[str, object]]
    moments: Sequence[Mapping[str, object]]
    threshold: Mapping[str, object]
    rehearsal: Mapping[str, object]
    repaired_at_s: Sequence[float]
    intervals_s: Sequence[float]
