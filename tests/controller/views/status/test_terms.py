"""`iace explain` knows the terms of QECS."""

import io
import json

import pytest
from governed_fleet import GoverningFleet
from rich.console import Console

from controller.commands.screens.explanation import explanation as explanation_screen
from controller.commands.screens.problems import in_general
from controller.runtime.leadership import plant_lease
from controller.views.report.terms import find, terms
from metrics.kpi import CATALOGUE
from metrics.number_text import quantity
from qecs.scenario import load_scenario
from state.exit_codes import ExitCode
from testbed.real.governing import Governing


def stop(governed):
    governed.daemon.stop(ExitCode.TERMINATED, "the test is over")
    governed.die()
    governed.lease.__exit__(None, None, None)


def shown(answer):
    """The answer as the terminal shows it after its way through the API, on one line."""
    console = Console(file=io.StringIO(), width=80)
    console.print(explanation_screen(json.loads(json.dumps(answer, allow_nan=False))))
    return " ".join(console.file.getvalue().split())


@pytest.mark.parametrize(
    ("name", "spellings"),
    [
        ("HARU", ["haru", "Harmonic Autoregression Unit"]),
        ("CAF", ["caf", "coherence augmentation function"]),
        ("I_eff", ["i_eff", "Ieff", "I-eff", "action cost"]),
        ("λ", ["lambda", "Λ", "λ₁", "lambda_2", "HARU λ", "haru-lambda"]),
        ("α", ["Alpha", "CAF α"]),
        ("gravity well", ["Gravity Wells", "gravity-well", "gravity_well", "|g|", "G_crit"]),
        ("ΔH", ["delta_h"]),
        ("state machine", ["Phase II", "PHASE_IV", "200_COHERENT_LOCK"]),
    ],
)
def test_spellings(name, spellings):
    """Case, separators and the way in which a Greek letter is written do not matter."""
    assert {find(spelling).name for spelling in (name, *spellings)} == {name}


def test_no_spelling_has_two_meanings():
    """Every spelling leads to its own term, and every KPI of a term exists."""
    for term in terms().values():
        assert all(find(spelling) is term for spelling in (term.name, *term.spellings))
        assert {*term.kpis, *term.healed_kpis} <= CATALOGUE.keys()


def test_terms_have_values_limits_and_the_latest_action(tmp_path, monkeypatch):
    """Every term has an answer from the start; a trial shows at its own parameter, an isolation at the gravity well."""
    monkeypatch.setattr(plant_lease, "LEASE_S", 3600.0)  # longer than the test
    governed = Governing(tmp_path, nodes=20)
    explain = governed.daemon.explain
    try:
        assert all(term.meaning[:20] in shown(explain(name)) for name, term in terms().items())
        explain = governed.governing().daemon.explain
        for planned in load_scenario("heal-alpha").faults:
            governed.inject(planned.fault)
        governed.until(lambda: len(explain("α")["events"]) == 2, 600)  # the steps of α follow each other
        alpha = explain("alpha")
        assert [event["kind"] for event in alpha["events"]] == ["TRIAL_STARTED", "TRIAL_KEPT"]
        assert explain("CAF")["events"] == alpha["events"]
        healed = quantity(governed.daemon.state()["parameters"]["alpha"])
        assert 1.0 < float(healed) < 1.5
        assert f"CAF α (alpha): {healed}; allowed from 0 to 2" in shown(alpha)
        assert f" → {healed}" in shown(alpha)
        assert explain("I_lim")["events"] == []
        assert "healthy ≤ 0.05, critical > 0.1" in shown(explain("I_eff"))
        assert "forecast of coherence in 15 ticks: 0.9" in shown(explain("HARU"))

        governed.inject()
        governed.until(lambda: governed.node()["status"] == "isolated", 60)
        wells = explain("gravity well")
        assert wells["events"][-1]["text"] == "node-0003 is isolated (verified)"
        assert {"limit: a gravity above 1.5 for 3 ticks in a row", "isolated now: node-0003"} <= set(
            wells["term"]["facts"]
        )
        assert all(shown(explain(name)) for name in terms())
        assert explain("gas").keys() >= {"kpi", "problems"}  # an exact name keeps its own answer
    finally:
        stop(governed)


def test_a_fleet_has_no_values_for_them(tmp_path, monkeypatch):
    """A daemon for servers says that a term belongs to QECS, but knows its own gravity wells."""
    governed = GoverningFleet(tmp_path, monkeypatch)
    try:
        governed.ticks(5)
        assert "It belongs to QECS clusters" in shown(governed.daemon.explain("HARU"))
        assert "isolated now: none" in shown(governed.daemon.explain("gravity well"))
    finally:
        stop(governed)


def test_the_meaning_needs_no_daemon():
    """Without a daemon a term is explained in general."""
    assert in_general("caf")[0].startswith("CAF: The coherence augmentation function")
