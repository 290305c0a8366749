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


@pytest.fixture(scope="module")
def wheel_names(tmp_path_factory):
    """Names of the files in a freshly built wheel."""
    directory = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(directory), str(ROOT)]
    subprocess.run(build, check=True, capture_output=True)
    (wheel,) = directory.glob("iace-*.whl")
    return {PurePosixPath(name) for name in zipfile.ZipFile(wheel).namelist()}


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
    assert PurePosixPath("controller/views/alerting/rules/alerts.yml") in wheel_names


def test_the_wheel_holds_nothing_else(wheel_names):
    """The wheel contains no tests, benchmarks or documents."""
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


def _name(requirement):
    return re.match(r"[\w.-]+", requirement)[0].lower()
