"""The names of a program's KPIs change no assessment and no metric, and no reading breaks the assessor."""

import math
import random

import pytest

from controller.config import loader
from controller.config.policies import assessor
from controller.loop.lifecycle.plant_connection import new_record
from controller.views.report.likely_cause import likely_cause
from controller.views.telemetry.counters import Meter
from controller.views.telemetry.prometheus_snapshot import snapshot
from metrics.export.exporter import EXPORTED
from metrics.kpi import EVERY_KPI, OwnChange
from metrics.observation import Observation
from metrics.readings import VALUE_MAX

PLAIN = "plain"
TICKS = 700


def configured(*names):
    kpi = {name: {"side": "at_most", "healthy": 40.0} for name in names}
    return loader.load(None, {"plant": {"kind": "http", "url": "http://program.invalid"}, "kpi": kpi}, {}).as_program()


def described(name):
    """All that IACE says about a KPI that drifts over its limit, and jumps after a trial; its name is replaced."""
    config = configured(name, "other")
    program_assessor = assessor(config)
    rng = random.Random(1)
    facts = []
    for tick in range(TICKS):
        is_settling = 600 <= tick < 680
        kpis = {name: 10.0 + 0.045 * tick + 30.0 * (tick > 620) + rng.gauss(0.0, 0.3), "other": rng.gauss(5.0, 0.1)}
        changes = frozenset(OwnChange if is_settling else ())
        assessment = program_assessor.assess(Observation(tick, float(tick), float(tick), kpis, own_changes=changes))
        facts += [*assessment.kpis.values(), *assessment.anomalies, *map(str, assessment.limit_forecasts)]
    record = new_record(config, "run", dry_run=False)
    values = snapshot(Meter(config), record, config, assessment=assessment)
    facts += [metric.read(values) for metric in EXPORTED]
    facts.append(likely_cause(assessment, None, 1.5))
    return [repr(fact).replace(f"'{name}", f"'{PLAIN}") for fact in facts]


@pytest.fixture(scope="module")
def plainly_named():
    facts = described(PLAIN)
    assert any("will break its limit" in fact for fact in facts)
    assert any(fact.startswith("Anomaly") for fact in facts)
    return facts


@pytest.mark.parametrize("name", sorted(EVERY_KPI.keys() - {"objective"}))  # that one is a figure of each trial
def test_a_name_changes_no_assessment_and_no_metric(plainly_named, name):
    assert described(name) == plainly_named


@pytest.mark.parametrize("seed", range(3))
def test_extreme_readings_raise_no_error(seed):
    """Warnings are errors here, so nothing overflows. A bounded reading still breaks its limit."""
    program_assessor = assessor(configured("wait"))
    rng = random.Random(seed)
    readings = (VALUE_MAX, -VALUE_MAX, 0.0, 5e-324, 1e-300, 3.0, math.nan)
    values = [value for _ in range(30) for value in [rng.choice(readings)] * rng.choice((1, 2, 60))] + [VALUE_MAX] * 30
    for tick, value in enumerate(values):
        assessment = program_assessor.assess(Observation(tick, float(tick), float(tick), {"wait": value}))
    assert assessment.unhealthy() == ("wait",)
