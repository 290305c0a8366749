"""The life of a proposal: decided, applied by a trial or a reload, and verified, rolled back or expired."""

import dataclasses
import re

import pytest
from governor_stage import governing as governed

from metrics.haru.plant_model import Environment
from metrics.parameters import Parameters
from state import action as cmd, governor_inputs as inputs
from state.healing.declarations import Role
from state.journal import records as proposal_record
from state.journal.journal import Journal, recover, restored
from state.journal.records import FORECAST, GRAY_BOX, ProposalStatus
from state.journal.replay import apply
from state.machine.event import Event, EventKind as E, Phase
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy

IN_FORCE = Parameters().as_dict()
QUICK = IsolationPolicy(probation_ticks=5, backoff_base_s=10.0, ttl_s=60.0)
BY_HAND = ClusterPolicy(enabled=False, holdoff_s=0.0)
DETUNED = Environment(frequency_spread=0.15**2 + 0.0023, typical_spread=0.15**2 + 0.0023)
OUTDATED = "it is based on parameters that have changed since: lambda1 is 0.4, was 0.3"
DRIFTED = Environment(frequency_spread=0.15**2, typical_spread=0.15**2)


def governing(healing=BY_HAND):
    stage = governed(50, 7, policy=QUICK, healing=healing, daemon=True)
    stage.tick(70)
    return stage


def write(stage, name="p-1", *, parameters=None, previous=None, direction="both_up", **options):
    """A proposal of a trial, by default the next fixed step."""
    parameters = {"lambda1": 0.45, "lambda2": 0.525} if parameters is None else parameters
    options = {"parameters": parameters, "previous": previous or IN_FORCE, "direction": direction, **options}
    stage.submit(inputs.ProposalWritten(name, "00" * 32, **options))


def decide(stage, name="p-1", *, approve=True, actor="ada"):
    return stage.command(cmd.DecideProposal(name, approve), by=actor)


def status(stage, name="p-1"):
    return str(stage.state.proposals[name].status)


def decided_by(stage, name="p-1"):
    """Author and reason of its status, and who approved it."""
    record = stage.state.proposals[name]
    return record.by, record.reason, record.approved_by


MODELLED = {"parameters": {"lambda1": 0.42, "lambda2": 0.5}, "direction": GRAY_BOX}


def on_trial(stage=None, **proposal):
    """The next fixed step, or another change, was proposed, approved and applied."""
    stage = stage or governing()
    write(stage, **proposal)
    assert decide(stage).accepted
    stage.until(E.TRIAL_APPLIED)
    return stage


def modelled(gas=0.93):
    """An approved proposal of the model is on trial, in a persistently drifted environment."""
    stage = governing()
    stage.environment, stage.kpis["gas"] = DETUNED, gas
    stage.tick(30)
    return on_trial(stage, **MODELLED)


def test_an_approved_change_is_tried_and_verified():
    """The trial names its proposal, and a successful one verifies it."""
    stage = governing()
    stage.kpis["action_cost"] = 0.08
    stage.tick(20)
    write(stage)
    stage.tick(5)
    assert (status(stage), stage.state.trial) == ("proposed", None)
    assert decide(stage).text == "proposal p-1 is approved; its trial begins as soon as the guards allow it"
    stage.until(E.TRIAL_STARTED)
    started = stage.of(E.TRIAL_STARTED)[0].data
    assert (started["proposal"], started["direction"]) == ("p-1", "both_up")
    assert started["reason"] == "proposal p-1, approved by ada"
    assert started["to"] == {**IN_FORCE, "lambda1": 0.45, "lambda2": 0.525}
    assert (status(stage), stage.state.proposals["p-1"].trial) == ("applied", 1)
    assert decided_by(stage) == ("trial", "its values are on trial", "ada")
    stage.kpis["action_cost"] = 0.02
    stage.until(E.TRIAL_KEPT)
    assert status(stage) == "verified"
    actor, reason, approved_by = decided_by(stage)
    assert (actor, approved_by) == ("trial", "ada")
    assert re.fullmatch(
        r"healed; violation 0\.0300 to 0\.0000 \(noise alone up to 0\.\d{4}\); objective 0\.0825 to 0\.0225", reason
    )
    assert stage.plant.parameters == Parameters(lambda1=0.45, lambda2=0.525)


def test_an_interrupted_trial_verifies_nothing():
    """Its values are kept because a rollback would be worse, so the proposal ends as kept."""
    stage = modelled()
    stage.make_bad("n0", gravity=4.0)
    stage.until(E.TRIAL_KEPT)
    assert stage.plant.parameters == Parameters(lambda1=0.42, lambda2=0.5)
    assert stage.of(E.TRIAL_KEPT)[0].data["interrupted"]
    assert (status(stage), stage.state.failed_trials) == ("kept", 0)
    decision = decided_by(stage)
    assert (decision[0], decision[2]) == ("trial", "ada")
    assert decision[1].startswith("a gravity well is to be isolated")
    stage.restart()
    stage.tick(200)
    assert (status(stage), decided_by(stage)) == ("kept", decision)


def test_measurements_overrule_the_model_of_a_proposal():
    """In an unchanged environment GAS has become worse, so the trial is rolled back although the model prefers it."""
    stage = modelled()
    stage.kpis["gas"] = 0.91
    stage.until(E.TRIAL_ROLLED_BACK)
    assert (status(stage), stage.state.failed_trials) == ("rolled_back", 1)
    reason = decided_by(stage)[1]
    assert reason.startswith("the trial made things worse; ")
    assert "violation 0.0200 to 0.0400 (noise alone up to 0." in reason


def test_a_trial_that_only_raises_the_cost_verifies_nothing():
    """The earlier values were measured to hold the limits at a lower cost."""
    stage = modelled(gas=0.97)
    stage.kpis["action_cost"] = 0.045
    stage.until(E.TRIAL_ROLLED_BACK)
    assert stage.of(E.ROLLBACK_INTENDED)[0].data["comparison"]["effect"] == "worse"
    assert status(stage) == "rolled_back"


def test_a_proposal_whose_values_were_replaced_is_not_verified():
    """The KPIs recover, but because of other values."""
    stage = on_trial()
    stage.tick(12)
    stage.plant.parameters = Parameters(lambda1=0.9, lambda2=0.9)
    stage.until(E.TRIAL_KEPT)
    assert status(stage) == "rolled_back"
    assert decided_by(stage)[1].startswith("other parameters were set during the trial")


def test_a_failed_rollback_ends_the_proposal():
    """Its values are still set at the plant, and the reason says why."""
    stage = on_trial()
    stage.kpis["action_cost"] = 0.12
    stage.until(E.ROLLBACK_INTENDED)
    assert (status(stage), decided_by(stage)[1].partition(":")[0]) == ("applied", "it was stopped early")
    stage.plant.parameters = Parameters(lambda1=0.45, lambda2=0.525)
    stage.plant.obeys = False
    stage.until(E.ROLLBACK_FAILED)
    assert status(stage) == "rollback_failed"
    assert decided_by(stage) == ("trial", "its rollback failed: the last good value was not seen within 10 s", "ada")


def test_a_trial_that_does_not_help_rolls_its_proposal_back():
    """The previous values are restored."""
    stage = on_trial()
    stage.kpis["action_cost"] = 0.08
    stage.until(E.TRIAL_ROLLED_BACK)
    reason = "the trial made things worse; violation 0.0000 to 0.0300 (noise alone up to 0.0020)"
    assert decided_by(stage) == ("trial", f"{reason}; objective 0.0225 to 0.0825", "ada")
    assert status(stage) == "rolled_back"
    assert stage.plant.parameters == Parameters()
    stage.tick(50)
    assert len(stage.of(E.TRIAL_STARTED)) == 1


@pytest.mark.parametrize("cause", ["the configuration was reloaded", "the plant was lost"])
def test_the_reason_of_a_rollback_names_its_cause(cause):
    """A reload and a lost plant also roll a trial back, and the reason distinguishes them from a restart."""
    stage = on_trial()
    if cause == "the plant was lost":
        stage.submit(inputs.Restarted(9, stage.capabilities, stage.now_s, {}, cause))
    else:
        stage.submit(inputs.ConfigReloaded("00", ("log.level",), "ada", stage.now_s))
    intended = next(event for event in reversed(stage.events) if event.kind is E.ROLLBACK_INTENDED)
    assert intended.data["reason"] == f"{cause} during the trial"


def test_a_restart_rolls_its_trial_back_and_forgets_no_proposal():
    """The journal has the status of each proposal, and the last good values are restored."""
    stage = governing()
    write(stage)
    write(stage, "p-2")
    decide(stage)
    stage.until(E.TRIAL_APPLIED)
    stage.restart()
    assert (status(stage), status(stage, "p-2")) == ("applied", "proposed")
    stage.until(E.TRIAL_ROLLED_BACK)
    assert (status(stage), status(stage, "p-2")) == ("rolled_back", "proposed")
    assert decided_by(stage)[0] == "trial"
    assert decided_by(stage)[1].startswith("the controller was restarted during the trial")
    decide(stage, "p-2")
    stage.restart()
    stage.until(E.TRIAL_STARTED, 200)
    assert status(stage, "p-2") == "applied"


def test_a_snapshot_holds_the_proposals_in_their_order(tmp_path):
    """A snapshot gives the same bytes as the events."""
    stage = governing()
    for name in ("p-9", "p-1", "p-5"):
        write(stage, name, settings={"isolation.quorum": 4}, parameters=None, expires_s=9000.0)
    decide(stage, "p-5", approve=False)
    stage.submit(inputs.SnapshotDue())
    file = Journal(tmp_path / "journal.db")
    file.append(stage.events, epoch=1, wall_time="2030-01-01T00:00:00Z")
    recovered = recover(file, daemon=True).state
    file.close()
    assert recovered.snapshot() == stage.governor.snapshot()
    assert list(recovered.proposals) == ["p-9", "p-1", "p-5"]
    assert recovered.proposals["p-5"].status is ProposalStatus.REJECTED


def test_an_approved_change_waits_while_a_guard_forbids_it():
    """The refusal of the trial names the proposal."""
    stage = governing(ClusterPolicy(enabled=False, holdoff_s=60.0))
    stage.make_bad("n3")
    stage.until(E.ISOLATION_VERIFIED)
    write(stage)
    decide(stage)
    stage.tick(30)
    assert status(stage) == "approved"
    held = [(refusal.guard, refusal.subject) for refusal in stage.refusals if refusal.rule == "heal"]
    assert set(held) == {("holdoff", "p-1")}
    stage.until(E.TRIAL_STARTED)
    assert status(stage) == "applied"


def test_exhausted_healing_does_not_delay_approved_trials():
    """An approved trial starts during the back-off of healing."""
    stage = governing()
    stage.state.exhausted_until_s = stage.shadow.exhausted_until_s = 1e6
    stage.kpis["action_cost"] = 0.08
    stage.tick(20)
    on_trial(stage)
    stage.kpis["action_cost"] = 0.02
    stage.until(E.TRIAL_KEPT)
    assert stage.state.exhausted_until_s == 0.0  # the cost has recovered, so automatic trials may continue


@pytest.mark.parametrize("approve", [True, False])
def test_an_expired_proposal_cannot_be_decided(approve):
    """Approved proposals whose trial has not started expire, too."""
    stage = governing()
    write(stage, expires_s=stage.now_s + 20.0)
    stage.plant_safe_mode = True  # which holds trials back
    if approve:
        decide(stage)
    stage.tick(20)
    expired = {"id": "p-1", "status": "expired", "by": "expiry", "reason": "its time limit has passed"}
    assert stage.of(E.PROPOSAL_DECIDED)[-1].data == expired
    answer = decide(stage, approve=False)
    assert not answer.accepted
    assert answer.text == "proposal p-1 cannot be decided: it is expired"


def test_a_proposal_expires_when_its_parameters_have_changed():
    """The reason names the changed parameters, and it cannot be approved any more, even if it needs no trial."""
    stage = governing()
    stage.submit(inputs.ProposalWritten("p-keep", "00" * 32, previous=IN_FORCE))
    write(stage)
    write(stage, "p-2", previous={**IN_FORCE, "alpha": 0.5})  # the plant adjusts α itself
    stage.tick()
    assert {record.status for record in stage.state.proposals.values()} == {ProposalStatus.PROPOSED}
    stage.plant.parameters = Parameters(lambda1=0.4)
    stage.tick()
    assert {record.status for record in stage.state.proposals.values()} == {ProposalStatus.EXPIRED}
    assert decided_by(stage)[:2] == decided_by(stage, "p-keep")[:2] == ("policy", OUTDATED)
    write(stage, "p-3")
    answer = decide(stage, "p-3")
    assert (answer.accepted, answer.text) == (False, f"proposal p-3 cannot be approved: {OUTDATED}")


def test_a_change_for_another_environment_is_refused_or_waits():
    """While the model expects no benefit, it cannot be approved, and its trial does not start."""
    stage = governing()
    stage.environment = DRIFTED
    stage.tick()
    write(stage, **MODELLED)
    decide(stage)
    stage.environment = dataclasses.replace(DRIFTED, price=8.0)  # coupling has become dear meanwhile
    stage.tick(30)
    assert status(stage) == "approved"
    assert {refusal.guard for refusal in stage.refusals if refusal.rule == "heal"} >= {"environment_moved"}
    write(stage, "p-2", **MODELLED)
    answer = decide(stage, "p-2")
    assert not answer.accepted
    assert answer.text.startswith("proposal p-2 cannot be approved: the environment has changed: the model now expects")
    stage.environment = DRIFTED
    stage.until(E.TRIAL_STARTED)
    assert stage.of(E.TRIAL_STARTED)[0].data["proposal"] == "p-1"


def test_settings_are_applied_by_a_reload():
    """The answer to an approval says how each kind of proposal is applied."""
    stage = governing()
    for name in ("p-1", "p-2", "p-4"):
        stage.submit(inputs.ProposalWritten(name, "00" * 32, 500.0, settings={"isolation.quorum": 4}))
    assert decide(stage, "p-4", approve=False).text == "proposal p-4 is rejected"
    stage.submit(inputs.ProposalWritten("p-3", "00" * 32, 500.0))
    assert decide(stage).text == "proposal p-1 is approved; the next reload with its settings applies it"
    assert decide(stage, "p-3").text == "proposal p-3 is approved; carry it out manually"
    assert decide(stage, "p-3").text == "proposal p-3 cannot be decided: it is approved"
    stage.submit(inputs.SettingsBrought("p-1", "ann"))
    stage.submit(inputs.SettingsBrought("p-2", "ann"))
    assert (status(stage), status(stage, "p-2")) == ("applied", "proposed")
    assert stage.of(E.PROPOSAL_DECIDED)[-1].data["by"] == "ann"
    stage.tick(590)
    assert [status(stage, name) for name in ("p-1", "p-2", "p-3")] == ["applied", "expired", "expired"]
    assert "cannot see whether" in decided_by(stage, "p-3")[1]


def test_approved_settings_that_are_never_loaded_expire():
    """No approved proposal waits for ever."""
    stage = governing()
    stage.submit(inputs.ProposalWritten("p-1", "00" * 32, stage.now_s + 5.0, settings={"isolation.quorum": 4}))
    decide(stage)
    stage.tick(5)
    assert status(stage) == "expired"


def test_a_trial_ahead_of_a_forecast_is_verified_by_its_limits():
    """The status and the measurements outlast a restart."""
    stage = on_trial(direction=FORECAST)
    before = stage.kpis["gas"]
    stage.kpis["gas"] = 0.99
    stage.until(E.TRIAL_KEPT)
    stage.restart()
    record = restored(stage.state.as_plain(), daemon=True).proposals["p-1"]
    assert record.status == "verified"
    assert (record.kpis_before["gas"], record.kpis_after["gas"]) == pytest.approx((before, 0.99))


def test_a_proposal_that_an_earlier_release_left_applied_ends():
    """Its snapshot has no open trial that could end it."""
    stage = on_trial(direction=FORECAST)
    stage.until(E.TRIAL_KEPT)
    for state in (stage.state, stage.shadow):
        state.proposals["p-1"].status = ProposalStatus.APPLIED
    stage.tick()
    assert status(stage) == "kept"


def loaded(stage, name="p-1"):
    """An approved change of settings was loaded by a reload."""
    stage.submit(inputs.ProposalWritten(name, "00" * 32, settings={"isolation.quorum": 4}))
    decide(stage, name)
    stage.submit(inputs.SettingsBrought(name, "ann"))


def test_settings_that_last_are_verified():
    """They are verified after 600 s without SAFE_MODE or a pause, also across a restart."""
    stage = governing()
    loaded(stage)
    assert decided_by(stage) == ("ann", "its settings were loaded", "ada")
    stage.tick(300)
    stage.restart()
    stage.tick(299)
    assert status(stage) == "applied"
    stage.tick()
    assert status(stage) == "verified"
    reason = "applied for 600 s without SAFE_MODE or a pause; its effect was not measured"
    assert decided_by(stage) == ("policy", reason, "ada")


def test_safe_mode_or_a_pause_restarts_the_wait_of_settings():
    """Time before and during them does not count."""
    stage = governing()
    loaded(stage)
    stage.tick(500)
    stage.submit(inputs.InvariantBroken("budgets_hold", "3 of 5 out"))
    stage.tick(200)
    assert (stage.phase, status(stage)) == (Phase.SAFE_MODE, "applied")
    assert stage.command(cmd.ClearSafeMode()).accepted
    stage.tick(500)
    assert stage.command(cmd.Pause(150.0)).accepted
    stage.tick(200)
    assert (stage.phase, status(stage)) == (Phase.GOVERNING, "applied")
    stage.tick(600)
    assert status(stage) == "verified"


def test_reverted_settings_are_rolled_back():
    """A reload or restart without them ends an applied proposal, and an approved one still waits."""
    stage = governing()
    loaded(stage)
    stage.submit(inputs.ProposalWritten("p-2", "00" * 32, settings={"isolation.quorum": 5}))
    decide(stage, "p-2")
    for name, proposed in (("p-1", 4), ("p-2", 5)):
        stage.submit(inputs.SettingsBrought(name, "bob", f"isolation.quorum is 3 and not {proposed}"))
    assert (status(stage), status(stage, "p-2")) == ("rolled_back", "approved")
    assert decided_by(stage) == ("bob", "isolation.quorum is 3 and not 4", "ada")
    stage.submit(inputs.SettingsBrought("p-1", "bob"))
    stage.tick(700)
    assert status(stage) == "rolled_back"


def test_events_and_snapshots_of_earlier_versions_are_understood():
    """A proposal without hash, a trial that ends without a reason, and a record without the later fields."""
    stage = on_trial()
    state = stage.replayed()
    apply(state, Event(E.PROPOSAL_WRITTEN, stage.now_s, {"id": "p-old"}))
    data = {"trial": 1, "key": "rollback-9", "to": IN_FORCE, "fault": "nobody"}
    apply(state, Event(E.ROLLBACK_INTENDED, stage.now_s, data))
    apply(state, Event(E.TRIAL_ROLLED_BACK, stage.now_s, {"trial": 1}))
    assert (state.proposals["p-1"].status, state.proposals["p-1"].reason) == (ProposalStatus.ROLLED_BACK, "")
    plain = state.as_plain()
    for record in plain["proposals"]:
        for name in ("approved_by", "sha256", "since_s"):
            del record[name]
    assert restored(plain, daemon=True).proposals["p-1"].status is ProposalStatus.ROLLED_BACK


def test_the_oldest_closed_proposals_are_deleted(monkeypatch):
    """Open proposals are kept."""
    monkeypatch.setattr(proposal_record, "RECORDS_KEPT", 10)
    stage = governing()
    write(stage, "open")
    for number in range(30):
        write(stage, f"p-{number}")
        decide(stage, f"p-{number}", approve=False)
    assert list(stage.state.proposals) == ["open", *(f"p-{number}" for number in range(21, 30))]


@pytest.mark.parametrize(("role", "expected"), [(Role.SLOW, "proposed"), (Role.SEARCHED, "expired")])
def test_only_a_slow_parameter_may_change_under_a_proposal(role, expected):
    """Its declaration decides that, and not its name."""
    declared = tuple(
        dataclasses.replace(parameter, role=role) if parameter.name == "alpha" else parameter
        for parameter in BY_HAND.parameters
    )
    stage = governing(dataclasses.replace(BY_HAND, parameters=declared))
    write(stage, previous=IN_FORCE | {"alpha": IN_FORCE["alpha"] + 0.5})
    stage.tick(2)
    assert status(stage) == expected
