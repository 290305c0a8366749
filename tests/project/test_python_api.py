"""Programs that were written for `metrics.haru` or `metrics.anomaly` of any release keep working."""

import json
import math
import re
from pkgutil import resolve_name

import numpy as np
import pytest
from python_api import FILE, describe, differences, public_api

from metrics.anomaly.detector import STATE_VERSION, StateMismatchError, StreamingDetector
from metrics.haru.autoregression import HarmonicAutoregression
from metrics.haru.plant_model import Contradiction, Environment, contradiction, limited_gains, predict
from metrics.observation import Parameters
from testbed.repository import RELEASED, ROOT

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

RELEASES = json.loads(FILE.read_text(encoding="utf-8"))


def member(path):
    return resolve_name(":".join(path.rsplit(".", 1)))


def saved(name):
    with np.load(FILE.with_name(f"{name}.npz")) as arrays:
        return dict(arrays)


def wave(tick):
    """The values from which each release has learned 200 ticks for its saved forecaster."""
    return [10 + math.sin(2 * math.pi * tick / 10), math.nan if tick < 50 else 5.0]


@pytest.mark.parametrize("release", RELEASES)
def test_every_released_signature_is_accepted(release):
    """Each class and function has its name, its fields and methods, and takes the same arguments and defaults."""
    problems = {path: differences(released, member(path)) for path, released in RELEASES[release].items()}
    assert {path: own for path, own in problems.items() if own} == {}
    assert [path for path in RELEASES[release] if member(path).__name__ != path.rpartition(".")[2]] == []


def test_every_release_is_described():
    """A new release needs its entry in tests/data/python-api.json."""
    assert {path.parent.name for path in RELEASED.glob("*/names.json")} <= RELEASES.keys()


@pytest.mark.parametrize(
    ("current", "is_compatible"),
    [
        (lambda a, b=1, more=0, *, c=2, further=3: (a, b, more, c, further), True),
        (lambda a, b=1, c=2: (a, b, c), True),
        (lambda a, b=1: (a, b), False),
        (lambda a, renamed=1, *, c=2: (a, renamed, c), False),
        (lambda a, inserted=0, b=1, *, c=2: (a, inserted, b, c), False),
        (lambda a, b, *, c=2: (a, b, c), False),
        (lambda a, b=5, *, c=2: (a, b, c), False),
        (lambda a, b=1, *, c=2, required: (a, b, c, required), False),
    ],
)
def test_the_comparison_notices_a_break(current, is_compatible):
    """Removed, renamed, moved and newly required arguments and other defaults count; new optional ones do not."""
    assert (not differences(describe(lambda a, b=1, *, c=2: (a, b, c)), current)) is is_compatible


def test_the_page_lists_the_whole_api():
    """docs/api.md names every class and function of the latest release, and none that is missing."""
    rows = re.findall(r"^\| `(metrics\.[\w.]+)` \|(.*)", (ROOT / "docs" / "api.md").read_text("utf-8"), re.MULTILINE)
    listed = {f"{module}.{name}" for module, row in rows for name in re.findall(r"`(\w+)`", row)}
    assert [*RELEASES.values()][-1].keys() & public_api().keys() <= listed <= public_api().keys()


def test_former_arguments_give_the_same_results():
    """A call with the arguments of an earlier release warns, and means the same as today's."""
    environment, parameters = Environment(price=3.0, load=2.0), Parameters()
    with pytest.warns(DeprecationWarning, match="pass environment, parameters"):
        gains = limited_gains(0.5, 0.4, price=3.0, load=2.0, action_cost_limit=parameters.action_cost_limit)
    current = limited_gains(environment, parameters, 0.5, 0.4)
    assert (gains.k1, gains.k2, gains.effort) == (current.k1, current.k2, current.effort)
    result = contradiction(environment, parameters, seen={"gas": -1.0})
    assert result == Contradiction("gas", said=result.said, seen=-1.0, tolerated=result.tolerated)
    assert 0.9 < predict(Environment(), parameters).success < 1.0


def test_convergence_reports_what_was_learned():
    """A wave has its period and is predictable; noise has no period; the intervals keep their coverage."""
    haru, random = HarmonicAutoregression(series=3, horizons=(1, 15)), np.random.default_rng(1)
    assert not haru.convergence().converged.any()
    for tick in range(700):
        haru.update(tick, [math.sin(2 * math.pi * tick / 24) + random.normal(0, 0.02), random.normal(), math.nan])
    result = haru.convergence()
    assert result.rows.tolist() == [699, 699, 0]
    assert result.periods[:, 0] == pytest.approx([24, math.nan, math.nan], rel=0.02, nan_ok=True)
    assert result.skill[0] > 0.8
    assert result.converged.tolist() == [True, True, False]
    assert result.coverage[:2] == pytest.approx(np.full((2, 2), 0.9), abs=0.02)


@pytest.mark.parametrize("release", RELEASES)
def test_a_saved_forecaster_keeps_its_knowledge(release):
    """After restoring the state of any release, forecasts are those of a forecaster that has seen the same values."""
    restored, reference = (HarmonicAutoregression(series=2, inputs=1) for _ in range(2))
    restored.restore(saved(f"forecaster-{release}"))
    for tick in range(200):
        reference.update(tick, wave(tick), [0.5])
    assert restored.clock.tolist() == [199]
    assert restored.forecast(3).mean == pytest.approx(reference.forecast(3).mean, abs=0.05)
    with pytest.raises(StateMismatchError):
        HarmonicAutoregression(series=3, inputs=1).restore(saved(f"forecaster-{release}"))


@pytest.mark.parametrize("release", ["344d1468", "f4ce911f"])
def test_a_saved_detector_keeps_its_knowledge(release):
    """The first row after restoring is judged by what the release had learned."""
    detector = StreamingDetector(2)
    detector.restore(saved(f"detector-{release}"))
    assert detector.update(60.0 * 400, [10.0, 40.0]).onset.tolist() == [False, True]


@pytest.mark.parametrize("kind", [HarmonicAutoregression, StreamingDetector])
def test_a_newer_state_is_refused(kind):
    """A state has the version of its format, and one of a later release is refused with the remedy."""
    state = kind(2).state()
    assert state["schema_version"] == STATE_VERSION
    with pytest.raises(StateMismatchError, match="use a newer IACE"):
        kind(2).restore(state | {"schema_version": np.array(STATE_VERSION + 1)})
