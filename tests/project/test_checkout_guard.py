"""No test touches the checkout, and one that does is noticed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.repository import ROOT

CONFTEST = """
from checkout_guard import CheckoutGuard

def pytest_configure(config):
    config.pluginmanager.register(CheckoutGuard(config.rootpath))
"""
CARELESS = """
from pathlib import Path

def test_careless():
    Path("reports/removed").unlink()
    Path("reports/changed").write_text("more")
    Path("reports/added").touch()
"""


def test_tests_run_outside_of_the_checkout():
    """`iace run` removes `reports/` of the current directory even for a wrong command line."""
    assert not Path.cwd().is_relative_to(ROOT)


@pytest.mark.process
@pytest.mark.proof
@pytest.mark.parametrize(("ci", "code"), [("true", 1), ("", 0)])
def test_touched_files_are_named_and_fail_ci(tmp_path, ci, code):
    """Files that git ignores count as well."""
    (tmp_path / "reports").mkdir()
    for name in ("removed", "changed", "kept"):
        (tmp_path / "reports" / name).touch()
    for name, text in {"pytest.ini": "", "conftest.py": CONFTEST, "test_careless.py": CARELESS}.items():
        (tmp_path / name).write_text(text)
    environment = {"CI": ci, "PYTHONPATH": str(ROOT / "tests" / "support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest"]
    result = subprocess.run(
        command, cwd=tmp_path, env=os.environ | environment, capture_output=True, text=True, check=False
    )
    touched = [line.rpartition("/")[2] for line in result.stdout.splitlines() if "checkout was changed" in line]
    assert (touched, result.returncode) == (["added", "changed", "removed"], code), result.stdout
