"""The controller's data for the exporter: counters, services, and the snapshot for a scrape."""

import io
import json
import math
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest
from prometheus_client.parser import text_string_to_metric_families as parse
from server_records import in_stage, with_isolations
from statuses import durable_state, status_of

from controller.config.loader import load
from controller.loop.run import Job, execute
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import RunRecord
from controller.views.telemetry.counters import BOUNDS_S, Meter
from controller.views.telemetry.final_metrics import FinalMetrics
from controller.views.telemetry.prometheus_snapshot import snapshot
from controller.views.telemetry.server_states import service_samples
from metrics.cluster_assessor import Assessor
from metrics.errors import ConfigInvalidError, PlantRefusedError, PlantUnavailableError, StoreFailedError
from metrics.fleet.assessor import FleetAssessor
from metrics.kpi import CATALOGUE
from metrics.observation import NodeSignals, Observation, Topology
from metrics.parameters import Parameters
from metrics.store.writer import StoreAccounts
from state.exit_codes import CheckResult, CheckStatus, ExitCode, Outcome, PhaseResult
from state.governor_inputs import view_nodes
from state.journal.records import (
    DurableState,
    Intent,
    IntentKind,
    NodeRecord,
    ProposalRecord,
    ProposalStatus,
)
from state.machine.event import Event, EventKind, Phase
from state.machine.server_machine import Stage
from state.machine.state_machine import PhaseMachine
from state.nodes.guards.guards import SAFETY_GUARDS
from testbed.real.fleet_nodes import errors, seen

E = EventKind


def make_record(**changes):
    record = RunRecord(
        "run", "embedded", "qecs", 6, 2, 0, "none", 10, dry_run=False, catalogue=CATALOGUE, wall_started=""
    )
    for name, value in changes.items():
        setattr(record, name, value)
    return record


def observe(nodes=6, *, tick=1, kpis=None, counts=10.0, active=None):
    """A tick of nodes in two clusters, all alike."""
    topology = Topology(tuple(f"n{i}" for i in range(nodes)), ("c0", "c1"), (np.arange(nodes) % 2).astype(np.int32))
    active = np.ones(nodes, dtype=bool) if active is None else active
    columns = np.full((7, nodes), counts)
    signals = NodeSignals(np.zeros(nodes), np.ones(nodes), *columns, active)
    return Observation(tick, float(tick), 5.0, kpis or {}, topology, signals, Parameters())


def assessed(observation, gravity, *, trusted=True):
    """An assessment with the given |g| of each node."""
    assessment = Assessor().assess(observation)
    n = len(gravity)
    reading = replace(
        assessment.findings, gravity=np.array(gravity), trusted=np.full(n, trusted), silent=np.full(n, not trusted)
    )
    return replace(assessment, findings=reading)


def taken(meter, record=None, *, node_series_max=100, **parts):
    config = load(None, {"prometheus": {"node_series_max": node_series_max}})
    status = status_of(parts.get("state"), parts.get("assessment"))
    return snapshot(meter, record or make_record(), config, status=status, **parts)


@pytest.fixture
def meter():
    return Meter(load(None))


def test_a_snapshot_before_the_first_tick(meter):
    """Without plant, state and ticks the controller is idle, and all other values are missing."""
    value = taken(meter)
    assert (value.state, value.leader, value.epoch, value.plant_up, value.exit_code) == ("IDLE", False, 0, None, None)
    assert value.states == tuple(Phase)
    assert (value.kpis, value.nodes, value.node_samples, value.received_s) == ({}, {}, (), None)
    assert value.kpi_limits["coherence", "critical"] == 0.85
    assert ("rsi", "critical") not in value.kpi_limits


def test_every_counter_starts_at_zero(meter):
    """Label values that are known in advance start at zero, so that a rate includes the first increase."""
    value = taken(meter)
    assert value.isolations == {"coherence": 0, "direction": 0, "service": 0, "operator": 0}
    assert value.blocked == dict.fromkeys(SAFETY_GUARDS, 0)
    assert (value.trials["lambda2", "rolled_back"], value.anomalies["coherence", "critical"]) == (0, 0)
    assert value.ticks_missed == {"tick": 0}


def test_a_snapshot_has_the_state(meter):
    """Phase, epoch, holds and storm come from the durable state."""
    state = DurableState(PhaseMachine(daemon=False, phase=Phase.SAFE_MODE), epoch=4)
    state.safe_mode, state.safe_mode_cause = "storm", E.STORM_DETECTED
    value = taken(meter, state=state, leader=True)
    assert (value.state, value.epoch, value.safe_mode, value.storm, value.leader) == ("SAFE_MODE", 4, True, True, True)
    state.safe_mode_cause = E.SENSORS_DOUBTED
    assert taken(meter, state=state).storm is False


def test_proposals_and_exhaustion_come_from_the_state(meter):
    """Every status has its number of proposals, and exhaustion lasts as long as the back-off."""
    state = DurableState(PhaseMachine(daemon=True), exhausted_until_s=50.0)
    for number, status in enumerate(("proposed", "proposed", "verified")):
        state.proposals[f"p-{number}"] = ProposalRecord(f"p-{number}", ProposalStatus(status), 0.0)
    record = make_record()
    record.history.plant_time_s.append(49.0)
    value = taken(meter, record, state=state)
    assert {status: count for status, count in value.proposals.items() if count} == {"proposed": 2, "verified": 1}
    assert len(value.proposals) == 9
    assert value.healing_exhausted
    record.history.plant_time_s.append(50.0)
    assert not taken(meter, record, state=state).healing_exhausted
    assert not taken(meter).healing_exhausted


@pytest.mark.parametrize(
    ("requests", "judged"),
    [
        ([50.0] * 6, 6),
        ([0.0] * 6, None),
        ([0.1, 0.0, 0.0, 0.0, 0.0, 0.0], None),
        ([50.0, 0.0, 0.0, 0.0, 0.0, 0.0], 0),
        ([np.nan] * 6, 0),
    ],
    ids=["busy", "without-requests", "a-request-a-minute", "only-one-is-busy", "without-metrics"],
)
def test_a_quiet_fleet_has_no_number_of_judged_servers(meter, requests, judged):
    """Zero means that bad servers would go unnoticed, which cannot be said while there are hardly any requests."""
    state = DurableState(PhaseMachine(daemon=True, phase=Phase.GOVERNING))
    assessment = FleetAssessor().assess(seen(errors([0.0] * 6, requests)))
    assert taken(meter, state=state, assessment=assessment, leader=True).nodes_judged == judged


def test_the_first_blocked_wells_are_named(meter):
    """Each has its cluster and its guard, and a whole cluster has no node; their number is limited."""
    state = DurableState(PhaseMachine(daemon=False))
    state.blocked = {"n1": "quorum", "c0": "budget_cluster", "gone": "quorum"}
    assessment = assessed(observe(), [0.1] * 6)
    assert taken(meter, state=state, assessment=assessment).kept_in == (
        ("c0", "budget_cluster", ""),
        ("c1", "quorum", "n1"),
    )
    state.blocked = {f"n{i}": "quorum" for i in range(6)}
    assert len(taken(meter, state=state, assessment=assessment, node_series_max=2).kept_in) == 2
    assert taken(meter, state=state).kept_in == ()


def test_the_time_out_of_service_starts_with_the_isolation(meter):
    """Without an isolation by IACE it starts when the drain was first observed."""
    state = DurableState(PhaseMachine(daemon=False))
    state.nodes = {"n1": NodeRecord(2.0, isolated_s=2.0)}
    with_isolations(state)
    isolated = np.array([True, False, False, True, True, True])
    for tick, active in (
        (10, isolated),
        (14, isolated),
        (15, isolated | np.array([False, False, True, False, False, False])),
    ):
        observation = observe(tick=tick, active=active)
        meter.tick(observation, assessed(observation, [0.1] * 6))
        if tick == 14:
            samples = taken(meter, state=state, assessment=assessed(observation, [0.1] * 6)).node_samples
            assert {sample.node: sample.out_s for sample in samples if sample.isolated} == {"n1": 12.0, "n2": 4.0}
            assert all(math.isnan(sample.out_s) for sample in samples if not sample.isolated)
    assert list(meter.out_since_s) == ["n1"]


def test_a_snapshot_has_the_run(meter):
    """Phases, proposals, exit code, journal and stores come from the record."""
    check = CheckResult("a", CheckStatus.PASSED, "fine")
    undecided = CheckResult("b", CheckStatus.INCONCLUSIVE, "who knows")
    failed = CheckResult("c", CheckStatus.FAILED, "no")
    record = make_record(
        phases=[
            PhaseResult(Phase.PHASE_I, (check,), 0.0, 89.0),
            PhaseResult(Phase.PHASE_II, (undecided,), 89.0, 90.0),
            PhaseResult(Phase.PHASE_III, (failed,), 90.0, 92.5),
        ],
        outcome=Outcome(ExitCode.ISOLATION_BLOCKED, ("why",)),
    )
    accounts = StoreAccounts(6, 1, 2, 3, 0)
    value = taken(
        meter, record, stores={"sqlite": accounts}, journal_events=12, journal_failures=1, parameters=Parameters()
    )
    assert value.phase_results == {"PHASE_I": 1, "PHASE_II": -1, "PHASE_III": 0}
    assert value.phase_durations_s == {"PHASE_I": 89.0, "PHASE_II": 1.0, "PHASE_III": 2.5}
    assert (value.exit_code, value.journal_events, value.journal_failures) == (51, 12, 1)
    assert (value.stores, value.parameters["lambda2"]) == ({"sqlite": accounts}, 0.35)


def test_nodes_are_counted_by_status(meter):
    """Recorded statuses are used; other nodes out of service are isolated, and others that look bad suspect."""
    active = np.array([True, True, True, False, True, True])
    assessment = assessed(observe(active=active), [0.1, 2.0, 2.0, 0.1, 0.1, 1.5])
    state = DurableState(PhaseMachine(daemon=False))
    state.nodes = {node: NodeRecord(0.0, offences=1) for node in ("n1", "n4", "n5", "gone")}
    state.stages = {"n4": in_stage(Stage.PROBATION), "gone": in_stage(Stage.DRAINED)}
    state.intents["key"] = Intent("key", IntentKind.ISOLATE, "n1", 0.0, 9.0)
    value = taken(meter, state=state, assessment=assessment)
    counts = {"healthy": 2, "suspect": 1, "isolating": 1, "isolated": 1, "probation": 1}
    assert value.nodes == {**counts, "reduced": 0, "unseen": 0}
    untrusted = assessed(observe(active=active), [9.0] * 6, trusted=False)
    statuses = taken(meter, assessment=untrusted)
    assert (statuses.nodes["suspect"], statuses.nodes["healthy"], statuses.nodes["unseen"]) == (0, 0, 5)
    assert all(math.isnan(sample.gravity) for sample in statuses.node_samples)


def test_only_bad_and_isolated_nodes_have_series(meter):
    """The number of node series is bounded by the setting and the isolated nodes, whatever the size of the plant."""
    active = np.ones(1000, dtype=bool)
    active[[5, 6, 7]] = False
    gravity = np.arange(1000) / 1000.0
    gravity[999] = math.nan
    assessment = assessed(observe(1000, active=active), gravity)
    samples = taken(meter, assessment=assessment, node_series_max=10).node_samples
    assert {s.node for s in samples if s.isolated} == {"n5", "n6", "n7"}
    assert {s.node for s in samples if not s.isolated} == {f"n{i}" for i in range(989, 999)}
    assert next(s for s in samples if s.node == "n7").cluster == "c1"
    assert {s.node for s in taken(meter, assessment=assessment, node_series_max=0).node_samples} == {"n5", "n6", "n7"}


def test_tokens_and_transactions_are_summed_over_ticks(meter):
    """Invalid and unknown values count as nothing."""
    for tick, emission in enumerate([5.0, math.nan, -3.0, math.inf, 2.0], start=1):
        observation = observe(tick=tick, kpis={"emission": emission, "burned": 1.0})
        meter.tick(observation, assessed(observation, [0.1] * 6))
    assert (meter.emission_tokens, meter.burned_tokens) == (7.0, 5.0)
    assert meter.transactions == {"committed": 300.0, "retried": 300.0, "shed": 300.0, "invalid": 300.0}
    garbage = observe(tick=6, counts=math.nan)
    meter.tick(garbage, assessed(garbage, [0.1] * 6))
    assert meter.transactions["committed"] == 300.0


def test_verified_isolations_are_counted_by_component(meter):
    """Each counts for the component with the largest share, and a failed one does not count."""

    def intend(key, node, **components):
        meter.event(Event(E.ISOLATION_INTENDED, 1.0, {"key": key, "node": node, "components": components}))

    intend("a", "n1", h=0.5, q=-3.0, k=0.1)
    intend("b", "n4", h=2.0, q=0.3, k=0.1)
    intend("c", "n2", h=0.0, q=0.3, k=1.6)
    assert sum(meter.isolations.values()) == 0
    meter.event(Event(E.ISOLATION_VERIFIED, 2.0, {"key": "a", "node": "n1"}))
    meter.event(Event(E.ISOLATION_FAILED, 2.0, {"key": "b", "reason": "refused"}))
    meter.event(Event(E.ISOLATION_VERIFIED, 2.0, {"key": "c", "node": "n2"}))
    meter.event(Event(E.ISOLATION_VERIFIED, 2.0, {"key": "of an earlier process", "node": "n3"}))
    meter.event(Event(E.RESTORATION_VERIFIED, 3.0, {"key": "d", "node": "n1"}))
    assert meter.isolations == {"coherence": 0, "direction": 1, "service": 1, "operator": 0, "unknown": 1}
    assert meter.restorations == 1


def test_trials_are_counted_by_parameter(meter):
    """A trial of two parameters counts for both, and once among all trials."""
    old = Parameters().as_dict()
    trial = {"trial": 1, "key": "apply-1", "direction": "search", "reason": "", "baseline": {}}
    meter.event(Event(E.TRIAL_STARTED, 1.0, {"from": old, "to": old | {"lambda1": 0.4, "lambda2": 0.4}, **trial}))
    meter.event(Event(E.TRIAL_KEPT, 2.0, {"trial": 1}))
    assert {key for key, count in meter.trials.items() if count} == {("lambda1", "kept"), ("lambda2", "kept")}
    assert meter.trials_ended == {"kept": 1, "rolled_back": 0, "rollback_failed": 0}


class ManualClock:
    """A clock that tests set."""

    now_s = 0.0

    def monotonic_s(self):
        return self.now_s

    def wall(self):
        return ""


def test_requests_to_the_plant_are_measured(meter):
    """Each counts with its duration; the plant is down only without an answer, and a refusal is an answer."""
    clock, up = ManualClock(), []
    for duration_s, error in ((0.002, None), (3.0, PlantUnavailableError("no")), (0.002, PlantRefusedError("a", "b"))):
        with suppress(PlantUnavailableError, PlantRefusedError), meter.calling(clock):
            clock.now_s += duration_s
            if error is not None:
                raise error
        up.append(meter.plant_up)
    assert up == [True, False, True]
    requests = meter.plant_requests.read()
    buckets = dict(zip((*BOUNDS_S, math.inf), requests.counts, strict=True))
    assert (buckets[0.0025], buckets[5.0], requests.total_s) == (2, 1, pytest.approx(3.004))


def test_late_and_missed_ticks_are_counted(meter):
    """With an interval of one second, the third tick is 0.2 s late and the next two are missed."""
    clock, ran = ManualClock(), []
    tick = meter.scheduled(lambda: ran.append(clock.now_s), 1.0, clock)
    lags = []
    for now_s in (10.0, 11.0, 12.2, 15.0):
        clock.now_s = now_s
        tick()
        lags.append(round(meter.tick_lag_s, 6))
    assert ran == [10.0, 11.0, 12.2, 15.0]
    assert lags == [0.0, 0.0, 0.2, 0.0]
    assert meter.ticks_missed == {"tick": 2}
    assert taken(meter).tick_interval_s == 1.0


def test_invalid_targets_are_reported_at_the_start(tmp_path):
    """That applies to an invalid address, a name that is never collected and a missing directory."""
    FinalMetrics().require_possible()
    FinalMetrics(tmp_path / "iace.prom", "http://127.0.0.1:9091").require_possible()
    with pytest.raises(ConfigInvalidError, match=r"--pushgateway: .*\n.*must be an http:// or https:// address"):
        FinalMetrics(pushgateway="localhost").require_possible()
    with pytest.raises(ConfigInvalidError, match=r"must end in \.prom"):
        FinalMetrics(tmp_path / "iace.txt").require_possible()
    with pytest.raises(StoreFailedError, match="nowhere"):
        FinalMetrics(tmp_path / "nowhere" / "iace.prom").require_possible()


@pytest.mark.process
def test_a_run_writes_its_final_metrics(iace, tmp_path):
    """The file has the result of the run; an unreachable gateway is reported, without effect on the exit code."""
    run = iace(
        "run", "--nodes", 10, "--ticks", 30, "--textfile", tmp_path / "iace.prom", "--pushgateway", "http://127.0.0.1:9"
    )
    text = (tmp_path / "iace.prom").read_text()
    values = {(s.name, *s.labels.values()): s.value for family in parse(text) for s in family.samples}
    assert run.code == 0, run.err
    assert "not pushed: the Pushgateway at http://127.0.0.1:9 did not accept the metrics" in run.err
    assert (values[("iace_last_run_exit_code",)], values["iace_state", "COHERENT_LOCK"]) == (0.0, 1.0)
    assert [values["iace_phase_result", f"PHASE_{number}"] for number in ("I", "II", "III", "IV")] == [1.0] * 4
    assert values[("iace_journal_events_total",)] == run.report["journal_tip"]["seq"]
    assert sum(value for (name, *_), value in values.items() if name == "iace_nodes") == 10.0


@pytest.mark.process
def test_a_run_without_a_plant_writes_its_exit_code(iace, tmp_path):
    """If the plant does not answer, the file has: down, idle, exit code 69."""
    run = iace("run", "--url", "http://127.0.0.1:9", "--textfile", tmp_path / "iace.prom")
    text = (tmp_path / "iace.prom").read_text()
    assert run.code == 69
    assert "iace_last_run_exit_code 69.0\n" in text
    assert "iace_plant_up 0.0\n" in text
    assert 'iace_state{state="IDLE"} 1.0\n' in text


class FullDisk(FinalMetrics):
    """A file that can be written at the start of a run, but not at its end."""

    def write(self, _snapshot, _monotonic_s):
        raise StoreFailedError("the metrics cannot be written: no space")


def test_a_textfile_that_cannot_be_written_at_the_end_keeps_the_verdict(tmp_path):
    """The run says so, and its exit code is that of the healthy plant."""
    config = load(None, {"plant": {"nodes": 5}, "schedule": {"ticks": 5}})
    last_scrape = FullDisk(tmp_path / "iace.prom")
    job = Job(config, None, tmp_path / "data", tmp_path / "reports", dry_run=False, last_scrape=last_scrape)
    stream = io.StringIO()
    with RunConsole(config.catalogue(), stream=stream) as console:
        finished = execute(job, console)
    assert finished.outcome.code == 0
    assert "iace.prom was not written" in stream.getvalue()
    assert json.loads((tmp_path / "reports" / "report.json").read_text())["exit_code"] == 0


def samples(bad_requests, *confirmed):
    """The samples of two services with 8 servers each, which get 100 requests a tick."""
    members = [0] * 8 + [1] * 8
    observation = seen(errors(bad_requests, [100.0] * 16), groups=members, services=members, clusters=["shop", "pay"])
    assessment = FleetAssessor().assess(observation)
    return service_samples(view_nodes(assessment), status_of(durable_state(wells=set(confirmed)), assessment))


def test_bad_servers_count_when_their_whole_group_is_confirmed():
    """If 5 of 8 servers fail, IACE confirms the group and none of them, and still counts all five."""
    shop, pay = samples([60.0] * 5 + [0.0] * 11, "shop")
    assert (shop.bad, pay.bad) == (5, 0)
    assert shop.has_problem
    assert not pay.has_problem


def test_a_server_counts_as_bad_once_it_is_confirmed():
    """A server that looks bad in a healthy group counts from its confirmation on."""
    bad_requests = [60.0] + [0.0] * 15
    assert [sample.bad for sample in samples(bad_requests)] == [0, 0]
    assert [sample.bad for sample in samples(bad_requests, "s0")] == [1, 0]
