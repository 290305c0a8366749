"""Events become moves with causes, also those of earlier releases and of a part of a journal."""

import pytest
from governor_stage import governing
from server_life import ACTIONS, SERVER, ServerLife

from metrics.errors import BadDataError
from state.journal.journal import restored
from state.journal.moves import ServerStages, cause_of
from state.journal.records import OTHERS, POLICY, DurableState, StageRecord
from state.journal.replay import apply
from state.machine.event import Event, EventKind as E
from state.machine.server_machine import TABLE, Stage, Trigger, allows, fire
from state.machine.state_machine import PhaseMachine


@pytest.mark.parametrize("stage", Stage)
def test_the_machine_moves_the_record_as_the_table_says(stage):
    """A row without a destination keeps the cause and the owner too, and so does a refusal."""
    destinations = {row.trigger: row.destination for row in TABLE if stage in row.sources}
    for trigger in Trigger:
        record = StageRecord(stage, "before", POLICY)
        if trigger in destinations:
            fire(record, trigger, cause="after", owner=OTHERS)
        else:
            with pytest.raises(BadDataError, match=f"in the stage {stage}, got {trigger}"):
                fire(record, trigger, cause="after", owner=OTHERS)
        destination = destinations.get(trigger)
        assert record.stage is (destination or stage)
        assert (record.cause, record.owner) == (("after", OTHERS) if destination else ("before", POLICY))
        assert allows(stage, trigger) == (trigger in destinations)


@pytest.mark.parametrize("has_causes", [True, False])
def test_the_state_and_a_view_get_the_same_moves(has_causes):
    """A journal without causes gives the same ones."""
    bench = governing(10, daemon=True).isolate("n0")
    bench.make_good()
    bench.until(E.NODE_READMITTED)
    events = []
    for event in bench.events:
        data = {name: value for name, value in event.data.items() if has_causes or name != "cause"}
        events.append(Event(event.kind, event.at_s, data))
    state = DurableState(PhaseMachine(daemon=True))
    moves = [move for event in events for move in apply(state, event)]
    assert [(move.source, move.stage, move.cause) for move in moves] == [
        (Stage.SERVING, Stage.DRAINED, "detector"),
        (Stage.DRAINED, Stage.PROBATION, "clean"),
        (Stage.PROBATION, Stage.SERVING, "passed"),
    ]
    view = ServerStages({}, {})
    assert [move for event in events if (move := view.follow(event))] == moves


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ({"reason": "was out for 61 s"}, "backoff_over"),
        ({"reason": "clean for 60 ticks, out for 61 s"}, "clean"),
        ({"reason": "its health check failed and passes again, was out for 9 s"}, "restarted"),
        ({"reason": "probe dissonance is over"}, "probe_over"),
        ({"reason": "the other servers are too busy"}, "load"),
        ({"reason": "the other servers are too busy", "harm_after_s": 2.0}, "overload"),
        ({"reason": "it has recovered", "by": "ann"}, "operator"),
        ({"reason": "its time limit has passed", "by": "ann"}, "time_limit"),
        ({"reason": "its time limit has passed", "by": "ann", "cause": "operator"}, "operator"),
        ({"reason": "something else"}, None),
    ],
)
def test_a_return_of_an_earlier_release_gets_its_cause(data, cause):
    """A stored cause always counts, and none is guessed."""
    assert cause_of(Event(E.RESTORATION_INTENDED, 0.0, data)) == cause


def test_a_server_that_an_earlier_snapshot_calls_needed_keeps_its_full_weight():
    """Only an overload set that field."""
    plain = ServerLife(Stage.PROBATION).state.as_plain()
    del plain["stages"]
    plain["nodes"][SERVER]["is_needed"] = True
    state = restored(plain, daemon=True)
    assert (state.stage_record(SERVER).cause, state.is_needed(SERVER)) == ("overload", True)


@pytest.mark.parametrize("trigger", ACTIONS)
def test_an_action_in_an_earlier_snapshot_gets_its_trigger(trigger):
    """Its verification can then move the server."""
    life = ServerLife(Stage.REDUCED)
    life.begin(trigger)
    plain = life.state.as_plain()
    ((key, intent),) = plain["intents"].items()
    del intent["trigger"]
    assert restored(plain, daemon=True).intents[key].trigger is trigger
