"""`iace config check` warns of a setup without response times."""

import pytest

from controller.cli import main

ERRORS = """
[plant]
kind = "fleet"
url = "http://127.0.0.1:1"
[fleet.signals.errors]
bad = "errors_total"
of = "requests_total"
"""
HAPROXY = '[fleet.actuator]\nkind = "haproxy"\nbackend = "shop"\nsockets = ["lb.sock"]\n'
WITHOUT_COUNTERS = HAPROXY + "counters = false\n"


@pytest.mark.parametrize(
    ("settings", "warns"),
    [
        pytest.param(WITHOUT_COUNTERS, True, id="error counters alone"),
        pytest.param("", False, id="no balancer"),
        pytest.param(HAPROXY, False, id="the balancer's counters"),
        pytest.param(WITHOUT_COUNTERS + '[fleet.signals.slow]\nhistogram = "seconds"', False, id="a histogram"),
        pytest.param(WITHOUT_COUNTERS + '[fleet.log]\nsources = ["/lb.log"]', False, id="a log"),
        pytest.param(WITHOUT_COUNTERS + '[fleet.load]\ngauge = "busy"', False, id="a gauge"),
        pytest.param(WITHOUT_COUNTERS + "[isolation]\nchecks_capacity = false", False, id="no rule for capacity"),
    ],
)
def test_each_remedy_ends_the_warning(tmp_path, monkeypatch, capsys, settings, warns):
    """The warning changes neither the output nor the exit code."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "iace.toml").write_text(ERRORS + settings)
    assert main(["config", "check"]) == 0
    output = capsys.readouterr()
    assert output.out == "the configuration is valid\n"
    assert ("docs/capacity.md#what-iace-needs" in output.err) is warns
