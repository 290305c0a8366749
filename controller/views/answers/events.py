"""Defines the answers on events of the journal, and on anomalies."""

from collections.abc import Mapping
from typing import Annotated, Any, TypedDict

from controller.views.answers.common import AT, BAD, NODE, OUTDATED, SERVER, SERVICE
from state.machine.event import EventKind


class _Event(TypedDict):
    seq: Annotated[int, "Its sequence number, which /api/explain accepts.", 42]
    at: Annotated[str | None, "Time of day.", AT]
    kind: Annotated[EventKind | str, "What happened; later versions may add kinds.", "ISOLATION_VERIFIED"]
    text: Annotated[
        str, "The event in a sentence.", "isolating node-0007 of cluster-01: it is out of step with its peers"
    ]


class ChangeFields(_Event):
    """An event of the journal."""

    at_s: Annotated[float, "Its plant time."]


class EntryFields(ChangeFields):
    """An entry of the hash-chained journal."""

    epoch: Annotated[int, "The epoch of the controller that wrote it.", 1]
    hash: Annotated[str, "SHA-256 of this entry and the hash before it."]
    data: Annotated[Mapping[str, Any], "Its details, which depend on its kind."]


class EventFields(_Event):
    """An event of the journal, with what it concerns."""

    data: Annotated[Mapping[str, Any], "As in /api/journal."]
    service: Annotated[str | None, "Null if it concerns no single service.", SERVICE]
    node: Annotated[str | None, "The server or group; null if it concerns none.", SERVER]
    by: Annotated[str | None, "policy, or the operator who caused it; null if it is no action.", "policy"]
    reason: Annotated[str | None, "Why it happened, if that is known.", BAD]


class EventsListAnswer(TypedDict):
    """A page of selected events."""

    events: Annotated[list[EventFields], "The oldest first."]
    next: Annotated[int | None, "The `after` of the next page; null at the end."]


class JournalAnswer(TypedDict):
    """A page of the journal."""

    events: Annotated[list[EntryFields], "The oldest first."]
    next: Annotated[int | None, "The `after` of the next page; null at the end."]


class AnomalyFields(TypedDict):
    """An unusual value, or a published figure that differs from its recomputation."""

    kpi: Annotated[str, "The figure that shows it.", "coherence"]
    node: Annotated[str | None, "The node that shows it; null for the whole system.", NODE]
    severity: Annotated[str, "warning or critical.", "warning"]
    score: Annotated[float | None, "The detector's score, or the difference that was found; null if infinite.", 14.2]
    reason: Annotated[str, "A description with the values."]
    at_s: Annotated[float, "`at` in plant time."]
    at: Annotated[str | None, "When it was reported.", AT]
    since_s: Annotated[float, "`since` in plant time."]
    since: Annotated[str | None, "Since when the figure had been unusual; `at` if that is not known.", AT]


class AnomaliesAnswer(TypedDict):
    """The anomalies that match a query."""

    total: Annotated[int, "How many match, whatever the limit."]
    anomalies: Annotated[list[AnomalyFields], "The newest first."]
    outdated: Annotated[str | None, OUTDATED, None]
