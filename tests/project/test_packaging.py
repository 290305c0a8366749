"""The distribution: four packages in one folder, no foreign packages of the same names, and a complete wheel."""

import importlib
import importlib.metadata
import os
import re
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path, PurePosixPath

import pytest

from testbed.repository import ROOT, SERIES

PACKAGES = ("controller", "metrics", "qecs", "state")
WRITE_ALL = """
import os, sys
from controller.commands.agents.server import glossary
from controller.cli import main
from controller.runtime.shipped_files import ROOT
from controller.views.alerting.alerts import runbook
assert ROOT.is_relative_to(os.environ["PYTHONPATH"])
assert glossary().startswith("# Glossary") and runbook("IaceStorm").startswith("# IaceStorm")
for kind in ("rules", "dashboards", "provisioning", "runbooks", "units"):
    assert main(["alert-rules", sys.argv[1], "--files", kind]) == 0
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    """A freshly built wheel."""
    return build_wheel(tmp_path_factory.mktemp("wheel"), "--wheel")


@pytest.fixture(scope="module")
def wheel_names(wheel):
    """Names of the files in that wheel."""
    return names_in(wheel)


def build_wheel(directory, *flags):
    build = [sys.executable, "-m", "build", *flags, "--no-isolation", "--outdir", str(directory), str(ROOT)]
    subprocess.run(build, check=True, capture_output=True)
    (wheel,) = directory.glob("iace-*.whl")
    return wheel


def names_in(wheel):
    with zipfile.ZipFile(wheel) as archive:
        return {PurePosixPath(name) for name in archive.namelist()}


def test_the_packages_stand_side_by_side():
    """All four are imported from one folder, so none is a foreign package of the same name."""
    folders = {Path(importlib.import_module(name).__file__).resolve().parents[1] for name in PACKAGES}
    assert len(folders) == 1


@pytest.mark.parametrize("package", PACKAGES)
def test_nobody_else_provides_a_package_of_that_name(package):
    """No other distribution of the environment shadows ours (an editable install of ours is not listed)."""
    assert set(importlib.metadata.packages_distributions().get(package, [])) <= {"iace"}


def test_the_command_is_installed_under_its_name():
    """The console script `iace` is the command line's main."""
    (script,) = importlib.metadata.distribution("iace").entry_points.select(group="console_scripts")
    assert (script.name, script.value) == ("iace", "controller.cli:main")


@pytest.mark.parametrize("foreign", ["metrics.py", "state/__init__.py"])
def test_a_foreign_package_of_the_same_name_is_noticed(tmp_path, foreign):
    """If a foreign package comes first on the import path, the command reports it, and an import fails clearly."""
    file = tmp_path / foreign
    file.parent.mkdir(exist_ok=True)
    file.touch()
    name = foreign.partition("/")[0].removesuffix(".py")
    environment = {**os.environ, "PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    message = (
        rf"expected the package '{name}' in {ROOT}, but {tmp_path}\S* comes first on the import path: install iace"
    )
    for arguments, code in ((["-m", "controller", "run"], 78), (["-c", "import controller"], 1)):
        command = [sys.executable, *arguments]
        result = subprocess.run(command, cwd="/", env=environment, capture_output=True, text=True, check=False)
        assert result.returncode == code
        assert re.search(message, result.stderr), result.stderr
        assert ("Traceback" in result.stderr) == (code == 1)


def test_the_wheel_holds_every_module_and_every_shipped_file(wheel_names):
    """Each file of the packages is in the wheel: modules, scenario files, markers of typing."""
    expected = {
        PurePosixPath(path.relative_to(ROOT).as_posix())
        for package in PACKAGES
        for path in (ROOT / package).rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    assert expected <= wheel_names
    assert {PurePosixPath(package, "py.typed") for package in PACKAGES} <= wheel_names
    assert PurePosixPath("qecs/scenarios/byzantine-node.toml") in wheel_names


@pytest.mark.proof
def test_the_wheel_alone_has_all_that_a_checkout_offers(wheel, tmp_path):
    """It writes the same files as the checkout, and has the runbooks of the API and the glossary of agents."""
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path / "site")
    names = {}
    for name, source in (("wheel", tmp_path / "site"), ("checkout", ROOT)):
        environment = {**os.environ, "PYTHONPATH": str(source)}
        subprocess.run([sys.executable, "-c", WRITE_ALL, name], cwd=tmp_path, env=environment, check=True)
        names[name] = {path.relative_to(tmp_path / name) for path in (tmp_path / name).rglob("*")}
    assert names["wheel"] == names["checkout"]


@pytest.mark.proof
def test_the_source_distribution_builds_the_same_wheel(wheel_names, tmp_path):
    """No file is lost on the way through the archive."""
    assert names_in(build_wheel(tmp_path)) == wheel_names


def test_no_source_is_a_symbolic_link():
    """Git for Windows would write it as a small text file."""
    folders = (*PACKAGES, "deploy", "docs", "grafana", "prometheus")
    assert [path for folder in folders for path in (ROOT / folder).rglob("*") if path.is_symlink()] == []


def test_the_wheel_holds_nothing_else(wheel_names):
    """The wheel contains only the packages and its metadata."""
    (metadata,) = {name.parts[0] for name in wheel_names}.difference(PACKAGES)
    assert re.fullmatch(rf"iace-{SERIES}\.\d{{14}}\S+\.dist-info", metadata)
    assert PurePosixPath(metadata, "licenses", "LICENSE") in wheel_names


def test_everything_that_is_asked_for_is_pinned():
    """Each dependency in pyproject.toml has an exact version in constraints.txt."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    dependencies = [
        *project["dependencies"],
        *(name for extra in project["optional-dependencies"].values() for name in extra),
    ]
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pins = dict(line.split("==") for line in lines if not line.startswith("#"))
    names = {name.lower() for name in pins}
    assert {_name(requirement) for requirement in dependencies} <= names
    assert all(pins.values())


def test_the_oldest_allowed_versions_are_the_tested_ones():
    """Each dependency, also of an extra, is allowed from its pinned version on. `make wheel` tries the newest."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = project["optional-dependencies"]
    pins = (ROOT / "constraints.txt").read_text(encoding="utf-8").lower().splitlines()
    for requirement in (*project["dependencies"], *extras["agents"], *extras["postgresql"]):
        oldest = re.fullmatch(r".+>=([\d.]+),<[\d.]+", requirement)[1]
        assert f"{_name(requirement)}=={oldest}" in pins


def _name(requirement):
    return re.match(r"[\w.-]+", requirement)[0].lower()
