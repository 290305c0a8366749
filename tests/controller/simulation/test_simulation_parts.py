"""The checks of the simulation find forbidden changes."""

from types import SimpleNamespace

import numpy as np
import pytest

from controller.simulation.checks import ParameterChecks
from controller.simulation.evidence import EvidenceRecord, TickView, ViolatedError
from controller.simulation.world import reading_of
from metrics.observation import ClusterId, NodeId, Topology
from metrics.parameters import Parameters
from state.machine.event import Event, EventKind as E
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy

BEFORE = Parameters()
AFTER = Parameters(lambda1=BEFORE.lambda1 * 1.5)


class Stage:
    """A plant with parameters, and their checks."""

    def __init__(self):
        self.core = SimpleNamespace(parameters=BEFORE, restarts=0)
        self.checks = ParameterChecks(self.core, ClusterPolicy())
        self.trials = 0

    def start(self, old=BEFORE, new=AFTER, at_s=0.0):
        self.trials += 1
        data = {"key": f"apply-{self.trials}", "from": old.as_dict(), "to": new.as_dict()}
        self.checks.durable(Event(E.TRIAL_STARTED, at_s, data))

    def roll_back(self, to):
        self.checks.durable(Event(E.ROLLBACK_INTENDED, 0.0, {"key": "rollback-2", "to": to.as_dict()}))

    def end(self, kind):
        self.checks.durable(Event(kind, 0.0, {"trial": 1}))

    def finds(self, act, *args, **options):
        with pytest.raises(ViolatedError) as violation:
            act(*args, **options)
        return violation.value.invariant


@pytest.fixture
def stage():
    return Stage()


def test_the_values_of_a_kept_trial_are_the_last_good_ones(stage):
    """The next trial must start from them."""
    stage.start()
    stage.core.parameters = AFTER
    stage.end(E.TRIAL_KEPT)
    stage.checks.at_rest()
    assert stage.finds(stage.start) == "last_good_is_known"
    stage.start(AFTER, BEFORE)


def test_a_rolled_back_trial_restores_the_last_good_values(stage):
    """The end of a rollback means that the plant has them."""
    stage.start()
    stage.core.parameters = AFTER
    stage.roll_back(BEFORE)
    assert stage.finds(stage.end, E.TRIAL_ROLLED_BACK) == "last_good_is_known"
    stage.core.parameters = BEFORE
    stage.end(E.TRIAL_ROLLED_BACK)
    stage.checks.at_rest()


def test_a_rollback_to_other_values_is_found(stage):
    """So is a plant that keeps other values after a rollback."""
    stage.start()
    assert stage.finds(stage.roll_back, AFTER) == "last_good_is_restored"
    stage.core.parameters = AFTER
    assert stage.finds(stage.checks.at_rest) == "last_good_is_restored"


def test_parameters_without_a_matching_intent_are_found(stage):
    """That applies to unknown keys and to other values than intended."""
    stage.start()
    stage.checks.sent("apply-1", AFTER)
    stage.checks.sent("isolate-7", None)
    assert stage.finds(stage.checks.sent, "apply-1", BEFORE) == "intents_precede_requests"
    assert stage.finds(stage.checks.sent, "apply-9", AFTER) == "intents_precede_requests"


def test_large_steps_are_found(stage):
    """Without a model a coupling may change by the fixed step at most, and α by 0.5."""
    for far in (
        Parameters(lambda1=BEFORE.lambda1 * 2.1),
        Parameters(lambda2=BEFORE.lambda2 / 2.1),
        Parameters(alpha=1.6),
    ):
        assert stage.finds(stage.start, BEFORE, far) == "steps_are_small"


def test_further_steps_of_a_trial_are_checked(stage):
    """They are journaled first, their number is limited, and a rollback still goes to the values before the trial."""
    far = Parameters(1.0, 1.0)
    step = Event(E.TRIAL_STEERED, 0.0, {"key": "apply-2", "to": far.as_dict()})
    stage.start()
    assert stage.finds(stage.checks.sent, "apply-2", far) == "intents_precede_requests"
    for _ in range(9):
        stage.checks.durable(step)
    stage.checks.sent("apply-2", far)
    assert stage.finds(stage.checks.durable, step) == "rate_is_kept"
    assert stage.finds(stage.roll_back, AFTER) == "last_good_is_restored"


def test_the_rate_of_trials_is_limited(stage):
    """Ten trials in quick succession are allowed, an eleventh is not."""
    for _ in range(10):
        stage.start()
        stage.end(E.TRIAL_ROLLED_BACK)
    assert stage.finds(stage.start) == "rate_is_kept"


def test_a_restarted_plant_may_have_other_values(stage):
    """After a restart of the plant, or a failed rollback, the next trial starts from the plant's values."""
    stage.start()
    stage.end(E.ROLLBACK_FAILED)
    stage.start(AFTER, BEFORE)
    stage.core.restarts, stage.core.parameters = 1, Parameters(lambda2=1.0)
    stage.checks.at_rest()
    stage.start(stage.core.parameters, stage.core.parameters)


TOPOLOGY = Topology(tuple(NodeId(f"n{i}") for i in range(10)), (ClusterId("c"),), np.zeros(10, dtype=np.int32))
ALL = np.ones(10, dtype=np.bool_)
SPARED = {"n9": (0.0, 1000.0)}


def sight(tick, *bad):
    """A tick in which these nodes look bad."""
    gravity = np.array([3.0 if node in bad else 0.2 for node in TOPOLOGY.nodes])
    return TickView(tick, float(tick), TOPOLOGY, reading_of(tick, gravity, ALL, len(TOPOLOGY.clusters)), ALL)


@pytest.mark.parametrize(
    ("between", "maintenance", "bad_ticks"),
    [
        ((), {}, 1),
        ((), SPARED, 1),
        (("n1", "n2", "n3", "n4", "n5", "n6"), {}, 2),
        (("n1", "n2", "n3", "n4", "n5", "n6"), SPARED, 2),
    ],
)
def test_a_good_tick_in_a_storm_is_ignored(between, maintenance, bad_ticks):
    """So is a tick that may have been a storm, because of maintenance; any other good tick resets the count."""
    book = EvidenceRecord()
    for observed in (sight(1, "n0"), sight(2, *between), sight(3, "n0")):
        book.take(observed, 0.0, maintenance, IsolationPolicy())
    assert book.bad_ticks("n0", critical=1.5) == bad_ticks
