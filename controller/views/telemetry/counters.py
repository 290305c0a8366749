"""Maintains the counters and durations of a scrape that can only be measured continuously.

Counters start at zero with the process, as Prometheus expects, and every known label value exists from the start, so
that a rate includes the first increase. Used by the loop's thread; costs microseconds a tick.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import numpy as np

from controller.config.settings import Config
from controller.runtime.clock import Clock
from controller.views.history import trials
from controller.views.history.history import History
from controller.views.history.isolations import Isolation
from controller.views.history.repairs import OUTCOMES, outcome_of
from metrics.assessment import Assessment
from metrics.errors import PlantUnavailableError
from metrics.export.snapshot import Durations
from metrics.observation import NodeId, Observation, ServiceId
from metrics.parameters import PARAMETER_BOUNDS
from metrics.spared_estimate import SparedEstimate
from state.action import Refusal
from state.journal.records import POLICY
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a
from state.nodes.guards.guards import SAFETY_GUARDS, WATCHING_GUARDS, Guard

BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
TICK = "tick"  # the job that observes the plant
TRANSACTIONS_MAX = 1e15  # per tick: a higher value is invalid and would dominate the sum
OPERATOR = "operator"  # the reason for an isolation by an operator
REPAIR = "repair"  # the reason for a drain that only a repair has needed
REASONS: Mapping[str, str] = {"h": "coherence", "q": "direction", "k": "service"}  # docs/reference/model.md section 3
# A rollback that completes late has counted as a failed one.
TRIAL_OUTCOMES = {kind: name for kind, name in trials.OUTCOMES.items() if kind is not EventKind.ROLLBACK_COMPLETED}
_TRANSACTIONS = {"committed": "commits", "retried": "retries", "shed": "shed", "invalid": "invalid"}


@dataclass(slots=True)
class Stopwatch:
    """Durations by bucket."""

    _counts: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS_S) + 1))
    _total_s: float = 0.0

    def add(self, duration_s: float) -> None:
        """Add a duration."""
        self._counts[bisect_left(BOUNDS_S, duration_s)] += 1
        self._total_s += duration_s

    def read(self) -> Durations:
        """The durations so far."""
        return Durations(BOUNDS_S, tuple(self._counts), self._total_s)


class Meter:
    """The counters of one process.

    Args:
        config: names the KPIs, the possible reasons for isolations, and the parameters for trials.
        spared: estimates what isolations gain; by default nothing.

    Attributes:
        emission_tokens, burned_tokens, transactions, isolations, reductions, restorations, blocked, anomalies,
        trials, trials_ended, repairs, ticks_missed: as in `ExportSnapshot`.
        avoidable: bad requests that isolating would have avoided.
        out_since_s: node to the plant time at which it was first seen out, for those that are out.
        plant_requests, ticks: durations.
        plant_up: whether the last call to the plant was answered; None before the first.
        tick_interval_s: time between two scheduled ticks; None without a schedule.
        tick_lag_s: delay of the last scheduled tick; None without a schedule.
    """

    def __init__(self, config: Config, spared: SparedEstimate | None = None) -> None:
        self.declare(config)
        self.emission_tokens = 0.0
        self.burned_tokens = 0.0
        self.transactions: dict[str, float] = {}
        self.reductions = 0
        self.restorations = 0
        self.blocked = {guard.value: 0 for guard in sorted(SAFETY_GUARDS)}
        self.repairs = {
            (str(step + 1), outcome.value): 0 for step in range(config.repair_steps) for outcome in OUTCOMES
        }
        self.avoidable = AvoidableRequests(spared or SparedEstimate())
        self.out_since_s: dict[str, float] = {}
        self.ticks_missed = {TICK: 0}
        self._is_plant_lost = False
        self.plant_requests = Stopwatch()
        self.ticks = Stopwatch()
        self.plant_up: bool | None = None
        self.tick_interval_s: float | None = None
        self.tick_lag_s: float | None = None
        self._history = History(keeps_past=False)

    def declare(self, config: Config) -> None:
        """Start the counters whose labels depend on the kind of system."""
        reasons: Iterable[str] = (*REASONS.values(), OPERATOR)
        parameters: Iterable[str] = {**PARAMETER_BOUNDS, **config.parameters}
        if config.plant.kind == "fleet":
            reasons = (*config.fleet.signals, OPERATOR)
            parameters = ()
        elif config.is_program:
            reasons = ()
            parameters = config.parameters
        self.isolations = dict.fromkeys(reasons, 0)
        self.anomalies = {(kpi, severity): 0 for kpi in config.catalogue() for severity in ("warning", "critical")}
        self.trials = {(name, outcome): 0 for name in parameters for outcome in TRIAL_OUTCOMES.values()}
        self.trials_ended = dict.fromkeys(TRIAL_OUTCOMES.values(), 0) if self.trials else {}

    def tick(self, observation: Observation, assessment: Assessment) -> None:
        """Count what one tick brought."""
        self._is_plant_lost = False
        self.avoidable.tick(observation, assessment)
        if observation.fleet is not None and assessment.findings is not None:
            for signal in assessment.findings.names:  # those of a balancer's counters are not in the configuration
                self.isolations.setdefault(signal, 0)
        self.emission_tokens += _counted(observation.kpis.get("emission"))
        self.burned_tokens += _counted(observation.kpis.get("burned"))
        if observation.signals is not None:
            counts = np.array([getattr(observation.signals, signal) for signal in _TRANSACTIONS.values()])
            valid = np.where((counts >= 0.0) & (counts <= TRANSACTIONS_MAX), counts, 0.0)
            for result, total in zip(_TRANSACTIONS, valid.sum(axis=1).tolist(), strict=True):
                self.transactions[result] = self.transactions.get(result, 0.0) + total
        if assessment.topology is not None and assessment.active is not None:
            nodes, since_s = assessment.topology.nodes, self.out_since_s
            inactive = [nodes[index] for index in (~assessment.active).nonzero()[0].tolist()]
            self.out_since_s = {node: since_s.get(node, observation.plant_time_s) for node in inactive}
        for anomaly in assessment.anomalies:
            key = (anomaly.kpi, anomaly.severity)
            self.anomalies[key] = self.anomalies.get(key, 0) + 1

    def event(self, event: Event) -> None:
        """Update the counters for an event."""
        self._is_plant_lost |= event.kind is EventKind.PLANT_LOST
        isolation = self._history.apply(event).isolation
        self.avoidable.update(event, isolation)
        if (is_a(event, ev.RepairJudged) or is_a(event, ev.RepairAbandoned)) and (outcome := outcome_of(event)):
            key = (str(event.data["step"]), outcome.value)
            self.repairs[key] = self.repairs.get(key, 0) + 1
        elif is_a(event, ev.IsolationVerified) and event.data.get("weight_share"):
            self.reductions += 1
        elif event.kind is EventKind.ISOLATION_VERIFIED:
            reason = _reason_label(isolation)
            self.isolations[reason] = self.isolations.get(reason, 0) + 1
        elif event.kind is EventKind.RESTORATION_VERIFIED:
            self.restorations += 1
        elif is_a(event, ev.IsolationBlocked):
            guard = str(event.data["guard"])
            self.blocked[guard] = self.blocked.get(guard, 0) + 1
        elif is_a(event, ev.OfTrial) and event.kind in TRIAL_OUTCOMES:
            self._count_trial(event.data["trial"], TRIAL_OUTCOMES[event.kind])
        elif event.kind is EventKind.SNAPSHOT:
            self._history.incidents.forget_before(event.at_s)

    def _count_trial(self, number: int, outcome: str) -> None:
        self.trials_ended[outcome] = self.trials_ended.get(outcome, 0) + 1  # its parameters may be gone
        for name in sorted(self._history.trials.moved.get(number, ())):
            self.trials[name, outcome] = self.trials.get((name, outcome), 0) + 1  # a reload may have declared it

    @contextmanager
    def calling(self, clock: Clock) -> Iterator[None]:
        """Measure a call to the plant while this is entered; a refusal counts as an answer."""
        started_s = clock.monotonic_s()
        answered = True
        try:
            yield
        except PlantUnavailableError:
            answered = False
            raise
        finally:
            self.plant_up = answered
            self.plant_requests.add(clock.monotonic_s() - started_s)

    def scheduled(self, tick: Callable[[], None], interval_s: float, clock: Clock) -> Callable[[], None]:
        """`tick`, with measurement of its delay and of missed ticks."""
        grid_s, last = math.inf, -1
        self.tick_interval_s = interval_s

        def watched() -> None:
            nonlocal grid_s, last
            now_s = clock.monotonic_s()
            grid_s = min(grid_s, now_s)
            point = round((now_s - grid_s) / interval_s)
            grid_s = min(grid_s, now_s - point * interval_s)  # the earliest start so far determines the schedule
            self.tick_lag_s = now_s - grid_s - point * interval_s
            if not self._is_plant_lost:  # a tick then waits for it in vain, which has its own alert
                self.ticks_missed[TICK] += max(0, point - last - 1)
            last = point
            tick()

        return watched


def _counted(value: float | None) -> float:
    """The increase of a counter; invalid and unknown values count as 0."""
    return float(value) if value is not None and math.isfinite(value) and value > 0 else 0.0


def _reason_label(isolation: Isolation | None) -> str:
    """Why a server was drained; `isolation` is None if an earlier process has decided that."""
    if isolation is None:
        return "unknown"
    step = isolation.steps[-1]
    return (fault_label(step.intent) or REPAIR) if step.by == POLICY else OPERATOR


def fault_label(intent: ev.IsolationIntended) -> str:
    """The fault for which a server was isolated, by the data of that event; "" if it was only for a repair."""
    is_for_repair = "for_repair_of" in intent or intent.get("cause") == REPAIR
    return "" if is_for_repair else heaviest(intent.get("components"))


def heaviest(components: object) -> str:
    """The main reason for a node's g, for display: a component for a QECS cluster, or the name of a fleet's signal.

    Both come from a short list, so they are suitable as a label, unlike the free text of a reason.
    """
    if not isinstance(components, Mapping):
        return "unknown"
    sizes = {name: abs(float(value)) for name, value in components.items()}
    worst = max(sizes, key=sizes.__getitem__, default="unknown")
    return REASONS.get(worst, worst)


SERIES_END = ".avoidable"  # of the series in the telemetry store: "node.<id>.avoidable", requests in each tick
_ONLY_FORBIDDEN = WATCHING_GUARDS | {Guard.APPROVAL}
_ENDS = frozenset({EventKind.GRAVITY_WELL_GONE, EventKind.ISOLATION_VERIFIED})


class AvoidableRequests:
    """Counts them tick by tick.

    That is the gain to expect from `mode = "act"`, or from ending a dry run. Counted is what exceeds the share of the
    server's peers, which would answer the requests instead. A server counts from the decision against it until it has
    recovered or is isolated. `SparedRequests` estimates what an isolation then gains.

    Attributes:
        totals: service to the requests since the start.
        spared: that estimate.
    """

    def __init__(self, spared: SparedEstimate) -> None:
        self.totals: dict[ServiceId, float] = {}
        self._would_be_out: set[NodeId] = set()
        self.spared = spared
        self._latest: dict[str, float] = {}
        self._at_s: float | None = None

    def refuse(self, refusals: Iterable[Refusal]) -> None:
        """Note the servers that only their mode, a dry run or the lack of a load balancer keeps in service."""
        refused = (refusal for refusal in refusals if refusal.rule in ("isolate", "reduce"))
        self._would_be_out.update(refusal.subject for refusal in refused if refusal.guard in _ONLY_FORBIDDEN)

    def update(self, event: Event, isolation: Isolation | None) -> None:
        """Stop counting at a server that has recovered or is out, and count what the event's `isolation` avoids."""
        if event.kind in _ENDS:
            self._would_be_out.discard(event.subject)
        if isolation is not None:
            self.spared.note(isolation.outcome)

    def tick(self, observation: Observation, assessment: Assessment) -> None:
        """Count the requests since the last tick."""
        passed_s = 0.0 if self._at_s is None else observation.plant_time_s - self._at_s
        self._at_s = observation.plant_time_s
        self._latest = {}
        fleet, topology = observation.fleet, assessment.topology
        if fleet is None or topology is None or assessment.findings is None:
            return
        # Requests in a gap longer than the window are unknown.
        passed_s = min(passed_s, min((counts.windows_s[0] for counts in fleet.counts.requests), default=0.0))
        self._would_be_out = {node for node in self._would_be_out if node in topology.index}
        for node in sorted(self._would_be_out):
            requests = _excess_rate(node, observation, assessment) * passed_s
            service = topology.services[topology.service_of[topology.index[node]]]
            self._latest[f"node.{node}{SERIES_END}"] = requests
            self.totals[service] = self.totals.get(service, 0.0) + requests
        self._latest |= self.spared.tick(observation.plant_time_s, topology, fleet.servers, assessment.findings)

    def points(self) -> dict[str, float]:
        """The requests of the latest tick, by series of the telemetry store."""
        return self._latest


def _excess_rate(node: NodeId, observation: Observation, assessment: Assessment) -> float:
    """The bad requests a second of a server above the share of its peers; 0 if that is unknown."""
    fleet, topology, reading = observation.fleet, assessment.topology, assessment.findings
    if fleet is None or topology is None or reading is None or (index := topology.index.get(node)) is None:
        return 0.0
    # In a bad zone its peers are as bad, and the service as a whole is the better reference.
    peers = {figure.signal: np.fmin(figure.peers, figure.everyone) for figure in reading.figures(index)}
    rates = []  # a request may be both slow and an error, so the signals are not added up
    for counts in (signal for signal in fleet.counts.requests if signal.name in peers):
        bad, total = counts.bad[0, index], counts.of[0, index]
        rates.append((bad - peers[counts.name] * total) / counts.windows_s[0])
    return float(np.nan_to_num(rates).max(initial=0.0))
