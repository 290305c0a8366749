"""Whatever becomes of the commands, the program ends with a proven value or with the owner's own text."""

import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st
from scripted_program import CONTENT, MEGABYTE, GovernedScripts

from state.action import Pause, TryParameters
from state.healing.runner import PARTLY_REPLACED
from state.journal.records import RollbackFault
from state.machine.event import EventKind as E

OUTCOMES = st.lists(st.sampled_from(("", "", "slow", "late", "failed", "failed late", "orphaned")), max_size=8)
HAZARDS = st.dictionaries(
    st.integers(75, 300),
    st.sampled_from(("crash", "removed", "renamed", "submitted", "submitted", "edited")),
    max_size=4,
)


def kept_values(trial):
    values = {name: trial.proposed[name] for name in trial.changed_names()}
    return dict(
        ("workers", value) if name == "workers" else ("cache", value // MEGABYTE) for name, value in values.items()
    )


def let_happen(stage, hazard):
    if hazard == "removed":
        stage.tables.pop("workers", None)
    elif hazard == "renamed" and "cache" in stage.tables:
        stage.tables["memory"] = stage.tables.pop("cache")
    elif hazard == "submitted":
        values = {"workers": 30.0, "cache": "1536m", "memory": "512m"}
        stage.command(TryParameters({name: values[name] for name in stage.tables}))
    elif hazard == "edited":
        stage.program.file.write_bytes(CONTENT.format("3g").encode())
        stage.program.reload()
    if hazard in ("crash", "removed", "renamed") or stage.has_crashed:
        stage.restart()


@pytest.mark.proof
@settings(max_examples=60, deadline=None, derandomize=True, report_multiple_bugs=False)
@given(OUTCOMES, HAZARDS, st.booleans())
def test_no_unproven_value_stays(outcomes, hazards, has_get):
    """That holds with late, failed and orphaned writes, crashes, edited settings and an edited file."""
    with tempfile.TemporaryDirectory() as directory, GovernedScripts(Path(directory), has_get=has_get) as stage:
        program = stage.program
        program.outcomes = list(outcomes)
        proven = dict(program.values)
        for second in range(1500):
            seen, trial = len(stage.events), stage.state.trial
            let_happen(stage, hazards.get(second))
            if hazards.get(second) == "edited":
                proven["cache"] = 3072
            if second == 310:
                stage.command(Pause(3600.0))
            stage.tick()
            for event in stage.events[seen:]:
                if event.kind is E.TRIAL_KEPT:
                    assert not event.data["replaced"]
                    proven = {**proven, **kept_values(trial)}
                elif event.data.get("reason") == PARTLY_REPLACED:
                    # A failed rollback may take effect in the next trial, and then looks like a reset.
                    assert {"edited", "failed late", "orphaned"} & {*hazards.values(), *outcomes}, f"{trial} is its own"
                elif event.kind in (E.TRIAL_ROLLED_BACK, E.ROLLBACK_COMPLETED):
                    assert program.values == proven, "a rollback is called verified"
            if second > 310 and not (stage.state.unverified_trials or program.due):
                break
            if second == 600:  # a pause also holds up the repetitions of a failed rollback
                stage.command(Pause(1.0))
        assert stage.of(E.TRIAL_STARTED) or "workers" not in stage.tables
        assert (stage.state.unverified_trials, program.values) == ([], proven)
        owners_text = "3g" if "edited" in hazards.values() else "1g"
        text = program.file.read_text().split()[5]
        assert program.file.read_bytes() == CONTENT.format(text).encode()
        program.reload()
        assert program.values == proven
        assert text == owners_text or proven["cache"] != int(owners_text[0]) * 1024


@pytest.fixture
def stage(tmp_path):
    with GovernedScripts(tmp_path) as stage:
        stage.tick(40)
        yield stage


def test_a_failed_step_that_takes_effect_after_its_rollback_is_taken_back_again(stage):
    """Until then the rollback is not verified, and nobody is paged."""
    stage.program.outcomes = ["failed late"]
    stage.command(TryParameters({"workers": 30.0}))
    stage.until(E.TRIAL_ROLLED_BACK)
    assert (stage.program.values["workers"], stage.program.due) == (10, [])
    assert not stage.of(E.ROLLBACK_FAILED)


def test_an_edit_of_another_parameter_ends_a_trial_without_its_values(stage):
    """The edit stays."""
    stage.command(TryParameters({"workers": 30.0}))
    stage.until(E.TRIAL_APPLIED)
    let_happen(stage, "edited")
    stage.until(E.TRIAL_ROLLED_BACK)
    assert stage.program.values == {"workers": 10, "cache": 3072}


def test_a_live_change_during_a_trial_takes_its_value_out_of_the_file(stage):
    """Otherwise that would return with the next restart. The program keeps what the person has set."""
    stage.command(TryParameters({"cache": "2g"}))
    stage.until(E.TRIAL_APPLIED)
    stage.program.values["cache"] = 700
    stage.until(E.TRIAL_ROLLED_BACK)
    assert (stage.program.values["cache"], stage.program.file.read_bytes()) == (700, CONTENT.format("1g").encode())


def test_a_rollback_fails_while_the_file_has_the_trials_value(stage):
    """That holds even if the program runs with the owner's."""
    stage.command(TryParameters({"cache": "2g"}))
    stage.until(E.TRIAL_APPLIED)
    stage.program.file.write_bytes(CONTENT.format("2048m").encode() * 2)
    stage.program.values["cache"] = 1024
    assert "in the lines 2, 4" in stage.until(E.ROLLBACK_FAILED).data["reason"]
    stage.program.file.write_bytes(CONTENT.format("2048m").encode())
    stage.until(E.ROLLBACK_COMPLETED)
    assert stage.program.file.read_bytes() == CONTENT.format("1g").encode()


def test_a_trial_whose_value_cannot_be_read_any_more_is_rolled_back_and_pages(stage):
    """The rollback is written all the same, and is not called verified."""
    stage.command(TryParameters({"workers": 30.0}))
    stage.until(E.TRIAL_APPLIED)
    stage.program.is_readable = False
    stage.until(E.ROLLBACK_FAILED, 60)
    assert stage.program.values["workers"] == 10


@pytest.mark.parametrize("outage", ["two series", "no answer"])
def test_a_fault_of_prometheus_blames_no_step(tmp_path, outage):
    """The trial is rolled back, and the next one heals."""
    with GovernedScripts(tmp_path, kind="program") as stage:
        while stage.program.values["workers"] <= 10:
            stage.tick()
        stage.program.outage = outage
        assert stage.until(E.ROLLBACK_INTENDED, 20).data["fault"] == RollbackFault.NEITHER
        stage.program.outage = ""
        assert stage.until(E.TRIAL_KEPT, 600).data["healed"]
        assert not stage.of(E.KPIS_VANISHED)


def test_a_pause_during_a_slow_command_is_followed_by_the_rollback(stage):
    """The rollback waits for the command, and nothing else does."""
    stage.program.outcomes = ["slow"]
    stage.command(TryParameters({"cache": "2g"}))
    assert stage.until(E.TRIAL_STARTED).data["to"]["cache"] == 2048 * MEGABYTE
    assert stage.command(Pause(600.0)).accepted
    stage.until(E.TRIAL_ROLLED_BACK, 40)
    assert (stage.program.outcomes, stage.program.file.read_bytes()) == ([], CONTENT.format("1g").encode())
