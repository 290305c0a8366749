"""A backtest leaves out the quiet rows of a long recording, and still decides as if it had replayed them."""

import json

import numpy as np
import pytest

from controller.backtest.quiet_rows import QuietRows
from controller.cli import main
from metrics.fleet.detector.interval import Symptom

ROWS, SERVERS, STEP_S, ONSET = 330, 5, 120, 240
START_S = 1_772_524_800


def recorded(*, failing=0.002, slower=1.0, servers=slice(1), rows=30, has_gap=False):
    """Requests, errors and durations, float64[3, ROWS, SERVERS], in which some servers change for some rows."""
    rng = np.random.default_rng(3)
    changed = slice(ONSET, ONSET + rows), servers
    shares, durations = np.full((ROWS, SERVERS), 0.002), rng.lognormal(4.0, 0.05, (ROWS, SERVERS))
    shares[changed] = failing
    durations[changed] *= slower
    requests = rng.poisson(2000, shares.shape)
    values = np.array([requests, rng.binomial(requests, shares), durations])
    if has_gap:
        values[:, *changed] = np.nan
    return values


def quiet_rows(values):
    requests, errors, durations = values
    rows = QuietRows(np.arange(ROWS) * float(STEP_S), STEP_S, [np.arange(SERVERS)])
    rows.check_answers(Symptom.ERRORS, errors, requests)
    rows.check_durations(durations, requests)
    return rows.result(warm_up_s=0.0)


CHANGES = {
    "few errors": {"failing": 0.04},
    "one row of errors": {"failing": 1.0, "rows": 1},
    "a little slower": {"slower": 1.7},
    "much slower": {"slower": 4.0},
    "all fail more": {"failing": 0.015, "servers": slice(None)},
    "no data": {"has_gap": True},
}


def test_only_the_beginning_and_the_last_row_of_a_steady_recording_are_needed():
    assert np.flatnonzero(~quiet_rows(recorded())).tolist() == [*range(16), ROWS - 1]


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_change_and_the_time_before_it_are_not_quiet(change):
    is_quiet = quiet_rows(recorded(**change))
    assert is_quiet[20:100].all()
    assert not is_quiet[ONSET - 100 : ONSET + 5].any()


@pytest.mark.parametrize("change", ["few errors", "much slower"])
def test_the_decisions_are_those_of_a_replay_of_every_row(tmp_path, capsys, change):
    """`--at` makes a backtest replay every row."""
    values = recorded(**CHANGES[change])
    lines = [
        f"{START_S + STEP_S * row},web-{server}," + ",".join(f"{value:g}" for value in values[:, row, server])
        for row, server in np.ndindex(ROWS, SERVERS)
    ]
    path = tmp_path / "recorded.csv"
    path.write_text("\n".join(["time,server,requests,errors,latency_ms", *lines]), encoding="utf-8")
    results = []
    for options in ([], ["--at", str(START_S)]):
        assert main(["backtest", "--from", str(path), "--format", "json", *options]) == 0
        (outcome,) = json.loads(capsys.readouterr().out)["configurations"]
        results.append(([(each["at_s"], each["kind"]) for each in outcome["decisions"]], outcome["out_s"]))
    assert results[0] == results[1]
    assert list(results[0][1]) == ["web-0"]
