"""Gives the verdicts on a log to the real governor, as the daemon would get them once a second.

Ticks in which nothing changes are counted without being computed, so the work grows with the faults, not with the time.
Each service has a governor of its own, so that its decisions do not depend on what else the log holds.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Container, Iterator, Sequence
from functools import partial
from operator import itemgetter

import numpy as np

from controller.backtest.logs.findings import LogFindings, score_of
from controller.backtest.logs.reading import LogPast
from controller.backtest.logs.verdicts import Verdict
from controller.replay.moments import Moment, Suspects
from controller.replay.outcome import Decided, Outcome, Tolerated
from controller.replay.settings import ReplaySettings
from controller.replay.shadow_governor import ShadowGovernor, periods_out
from metrics.assessment import UNKNOWN, Assessment
from metrics.excuses import EXCUSED, Excuse
from metrics.findings import SHOWN_CRITICAL
from metrics.fleet.requests.faults import FaultKind
from metrics.observation import Floats, NodeId, Servers, Topology
from state.journal.records import NodeStatus
from state.machine.event import Phase
from state.nodes.isolation import RENEW_BEFORE_S

GONE_S, GONE_PAUSES = 60.0, 20.0  # a server has left after this time without a request, and so many of its usual pauses
SKIP_MAX_S = 300.0  # while the governor remembers a server
PROBATION_STEP_S = 15.0
ONE_GROUP = "log"


def in_service_until_s(past: LogPast) -> Floats:
    """For each server, the time after its last request from which it is known to be silent."""
    sums = past.servers
    with np.errstate(invalid="ignore"):
        pause_s = (sums.last_s - sums.first_s) / np.maximum(sums.answers.sum(axis=1) - 1, 1)
        return np.asarray(sums.last_s + np.fmax(GONE_S, GONE_PAUSES * pause_s))


def replay(
    past: LogPast, verdicts: Sequence[Verdict], settings: ReplaySettings, services: Container[str] | None = None
) -> Decided:
    """What a configuration would have done in some services or in all, as the JSON values of every backtest."""
    service_of, nodes = past.service_of(), past.nodes()
    by_service: dict[int, list[Verdict]] = defaultdict(list)
    tolerated: list[Tolerated] = []
    for verdict in verdicts:
        fault = verdict.fault
        service = int(service_of[fault.server])
        name = past.names.services[service]
        if services is not None and name not in services:
            continue
        if fault.excuse is not Excuse.WARMING_UP:  # the governor hears nothing of a warm-up
            by_service[service].append(verdict)
        if reason := _why_tolerated(verdict, settings, name):
            tolerated.append(
                {
                    "node": nodes[fault.server],
                    "since_s": fault.since_s,
                    "until_s": verdict.until_s,
                    "reason": reason,
                    "finding": past.text_of(fault),
                }
            )
    outcomes = [_ServiceReplay(past, service, part, settings).run() for service, part in by_service.items()]
    decisions = sorted((decision for part in outcomes for decision in part["decisions"]), key=itemgetter("at_s"))
    periods = {
        node: [(from_s, min(to_s, past.last_s)) for from_s, to_s, _ in times_out if from_s < past.last_s]
        for node, times_out in periods_out(decisions).items()
    }
    bad: dict[NodeId, list[tuple[float, float]]] = {}
    for fault in past.faults:
        bad.setdefault(nodes[fault.server], []).append((fault.since_s, fault.until_s))
    either_s = sum(_length_s([*bad.get(node, ()), *periods.get(node, ())]) for node in {*bad, *periods})
    out_s = {node: _length_s(times_out) for node, times_out in periods.items()}
    totals = [part["totals"] for part in outcomes]
    return {
        "decisions": decisions,
        "withheld": [refusal for part in outcomes for refusal in part["withheld"]],
        "tolerated": tolerated,
        "anomalies": [],
        "totals": {
            "wells": sum(part["wells"] for part in totals),
            "isolations": sum(part["isolations"] for part in totals),
            "blocked": sum(part["blocked"] for part in totals),
            "storms": sum(part["storms"] for part in totals),
            "trials": sum(part["trials"] for part in totals),
            "anomalies": sum(part["anomalies"] for part in totals),
            "exposure_node_s": either_s - sum(out_s.values()),
            "collateral_node_s": either_s - sum(map(_length_s, bad.values())),
        },
        "out_s": out_s,
        "fingerprint": settings.fingerprint,
        "incidents": [],
    }


def _length_s(periods: Sequence[tuple[float, float]]) -> float:
    """The time that any of these periods covers."""
    length_s, reached_s = 0.0, -math.inf
    for from_s, to_s in sorted(periods):
        length_s, reached_s = length_s + max(to_s - max(from_s, reached_s), 0.0), max(reached_s, to_s)
    return length_s


def _why_tolerated(verdict: Verdict, settings: ReplaySettings, service: str) -> str | None:
    """Explain why the governor does not act on a verdict; None if it may. This decides nothing."""
    fault = verdict.fault_at(verdict.until_s)
    bad_min = settings.of_service(service).bad_min
    if fault.excuse:
        return EXCUSED[fault.excuse].text
    if fault.kind is not FaultKind.SILENT and fault.bad < bad_min:
        return f"{fault.bad:,} of its requests were bad, and a drain needs {bad_min:,.0f} (fleet.bad_min)"
    if (score := SHOWN_CRITICAL * score_of(fault, bad_min)) <= settings.gravity_critical:
        return (
            f"its score was {score:.1f}, and a drain needs more than {settings.gravity_critical:g} (gravity.critical)"
        )
    return None


class _ServiceReplay(ShadowGovernor):
    """The governor of one service, with its servers and their verdicts."""

    def __init__(self, past: LogPast, service: int, verdicts: Sequence[Verdict], settings: ReplaySettings) -> None:
        super().__init__(settings, new_suspects=partial(Suspects, 1, settings.gravity_critical))
        self._past, self._nodes, self._name = past, past.nodes(), past.names.services[service]
        self._servers = np.flatnonzero(past.service_of() == service)
        self._first_s, self._until_s = past.servers.first_s[self._servers], in_service_until_s(past)[self._servers]
        self._coming = sorted(verdicts, key=lambda verdict: -verdict.from_s)
        self._active: list[Verdict] = []
        self._topology = Topology((), (), np.zeros(0, np.int32))

    def run(self) -> Outcome:
        """Govern from the first verdict to the end of the log; returns the outcome."""
        end_s, now_s = math.floor(self._past.last_s) + 1, math.ceil(self._coming[-1].from_s)
        changed_s, evidence = now_s, list[Verdict]()
        while now_s <= end_s:
            while self._coming and self._coming[-1].from_s <= now_s:
                self._active.append(self._coming.pop())
            self._active = [verdict for verdict in self._active if now_s <= math.ceil(verdict.until_s)]
            shown = [verdict for verdict in self._active if self._shown_from_s(verdict) <= now_s]
            withheld = self._withheld.copy()
            if self._tick(now_s, shown) or shown != evidence:
                changed_s, evidence = now_s, shown
            due_s = [at_s for at_s in self._due_s(now_s, changed_s) if now_s < at_s <= end_s]
            skipped = math.ceil(min(due_s, default=end_s + 1)) - now_s - 1
            self._withheld.update(dict.fromkeys(self._withheld - withheld, skipped))
            self._governor.skip(skipped)
            now_s += skipped + 1
        return self.outcome()

    def _due_s(self, now_s: int, changed_s: int) -> Iterator[float]:
        """The times at which the evidence changes, or the governor may act without that."""
        state = self._governor.state
        # What waits for a guard, or for a number of ticks, is tried again after ever longer pauses.
        soon_s = now_s + min(max(now_s - changed_s, 1), SKIP_MAX_S)
        yield from (verdict.from_s for verdict in self._coming[-1:])
        for verdict in self._active:
            if (shown_s := self._shown_from_s(verdict)) < math.inf:
                yield from (shown_s if shown_s > now_s else soon_s, math.ceil(verdict.until_s) + 1)
        if state.intents or (state.phase is Phase.SAFE_MODE and not self._active):
            yield now_s + 1
        if state.wells - self.isolated.keys():
            yield soon_s
        for record in state.nodes.values():
            if record.status is NodeStatus.ISOLATED:
                yield record.until_s - RENEW_BEFORE_S
                if not record.flapping:
                    yield back_s if (back_s := record.isolated_s + record.backoff_s) > now_s else soon_s
            elif record.status is NodeStatus.PROBATION:
                probation_ticks = self._settings.governor.isolation.probation_ticks
                yield max(record.since_s + probation_ticks, now_s + PROBATION_STEP_S)
            elif record.offences:
                yield now_s + SKIP_MAX_S

    def _shown_from_s(self, verdict: Verdict) -> float:
        """When a verdict begins; infinite while its server is out. After a return the proof takes as long again."""
        fault = verdict.fault
        node = self._nodes[fault.server]
        if node in self.isolated:
            return math.inf
        back_s = self.readmitted_s.get(node, -math.inf)
        return max(verdict.from_s, back_s + 1.0 + fault.proven_s - fault.since_s if back_s > fault.since_s else 0.0)

    def _tick(self, now_s: int, verdicts: Sequence[Verdict]) -> bool:
        """Govern one tick with these verdicts; returns whether anything was decided."""
        is_out = np.array([self._nodes[server] in self.isolated for server in self._servers.tolist()])
        is_there = is_out | ((self._first_s <= now_s) & (now_s <= self._until_s))
        nodes, is_in = tuple(self._nodes[server] for server in self._servers[is_there].tolist()), ~is_out[is_there]
        if not nodes:
            return False
        if nodes != self._topology.nodes:
            self._topology = Topology(nodes, (self._name or ONE_GROUP,), np.zeros(len(nodes), np.int32), (self._name,))
        topology, held = self._topology, np.zeros_like(is_in)
        bad_min = self._settings.of_service(self._name).bad_min
        faults = [verdict.fault_at(now_s) for verdict in verdicts]
        worst = {
            topology.index[self._nodes[fault.server]]: (fault, self._past.text_of(fault))
            for fault in sorted(faults, key=lambda fault: (fault.excuse is None, score_of(fault, bad_min)))
            if self._nodes[fault.server] in topology.index
        }
        findings, at_s = LogFindings(now_s, is_in, worst, bad_min), float(now_s)
        servers = Servers(is_in, is_in, held)
        assessment = Assessment(
            now_s, at_s, at_s, UNKNOWN, topology, findings, is_in, admitted=is_in, held=held, servers=servers
        )
        moment = Moment(at_s, topology, np.zeros(len(nodes)), is_in, lambda _node: [])
        return bool(self.judge(assessment, None, moment, frozenset()))
