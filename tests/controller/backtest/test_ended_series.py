"""Without a balancer, a server leaves the fleet when its series end. A backtest must not forget how it was."""

import numpy as np
import pytest
from recorded_metrics import RecordedFleet, Work

from controller.cli import main

pytestmark = [pytest.mark.process, pytest.mark.proof]

SCRAPES = 30  # of the server whose series end; the others have twice as many
BUCKETS = (0.05, 0.1, 1.0)


@pytest.mark.parametrize(
    ("failing_scrapes", "code", "expected"),
    [
        (10, 1, "1 server would have been isolated"),
        (1, 61, "no verdict on gone:80 (it looked bad when its data ended)"),
        (0, 0, "no server would have been isolated"),
    ],
    ids=["fails for long", "fails and crashes", "removed while healthy"],
)
def test_a_server_whose_series_have_ended_still_counts(failing_scrapes, code, expected, tmp_path, monkeypatch, capsys):
    """`--fail-on-isolation` passes only if it was healthy at its end."""
    monkeypatch.chdir(tmp_path)
    fleet = RecordedFleet(tmp_path, span_s=900.0)
    for number in range(4):
        fleet.server(f"web-{number}:80", Work(300), Work(0.3, code="500"), buckets=BUCKETS)
    fleet.times_s = fleet.times_s[:SCRAPES]
    errors = np.where(np.arange(SCRAPES) >= SCRAPES - failing_scrapes, 150, 0.3)
    fleet.server("gone:80", Work(300), Work(errors, code="500"), buckets=BUCKETS)
    with fleet.serve() as prometheus:
        assert main(["backtest", "--prometheus", prometheus.url, "--last", "12m", "--fail-on-isolation"]) == code
    assert expected in "".join(capsys.readouterr())
