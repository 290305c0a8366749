"""Defines the answer on an improvement proposal; docs/proposal.schema.json specifies its evidence and estimates."""

from collections.abc import Mapping
from typing import Annotated, Any, NotRequired, Required, TypedDict

from controller.views.answers.common import AT, LATER
from controller.views.answers.status import JournalTipFields

_FINAL = "verified, kept, rolled_back, rollback_failed, rejected or expired"
_SCHEMA = "see proposal.schema.json"

ValueChangeFields = TypedDict(
    "ValueChangeFields",
    {
        "from": Annotated[object, "The present value; null if it is not known."],
        "to": Annotated[object, "The new value."],
    },
)


class ProposedChangeFields(TypedDict):
    """What a proposal would change; empty if the work is for people."""

    settings: Annotated[dict[str, ValueChangeFields], "Settings of IACE, by their paths."]
    parameters: Annotated[dict[str, ValueChangeFields], "Parameters of a QECS cluster, by their names."]
    nodes: NotRequired[Annotated[list[str], "The nodes or clusters to repair or isolate; absent if there are none."]]


class ProposedCommandFields(TypedDict):
    """A command that carries out a proposal."""

    command: Annotated[str, "The command for a shell."]
    does: Annotated[str, "What it does."]


class MeasuredEffectFields(TypedDict):
    """The change of one KPI beside its promised range. A value that was not measured or promised is null."""

    before: Annotated[float | None, "Its mean before the trial.", 0.93]
    after: Annotated[float | None, "Its mean in the trial.", 0.96]
    measured: Annotated[float | None, "The measured change.", 0.03]
    expected: Annotated[float | None, "The change that the proposal has expected.", 0.035]
    low: Annotated[float | None, "The lower end of the promised range.", 0.02]
    high: Annotated[float | None, "The upper end of the promised range.", 0.05]
    is_within_range: Annotated[bool | None, "Whether the range holds the measured change.", True]


class OutcomeFields(TypedDict):
    """What an approved proposal has changed."""

    basis: Annotated[str, "How the changes were measured, or why they were not."]
    effects: Annotated[dict[str, MeasuredEffectFields], "The changes by KPI."]


class ProposalFields(TypedDict, total=False):
    """An improvement proposal with its status. One that is not intact has only what the journal knows."""

    id: Required[Annotated[str, "Its id.", "p-0123456789ab"]]
    schema_version: Annotated[int, "The version of the document's format.", 2]
    kind: Annotated[str, "What it is about, such as parameters, node or budget; unknown if it is not intact.", "budget"]
    title: Annotated[str, "The proposal in a line."]
    summary: Annotated[str, "The proposal in a paragraph."]
    subjects: Annotated[list[str], "The nodes, KPIs or settings that it is about."]
    carried_out_by: Annotated[str, "trial, reload or people.", "reload"]
    written_s: Annotated[float, "`written` in plant time."]
    expires_s: Annotated[float | None, "`expires` in plant time."]
    change: Annotated[ProposedChangeFields, "What would change."]
    conditions: Annotated[
        dict[str, float] | None, "The parameters under which it was found; null if they do not matter."
    ]
    direction: Annotated[str, "The rule that found the parameters; empty without a trial."]
    optimisation: Annotated[list[Mapping[str, Any]], f"Each change with its estimate, risk and rollback; {_SCHEMA}."]
    expectation: Annotated[Mapping[str, Any], f"The estimated effect of all changes together; {_SCHEMA}."]
    evidence: Annotated[Mapping[str, Any], f"The findings that it rests on; {_SCHEMA}."]
    seen: Annotated[Mapping[str, Any], f"The KPIs, anomalies and actions before it; {_SCHEMA}."]
    run: Annotated[Mapping[str, Any], f"The governed system; {_SCHEMA}."]
    anchor: Annotated[JournalTipFields, "The end of the journal when it was written."]
    commands: Annotated[list[ProposedCommandFields], "What carries it out."]
    status: Annotated[str, f"proposed, approved or applied, and finally {_FINAL}.", "proposed"]
    outcome: Annotated[OutcomeFields, "Only once an approved proposal has a final status: its measured effect."]
    by: Annotated[str, "Who set its status: an operator, trial, policy or expiry; empty while it is proposed."]
    reason: Annotated[str, "Why it has its status."]
    trial: Annotated[int | None, "The number of its trial, once that has begun.", None]
    approved_by: Annotated[str, "The operator who approved it; empty if none has."]
    intact: Annotated[bool, "Whether its file is as it was journaled; if not, it cannot be approved."]
    expires: Annotated[str | None, "From when it can neither be decided nor applied.", LATER]
    written: Annotated[str | None, "When it was written.", AT]
    to_do: Annotated[str, "Only in /api/explain: the next step for an operator.", "Nothing"]
