"""Days without rows in a recording take no time to replay, and are no time out of service."""

import json
from random import Random

import numpy as np
import pytest

from controller.backtest.rules.traffic import Traffic
from controller.cli import main

START_S, DAY_S = 1_772_524_800, 86_400


def recording(tmp_path, *times_s):
    """Six servers with a row at each time; web-4 fails most requests from the 20th on."""
    chance, lines = Random(1), ["time,node,requests,errors"]
    for row, at_s in enumerate(times_s):
        for number in range(1, 7):
            errors = 1100 if number == 4 and row >= 20 else chance.randint(1, 4)
            lines.append(f"{START_S + at_s},web-{number},{chance.randint(1150, 1250)},{errors}")
    (tmp_path / "six.csv").write_text("\n".join(lines))
    return ["backtest", "--from", str(tmp_path / "six.csv"), "--against", "rules", "--data-dir", str(tmp_path)]


def test_a_gap_is_no_time_out_of_service(tmp_path, capsys):
    """With one more row after ten years, no rule has a server out for longer than the rows cover."""
    arguments = recording(tmp_path, *range(0, 2400, 60), 3650 * DAY_S)
    assert main([*arguments, "--format", "json", "--html", str(tmp_path / "page.html")]) == 0
    report = json.loads(capsys.readouterr().out)
    assert 600 < report["configurations"][0]["out_s"]["web-4"] < 2400
    assert report["against"]["rules"][0]["found"]
    for rule in report["against"]["rules"]:
        times_s = [rule["healthy_s"], rule["recovered_s"], *(server["out_s"] for server in rule["servers"])]
        assert max(times_s) <= 41 * 60, rule["name"]


def test_idle_intervals_are_skipped():
    """The intervals after a gap end at the same times as without skipping, and no request is lost."""
    requests = np.array([[30.0, 0.0, 20.0]], np.float32)
    edges_s = np.array([0.0, 15.0, 1_000_000.0, 1_000_020.0])
    traffic = Traffic(["a"], [""], edges_s, requests, 0 * requests, 0 * requests, np.zeros(1), requests < 0, [1])
    intervals = [(at_s, counts[0, 0]) for at_s, counts in traffic.intervals(10.0)]
    assert intervals == [(10, 20), (20, 10), (1_000_010, 10), (1_000_020, 10)]


@pytest.mark.parametrize("step_s", [DAY_S, 365 * DAY_S])
def test_rules_are_not_replayed_on_years_of_coarse_rows(tmp_path, capsys, step_s):
    """Every ten seconds of them would have to be simulated, from data that cannot show any."""
    assert main(recording(tmp_path, *range(0, 40 * step_s, step_s))) == 65
    assert "export a row at least every 1 h" in " ".join(capsys.readouterr().err.split())
