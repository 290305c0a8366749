"""A test with real servers is repeated once, and only if it failed on an overloaded machine."""

import os
import subprocess
import sys

import pytest
from repository import ROOT

CONFTEST = """
import os
from disturbed_runs import pytest_runtest_protocol
os.getloadavg = lambda: ({load} * os.cpu_count(), 0, 0)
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
    ("group", "load", "failures", "code"),
    [("punctual", 3, 1, 0), ("punctual", 3, 2, 1), ("punctual", 1, 1, 1), ("other", 3, 1, 1)],
)
def test_only_a_disturbed_run_is_repeated(tmp_path, group, load, failures, code):
    """A second failure counts, and so does one on a quiet machine, or of a test that does not depend on timing."""
    (tmp_path / "conftest.py").write_text(CONFTEST.format(load=load))
    (tmp_path / "test_it.py").write_text(TEST.format(group=group, failures=failures))
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "tests" / "support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTEST_ADDOPTS", None)
    result = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, env=environment, capture_output=True, check=False
    )
    assert result.returncode == code, result.stdout
