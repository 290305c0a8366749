"""The scoreboard's oracle, arithmetic and cache, and that it rejects both doing nothing and doing harm."""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pkgutil import resolve_name

import numpy as np
import pytest

from state.machine.event import Event, EventKind
from testbed.audit.situations import Affinity, Change, Kind, Setup, Situation
from testbed.repository import ROOT
from testbed.scoreboard import kinds, losses, products, references, tables, totals
from testbed.scoreboard.cache import cached_map, code_digest
from testbed.scoreboard.cases import draw_cases
from testbed.scoreboard.references import Reference, reference_of
from testbed.scoreboard.runs import Refused, Run, Variant
from testbed.scoreboard.scores import Score, score_all
from testbed.simulated.queueing_servers import Service
from testbed.simulated.random_fleets import Fleet

IDLE = Service(1, 4, 2, 0.1, 4.0, "steady", fault="only errors", fault_s=(10.0, 90.0), length_s=100.0)
BROKEN = Change(Kind.FAULT, ("web1",), 10.0, 90.0, "only errors")
COOKIES = Situation(Setup.HAPROXY, replace(IDLE, faulty=0), (BROKEN,), Affinity.VISIT, 1.0)
BUSY = replace(IDLE, load=0.8, fault="twice as slow")


def scored(unaided_s, oracle_s, iace_s, load=0.5, events=(), refusals=()):
    """A fleet whose costs are the same in each of 100 seconds."""
    unaided, oracle, iace = (np.full(100, cost_s / 100) for cost_s in (unaided_s, oracle_s, iace_s))
    run = Run(iace, list(events), list(refusals), 0, None)
    return Score(Fleet(replace(IDLE, load=load), 0.0), run, Reference(unaided, oracle, references.DRAIN, None))


@pytest.mark.parametrize(
    ("case", "actions"),
    [
        (Fleet(IDLE, 0.0), [references.DRAIN]),
        (Fleet(BUSY, 0.0), references.LOWER_WEIGHTS),
        (Fleet(replace(BUSY, load=0.95, fault="5 % errors", has_weights=False), 0.0), [references.NOTHING]),
        (COOKIES, [references.MAINTENANCE]),
        (replace(COOKIES, affinity=Affinity.HASH), [references.DRAIN]),
        (replace(COOKIES, changes=(BROKEN._replace(kind=Kind.CLIENT),)), [references.NOTHING]),
    ],
)
def test_the_oracle_takes_the_best_action_that_the_balancer_has(case, actions):
    """It gains whenever it acts."""
    reference = reference_of(case)
    assert reference.action in actions
    assert (reference.oracle_s.sum() < reference.unaided_s.sum()) == (reference.action != references.NOTHING)


def test_the_last_line_has_the_mean_the_sum_and_the_harm():
    """The mean caps each share, the sum leaves out a load of 95 %, and a loss within chance is no harm."""
    by_chance = replace(scored(1.0, 1.0, 1.25), chance_s=0.1)
    scores = [scored(5.0, 1.0, 3.0), scored(3.0, 2.0, 1.75), by_chance, scored(1.0, 1.0, 1.4, load=0.95)]
    assert tables.last_line(scores) == "gain 75 %, summed 60 %, worse off 1 of 4, worst 40 %, untrue 0"


@pytest.mark.parametrize(
    ("iace_s", "harmless_s", "reasons"),
    [(2.0, 1.0, []), (3.0, 1.0, ["gain"]), (1.0, 1.2, ["off"])],
    ids=["sound", "idle", "reckless"],
)
def test_doing_nothing_is_rejected_and_so_is_harm(iace_s, harmless_s, reasons):
    """A large gain in some fleets does not excuse harm in many others."""
    scores = [scored(3.0, 1.0, iace_s), scored(1.0, 1.0, harmless_s)] * 10
    assert [reason.split()[-1] for reason in totals.broken_limits(scores)] == reasons


@pytest.mark.parametrize(
    ("changes_s", "is_worse"), [([0.02] * 20, True), ([0.3, -0.25] * 10, False), ([0.0] * 20, False)]
)
def test_pairs_show_a_small_steady_loss_among_very_different_fleets(changes_s, is_worse, monkeypatch):
    """A larger mean loss that varies in sign may be chance."""
    monkeypatch.setattr(totals, "RESAMPLES", 200)
    costs_s = np.linspace(1.3, 2.6, 20)
    before, after = ([scored(3.0, 1.0, cost_s) for cost_s in side] for side in (costs_s, costs_s + changes_s))
    gain, *_ = totals.differences(before, after)
    assert gain.after - gain.before == pytest.approx(-np.mean(changes_s) / 2)
    assert gain.is_clearly_worse == is_worse


def test_each_second_of_loss_is_charged_to_one_stage():
    """A guard that only enforces an undo is charged to that undo, and other servers' events do not count."""
    steps = [
        (12, EventKind.ISOLATION_INTENDED, {"node": "web2"}),
        (30, EventKind.ISOLATION_INTENDED, {"weight_share": 0.5}),
        (31, EventKind.ISOLATION_VERIFIED, {}),
        (40, EventKind.RESTORATION_INTENDED, {"cause": "overload"}),
        (60, EventKind.ISOLATION_INTENDED, {}),
        (61, EventKind.ISOLATION_VERIFIED, {}),
        (83, EventKind.RESTORATION_INTENDED, {}),
    ]
    events = [Event(kind, at_s, {"node": "web1", **data}) for at_s, kind, data in steps]
    refusals = [Refused(at_s, "web1", "isolate", "capacity") for at_s in (16.0, 45.0)]
    score = scored(400.0, 0.0, 100.0, events=events, refusals=refusals)
    assert losses.losses_s(score) == {
        losses.NO_FAULT: 10,
        losses.DETECTION: 6,
        "guard `capacity`": 14,
        losses.UNVERIFIED: 2,
        losses.LOWER_WEIGHT: 9,
        "undo `overload`": 20,
        losses.DRAINED: 22,
        losses.PROBATION: 7,
        losses.AFTERWARDS: 10,
    }
    assert dict(tables.tables([score])["losses"])["reached by IACE"] == "75 %"


def test_long_faults_busy_services_and_pairs_have_rows_of_their_own():
    """The long faults are not part of the totals."""
    pair = replace(scored(3.0, 1.0, 3.0), case=Fleet(replace(IDLE, servers=2), 0.0))
    all_tables = tables.tables([scored(3.0, 1.0, 2.0), pair, scored(3.0, 1.0, 2.8, load=0.7)], [scored(3.0, 1.0, 1.2)])
    assert [row[3] for row in all_tables["kinds"]] == ["gain", "25 %", "90 %", "10 %", "0 %"]
    assert [row[1] for row in all_tables["totals"]] == ["cases", 3]


def test_copies_differ_from_their_cases_in_one_thing():
    """That is the length of the fault, or the restart."""
    cases = draw_cases(range(49), range(21))
    assert [fleet.service.fault_s for fleet in kinds.with_long_faults(cases)] == [(150.0, 1950.0)] * 3
    copies = set(kinds.without_restarts(cases))
    assert copies
    assert copies.isdisjoint(cases)
    assert {replace(copy, restarts_iace=True, down_s=20.0) for copy in copies} <= set(cases)


def test_only_missing_results_are_computed(tmp_path):
    """The others come from the folder."""
    with ThreadPoolExecutor(1) as pool:
        cached_map(str.upper, ["a"], tmp_path, pool)
        assert cached_map(str.lower, ["B", "a"], tmp_path, pool) == ["b", "A"]


def test_changed_code_gets_another_key_and_changed_text_does_not(tmp_path):
    """So a reworded comment costs no new references."""
    keys = []
    for code in ('"""One."""\nX = 1', '"""Another."""\nX = 1  # why', "X = 2"):
        (tmp_path / "module.py").write_text(code)
        keys.append(code_digest(["module"], tmp_path))
    assert keys[0] == keys[1] != keys[2]


@pytest.mark.proof
def test_the_processes_run_the_product_of_the_commit(tmp_path, monkeypatch):
    """The working tree has other code, and so another key."""
    for folder in (*products.PACKAGES, *products.SHIPPED):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "__init__.py").write_text("ORIGIN = 'commit'")
    for arguments in (["init"], ["add", "."], ["commit", "-m", "First"]):
        identity = ["-c", "user.name=Ada", "-c", "user.email=ada@example.com"]
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "state" / "__init__.py").write_text("ORIGIN = 'tree'")
    monkeypatch.setattr(products, "ROOT", tmp_path)
    origins = {}
    for commit in ("HEAD", None):
        with products.product_of(commit) as folder, products.processes_with(folder, 1) as pool:
            origins[products.product_digest(folder)] = pool.submit(resolve_name, "state:ORIGIN").result()
    assert list(origins.values()) == ["commit", "tree"]


@pytest.mark.proof
def test_the_real_loop_beats_a_dry_run_and_one_without_checks_of_capacity(tmp_path):
    """One fleet needs a drain, and the other would collapse by one."""
    idle = replace(IDLE, servers=6, fault_s=(60.0, 130.0), length_s=130.0)
    full = replace(idle, seed=2, servers=3, workers=4, load=0.9, rate=10.0, fault="30 % errors")
    usual, dry, reckless = (
        totals.totals_of(score_all([Fleet(idle, 0.0), Fleet(full, 0.0)], None, variant, tmp_path, 1))
        for variant in (Variant(), Variant(dry_run=True), Variant({"isolation": {"checks_capacity": False}}))
    )
    assert (usual.summed > 0.7, usual.worse_off) == (True, 0)
    assert (dry.summed, dry.worse_off) == (0.0, 0)
    assert reckless.worse_off == 1


@pytest.mark.proof
@pytest.mark.parametrize("argument", ["--against=no-such-commit", "--set=isolation.nonsense=1", "--fleets=-1"])
def test_a_wrong_argument_is_refused_before_the_run(argument, tmp_path):
    """The message names the option."""
    command = [sys.executable, ROOT / "benchmarks" / "scoreboard.py", argument, "--cache", tmp_path]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert re.search(f"error: .*{argument.partition('=')[0]}", result.stderr)
