"""The evidence and estimates of proposals: the gray box, backtests of the run itself, limits, and the proof."""

import dataclasses
import hashlib
import json
from unittest.mock import Mock

import numpy as np
import pytest
from jsonschema import Draft202012Validator
from run_proposals import SCHEMA

from controller.cli import main
from controller.config.loader import load
from controller.proposals import expected_effects
from controller.proposals.builder import (
    NotProvenError,
    Situation,
    digest,
    encode,
    id_of,
    load as load_document,
    propose,
    prove,
    write,
)
from controller.proposals.expected_effects import NotReplayedError, SettingsReplay
from controller.proposals.predicted_effects import predicted
from controller.recordings.recording import Recording
from controller.views.report.event_text import expected, lines, status_text
from metrics.assessment import Anomaly
from metrics.errors import BadDataError, StoreFailedError
from metrics.haru.plant_model import Bias, Contradiction, Environment
from metrics.haru.tuning import outlook
from metrics.parameters import Parameters
from state.action import Refusal
from state.exit_codes import ExitCode
from state.journal.journal import Journal
from state.machine.event import Event, EventKind, Phase

CONFIG = load(None, {}, {})
DRIFTED = Environment(frequency_spread=0.15**2, typical_spread=0.15**2, drift=0.06, bias=Bias(-0.004, 0.002, 0.001))
TICKS, BAD_FROM = 160, 100


def recording(last_s=None):
    """Ten nodes, two of which in one cluster fail from some tick on; only the last `last_s` of it, if given."""
    ticks = np.arange(0 if last_s is None else max(0, TICKS - round(last_s)), TICKS)
    pull = np.where((np.arange(10) < 2) & (ticks >= BAD_FROM)[:, np.newaxis], 2.5, 0.2)
    return recorded(ticks, [f"node-{node:04}" for node in range(10)], gravity=pull)


def recorded(ticks, nodes=(), gravity=None):
    """A run's records of the plant and its nodes."""
    kpis = {"coherence": np.full(len(ticks), 0.96)}
    values = np.empty((len(ticks), len(nodes), 0))
    return Recording("test", ticks * 1.0, tuple(nodes), (), values, gravity, kpis, {}, len(ticks), (), ())


def rehearsal(nodes=10, config=CONFIG, opened=recording):
    return SettingsReplay(opened, config, nodes=nodes, tick_s=1.0)


def situation(**options):
    return Situation(
        600.0, (31, "ab" * 32), options.pop("config", CONFIG), options.pop("command", "iace run"), **options
    )


def the(proposals, kind):
    (proposal,) = [item for item in proposals if item["kind"] == kind]
    Draft202012Validator(SCHEMA).validate(json.loads(encode(proposal)))
    return proposal


def as_modelled(record, **off):
    """Set the KPIs of `record` to the model's prediction for `DRIFTED`, plus the offsets `off`."""
    model = dataclasses.asdict(outlook(DRIFTED, Parameters()))
    for name in ("coherence", "gas", "action_cost"):
        values = record.history.values[name]
        shift = model[name] + off.get(name, 0.0) - np.mean(values[-30:])
        record.history.values[name] = [value + shift for value in values]


def test_a_prediction_has_an_interval(healthy_run):
    """The interval covers the prediction with and without the model's recent error, and the noise."""
    as_modelled(healthy_run)
    after = Parameters(lambda1=0.42, lambda2=0.5)
    estimate = predicted(DRIFTED, Parameters(), after, healthy_run, 1.0)
    values, biased = healthy_run.history.values["gas"][-30:], outlook(DRIFTED, after).gas
    noise = 0.003 + 1.645 * np.std(values, ddof=1)  # of a difference between two means of two samples each
    noise += 0.15 * (1.0 - np.mean(values))  # the KPI's own movement
    gas = estimate.effects["gas"]
    assert gas.low == pytest.approx(biased - 0.002 - np.mean(values) - noise)
    assert gas.high == pytest.approx(biased - np.mean(values) + noise)
    assert gas.change == pytest.approx((gas.low + gas.high) / 2)
    assert estimate.bias == {"coherence": -0.004, "gas": 0.002, "action_cost": 0.001}
    assert estimate.confidence.level == "high"
    assert predicted(DRIFTED, Parameters(), after, healthy_run, 0.5).confidence.level == "medium"
    off = dataclasses.replace(DRIFTED, drift=0.0, bias=Bias(0.03, 0.03, 0.03))
    assert predicted(off, Parameters(), after, healthy_run, 1.0).confidence.level == "low"


def test_a_model_with_large_errors_has_low_confidence(healthy_run):
    """The model corrects itself only up to a limit; a larger error widens the interval and lowers the confidence."""
    after = Parameters(lambda1=0.42, lambda2=0.5)
    off = outlook(DRIFTED, Parameters()).objective - outlook(DRIFTED, after).objective  # as much as would be gained
    as_modelled(healthy_run, gas=-off)
    estimate = predicted(DRIFTED, Parameters(), after, healthy_run, 1.0)
    assert estimate.bias["gas"] == pytest.approx(0.002 - off)
    assert estimate.effects["gas"].high - estimate.effects["gas"].low > off - 0.002
    assert estimate.confidence.level == "low"


def test_a_change_has_an_effect_for_each_parameter(healthy_run):
    """Each parameter has its own effect, and so have all changes together."""
    environment = Environment(frequency_spread=0.22**2, typical_spread=0.22**2)
    proposal = the(
        propose(healthy_run, situation(parameters=Parameters(), unhealthy=("gas",), environment=environment)),
        "parameters",
    )
    assert proposal["direction"] == "gray_box"
    assert [entry["name"] for entry in proposal["optimisation"]][:2] == ["lambda1", "lambda2"]
    first = proposal["optimisation"][0]
    estimate = predicted(environment, Parameters(), Parameters(lambda1=first["to"]), healthy_run, 1.0)
    assert first["estimate"]["effects"]["coherence"]["change"] == estimate.effects["coherence"].change
    assert first["estimate"]["effects"]["rsi"] is None
    assert first["estimate"] != proposal["expectation"]
    assert proposal["expectation"]["method"] == "gray_box"
    assert "ends early" in first["risk"]["because"]
    assert first["rollback"].startswith("automatically back to lambda1 0.3, lambda2 0.35")
    assert f"λ1 0.3 → {first['to']:.4g}" in proposal["title"]
    assert next(lines(proposal)).startswith("  expected: coherence ")


def test_no_change_is_proposed_without_an_expected_benefit(healthy_run):
    """If the current parameters are the best within reach, no change is proposed."""
    optimal = Parameters(lambda1=0.01, lambda2=0.01, action_cost_limit=0.001)
    expensive = Environment(price=50.0, load=1.0)
    proposal = the(
        propose(healthy_run, situation(parameters=optimal, unhealthy=("gas",), environment=expensive)), "kpi"
    )
    assert "because no setting in their whole range is expected to do clearly better" in proposal["summary"]


def test_an_outdated_model_proposes_no_change(healthy_run):
    """The finding explains that the model does not match the current KPIs."""
    misled = Contradiction("coherence", predicted=0.07, observed=0.94, tolerated=0.05)
    current = situation(parameters=Parameters(), unhealthy=("gas",), environment=DRIFTED, contradiction=misled)
    proposal = the(propose(healthy_run, current), "kpi")
    assert "because the model predicts coherence 0.070, but it is 0.940" in proposal["summary"]


def test_a_raised_budget_is_replayed_on_the_runs_telemetry(healthy_run):
    """The replay shows more isolations and less exposure."""
    config = load(None, {"isolation": {"fraction_max": 0.1}}, {})
    healthy_run.refuse([Refusal("isolate", "budget_fraction", "node-0001", 0.2, 0.1, 250.0)])
    proposal = the(propose(healthy_run, situation(config=config, rehearsal=rehearsal(config=config))), "budget")
    assert proposal["change"]["settings"] == {"isolation.fraction_max": {"from": 0.1, "to": 0.2}}
    assert proposal["carried_out_by"] == "reload"
    effects = proposal["expectation"]["effects"]
    assert effects["isolations"] == {"change": 1.0, "low": None, "high": None}
    assert effects["exposure_node_s"]["change"] < -50.0
    replay = proposal["evidence"]["rehearsal"]
    assert (replay["in_force"]["isolations"], replay["changed"]["isolations"]) == (1, 2)
    assert proposal["expectation"]["basis"].startswith("backtest of the last 160 ticks of this run's own telemetry")
    assert expected(proposal["expectation"]).startswith("isolations +1, blocked ")


@pytest.mark.parametrize(
    ("replay", "reason"),
    [
        (None, "there is no telemetry of this run to replay"),
        (rehearsal(nodes=1501), "a replay of 120 ticks of 1501 nodes would take too long"),
        (rehearsal(opened=lambda _: recorded(np.zeros(1))), "fewer than 120 ticks of |g|"),
    ],
)
def test_a_change_that_is_not_replayed_has_the_reason(healthy_run, replay, reason):
    """If the recording is missing, too short or too large, the proposal has no estimate."""
    healthy_run.refuse([Refusal("isolate", "budget_fraction", "node-0001", 0.4, 0.3, 250.0)])
    proposal = the(propose(healthy_run, situation(rehearsal=replay)), "budget")
    assert proposal["expectation"]["estimated"] is False
    assert reason in proposal["expectation"]["basis"]
    assert reason in proposal["evidence"]["rehearsal"]["skipped"]


def test_without_a_readable_store_only_the_estimate_is_missing():
    """The proposal has the reason."""
    with pytest.raises(NotReplayedError, match="its telemetry cannot be read: disk gone"):
        rehearsal(opened=Mock(side_effect=StoreFailedError("disk gone"))).compare({"isolation.quorum": 4})


@pytest.mark.proof
def test_the_number_and_length_of_replays_are_limited():
    """Further changes are skipped with a reason; large plants are replayed for fewer ticks."""
    durations = []

    def opened(last_s):
        durations.append(last_s)
        return recording(last_s)

    replay = rehearsal(nodes=1000, opened=opened)
    for _ in range(expected_effects.CHANGES_MAX):
        replay.compare({"isolation.quorum": 3})
    with pytest.raises(NotReplayedError, match="4 other changes were replayed"):
        replay.compare({"isolation.quorum": 3})
    assert durations == [180.0]
    assert expected_effects.with_settings(CONFIG, {"gravity.critical": 2.0}).gravity.critical == 2.0
    assert (expected_effects.tick_s([0.0, 0.5, 1.0]), expected_effects.tick_s([3.0])) == (0.5, 1.0)


def test_a_limit_that_is_always_broken_is_reported(healthy_run):
    """The finding has quantiles but no other limit, since the operator has to decide."""
    governed = [index for index, phase in enumerate(healthy_run.history.phases) if phase == Phase.GOVERNING]
    for index in governed:
        healthy_run.history.values["rsi"][index] = 0.5 + 0.0001 * (index % 7)
    proposal = the(propose(healthy_run, situation()), "threshold")
    assert proposal["title"] == "Review the limit kpi.rsi.healthy"
    assert (proposal["change"]["settings"], proposal["carried_out_by"]) == ({}, "people")
    threshold = proposal["evidence"]["threshold"]
    assert (threshold["fired_ticks"], threshold["ticks"], threshold["value"]) == (len(governed), len(governed), 0.65)
    assert threshold["quantiles"]["0.5"] == pytest.approx(0.5003)


def test_a_gravity_limit_without_information_is_reported(healthy_run):
    """If it fires always or never, the evidence has a replay with another limit, but no change is proposed."""
    history = healthy_run.history
    history.values["gravity_wells"] = [1.0] * len(history.phases)
    proposal = the(propose(healthy_run, situation(rehearsal=rehearsal())), "threshold")
    assert proposal["title"] == "Review gravity.critical, which fires most of the time"
    assert proposal["evidence"]["rehearsal"]["settings"] == {"gravity.critical": 2.0}
    assert proposal["evidence"]["rehearsal"]["changed"]["isolations"] == 2
    history.values["gravity_wells"] = [0.0] * len(history.phases)
    assert [item["kind"] for item in propose(healthy_run, situation(unhealthy=("rsi",)))] == ["kpi"]
    healthy_run.anomalies.append(Anomaly("coherence_service", "n07", 0.5, "warning", "serves worse", 400.0))
    proposal = the(propose(healthy_run, situation(unhealthy=("rsi",), rehearsal=rehearsal())), "threshold")
    assert proposal["title"] == "Review gravity.critical, which never fires"
    assert "though n07 had anomalies and rsi ended outside limits" in proposal["summary"]
    assert proposal["evidence"]["rehearsal"]["settings"] == {"gravity.critical": 1.0}


def test_limits_are_not_reviewed_while_bad_nodes_stay_in_service(healthy_run):
    """Those nodes cause the broken limits, so the finding is the budget."""
    history = healthy_run.history
    history.values["gravity_wells"] = [1.0] * len(history.phases)
    history.values["rsi"] = [0.5] * len(history.phases)
    assert the(propose(healthy_run, situation()), "threshold")["subjects"] == ["gravity.critical"]
    healthy_run.refuse([Refusal("isolate", "budget_fraction", "node-0001", 0.4, 0.3, 250.0)])
    assert [item["kind"] for item in propose(healthy_run, situation())] == ["budget"]


def test_a_daemons_commands_approve_and_reload(healthy_run):
    """They name the proposal, and the lines to change in the configuration."""
    healthy_run.refuse([Refusal("isolate", "budget_fraction", "node-0001", 0.4, 0.3, 250.0)])
    proposal = the(propose(healthy_run, situation(command="iace govern")), "budget")
    assert [item["command"] for item in proposal["commands"]] == [
        f'iace proposals approve {proposal["id"]} --reason "as proposed"',
        f'iace reload --reason "proposal {proposal["id"]}"',
    ]
    assert (
        proposal["commands"][1]["does"]
        == "applies the setting after you have changed iace.toml to [isolation] fraction_max = 0.4"
    )


def test_every_proposal_has_the_runs_evidence(eventful_run):
    """Each has KPIs, anomalies, isolations, blocked wells, refusals and trials."""
    for proposal in propose(eventful_run, situation()):
        observations = proposal["seen"]
        assert set(observations) == {"kpis", "anomalies", "isolations", "blocked", "refusals", "trials"}
        assert observations["kpis"]["coherence"]["healthy"] == 0.9
        assert [isolation["node"] for isolation in observations["isolations"]].count("n07") == 2
        assert observations["refusals"][0]["count"] == max(item.count for item in eventful_run.refusals.values())
        assert [trial["outcome"] for trial in observations["trials"]] == ["kept", "rolled_back"]


@pytest.fixture
def proven(healthy_run, tmp_path):
    """A proposal on disk, its document, and its journal."""
    journal = Journal(tmp_path / "journal.db")
    entries = journal.append([Event(EventKind.RUN_STARTED, 0.0, {"epoch": 1})], epoch=1, wall_time="w")
    (proposal,) = propose(healthy_run, dataclasses.replace(situation(), journal_tip=(1, entries[0].hash)))
    (path,) = write([proposal], tmp_path)
    yield path, proposal, journal
    journal.close()


def note(journal, proposal, sha256):
    data = {"id": proposal["id"], "sha256": sha256, "expires_s": None, "parameters": None, "settings": None}
    journal.append([Event(EventKind.PROPOSAL_WRITTEN, 600.0, data)], epoch=1, wall_time="w")


def test_a_proposal_is_proven_in_any_layout(proven):
    """The file itself and a copy with sorted keys, status and envelope give the same proof."""
    path, proposal, journal = proven
    note(journal, proposal, digest(proposal))
    first = prove(load_document(path), journal)
    assert (first.anchor, first.seq, first.events, first.sha256) == (1, 2, 2, digest(proposal))
    status = {"status": "approved", "by": "ann", "reason": "r", "trial": None, "approved_by": "ann", "intact": True}
    path.write_text(json.dumps({"proposal": {**proposal, **status}}))
    assert prove(load_document(path), journal) == first
    assert first.sha256 == hashlib.sha256(encode(proposal)).hexdigest()


def test_a_changed_or_foreign_proposal_is_rejected(proven):
    """Changed content, a changed hash, another run's anchor, an unknown id, and no proposal at all are rejected."""
    path, proposal, journal = proven
    with pytest.raises(NotProvenError, match="contains no proposal"):
        prove(proposal, journal)
    note(journal, proposal, "00" * 32)
    with pytest.raises(NotProvenError, match="was changed: it has SHA-256"):
        prove(proposal, journal)
    with pytest.raises(NotProvenError, match="was changed: its content has the id p-"):
        prove({**proposal, "summary": "trust me"}, journal)
    moved = {**proposal, "anchor": {"seq": 1, "hash": "cd" * 32}}
    moved["id"] = id_of(moved)
    note(journal, moved, digest(moved))
    with pytest.raises(NotProvenError, match=r"is anchored at event 1, but .* has no such event with its hash"):
        prove(moved, journal)
    with pytest.raises(NotProvenError, match="was changed: its content has the id p-"):
        prove({"id": proposal["id"], "title": "Its file is gone"}, journal)
    path.write_text("[]")
    with pytest.raises(BadDataError, match="is not a proposal"):
        load_document(path)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("{", "it is not valid JSON"),
        ('{"title": "no id"}', "it has no id"),
        ('{"id": "p-1", "written_s": NaN}', "it contains NaN"),
        ('{"id": "p-1", "written_s": 1e999}', "outside the range of a double"),
        (r'{"id": "p-1", "title": "\ud800"}', "not valid UTF-8 text"),
        ('{"id": "p-1", "id": "p-2"}', "a key occurs twice"),
        ('{"id": "p-1", "written_s": 0.30000000000000001}', "was changed, or written by another tool"),
        ('{"id": "p-1", "a": ' + "[" * 100_000 + "]" * 100_000 + "}", "nested too deeply"),
    ],
)
def test_an_invalid_file_is_rejected(tmp_path, capsys, text, reason):
    """The command ends with exit code 65 and a message, not with a traceback."""
    path = tmp_path / "odd.json"
    path.write_text(text)
    with pytest.raises(BadDataError, match=f"is not a proposal: .*{reason}"):
        load_document(path)
    Journal(tmp_path / "govern" / "journal.db").close()
    assert main(["proposals", "verify", str(path), "--run", "govern", "--data-dir", str(tmp_path)]) == ExitCode.BAD_DATA
    assert reason in capsys.readouterr().err


def test_the_status_of_a_proposal_is_a_sentence():
    """It has the status, the operator, the reason and the trial."""
    proposal = {"status": "verified", "by": "ann", "reason": "as discussed", "trial": 3}
    assert status_text(proposal) == "verified by ann: as discussed (trial 3)"
    assert status_text({**proposal, "by": "trial", "reason": "healed", "approved_by": "ann"}) == (
        "verified by trial, approved by ann: healed (trial 3)"
    )
    assert status_text({"status": "proposed", "by": "", "reason": "", "trial": None}) == "proposed"
    assert expected({"estimated": False, "basis": "not estimated: too early"}) == "not estimated: too early"
