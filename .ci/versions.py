"""Tests IACE with every supported Python version, and with each allowed major version of its dependencies.

The whole suite runs with one Python version and the pinned dependencies. The others get a run of the reference cluster
and the tests of those parts that depend most on Python and on other packages. micromamba installs the versions of
Python that this machine lacks. CI tests the oldest and the newest version; `--all` adds those between them.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).parents[1]
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "iace-ci"
PINNED, OLDEST, BETWEEN = "pinned", "oldest", "intermediate"
ENVIRONMENTS = (("3.11", OLDEST), ("3.11", BETWEEN), ("3.14", PINNED))
FURTHER_ENVIRONMENTS = (("3.12", PINNED), ("3.13", PINNED))
EXTRAS = ("agents", "postgresql")
TOOLS = ("pytest", "pytest-timeout", "pytest-xdist", "hypothesis", "jsonschema", "schemathesis")
TESTS = (
    "tests/controller/views/alerting/test_delivery.py::test_a_mail_goes_by_smtp",
    "tests/controller/views/alerting/test_delivery.py::test_an_incident_is_resolved_when_its_last_server_is_back",
    "tests/controller/views/api/test_api.py",
    "tests/controller/views/api/test_api_server.py",
    "tests/controller/backtest/rules/test_rule_files.py",
    "tests/controller/commands/test_run_again.py",
    "tests/controller/commands/agents",
    "tests/controller/config",
    "tests/controller/loop/test_standby.py",
    "tests/controller/runtime",
    "tests/metrics/export",
    "tests/metrics/store",
    "tests/state/test_journal.py",
)
NEEDS_MORE_TOOLS = "tests/controller/views/api/test_api.py::test_the_openapi_document_is_valid_and_complete"
SELECTED = "slow or not proof" if "--all" in sys.argv else "not proof"  # the slow ones only at night


def main(arguments: Sequence[str]) -> int:
    """Test two environments at a time; returns 1 if anything fails."""
    environments = (*ENVIRONMENTS, *(FURTHER_ENVIRONMENTS if "--all" in arguments else ()))
    with ThreadPoolExecutor(2) as pool:
        return int(not all(pool.map(lambda environment: _passes(*environment), environments)))


def _passes(version: str, dependencies: str) -> bool:
    name = f"Python {version}, {dependencies} dependencies"
    if not (interpreter := _interpreter(version)):
        print(f"{name}: not tested, as micromamba is not installed")
        return True
    with tempfile.TemporaryDirectory(prefix="iace-versions-") as directory:
        try:
            summary = _test(Path(directory), interpreter, dependencies)
        except subprocess.CalledProcessError as error:
            print(f"{name}: failed: {error}\n{error.stdout[-8000:]}{error.stderr[-4000:]}")
            return False
    print(f"{name}: {summary}")
    return True


def _test(directory: Path, interpreter: Path, dependencies: str) -> str:
    """Install and test IACE in a new environment, and return the last line of pytest."""
    pins, programs = ROOT / "constraints.txt", directory / "venv" / "bin"
    if dependencies == OLDEST:
        pins = directory / "oldest.txt"
        pins.write_text("\n".join(_lower_bounds()))
    elif dependencies == BETWEEN:
        pins = ROOT / ".ci" / "between.txt"
    python = programs / "python"
    pip = (python, "-m", "pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check")
    _run(directory, (interpreter, "-m", "venv", programs.parent))
    _run(directory, (*pip, "hatchling", "editables"))
    _run(directory, (*pip, "--no-build-isolation", "-c", pins, "-e", f"{ROOT}[{','.join(EXTRAS)}]", *TOOLS))
    _run(directory, (programs / "iace", "run", "--nodes", "10"))
    # Other stages build packages in the checkout meanwhile. `make test` runs the same tests with the guard.
    pytest = (python, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-p", "no:checkout_guard", "-m", SELECTED)
    return _run(ROOT, (*pytest, "--deselect", NEEDS_MORE_TOOLS, *TESTS)).splitlines()[-1]


def _lower_bounds() -> list[str]:
    """The oldest allowed version of each dependency, as pins."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = [dependency for name in EXTRAS for dependency in project["optional-dependencies"][name]]
    without_extras = (re.sub(r"\[.*]", "", dependency) for dependency in (*project["dependencies"], *extras))
    return [re.sub(r">=([\d.]+).*", r"==\1", dependency) for dependency in without_extras]


def _interpreter(version: str) -> Path | None:
    """The interpreter of a Python version, installed if necessary; None if it cannot be installed."""
    if version == f"{sys.version_info[0]}.{sys.version_info[1]}":
        return Path(sys.executable)
    home = CACHE / f"python-{version}"
    if not (home / "bin" / "python").exists():
        if shutil.which("micromamba") is None:
            return None
        channel = ("-c", "conda-forge", "--override-channels")
        _run(ROOT, ("micromamba", "create", "-y", "-q", "-p", home, *channel, f"python={version}"))
    return home / "bin" / "python"


def _run(directory: Path, command: Sequence[str | Path]) -> str:
    """Run a command that has to succeed, and return its output; compiled modules are kept, as the tests need them."""
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    return subprocess.run(command, cwd=directory, env=variables, text=True, capture_output=True, check=True).stdout


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
