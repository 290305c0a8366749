"""Reads only those events of a journal that a question about some servers, or about a recent period, needs.

Nearly all events are about one server. Those about other servers are skipped by their bytes, before they are parsed.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping
from itertools import chain, islice
from typing import Any

from controller.views.history.problems import PROBLEM_KINDS
from controller.views.past.events import PastEvent, dated_events
from metrics.time_text import HOUR_S
from state.journal.journal import Entry, Journal
from state.machine import event_fields as ev
from state.machine.event import EventKind
from state.machine.event_fields import only

# The frequent kinds that say nothing about any server but their own.
_SKIPPED_PREFIXES = (
    *("GRAVITY_WELL_", "PRECAUTION_", "ISOLATION_", "RENEWAL_", "MAINTENANCE_", "RESTORATION_", "PROBATION_", "ACTION"),
    *("POD_", "LEFT_IN_", "NODE_", "OFFENCE_", "FLAPPING_", "REPAIR", "TRIAL_", "PROPOSAL_", "REQUESTS_", "SNAPSHOT"),
)
_SKIPPED = frozenset(kind for kind in EventKind if kind.startswith(_SKIPPED_PREFIXES)) - {EventKind.ISOLATION_FAILED}
# The answers to an action have only its key.
_ANSWERS = frozenset(kind for kind in EventKind if kind.startswith("ACTION_"))
_APPLIED = b'"ACTION_APPLIED"}'
_INTENDED = b'"ISOLATION_INTENDED"}'
_KEY = re.compile(rb'"key":"([^"]*)"')
MARGIN_S = HOUR_S  # before a period, in which a fault that returns in it may have ended


def events_about(journal: Journal, name: str) -> list[PastEvent]:
    """The events that concern a server, which `name` may give without its service; `BadDataError` if one is damaged."""
    return _selected(journal, {name}, journal.tip.seq + 1, _SKIPPED | PROBLEM_KINDS)


def events_since(journal: Journal, plant_s: float) -> list[PastEvent]:
    """All events since a plant time, and the earlier ones of all that lasted then; `BadDataError` if one is damaged."""
    before = journal.first_seq_from(plant_s - MARGIN_S)
    snapshot = next(journal.latest([EventKind.SNAPSHOT], before), None)
    if snapshot is None or snapshot.seq == journal.first_seq:
        return list(dated_events(journal.entries()))
    first = next(journal.entries())
    names = {
        name
        for event in only((first.event, snapshot.event), ev.Snapshot)
        for name in _affected(event.data.get("state", {}))
    }
    return _selected(journal, names, snapshot.seq, _SKIPPED)


def _affected(state: Mapping[str, Any]) -> set[str]:
    """The servers and groups that are bad, or not simply in service, in the state of a snapshot."""
    names = {name for part in ("wells", "requests", "nodes", "precautions", "stages") for name in state.get(part, ())}
    return names | {intent["node"] for intent in state.get("intents", {}).values()}


def _selected(journal: Journal, names: set[str], all_from_seq: int, skipped: frozenset[EventKind]) -> list[PastEvent]:
    """The first event, those about these servers or of kinds that are not `skipped`, and all from a number on."""
    sifted = range(journal.first_seq + 1, all_from_seq)
    suffixes = tuple(f"/{name}" for name in names)

    def is_about_names(past: PastEvent) -> bool:
        return past.server in names or past.server.endswith(suffixes)

    earlier = _may_concern(journal, sifted, names, skipped)
    entries = chain(islice(journal.entries(), 1), earlier, journal.entries(all_from_seq))
    events = [
        past
        for past in dated_events(entries)
        if past.event.kind not in skipped or past.entry.seq not in sifted or is_about_names(past)
    ]
    # A failed action may end in SAFE_MODE, which concerns all servers. Only that server's other events explain it.
    failures = (past for past in events if past.event.kind is EventKind.ISOLATION_FAILED and not past.event.is_echo)
    failed = {past.server for past in failures if past.entry.seq in sifted and not is_about_names(past)}
    return _selected(journal, names | failed, all_from_seq, skipped) if failed else events


def _may_concern(
    journal: Journal, numbers: range, names: Collection[str], skipped: frozenset[EventKind]
) -> Iterator[Entry]:
    """At least the entries about these servers, with the answers to their actions, and those of other kinds."""
    marks = [json.dumps(name, ensure_ascii=False)[1:].encode(errors="replace") for name in names]
    keys: set[bytes] = set()

    def is_wanted(body: bytes) -> bool:
        if body.endswith(_INTENDED):  # the largest kind also has the names of the server's peers, as keys
            return any(mark + b"," in body for mark in marks)
        key = _KEY.search(body) if body.endswith(_APPLIED) else None
        return key is None or key[1] in keys

    for entry in journal.search(numbers, (set(EventKind) - skipped) | _ANSWERS, marks, is_wanted):
        keys.add(entry.event.key.encode(errors="replace"))
        yield entry
