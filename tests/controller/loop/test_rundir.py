"""Run directories, and undoing what a run has left at its plant."""

import os
import shutil
import time
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from controller.loop.lifecycle.cleanup import Cleanup, leftovers
from controller.runtime.data_dir import (
    JOURNAL,
    OPEN,
    journal_path,
    new_run,
    remove_old_runs,
    run_directory,
    run_numbers,
    settle_run,
)
from metrics.errors import BadDataError, PlantRefusedError, PlantUnavailableError
from metrics.parameters import Parameters
from state.journal.journal import Journal
from state.machine.event import Event, EventKind

E = EventKind
STARTED = {"epoch": 1, "plant": "http://127.0.0.1:1", "real_time": True}


def left_by(data_dir, *events, started=STARTED):
    """The number of a run with these events in its journal."""
    number, path = new_run(data_dir)
    journal = Journal(path / JOURNAL)
    journal.append([Event(E.RUN_STARTED, 0.0, started), *events], epoch=1, wall_time="2030-01-01T00:00:00Z")
    journal.close()
    return number


def probe(name):
    return Event(E.PROBE_INTENDED, 5.0, {"probe": name, "undo": {"clear": name}})


ENDED = Event(E.RUN_ENDED, 9.0, {"exit_code": 143, "name": "TERMINATED", "causes": []})


def test_numbers_rise_and_are_never_used_again(tmp_path):
    """Each run gets the next number, whatever other files there are."""
    assert run_numbers(tmp_path) == []
    assert [new_run(tmp_path)[0] for _ in range(3)] == [1, 2, 3]
    (tmp_path / "runs" / "notes").mkdir()
    run_directory(tmp_path, 2).joinpath("open").unlink()
    assert new_run(tmp_path)[0] == 4
    assert run_numbers(tmp_path) == [1, 2, 3, 4]


def test_a_missing_run_is_reported(tmp_path):
    """The message has the existing numbers."""
    with pytest.raises(BadDataError, match=r"^no run under \S+/runs \(there is none yet: start one with iace run\)$"):
        journal_path(tmp_path, None)
    for _ in range(2):
        new_run(tmp_path)
    assert journal_path(tmp_path, None) == tmp_path / "runs" / "2" / "journal.db"  # the latest
    with pytest.raises(BadDataError, match=r"^no run 7 under \S+/runs \(runs there: 1 to 2\)$"):
        journal_path(tmp_path, 7)


@pytest.mark.parametrize("stopped", [False, True])
def test_a_run_that_ended_with_an_active_fault_is_open(tmp_path, stopped):
    """The open changes are found with plant and name."""
    number = left_by(tmp_path, probe("slow-1"), *[ENDED] * stopped)
    (left,) = leftovers(tmp_path)
    assert (left.number, left.plant) == (number, "http://127.0.0.1:1")
    assert left.state.probes == {"slow-1": {"probe": "slow-1", "undo": {"clear": "slow-1"}}}


@pytest.mark.parametrize(
    ("events", "real_time"),
    [
        ((), True),
        ((ENDED,), True),
        ((probe("slow-1"), Event(E.PROBE_ENDED, 6.0, {"probe": "slow-1", "result": {}}), ENDED), True),
        ((probe("slow-1"),), False),  # an embedded cluster ends with its run
    ],
)
def test_a_run_without_open_changes_is_closed(tmp_path, events, real_time):
    """It is not read again."""
    number = left_by(tmp_path, *events, started={**STARTED, "real_time": real_time})
    assert leftovers(tmp_path) == []
    assert not (run_directory(tmp_path, number) / OPEN).exists()


def test_open_runs_stay_open_until_their_changes_are_undone(tmp_path):
    """The latest run comes first."""
    for name in ("a", "b"):
        left_by(tmp_path, probe(name))
    left_by(tmp_path, ENDED)
    new_run(tmp_path)  # a run that never got as far as a journal
    assert [left.number for left in leftovers(tmp_path)] == [2, 1]
    settle_run(tmp_path, 2)
    settle_run(tmp_path, 2)
    assert [left.number for left in leftovers(tmp_path)] == [1]


def test_a_damaged_journal_is_reported(tmp_path):
    """The message has its name."""
    number, path = new_run(tmp_path)
    (path / JOURNAL).write_bytes(b"not a database at all, but long enough to be taken for one" * 20)
    with pytest.raises(BadDataError, match=rf"runs/{number}/journal.db"):
        leftovers(tmp_path)


LAMBDAS = {"lambda1": 0.3, "lambda2": 0.35, "alpha": 1.0, "action_cost_limit": 0.05}
DISSONANCE = Event(E.PROBE_INTENDED, 5.0, {"probe": "d", "node": "n3", "undo": {"clear": "d", "restore": "n3"}})
PASSED = [Event(E.PHASE_PASSED, float(i), {"phase": phase, "checks": {}}) for i, phase in enumerate(("I", "II", "III"))]
CHANGE = {"from": LAMBDAS, "to": {**LAMBDAS, "lambda2": 0.4375}, "direction": "both_up", "reason": ""}
TRIAL = Event(E.TRIAL_STARTED, 20.0, {"trial": 1, "key": "apply-1", "baseline": {}, "tokens": 9.0, **CHANGE})


def cleared(tmp_path, plant, *events):
    left_by(tmp_path, *events)
    (left,) = leftovers(tmp_path)
    return Cleanup(plant, 7, "new/after-1").undo_run(left.state)


def test_changes_are_undone(tmp_path):
    """A fault is ended and its node restored, each with its own key; a trial ends with the last good parameters."""
    plant = Mock(writer=None)
    plant.parameters.return_value = Parameters.of(CHANGE["to"])
    after = cleared(tmp_path, plant, *PASSED, DISSONANCE, TRIAL)
    assert plant.mock_calls == [
        call.clear("d", key="new/after-1/clear-d", epoch=7),
        call.restore("n3", key="new/after-1/restore-d", epoch=7),
        call.parameters(),
        call.apply(Parameters.of(LAMBDAS), key="new/after-1/parameters", epoch=7, trial=False),
    ]
    assert after.messages == ["fault d ended", "n3 restored", "parameters back to the last good value"]
    assert after.complete


@pytest.mark.parametrize("name", ["alpha", "lambda2"])
def test_a_value_that_was_set_after_the_crash_stays(tmp_path, name):
    """The rest of the trial is undone."""
    plant = Mock(writer=None)
    plant.parameters.return_value = Parameters.of(CHANGE["to"] | {name: 0.9})
    after = cleared(tmp_path, plant, *PASSED, TRIAL)
    assert plant.apply.call_args.args == (Parameters.of(LAMBDAS | {name: 0.9}),)
    assert f"{name} stays at 0.9, which IACE did not set" in after.messages


def test_parameters_that_cannot_be_read_are_not_overwritten(tmp_path):
    """The next run tries again."""
    plant = Mock(writer=None, parameters=Mock(side_effect=PlantUnavailableError("no answer")))
    assert not cleared(tmp_path, plant, *PASSED, TRIAL).complete
    assert not plant.apply.called


def test_a_step_that_has_just_broken_the_plant_is_taken_back_unread(tmp_path):
    """A plant that cannot report its parameters may still take a write."""
    plant = Mock(writer=None, parameters=Mock(side_effect=PlantUnavailableError("no answer")))
    recent = Event(TRIAL.kind, TRIAL.at_s, {**TRIAL.data, "sent_clock_s": time.time()})
    assert cleared(tmp_path, plant, *PASSED, recent).complete
    assert plant.apply.call_args.args == (Parameters.of(LAMBDAS),)


def test_steps_without_an_answer_are_repeated(tmp_path):
    """A refused step is not repeated."""
    refusing = Mock(clear=Mock(side_effect=PlantRefusedError("to clear", "there is no fault 'd'")))
    after = cleared(tmp_path / "a", refusing, DISSONANCE)
    assert after.messages[0] == "not needed or refused: fault d ended (there is no fault 'd')"
    assert after.complete
    silent = Mock(restore=Mock(side_effect=PlantUnavailableError("no answer")))
    after = cleared(tmp_path / "b", silent, DISSONANCE)
    assert after.messages == ["fault d ended", "failed: n3 restored (no answer)"]
    assert not after.complete


def test_old_closed_runs_are_deleted(tmp_path):
    """The latest run is kept, so that its number is not used again."""
    for _ in range(4):
        number, directory = new_run(tmp_path)
        (directory / JOURNAL).touch()
        os.utime(directory / JOURNAL, (number * 100.0, number * 100.0))
        if number != 2:
            settle_run(tmp_path, number)
    remove_old_runs(tmp_path, 250.0, 1e9)
    assert run_numbers(tmp_path) == [2, 3, 4]
    remove_old_runs(tmp_path, 1e9, 1e9)
    assert run_numbers(tmp_path) == [2, 4]


@pytest.mark.parametrize(
    ("bytes_max", "free", "remaining"), [(1e9, 10**9, 4), (2500, 10**9, 2), (1e9, 0, 2), (0, 0, 1)]
)
def test_the_oldest_runs_are_deleted_to_save_space(tmp_path, monkeypatch, bytes_max, free, remaining):
    """All runs together stay within their size limit and half of the free disk space."""
    for _ in range(4):
        number, directory = new_run(tmp_path)
        (directory / JOURNAL).write_bytes(bytes(1000))
        settle_run(tmp_path, number)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
    remove_old_runs(tmp_path, 0.0, bytes_max)
    assert run_numbers(tmp_path) == [1, 2, 3, 4][-remaining:]
