"""Explains what IACE did with a server at a past time, as a JSON document and as text."""

from collections.abc import Iterator, Mapping, Sequence
from typing import cast

from controller.views.past.documents import EventFields, Explanation, SavedIncident
from controller.views.past.episodes import Decision, Episode, closest, decision_in
from controller.views.past.events import PastEvent
from controller.views.past.period import Period
from controller.views.report.event_text import printable, texts, visible
from metrics.figures import SYMPTOMS
from metrics.findings import Finding, Measured
from metrics.number_text import percent, quantity
from metrics.time_text import duration, iso_time
from state.journal.records import POLICY
from state.machine import event_fields as ev
from state.machine.event import EventKind
from state.machine.event_fields import is_a

OTHERS_SHOWN = 5  # further episodes, the nearest ones
EVENTS_SHOWN = 30  # in each section of the text


def explanation(server: str, period: Period, events: Sequence[PastEvent], episodes: Sequence[Episode]) -> Explanation:
    """What happened to `server` at that time, by all `events` of a journal and the server's `episodes` in it."""
    episode = closest(episodes, period)
    other_episodes = sorted(
        (other for other in episodes if other is not episode), key=lambda other: other.distance_s(period)
    )
    started = [past for past in events if past.time_for(period) < period.end_s]
    document: Explanation = {
        "server": server,
        "at": None if period.since_start else iso_time(period.start_s),
        "time": str(period),
        "system": events[0].calendar.system if events else "",
        "decision": Decision.NONE.value,
        "is_at_that_time": episode is not None and episode.distance_s(period) == 0,
        "not_governing": _absence(started, events),
        "event": None,
        "by": None,
        "finding": None,
        "ended": None,
        "lasted_s": None,
        "dry_run": False,
        "safe_mode": "",
        "before": [],
        "refused": [],
        "followed": [],
        "other_times": [other.decisive(period).to_json() for other in other_episodes[:OTHERS_SHOWN]],
    }
    return document if episode is None else _with_episode(document, episode, period)


def _absence(started: Sequence[PastEvent], events: Sequence[PastEvent]) -> EventFields | None:
    """The event that shows that the journal knows nothing of a time, after those that had `started` by then."""
    if not started:
        return events[0].to_json() if events else None
    ends = ("STOPPED", "RUN_ENDED", "PLANT_LOST")
    latest = next((past for past in reversed(started) if past.event.kind in (*ends, "RESTARTED")), None)
    return latest.to_json() if latest is not None and latest.event.kind in ends else None


def _with_episode(document: Explanation, episode: Episode, period: Period) -> Explanation:
    decisive = episode.decisive(period)
    refusals, end = episode.refusals(decisive), episode.end
    seq = decisive.entry.seq
    event = decisive.event
    listed = {seq, *(past.entry.seq for past in refusals)}
    rest = [past for past in episode.events if past.entry.seq not in listed]
    return {
        **document,
        "decision": decision_in(decisive.event).value,  # none for a snapshot, before which the events were dropped
        "event": decisive.to_json(),
        "by": event.by or POLICY,
        "finding": event.data.get("finding") if is_a(event, ev.Evidence) else None,
        "dry_run": episode.dry_run,
        "safe_mode": episode.safe_mode,
        "before": [past.to_json() for past in rest if past.entry.seq < seq],
        "refused": [past.to_json() for past in refusals],
        "followed": [past.to_json() for past in rest if past.entry.seq > seq],
        "ended": None if end is None else end.to_json(),
        "lasted_s": None if end is None else _between_s(decisive, end),
    }


def _between_s(first: PastEvent, last: PastEvent) -> float:
    """The time between two events, with any time in which IACE did not run; in a simulated run, the plant's."""
    first_s, last_s = (past.calendar.written_s(past.event, past.entry.wall_time) for past in (first, last))
    return last.event.at_s - first.event.at_s if first_s is None or last_s is None else last_s - first_s


def as_text(document: Explanation) -> str:
    """An `explanation` for a terminal; raises `BadDataError` if its finding is unreadable."""
    lines = list(_headline(document))
    sections = {"Other times": _events(document["other_times"])}
    if (event := document["event"]) is not None:
        sections = {
            "Why": list(_why(document, event)),
            "Before": _events(document["before"]),
            "What refused": _refused(document),
            "What followed": _events(document["followed"]) + ([] if document["ended"] else [_text("not_ended")]),
            "Output of the repair's programs": list(_outputs(document["followed"])),
            **sections,
        }
    for title, content in sections.items():
        if content:
            lines += ["", title, *(f"  {line}" for line in content)]
    return "\n".join(lines) + "\n"


def _outputs(events: Sequence[EventFields]) -> Iterator[str]:
    for event in events:
        data = cast("ev.RepairProgramEnded", event["data"])
        if event["kind"] == EventKind.REPAIR_PROGRAM_ENDED and data.keys() & {"output", "output_file"}:
            yield printable(f"{data['purpose']}, step {data['step']}: {data.get('output_file', '')}")
            yield from (f"  {visible(line)}" for line in (data.get("output") or "").splitlines())


def saved_text(saved: SavedIncident) -> str:
    """What `--save` has written, and whether its replay gives the same decision."""
    expected = saved["expected"]
    replayed = saved["replayed"]
    lines = [_text("saved", file=printable(saved["file"]), span=duration(saved["span_s"]), servers=saved["servers"])]
    if not saved["was_recorded"]:
        lines.append(_text("not_recorded"))
    decisions = {"expected": expected["decision"].replace("_", " "), "replayed": replayed["decision"].replace("_", " ")}
    if saved["agrees"]:
        lines.append(_text("replay_agrees", **decisions))
    elif expected["decision"] == replayed["decision"] and replayed["at_s"] is not None and expected["at_s"] is not None:
        apart_s = replayed["at_s"] - expected["at_s"]
        lines.append(_text("replay_later" if apart_s > 0 else "replay_earlier", apart=duration(abs(apart_s))))
    else:
        lines.append(_text("replay_differs", **decisions))
    return "\n" + "\n".join(lines) + "\n"


def _text(name: str, **values: object) -> str:
    return str(texts()["past"][name].format(**values))


def _headline(document: Explanation) -> Iterator[str]:
    server, event, absence = printable(document["server"]), document["event"], document["not_governing"]
    if not document["is_at_that_time"]:
        if absence is None:
            yield _text("nothing", server=server, time=document["time"])
        else:
            yield _text("unknown", time=document["time"], event_time=absence["time"], event=absence["text"])
    if event is None:
        return
    lasted_s, share = document["lasted_s"], event["data"].get("weight_share")
    decision = "dropped" if document["decision"] == Decision.NONE else document["decision"]
    name = f"{decision}_of_node" if document["system"] != "fleet" and decision == Decision.DRAIN else decision
    done = _text(name, server=server, time=event["time"], share="" if share is None else percent(share))
    by_whom = "" if document["by"] == POLICY else f" by {printable(str(document['by']))}"
    yield f"{done}{by_whom}{'' if lasted_s is None else f', for {duration(lasted_s)}'} (event {event['seq']})."


def _why(document: Explanation, event: EventFields) -> Iterator[str]:
    data = cast("ev.IsolationIntended", event["data"])  # a confirmation has some of its fields
    if document["decision"] == Decision.NONE:
        return
    yield printable(str(data.get("reason") or event["text"]))
    if data.get("approved_by"):
        yield f"approved by {printable(str(data['approved_by']))}"
    finding = None if document["finding"] is None else Finding.from_json(document["finding"])
    if finding is None:
        yield _text("no_finding")
    elif finding.test is not None:
        rows = finding_rows(finding, printable(document["server"]), data.get("components") or {})
        width = max(map(len, rows))
        yield from (f"{name:<{width}}  {printable(text)}" for name, text in rows.items())


def _in_words(signal: str) -> str:
    return SYMPTOMS.get(signal, signal)


def finding_rows(finding: Finding, server: str, components: Mapping[str, float]) -> dict[str, str]:
    """The figures of a finding, by their labels."""
    window = "" if finding.window_s is None else f" in {duration(finding.window_s)}"
    unit = "requests" if finding.counted == "requests" else "periods"
    parts = "; ".join(f"{_in_words(name)}: {quantity(part)}" for name, part in components.items())
    rows = {
        "verdict": finding.verdict.value.replace("_", " "),
        "test": f"{finding.test}: {texts()['past']['tests'].get(finding.test, '')}".removesuffix(": "),
        "signal": _in_words(finding.signal),
        "route": finding.route,
        server: _measured(finding.own, unit, window),
        "its peers": _measured(finding.peers, unit, window),
        "score": "" if finding.score is None else quantity(finding.score),
        "parts": "" if finding.own else parts,
        "excuse": (finding.excuse or "").replace("_", " "),
    }
    return {name: text for name, text in rows.items() if text}


def _measured(measured: Measured | None, unit: str, window: str) -> str:
    if measured is None:
        return ""
    if measured.bad is None or measured.total is None:
        return quantity(measured.value)
    return f"{measured.bad:,.0f} of {measured.total:,.0f} {unit} bad{window} ({percent(measured.value)})"


def _refused(document: Explanation) -> list[str]:
    lines = _events(document["refused"])
    if document["dry_run"]:
        lines.append(_text("dry_run"))
    if document["safe_mode"]:
        lines.append(_text("safe_mode", reason=printable(document["safe_mode"])))
    is_kept = document["decision"] == Decision.KEPT_IN_SERVICE
    return lines or [_text("no_guard_named" if is_kept else "no_refusal")]


def _events(events: Sequence[EventFields]) -> list[str]:
    """A line for each event; of too many, the first and the last ones."""
    lines = [f"{event['time']}  {event['text']}" for event in events]
    if len(lines) > EVENTS_SHOWN:
        half = EVENTS_SHOWN // 2
        lines[half:-half] = [f"({len(lines) - 2 * half} more: see --format json)"]
    return lines
