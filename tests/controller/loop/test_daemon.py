"""The daemon over an embedded plant, ticked by the tests: governing, commands, failures and restarts."""

import json
import logging
import shutil
import threading
import time
from contextlib import closing, contextmanager
from dataclasses import replace
from types import SimpleNamespace

import jsonschema
import pytest

from controller.cluster.plants.embedded import EmbeddedLeaseKeeper, EmbeddedPlant
from controller.config import loader as configuration
from controller.loop import daemon as daemon_module
from controller.loop.lifecycle.cleanup import leftovers
from controller.loop.lifecycle.phase_runner import PhaseRunner
from controller.proposals import improvement
from controller.runtime import clock as system_clock
from controller.runtime.clock import SystemClock
from controller.runtime.data_dir import new_run
from controller.runtime.leadership import plant_lease
from controller.runtime.leadership.plant_lease import Identity, PlantLease
from controller.views.api.port import BusyError, FailedError
from metrics import errors
from metrics.parameters import Parameters
from state import action as cmd
from state.exit_codes import ExitCode, code_of
from state.governor import Governor
from state.governor_inputs import Commanded, ProposalWritten
from state.journal.journal import RESERVE_BYTES, Journal
from state.journal.replay import apply
from state.machine.event import Event, EventKind, Phase
from testbed.real.governing import BYZANTINE, Governing
from testbed.repository import DOCS

E = EventKind
SILENCE = errors.PlantUnavailableError("no answer")

NO_CONNECTION = "there is no connection to the governed system"


def raising(error):
    """A function that raises this error, whatever its arguments."""

    def fail(*_arguments, **_options):
        raise error

    return fail


@pytest.fixture
def governed(tmp_path, monkeypatch):
    monkeypatch.setattr(plant_lease, "LEASE_S", 3600.0)  # longer than any test
    made = Governing(tmp_path)
    yield made
    if not made.daemon.ended.is_set():
        made.daemon.stop(ExitCode.TERMINATED, "the test is over")
    made.die()  # a daemon that ended with an error leaves its files open
    made.lease.__exit__(None, None, None)


@pytest.fixture
def clock(governed, monkeypatch):
    """The machine's monotonic time as a list of one value, which tests can change."""
    governed.governing()
    now = [time.monotonic()]
    monkeypatch.setattr(SystemClock, "monotonic_s", lambda _clock: now[0])
    return now


@pytest.fixture
def without_plant(governed, clock, monkeypatch):
    """A context in which the daemon has lost its plant, because that does not answer."""

    @contextmanager
    def lost(error=SILENCE):
        with monkeypatch.context() as patched:
            patched.setattr(EmbeddedPlant, "observe", raising(SILENCE))
            patched.setattr(EmbeddedPlant, "connect", raising(error))
            for _ in range(20):
                clock[0] += 2.0
                governed.ticks(1)
            assert governed.kinds()[-1] is E.PLANT_LOST
            yield
        clock[0] += 60.0

    return lost


def test_it_passes_the_phases_and_governs(governed, tmp_path):
    """It passes phases I to III, is ready and GOVERNING afterwards, and reports its present verdict like a run."""
    assert governed.daemon.not_ready() == [NO_CONNECTION, "the checks at the start are not finished"]
    governed.until(lambda: governed.phase is Phase.GOVERNING)
    assert governed.daemon.not_ready() == []
    passed = [e.event.data["phase"] for e in governed.journal.entries() if e.event.kind is E.PHASE_PASSED]
    assert passed == ["PHASE_I", "PHASE_II", "PHASE_III"]
    governed.live_equals_journal()
    governed.ticks(60)
    governed.daemon.write_report(tmp_path / "reports")
    document = json.loads((tmp_path / "reports" / "report.json").read_text())
    jsonschema.validate(document, json.loads((DOCS / "report.schema.json").read_text()))
    assert document["exit_name"] == "COHERENT_LOCK", document["causes"]


@pytest.mark.parametrize("fault", [BYZANTINE, {"id": "rush", "kind": "surge", "magnitude": 1.6}], ids=lambda f: f["id"])
def test_a_plant_with_a_fault_at_the_start_is_governed(governed, fault):
    """The phases only report the fault, and inject none of their own, which would make them fail at each attempt."""
    governed.ticks(1)
    governed.inject(fault)
    governed.until(lambda: governed.phase is Phase.GOVERNING)
    checks = {check.name: check for phase in governed.daemon._record.phases for check in phase.checks}
    assert "is unhealthy already" in checks["field.gating"].message
    assert E.SAFE_MODE_LEFT not in governed.kinds()
    if fault is BYZANTINE:
        journaled = next(e.event.data["checks"] for e in governed.journal.entries() if e.event.kind is E.PHASE_PASSED)
        assert journaled["kpi.coherence"] == "failed, only reported"
        governed.until(lambda: governed.node()["status"] == "isolated")


@pytest.mark.proof
def test_a_retried_phase_injects_its_test_fault_anew(governed, monkeypatch):
    """With the key of the first attempt, the plant would ignore the second fault, and the phase could never pass."""
    with monkeypatch.context() as patched:
        patched.setattr("controller.cluster.phases.field_security.RECOVER_TICKS", 1)
        governed.until(lambda: governed.phase is Phase.SAFE_MODE)
    governed.until(lambda: governed.phase is Phase.GOVERNING, 900)
    assert governed.kinds().count(E.ISOLATION_INTENDED) == 2


def test_a_bad_node_is_isolated_and_explained(governed):
    """The isolation is verified, and `explain` has the reason and why the node stays isolated."""
    governed.governing().inject()
    governed.until(lambda: governed.node()["status"] == "isolated", 60)
    explanation = governed.daemon.explain("node-0003")
    assert explanation["node"]["why"].startswith("isolated by policy")
    kinds = [event["kind"] for event in explanation["events"]]
    assert kinds[-3:] == ["GRAVITY_WELL_CONFIRMED", "ISOLATION_INTENDED", "ISOLATION_VERIFIED"]
    event = governed.daemon.explain(str(explanation["events"][-1]["seq"]))
    assert event["event"]["text"] == "node-0003 is isolated (verified)"
    assert governed.daemon.explain("nobody") is governed.daemon.explain("999999") is None
    governed.live_equals_journal()


def test_a_restart_continues_from_the_journal(governed):
    """After a kill the node is still isolated, the time continues, and the epoch is higher."""
    governed.governing().inject()
    governed.until(lambda: governed.node()["status"] == "isolated", 60)
    before, events = governed.daemon.state(), governed.daemon.explain("node-0003")["events"]
    governed.restart()
    assert governed.daemon.explain("node-0003")["events"] == events
    # What had not been flushed is lost, no more.
    assert governed.daemon.state()["plant_time_s"] >= before["plant_time_s"] - 20
    assert governed.phase is Phase.GOVERNING
    governed.ticks(1)
    epoch = governed.daemon.state()["epoch"]
    assert epoch == before["epoch"] + 1
    # The embedded plant died with its controller: the new one shows the node taking part, which is an event.
    assert governed.kinds()[-2:] == [E.RESTARTED, E.ISOLATION_EXPIRED]
    assert (governed.node()["status"], governed.node()["offences"]) == ("probation", 1)
    governed.live_equals_journal()
    # The plant refuses late requests of the previous controller.
    assert governed.plant.epoch_seen(1.0) == epoch
    with pytest.raises(errors.PlantRefusedError, match="stale"):
        governed.plant.isolate("node-0001", key="late", epoch=epoch - 1, ttl_s=60.0)


def test_samples_keep_their_times_over_restarts(governed, monkeypatch):
    """Neither downtime nor an hour in which the machine slept, of which the journal knows nothing, moves them."""
    ahead_s, unix_time_s = [0.0], time.time
    monkeypatch.setattr(time, "time", lambda: unix_time_s() + ahead_s[0])

    def history():
        with closing(governed.daemon.history()) as store:
            samples = store.range("kpi.coherence", 0, 2**62)
        return {sample: governed.daemon.calendar.sample_unix_s(sample.at_ns / 1e9) for sample in samples}

    governed.governing().daemon.flush()
    earlier = history()
    for restart in (False, True):
        ahead_s[0] += 3600.0
        if restart:
            governed.restart()
        governed.ticks(70)
        governed.daemon.flush()
        times = history()
        assert {sample: times[sample] for sample in earlier} == pytest.approx(earlier, abs=2.0)
        assert max(times.values()) == pytest.approx(time.time(), abs=5.0)
        earlier = times


def test_a_pause_starts_no_action_until_it_is_resumed(governed):
    """A bad node is isolated only after the pause, with fresh counters."""
    governed.governing()
    assert governed.submit(cmd.Pause(3600.0)).accepted
    assert governed.phase is Phase.PAUSED
    governed.inject()
    governed.ticks(40)
    assert governed.node()["active"]
    assert {item["guard"] for item in governed.daemon.explain("node-0003")["not_done"]} == {"paused"}
    answer = governed.submit(cmd.Resume())
    assert (answer.accepted, answer.text) == (True, "the pause has ended")
    governed.until(lambda: governed.node()["status"] == "isolated", 10)
    held = {item["guard"]: item["lasts"] for item in governed.daemon.explain("node-0003")["not_done"]}
    assert held["paused"] is False  # it ended with `Resume`, so it is no longer a reason to wait
    governed.live_equals_journal()


def test_a_pause_survives_a_restart_and_expires(governed, monkeypatch):
    """It ends by the wall clock, not by the plant's."""
    later_s, since_boot_s = [0.0], system_clock._since_boot_s
    monkeypatch.setattr(system_clock, "_since_boot_s", lambda: since_boot_s() + later_s[0])
    governed.governing()
    governed.submit(cmd.Pause(3600.0))
    governed.restart()
    governed.ticks(80)
    assert governed.phase is Phase.PAUSED
    later_s[0] = 3600.0
    governed.ticks(2)
    assert governed.phase is Phase.GOVERNING
    assert E.RESUMED in governed.kinds()


def test_a_pause_in_phase_iii_undoes_the_probe(governed):
    """The injected fault ends and the node is restored before the pause begins."""
    governed.until(lambda: governed.plant.host.cluster.faults)
    governed.ticks(2)
    governed.submit(cmd.Pause(3600.0))
    governed.ticks(2)
    assert governed.phase is Phase.PAUSED
    assert governed.plant.host.cluster.faults == ()
    governed.submit(cmd.Resume())
    assert governed.phase is Phase.PHASE_III
    governed.until(lambda: governed.phase is Phase.GOVERNING)
    governed.live_equals_journal()


def test_the_same_key_is_the_same_command(governed):
    """A repeated key gets the first answer without an effect; for another command it is refused."""
    governed.governing()
    first = governed.submit(cmd.Isolate("node-0001"), key="k1")
    assert first.accepted
    again = governed.submit(cmd.Isolate("node-0001"), key="k1")
    assert (again.accepted, again.text, again.repeated) == (True, first.text, True)
    assert not governed.submit(cmd.Isolate("node-0002"), key="k1").accepted
    governed.ticks(3)
    assert governed.kinds().count(E.ISOLATION_INTENDED) == 1
    assert governed.node("node-0001")["by"] == "ann"


REFUSED = errors.PlantRefusedError("isolate node-0007", "no such node")


@pytest.mark.parametrize("verb", ["isolate", "restore"])
def test_the_answer_has_the_plants_refusal(governed, monkeypatch, verb):
    """That applies also to a repetition and after a restart, and no isolation is reported."""
    governed.governing()
    command = cmd.Isolate("node-0007")
    if verb == "restore":
        governed.submit(command)
        governed.ticks(2)
        command = cmd.Restore("node-0007")
    with monkeypatch.context() as patched:
        patched.setattr(EmbeddedPlant, verb, raising(REFUSED))
        answer = governed.submit(command, key="k")
    assert (answer.accepted, answer.text) == (False, "the plant refused isolate node-0007: no such node")
    assert governed.kinds()[-3:] == [E.COMMANDED, E.ACTION_REFUSED, E.COMMAND_REFUSED]
    governed.live_equals_journal()
    governed.restart()
    again = governed.submit(command, key="k")
    assert (again.accepted, again.text, again.repeated) == (False, answer.text, True)


def test_a_command_on_old_evidence_is_refused(governed):
    """The answer says that the action was not sent."""
    governed.governing()
    plant_clock = governed.daemon.connection.virtual
    plant_clock.advance_to(plant_clock.monotonic_s() + 15.0)
    for repeated in (False, True):
        answer = governed.submit(cmd.Isolate("node-0007"), key="k")
        assert (answer.accepted, answer.text) == (False, "not sent: the evidence was 15 s old")
        assert answer.repeated is repeated
    assert governed.plant.isolated() == frozenset()


def test_a_command_without_a_reply_is_not_confirmed(governed, monkeypatch):
    """The command is accepted, and the answer says that the plant has not confirmed it."""
    governed.governing()
    monkeypatch.setattr(EmbeddedPlant, "isolate", raising(SILENCE))
    answer = governed.submit(cmd.Isolate("node-0007", 900.0))
    assert answer.accepted
    assert answer.text == ("node-0007 will be isolated for 15 min, or until it is restored; that is not confirmed yet")
    assert governed.kinds()[-1] is E.ACTION_UNKNOWN


def test_after_a_refusal_the_rest_of_a_decision_is_sent(governed, monkeypatch):
    """A refusal concerns only its own node, so the plant is asked about the other one too."""
    governed.governing()
    loop = governed.daemon._loop
    first, second = (
        loop.governor.step(Commanded(cmd.Isolate(node, 900.0), "ann", "both"), loop.now_s, loop.time.clock_s)
        for node in ("node-0001", "node-0007")
    )
    both = replace(first, events=(*first.events, *second.events), actions=(*first.actions, *second.actions))
    with monkeypatch.context() as patched:
        patched.setattr(EmbeddedPlant, "isolate", raising(REFUSED))
        loop.carry_out(both)
    assert governed.kinds()[-2:] == [E.ACTION_REFUSED, E.ACTION_REFUSED]
    governed.ticks(1)
    abandoned = [entry.event.data for entry in governed.journal.entries() if entry.event.kind is E.ACTION_ABANDONED]
    assert [(data["node"], data["failed"]) for data in abandoned] == [("node-0001", True), ("node-0007", True)]
    assert governed.phase is Phase.GOVERNING
    assert governed.plant.isolated() == frozenset()
    governed.live_equals_journal()


WRITING = ("isolate", "restore", "apply", "inject", "clear", "commit")
TRIAL = {
    "trial": 1,
    "key": "apply-1",
    "from": Parameters().as_dict(),
    "to": Parameters(lambda1=0.36).as_dict(),
    "direction": "gray_box",
    "baseline": {"violation": 0.0},
    "tokens": 1.0,
}
OPEN = [
    Event(E.TRIAL_STARTED, 40.0, TRIAL),
    Event(E.PROBE_INTENDED, 40.0, {"probe": "stress", "undo": {"clear": "f1", "restore": "node-0002"}}),
]


def test_a_dry_run_acts_on_nothing(governed, monkeypatch, capsys):
    """It does not undo open tests of an earlier run; the next daemon does."""
    governed.governing()
    governed.journal.append(OPEN, epoch=2, wall_time="2030-01-01T00:00:00Z")
    number, directory = new_run(governed.directory)
    left = Journal(directory / "journal.db")
    started = Event(E.RUN_STARTED, 0.0, {"epoch": 1, "plant": "embedded", "real_time": True})
    left.append([started, OPEN[1]], epoch=1, wall_time="2030-01-01T00:00:00Z")
    left.close()
    sent = []
    for name in WRITING:
        monkeypatch.setattr(EmbeddedPlant, name, lambda *_, name=name, **__: sent.append(name))

    governed.dry_run = True
    governed.restart()
    governed.ticks(200)
    governed.submit(cmd.Pause(3600.0))
    governed.ticks(20)
    governed.restart()
    governed.ticks(1)
    assert sent == []
    assert governed.phase is Phase.HEALING
    assert not {E.ROLLBACK_INTENDED, E.PROBE_ENDED} & set(governed.kinds())
    explanation = capsys.readouterr().err
    assert f"run {number} may have left changes at embedded; a dry run does not undo them" in explanation

    governed.dry_run = False
    governed.restart()
    governed.ticks(1)
    assert sorted(sent) == ["apply", "clear", "clear", "restore", "restore"]
    assert leftovers(governed.directory) == []


@pytest.mark.parametrize("forgotten", [False, True])
def test_a_data_directory_belongs_to_one_plant(governed, start_qecs, monkeypatch, forgotten):
    """Another plant is refused with exit code 78, also after the journal has deleted its first events."""
    governed.governing()
    if forgotten:
        governed.daemon.refuse_request("no token")
        governed.daemon.run_housekeeping()
        monkeypatch.setattr(daemon_module, "TRIM_TICKS", 1)
    before, server = governed.kinds(), start_qecs(12)
    governed.overrides.update(kind="http", url=server.url)
    governed.restart()
    governed.daemon.tick()
    assert code_of(governed.daemon.error) is ExitCode.CONFIG_INVALID
    assert f"has the history of embedded, not of {server.url}" in str(governed.daemon.error)
    assert governed.kinds() == before
    governed.daemon.stop(ExitCode.TERMINATED, "the test is over")


def test_equal_urls_mean_the_same_plant(governed, start_qecs):
    """A trailing slash, capitals, or this machine's name make no difference."""
    server = start_qecs(12)
    governed.overrides.update(kind="http", url=server.url)
    governed.restart()
    governed.governing()
    governed.overrides["url"] = f"{server.url.replace('http', 'HTTP').replace('127.0.0.1', 'localhost')}/"
    governed.restart()
    governed.ticks(1)
    assert governed.kinds()[-1] is E.RESTARTED


def test_an_operator_cannot_exceed_the_budget(governed):
    """Manual isolations pass the same guards as automatic ones."""
    governed.governing()
    answers = [governed.submit(cmd.Isolate(f"node-{i:04}")) for i in range(12)]
    governed.ticks(2)
    out = sum(not node["active"] for node in governed.daemon.nodes())
    assert out == sum(answer.accepted for answer in answers) <= 3  # 30 % of 12
    guards = {answer.guard for answer in answers if not answer.accepted}
    assert guards <= {"budget_cluster", "budget_fraction", "rate_limit", "in_flight", "action_in_flight"}


def test_a_lost_plant_is_reconnected(governed, without_plant):
    """Long silence is journaled, and governing continues with a higher epoch."""
    daemon, epoch = governed.daemon, governed.daemon.state()["epoch"]
    with without_plant():
        assert daemon.not_ready() == [NO_CONNECTION]
        assert len(daemon.nodes()) == daemon.state()["nodes"] == 12
        assert not governed.submit(cmd.Isolate("node-0001")).accepted
    governed.ticks(3)
    assert (daemon.state()["connected"], daemon.state()["epoch"]) == (True, epoch + 1)
    governed.live_equals_journal()


def test_after_the_start_settings_are_not_needed_again(governed, without_plant, monkeypatch, capsys):
    """A rejected token is retried, and a deleted file of the stores does no harm. At the start both are errors."""
    governed.restart()  # from now on its messages are captured
    governed.ticks(1)
    gone = errors.ConfigInvalidError("influxdb.token", ["influxdb.token_file: cannot be read"])
    monkeypatch.setattr("controller.loop.lifecycle.plant_connection.prepare", raising(gone))
    with without_plant(errors.NotPermittedError("the plant refused GET /capabilities: token (HTTP 401)")):
        assert "token (HTTP 401); retrying until it answers" in capsys.readouterr().err
    governed.ticks(3)
    assert governed.daemon.state()["connected"]


def test_a_slow_check_is_not_silence_of_the_plant(governed, clock, monkeypatch):
    """A check that takes half a minute does not make the plant count as lost."""
    monkeypatch.setattr(PhaseRunner, "advance", lambda *_: clock.append(clock.pop() + 30.0))
    governed.ticks(3)
    assert governed.kinds().count(E.PLANT_LOST) == 0


def test_a_plant_that_ticks_slowly_is_not_silent(governed, clock, monkeypatch):
    """The time limit depends on the plant's own tick interval."""
    connect = EmbeddedPlant.connect
    monkeypatch.setattr(EmbeddedPlant, "connect", lambda *call: replace(connect(*call), interval_s=15.0))
    governed.restart()
    governed.ticks(1)
    monkeypatch.setattr(EmbeddedPlant, "observe", lambda *_: ())
    for _ in range(59):
        clock[0] += 1.0
        governed.ticks(1)
    assert governed.kinds().count(E.PLANT_LOST) == 0
    clock[0] += 2.0
    governed.ticks(1)
    assert governed.kinds()[-1] is E.PLANT_LOST


def test_a_plant_without_ticks_is_retried_with_growing_waits(governed, clock, monkeypatch):
    """It answers but makes no tick."""
    monkeypatch.setattr(EmbeddedPlant, "observe", lambda *_: ())
    for _ in range(240):
        clock[0] += 1.0
        governed.ticks(1)
    assert governed.kinds().count(E.PLANT_LOST) == 9


def test_a_breached_invariant_leads_to_safe_mode(governed, monkeypatch):
    """The state is rebuilt from the journal, and an operator can clear SAFE_MODE."""
    governed.governing()
    with monkeypatch.context() as patched:
        broken = raising(errors.InvariantBreachError("budgets_hold", "as the test wants it"))
        patched.setattr("controller.loop.loop.invariants.check", broken)
        governed.daemon.tick()
    assert governed.phase is Phase.SAFE_MODE
    assert governed.daemon.state()["safe_mode"]["reason"] == "invariant budgets_hold does not hold"
    governed.live_equals_journal()
    governed.ticks(5)
    assert governed.submit(cmd.ClearSafeMode()).accepted
    assert governed.phase is Phase.GOVERNING


def test_invariants_are_checked_without_a_plant(governed, without_plant, monkeypatch):
    """Only the breach is journaled, and the daemon enters SAFE_MODE."""
    with without_plant():
        before = governed.kinds()
        broken = raising(errors.InvariantBreachError("pause_is_kept", "as the test wants it"))
        monkeypatch.setattr("controller.loop.loop.invariants.check", broken)
        with pytest.raises(FailedError, match="pause_is_kept"):
            governed.submit(cmd.Pause(60.0))
        assert governed.kinds() == [*before, E.INVARIANT_BREACHED]
        assert governed.phase is Phase.SAFE_MODE
        governed.live_equals_journal()


def test_a_journal_that_cannot_be_written_ends_it(governed, monkeypatch):
    """The exit code is 74, and the next start has only acknowledged events."""
    governed.governing().inject()
    monkeypatch.setattr(governed.journal, "append", raising(errors.StoreFailedError("no space left")))
    for _ in range(60):
        governed.daemon.tick()
    assert code_of(governed.daemon.error) is ExitCode.STORE_FAILED
    assert governed.plant.isolated() == frozenset()
    with pytest.raises(BusyError):
        governed.submit(cmd.Resume())


def test_a_reload_changes_some_settings(governed):
    """Invalid settings, and those that need a restart, change nothing."""
    governed.governing()
    assert governed.daemon.reload(by="ann").text == "nothing has changed"
    governed.overrides["seed"] = 4
    answer = governed.daemon.reload(by="ann")
    assert (answer.accepted, answer.text) == (False, "nothing was changed: a restart is needed for plant.seed")
    governed.overrides["seed"] = 3
    governed.load = lambda: configuration.load(None, {"isolation": {"quorum": -1}})
    answer = governed.daemon.reload(by="ann")
    assert not answer.accepted
    assert "isolation.quorum" in answer.text
    settings = {"plant": governed.overrides, "isolation": {"confirm_ticks": 5}}
    governed.load = lambda: configuration.load(None, settings)
    assert governed.daemon.reload(by="ann").accepted
    assert governed.kinds()[-1] is E.CONFIG_RELOADED
    governed.inject()
    governed.until(lambda: governed.node()["status"] == "isolated", 60)
    confirmed = [e.event for e in governed.journal.entries() if e.event.kind is E.GRAVITY_WELL_CONFIRMED][-1]
    assert confirmed.data["ticks"] == 5
    governed.live_equals_journal()


def test_a_reload_without_its_file_changes_nothing(governed, tmp_path):
    """A missing or unreadable file does not reset the settings."""
    file = tmp_path / "policy.toml"
    file.write_text("[isolation]\nfraction_max = 0.2\n")
    governed.load = configuration.Source(file, {"plant": governed.overrides}, {}).load
    assert governed.daemon.reload(by="ann").text.startswith("changed: isolation.fraction_max")
    file.unlink()
    answer = governed.daemon.reload(by="ann")
    assert answer.text.startswith("nothing was changed: ")
    assert "the file does not exist" in answer.text
    file.symlink_to(file)
    assert "cannot be read" in governed.daemon.reload(by="ann").text
    assert governed.daemon.error is None
    file.unlink()
    file.write_text("[isolation]\nfraction_max = 0.2\n")
    assert governed.daemon.reload(by="ann").text == "nothing has changed"


def test_a_refused_reload_is_a_problem_until_the_file_is_valid(governed, tmp_path, monkeypatch):
    """`iace status` and the metrics show it, and it ends without another reload."""
    monkeypatch.setattr(daemon_module, "METRICS_EVERY_S", 0.0)

    def problems():
        governed.daemon.run_housekeeping()
        governed.daemon.tick()
        return [item["alert"] for item in governed.daemon.state()["problems"]]

    file = tmp_path / "policy.toml"
    governed.governing()
    governed.load = configuration.Source(file, {"plant": governed.overrides}, {}).load
    file.write_text("[isolation]\nquorum = -1\n")
    assert not governed.daemon.reload(by="ann").accepted
    assert "IaceConfigRefused" in problems()
    file.write_text("")
    assert "IaceConfigRefused" not in problems()


def test_a_reload_changes_the_log_level(governed, monkeypatch):
    """What was left out before is logged from now on."""
    monkeypatch.setattr(logging.getLogger("iace"), "handlers", [])
    level = logging.getLogger("iace").level
    settings = {"plant": governed.overrides, "log": {"level": "debug"}}
    governed.load = lambda: configuration.load(None, settings)
    try:
        assert governed.daemon.reload(by="ann").text.startswith("changed: log.level")
        assert logging.getLogger("iace").level == logging.DEBUG
    finally:
        logging.getLogger("iace").setLevel(level)


def test_a_bug_in_a_report_does_not_end_the_daemon(governed, monkeypatch, tmp_path, capsys):
    """It is logged, and ticks and the shutdown still work."""
    governed.governing()
    monkeypatch.setattr("controller.views.report.report_files.document", lambda *_, **__: 1 / 0)
    governed.daemon.write_report(tmp_path / "report")
    assert "the report was not written, which is a bug: ZeroDivisionError" in capsys.readouterr().err
    governed.ticks(1)
    assert not governed.daemon.ended.is_set()


def test_the_journal_is_cut_at_snapshots(governed, monkeypatch):
    """Events before the kept snapshots are deleted, and a replay gives the same state."""
    monkeypatch.setattr(daemon_module, "SNAPSHOT_EVENTS", 5)
    settings = {"plant": governed.overrides, "journal": {"snapshots_kept": 2}}
    governed.load = lambda: configuration.load(None, settings)
    governed.governing()
    for round_ in range(4):
        for step in range(3):
            governed.submit(cmd.Exempt("node-0001", cmd.ExemptionKind.VETO, 60.0), key=f"{round_}-{step}")
        governed.daemon.run_housekeeping()
    kinds = governed.kinds()
    assert (kinds[0], kinds.count(E.SNAPSHOT)) == (E.SNAPSHOT, 2)
    governed.live_equals_journal()
    governed.restart()
    governed.ticks(2)
    governed.live_equals_journal()


def test_refused_requests_are_summed_up(governed):
    """They are journaled once a minute, with reasons and counts."""
    governed.governing()
    for why in ("no token", "no token", "wrong role"):
        governed.daemon.refuse_request(why)
    governed.daemon.run_housekeeping()
    governed.daemon.run_housekeeping()
    (event,) = [e.event for e in governed.journal.entries() if e.event.kind is E.REQUESTS_REFUSED]
    assert event.data == {"counts": {"no token": 2, "wrong role": 1}}


def test_a_shutdown_is_journaled_and_keeps_nodes_isolated(governed):
    """The journal's last event is STOPPED, and isolated nodes stay isolated."""
    governed.governing().inject()
    governed.until(lambda: governed.node()["status"] == "isolated", 60)
    governed.daemon.stop(ExitCode.TERMINATED, "TERMINATED")
    assert governed.kinds()[-1] is E.STOPPED
    assert governed.plant.isolated() == frozenset({"node-0003"})
    with pytest.raises(BusyError):
        governed.submit(cmd.Resume())


def test_a_shutdown_undoes_tests(governed):
    """The last good parameters are restored and a probe's fault is ended."""
    governed.governing()
    governed.ticks(1)
    epoch = governed.daemon.state()["epoch"]
    governed.plant.apply(Parameters(lambda1=0.36), key="apply-1", epoch=epoch)
    governed.plant.inject({"id": "f1", "kind": "slow"}, key="probe-1", epoch=epoch)
    for event in OPEN:
        apply(governed.daemon._governor.state, event)
    governed.daemon.stop(ExitCode.TERMINATED, "TERMINATED")
    assert governed.plant.parameters() == Parameters()
    assert governed.daemon.connection.served_plant.host.cluster.faults == ()


def test_queries_do_not_wait_for_a_tick(governed, monkeypatch):
    """While a tick hangs, queries are answered from the previous one."""
    governed.governing()
    began, ends, observe = threading.Event(), threading.Event(), EmbeddedPlant.observe

    def hang(plant, deadline_s):
        began.set()
        assert ends.wait(60)
        return observe(plant, deadline_s)

    monkeypatch.setattr(EmbeddedPlant, "observe", hang)
    thread = threading.Thread(target=governed.daemon.tick)
    thread.start()
    assert began.wait(60)
    assert governed.daemon.state()["phase"] == governed.daemon.metrics().state == "GOVERNING"
    assert len(governed.daemon.nodes()) == 12
    assert governed.daemon.explain("node-0001") is not None
    ends.set()
    thread.join()


def another(governed):
    """A run that takes the same plant over."""
    return PlantLease(
        EmbeddedLeaseKeeper(governed.daemon.connection.served_plant.host),
        identity=Identity("b"),
        name="iace run on ci",
        monotonic_s=time.monotonic,
        deadline_s=1.0,
        take_over=True,
    )


def test_a_daemon_that_lost_its_lease_stops(governed):
    """It ends with exit code 75 at its next renewal, without an action or a tick."""
    governed.governing()
    another(governed).take(governed.daemon.state()["epoch"] + 5)
    governed.daemon.check_lease()
    assert code_of(governed.daemon.error) is ExitCode.NOT_LEADER
    assert not governed.daemon.metrics().leader
    assert "iace run on ci" in governed.daemon.state()["held_by"]
    assert governed.daemon.not_ready() == ["another controller governs the same system"]


def test_a_daemon_with_an_old_epoch_cannot_act(governed):
    """The plant refuses its actions and its commands, and it ends with exit code 75."""
    governed.governing().inject()
    another(governed).take(governed.daemon.state()["epoch"] + 5)
    with pytest.raises(FailedError, match="iace run on ci"):
        governed.submit(cmd.Isolate("node-0001", 60.0))
    assert code_of(governed.daemon.error) is ExitCode.NOT_LEADER
    assert governed.plant.isolated() == frozenset()
    with pytest.raises(BusyError, match="send the command to"):
        governed.submit(cmd.Resume())


def test_a_daemon_waits_for_the_controller_that_holds_the_plant(governed, monkeypatch):
    """It names that controller, and governs once the lease is free."""
    monkeypatch.setattr(daemon_module, "RENEW_S", 0.0)
    monkeypatch.setattr(daemon_module, "METRICS_EVERY_S", 0.0)
    run = another(governed)
    run.take(1)
    governed.ticks(3)
    assert (governed.phase, governed.kinds()) == (Phase.IDLE, [])
    assert "iace run on ci" in governed.daemon.state()["held_by"]
    assert not governed.daemon.metrics().leader
    assert governed.daemon.live()
    with pytest.raises(BusyError, match="send the command to"):
        governed.submit(cmd.Pause(60.0))
    run.give_up()
    governed.ticks(3)
    assert governed.phase is Phase.PHASE_I
    assert governed.daemon.state()["held_by"] is None
    assert governed.daemon.metrics().leader
    assert governed.daemon.state()["epoch"] > 1


def test_a_daemon_that_hangs_loses_its_lease(governed, clock, monkeypatch):
    """Without ticks it does not renew the lease, so another controller can take over."""
    renewed = []
    monkeypatch.setattr(PlantLease, "renew", lambda _lease: renewed.append(1))
    governed.ticks(1)
    governed.daemon.check_lease()
    assert renewed == [1]
    clock[0] += 3600.0
    governed.daemon.check_lease()
    assert renewed == [1]


def test_a_bug_in_a_command_ends_the_daemon(governed, monkeypatch):
    """The live state may be ahead of the journal, so no decision may follow."""
    governed.governing()
    monkeypatch.setattr(Governor, "step", raising(RuntimeError("a bug")))
    with pytest.raises(FailedError, match="a bug"):
        governed.submit(cmd.Resume())
    assert code_of(governed.daemon.error) is ExitCode.INTERNAL_ERROR
    assert not governed.daemon.live()


def test_a_proposal_that_cannot_be_journaled_ends_the_daemon(governed, monkeypatch, tmp_path):
    """The exit code is 74, because the live state has the proposal and the journal does not."""
    governed.governing()
    monkeypatch.setattr(improvement, "new_proposals", lambda *_: [{"id": "p-1"}])
    monkeypatch.setattr("controller.proposals.builder.write", lambda *_: None)
    monkeypatch.setattr("controller.proposals.builder.written", lambda _: ProposalWritten("p-1", "00" * 32, None))
    monkeypatch.setattr(governed.journal, "append", raising(errors.StoreFailedError("the disk is full")))
    governed.daemon.write_report(tmp_path / "reports")
    assert code_of(governed.daemon.error) is ExitCode.STORE_FAILED


def test_a_lock_that_was_replaced_ends_it(governed, tmp_path):
    """A replaced lock file allows a second controller, so this one ends with exit code 75."""
    governed.governing()
    governed.daemon.check_lease()
    assert governed.daemon.error is None
    (tmp_path / "lock").rename(tmp_path / "old")
    (tmp_path / "lock").touch()
    governed.daemon.check_lease()
    assert code_of(governed.daemon.error) is ExitCode.NOT_LEADER
    assert not governed.daemon.metrics().leader


def test_no_claim_can_undo_the_rollback_of_a_trial(governed, monkeypatch):
    """During a trial the rollback sends the new epoch; a separate claim could arrive after it."""
    governed.governing()
    governed.journal.append(OPEN[:1], epoch=2, wall_time="2030-01-01T00:00:00Z")
    requests = []
    monkeypatch.setattr(
        EmbeddedPlant, "apply", lambda _, values, key, epoch, **_trial: requests.append((values, key, epoch))
    )
    governed.restart()
    governed.ticks(1)
    ((values, key, epoch),) = requests
    assert (values, epoch) == (Parameters(), governed.daemon.state()["epoch"])
    assert "/rollback-" in key


def test_a_restore_waits_for_the_isolation_before_it(governed, monkeypatch):
    """A script may send both at once, although only the next tick verifies the isolation."""
    governed.governing()
    assert governed.submit(cmd.Isolate("node-0003")).accepted
    assert governed.node()["status"] == "isolating"
    monkeypatch.setattr(governed.daemon.ended, "wait", lambda _: governed.ticks(1))
    assert governed.submit(cmd.Restore("node-0003")).accepted


@pytest.mark.parametrize("is_reserve_used_up", [False, True])
def test_problems_are_journaled_in_the_room_that_is_reserved_for_the_journal(governed, monkeypatch, is_reserve_used_up):
    """Only the last pages of the journal's own reserve are kept for decisions."""
    governed.governing()
    governed.journal.reserve(8192 if is_reserve_used_up else RESERVE_BYTES)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=2**20))
    wall_s = time.time()
    for minute in range(4):
        monkeypatch.setattr(time, "time", lambda minute=minute: wall_s + 60.0 * minute)
        governed.submit(cmd.Exempt("node-0001", cmd.ExemptionKind.VETO, 600.0))  # an event updates the problems
        governed.daemon.journal_problems()
    alerts = [entry.event.data.get("alert") for entry in governed.journal.entries()]
    assert ("IaceDiskFull" in alerts) is not is_reserve_used_up


def test_it_governs_after_its_telemetry_was_damaged(governed):
    """The status names the file that was set aside."""
    governed.governing().die()
    for file in (governed.directory / "govern").glob("telemetry.db*"):
        file.write_bytes(b"damaged" * 1000)
    governed.start()
    governed.ticks(30)
    governed.daemon.flush()
    assert governed.daemon.not_ready() == []
    assert governed.daemon.connection.store.latest("kpi.coherence") is not None
    (notice,) = governed.daemon.state()["settings_problems"]
    assert "telemetry.db.damaged-" in notice
