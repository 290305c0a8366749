"""In each tick the nodes come first: neither the rest of the assessment nor output delays an isolation."""

import math
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from governor_stage import Stage
from observed_plant import Plant

from controller.cli import main
from controller.cluster.phases.field_security import PROBE
from controller.loop.executor import ActionExecutor
from controller.loop.loop import Loop
from controller.loop.plant_time import PlantTime
from controller.loop.publisher import Publisher
from controller.runtime.clock import SystemClock
from controller.views.telemetry.counters import AvoidableRequests
from metrics.anomaly.watch import Anomaly
from metrics.assessment import Assessment
from metrics.cluster_assessor import Assessor
from metrics.errors import PlantRefusedError, PlantUnavailableError, StoreFailedError, UnsupportedError
from metrics.haru.plant_model import contradiction
from metrics.observation import Observation
from metrics.parameters import Parameters
from metrics.spared_estimate import SparedEstimate
from qecs.host import ClusterHost
from qecs.parameters import Parameters as ClusterParameters
from state.action import ApplyParameters, IsolateNode, Reply
from state.governor_inputs import Replied
from state.journal.journal import Journal
from state.machine.event import EventKind, Phase
from state.nodes.isolation import IsolationPolicy

WALL = "2030-01-01T00:00:00Z"


class Scene:
    """A loop over a plant whose first node is bad; `done` has the order of the steps."""

    def __init__(self, directory):
        self.done, self.stage = [], Stage(5, policy=IsolationPolicy(confirm_ticks=1)).reach(Phase.GOVERNING)
        self.stage.gravity[0] = 9.0
        self.journal = Journal(directory / "journal.db")
        clock = SimpleNamespace(wall=lambda: WALL, monotonic_s=lambda: self.stage.now_s)
        self.loop = Loop(
            plant=SimpleNamespace(
                observe=self.observe,
                remember=lambda _nodes: None,
                note_repairs=lambda _nodes: None,
                note_placement=lambda _placement: None,
                joining_changes=nullcontext,
                share_work=lambda *_: None,
                info=SimpleNamespace(interval_s=1.0),
                writer=None,
            ),
            clock=clock,
            assessor=SimpleNamespace(assess_nodes=self.assess_nodes, assess=self.assess),
            governor=self.stage.governor,
            journal=self.journal,
            effector=SimpleNamespace(
                late_replies=list,
                carry_out_together=lambda actions, send: list(map(send, actions)),
                carry_out=self.carry_out,
                keep_trial=lambda: None,
            ),
            publisher=SimpleNamespace(
                tick=lambda _observation, _assessment, phase: self.done.append(f"tick in {phase}"),
                event=lambda recorded: self.done.append(recorded.event.kind),
                refuse=lambda _refusals: None,
            ),
            policy=self.stage.policy,
            deadline_s=1.0,
        )

    def observe(self, _deadline_s):
        self.stage.ticks, self.stage.now_s = self.stage.ticks + 1, self.stage.now_s + 1.0
        now_s = self.stage.now_s
        return [Observation(self.stage.ticks, now_s, now_s, {}, topology=self.stage.topology)]

    def assess_nodes(self, _observation):
        return self.stage.assessment()

    def assess(self, _observation, nodes):
        self.done.append("the rest is assessed")
        return nodes

    def carry_out(self, action, **_):
        written = [entry.event.kind for entry in self.journal.entries()]
        self.done.append(f"{type(action).__name__} after {written[-1]}")
        return Replied(action.key, Reply.APPLIED, "", self.stage.now_s)


@pytest.fixture
def scene(tmp_path):
    scene_ = Scene(tmp_path)
    yield scene_
    scene_.journal.close()


def test_a_node_is_isolated_before_anything_else(scene):
    """The decision is durable before the action is sent; KPIs, telemetry and output follow."""
    (tick,) = scene.loop.tick()
    assert tick.assessment is scene.loop.assessment
    assert scene.done == [
        f"{IsolateNode.__name__} after ISOLATION_INTENDED",
        "the rest is assessed",
        "tick in GOVERNING",
        "GRAVITY_WELL_CONFIRMED",
        "ISOLATION_INTENDED",
        "ACTION_APPLIED",
    ]


def test_a_failure_after_an_isolation_does_not_hide_it(scene):
    """The isolation's events are published nevertheless."""
    scene.loop.assessor.assess = Mock(side_effect=ZeroDivisionError)
    with pytest.raises(ZeroDivisionError):
        next(scene.loop.tick())
    assert scene.done[0] == f"{IsolateNode.__name__} after ISOLATION_INTENDED"
    assert scene.done[1:] == ["GRAVITY_WELL_CONFIRMED", "ISOLATION_INTENDED", "ACTION_APPLIED"]


def test_telemetry_continues_without_a_journal(scene, monkeypatch):
    """If the journal fails the node stays in service, and the tick is still published."""
    monkeypatch.setattr(scene.journal, "append", Mock(side_effect=StoreFailedError("the disk is full")))
    with pytest.raises(StoreFailedError):
        next(scene.loop.tick())
    assert scene.done == ["the rest is assessed", "tick in GOVERNING"]


def test_parameters_are_on_trial_until_they_are_kept(monkeypatch, tmp_path):
    """Each trial of a run is temporary at the plant; the values that the run keeps are permanent there."""
    hosts, trials = [], []
    apply = ClusterHost.apply

    def spy(host, parameters, epoch, *, trial=False):
        hosts.append(host)
        trials.append(trial)
        apply(host, parameters, epoch, trial=trial)

    monkeypatch.setattr(ClusterHost, "apply", spy)
    monkeypatch.chdir(tmp_path)
    main(["run", "--scenario", "frequency-drift", "--nodes", "10", "--seed", "1", "--ticks", "150"])
    assert trials[0]
    parameters_kept = hosts[0].cluster.parameters
    assert parameters_kept != ClusterParameters()
    hosts[0].hold({"holder": "another", "name": "iace run", "epoch": 99, "ttl_s": 15.0})
    assert hosts[0].cluster.parameters == parameters_kept


FOUND = Anomaly("gravity_wells", "n1", 3.0, "warning", "n1 is far worse than its peers", 1.0)


@pytest.fixture
def published():
    """A publisher, and the anomalies that it has recorded."""
    nothing = SimpleNamespace(tick=lambda *_: None, event=lambda *_: None)
    history = SimpleNamespace(append=lambda *_: None)
    record = SimpleNamespace(history=history, anomalies=[], add_event=lambda _: None, calendar=None)
    counts = []
    meter = SimpleNamespace(
        tick=lambda _, assessment: counts.extend(assessment.anomalies),
        event=lambda _: None,
        avoidable=AvoidableRequests(SparedEstimate()),
    )
    return Publisher(nothing, nothing, record, meter), record.anomalies, counts


def assessment():
    """An assessment with a bad node."""
    fields = dict.fromkeys(Assessment.__dataclass_fields__)
    return Assessment(**(fields | {"anomalies": (FOUND,), "limit_forecasts": ()}))


def begins(probe):
    return SimpleNamespace(event=SimpleNamespace(kind=EventKind.PROBE_INTENDED, data={"probe": probe}), wall_time="")


def test_faults_of_phase_iii_are_not_reported_as_anomalies(published):
    """After Phase III's own fault no anomalies are reported until governing starts; before it, all are."""
    publisher, recorded, counted_anomalies = published
    publisher.tick(SimpleNamespace(parameters=None), assessment(), Phase.PHASE_I)
    publisher.event(begins("scenario/byzantine-1"))  # it tests the controller
    publisher.tick(SimpleNamespace(parameters=None), assessment(), Phase.ISOLATING)
    assert recorded == counted_anomalies == [FOUND] * 2
    publisher.event(begins(PROBE))
    for phase in (Phase.PHASE_III, Phase.ISOLATING, Phase.PHASE_III):
        publisher.tick(SimpleNamespace(parameters=None), assessment(), phase)
    assert recorded == counted_anomalies == [FOUND] * 2
    publisher.tick(SimpleNamespace(parameters=None), assessment(), Phase.GOVERNING)
    assert recorded == counted_anomalies == [FOUND] * 3


@pytest.mark.parametrize(
    ("error", "requests"),
    [
        (None, 1),
        (PlantRefusedError("to keep the parameters", "stale epoch"), 1),
        (UnsupportedError("trials"), 1),
        (PlantUnavailableError("no answer"), 2),
    ],
)
def test_parameters_are_kept_once_the_plant_has_answered(error, requests):
    """A plant that does not answer is asked again; any answer is final."""
    plant = Mock(writer=None, parameters=Parameters, keep_trial=Mock(side_effect=error))
    executor = ActionExecutor(plant, SystemClock(), run_id="run", epoch=1)
    executor.keep_trial()
    assert not plant.keep_trial.called
    executor.carry_out(ApplyParameters("apply-1", Parameters()), trial=True)
    executor.keep_trial()
    executor.keep_trial()
    assert plant.keep_trial.call_count == requests


def noisy(observation):
    """The same tick with a noise of 1.5 rad in the phase sensors."""
    noise = np.random.default_rng(observation.tick).normal(0.0, 1.5, observation.signals.phase.shape)
    return replace(observation, signals=replace(observation.signals, phase=observation.signals.phase + noise))


def test_false_evidence_in_the_history_is_not_learned():
    """A process that starts during a storm uses the environment from before."""
    plant = Plant(50, 3)
    past = [plant.observe() for _ in range(100)] + [noisy(plant.observe()) for _ in range(60)]
    unused = dict.fromkeys(("plant", "clock", "governor", "journal", "effector", "publisher"))
    loop = Loop(**unused, assessor=Assessor(), policy=IsolationPolicy(), deadline_s=1.0)
    loop.load_history(past)
    assert loop.assessment.sensors_doubted
    healthy = {"coherence": 0.96, "gas": 0.975, "action_cost": 0.023}
    assert contradiction(loop.assessment.environment, Parameters(), healthy) is None


def ticks(count, *, start=1, tick_s=1.0, ahead_s=0.0):
    """So many ticks of a plant, each with the plant's time."""
    return [(tick, tick * tick_s + ahead_s) for tick in range(start, start + count)]


def governed_time(time, plant_ticks):
    """The governor's time after these ticks."""
    for tick, plant_time_s in plant_ticks:
        now_s = time.at(tick, plant_time_s)
    return now_s


SLOW = {"tick_s": 30.0}


@pytest.mark.parametrize(
    ("resumed_s", "plant_ticks", "now_s"),
    [
        (None, [*ticks(10), (110, 110.0)], 110.0),
        # Two hours more than the missed ticks usually take do not count.
        *((None, [*ticks(10, **SLOW), (11 + n, 30.0 * (11 + n) + 7200.0)], 30.0 * (11 + n)) for n in (1, 31, 300)),
        # Before the usual length of ticks is known, a step counts for an hour at most.
        (100.0, [(1, 1.0), (34, 7234.0)], 100.0),
        (100.0, [(1, 1.0), (34, 7234.0), *ticks(3, start=35, ahead_s=7200.0)], 103.0),
        # One known tick is enough to recognise a step of half an hour.
        (100.0, [*ticks(2, **SLOW), (3, 90.0 + 1800.0)], 130.0),
        (100.0, [*ticks(2, **SLOW), (3, 90.0 + 1800.0), *ticks(3, start=4, ahead_s=1800.0, **SLOW)], 220.0),
        # After a first tick of 15 minutes, a step of two hours is still detected.
        (100.0, [(1, 30.0), (2, 1020.0), (3, 8250.0)], 1090.0),
        (100.0, [(1, 30.0), (2, 1020.0), (3, 8250.0), *ticks(3, start=4, ahead_s=8160.0, **SLOW)], 1180.0),
        # After a single tick that was far too short, the next ones seem long only until three are known.
        (100.0, [(1, 1.0), (2, 1.01), *ticks(10, start=3)], pytest.approx(108.01)),
    ],
)
def test_the_time_continues_whatever_the_plants_clock_does(resumed_s, plant_ticks, now_s):
    """Missed ticks count with their usual length, and steps of the plant's clock do not count."""
    assert governed_time(PlantTime(resumed_s), plant_ticks) == now_s


def test_a_daemon_continues_its_time():
    """Neither downtime nor a reconnection to another plant advances the time."""
    time = PlantTime(100.0)
    assert governed_time(time, ticks(3, start=5000)) == 102.0
    time.rebase()
    assert time.now_s == 102.0
    assert governed_time(time, ticks(3)) == 104.0


def test_loading_history_does_not_advance_the_time():
    """Repeated restarts end no back-off."""
    assessed = []
    loop = Loop(
        **dict.fromkeys(("plant", "clock", "governor", "journal", "effector", "publisher", "policy")),
        assessor=SimpleNamespace(
            assess_nodes=lambda observation: assessed.append(observation.plant_time_s), assess=lambda *_: None
        ),
        deadline_s=1.0,
        time=PlantTime(100.0),
    )
    loop.load_history([Observation(tick, float(tick), 0.0, {}) for tick in range(5000, 5030)])
    assert loop.now_s == 100.0
    assert assessed == [float(at_s) for at_s in range(71, 101)]


AHEAD = "7201 s without a measurement, or the clock was set ahead: this time does not count"


@pytest.mark.parametrize(
    ("live", "ahead_s", "now_s", "messages"),
    [(True, -7200.0, 19.0, []), (True, 7200.0, 20.0, [AHEAD]), (False, 7200.0, 7220.0, [])],
    ids=["back", "ahead", "recorded"],
)
def test_setting_the_plants_clock_does_not_change_the_time(caplog, live, ahead_s, now_s, messages):
    """A step of two hours counts as one usual tick; a recording keeps its times."""
    assert governed_time(PlantTime(live=live), [*ticks(10), *ticks(10, start=11, ahead_s=ahead_s)]) == now_s
    assert caplog.messages == messages


def test_the_age_of_a_backlog():
    """Ticks from before the plant's clock was set back have an unknown age."""
    time = PlantTime()
    governed_time(time, ticks(10, **SLOW))
    assert time.lags_s([(11, 330.0), (12, 360.0), (13, 390.0)]) == [60.0, 30.0, 0.0]
    assert time.lags_s([(11, 330.0), (12, 30.0), (13, 60.0)]) == [math.inf, 30.0, 0.0]
    assert time.lags_s([(11, 30.0), (12, 30.0), (13, 31.0)]) == [math.inf, 30.0, 0.0]


@pytest.mark.parametrize("tick_s", [3.0, 60.0])
def test_slower_ticks_are_accepted(tick_s):
    """Slightly slower ticks count immediately; much slower ones once they are usual."""
    time = PlantTime()
    begun_s = governed_time(time, ticks(100))
    for tick in range(101, 201):
        now_s = time.at(tick, 100.0 + (tick - 100) * tick_s)
    lost_s = 100 * tick_s - (now_s - begun_s)
    assert lost_s == (0.0 if tick_s == 3.0 else pytest.approx(16 * 59.0))
