"""Describes a recording, compares what configurations would have done in it, and formats that as text."""

import math
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

import numpy as np

from controller.backtest.documents import Backtest, Comparison, Description, NamedOutcome, RecordingFields, Results
from controller.recordings.samples import Loss
from controller.replay.outcome import Outcome, Tolerated, Why, Withheld
from controller.replay.shadow_governor import (
    cost_node_s,
    is_worse,
    periods_out,
)
from controller.views.report.event_text import because, named, reduced, refused_action, times, visible, with_time
from metrics.number_text import UNIX_FROM_S, counted, moment as as_text
from metrics.time_text import duration
from state.journal.repetitions import Pattern
from state.nodes.guards.guards import SAFETY_GUARDS, Guard

if TYPE_CHECKING:
    from controller.recordings.recording import Recording
    from controller.replay.fleet import FleetReplay

SHARE_MIN = 0.5  # of a recording's values, below which there is no verdict
PEERS = "peers"  # the evidence of a fleet, which takes no rows
NOT_APPLIED = (
    "The sensors are not cross-checked, as that needs recorded phases.",
    "All nodes count as one cluster, as recordings name none.",
    "A recording cannot show how a trial would have ended, only that it would have begun.",
)
NOT_APPLIED_TO_TABLE = ("IACE applies its limits as if all servers of the recording were in one group.",)
NOT_APPLIED_TO_FLEET = (
    "The past cannot show how the other servers would have reacted to an isolation.",
    "What operators did at the balancer is not recorded.",
)
NAMES_SHOWN = 3
SERVICES_SHOWN = 3


def no_verdict(document: Results) -> str | None:
    """Why a backtest allows no verdict; None if it allows one."""
    recording = document["recording"]
    if recording["used_share"] < SHARE_MIN:
        share, needed = (f"{100 * share:.0f} %" for share in (recording["used_share"], SHARE_MIN))
        return f"only {share} of the recording could be used, and {needed} are needed: {main_loss(recording)}"
    outcomes = document["configurations"]
    never = [node for outcome in outcomes for node in outcome["unseen"] if node["last_s"] is None]
    if (
        recording["nodes"]
        and not recording["kpis"]
        and len(never) == recording["nodes"] * len(outcomes)
        and recording["evidence"] != PEERS
    ):
        from controller.replay.evidence import WARM_UP_ROWS  # noqa: PLC0415 - only recordings need it

        return f"evidence takes {WARM_UP_ROWS} rows of a node, and the recording has {recording['ticks']} ticks in all"
    return None


def data_problems(document: Results) -> list[str]:
    """What is missing in the past, and how it was read where that was open."""
    recording = document["recording"]
    problems = [main_loss(recording)] if recording["bad"] else []
    if silent := [server["node"] for server in document["configurations"][0]["unseen"]]:
        problems.append(f"no data at the end, so their state is unknown and they may be down: {named(silent)}")
    if unread := list(document["configurations"][0].get("unread", ())):
        problems.append(f"no verdict, as some of their values could not be used: {named(unread)}")
    return [*problems, *recording["notes"][:NAMES_SHOWN]]


def main_loss(recording: RecordingFields) -> str:
    """The reason for which most rows of a recording could not be used."""
    return Loss(**max(recording["bad"], key=lambda bad: (bad["rows"], bad["cells"]))).text()


def kept_in_service(outcome: Outcome) -> dict[str, str]:
    """The confirmed bad servers and groups that a guard would have kept in service, each with its first reason."""
    reasons = {period["node"]: period["reason"] for period in outcome["tolerated"] if period.get("not_drainable")}
    for refusal in outcome["withheld"]:
        if refusal["rule"] == "isolate" and refusal["guard"] in {*SAFETY_GUARDS, Guard.STORM}:
            reason = because(refusal["guard"], refusal["observed"], refusal["limit"], refusal["servers"])
            reasons.setdefault(refusal["subject"], reason)
    return reasons


def compare(outcomes: Sequence[NamedOutcome]) -> Comparison:
    """Compare two outcomes: their totals, costs and which is better."""
    costs = [cost_node_s(outcome) for outcome in outcomes]
    verdict = "worse" if is_worse(outcomes) else "better" if is_worse(outcomes[::-1]) else "as good"
    return {
        "sides": [
            {"name": outcome["name"], "totals": outcome["totals"], "cost_node_s": cost}
            for outcome, cost in zip(outcomes, costs, strict=True)
        ],
        "verdict": verdict,
    }


def names_of_servers(nodes: Sequence[str], services: Sequence[str] = ()) -> str:
    """All names, or the first and the last one, by service where there are a few; web-10 comes after web-9."""
    names = sorted(set(services))
    if len(names) > SERVICES_SHOWN:
        return f"of {len(names)} services: {_first_and_last(nodes)}"
    if len(names) > 1:
        members = {
            name: [node for node, service in zip(nodes, services, strict=True) if service == name] for name in names
        }
        return "; ".join(map(_first_and_last, members.values()))
    return _first_and_last(nodes)


def _first_and_last(nodes: Sequence[str]) -> str:
    ordered = sorted(nodes, key=lambda name: [(len(part) * part.isdigit(), part) for part in re.split(r"(\d+)", name)])
    return ", ".join(ordered) if len(ordered) <= NAMES_SHOWN else f"{ordered[0]} … {ordered[-1]}"


def describe(recording: Recording, evidence: str = "", not_applied: Sequence[str] = ()) -> Description:
    """Describe the recording, what its nodes are judged by, and the parts of the policy that cannot be applied."""
    not_applied = not_applied or (NOT_APPLIED if recording.is_of_qecs else NOT_APPLIED_TO_TABLE)
    return {
        "recording": {
            "source": recording.source,
            "rows": recording.rows,
            "metrics": recording.metrics,
            "notes": recording.notes,
            "ignored": recording.ignored,
            "counters": recording.counters,
            "totals": recording.totals,
            "ticks": len(recording.times_s),
            "first_s": float(recording.times_s[0]),
            "last_s": float(recording.times_s[-1]),
            "step_s": float(np.median(np.diff(recording.times_s))) if recording.times_s.size > 1 else 0.0,
            "nodes": len(recording.nodes),
            "services": sorted(set(recording.services)),
            "names": names_of_servers(recording.nodes, recording.services),
            "kpis": sorted(recording.kpis),
            "evidence": evidence or ("node metrics" if recording.gravity is None else "recorded gravity"),
            "bad_rows": sum(bad.rows for bad in recording.bad),
            "bad": [
                {"line": bad.line, "reason": bad.reason, "rows": bad.rows, "cells": bad.cells} for bad in recording.bad
            ],
            "used_share": recording.share,
        },
        "not_applied": list(not_applied),
    }


def describe_fleet(replay: FleetReplay, source: str) -> Description:
    """Describe the past, and the parts of the policy that cannot be applied to it; BadDataError if it is empty."""
    last = replay.latest()
    names = [counts.name for counts in last.fleet.counts.requests] if last.fleet else []
    names += [gauge.name for gauge in last.fleet.counts.gauges] if last.fleet else []
    return {
        "recording": {
            "source": source,
            "ticks": replay.ticks,
            "first_s": replay.first_s,
            "last_s": last.plant_time_s,
            "nodes": 0 if last.topology is None else len(last.topology.nodes),
            "metrics": names,
            "evidence": PEERS,
            "rows": replay.ticks,
            "used_share": 1.0,
            "bad_rows": 0,
            "kpis": [],
            "bad": [],
            "notes": [],
            "ignored": [],
            "counters": [],
        },
        "not_applied": list(NOT_APPLIED_TO_FLEET),
    }


LABELLED = re.compile(r"(.+?)\{(.*)\}")  # a metric with the labels that distinguish its series
MOST = 0.9  # of a recording's values; below this share, the first line of a verdict has a warning
METRICS_SHOWN = 4
SHOWN = 20  # of each list; the document in JSON has all of it

FormatTime = Callable[[float], str]


def text(document: Backtest, as_time: FormatTime = as_text) -> str:
    """Format a backtest's document, one fact a line; `as_time` formats its times."""
    return "\n".join(map(visible, _lines(document, as_time))) + "\n"


def _lines(document: Backtest, as_time: FormatTime) -> Iterator[str]:
    recording = document["recording"]
    why = no_verdict(document)
    yield from _read(recording, as_time)
    if why is not None:
        yield f"no verdict: {why}"
    elif recording["used_share"] < MOST:
        yield f"this verdict rests on {100 * recording['used_share']:.0f} % of the recording: {main_loss(recording)}"
    yield from _some([f"  line {bad['line']}: {Loss(**bad).text()}" for bad in recording["bad"]])
    yield from _some([f"  {note}" for note in recording["notes"]])
    if recording["ignored"]:
        yield f"  unknown and not used: {', '.join(recording['ignored'])}"
    if recording["counters"]:
        yield f"  counters, read as their increase a second: {', '.join(recording['counters'])}"
    yield from (f"  {limit}" for limit in document["not_applied"])
    for request in document["at"]:
        yield f"suspects at {as_time(request['at_s'])}:"
        for rank, suspect in enumerate(request["suspects"], start=1):
            reason = _because(suspect["why"], as_time)
            yield f"  {rank}. {suspect['node']} {suspect['g']:.2f} g at {as_time(suspect['at_s'])}{reason}"
        if not request["suspects"]:
            yield "  no server"
    for result in document["configurations"]:
        yield ""
        if len(document["configurations"]) > 1 or recording["evidence"] != PEERS:
            yield f"configuration {result['name']}"
        is_judged = len(result["no_verdict"]) < recording["nodes"] or not recording["nodes"]
        conclusive = why is None and recording.get("compared_by") != [] and is_judged and not result.get("unread")
        yield from _isolated(result, recording, as_time, conclusive=conclusive)
        yield from _other_findings(result, as_time)
    if document["comparison"] is not None:
        yield ""
        yield from comparison_lines(document["comparison"])


def _read(recording: RecordingFields, as_time: FormatTime) -> Iterator[str]:
    """The size of the recording and how its servers are compared."""
    span = span_text(recording["first_s"], recording["last_s"], as_time)
    if "names" not in recording:
        size = f"{recording['ticks']} measurements from {span}, {counted(recording['nodes'], 'server')}"
        yield f"{recording['source']}: {size}, compared by {' and '.join(recording['metrics'])}"
        return
    yield f"{recording['source']}: {summary(recording, span)}"
    peers = "the others of their service" if recording["services"] else "each other"
    signals = ", ".join(recording.get("compared_by", ()))
    comparison = f"judged by {recording['evidence']}"
    if recording["evidence"] == PEERS:
        comparison = f"compared with {peers} by {signals}" if signals else "not compared"
    yield f"  {comparison}; {recording['rows']} rows used, {recording['bad_rows']} not usable"


def _other_findings(result: Outcome, as_time: FormatTime) -> Iterator[str]:
    """The servers that looked bad without an isolation, and anomalies; the JSON document has every decision."""
    reported = _only_reported(result, as_time)
    if reported:
        yield "  worse than its peers; IACE would report it, and not drain it"
        yield from _some([*reported.values()])
    isolated = {decision["subject"] for decision in result["decisions"]} | reported.keys()
    lines = []
    for incident in result["incidents"]:
        worst = incident["suspects"][0]
        if worst["node"] not in isolated:
            span = span_text(incident["from_s"], incident["to_s"], as_time)
            lines.append(f"    {worst['node']} [{span}]{_because(worst['why'], as_time)}")
    if lines:
        yield "  looked bad, but too briefly or not clearly enough to be isolated"
        yield from _some(lines)
    watched = {(period["node"], Guard.OBSERVE_ONLY.value) for period in result.get("tolerated", ())}
    refusals = [refusal for refusal in result["withheld"] if (refusal["subject"], refusal["guard"]) not in watched]
    yield from _some([_withheld(refusal, as_time) for refusal in refusals if refusal["rule"] != "restore"])
    yield from _some([f"  no verdict on {node}: {reason}" for node, reason in result.get("unread", {}).items()])
    left = {
        node
        for repetition in result.get("repetitions", ())
        if repetition["pattern"] == Pattern.LEAVING
        for node in repetition["nodes"]
    }
    if silent := [server["node"] for server in result["unseen"] if server["node"] not in left]:
        yield f"  no data at the end, so their state is unknown and they may be down: {named(silent)}"
    lines = []
    for anomaly in result["anomalies"]:
        reason = with_time(anomaly["reason"], anomaly.get("since_s"), as_time)
        lines.append(f"  anomaly: [{as_time(anomaly['first_s'])}] {reason} ({times(anomaly['count'])})")
    yield from _some(lines)
    if result["decisions"]:
        yield "  --format json lists every decision"


def _only_reported(result: Outcome, as_time: FormatTime) -> dict[str, str]:
    """Return a line for each server that has an excuse, and would never have been isolated."""
    by_node: dict[str, list[Tolerated]] = {}
    for period in result.get("tolerated", ()):
        if period["node"] not in result["out_s"]:
            by_node.setdefault(period["node"], []).append(period)
    lines = {}
    for node, periods in by_node.items():
        first = periods[0]
        span = span_text(first["since_s"], periods[-1]["until_s"], as_time)
        lines[node] = f"    {node} [{span}]: {first['finding']}; {first['reason']}"
    return lines


def _withheld(refusal: Withheld, as_time: FormatTime) -> str:
    """An action that a guard prevented, from when, and why."""
    reason = because(refusal["guard"], refusal["observed"], refusal["limit"], refusal["servers"])
    return f"  {refused_action(refusal['rule'], [refusal['subject']])}, from {as_time(refusal['first_s'])}: {reason}"


def _isolated(result: Outcome, recording: RecordingFields, as_time: FormatTime, *, conclusive: bool) -> Iterator[str]:
    """The nodes that would have been isolated: when, how often, for how long, and why."""
    noun = "server" if recording["evidence"] == PEERS else "node"
    times_out = periods_out(result["decisions"])
    repetitions = result.get("repetitions", [])
    yield from _some([f"  {repetition['text']}" for repetition in repetitions])
    if times_out:
        yield f"  {counted(len(times_out), noun)} would have been isolated"
    elif conclusive:
        yield f"  no {noun} would have been isolated"
    else:
        yield f"  whether a {noun} would have been isolated is not known"
    explained = {
        index for repetition in repetitions if len(repetition["nodes"]) > 1 for index in repetition["incidents"]
    }
    incidents = result.get("server_incidents", [])
    counts = Counter(incident["node"] for incident in incidents)
    unexplained = {incident["node"] for index, incident in enumerate(incidents) if index not in explained}
    lines = []
    for node, isolations in times_out.items():
        if node in counts and node not in unexplained:
            continue
        (from_s, _, data), to_s = isolations[0], isolations[-1][1]
        span = f"from {as_time(from_s)} on" if to_s == math.inf else span_text(from_s, to_s, as_time)
        if len(isolations) > 1:
            how_often = f"{counted(counts[node], 'incident')}, isolated " if counts[node] else ""
            total = duration(result["out_s"][node])
            span = f"{how_often}{len(isolations)} times from {as_time(from_s)} on, out for {total} in all"
        ending = ", still bad at the end" if node in result["bad_at_end"] else ""
        lowered = f", with a lower weight only: it {reduced(share)}" if (share := data.get("weight_share")) else ""
        lines.append(f"    {node} [{span}{ending}]{lowered}: {data['reason']}")
    yield from _some(lines)


def _because(why: Sequence[Why], as_time: FormatTime) -> str:
    """The strongest reason as text."""
    if not why:
        return ""
    first = why[0]
    if "text" in first:
        return f": {first['text']}"
    if "deviation" not in first:
        return f", {first['kpi']} {first['value']:.2f}"
    text = f", {first['kpi']} {first['deviation']:+.1f} deviations"
    if first["view"] is not None:
        text += f" ({first['view'].replace('_', ' ')} {abs(first['distance']):.1f} times the usual excess)"
    return text + ("" if first["since_s"] is None else f" since {as_time(first['since_s'])}")


def comparison_lines(compared: Comparison) -> Iterator[str]:
    """The totals of two configurations side by side."""
    names = [candidate["name"] for candidate in compared["sides"]]
    yield f"{'':24}" + "".join(f"{name[-24:]:>26}" for name in names)
    totals: list[Mapping[str, object]] = [candidate["totals"] for candidate in compared["sides"]]
    for total in totals[0]:
        values = "".join(f"{config_totals[total]:26g}" for config_totals in totals)
        yield f"{total.replace('_', ' '):24}{values}"
    costs = "".join(f"{candidate['cost_node_s']:26g}" for candidate in compared["sides"])
    yield f"{'cost, node-seconds':24}{costs}"
    yield f"{names[1]} is {compared['verdict']}"


def span_text(from_s: float, to_s: float, as_time: FormatTime) -> str:
    """The start and end of a period; the day is printed once."""
    if as_time is as_text and from_s < UNIX_FROM_S:
        return f"{from_s:g} to {to_s:g} s"
    begin, end = as_time(from_s), as_time(to_s)
    day, _, time = end.partition(" ")
    return f"{begin} to {time if end.endswith('Z') and begin.startswith(day) else end}"


def _some(lines: Sequence[str]) -> Iterator[str]:
    yield from lines[:SHOWN]
    if len(lines) > SHOWN:
        yield f"  ... and {len(lines) - SHOWN} more"


def summary(recording: RecordingFields, span: str) -> str:
    """The servers, metrics, times and skipped rows in the description of a recording.

    For example: "10 servers (web-1 … web-10), errors, 2026-12-03 14:00:00Z to 16:00:00Z every 15 s".
    """
    parts = [f"{counted(recording['nodes'], 'server')} ({recording['names']})"] if recording["nodes"] else []
    names = dict.fromkeys(map(base_name, (*recording["metrics"], *recording["kpis"])))
    metrics = ["values" if name == "value" else name for name in names]
    parts += metrics[:METRICS_SHOWN] or [recording["evidence"]]
    if len(metrics) > METRICS_SHOWN:
        parts.append(f"{len(metrics) - METRICS_SHOWN} more")
    parts.append(f"{span} every {duration(recording['step_s'])}" if recording["step_s"] else span)
    if recording["bad_rows"]:
        reason = max(recording["bad"], key=itemgetter("rows"))["reason"]
        parts.append(f"{counted(recording['bad_rows'], 'row')} left out: {reason}")
    parts += [f"left out as totals: {', '.join(totals)}"] if (totals := recording.get("totals")) else []
    return ", ".join(parts)


def base_name(metric: str) -> str:
    """The metric's name without the labels that distinguish its series."""
    result = LABELLED.fullmatch(metric)
    return metric if result is None else result[1]
