"""The daemon's log says once that a limit is broken, and once that it holds again."""

import math

import pytest

from controller.loop.broken_limits import BrokenLimits
from metrics.kpi import EVERY_KPI, Persistence

GOOD, BAD, CRITICAL = [0.97], [0.93], [0.8]
BROKEN, HOLDS = "limit broken", "limit holds again"


def logged(values, name="gas", settles_from=math.inf):
    """The lines for one value a second."""
    limits = BrokenLimits()
    persistence = Persistence(EVERY_KPI[name], window=30)
    lines = []
    for second, value in enumerate(values):
        verdict = persistence.update(value, is_settling=second >= settles_from)
        lines += limits.update({name: verdict}, EVERY_KPI, second)
    return lines


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        pytest.param((GOOD * 40 + BAD * 10) * 5, [], id="brief dips"),
        pytest.param(BAD * 500 + GOOD * 500, [BROKEN, HOLDS], id="one break"),
        pytest.param((BAD * 100 + GOOD * 100) * 2, [BROKEN, HOLDS] * 2, id="two breaks"),
        pytest.param((BAD * 20 + GOOD * 20) * 50, [BROKEN], id="hovers at the limit"),
        pytest.param((BAD * 50 + CRITICAL * 50) * 5 + GOOD * 100, [BROKEN, BROKEN, HOLDS], id="becomes critical"),
        pytest.param(BAD * 50 + [math.nan] * 200 + BAD * 50, [BROKEN], id="no data"),
        pytest.param(BAD * 50 + GOOD * 30 + [math.nan] * 200 + GOOD * 40, [BROKEN], id="no data is no recovery"),
    ],
)
def test_each_break_is_logged_once(values, expected):
    """Neither noise at the limit nor missing values repeat a line."""
    assert [line.partition(":")[0] for line in logged(values)] == expected


def test_excused_values_are_no_recovery():
    """After IACE's own change, bad values of RSI do not count, but its limit does not hold either."""
    assert len(logged([0.5] * 160 + [0.9], "rsi", settles_from=50)) == 1


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [("gas", 0.8, ("GAS", "below", "critical limit of 0.9,")), ("error_ratio", 0.05, ("failed", "above", "0.02"))],
)
def test_a_line_names_the_kpi_and_its_limit(name, value, words):
    """That applies to a cluster and to a fleet."""
    (line,) = logged([value] * 50, name)
    assert all(word in line for word in (*words, str(value)))
