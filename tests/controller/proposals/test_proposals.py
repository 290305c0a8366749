"""Improvement proposals: the findings that lead to them, their effects and evidence, and commands that work."""

import copy
import errno
import hashlib
import json
import shlex
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from jsonschema import Draft202012Validator
from run_proposals import COMMAND, SCHEMA, add, of_kind, proposals, situation

from controller import cli
from controller.config.loader import load
from controller.loop import daemon_process, run
from controller.loop.proposal_terms import ProposalFailedError
from controller.proposals import builder as module
from controller.proposals.builder import clear, digest, write, written
from controller.proposals.expected_effects import NotReplayedError, SettingsReplay
from controller.proposals.findings import Finding, instructions_for
from controller.proposals.improvement import new_proposals
from controller.views.report import report_files
from controller.views.report.run_summary import PROPOSALS_MAX
from metrics.errors import NotPermittedError
from metrics.kpi import CATALOGUE
from metrics.parameters import Parameters
from state.action import Refusal
from state.machine.event import EventKind


def test_a_healthy_run_proposes_no_change(healthy_run):
    """The only proposal has the distance of every KPI from its limit."""
    (proposal,) = proposals(healthy_run)
    assert (proposal["kind"], proposal["title"], proposal["commands"]) == ("none", "Change nothing", [])
    assert proposal["change"] == {"settings": {}, "parameters": {}}
    assert proposal["evidence"]["margins"].keys() == {name for name, kpi in CATALOGUE.items() if kpi.limit}
    assert proposal["evidence"]["margins"]["coherence"] == pytest.approx(0.062, abs=0.001)
    assert "coherence +0.062" in proposal["summary"]
    healthy_run.history.values = {}
    (proposal,) = proposals(healthy_run)
    assert proposal["summary"].endswith("Margins over the last ticks: none is known.")


@pytest.mark.parametrize("name", ["healthy_run", "eventful_run"])
def test_proposals_follow_their_schema(name, request):
    """Every proposal is valid under the published schema; `proposals` checks it each time."""
    Draft202012Validator.check_schema(SCHEMA)
    record = request.getfixturevalue(name)
    add(record, EventKind.STORM_DETECTED, 400.0, bad=30, assessed=50, fraction=0.6)
    assert proposals(record, parameters=Parameters(), unhealthy=("coherence", "rsi"))


def test_an_id_depends_on_the_content(eventful_run):
    """The id is a hash of the content: a name or the wall-clock time has no effect, the journal's latest event has."""
    again = copy.deepcopy(eventful_run)
    again.run_id, again.wall_started = "other", "2031-01-01T00:00:00Z"
    first, second = proposals(eventful_run), proposals(again)
    assert first == second
    moved = proposals(eventful_run, tip=(32, "cd" * 32))
    assert {item["id"] for item in moved}.isdisjoint(item["id"] for item in first)
    content = {name: value for name, value in first[0].items() if name not in ("id", "commands")}
    canonical = json.dumps(content, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()
    assert first[0]["id"] == "p-" + hashlib.sha256(canonical).hexdigest()[:12]
    assert first[0]["anchor"] == {"seq": 31, "hash": "ab" * 32}


def test_isolations_by_operators_are_no_finding(eventful_run):
    """An operator's isolations are no evidence against a node, however many there are."""
    for item in eventful_run.events:
        if item.event.kind is EventKind.ISOLATION_INTENDED:
            item.event.data["by"] = "ada"
    assert of_kind(proposals(eventful_run), "node") == []


def test_values_that_are_in_force_need_no_proposal(eventful_run):
    """A proposal leaves something to decide; the status has the values that trials have kept."""
    assert of_kind(proposals(eventful_run, parameters=Parameters(lambda2=0.4375)), "parameters") == []


def test_a_step_without_a_trial_has_no_estimate(healthy_run):
    """Without a model there is no estimate; the command makes the next run try it."""
    (proposal,) = proposals(healthy_run, parameters=Parameters(), unhealthy=("coherence",))
    assert proposal["change"]["parameters"] == {
        "lambda1": {"from": 0.3, "to": 0.45},
        "lambda2": {"from": 0.35, "to": 0.525},
    }
    assert proposal["expectation"]["estimated"] is False
    assert (
        proposal["expectation"]["basis"]
        == "not estimated: IACE has no model of this, and has not measured these values"
    )
    assert (set(proposal["expectation"]["effects"].values()), proposal["carried_out_by"]) == ({None}, "trial")
    assert proposal["commands"][0]["command"] == f"IACE_HEALING__AUTO_APPLY=true {COMMAND} --ticks 600"


def test_no_step_is_proposed_for_a_kpi_without_parameters(healthy_run):
    """The couplings do not affect RSI, and a plant may not show its parameters at all."""
    (proposal,) = proposals(healthy_run, parameters=Parameters(), unhealthy=("rsi",))
    assert (proposal["kind"], proposal["change"]["parameters"]) == ("kpi", {})
    assert "because no parameter affects these KPIs" in proposal["summary"]
    (proposal,) = proposals(healthy_run, unhealthy=("coherence",))
    assert "the system does not show its parameters" in proposal["summary"]


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        ({"wells": ["c3"]}, "because c3 still dragged coherence down"),
        ({"doubted": True}, "because the sensors contradict the results of the transactions"),
    ],
)
def test_no_step_is_proposed_on_unreliable_evidence(healthy_run, facts, reason):
    """With a well in service, or unreliable sensors, KPIs outside limits are no reason to change a coupling."""
    options = {"parameters": Parameters(), "unhealthy": ("coherence",)}
    assert [item["kind"] for item in proposals(healthy_run, **options)] == ["parameters"]
    (proposal,) = proposals(healthy_run, **options, **facts)
    assert (proposal["kind"], proposal["change"]["parameters"]) == ("kpi", {})
    assert reason in proposal["summary"]


def test_doubted_sensors_come_first(eventful_run):
    """Contradictory evidence is reported before all findings that depend on it."""
    add(eventful_run, EventKind.SENSORS_DOUBTED, 300.0, disagreement=0.12, ticks=30)
    proposed = proposals(eventful_run)
    assert (proposed[0]["kind"], proposed[0]["evidence"]["moments"][0]["disagreement"]) == ("sensors", 0.12)


def test_every_command_sets_settings_that_exist(eventful_run):
    """The variables in each command are valid settings with the proposed values."""
    eventful_run.refuse(Refusal("isolate", "rate_limit", "n09", 0.1, 1.0, float(at_s)) for at_s in range(20))
    for proposal in proposals(eventful_run, parameters=Parameters(), unhealthy=("coherence",)):
        for item in proposal["commands"]:
            arguments = item["command"].split()
            environ = dict(word.split("=") for word in arguments if word.startswith("IACE_"))
            config = load(None, {}, environ)
            for path, change in proposal["change"]["settings"].items():
                section, key = path.split(".")
                assert getattr(getattr(config, section), key) == change["to"]
            assert COMMAND in item["command"]


def test_proposals_are_written_to_files_named_by_id(eventful_run, tmp_path):
    """One file for each proposal, with the SHA-256 that is in the journal."""
    proposed = proposals(eventful_run)
    paths = write(proposed, tmp_path / "proposals")
    assert [path.name for path in paths] == [f"{item['id']}.json" for item in proposed]
    for path, item in zip(paths, proposed, strict=True):
        assert json.loads(path.read_bytes()) == item
        assert hashlib.sha256(path.read_bytes()).hexdigest() == digest(item) == written(item).sha256
        assert list(json.loads(path.read_bytes())) == sorted(item)
    assert sorted((tmp_path / "proposals").iterdir()) == sorted(paths)


def test_proposals_that_cannot_be_written_fail_the_phase(healthy_run, tmp_path, monkeypatch):
    """A full disk gives an error with the remedy."""
    monkeypatch.setattr(module, "write_atomically", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(ProposalFailedError, match=r"cannot be written to .*: No space left on device"):
        write(proposals(healthy_run), tmp_path)


def test_the_proposals_of_earlier_runs_are_removed(tmp_path):
    """Only those: neither this run's, nor other files."""
    names = {"p-0123456789ab.json", "p-00000000000f.json", "p-mine.json", "notes.txt", "p-0123456789ab.json.orig"}
    for name in names:
        (tmp_path / name).write_text("{}")
    clear(tmp_path, but={"p-00000000000f"})
    assert {path.name for path in tmp_path.iterdir()} == names - {"p-0123456789ab.json"}
    clear(tmp_path / "missing", but=())
    clear(tmp_path / "notes.txt", but=())


def test_an_old_proposal_that_cannot_be_removed_is_an_error(tmp_path, monkeypatch):
    """It could be mistaken for one of this run."""
    (tmp_path / "p-0123456789ab.json").write_text("{}")

    monkeypatch.setattr(Path, "unlink", Mock(side_effect=PermissionError(errno.EACCES, "Permission denied")))
    with pytest.raises(NotPermittedError, match=r"name another with --report"):
        clear(tmp_path, but=())


DAEMON = "iace govern"


def isolate(record, node, at_s=300.0, *, verified=True, **components):
    key = f"isolate-{node}-{at_s:g}"
    data = {"key": key, "node": node, "cluster": "c1", "gravity": 2.0, "until_s": at_s + 900.0, "offence": 1}
    components = {"h": 0.1, "q": 0.2, "k": 1.9, **components}
    add(record, EventKind.ISOLATION_INTENDED, at_s, **data, components=components, reason="|g| 2.00 above 1.5")
    if verified:
        add(record, EventKind.ISOLATION_VERIFIED, at_s + 1.0, key=key, node=node)


class Replayed(SettingsReplay):
    """Totals that do, or do not, differ with the settings."""

    def __init__(self, isolations):
        super().__init__(None, load(None, {}, {}), nodes=50, tick_s=1.0)
        self.isolations = isolations

    def compare(self, settings):
        assert settings
        names = ("isolations", "blocked", "storms", "exposure_node_s", "collateral_node_s")
        now = {"totals": dict.fromkeys(names, 3.0)}
        return now, {"totals": {**now["totals"], "isolations": self.isolations}}, "a replay"


def held(record, guard, subjects, values, times_s):
    """The guard refuses all of these nodes at each of these times, one tick after the other."""
    lived_s = record.history.plant_time_s
    for at_s in times_s:
        record.history.plant_time_s = [at_s - 1.0, at_s]
        record.refuse([Refusal("isolate", guard, subject, *values, at_s) for subject in subjects])
    record.history.plant_time_s = lived_s


def waiting(record, count=12):
    held(record, "rate_limit", ["n01"], (0.4, 1.0), [float(at_s) for at_s in range(count)])


def refused(guard, observed, limit, nodes=("n01",)):
    return guard, nodes, (observed, limit)


@pytest.mark.parametrize(
    ("settings", "refusals", "change"),
    [
        ({}, refused("budget_cluster", 1.0, 1 / 3), {}),
        ({}, refused("budget_cluster", 3 / 7, 1 / 3, ("n01", "n02")), {"cluster_fraction_max": (1 / 3, 0.4286)}),
        ({}, refused("budget_fraction", 0.32, 0.3), {"fraction_max": (0.3, 0.32)}),
        ({"fraction_max": 0.05}, refused("budget_fraction", 0.07, 0.05), {"fraction_max": (0.05, 0.07)}),
        ({"fraction_max": 0.05}, refused("budget_fraction", 0.28, 0.05), {"fraction_max": (0.05, 0.28)}),
        # Together these three of fifty nodes need more.
        (
            {"fraction_max": 0.05},
            refused("budget_fraction", 0.06, 0.05, ("n01", "n02", "n03")),
            {"fraction_max": (0.05, 0.1)},
        ),
        ({"absolute_max": 2}, refused("budget_absolute", 3.0, 2.0), {"absolute_max": (2, 3)}),
        ({}, refused("quorum", 2.0, 3.0), {}),
        ({}, refused("evidence_nodes", 4.0, 5.0), {}),
        # Of rate and share, the setting that allows more isolations applies; a share is at most 1.
        ({"rate_share": 0.12}, refused("rate_limit", 0.4, 1.0), {"rate_share": (0.12, 0.24)}),
        ({"rate_share": 0.05}, refused("rate_limit", 0.4, 1.0), {"rate_per_minute": (5.0, 10.0)}),
        ({"rate_share": 0.6}, refused("rate_limit", 0.4, 1.0), {}),
    ],
)
def test_a_limit_is_raised_as_far_as_the_refusals_need(healthy_run, settings, refusals, change):
    """No budget is raised to more than half of the nodes, and no limit can replace missing nodes."""
    held(healthy_run, *refusals, [float(at_s) for at_s in range(12)])
    (proposal,) = proposals(healthy_run, {"isolation": settings})
    changed = {f"isolation.{name}": {"from": old, "to": new} for name, (old, new) in change.items()}
    assert (proposal["kind"], proposal["change"]["settings"]) == ("budget", changed)
    assert f"kept {' '.join(refusals[1])}" in proposal["summary"].replace(",", "") or "delayed" in proposal["summary"]
    assert proposal["commands"]


@pytest.mark.parametrize(
    ("refusals", "times_s"),
    [
        (refused("look_again", 1.0, 2.0), [5.0]),  # temporary
        (refused("window_closing", 1.0, 2.0), [5.0]),
        (refused("state", 1.0, 2.0), [5.0]),
        (refused("rate_limit", 1.0, 2.0), [5.0]),  # a short wait for a token
        (refused("rate_limit", 0.4, 1.0), [7200.0 * number for number in range(1, 13)]),  # separate waits
        (refused("budget_absolute", 3.0, 2.0), [5.0]),  # under an earlier limit
    ],
)
def test_some_refusals_call_for_no_change(healthy_run, refusals, times_s):
    """They were temporary, or are no evidence about the present limits."""
    held(healthy_run, *refusals, times_s)
    assert [item["kind"] for item in proposals(healthy_run)] == ["none"]


def test_a_limit_without_effect_in_a_replay_is_not_changed(healthy_run):
    """The evidence has the replay, and the proposal is to repair the nodes."""
    waiting(healthy_run)
    (proposal,) = of_kind(proposals(healthy_run, rehearsal=Replayed(3.0)), "budget")
    assert (proposal["carried_out_by"], proposal["change"]["settings"]) == ("people", {})
    assert proposal["title"] == "Repair n01, delayed by isolation.rate_share"
    assert "gave the same result, so there is no evidence that raising it would help" in proposal["summary"]
    assert proposal["evidence"]["rehearsal"]["settings"] == {"isolation.rate_share": 0.5}
    assert proposal["expectation"]["estimated"] is False
    (proposal,) = of_kind(proposals(healthy_run, rehearsal=Replayed(5.0)), "budget")
    assert (proposal["carried_out_by"], proposal["expectation"]["effects"]["isolations"]["change"]) == ("reload", 2.0)


def test_refusals_are_counted_for_each_limit(healthy_run):
    """After a reload only refusals under the new limit count."""
    held(healthy_run, "budget_fraction", ["n01"], (0.06, 0.05), [float(at_s) for at_s in range(100)])
    healthy_run.new_limits()
    assert of_kind(proposals(healthy_run, {"isolation": {"fraction_max": 0.06}}), "budget") == []
    held(healthy_run, "budget_fraction", ["n01"], (0.08, 0.06), [float(at_s) for at_s in range(100, 5100)])
    (proposal,) = of_kind(proposals(healthy_run, {"isolation": {"fraction_max": 0.06}}), "budget")
    assert proposal["change"]["settings"] == {"isolation.fraction_max": {"from": 0.06, "to": 0.08}}
    assert [(item["limit"], item["count"]) for item in proposal["evidence"]["refusals"]] == [(0.06, 5000)]
    assert [(item.latest.limit, item.count) for item in healthy_run.refusals.values()] == [(0.05, 100), (0.06, 5000)]


def test_a_cluster_budget_is_not_replayed():
    """A replay treats all nodes as one cluster, so it has no information about that budget."""
    with pytest.raises(NotReplayedError, match="a replay treats all nodes as one cluster"):
        SettingsReplay(None, load(None, {}, {}), nodes=50, tick_s=1.0).compare({"isolation.cluster_fraction_max": 0.4})


def test_nodes_with_the_same_cause_are_one_proposal(healthy_run):
    """Thirty nodes with the same fault are one repair, and a node with another fault is a separate one."""
    for number in range(30):
        isolate(healthy_run, f"n{number:02}")
    isolate(healthy_run, "n77", k=0.0, q=2.5)
    service, direction = of_kind(proposals(healthy_run), "node")
    assert service["title"] == "Repair n00, n01, n02, n03, n04 and 25 more"
    assert service["summary"].startswith("30 nodes were isolated, mainly for their service (gravity 2: n00, n01")
    assert [item["node"] for item in service["evidence"]["isolations"]] == [f"n{number:02}" for number in range(30)]
    assert direction["title"] == "Repair n77"
    assert "was still isolated at the end, until 1200 s" in direction["summary"]
    assert (direction["change"]["settings"], [item["command"] for item in direction["commands"]]) == ({}, [COMMAND])


def test_repeatedly_isolated_nodes_are_one_proposal(healthy_run):
    """A longer back-off is proposed for all of them; if a replay shows no difference, only the repair."""
    for node in ("n01", "n02"):
        for at_s in (300.0, 400.0):
            isolate(healthy_run, node, at_s)
    (proposal,) = of_kind(proposals(healthy_run), "node")
    assert proposal["title"] == "Repair or replace n01, n02"
    assert "n01, n02 were isolated 2 times each, and 2 of 2 are still isolated at the end" in proposal["summary"]
    assert proposal["change"]["settings"] == {"isolation.backoff_base_s": {"from": 60.0, "to": 120.0}}
    assert proposal["commands"][0]["command"] == f"IACE_ISOLATION__BACKOFF_BASE_S=120 {COMMAND}"
    (proposal,) = of_kind(proposals(healthy_run, rehearsal=Replayed(3.0)), "node")
    assert (proposal["change"]["settings"], proposal["title"]) == ({}, "Repair or replace n01, n02")


def test_a_repair_has_commands_for_a_daemon(healthy_run):
    """The commands are valid, for the first node; a run is repeated once the nodes are repaired."""
    for node in ("node 0007", "node-0008"):
        isolate(healthy_run, node)
    (proposal,) = of_kind(proposals(healthy_run, command=DAEMON), "node")
    arguments = [shlex.split(item["command"])[1:] for item in proposal["commands"]]
    approve, exempt, restore = map(cli._parser().parse_args, arguments)
    assert approve.proposal == proposal["id"]
    assert exempt.node == restore.node == "node 0007"
    assert (exempt.kind, exempt.for_s, exempt.reason) == ("maintenance", 7200.0, "under repair")
    assert restore.reason == "repaired"
    assert "the same with each of the 1 other name" in proposal["commands"][1]["does"]
    (again,) = of_kind(proposals(healthy_run), "node")[0]["commands"]
    assert again["command"].startswith("iace run")


def exhausted(record, at_s=500.0):
    reason = "6 trials in a row did not help; at best I_eff 0.2797; no new trial for 600 s"
    add(record, EventKind.HEALING_EXHAUSTED, at_s, failed=6, exhaustions=1, until_s=at_s + 600.0, reason=reason)


def test_exhausted_healing_is_reported_with_its_reason(healthy_run):
    """The summary has the reason and the time of the next attempt, and there is no second proposal for the KPIs."""
    exhausted(healthy_run)
    (proposal,) = proposals(healthy_run, parameters=Parameters(), unhealthy=("rsi",))
    assert (proposal["kind"], proposal["title"]) == ("kpi", "Solve what healing could not")
    assert "at best I_eff 0.2797" in proposal["summary"]
    assert "What a person could do" in proposal["summary"]
    assert proposal["evidence"]["moments"][0]["until_s"] == 1100.0
    add(healthy_run, EventKind.TRIAL_KEPT, 590.0, trial=9, measured={}, healed=True)
    assert [item["title"] for item in proposals(healthy_run, parameters=Parameters(), unhealthy=("rsi",))] == [
        "rsi outside limits"
    ]


def test_exhausted_healing_ends_with_its_back_off(healthy_run):
    """If the KPIs are healthy by then, there is no finding; otherwise there is."""
    exhausted(healthy_run, at_s=-60.0)
    assert [item["kind"] for item in proposals(healthy_run)] == ["none"]
    assert "Healing has needed help since" in proposals(healthy_run, unhealthy=("rsi",))[0]["summary"]


def test_a_daemon_waits_for_actions_in_progress(healthy_run):
    """The KPIs may change soon; a run that ends in this state still explains why it proposes no change."""
    options = {"parameters": Parameters(), "unhealthy": ("coherence",), "under_way": "a trial"}
    (proposal,) = proposals(healthy_run, **options)
    assert "a trial is under way" in proposal["summary"]
    assert new_proposals(healthy_run, situation(command=DAEMON, **options), ()) == []


def again(record, earlier, status="proposed", **options):
    previous = [{**item, "status": status} for item in earlier]
    return new_proposals(record, situation(command=DAEMON, **options), previous)


def test_an_open_proposal_is_not_repeated_with_other_values(healthy_run):
    """That holds for other KPIs outside their limits, and for another raised budget."""
    first = again(healthy_run, [], unhealthy=("coherence",))
    assert [item["title"] for item in first] == ["coherence outside limits"]
    assert again(healthy_run, first, unhealthy=("coherence", "rsi")) == []
    assert [item["kind"] for item in again(healthy_run, first, "expired", unhealthy=("rsi",))] == ["kpi"]
    healthy_run.refuse([Refusal("isolate", "budget_fraction", "n01", 0.4, 0.3, 5.0)])
    first = again(healthy_run, [])
    assert [item["title"] for item in first] == ["Raise isolation.fraction_max to 0.4, or add nodes"]
    healthy_run.refuse([Refusal("isolate", "budget_fraction", "n02", 0.7, 0.3, 5.0)])
    assert again(healthy_run, first) == []
    assert again(healthy_run, first, "rejected") == []


def test_a_rejected_step_is_not_repeated_with_other_values(healthy_run):
    """The same couplings in the same direction count as the same step."""
    first = again(healthy_run, [], parameters=Parameters(), unhealthy=("coherence",))
    assert first[0]["subjects"] == ["lambda1 up", "lambda2 up"]
    assert again(healthy_run, first, "rejected", parameters=Parameters(lambda1=0.31), unhealthy=("coherence",)) == []


def test_a_repair_is_proposed_only_for_new_nodes(healthy_run):
    """Earlier proposals are not repeated; a node that has returned is a new finding."""
    isolate(healthy_run, "n01")
    first = again(healthy_run, [])
    assert [item["title"] for item in first] == ["Repair n01"]
    assert again(healthy_run, first) == []
    isolate(healthy_run, "n02", 350.0)
    (second,) = again(healthy_run, first)
    assert second["title"] == "Repair n02"
    isolate(healthy_run, "n01", 500.0)
    (third,) = again(healthy_run, [*first, second])
    assert third["title"] == "Repair or replace n01"
    assert again(healthy_run, [*first, second, third]) == []


def decided(record, proposal, status, at_s):
    add(record, EventKind.PROPOSAL_DECIDED, at_s, id=proposal["id"], status=status, by="ann", reason="reloaded")


@pytest.mark.parametrize("status", ["applied", "verified"])
def test_observations_before_an_applied_change_do_not_count(healthy_run, status):
    """Only later isolations and delays call for a further change."""
    for at_s in (300.0, 500.0):
        isolate(healthy_run, "n01", at_s)
    held(healthy_run, "rate_limit", ["n09"], (0.4, 1.0), [310.0 + number for number in range(12)])
    previous = again(healthy_run, [])
    assert [list(item["change"]["settings"]) for item in previous] == [
        ["isolation.backoff_base_s"],
        ["isolation.rate_share"],
    ]
    isolate(healthy_run, "n01", 610.0)  # after it was proposed, and before it was applied
    for item in previous:
        decided(healthy_run, item, "applied", 620.0)
    changed = {"isolation": {"backoff_base_s": 120.0, "rate_share": 0.5}}
    assert again(healthy_run, previous, status, overrides=changed) == []
    isolate(healthy_run, "n01", 700.0)
    (single,) = again(healthy_run, previous, status, overrides=changed)
    assert (single["title"], single["change"]["settings"]) == ("Repair n01", {})
    isolate(healthy_run, "n01", 900.0)
    held(healthy_run, "rate_limit", ["n08"], (0.4, 1.0), [910.0 + number for number in range(12)])
    nodes, rate = again(healthy_run, previous, status, overrides=changed)
    assert nodes["title"] == "Repair or replace n01"
    assert nodes["change"]["settings"] == {"isolation.backoff_base_s": {"from": 120.0, "to": 240.0}}
    assert [isolation["intended_at_s"] for isolation in nodes["evidence"]["isolations"]] == [700.0, 900.0]
    assert [refusal["subject"] for refusal in rate["evidence"]["refusals"]] == ["n08"]


def test_an_applied_change_without_a_time_ignores_earlier_observations(healthy_run):
    """If the record no longer has the time of the change, all earlier observations are ignored."""
    isolate(healthy_run, "n01", 300.0)
    isolate(healthy_run, "n01", 500.0)
    previous = again(healthy_run, [])
    assert again(healthy_run, previous, "verified") == []


def test_a_node_from_before_a_new_back_off_does_not_raise_it_again(healthy_run):
    """It needs repair, and no even longer back-off."""
    for at_s in (300.0, 500.0):
        isolate(healthy_run, "n01", at_s)
    previous = again(healthy_run, [])
    for at_s in (605.0, 610.0):
        isolate(healthy_run, "n02", at_s)
    decided(healthy_run, previous[0], "applied", 620.0)
    (other,) = again(healthy_run, previous, "applied", overrides={"isolation": {"backoff_base_s": 120.0}})
    assert (other["title"], other["change"]["settings"]) == ("Repair or replace n02", {})


def test_a_long_list_of_proposals_is_cut_in_the_report(healthy_run, tmp_path, monkeypatch):
    """The report names the folder of the complete proposals: by default the one next to the report."""
    monkeypatch.setattr(report_files, "kpis_png", lambda _record: b"picture")
    proposal = proposals(healthy_run, unhealthy=("rsi",)) * (PROPOSALS_MAX + 3)
    report_files.write(
        healthy_run, tmp_path, journal_tip=(1, "00"), proposals=proposal, proposals_dir=tmp_path / "kept"
    )
    page = (tmp_path / "report.md").read_text(encoding="utf-8")
    assert page.count("- **rsi outside limits**") == PROPOSALS_MAX
    assert f"- and 3 more in `{tmp_path}/kept`" in page
    assert f"The full proposals are in `{tmp_path}/kept/<id>.json`" in page
    report_files.write(healthy_run, tmp_path, journal_tip=(1, "00"), proposals=proposal[:1])
    page = (tmp_path / "report.md").read_text(encoding="utf-8")
    assert "The full proposals are in `proposals/<id>.json`" in page
    assert "more in" not in page


class StoppedError(Exception):
    """Ends a command as soon as its job is known."""


def job_of(monkeypatch, module, name, *arguments):
    """The job that a command line starts."""
    jobs = []

    def stop(job, _console, **_options):
        jobs.append(job)
        raise StoppedError

    monkeypatch.setattr(module, name, stop)
    monkeypatch.setattr(cli, "_crash_file", lambda _error: "")
    assert cli.main(arguments) == 70
    return jobs[0]


def test_the_command_repeats_the_run(tmp_path, monkeypatch):
    """The same configuration and scenario, with quoted file names, but without the output paths of the run."""
    config, scenario = tmp_path / "my file.toml", tmp_path / "mass.toml"
    config.write_text("[isolation]\nrate_share = 0.12\n")
    scenario.write_text('name = "mass"\ndescription = "none"\n')
    arguments = ["run", "--config", str(config), "--scenario", str(scenario), "--nodes", "15", "--allow-probes"]
    arguments += ["--data-dir", str(tmp_path / "d"), "--report", str(tmp_path / "r"), "--interval", "0.5"]
    job = job_of(monkeypatch, run, "execute", *arguments)
    assert f"--config '{config}' " in job.command
    assert f"--scenario {scenario} " in job.command
    program, *typed = shlex.split(job.command)
    assert (program, typed[-1]) == ("iace", "--report=reports-again")
    assert "--data-dir" not in typed
    again = job_of(monkeypatch, run, "execute", *typed)
    others = {name: getattr(job, name) for name in ("report_dir", "data_dir", "command", "release_command")}
    assert replace(again, **others) == job


@pytest.mark.proof
def test_the_commands_of_a_run_are_valid(iace, tmp_path):
    """The printed command, with a custom configuration and scenario, repeats the run with the change."""
    cwd = tmp_path / "run"
    cwd.mkdir()
    (cwd / "my file.toml").write_text("[isolation]\nfraction_max = 0.1\n")
    bad = '["node-0001", "node-0009", "node-0013"]'
    faults = f'[[fault]]\nkind = "byzantine"\nmagnitude = 2.0\nnodes = {bad}\nphase = "GOVERNING"\nafter_ticks = 5\n'
    (cwd / "mass.toml").write_text(f'description = "Bad nodes."\n{faults}')
    options = ("--nodes", 20, "--ticks", 60, "--seed", 5)
    first = iace("run", "--config", "my file.toml", "--scenario", "mass.toml", *options, cwd=cwd)
    raised = [item for item in first.report["proposals"] if item["title"].startswith("Raise isolation.fraction_max")]
    assert raised, [item["title"] for item in first.report["proposals"]]
    (command,) = raised[0]["commands"]
    arguments = shlex.split(command["command"])
    env = dict(word.split("=") for word in arguments if word.startswith("IACE_"))
    assert set(env) == {"IACE_ISOLATION__FRACTION_MAX"}
    again = iace(*arguments[arguments.index("iace") + 1 :], cwd=cwd, env=env)
    assert again.code in {0, 50, 51}, again.err
    report, report_again = (
        json.loads((cwd / name / "report.json").read_text()) for name in ("reports", "reports-again")
    )
    assert (report, report_again["run"]) == (first.report, report["run"])
    assert len(report_again["isolations"]) > len(report["isolations"])


def test_a_daemon_knows_its_own_configuration_file(tmp_path, monkeypatch):
    """The commands name the file given by option, by variable or by default."""
    (tmp_path / "my.toml").write_text("")
    job = job_of(monkeypatch, daemon_process, "govern", "govern", "--config", str(tmp_path / "my.toml"))
    assert job.config_file == tmp_path / "my.toml"
    monkeypatch.setenv("IACE_CONFIG", str(tmp_path / "my.toml"))
    assert job_of(monkeypatch, daemon_process, "govern", "govern").config_file == tmp_path / "my.toml"
    monkeypatch.delenv("IACE_CONFIG")
    assert job_of(monkeypatch, daemon_process, "govern", "govern").config_file == Path("iace.toml")


@pytest.mark.parametrize("report", [[], ["--report", "r"], ["--report=r"]])
def test_a_repeated_dry_run_acts_and_keeps_the_report(tmp_path, monkeypatch, report):
    """A dry run's command is not a dry run, and it does not overwrite the earlier report."""
    monkeypatch.chdir(tmp_path)
    command = job_of(monkeypatch, run, "execute", "run", "--dry-run", *report, "--nodes", "15").command
    assert command == "iace run --nodes 15 --report=reports-again"
    job = job_of(monkeypatch, run, "execute", *shlex.split(command)[1:])
    assert (job.dry_run, job.report_dir) == (False, Path("reports-again"))


@pytest.mark.parametrize("arguments", [("--dry",), ("--rep", "r"), ("--repo=r",)])
def test_no_option_is_abbreviated(capsys, arguments):
    """Printed commands use the full names of options."""
    for command in ("run", "govern"):
        with pytest.raises(SystemExit) as exit_:
            cli.main([command, *arguments])
        assert exit_.value.code == 2
    assert f"unrecognized arguments: {' '.join(arguments)}" in capsys.readouterr().err


def test_no_trial_is_proposed_for_fixed_parameters(healthy_run):
    """For a recording, the finding has this as the reason."""
    options = {"parameters": Parameters(), "unhealthy": ("gas",)}
    (trial,) = proposals(healthy_run, **options)
    assert (trial["kind"], trial["carried_out_by"]) == ("parameters", "trial")
    (reason,) = proposals(healthy_run, **options, settable=False)
    assert (reason["kind"], reason["carried_out_by"], reason["change"]["parameters"]) == ("kpi", "people", {})
    assert "because the system's parameters cannot be changed" in reason["summary"]


@pytest.mark.parametrize(
    ("value", "text"),
    [(2469.1356, "2469.1356"), (0.1, "0.1"), (1e-7, "1e-07"), (604.0, "604"), (12, "12"), (1e6, "1000000")],
)
def test_a_variable_has_the_exact_proposed_value(value, text):
    """No digit is lost, and a whole number has no fraction."""
    finding = Finding("budget", "t", "s", ("x",), settings={"isolation.backoff_base_s": (1.0, value)})
    (command,) = instructions_for(finding, load(None, {}, {}), "iace run", "iace.toml").commands
    assert command == (f"IACE_ISOLATION__BACKOFF_BASE_S={text} iace run", "runs again with the new setting")
