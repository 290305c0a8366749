"""A daemon's proposals from end to end: found after a drift, decided by an operator, tried, and kept or not."""

import hashlib
import json
import sqlite3
from typing import ClassVar
from unittest import mock

import jsonschema
import pytest
from run_proposals import SCHEMA

from controller.cli import main
from controller.config import loader as configuration
from controller.proposals import improvement
from controller.proposals.findings import GOVERN
from controller.views.report import event_text
from metrics.parameters import Parameters
from state import action as cmd
from state.exit_codes import ExitCode
from state.governor_inputs import ProposalWritten
from state.machine.event import EventKind as E
from testbed.real.governing import Governing

DRIFT = {"id": "drift", "kind": "drift", "channels": {"omega": 0.15}}


class ManualHealing(Governing):
    """A daemon that changes no parameter automatically, at a plant whose nodes stay in service."""

    settings: ClassVar[dict] = {}

    def load(self):
        healing = {"enabled": False, "holdoff_s": 1.0, "suspect_s": 1.0}
        values = {"plant": self.overrides, "healing": healing, "isolation": {"confirm_ticks": 10_000}, **self.settings}
        return configuration.load(None, values)

    def drift(self):
        """Let a drift make KPIs unhealthy."""
        self.governing()
        self.inject(DRIFT)
        self.until(lambda: self.daemon.state()["unhealthy"], 300)

    def drifted(self):
        """A drift has made KPIs unhealthy, and the report has proposed a trial; its document."""
        self.drift()
        return self.report()

    def report(self):
        self.daemon.write_report(self.directory / "reports")
        return next(item for item in self.daemon.proposals() if item["carried_out_by"] == "trial")

    def proposal(self, name):
        (proposal,) = [item for item in self.daemon.proposals() if item["id"] == name]
        return proposal

    def write(self, name, **change):
        """A proposal whose journaled hash matches its file, whatever its content."""
        file = self.directory / "govern" / "proposals" / f"{name}.json"
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps({"id": name, "title": name, "kind": "budget", "summary": "s"}))
        sha256 = hashlib.sha256(file.read_bytes()).hexdigest()
        self.daemon._submit(ProposalWritten(name, sha256, **change))

    def decide(self, name, *, approve=True):
        return self.submit(cmd.DecideProposal(name, approve))

    def started(self):
        return [entry.event.data for entry in self.journal.entries() if entry.event.kind is E.TRIAL_STARTED]


@pytest.fixture
def governed(tmp_path):
    daemon = ManualHealing(tmp_path, nodes=50, seed=3)
    yield daemon
    if not daemon.daemon.ended.is_set():
        daemon.daemon.stop(ExitCode.TERMINATED, "the test is over")
    daemon.journal.close()
    daemon.lease.__exit__(None, None, None)


def test_an_approved_proposal_heals_the_plant(governed, capsys):
    """Drift, proposal by the gray box, approval, trial, verified; and the journal proves the document."""
    document = governed.drifted()
    jsonschema.validate(document, SCHEMA)
    assert (document["status"], document["direction"]) == ("proposed", "gray_box")
    assert document["title"].startswith("Try λ2 0.35 → ")
    effects = document["expectation"]["effects"]
    assert effects["coherence"]["low"] < effects["coherence"]["change"] < effects["coherence"]["high"]
    assert [entry["name"] for entry in document["optimisation"]] == ["lambda2"]
    assert document["conditions"] == Parameters().as_dict()
    assert document["commands"][0]["command"] == f'iace proposals approve {document["id"]} --reason "as proposed"'
    assert governed.decide(document["id"]).accepted
    with mock.patch.dict("state.qecs.gate.PLANT_SAFE_MIN", clear=True):  # as if no KPI explained its safe mode
        governed.ticks(2)
    refusals = governed.daemon.explain(document["id"])["not_done"]
    assert {item["rule"] for item in refusals} == {"heal"}
    (waiting,) = governed.daemon.state()["waiting"]
    assert (waiting["proposal"], waiting["guard"]) == (document["id"], refusals[0]["guard"])
    assert waiting["waits_for"] == f"its trial: {refusals[0]['because']}"
    jsonschema.validate(governed.proposal(document["id"]), SCHEMA)
    governed.until(lambda: governed.proposal(document["id"])["status"] == "verified", 300)
    proposed = {name: change["to"] for name, change in document["change"]["parameters"].items()}
    assert governed.daemon.state()["parameters"] == {**Parameters().as_dict(), **proposed}
    assert [data["proposal"] for data in governed.started()] == [document["id"]]
    verified = governed.proposal(document["id"])
    jsonschema.validate(verified, SCHEMA)
    assert "outcome" not in document
    gas = verified["outcome"]["effects"]["gas"]
    assert (gas["low"], gas["high"]) == (effects["gas"]["low"], effects["gas"]["high"])
    assert gas["before"] < 0.95 < gas["after"]
    effect = f"{gas['before']:.4g} → {gas['after']:.4g} ({gas['after'] - gas['before']:+.3g}, within the promised"
    assert f"  gas {effect}" in "".join(event_text.lines(verified))
    assert (verified["trial"], verified["by"], verified["approved_by"], verified["intact"]) == (1, "trial", "ann", True)
    assert governed.daemon.state()["waiting"] == []
    assert governed.daemon._snapshot().proposals["verified"] == 1
    governed.live_equals_journal()

    file = governed.directory / "from-the-api.json"
    file.write_text(json.dumps({"proposal": governed.proposal(document["id"])}, sort_keys=True), encoding="utf-8")
    original = governed.directory / "govern" / "proposals" / f"{document['id']}.json"
    files = [str(file), str(original)]
    assert main(["proposals", "verify", *files, "--run", "govern", "--data-dir", str(governed.directory)]) == 0
    assert capsys.readouterr().out.count(f"anchored at event {document['anchor']['seq']}") == len(files)
    file.write_text(file.read_text(encoding="utf-8").replace("gray_box", "by_heart"), encoding="utf-8")
    assert main(["proposals", "verify", str(file), "--run", "govern", "--data-dir", str(governed.directory)]) == 65
    assert "was changed" in capsys.readouterr().err


def test_proposals_can_be_rolled_back_expire_or_be_rejected(governed):
    """That includes a crash during a trial, and no proposal is repeated."""
    document = governed.drifted()
    count = len(governed.daemon.proposals())
    governed.report()
    assert len(governed.daemon.proposals()) == count
    assert governed.decide(document["id"], approve=False).text == f"proposal {document['id']} is rejected"
    in_force = Parameters().as_dict()
    for name, lifetime_s in (("p-worse", 900.0), ("p-late", 25.0), ("p-crash", 900.0)):
        governed.write(
            name,
            expires_s=governed.daemon.state()["plant_time_s"] + lifetime_s,
            parameters={"lambda1": 0.16, "lambda2": 0.18},
            previous=in_force,
            direction="both_down",
        )
    assert governed.decide("p-worse").accepted
    governed.until(lambda: governed.proposal("p-worse")["status"] == "rolled_back", 300)
    governed.until(lambda: governed.proposal("p-late")["status"] == "expired", 25)
    assert governed.daemon.state()["parameters"] == in_force
    assert governed.decide("p-crash").accepted
    governed.until(lambda: governed.proposal("p-crash")["status"] == "applied", 300)
    governed.restart()
    assert governed.proposal("p-crash")["status"] == "applied"
    governed.until(lambda: governed.proposal("p-crash")["status"] == "rolled_back", 30)
    crashed = governed.proposal("p-crash")
    assert (crashed["by"], crashed["approved_by"]) == ("trial", "ann")
    assert crashed["outcome"]["basis"].startswith("not measured")
    assert crashed["reason"].startswith("the controller was restarted during the trial")
    statuses = [governed.proposal(name)["status"] for name in ("p-worse", "p-late", "p-crash", document["id"])]
    assert statuses == ["rolled_back", "expired", "rolled_back", "rejected"]
    governed.live_equals_journal()


def test_a_reload_applies_proposed_settings(governed):
    """An approved change of settings is marked as applied by a reload with exactly these settings, or by a restart."""
    governed.governing()
    for name, quorum in (("p-1", 4), ("p-2", 5)):
        governed.write(name, settings={"isolation.quorum": quorum})
        assert governed.decide(name).accepted
    waiting = governed.daemon.state()["waiting"]
    assert waiting[0] == {"proposal": "p-1", "waits_for": "a reload with its settings", "guard": None}
    governed.settings = {"isolation": {"confirm_ticks": 10_000, "quorum": 4}}
    assert governed.daemon.reload(by="ann").accepted
    assert [governed.proposal(name)["status"] for name in ("p-1", "p-2")] == ["applied", "approved"]
    assert governed.proposal("p-1")["by"] == "ann"
    governed.settings = {"isolation": {"confirm_ticks": 10_000, "quorum": 5}}
    governed.restart()
    governed.ticks(1)
    assert (governed.proposal("p-2")["status"], governed.proposal("p-2")["by"]) == ("applied", "a restart")
    first = governed.proposal("p-1")
    assert (first["status"], first["reason"]) == ("rolled_back", "isolation.quorum is 5 and not 4")
    governed.settings = {}
    assert governed.daemon.reload(by="bob").accepted
    first = governed.proposal("p-2")
    assert (first["status"], first["by"], first["reason"]) == ("rolled_back", "bob", "isolation.quorum is 3 and not 5")
    governed.live_equals_journal()


def test_a_changed_document_cannot_be_approved(governed):
    """Only documents that match the journal keep their content; others can only be rejected, and reports continue."""
    document = governed.drifted()
    file = governed.directory / "govern" / "proposals" / f"{document['id']}.json"
    content = file.read_bytes()
    for damaged_content in (content.replace(b'"title": "', b'"title": "Do not '), content + b" ", None):
        if damaged_content is None:
            file.unlink()
        else:
            file.write_bytes(damaged_content)
        damaged = governed.proposal(document["id"])
        assert (damaged["intact"], damaged["kind"], damaged["status"]) == (False, "unknown", "proposed")
        assert ("is gone" if damaged_content is None else "has been changed") in damaged["title"]
        assert damaged["change"] == document["change"]
        jsonschema.validate(damaged, SCHEMA)
        answer = governed.decide(document["id"])
        assert not answer.accepted
        assert answer.text.startswith(f"proposal {document['id']} cannot be approved: its file ")
    governed.ticks(5)
    assert governed.started() == []
    governed.report()
    assert document["id"] not in (governed.directory / "reports" / "report.json").read_text()
    assert governed.decide(document["id"], approve=False).accepted
    governed.live_equals_journal()


def test_a_file_is_proven_by_its_bytes(governed):
    """The journal holds the file's SHA-256, and its chain follows from the bytes of its rows."""
    document = governed.drifted()
    content = (governed.directory / "govern" / "proposals" / f"{document['id']}.json").read_bytes()
    connection = sqlite3.connect(governed.directory / "govern" / "journal.db")
    previous, hashes = "0" * 64, []
    for seq, epoch, body, digest in connection.execute("SELECT seq, epoch, body, hash FROM journal ORDER BY seq"):
        previous = hashlib.sha256(f"{previous}:{seq}:{epoch}:".encode() + body).hexdigest()
        assert previous == digest
        if b'"PROPOSAL_WRITTEN"' in body:
            hashes.append(json.loads(body)["data"]["sha256"])
    connection.close()
    assert hashlib.sha256(content).hexdigest() in hashes


def test_an_approved_proposal_shows_what_delays_it(governed):
    """No trial starts during a hold or a pause, whatever its own conditions; manual work does not wait."""
    governed.governing()
    governed.write("p-1", parameters={"lambda1": 0.4}, previous=Parameters().as_dict(), direction="both_up")
    governed.write("p-2")
    assert governed.submit(cmd.Pause(600.0)).accepted
    governed.until(lambda: governed.daemon.state()["phase"] == "PAUSED", 30)
    assert governed.decide("p-1").accepted
    assert governed.decide("p-2").accepted
    governed.ticks(2)
    (waiting,) = governed.daemon.state()["waiting"]
    assert waiting == {"proposal": "p-1", "waits_for": "its trial, which cannot begin in PAUSED", "guard": "paused"}
    events = governed.daemon.explain("p-1")["events"]
    assert [event["kind"] for event in events] == ["PROPOSAL_WRITTEN", "PROPOSAL_DECIDED"]


def test_a_rejected_finding_is_not_repeated_until_it_expires(governed):
    """A rejected proposal is not repeated until it would have expired."""
    governed.drifted()
    daemon, earlier = governed.daemon, governed.daemon.proposals()
    record = improvement.frozen(daemon._record, daemon._governor, governed.load(), daemon._loop)

    def again(now_s):
        situation = improvement.current_situation(
            record,
            daemon._governor,
            governed.load(),
            daemon._loop,
            daemon._replayed,
            command=GOVERN,
            settable=True,
            now_s=now_s,
            journal_tip=(1, "00"),
        )
        return {item["title"] for item in improvement.new_proposals(record, situation, earlier)}

    now_s = governed.daemon.state()["plant_time_s"]
    assert again(now_s) == set()
    assert {item["title"] for item in earlier} <= again(now_s + 8 * 24 * 3600.0)


def left(governed):
    return list((governed.directory / "govern" / "proposals").glob("*.json"))


def test_a_stopped_daemon_proposes_nothing(governed, monkeypatch):
    """The journal is closed; the report is written, with the proposals that wait for a decision."""
    governed.drift()
    governed.daemon.stop(ExitCode.TERMINATED, "TERMINATED")
    monkeypatch.setattr(improvement, "new_proposals", lambda *_: pytest.fail("proposed after the end"))
    governed.daemon.write_report(governed.directory / "reports")
    assert (governed.directory / "reports" / "report.json").exists()
    assert left(governed) == governed.daemon.proposals() == []
    governed.live_equals_journal()


def test_a_stop_during_a_replay_leaves_no_unjournaled_file(governed, monkeypatch):
    """A replay takes seconds in parallel to the ticks, and the daemon may stop in that time."""
    governed.drift()
    propose, proposals = improvement.new_proposals, []

    def slow(*arguments):
        proposals.extend(propose(*arguments))
        governed.daemon.stop(ExitCode.TERMINATED, "TERMINATED")
        return proposals

    monkeypatch.setattr(improvement, "new_proposals", slow)
    governed.daemon.write_report(governed.directory / "reports")
    assert len(proposals) == 1
    assert left(governed) == governed.daemon.proposals() == []
    assert (governed.directory / "reports" / "report.json").exists()


def test_governing_continues_if_proposals_cannot_be_written(governed, capsys):
    """The directory's path is a file: this is reported, and nothing is journaled."""
    governed.drift()
    (governed.directory / "govern" / "proposals").write_text("in the way")
    governed.daemon.write_report(governed.directory / "reports")
    assert "a proposal was not written, which does not change the result: proposals cannot" in capsys.readouterr().err
    governed.ticks(1)
    assert governed.daemon.proposals() == []


def test_a_daemons_report_has_the_nodes_and_the_proposals_folder(governed):
    """A daemon's proposals are not beside its report, so their folder is named; the plant's nodes are counted."""
    document = governed.drifted()
    page = (governed.directory / "reports" / "report.md").read_text(encoding="utf-8")
    assert f"The full proposals are in `{governed.directory / 'govern' / 'proposals'}/<id>.json`" in page
    assert "50 nodes in 7 clusters, seed 3, scenario none." in page
    assert "took 0.0 s" not in page
    assert document["run"]["nodes"] == 50


@pytest.mark.quick
def test_the_file_of_a_forgotten_proposal_is_deleted(governed, monkeypatch):
    """Files that the journal has never known stay."""
    monkeypatch.setattr("state.journal.records.RECORDS_KEPT", 1)
    governed.drift()
    governed.write("p-rejected")
    assert governed.decide("p-rejected", approve=False).accepted
    folder = governed.directory / "govern" / "proposals"
    (folder / "p-foreign.json").write_text("{}")
    governed.report()
    known = {proposal["id"] for proposal in governed.daemon.proposals()}
    assert "p-rejected" not in known
    assert {file.stem for file in folder.glob("*.json")} == {*known, "p-foreign"}
