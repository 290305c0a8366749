"""Runs the governor over a past without acting, and records its decisions and their cost."""

import math
import statistics
from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Sequence, Set as AbstractSet
from dataclasses import replace
from typing import NamedTuple, cast

import numpy as np

from controller.loop.controller import Connection, Controller
from controller.loop.outputs import Callbacks
from controller.loop.plant_time import PlantTime
from controller.replay.moments import Incidents, LastEvidence, Moment, Suspects
from controller.replay.outcome import (
    DatedAnomalies,
    DecisionFields,
    FaultFields,
    Outcome,
    ServerIncidentFields,
    Tolerated,
    Withheld,
)
from controller.replay.past import OF_NODES, PastClock, PastPlant
from controller.replay.settings import ReplaySettings
from controller.runtime.plant import Plant
from controller.views.history.history import History
from controller.views.report.event_text import texts
from metrics.assessment import Anomaly, Assessment, PlantAssessor
from metrics.excuses import EXCUSED, Excuse
from metrics.findings import SHOWN_CRITICAL, Findings
from metrics.kpi import ERROR_RATIO
from metrics.number_text import UNIX_FROM_S
from metrics.observation import NO_SERVERS, Capability, NodeId
from metrics.parameters import Parameters
from state.action import Refusal
from state.journal.incidents import ServerFault
from state.journal.records import DurableState
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind, Fields
from state.nodes.isolation import ROUNDING, Mode

GAP_STEPS_MAX = 10  # a longer gap in a recording counts as so many of its usual steps
SUSPECT_SCORE = 0.25  # a single interval of errors gives a server more, and a proof takes 1
NO_DATA = "no data at the end"  # why there is no verdict on a node


class OutPeriod(NamedTuple):
    """A time in which a node would have been drained, or had one lower weight; `until_s` may be infinite."""

    from_s: float
    until_s: float
    intent: ev.IsolationIntended


def recorded_unix_time_s(at_s: float) -> float | None:
    """The wall-clock time of a moment of a recording; None if its times start anywhere."""
    return at_s if at_s >= UNIX_FROM_S else None


def is_settled(state: DurableState) -> bool:
    """Whether the governor knows of no bad server, and all have their usual requests."""
    is_busy = state.wells or state.intents or state.precautions
    return not is_busy and not any(map(state.is_withheld, state.nodes))


class ShadowGovernor:
    """Runs the governor of a configuration over a past, and records its decisions and their cost.

    The governor starts in GOVERNING. Its actions always succeed, but the past does not react: this shows what a policy
    would have decided, never how the plant would have reacted. `unix_time_s` converts the past's times for the guards.
    A subclass sets `reacts` if it connects a plant whose requests change with the actions.
    """

    def __init__(
        self,
        settings: ReplaySettings,
        capabilities: frozenset[Capability] = OF_NODES,
        new_suspects: Callable[[], Suspects] = Suspects,
        unix_time_s: Callable[[float], float | None] = recorded_unix_time_s,
        *,
        reacts: bool = False,
        foresees_capacity: bool = False,
    ) -> None:
        self._unix_time_s = unix_time_s
        self._settings = settings
        # Only a past that reacts can show whether an isolation has helped. No operator approves any.
        governor_settings = settings.governor.with_isolation(
            judges_benefit=reacts, judges_cluster=reacts, foresees_capacity=foresees_capacity, mode=Mode.ACT
        )
        governor_settings = replace(governor_settings, follows_changes=False)  # a backtest shows no status
        outputs = Callbacks(self._note_events, self._note_refusals)
        self._clock = PastClock()
        time = PlantTime(live=False, clock=lambda: self._clock.unix_time_s)
        self._controller = Controller(
            governor_settings, journal=outputs, publisher=outputs, clock=self._clock, time=time
        )
        self._governor = self._controller.governor
        self.past = PastPlant(self._clock, capabilities)  # has the effects of the actions
        self._decisions: list[DecisionFields] = []  # what it would have done, in order, as JSON values
        self._withheld: Counter[Refusal] = Counter()  # the ticks of each refusal, whose values are those of the first
        self._refusals: list[Refusal] = []  # at the latest tick
        self._tolerated: list[Tolerated] = []
        self._watched: dict[NodeId, Tolerated] = {}  # those of them that went on at the latest tick
        self._reported: set[NodeId] = set()  # the servers of all of them
        self._anomalies: list[Anomaly] = []
        self._bad: AbstractSet[NodeId] = frozenset()  # at the latest tick
        self._last_bad: set[NodeId] = set()  # at their latest evidence, which may be long ago
        self._gone_bad: set[NodeId] = set()  # those of them that are no nodes any more
        self._incidents = Incidents(settings.gravity_critical, new_suspects)
        self._history = History(keeps_past=False)
        self._bad_until_s: dict[tuple[NodeId, float], float] = {}  # by the server and the start of each fault
        self._services: dict[NodeId, str] = {}  # of the servers of a fleet that were bad
        self._is_fleet = False
        self._last_evidence = LastEvidence()
        # For each tick its time, and the number of bad nodes in service and of others that are out.
        self._times_s = array("d")
        self._bad_in_service = array("L")
        self._healthy_out = array("L")

    def connect(self, assessor: PlantAssessor, plant: Plant | None = None, deadline_s: float = math.inf) -> None:
        """Start to govern a connected plant, by default `past`."""
        connection = Connection(
            plant=plant or self.past,
            info=self.past.info,
            clock=self._clock,
            assessor=assessor,
            name="backtest",
            deadline_s=deadline_s,
            claims=False,
        )
        self._loop = self._controller.connect(connection)
        self._controller.skip_checks()

    def judge(
        self, assessment: Assessment, parameters: Parameters | None, moment: Moment, bad: AbstractSet[NodeId]
    ) -> list[DecisionFields]:
        """Decide on the next tick, at which these nodes are `bad`; returns the decisions.

        `moment` is the evidence without the effect of isolations, from which incidents follow.
        """
        self._note_tick(assessment, moment, bad)
        earlier = len(self._decisions)
        self._move_to(moment.at_s)
        self._loop.replay(assessment, parameters, moment.at_s)
        return self._decisions[earlier:]

    def _move_to(self, now_s: float) -> None:
        self._clock.now_s = now_s
        self._clock.unix_time_s = self._unix_time_s(now_s)

    def _note_tick(self, assessment: Assessment, moment: Moment, bad: AbstractSet[NodeId]) -> None:
        """Add a tick to the sums and the incidents, before the governor decides on it."""
        out = self.past.out_until_s.keys() & moment.topology.index.keys()
        self._bad = bad
        self._note_last_bad(assessment, moment)
        self._times_s.append(moment.at_s)
        self._bad_in_service.append(len(bad - out))
        self._healthy_out.append(len(out - bad))
        # Only a fleet's faults are joined. Each deviation of a node from its own history is another event.
        self._is_fleet = assessment.servers is not NO_SERVERS
        isolated = self._governor.state.nodes if self._is_fleet else ()
        self._note_faults(moment)
        continuing = {node for node in isolated if self._history.incidents.would_continue(node, moment.at_s)}
        self._incidents.learn(moment, continuing | self._reported)
        self._last_evidence.learn(moment)
        self._anomalies.extend(assessment.anomalies)
        self._note_watched(assessment, moment)
        self._refusals = []

    def _note_faults(self, moment: Moment) -> None:
        """Note until when each fault has shown; its server proves healthy only later."""
        topology = moment.topology
        for node in self._bad & topology.index.keys():
            self._services[node] = topology.short_name(topology.service_of[topology.index[node]])
            if (fault := self._history.incidents.open_fault(node)) is not None:
                self._bad_until_s[node, fault.since_s] = moment.at_s

    def _note_last_bad(self, assessment: Assessment, moment: Moment) -> None:
        """Keep a node bad until it gives new evidence, even after it has left."""
        index = moment.topology.index
        self._gone_bad = self._last_bad.difference(index)
        with_evidence = {node for node in self._last_bad - self._gone_bad if moment.trusted[index[node]]}
        self._last_bad -= with_evidence
        self._last_bad.update(self._bad, _begin_to_fail(assessment))

    def skip(self, ticks: int) -> None:
        """Count further ticks like the latest one, without deciding."""
        self._withheld.update(dict.fromkeys(self._refusals, ticks))
        self._governor.skip(ticks)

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
        outcome: Outcome = {
            "fingerprint": self._settings.fingerprint,
            "unseen": unseen,
            "bad_at_end": sorted(self._bad),
            "out_s": out_s,
            "no_verdict": unjudged,
            "incidents": self._incidents.results(),
            "decisions": self._decisions,
            "withheld": [_withheld_fields(refusal, ticks) for refusal, ticks in self._withheld.items()],
            "tolerated": self._tolerated,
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
        if self._is_fleet:
            gone = self._gone_bad | self._last_bad.intersection(node["node"] for node in unseen)
            outcome["server_incidents"] = list(self._incident_fields(gone))
        return outcome

    def _incident_fields(self, gone: AbstractSet[NodeId]) -> Iterator[ServerIncidentFields]:
        """The incidents of servers; those that are `gone` were bad when their data ended."""
        incidents = [incident for incident in self._history.incidents.all if incident.faults]
        latest = {incident.server: incident.faults[-1] for incident in incidents}

        def fields(node: NodeId, fault: ServerFault) -> FaultFields:
            is_last = fault is latest[node]
            until_s = self._bad_until_s.get((node, fault.since_s), fault.since_s)
            lasts = is_last and node in self._bad and node not in gone
            has_left = is_last and node in gone
            return {
                "from_s": fault.since_s,
                "to_s": None if lasts else until_s,
                "signal": fault.signal,
                "has_left": has_left,
            }

        for incident in incidents:
            yield {
                "node": incident.server,
                "service": self._services.get(incident.server, ""),
                "from_s": min(incident.start.at_s, incident.faults[0].since_s),
                "to_s": None if incident.end is None else incident.end.at_s,
                "faults": [fields(incident.server, fault) for fault in incident.faults],
            }

    def _note_watched(self, assessment: Assessment, moment: Moment) -> None:
        """Note the bad servers that the daemon would only report, each with the reason."""
        earlier = self._watched
        self._watched = {}
        findings = assessment.findings
        index = moment.topology.index
        for node in sorted(self._bad & index.keys()):
            has_returned = self._governor.state.is_withheld(node)
            if findings is None or not (reason := _excuse_text(findings, index[node], has_returned=has_returned)):
                continue
            period = earlier.get(node)
            if period is None or period["reason"] != reason:
                period = {"node": node, "since_s": moment.at_s, "until_s": moment.at_s, "reason": reason}
                period["finding"] = findings.reason(index[node]) or ""
                if node in assessment.servers.not_drainable and reason == assessment.servers.watched_only.get(node):
                    period["not_drainable"] = True
                self._tolerated.append(period)
            period["until_s"] = moment.at_s
            self._watched[node] = period
            self._reported.add(node)

    def _note_events(self, events: Sequence[Event]) -> None:
        for event in events:
            self._history.apply(event)
            if event.kind.value in texts()["decisions"]:
                self._decisions.append(
                    {"at_s": event.at_s, "kind": event.kind.value, "subject": event.subject, "data": dict(event.data)}
                )

    def _note_refusals(self, refusals: Sequence[Refusal]) -> None:
        self._withheld.update(refusals)
        self._refusals += refusals


def _excuse_text(findings: Findings, node: int, *, has_returned: bool) -> str:
    """Return why the node at this index may look bad without a fault; "" if it has no excuse."""
    may_have_started = not findings.trusted[node] and not has_returned  # a readmission looks like a start at first
    if may_have_started and findings.finding(node, SHOWN_CRITICAL).excuse is Excuse.WARMING_UP:
        return EXCUSED[Excuse.WARMING_UP].text
    return findings.watched_because(node)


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


def periods_out(
    decisions: Sequence[DecisionFields], end: EventKind = EventKind.RESTORATION_INTENDED
) -> dict[NodeId, list[OutPeriod]]:
    """When each node would have been out: until its return is decided, or with `end` NODE_READMITTED, its probation."""
    periods: dict[NodeId, list[OutPeriod]] = {}
    for isolation in History.of(_with_verifications(decisions)).isolations.all:
        last = isolation.end
        if end is EventKind.NODE_READMITTED and isolation.return_decided_at_s is not None:
            last = isolation.probation_end
        until_s = math.inf if last is None else last.at_s
        ends_s = [*(step.intended_at_s for step in isolation.steps[1:]), until_s]
        periods.setdefault(isolation.node, []).extend(
            OutPeriod(step.intended_at_s, end_s, step.intent)
            for step, end_s in zip(isolation.steps, ends_s, strict=True)
        )
    return periods


def _with_verifications(decisions: Sequence[DecisionFields]) -> Iterator[Event]:
    """The events of a backtest's decisions. Its actions succeed immediately, so it lists no verifications."""
    for decision in decisions:
        event = Event(EventKind(decision["kind"]), decision["at_s"], cast("Fields", decision["data"]))
        yield event
        if event.kind is EventKind.ISOLATION_INTENDED:
            yield Event(EventKind.ISOLATION_VERIFIED, event.at_s, event.data)
        elif event.kind is EventKind.RESTORATION_INTENDED:
            yield Event(EventKind.RESTORATION_VERIFIED, event.at_s, event.data)


def cost_node_s(outcome: Outcome) -> float:
    """Node-seconds that bad nodes served plus node-seconds that others were out: less is better."""
    totals = outcome["totals"]
    return float(totals["exposure_node_s"]) + float(totals["collateral_node_s"])


def is_worse(outcomes: Sequence[Outcome]) -> bool:
    """Whether the second configuration costs more than the first."""
    # Sums of seconds differ in their last bits.
    return cost_node_s(outcomes[1]) > cost_node_s(outcomes[0]) * (1 + ROUNDING)


def _with_beginnings(anomalies: Sequence[Anomaly]) -> list[DatedAnomalies]:
    """The anomalies in groups, each with the plant time that its reason names, if it names one."""
    if not anomalies:
        return []
    from controller.views.report.run_summary import grouped  # noqa: PLC0415 - the replay of a log does without it

    since_s: dict[object, float | None] = {anomaly.reason: anomaly.since_s for anomaly in anomalies}
    return [{**group, "since_s": since_s[group["reason"]]} for group in grouped(anomalies)]


def _begin_to_fail(assessment: Assessment) -> list[NodeId]:
    """The servers whose latest errors speak for a fault, although there has been no time to prove it."""
    findings = assessment.findings
    topology = assessment.topology
    if findings is None or topology is None:
        return []
    return [
        topology.nodes[index]
        for column, counts in enumerate(findings.counts.requests)
        if counts.kpi == ERROR_RATIO
        for index in np.flatnonzero(findings.signal_scores[:, column] > SUSPECT_SCORE).tolist()
        if counts.bad[0, index] >= np.max(findings.counts.bad_min)
    ]
