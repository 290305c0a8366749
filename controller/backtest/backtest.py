"""Replays recorded telemetry under one configuration or two, and reports what each would have done.

The real governor with the real isolation and healing policies processes the recording tick by tick. It is in GOVERNING
from the first row on, as a recording gives the phases nothing to check. Without recorded phases there is no cluster
field and no sensor cross-check either; the report says that both are left out.

Source: docs/logs.md.
"""

from __future__ import annotations

import math
import re
import statistics
from array import array
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence, Set as AbstractSet
from dataclasses import replace
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from controller.backtest.documents import (
    Backtest,
    Comparison,
    DatedAnomalies,
    DecisionFields,
    Description,
    NamedOutcome,
    Outcome,
    RecordingFields,
    Results,
    Why,
    Withheld,
)
from controller.backtest.governor_replay import GovernorReplay, applied
from controller.backtest.moments import Incidents, LastEvidence, Moment, Suspects
from controller.backtest.settings import ReplaySettings
from controller.recordings.samples import Loss
from controller.views.report.event_text import because, named, reduced, refused_action, texts, times, visible, with_time
from controller.views.report.isolation_history import IsolationHistory
from metrics.assessment import Anomaly, Assessment
from metrics.kpi import ERROR_RATIO
from metrics.number_text import UNIX_FROM_S, counted, moment as as_text
from metrics.observation import NO_SERVERS, PARAMETER_BOUNDS, Capability, NodeId, Observation, Parameters
from metrics.time_text import duration
from state.action import Action, ApplyParameters, IsolateNode, Refusal, RestoreNode
from state.governor import Governor
from state.governor_inputs import Assessed, Decision, Replied, Started
from state.machine.event import Event, EventKind
from state.nodes.isolation import ROUNDING, Mode

if TYPE_CHECKING:
    from controller.backtest.evidence import Evidence
    from controller.config.settings import Config
    from controller.recordings.recording import Recording

SHARE_MIN = 0.5  # of a recording's values, below which there is no verdict
PEERS = "peers"  # the evidence of a fleet, which takes no rows
GAP_STEPS_MAX = 10  # a longer gap in a recording counts as so many of its usual steps
SUSPECT_SCORE = 0.25  # a single interval of errors gives a server more, and a proof takes 1
NOT_APPLIED = (
    "The sensors are not cross-checked, as that needs recorded phases.",
    "All nodes count as one cluster, as recordings name none.",
    "A recording cannot show how a trial would have ended, only that it would have begun.",
)
NO_DATA = "no data at the end"  # why there is no verdict on a node
NAMES_SHOWN = 3
SERVICES_SHOWN = 3
EXPLAINED = (EventKind.GRAVITY_WELL_CONFIRMED.value, EventKind.ISOLATION_INTENDED.value)

OF_NODES = frozenset({Capability.NODES, Capability.ISOLATE})


class OutPeriod(NamedTuple):
    """A time in which a node would have been drained, or had one lower weight; `until_s` may be infinite."""

    from_s: float
    until_s: float
    intent: Mapping[str, Any]  # the data of its ISOLATION_INTENDED


def recorded_unix_time_s(at_s: float) -> float | None:
    """The wall-clock time of a moment of a recording; None if its times start anywhere."""
    return at_s if at_s >= UNIX_FROM_S else None


class ShadowGovernor:
    """Runs the governor of a configuration over a past, and records its decisions and their cost.

    The governor starts in GOVERNING. Its actions always succeed, but the past does not react: this shows what a policy
    would have decided, never how the plant would have reacted. `unix_time_s` converts the past's times for the guards.
    """

    def __init__(
        self,
        settings: ReplaySettings,
        capabilities: frozenset[Capability] = OF_NODES,
        new_suspects: Callable[[], Suspects] = Suspects,
        unix_time_s: Callable[[float], float | None] = recorded_unix_time_s,
    ) -> None:
        self._unix_time_s = unix_time_s
        self._settings = settings
        # A past does not react, so it cannot show whether an isolation would have helped, and no operator approves any.
        self._governor = Governor(settings.governor.with_isolation(judges_benefit=False, mode=Mode.ACT))
        self.isolated: dict[NodeId, float] = {}  # the time limit of each isolation
        self.shares: dict[NodeId, float] = {}  # of their requests, for those of them that only have a lower weight
        self.readmitted_s: dict[NodeId, float] = {}  # when a node was readmitted
        self.parameters: Parameters | None = None  # the applied ones
        self._decisions: list[DecisionFields] = []  # what it would have done, in order, as JSON values
        self._withheld: Counter[Refusal] = Counter()  # the ticks of each refusal, whose values are those of the first
        self._anomalies: list[Anomaly] = []
        self._bad: AbstractSet[NodeId] = frozenset()  # at the latest tick
        self._last_bad: set[NodeId] = set()  # at their latest evidence, which may be long ago
        self._gone_bad: set[NodeId] = set()  # those of them that are no nodes any more
        self._incidents, self._last_evidence = Incidents(settings.gravity_critical, new_suspects), LastEvidence()
        # For each tick its time, and the number of bad nodes in service and of others that are out.
        self._times_s, self._bad_in_service, self._healthy_out = array("d"), array("L"), array("L")
        self._replay = GovernorReplay(self._governor, self._record, self.carry_out)
        self._replay.step(Started(1, capabilities, {}), 0.0, None)
        self._replay.pass_checks(0.0, None)

    def judge(
        self, assessment: Assessment, parameters: Parameters | None, moment: Moment, bad: AbstractSet[NodeId]
    ) -> list[DecisionFields]:
        """Decide on the next tick, at which these nodes are `bad`; returns the decisions.

        `moment` is the evidence without the effect of isolations, from which incidents follow.
        """
        out = self.isolated.keys() & moment.topology.index.keys()
        self._bad, index = bad, moment.topology.index
        self._gone_bad = {node for node in self._last_bad if node not in index}
        self._last_bad = {node for node in self._last_bad if node not in index or not moment.trusted[index[node]]}
        self._last_bad.update(bad, _begin_to_fail(assessment))
        self._times_s.append(moment.at_s)
        self._bad_in_service.append(len(bad - out))
        self._healthy_out.append(len(out - bad))
        # Only a fleet's faults are joined. Each deviation of a node from its own history is another event.
        records = () if assessment.servers is NO_SERVERS else self._governor.state.nodes.items()
        self._incidents.learn(moment, {node for node, record in records if record.offences})
        self._last_evidence.learn(moment)
        self._anomalies.extend(assessment.anomalies)
        earlier = len(self._decisions)
        self._replay.step(Assessed(assessment, parameters), moment.at_s, self._unix_time_s(moment.at_s))
        return self._decisions[earlier:]

    def carry_out(self, action: Action, now_s: float) -> Replied:
        """Simulate an action."""
        match action:
            case IsolateNode(node=node, ttl_s=ttl_s, weight_share=share):
                self.isolated[node] = now_s + ttl_s
                self.shares = {name: kept for name, kept in {**self.shares, node: share}.items() if kept}
            case RestoreNode(node=node):
                self.isolated.pop(node, None)
                self.shares.pop(node, None)
                self.readmitted_s[node] = now_s
            case ApplyParameters(parameters=parameters):
                self.parameters = parameters
        return applied(action, now_s)

    def outcome(self) -> Outcome:
        """The result as JSON values. Each tick lasts until the next one, except before a long gap."""
        steps = np.diff(self._times_s)
        usual = statistics.median(steps.tolist()) if steps.size else 0.0
        lasted_s = np.minimum(np.append(steps, usual), GAP_STEPS_MAX * usual)
        counts = Counter(decision["kind"] for decision in self._decisions)
        unseen = self._last_evidence.unseen()
        passed_s = np.cumsum(lasted_s) - lasted_s  # until each tick, without the gaps
        out_s = {
            node: float(np.diff(np.interp([period[:2] for period in periods], self._times_s, passed_s)).sum())
            for node, periods in periods_out(self._decisions).items()
        }
        unjudged = {str(node["node"]): "no data" if node["last_s"] is None else NO_DATA for node in unseen}
        # Without a balancer, a server that fails and then crashes leaves the fleet like one that was removed.
        unjudged |= dict.fromkeys(sorted(self._gone_bad - out_s.keys()), "it looked bad when its data ended")
        return {
            "fingerprint": self._settings.fingerprint,
            "unseen": unseen,
            "bad_at_end": sorted(self._bad),
            "out_s": out_s,
            "no_verdict": unjudged,
            "incidents": self._incidents.results(),
            "decisions": self._decisions,
            "withheld": [_withheld_fields(refusal, ticks) for refusal, ticks in self._withheld.items()],
            "anomalies": _with_beginnings(self._anomalies),
            "totals": {
                "wells": counts[EventKind.GRAVITY_WELL_CONFIRMED.value],
                "isolations": counts[EventKind.ISOLATION_INTENDED.value],
                "blocked": counts[EventKind.ISOLATION_BLOCKED.value],
                "storms": counts[EventKind.STORM_DETECTED.value],
                "trials": counts[EventKind.TRIAL_STARTED.value],
                "anomalies": len(self._anomalies),
                "exposure_node_s": float(lasted_s @ np.array(self._bad_in_service, np.float64)),
                "collateral_node_s": float(lasted_s @ np.array(self._healthy_out, np.float64)),
            },
        }

    def _record(self, decision: Decision) -> None:
        for event in decision.events:
            if event.kind.value in texts()["decisions"]:
                subject = str(event.data.get("node") or event.data.get("subject") or "")
                self._decisions.append(
                    {"at_s": event.at_s, "kind": event.kind.value, "subject": subject, "data": dict(event.data)}
                )
        self._withheld.update(decision.refusals)


def _withheld_fields(refusal: Refusal, ticks: int) -> Withheld:
    return {
        "rule": refusal.rule,
        "guard": refusal.guard,
        "subject": refusal.subject,
        "observed": refusal.observed,
        "limit": refusal.limit,
        "servers": refusal.servers,
        "ticks": ticks,
        "first_s": refusal.at_s,
    }


def judge(
    recording: Recording,
    evidence: Evidence,
    config: Config,
    *,
    reference_g: float,
    progress: Callable[[int], None] = lambda _row: None,
    unix_time_s: Callable[[float], float | None] = recorded_unix_time_s,
) -> Outcome:
    """Judge what `config` would have done, given the complete evidence; returns JSON values.

    A node counts as bad above |g| of `reference_g` in the sums by which configurations are compared. `progress`
    receives the number of processed rows, and `unix_time_s` converts the recording's times for the guards.
    """
    from controller.config.policies import assessor  # noqa: PLC0415 - the replay of a log does without it
    from metrics.gravity.node_comparison import FieldReading  # noqa: PLC0415 - the replay of a fleet does without it

    assess = assessor(config).assess
    governor = ShadowGovernor(ReplaySettings.of(config), capabilities_of(recording), unix_time_s=unix_time_s)
    gravity, samples = evidence.gravity, evidence.samples
    for row, moment in enumerate(evidence.moments()):
        now_s, topology = moment.at_s, moment.topology
        governor.isolated = {node: end_s for node, end_s in governor.isolated.items() if end_s > now_s}
        parameters = recording.parameters_at(row)
        parameters = parameters and (governor.parameters or parameters)
        observation = Observation(row, now_s, now_s, recording.kpis_at(row), parameters=parameters)
        assessment = replace(assess(observation), sensors_doubted=False)
        if recording.nodes:
            active = np.ones(len(topology.nodes), np.bool_)
            active[[topology.index[node] for node in governor.isolated]] = False
            nothing = np.zeros(len(topology.nodes))
            reading = FieldReading(
                tick=row,
                gravity=gravity[row],
                components=np.stack([nothing, np.nan_to_num(gravity[row]), nothing], axis=1),
                samples=samples[row],
                trusted=moment.trusted,
                cluster_gravity=np.zeros(1),
                cluster_order=np.full(1, np.nan),
                mean_field=complex(np.nan, np.nan),
                unit=config.gravity.unit,
                spread=1.0,
            )
            assessment = replace(assessment, topology=topology, findings=reading, active=active)
        bad = np.flatnonzero(moment.trusted & (gravity[row] > reference_g)).tolist()
        for decision in governor.judge(assessment, parameters, moment, {topology.nodes[node] for node in bad}):
            if decision["subject"] in topology.index and decision["kind"] in EXPLAINED:
                decision["why"] = moment.why(topology.index[str(decision["subject"])])
        progress(row + 1)
    return with_unread(governor.outcome(), recording, recording.metrics)


def with_unread(outcome: Outcome, recording: Recording, metrics: Collection[str]) -> Outcome:
    """The outcome without a verdict on the nodes whose values of these metrics could not be used for a while."""
    unread = {
        node: f"its values of {metric} could not be used from {as_text(from_s)} on"
        for (node, metric), from_s in recording.unread_s.items()
        if metric in metrics and node in recording.nodes
    }
    if sum(loss.rows for loss in recording.bad) > GAP_STEPS_MAX:  # a row that cannot be read names no node
        silent = (node["node"] for node in outcome["unseen"])
        unread = dict.fromkeys(silent, f"{NO_DATA}, perhaps as its rows could not be read") | unread
    return {**outcome, "unread": unread, "no_verdict": {**outcome["no_verdict"], **unread}}


def capabilities_of(recording: Recording) -> frozenset[Capability]:
    """What can be simulated: isolations if there are nodes, and changes if all parameters were recorded."""
    has_parameters = recording.parameters.keys() == PARAMETER_BOUNDS.keys()
    return (OF_NODES if recording.nodes else frozenset()) | ({Capability.PARAMETERS} if has_parameters else set())


def periods_out(
    decisions: Sequence[DecisionFields], end: EventKind = EventKind.RESTORATION_INTENDED
) -> dict[NodeId, list[OutPeriod]]:
    """When each node would have been out: until its return is decided, or with `end` NODE_READMITTED, its probation."""
    events = (Event(EventKind(item["kind"]), item["at_s"], item["data"]) for item in decisions)
    periods: dict[NodeId, list[OutPeriod]] = {}
    for isolation in IsolationHistory.of(events).isolations:
        back_s = isolation.readmitted_at_s if end is EventKind.NODE_READMITTED else isolation.return_decided_at_s
        until_s = min((at_s for at_s in (back_s, isolation.ended_at_s) if at_s is not None), default=math.inf)
        ends_s = [*(step.intended_at_s for step in isolation.steps[1:]), until_s]
        periods.setdefault(isolation.node, []).extend(
            OutPeriod(step.intended_at_s, end_s, step.intent)
            for step, end_s in zip(isolation.steps, ends_s, strict=True)
        )
    return periods


def cost_node_s(outcome: Outcome) -> float:
    """Node-seconds that bad nodes served plus node-seconds that others were out: less is better."""
    totals = outcome["totals"]
    return float(totals["exposure_node_s"]) + float(totals["collateral_node_s"])


def is_worse(outcomes: Sequence[Outcome]) -> bool:
    """Whether the second configuration costs more than the first."""
    # Sums of seconds differ in their last bits.
    return cost_node_s(outcomes[1]) > cost_node_s(outcomes[0]) * (1 + ROUNDING)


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
        from controller.backtest.evidence import WARM_UP_ROWS  # noqa: PLC0415 - only recordings need it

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


def _with_beginnings(anomalies: Sequence[Anomaly]) -> list[DatedAnomalies]:
    """The anomalies in groups, each with the plant time that its reason names, if it names one."""
    if not anomalies:
        return []
    from controller.views.report.run_summary import grouped  # noqa: PLC0415 - the replay of a log does without it

    since_s: dict[object, float | None] = {anomaly.reason: anomaly.since_s for anomaly in anomalies}
    return [{**group, "since_s": since_s[group["reason"]]} for group in grouped(anomalies)]


def _first_and_last(nodes: Sequence[str]) -> str:
    ordered = sorted(nodes, key=lambda name: [(len(part) * part.isdigit(), part) for part in re.split(r"(\d+)", name)])
    return ", ".join(ordered) if len(ordered) <= NAMES_SHOWN else f"{ordered[0]} … {ordered[-1]}"


def describe(recording: Recording, evidence: str = "", not_applied: Sequence[str] = NOT_APPLIED) -> Description:
    """Describe the recording, what its nodes are judged by, and the parts of the policy that cannot be applied."""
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
    isolated = {decision["subject"] for decision in result["decisions"]}
    lines = []
    for incident in result["incidents"]:
        worst = incident["suspects"][0]
        if worst["node"] not in isolated:
            span = span_text(incident["from_s"], incident["to_s"], as_time)
            lines.append(f"    {worst['node']} [{span}]{_because(worst['why'], as_time)}")
    if lines:
        yield "  looked bad, but too briefly or not clearly enough to be isolated"
        yield from _some(lines)
    yield from _some([_withheld(refusal, as_time) for refusal in result["withheld"] if refusal["rule"] != "restore"])
    yield from _some([f"  no verdict on {node}: {reason}" for node, reason in result.get("unread", {}).items()])
    if silent := [server["node"] for server in result["unseen"]]:
        yield f"  no data at the end, so their state is unknown and they may be down: {named(silent)}"
    lines = []
    for anomaly in result["anomalies"]:
        reason = with_time(anomaly["reason"], anomaly.get("since_s"), as_time)
        lines.append(f"  anomaly: [{as_time(anomaly['first_s'])}] {reason} ({times(anomaly['count'])})")
    yield from _some(lines)
    if result["decisions"]:
        yield "  --format json lists every decision"


def _withheld(refusal: Withheld, as_time: FormatTime) -> str:
    """An action that a guard prevented, from when, and why."""
    reason = because(refusal["guard"], refusal["observed"], refusal["limit"], refusal["servers"])
    return f"  {refused_action(refusal['rule'], [refusal['subject']])}, from {as_time(refusal['first_s'])}: {reason}"


def _isolated(result: Outcome, recording: RecordingFields, as_time: FormatTime, *, conclusive: bool) -> Iterator[str]:
    """The nodes that would have been isolated: when, how often, for how long, and why."""
    noun = "server" if recording["evidence"] == PEERS else "node"
    times_out = periods_out(result["decisions"])
    if times_out:
        yield f"  {counted(len(times_out), noun)} would have been isolated"
    elif conclusive:
        yield f"  no {noun} would have been isolated"
    else:
        yield f"  whether a {noun} would have been isolated is not known"
    lines = []
    for node, isolations in times_out.items():
        (from_s, _, data), to_s = isolations[0], isolations[-1][1]
        span = f"from {as_time(from_s)} on" if to_s == math.inf else span_text(from_s, to_s, as_time)
        if len(isolations) > 1:
            span = (
                f"{len(isolations)} times from {as_time(from_s)} on, out for {duration(result['out_s'][node])} in all"
            )
        ending = ", still bad at the end" if node in result["bad_at_end"] else ""
        lowered = f", with a lower weight only: it {reduced(data['weight_share'])}" if data.get("weight_share") else ""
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
        values = "".join(f"{side[total]:26g}" for side in totals)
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


def _begin_to_fail(assessment: Assessment) -> list[NodeId]:
    """The servers whose latest errors speak for a fault, although there has been no time to prove it."""
    findings, topology = assessment.findings, assessment.topology
    if findings is None or topology is None:
        return []
    return [
        topology.nodes[index]
        for column, counts in enumerate(findings.counts.requests)
        if counts.kpi == ERROR_RATIO
        for index in np.flatnonzero(findings.signal_scores[:, column] > SUSPECT_SCORE).tolist()
        if counts.bad[0, index] >= np.max(findings.counts.bad_min)
    ]
