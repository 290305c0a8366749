"""Operators' commands: their effects, refusals, and pauses."""

import math

import pytest
from governor_stage import Stage, governing as governed

from state import action as cmd, governor_inputs as inputs
from state.action import ApplyParameters, ExemptionKind, IsolateNode, Reply, RestoreNode
from state.exit_codes import CheckStatus, ExitCode, Outcome
from state.governor_inputs import Answer
from state.journal.journal import restored
from state.journal.records import NodeStatus
from state.journal.replay import COMMANDS_KEPT
from state.machine.event import EventKind as E, Phase
from state.nodes.guards.guards import Guard
from state.nodes.isolation import IsolationPolicy
from state.qecs.declarations import ClusterPolicy

QUICK = IsolationPolicy(probation_ticks=5, backoff_base_s=10.0, backoff_jitter=0.0, ttl_s=60.0)
WEEK_S = 7 * 24 * 3600.0
NAN, INF = float("nan"), float("inf")
VETO, MAINTENANCE = ExemptionKind
BREACH = inputs.InvariantBroken("budgets_hold", "3 of 5 out")


def governing(*shape, policy=QUICK, **options):
    stage = governed(*(shape or (50, 7)), policy=policy, daemon=True, **options)
    stage.tick()
    return stage


def on_trial():
    """In HEALING, the change applied."""
    stage = governing(healing=ClusterPolicy(holdoff_s=0.0))
    stage.tick(60)
    stage.unhealthy, stage.kpis["action_cost"] = ("action_cost",), 0.08
    stage.until(E.TRIAL_APPLIED)
    return stage


def refused(answer, text, guard=None):
    assert (answer.accepted, answer.guard) == (False, guard)
    assert text in answer.text


# --- what is journaled, and repetitions


def test_every_command_is_journaled():
    """The journal has author, reason and answer of accepted and refused commands."""
    stage = governing()
    stage.command(cmd.Isolate("n3", 30.0), by="ada", reason="disk", key="k1")
    assert stage.of(E.COMMANDED)[0].data == {
        "asked": {"command": "isolate", "node": "n3", "for_s": 30.0},
        "by": "ada",
        "reason": "disk",
        "key": "k1",
        "accepted": True,
        "answer": "n3 will be isolated for 30 s, or until it is restored",
        "guard": None,
    }
    stage.command(cmd.Resume(), by="bob", reason="why not")
    assert stage.of(E.COMMAND_REFUSED)[0].data == {
        "asked": {"command": "resume"},
        "by": "bob",
        "reason": "why not",
        "key": None,
        "accepted": False,
        "answer": "the controller is not paused",
        "guard": None,
    }


def test_the_same_key_has_one_effect():
    """A repeated command gets the same answer without another effect, also after a restart; another one is refused."""
    stage = governing()
    first = stage.command(cmd.Isolate("n3"), key="k1")
    assert not first.repeated
    for _ in range(2):
        stage.tick(5)
        events = len(stage.events)
        again = stage.command(cmd.Isolate("n3"), key="k1")
        assert (again.accepted, again.text, again.repeated) == (True, first.text, True)
        refused(stage.command(cmd.Isolate("n9"), key="k1"), "key k1 was already used for another command")
        assert len(stage.events) == events
        stage.restart()
    assert stage.isolated() == ["n3"]


def test_a_refusal_keeps_its_guard():
    """The journal and the answer to a repeated key name the guard, even if it no longer forbids the command."""
    stage = governing()
    stage.command(cmd.Exempt("n3", VETO, 600.0))
    first = stage.command(cmd.Isolate("n3"), key="k1")
    refused(first, "guard operator_veto forbids it", Guard.VETO)
    assert stage.of(E.COMMAND_REFUSED)[0].data["guard"] == "operator_veto"
    stage.command(cmd.EndExemption("n3"))
    stage.restart()
    stage.tick()
    again = stage.command(cmd.Isolate("n3"), key="k1")
    assert (again.accepted, again.text, again.guard, again.repeated) == (False, first.text, "operator_veto", True)


def test_the_oldest_keys_are_forgotten():
    """The latest 256 keys are kept, so that the state does not grow."""
    stage = governing()
    for number in range(COMMANDS_KEPT + 2):
        stage.command(cmd.Resume(), key=f"k{number}")
    assert len(stage.state.commands) == 256
    assert not stage.command(cmd.Resume(), key="k0").repeated
    assert stage.command(cmd.Resume(), key="k9").repeated


@pytest.mark.parametrize(
    ("commands", "text"),
    [
        ([cmd.Pause(for_s) for for_s in (0.0, -1.0, WEEK_S + 1, NAN, INF)], "expected a pause of more than 0 and at"),
        ([cmd.Isolate("n3", for_s) for for_s in (0.0, -5.0, 9.9, WEEK_S + 1, NAN, INF)], "expected an isolation of"),
        (
            [
                cmd.Exempt("n3", VETO, for_s, in_s)
                for bad in (-1.0, 4e7, NAN, INF)
                for for_s, in_s in ((bad, 0.0), (60.0, bad), (0.0, 0.0))
            ],
            "expected an exemption of more than 0 s that ends within 366 days",
        ),
        ([cmd.Isolate("n99"), cmd.Exempt("n99", VETO, 60.0)], "there is no node n99"),
        ([cmd.Restore("n0")], "n0 is not isolated by IACE now"),
        ([cmd.EndExemption("n3")], "n3 is not exempted"),
        ([cmd.ClearSafeMode()], "the controller is in GOVERNING, not in SAFE_MODE"),
        ([cmd.DecideProposal("p-9", approve=True)], "cannot be decided: there is no proposal with that id"),
    ],
)
def test_impossible_commands_are_refused_and_journaled(commands, text):
    """Invalid durations, unknown nodes, and ending what has not begun change nothing."""
    stage = governing()
    for command in commands:
        refused(stage.command(command), text)
    assert [event.kind for event in stage.events[-len(commands) :]] == [E.COMMAND_REFUSED] * len(commands)
    assert (stage.actions, stage.phase) == ([], Phase.GOVERNING)


# --- pause and resume


def test_a_pause_begins_immediately_if_nothing_is_under_way():
    """No action starts any more, even with bad nodes; after the pause every node is confirmed again."""
    stage = governing()
    stage.make_bad("n0", gravity=4.0)
    stage.tick(2)
    answer = stage.command(cmd.Pause(600.0))
    assert answer.text == "paused for 10 min: no server is isolated or readmitted meanwhile"
    stage.unhealthy = ("action_cost",)
    stage.tick(100)
    assert (stage.phase, stage.actions) == (Phase.PAUSED, [])
    assert stage.guards() == {Guard.PAUSED}
    assert stage.command(cmd.Resume()).text == "the pause has ended"
    stage.tick(2)
    assert stage.actions == []
    stage.tick()
    assert stage.isolated() == ["n0"]


def test_a_pause_can_be_prolonged_and_shortened():
    """It is not interrupted until it expires, and nobody else can shorten it."""
    stage = governing()
    stage.command(cmd.Pause(30.0))
    stage.tick(20)
    assert stage.command(cmd.Pause(100.0)).accepted
    assert stage.phase is Phase.PAUSED
    stage.tick(50)
    assert stage.command(cmd.Pause(5.0), by="bob").text.endswith("for another 50 s, so nothing changes")
    assert stage.state.pause.by != "bob"
    stage.command(cmd.Pause(5.0))
    assert stage.until(E.RESUMED) == 5
    assert stage.of(E.RESUMED)[0].data == {"by": "expiry"}
    assert (stage.phase, stage.state.pause, len(stage.of(E.PAUSED))) == (Phase.GOVERNING, None, 1)


def test_clean_ticks_during_a_pause_do_not_count():
    """After a pause re-admission needs fresh evidence; renewals that fail during the pause are retried."""
    stage = governing().isolate()
    stage.command(cmd.Pause(600.0))
    stage.make_good("n0")
    stage.plant.replies = [Reply.REFUSED, Reply.UNKNOWN]
    stage.tick(60)
    assert (len(stage.of(E.RENEWAL_FAILED)), len(stage.of(E.RENEWAL_VERIFIED)) > 0) == (2, True)
    assert (stage.phase, stage.of(E.RESTORATION_INTENDED)) == (Phase.PAUSED, [])
    stage.command(cmd.Resume())
    assert stage.until(E.RESTORATION_INTENDED) == 5


def test_a_pause_waits_for_actions_in_flight():
    """No action starts after the command; the pause begins once every action has a reply."""
    stage = governing()
    stage.answering = False
    stage.make_bad("n0")
    stage.tick(3)
    answer = stage.command(cmd.Pause(600.0))
    assert answer.text == "no new action starts; paused for 10 min once everything under way has ended"
    assert stage.phase is Phase.ISOLATING
    refused(stage.command(cmd.Resume()), "the pause has not begun yet")
    stage.make_bad("n8")
    stage.tick(5)
    assert stage.isolated() == ["n0"]
    stage.submit(inputs.Replied("isolate-1", Reply.UNKNOWN, "lost", stage.now_s))
    stage.tick()
    assert (stage.phase, stage.state.status_of("n0")) == (Phase.PAUSED, NodeStatus.ISOLATED)


@pytest.mark.parametrize("obeys", [False, True])
def test_actions_in_flight_are_verified_during_a_pause(obeys):
    """A failed drain is tried again when the pause ends; another one may also be verified after it."""
    stage = governing()
    stage.plant.replies, stage.plant.obeys = [Reply.UNKNOWN], obeys
    stage.make_bad("n0")
    stage.tick(3)
    stage.command(cmd.Pause(600.0))
    if not obeys:
        stage.until(E.ACTION_ABANDONED)
    assert stage.phase is Phase.PAUSED
    assert stage.command(cmd.Resume()).text == "the pause has ended"
    stage.plant.obeys = True
    stage.tick(5)
    assert (stage.phase, stage.state.safe_mode) == (Phase.GOVERNING, None)
    assert stage.isolated() == (["n0"] if obeys else ["n0", "n0"])


@pytest.mark.parametrize("obeys", [False, True])
def test_a_pause_rolls_the_open_trial_back_first(obeys):
    """The pause begins once the last good values have been read back; a failure leads to SAFE_MODE after it."""
    stage = on_trial()
    stage.plant.obeys = obeys
    stage.command(cmd.Pause(600.0))
    assert stage.phase is Phase.HEALING
    assert isinstance(stage.actions[-1], ApplyParameters)
    assert stage.actions[-1].parameters.as_dict() == stage.of(E.TRIAL_STARTED)[0].data["from"]
    stage.until(E.TRIAL_ROLLED_BACK if obeys else E.ROLLBACK_FAILED)
    assert stage.phase is Phase.PAUSED
    stage.tick(100)
    assert len(stage.of(E.TRIAL_STARTED)) == 1
    stage.command(cmd.Resume())
    assert stage.phase is (Phase.GOVERNING if obeys else Phase.SAFE_MODE)


def test_a_daemon_continues_once_a_failed_rollback_has_happened_after_all():
    """SAFE_MODE lasts for as long as the cluster has other parameters than the last good ones."""
    stage = on_trial()
    stage.plant.obeys = False
    stage.command(cmd.Pause(1.0))
    last_good = stage.actions[-1].parameters
    stage.until(E.ROLLBACK_FAILED)
    stage.tick(100)
    assert stage.phase is Phase.SAFE_MODE
    stage.plant.parameters = last_good
    assert stage.until(E.SAFE_MODE_LEFT) == 1


def test_safe_mode_returns_after_a_pause():
    """It has the same cause and ends by the same rules; a breach during the pause replaces the cause."""
    stage = governing().storm()
    stage.command(cmd.Pause(600.0))
    assert stage.phase is Phase.PAUSED
    stage.make_good()
    stage.tick(200)
    assert stage.command(cmd.Resume()).text == "the pause has ended, but not SAFE_MODE"
    assert (stage.phase, stage.state.safe_mode) == (Phase.SAFE_MODE, "storm: 30 of 50 nodes look bad at once")
    assert stage.until(E.SAFE_MODE_LEFT) == 60
    stage.command(cmd.Pause(600.0))
    stage.submit(BREACH)
    assert stage.phase is Phase.PAUSED
    stage.command(cmd.Resume())
    assert (stage.phase, stage.state.safe_mode_cause) == (Phase.SAFE_MODE, E.INVARIANT_BREACHED)


@pytest.mark.parametrize("phase", [Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III])
def test_a_pause_returns_to_its_phase(phase):
    """The checks of that phase are repeated, and the changes of a probe are undone before the pause begins."""
    stage = Stage(daemon=True).reach(phase)
    stage.submit(inputs.ProbeIntended("dissonance", {}, "n4"))
    stage.command(cmd.Pause(30.0))
    stage.tick(5)
    assert stage.phase is phase
    stage.submit(inputs.ProbeEnded("dissonance"))
    stage.tick()
    assert stage.phase is Phase.PAUSED
    stage.until(E.RESUMED)
    assert stage.phase is phase


def test_a_paused_controller_stays_paused_over_a_restart():
    """The remaining time is kept, too."""
    stage = governing().isolate()
    stage.command(cmd.Pause(100.0))
    stage.tick(40)
    stage.restart()
    stage.make_bad("n8")
    assert stage.phase is Phase.PAUSED
    assert stage.until(E.RESUMED) == 60
    assert set(stage.isolated()) == {"n0"}


def test_phases_that_cannot_be_paused():
    """A pause is refused before the start, in Phase IV and its corrections, and after the end."""
    refused(Stage().command(cmd.Pause(60.0)), "the controller cannot be paused in IDLE")
    stage = governed(healing=ClusterPolicy(holdoff_s=0.0))
    stage.tick(60)
    stage.submit(inputs.WindowEnded())
    refused(stage.command(cmd.Pause(60.0)), "the controller cannot be paused in PHASE_IV")
    stage.submit(inputs.CorrectionsOpened())
    stage.unhealthy, stage.kpis["action_cost"] = ("action_cost",), 0.08
    stage.until(E.TRIAL_STARTED)
    refused(stage.command(cmd.Pause(60.0)), "the controller cannot be paused in PHASE_IV")
    stage.until(E.TRIAL_APPLIED)
    stage.submit(inputs.Ended(Outcome(ExitCode.INCONCLUSIVE, ("because",))))
    refused(stage.command(cmd.Pause(60.0)), "the controller cannot be paused in CRITICAL_DISSONANCE")


# --- SAFE_MODE


def test_safe_mode_is_cleared_by_a_command():
    """Then every node is confirmed again."""
    stage = governing()
    stage.submit(BREACH)
    stage.make_bad("n0")
    stage.tick(4)
    assert stage.phase is Phase.SAFE_MODE
    answer = stage.command(cmd.ClearSafeMode(), by="ada", reason="cable")
    assert answer.text == "SAFE_MODE has ended"
    assert stage.of(E.SAFE_MODE_LEFT)[0].data == {"reason": "cleared by ada: cable"}
    assert stage.state.safe_mode is None
    stage.tick(2)
    assert stage.actions == []
    stage.tick()
    assert stage.isolated() == ["n0"]


def test_safe_mode_is_not_cleared_while_its_cause_lasts():
    """Clearing is refused in a storm, and while the sensors are contradicted."""
    stage = governing().storm()
    refused(stage.command(cmd.ClearSafeMode()), "the cause of SAFE_MODE persists (storm)", Guard.STORM)
    stage.make_good()
    stage.disagreement = 0.05
    stage.tick()
    refused(stage.command(cmd.ClearSafeMode()), "the cause of SAFE_MODE persists (sensors_doubted)", Guard.SENSORS)
    stage.disagreement = 0.0
    stage.tick()
    assert stage.command(cmd.ClearSafeMode()).accepted


def test_safe_mode_with_something_under_way():
    """A rollback must be verified first; an action on a node is verified in ISOLATING."""
    stage = on_trial()
    stage.answering = False
    stage.submit(BREACH)
    stage.tick()
    refused(stage.command(cmd.ClearSafeMode()), "a trial is still being rolled back")
    stage = governing()
    stage.answering = False
    stage.make_bad("n0")
    stage.tick(3)
    stage.submit(BREACH)
    assert stage.command(cmd.ClearSafeMode()).text == "SAFE_MODE has ended"
    stage.submit(inputs.Replied("isolate-1", Reply.APPLIED, "", stage.now_s))
    stage.tick()
    assert stage.phase is Phase.GOVERNING


def test_the_phase_after_safe_mode():
    """A command repeats a failed phase without waiting for the retry; a run in Phase IV ends there."""
    stage = Stage(daemon=True).reach(Phase.PHASE_II)
    stage.end_phase(Phase.PHASE_II, CheckStatus.FAILED)
    assert stage.command(cmd.ClearSafeMode()).text == "SAFE_MODE has ended"
    stage = governed()
    stage.submit(inputs.WindowEnded())
    stage.submit(BREACH)
    refused(stage.command(cmd.ClearSafeMode()), "SAFE_MODE cannot return to PHASE_IV")


# --- isolation and restoration by hand


def test_a_manual_isolation_ends_by_its_time_limit():
    """A healthy node stays isolated for the requested time, is not renewed, and gets no offence."""
    stage = governing()
    stage.gravity[3] = NAN  # a node without evidence can be isolated, too
    stage.tick()
    assert stage.command(cmd.Isolate("n3", 30.0)).accepted
    assert stage.actions == [IsolateNode("isolate-1", "n3", 30.0)]
    assert stage.of(E.ISOLATION_INTENDED)[0].data["gravity"] == 0.0
    stage.make_good()
    stage.tick()
    assert (stage.state.nodes["n3"].by, stage.state.nodes["n3"].offences) == ("ada", 0)
    assert stage.until(E.ISOLATION_EXPIRED) == 29
    stage.until(E.NODE_READMITTED)
    assert (stage.state.nodes, len(stage.actions)) == ({}, 1)
    # Without a duration it lasts as long as one by the policy.
    assert stage.command(cmd.Isolate("n3")).text == "n3 will be isolated for 2 min 10 s, or until it is restored"
    refused(stage.command(cmd.Isolate("n3")), "it is out of service already", Guard.IN_FLIGHT)


def test_manual_isolations_never_make_a_node_flap():
    """After ten manual isolations it still returns by its time limit; earlier offences remain, also if one fails."""
    policy = IsolationPolicy(probation_ticks=5, backoff_base_s=10.0, flap_offences=2)
    stage = governing(policy=policy).isolate()
    stage.make_good("n0")
    stage.until(E.RESTORATION_VERIFIED)
    for _ in range(10):
        assert stage.command(cmd.Isolate("n0", 20.0)).accepted
        stage.until(E.ISOLATION_EXPIRED)
    assert (stage.of(E.NODE_FLAPPING), stage.state.nodes["n0"].offences) == ([], 1)
    stage.plant.replies = [Reply.REFUSED]
    stage.command(cmd.Isolate("n0", 20.0))
    stage.until(E.ACTION_ABANDONED)
    assert stage.state.nodes["n0"].offences == 1


def test_budgets_apply_to_operators():
    """The third isolation in a cluster of seven is refused with guard and figures."""
    stage = governing()
    for node in ("n8", "n9"):
        assert stage.command(cmd.Isolate(node, 600.0)).accepted
        stage.tick(2)
    answer = stage.command(cmd.Isolate("n10", 600.0))
    refused(answer, "guard budget_cluster forbids it: 0.429, limit 0.333 of 7 nodes", Guard.BUDGET_CLUSTER)
    assert (stage.isolated(), stage.refusals) == (["n8", "n9"], [])


@pytest.mark.parametrize(("kind", "guard"), [(VETO, Guard.VETO), (MAINTENANCE, Guard.MAINTENANCE)])
def test_exemptions_apply_to_operators(kind, guard):
    """An exempt node cannot be isolated before its exemption is ended."""
    stage = governing()
    stage.command(cmd.Exempt("n3", kind, 60.0), by="bob")
    refused(stage.command(cmd.Isolate("n3")), f"guard {guard} forbids it", guard)
    stage.command(cmd.EndExemption("n3"))
    assert stage.command(cmd.Isolate("n3")).accepted


def test_manual_isolation_needs_an_observation():
    """It is refused before the first observation, and after the plant was lost."""
    stage = governed()
    refused(stage.command(cmd.Isolate("n3")), "there is no node n3")
    stage.tick()
    stage.submit(inputs.PlantLost("silence"))
    refused(stage.command(cmd.Isolate("n3")), "guard stale_evidence forbids it", Guard.STALE)


def test_the_controllers_state_may_forbid_manual_actions():
    """They are refused before GOVERNING, in SAFE_MODE, during a trial, and during a pause, with what to do."""
    stage = Stage(50, 7, policy=QUICK, daemon=True).reach(Phase.PHASE_II)
    stage.tick()
    text = "IACE is still starting, and changes nothing yet; try again in a few seconds"
    assert stage.command(cmd.Isolate("n3")) == Answer(accepted=False, text=text, guard=Guard.STATE)
    stage = governing().isolate()
    stage.submit(BREACH)
    way_out = "remove the cause and clear SAFE_MODE, or wait if it ends automatically"
    text = f"guard state forbids it: the controller is in SAFE_MODE (invariant budgets_hold does not hold); {way_out}"
    for command in (cmd.Isolate("n3"), cmd.Restore("n0")):
        assert stage.command(command) == Answer(accepted=False, text=text, guard=Guard.STATE)
    refused(on_trial().command(cmd.Isolate("n3")), "guard trial_open forbids it", Guard.TRIAL_OPEN)
    stage = governing().isolate()
    stage.command(cmd.Pause(60.0))
    for command in (cmd.Isolate("n3"), cmd.Restore("n0")):
        refused(stage.command(command), "guard paused forbids it", Guard.PAUSED)


def test_a_manual_restoration_does_not_wait_for_the_back_off():
    """A node isolated by the policy returns immediately, on probation."""
    stage = governing().isolate()
    stage.make_good("n0")
    stage.tick()
    assert stage.command(cmd.Restore("n0")).text == "n0 will return to service, on probation"
    assert stage.actions[-1] == RestoreNode("restore-2", "n0")
    stage.tick()
    assert stage.state.status_of("n0") is NodeStatus.PROBATION


def test_a_manually_restored_node_is_exempt():
    """A node that still looks bad is exempt for a stated time; its next isolation counts as the first."""
    stage = governing().isolate()
    answer = stage.command(cmd.Restore("n0"), by="ada", reason="is needed")
    assert answer.text == (
        "n0 will return to service, on probation; it looks bad (its gravity is 2.00, not below 0.75), "
        "but IACE will not isolate it for 10 min. To allow it sooner: iace exempt n0 --end"
    )
    exemption = stage.state.exemptions["n0"]
    assert (exemption.kind, exemption.owner, exemption.reason) == (VETO, "ada", "is needed")
    stage.tick(2)
    refused(stage.command(cmd.Isolate("n0")), "end the exemption first (iace exempt n0 --end)", Guard.VETO)
    stage.until(E.ISOLATION_INTENDED, 700)
    assert stage.now_s == exemption.until_s == exemption.from_s + 600.0
    assert [event.data["offence"] for event in stage.of(E.ISOLATION_INTENDED)] == [1, 1]


@pytest.mark.parametrize(
    ("in_s", "text"),
    [
        (0.0, "and the veto of bob keeps it in service for 1 min"),
        (30.0, "may be isolated again before the veto of bob begins"),
    ],
)
def test_a_manual_restoration_keeps_an_existing_exemption(in_s, text):
    """The answer says when the existing exemption applies."""
    stage = governing().isolate()
    stage.command(cmd.Exempt("n0", VETO, 60.0, in_s), by="bob")
    before = stage.state.exemptions["n0"]
    answer = stage.command(cmd.Restore("n0"), by="ada")
    assert (answer.accepted, text in answer.text, stage.state.exemptions["n0"]) == (True, True, before)


# --- what a person overrules


def in_doubt(stage):
    stage.disagreement = 0.05
    stage.until(E.SENSORS_DOUBTED)
    return stage


@pytest.mark.parametrize(("doubt", "guard"), [(Stage.storm, "storm"), (in_doubt, "sensors_doubted")])
def test_an_operator_overrules_doubted_evidence(doubt, guard):
    """In such a SAFE_MODE nodes can be changed manually; it continues, and the answer names the guard."""
    stage = doubt(governing().isolate())
    answer = stage.command(cmd.Isolate("n40", 300.0), by="ada", key="k1")
    assert answer.text == f"n40 will be isolated for 5 min, or until it is restored; overruled: {guard}"
    assert stage.of(E.COMMANDED)[-1].data["overruled"] == [guard]
    stage.tick()
    assert stage.command(cmd.Isolate("n40", 300.0), by="ada", key="k1").text == answer.text
    assert stage.state.status_of("n40") is NodeStatus.ISOLATED
    assert stage.command(cmd.Restore("n0")).text.endswith(f"; overruled: {guard}")
    stage.tick()
    assert stage.state.status_of("n0") is NodeStatus.PROBATION
    assert (stage.phase, stage.state.intents) == (Phase.SAFE_MODE, {})
    assert [event.data["node"] for event in stage.of(E.ISOLATION_INTENDED)] == ["n0", "n40"]
    # The cause still counts as overruled when the evidence is clear again.
    stage.make_good()
    stage.disagreement = 0.0
    stage.tick(5)
    assert stage.command(cmd.Isolate("n3", 30.0)).text.endswith(f"; overruled: {guard}")
    assert stage.until(E.SAFE_MODE_LEFT) < 60


@pytest.mark.parametrize("name", ["policy", "expiry", "trial"])
def test_an_operators_name_may_equal_an_actor(name):
    """An operator called `policy` has the rights of operators."""
    stage = in_doubt(governing().isolate())
    assert stage.command(cmd.Isolate("n40", 300.0), by=name).accepted
    assert stage.command(cmd.Restore("n0"), by=name).accepted
    stage.tick()
    record = stage.state.nodes["n40"]
    assert (record.by, record.offences) == (f"operator {name}", 0)
    stage.disagreement = 0.0
    assert stage.until(E.ISOLATION_EXPIRED) > 290


def test_impossible_manual_restorations_are_refused():
    """The node is not isolated yet, has an action in flight, or is missing, which the plant would refuse."""
    stage = governing(6, 1)
    stage.make_bad("n5")
    stage.tick(3)
    refused(stage.command(cmd.Restore("n5")), "an action on n5 is in flight; try again in a moment", Guard.IN_FLIGHT)
    stage.tick()
    stage.resize(5)
    stage.tick()
    refused(stage.command(cmd.Restore("n5")), "there is no node n5")
    stage.resize(6)
    stage.tick()
    stage.answering = False
    stage.command(cmd.Restore("n5"))
    refused(stage.command(cmd.Restore("n5")), "an action on n5 is in flight; try again in a moment", Guard.IN_FLIGHT)


# --- exemptions and proposals


def test_an_exemption_has_an_owner_and_ends_by_time():
    """The journal has begin, end, owner and reason; the node can be isolated before it begins."""
    stage = governing()
    answer = stage.command(cmd.Exempt("n3", MAINTENANCE, 60.0, 10.0), by="bob", reason="new disk")
    assert answer.text == "n3 is exempt from isolation in 10 s for 1 min (maintenance)"
    assert stage.of(E.NODE_EXEMPTED)[0].data == {
        "node": "n3",
        "kind": "maintenance",
        "owner": "bob",
        "reason": "new disk",
        "from_s": 11.0,
        "until_s": 71.0,
    }
    stage.make_bad("n3")
    stage.tick(3)
    assert stage.isolated() == ["n3"]
    assert stage.until(E.EXEMPTION_ENDED) == 67
    assert stage.of(E.EXEMPTION_ENDED)[0].data == {"node": "n3", "by": "expiry"}
    assert stage.state.exemptions == {}


def test_an_exemption_cannot_replace_another_one():
    """The owner can prolong an exemption without a gap; others must end it first, and then the node is isolated."""
    stage = governing()
    stage.command(cmd.Exempt("n3", VETO, 6000.0), by="ada")
    later = cmd.Exempt("n3", MAINTENANCE, 3600.0, 9000.0)
    refused(stage.command(later, by="bob"), "n3 has an exemption already: the veto of ada ends in 1 h 40 min")
    refused(stage.command(later, by="ada"), "n3 has an exemption already")
    assert stage.command(cmd.Exempt("n3", VETO, 9000.0), by="ada").accepted
    stage.make_bad("n3")
    stage.tick(10)
    assert stage.isolated() == []
    assert stage.command(cmd.EndExemption("n3"), by="bob").text == "n3 may be isolated again"
    assert stage.of(E.EXEMPTION_ENDED)[0].data == {"node": "n3", "by": "bob"}
    stage.tick()
    assert stage.isolated() == ["n3"]


@pytest.mark.parametrize(("first", "second"), [((7200.0, 0.0), (3600.0, 9000.0)), ((3600.0, 9000.0), (600.0, 0.0))])
def test_an_exemption_leaves_no_gap(first, second):
    """An exemption for tomorrow neither replaces today's, nor the other way round."""
    stage = governing()
    stage.command(cmd.Exempt("n3", VETO, *first))
    refused(stage.command(cmd.Exempt("n3", VETO, *second)), "n3 has an exemption already")
    assert stage.state.exemptions["n3"].from_s == stage.now_s + first[1]


# --- time limits by the wall clock

NOON = 1_769_860_800.0
HALF_AN_HOUR = 1800.0


@pytest.fixture
def at_noon():
    """A governing daemon at noon."""
    stage = governing(policy=IsolationPolicy())
    stage.clock_s = NOON
    return stage


@pytest.mark.parametrize("tick_s", [1.0, HALF_AN_HOUR], ids=["slow-plant", "fast-plant"])
def test_a_pause_lasts_as_long_as_requested(at_noon, tick_s):
    """It ends by the wall clock, with a fast plant as with a slow one; snapshots without that end can be read."""
    assert at_noon.command(cmd.Pause(HALF_AN_HOUR)).text.startswith("paused for 30 min")
    plain = at_noon.state.as_plain()
    assert restored(plain, daemon=True).pause.left_s(0.0, NOON) == HALF_AN_HOUR
    del plain["pause"]["until_clock_s"]
    older = restored(plain, daemon=True)
    assert older.pause.left_s(at_noon.now_s, NOON) == HALF_AN_HOUR
    assert "until_clock_s" not in older.as_plain()["pause"]
    at_noon.clock_s, at_noon.tick_s = NOON + HALF_AN_HOUR - 1, tick_s
    at_noon.tick(3)
    assert at_noon.phase is Phase.PAUSED
    at_noon.clock_s += 2
    at_noon.tick()
    assert at_noon.phase is Phase.GOVERNING


def test_an_exemption_begins_and_ends_by_the_wall_clock(at_noon):
    """The number of plant seconds in between does not matter."""
    at_noon.command(cmd.Exempt("n3", VETO, HALF_AN_HOUR, HALF_AN_HOUR))
    record = at_noon.state.exemptions["n3"]
    for minute, exempt in ((0, False), (29, False), (30, True), (59, True)):
        at_noon.clock_s = NOON + 60 * minute
        at_noon.tick()
        assert (record.holds(at_noon.now_s, at_noon.clock_s), "n3" in at_noon.state.exemptions) == (exempt, True)
    at_noon.clock_s = NOON + 2 * HALF_AN_HOUR
    at_noon.tick()
    assert at_noon.state.exemptions == {}


@pytest.mark.parametrize("tick_s", [1.0, 20.0], ids=["slow-plant", "fast-plant"])
def test_a_manual_isolation_lasts_as_long_as_requested(at_noon, tick_s):
    """An isolation that the plant would end too early is renewed."""
    at_noon.command(cmd.Isolate("n3", HALF_AN_HOUR))
    at_noon.until(E.ISOLATION_VERIFIED)
    at_noon.tick_s = tick_s
    for second in range(0, 30 * 60 - 1, 10):
        at_noon.clock_s = NOON + second
        at_noon.tick()
        assert "n3" in at_noon.plant.out, second
    at_noon.clock_s = NOON + HALF_AN_HOUR + 11
    at_noon.tick(4)
    assert "n3" not in at_noon.plant.out


def test_an_isolation_that_has_ended_by_both_clocks_is_not_renewed(at_noon):
    """If both time limits passed during downtime, the node is restored."""
    at_noon.command(cmd.Isolate("n3", HALF_AN_HOUR))
    at_noon.until(E.ISOLATION_VERIFIED)
    at_noon.plant.out["n3"] = math.inf  # a load balancer knows no time limit
    at_noon.now_s += HALF_AN_HOUR + 300.0
    at_noon.clock_s = NOON + HALF_AN_HOUR + 100.0
    at_noon.tick(3)
    assert ("n3" in at_noon.plant.out, at_noon.of(E.RENEWAL_INTENDED)) == (False, [])
