"""The sequential test of mean durations, which Prometheus and counters share."""

import numpy as np
import pytest

from metrics.fleet.mean_durations import TO_REPORT, MeanDurations

STEP_S, ROWS, FROM = 15.0, 160, 60


def means(servers=8, spread=0.1, seed=1):
    """float64[ROWS, servers] of a healthy service."""
    return np.random.default_rng(seed).lognormal(0.0, spread, (ROWS, servers))


def slower(values, times, rows=slice(FROM, None), servers=0):
    values[rows, servers] *= times
    return values


def verdicts(values, group=None, rounding=0.0):
    """Which servers are slower after each row, bool[rows, servers]."""
    test, rows = MeanDurations(values.shape[1]), []
    for row in values:
        test.add(STEP_S, row, np.zeros(len(row), np.intp) if group is None else group, rounding)
        rows.append(test.result().excess > 1.0)
    return np.array(rows)


def delay_s(values):
    """Until the first server is found, which must be the only one."""
    found = verdicts(values)
    assert np.flatnonzero(found.any(axis=0)).tolist() == [0]
    return (found[:, 0].argmax() + 1 - FROM) * STEP_S


def test_only_a_server_that_was_drained_as_slower_gets_a_trial():
    """One that was drained for another reason starts without a past, so a few slow intervals are no verdict on it."""
    test = MeanDurations(8)
    group = np.zeros(8, np.intp)
    for row in slower(means(), 3.0):
        test.add(STEP_S, row, group)
    test.pause(np.arange(8) < 2)
    assert np.flatnonzero(test.on_trial).tolist() == [0]
    for row in slower(means(seed=2), 3.0, slice(None), [0, 1])[:3]:
        test.add(STEP_S, row, group)
    assert np.flatnonzero(test.result().excess > 1.0).tolist() == [0]


def test_unit_does_not_matter():
    """A service of 9 ms and one of 9 s get the same verdicts."""
    values = slower(means(), 2.0)
    assert verdicts(values).any()
    assert (verdicts(0.009 * values) == verdicts(9.0 * values)).all()


@pytest.mark.parametrize(("times", "from_s", "to_s"), [(5.0, 60, 90), (2.0, 200, 270), (1.6, 480, 780)])
def test_small_difference_must_last_longer(times, from_s, to_s):
    assert from_s <= delay_s(slower(means(), times)) <= to_s


@pytest.mark.parametrize(
    "values",
    [
        pytest.param(slower(means(), 1.55, slice(FROM, FROM + 12)), id="1.55 times for three minutes"),
        pytest.param(slower(means(), 1.35), id="an older machine"),
        pytest.param(slower(means(), 1000.0, slice(FROM, FROM + 2)), id="two very long requests"),
        pytest.param(slower(means(), 10.0, servers=slice(None)), id="all servers"),
        pytest.param(slower(means(3), 0.05), id="one of three fails quickly"),
        pytest.param(means(1), id="no peers"),
        *(pytest.param(means(spread=1.5, seed=seed), id=f"wild means {seed}") for seed in range(3)),
    ],
)
def test_no_fault(values):
    assert not verdicts(values).any()


def test_verdict_ends_with_its_fault():
    found = verdicts(slower(means(), 5.0, slice(FROM, 100)))[:, 0]
    assert found[70:100].all()
    assert not found[101:].any()


def test_a_fault_that_is_over_is_no_evidence_for_the_next():
    """Ten healthy intervals take only half of the loss away, and the rest is dropped."""
    test = MeanDurations(8)
    for row in slower(means(), 5.0, slice(FROM, 100))[:110]:
        test.add(STEP_S, row, np.zeros(8, np.intp))
    assert test.result().age_s[0] == 0.0


def test_long_requests_do_not_keep_a_verdict_alive():
    """After its fault the server has a long request every 45 s, four times."""
    values = slower(slower(means(spread=0.3), 3.0, slice(FROM, 100)), 8.0, slice(102, 112, 3))
    found = verdicts(values)[:, 0]
    assert found[99]
    assert not found[111:].any()


def test_two_slow_servers_do_not_hide_each_other():
    found = verdicts(slower(slower(means(), 3.0), 3.0, slice(100, None), servers=1))
    assert found[115].tolist() == [True, True, *[False] * 6]


def test_other_services_do_not_change_a_verdict():
    values, others = slower(means(spread=0.6), 2.5), slower(means(800, spread=1.0), 4.0, servers=slice(0, 800, 16))
    together = verdicts(np.hstack([others, values]), np.arange(808) // 8)
    assert verdicts(values).any()
    assert (together[:, 800:] == verdicts(values)).all()


def test_intervals_without_requests_are_no_evidence():
    values = slower(means(), 5.0)
    values[np.random.default_rng(2).random(values.shape) < 0.5] = np.nan
    assert 90 < delay_s(values) < 300


def test_rounding_is_no_difference():
    """Whole milliseconds of 2 and 1 may be 1.51 and 1.49."""
    values = slower(np.ones((ROWS, 8)), 2.0)
    assert verdicts(values).any()
    assert not verdicts(values, rounding=1.0).any()


def test_evidence_follows_a_server_to_its_new_position():
    test = MeanDurations(8)
    for row in slower(means(), 5.0):
        test.add(STEP_S, row, np.zeros(8, np.intp))
    test.rearrange(np.array([-1, 3, 0, 2]))
    assert (test.result().excess > 1.0).tolist() == [False, False, True, False]


@pytest.mark.parametrize(("times", "spread", "expected"), [(1.5, 0.1, {0}), (1.2, 0.05, set()), (1.0, 1.0, set())])
def test_a_report_needs_three_minutes_at_most_and_a_clear_difference(times, spread, expected):
    """Neither a fifth nor wildly varying means are reported."""
    test, reported = MeanDurations(8, TO_REPORT), set()
    for row in slower(means(spread=spread), times, slice(FROM, FROM + 12)):
        test.add(STEP_S, row, np.zeros(8, np.intp))
        reported |= test.descriptions().keys()
    assert (reported, test.descriptions()) == (expected, {})
