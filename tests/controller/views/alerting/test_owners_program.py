"""The owner of a program knows what is in force, what waits, and what IACE cannot read, without words of QECS."""

import io
import json
import re
import threading
from contextlib import ExitStack
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from socketserver import ThreadingMixIn
from types import SimpleNamespace

import pytest
from problem_stage import ProblemClock
from rich.console import Console

from controller.commands.screens.status import status
from controller.config import loader
from controller.views.alerting import notifications
from controller.views.alerting.alerts import Reader, by_name
from controller.views.alerting.messages import Delivery
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.status.in_force import in_force
from metrics.notation import Notation
from state.action import DecideProposal
from state.exit_codes import ExitCode
from state.healing import HealingPolicy
from state.journal.records import SEARCH, DurableState, ProposalStatus, Trial, TunedParameter
from state.machine.event import Event, EventKind
from state.machine.state_machine import PhaseMachine
from testbed.real.governing import Governing

FOREIGN = re.compile(r"(?i)\b(qecs|clusters?|nodes?|servers?|gravity|ledger|plant|fleet|isolat\w+|drain\w*)\b")
LIMITS = {"wait_ms": {"side": "at_most", "healthy": 40, "critical": 80}, "query_ms": {"side": "at_most", "healthy": 9}}


class Program(ThreadingMixIn, HTTPServer):
    """The routes of docs/healing/recipes.md. Each reading is a second."""

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Routes)
        self.parameters = {"pool": 5}
        self.kpis = {"wait_ms": 10, "query_ms": 4}
        self.second = 1_800_000_000
        self.is_silent = False


class Routes(BaseHTTPRequestHandler):
    def do_GET(self):
        program = self.server
        if self.path == "/field/curvature_metrics":
            program.second += 1
            self.reply({"timestamp": program.second, **program.kpis}, 503 if program.is_silent else 200)
        elif self.path == "/parameters":
            self.reply({"parameters": program.parameters})
        else:
            self.reply({}, 200 if self.path == "/system/status" else 404)

    def do_PUT(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path != "/parameters":
            self.reply({}, 404)
        elif self.server.is_silent:
            self.reply({}, 503)
        else:
            self.server.parameters = body["parameters"]
            self.reply({})

    def reply(self, body, code=200):
        data = json.dumps(body).encode()
        self.send_response(code)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


class Owner(Governing):
    """The daemon of a program in the mode `approve`."""

    def load(self):
        plant = {"kind": "http", "url": self.overrides["url"], "mode": "approve"}
        parameters = {"pool": {"min": 2, "max": 80, "whole": True}}
        sections = {"plant": plant, "kpi": LIMITS, "parameters": parameters, "notify": {"url": "http://hook.invalid/"}}
        return loader.load(None, sections)


class DryRun(Owner):
    dry_run = True


class Scene:
    """A program with its daemon, and the messages of that."""

    def __init__(self, directory, monkeypatch, stack):
        self.messages = []
        monkeypatch.setattr(notifications, "deliver", self._deliver)
        monkeypatch.setattr(notifications, "obstacle", lambda _: "")
        self.clock = ProblemClock(monkeypatch, 1_800_000_000.0)
        self.program = stack.enter_context(Program())
        threading.Thread(target=self.program.serve_forever, args=(0.01,), daemon=True).start()
        stack.callback(self.program.shutdown)
        self._directory, self._stack = directory, stack
        self.owner = self.start("first").governing()
        self.run(40)

    def start(self, name, kind=Owner, host="127.0.0.1"):
        (self._directory / name).mkdir()
        owner = kind(self._directory / name, url=f"http://{host}:{self.program.server_port}")
        self._stack.push(owner.lease)
        self._stack.callback(owner.die)
        self._stack.callback(lambda: owner.daemon.stop(ExitCode.TERMINATED, "the test is over"))
        return owner

    def _deliver(self, _settings, message):
        self.messages.append(message)
        return Delivery(delivered=True, answer="200")

    def run(self, seconds):
        daemon = self.owner.daemon
        for _ in range(seconds):
            self.owner.ticks(1)
            if daemon.report_asked.is_set():
                daemon.report_asked.clear()
                daemon.write_report(self._directory / "reports")
            daemon._publish_status(at_once=True)
            self.clock.notify(daemon, self.clock.now_s + 1.0)

    def sent(self, alert, state="problem"):
        return [item for item in self.messages if (item.fields["alert"], item.fields["status"]) == (alert, state)]

    def status(self):
        console = Console(file=io.StringIO(), width=500)
        console.print(status(self.owner.daemon.state()))
        return console.file.getvalue()

    def proposal(self, wait_ms=60):
        """Break a limit, and return the proposal."""
        self.program.kpis["wait_ms"] = wait_ms
        self.run(25)
        (record,) = self.owner.daemon._governor.state.proposals.values()
        return record.id

    def status_of(self, proposal):
        return self.owner.daemon._governor.state.proposals[proposal].status


@pytest.fixture
def scene(tmp_path, monkeypatch):
    with ExitStack() as stack:
        scene = Scene(tmp_path, monkeypatch, stack)
        yield scene
        assert [message.text for message in scene.messages if FOREIGN.search(message.text)] == []


def test_a_waiting_proposal_has_one_message_with_its_command(scene):
    """It follows the broken limit within 25 readings. A restart neither ends the proposal nor repeats the message."""
    proposal = scene.proposal()
    (message,) = scene.sent("IaceProposalWaiting")
    assert message.fields["severity"] == "warning"
    assert f"iace proposals approve {proposal} --reason TEXT" in message.text
    scene.owner.restart()
    scene.run(45)
    assert (scene.status_of(proposal), scene.messages) == (ProposalStatus.PROPOSED, [message])
    scene.program.kpis["wait_ms"] = 10
    scene.run(85)
    assert scene.status_of(proposal) is ProposalStatus.EXPIRED
    assert len(scene.sent("IaceProposalWaiting", "resolved")) == 1


def test_a_proposal_does_not_expire_while_its_kpi_is_unknown(scene):
    proposal = scene.proposal()
    scene.program.kpis["wait_ms"] = None
    scene.run(70)
    assert scene.status_of(proposal) is ProposalStatus.PROPOSED


def test_pages_and_the_status_name_an_open_trial(scene):
    """They do not say that IACE changes nothing, although the KPIs have vanished."""
    assert scene.owner.submit(DecideProposal(scene.proposal(), approve=True)).accepted
    scene.owner.until(lambda: scene.program.parameters != {"pool": 5})
    values = f"pool = {scene.program.parameters['pool']:g} (yours: 5)"
    daemon = scene.owner.daemon
    scene.program.is_silent = True
    scene.run(1)
    scene.clock.notify(daemon, scene.clock.now_s + 40.0)
    (page,) = scene.sent("IacePlantDown")
    for text in (page.text, scene.status(), daemon.notifier.reported[-1].description):
        assert values in text
        assert "changes nothing" not in text


def test_a_failed_rollback_pages_for_as_long_as_it_lasts(scene):
    """That includes a later process, whose counters know nothing of it."""
    trial = {"trial": 1, "key": "k", "from": {"pool": 5}, "to": {"pool": 7}, "direction": SEARCH, "baseline": {}}
    events = [
        Event(EventKind.TRIAL_STARTED, 100.0, trial | {"reason": "a search", "tokens": 1.0}),
        Event(EventKind.ROLLBACK_FAILED, 100.0, {"trial": 1, "reason": "it was not seen"}),
    ]
    scene.program.parameters = {"pool": 7}
    scene.owner.journal.append(events, epoch=scene.owner.daemon.state()["epoch"], wall_time="2030-01-01T00:00:00Z")
    scene.owner.restart()
    scene.run(35)
    scene.clock.now_s += 900.0
    scene.run(70)
    (page,) = scene.sent("IaceRollbackFailed")
    assert (page.fields["severity"], scene.sent("IaceRollbackFailed", "resolved")) == ("critical", [])


def test_a_kpi_that_cannot_be_read_is_a_warning(scene):
    """Single readings without it are none, and a source that is down does not end it."""
    for value in (None, 4, None, 4):
        scene.program.kpis["query_ms"] = value
        scene.run(20 if value is None else 1)
    assert scene.messages == []
    scene.program.kpis["query_ms"] = None
    scene.run(33)
    (message,) = scene.messages
    assert (message.fields["alert"], message.fields["severity"]) == ("IaceKpiUnknown", "warning")
    assert "heals by the other KPIs, and verifies nothing" in message.text
    assert "IACE cannot read query_ms" in scene.status()
    assert [(sample.alert, sample.about) for sample in scene.owner.daemon.notifier.reported] == [
        ("IaceKpiUnknown", "query_ms")
    ]
    scene.program.is_silent = True
    scene.owner.restart()
    scene.run(70)
    assert scene.sent("IaceKpiUnknown", "resolved") == []
    scene.program.is_silent = False
    scene.program.kpis["query_ms"] = 4
    scene.owner.restart()
    scene.run(70)
    assert len(scene.sent("IaceKpiUnknown", "resolved")) == 1


def test_a_second_daemon_waits_but_a_dry_run_does_not(scene):
    second, dry_run = scene.start("second", host="localhost"), scene.start("dry", DryRun)
    second.ticks(1)
    dry_run.ticks(1)
    assert second.daemon.state()["held_by"].startswith("iace govern on ")
    assert (second.daemon.state()["connected"], dry_run.daemon.state()["connected"]) == (False, True)


def test_no_alert_of_a_program_has_a_word_of_qecs_or_of_fleets():
    names = [name for name, alert in by_name().items() if Reader.IACE in alert.readers and name != "IaceNobodyJudged"]
    names += [name for name in by_name() if re.match("Iace(Kpi|Healing|Rollback|Proposal|Anomaly|Limit|Cluster)", name)]
    for name in names:
        alert = by_name()[name].for_program()
        texts = (alert.summary, alert.does, alert.does_not, alert.to_do, alert.sentence, alert.recovery)
        assert not FOREIGN.search(" ".join(texts)), name


@pytest.mark.parametrize(
    ("pool", "fields", "expected"),
    [
        (7, {"applied": True}, "pool = 7 (yours: 5)"),
        (7, {}, "pool = 7 (yours: 5), not confirmed yet"),
        (7, {"applied": True, "previous": {"pool": 6}}, "pool = 7 (yours: 4, before the trial: 6)"),
        (5, {"applied": True}, "the earlier values for now, pool = 5 (yours: 5)"),
        (
            5,
            {"superseded": {"pool": 7}},
            (
                "the earlier values for now, pool = 5 (yours: 5), not confirmed yet, "
                "so pool = 7 (yours: 5) may still apply"
            ),
        ),
        (7, {"rollback_key": "k"}, "its rollback, not confirmed yet, so pool = 7 (yours: 5) may still apply"),
    ],
)
def test_the_sentence_says_what_a_trial_has_requested(pool, fields, expected):
    """A late system still runs on other values, so none are said to be in force."""
    trial = replace(Trial(1, "k", {"pool": 5}, {"pool": pool}, SEARCH, {}, 60.0), **fields)
    durable = DurableState(PhaseMachine(daemon=True), trial=trial, tuned={"pool": TunedParameter(4, 6)})
    assert sentence_of(durable).endswith(f": IACE has requested {expected}")


def sentence_of(durable, parameters=None, **notations):
    """That of a daemon without declared parameters, whose journal has these notations."""
    record = SimpleNamespace(past=lambda: SimpleNamespace(trials=SimpleNamespace(notations=notations)))
    fields = {"calendar": PlantCalendar(), "healing": HealingPolicy(), "record": record, "parameters": parameters}
    return in_force(SimpleNamespace(durable=durable, **fields))


def test_a_failed_rollback_names_the_value_that_shows_with_its_unit():
    """The latest step may never have been written, and the parameter may no longer be declared."""
    trial = Trial(1, "k", {"size": 1024}, {"size": 4096}, SEARCH, {}, 60.0, rollback_key="r", superseded={"size": 2048})
    durable = DurableState(PhaseMachine(daemon=True), failed_rollback=trial)
    assert sentence_of(durable, {"size": 2048}, size=Notation("kB")).endswith("size = 2kB (yours: 1kB) may still apply")
