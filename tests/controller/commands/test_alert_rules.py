"""`iace alert-rules` writes the files that an installation needs."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from controller.cli import main
from controller.system import shipped_files, systemd_units
from state.exit_codes import ExitCode
from testbed.repository import ROOT

FOLDERS = {
    "rules": "prometheus/rules",
    "dashboards": "grafana/dashboards",
    "provisioning": "grafana/provisioning",
    "runbooks": "docs/runbooks",
}
SERVICES = ("iace.service", "iace-release.service")


def write(directory, kind, *flags):
    return main(["alert-rules", str(directory), "--files", kind, *flags])


def contents(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("kind", FOLDERS)
def test_the_files_are_those_of_the_checkout(kind, tmp_path):
    """They can be written again, as after an upgrade."""
    assert [write(tmp_path, kind), write(tmp_path, kind)] == [0, 0]
    assert contents(tmp_path) == contents(ROOT / FOLDERS[kind])


@pytest.mark.parametrize("kind", [*FOLDERS, "units"])
def test_an_installation_without_the_files_fails(kind, tmp_path, monkeypatch, capsys):
    """The message says to install IACE again."""
    monkeypatch.setattr(shipped_files, "ROOT", tmp_path)
    assert write(tmp_path / "new", kind) == 65
    assert "install IACE again" in capsys.readouterr().err


def test_the_users_own_data_source_is_kept(tmp_path):
    """Nothing is written if it has the name of a shipped one."""
    shipped_files.write_files(tmp_path, {"datasources/prometheus.yml": "mine"})
    assert write(tmp_path, "provisioning") == ExitCode.STORE_FAILED
    assert list(contents(tmp_path).values()) == [b"mine"]


def test_the_address_of_the_runbooks_is_used_or_refused(tmp_path):
    """Dashboards link to it, and units have no use for it."""
    assert write(tmp_path, "units", "--runbooks", "https://wiki.example") == ExitCode.USAGE
    assert write(tmp_path, "dashboards", "--runbooks", "https://wiki.example/") == 0
    assert '"query": "https://wiki.example"' in (tmp_path / "nodes.json").read_text()


def test_the_units_start_this_installation(tmp_path):
    """Both services name its command, and the timer comes with them."""
    assert write(tmp_path, "units") == 0
    assert {path.name for path in tmp_path.iterdir()} == {*SERVICES, "iace-release.timer"}
    for name in SERVICES:
        assert str(Path(sys.executable).with_name("iace")) in (tmp_path / name).read_text()


def test_the_units_see_an_installation_in_a_home_directory():
    """That is where pipx installs, and the rest of the home directory stays hidden."""
    environment = Path("/home/ann/.local/pipx/venvs/iace")
    hidden = systemd_units.hidden_folders([environment, Path("/usr"), environment / "lib"])
    units = systemd_units.unit_texts(environment / "bin/iace", hidden)
    for name in SERVICES:
        assert {"ProtectHome=tmpfs", f"BindReadOnlyPaths={environment}"} <= set(units[name].splitlines())


def test_systemd_accepts_units_with_an_unusual_path(tmp_path, need_programs):
    """It finds the program although the path has a space and a percent sign."""
    need_programs("systemd-analyze")
    program = shutil.copy(shutil.which("true"), tmp_path / "100%i ace")
    paths = shipped_files.write_files(tmp_path, systemd_units.unit_texts(program, [Path("/home/ann/my tools")]))
    result = subprocess.run(["systemd-analyze", "verify", *paths], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
