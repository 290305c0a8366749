"""Names mean nothing to the general system: neither in its source, nor in an owner's declarations."""

import re
from dataclasses import replace
from functools import cache

import pytest
from hypothesis import given, settings, strategies as st
from trial_records import CACHE, LATENCY, PROGRAM, WORKERS, program

from metrics.kpi import EVERY_KPI
from metrics.parameters import PARAMETER_BOUNDS
from testbed.repository import ROOT

QECS_WORDS = re.compile(
    r"qecs|cluster|(?<!state\.)node|alpha|lambda\d|[αλΔ]|coupling|supply|gravity|coherence|entropy|ledger|\bgas\b",
    re.IGNORECASE,
)
PARAMETER_NAMES = (*PARAMETER_BOUNDS, "a", "z", "violation", "search")
REFUSED = "objective"  # by the configuration, because the exports have a field with this name
KPI_NAMES = (*(name for name in EVERY_KPI if name != REFUSED), "a", "z", "alpha")


@pytest.mark.quick
def test_the_general_folder_has_no_name_of_qecs():
    """A kind of system plugs into healing, and not the other way round."""
    sources = {path.name: path.read_text(encoding="utf-8") for path in (ROOT / "state" / "healing").rglob("*.py")}
    assert {name: words for name, source in sources.items() if (words := QECS_WORDS.findall(source))} == {}


@cache
def decisions(parameters, kpis):
    """The events and the values of a program with these names, which are left out."""
    gauges = (replace(LATENCY, name=kpis[0]), replace(LATENCY, name=kpis[1], is_minimum=True))
    knobs = (replace(WORKERS, name=parameters[0], kpi=kpis[0]), replace(CACHE, name=parameters[1], kpi=kpis[1]))
    stage = program(replace(PROGRAM, knobs=knobs, gauges=gauges)).run(320)
    events = [(event.at_s, event.kind) for event in stage.events]
    return events, [tuple(values.values()) for values in stage.system.past_values]


def two_of(names):
    return st.lists(st.sampled_from(names), min_size=2, max_size=2, unique=True).map(tuple)


@settings(max_examples=12, deadline=None, derandomize=True)
@given(two_of(PARAMETER_NAMES), two_of(KPI_NAMES))
def test_renaming_an_owners_kpis_and_parameters_changes_no_decision(parameters, kpis):
    """That also holds for the names of a QECS cluster, and for another alphabetical order."""
    events, values = decisions(("workers", "cache"), ("latency", "throughput"))
    assert "TRIAL_KEPT" in dict(events).values()
    assert decisions(parameters, kpis) == (events, values)
