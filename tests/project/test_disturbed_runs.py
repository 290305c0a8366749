"""A test with real servers is repeated once, and only if it failed while the machine delayed it."""

import itertools
import os
import subprocess
import sys

import disturbed_runs
import pytest

from testbed.real.waiting import until
from testbed.repository import ROOT

CONFTEST = """
import contextlib, disturbed_runs
from disturbed_runs import pytest_runtest_protocol
disturbed_runs.measuring = lambda delays_s: contextlib.nullcontext(delays_s.append({delay_s}))
"""
TEST = """
import pytest
runs = []

@pytest.mark.xdist_group("{group}")
def test_it():
    runs.append(None)
    assert len(runs) > {failures}
"""


@pytest.mark.proof
@pytest.mark.parametrize(
    ("group", "delay_s", "failures", "code"),
    [("punctual", 0.3, 1, 0), ("punctual", 0.3, 2, 1), ("punctual", 0.001, 1, 1), ("other", 0.3, 1, 1)],
)
def test_only_a_disturbed_run_is_repeated(tmp_path, group, delay_s, failures, code):
    """A second failure counts, and so does one on a quiet machine, or of a test that does not depend on timing."""
    (tmp_path / "conftest.py").write_text(CONFTEST.format(delay_s=delay_s))
    (tmp_path / "test_it.py").write_text(TEST.format(group=group, failures=failures))
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "tests" / "support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTEST_ADDOPTS", None)
    result = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, env=environment, capture_output=True, check=False
    )
    assert result.returncode == code, result.stdout


def test_the_delay_is_how_late_a_sleeper_wakes_up(monkeypatch):
    """The time that it was meant to sleep does not count."""
    monkeypatch.setattr(disturbed_runs, "monotonic", itertools.count(0.0, 0.3).__next__)
    delays_s = []
    with disturbed_runs.measuring(delays_s):
        until(lambda: delays_s)
    assert delays_s[0] == pytest.approx(0.3 - disturbed_runs.PROBE_EVERY_S)
