"""The script that runs the daemon in the stack's container."""

import runpy
import subprocess
import sys
from contextlib import closing

import pytest

from controller.loop.lifecycle.plant_identity import PLANT_NOTE
from state.exit_codes import ExitCode
from state.journal.journal import Journal
from testbed.repository import ROOT

SCRIPT = ROOT / "deploy" / "compose" / "govern.py"
DEMO = "http://qecs:8600"
REAL = "http://qecs.example.com:8600"


@pytest.mark.parametrize(
    ("former_url", "url", "stays"),
    [(DEMO, REAL, False), (DEMO, f"{DEMO}/", True), (REAL, DEMO, True), (REAL, "http://new.example.com", True)],
)
def test_only_the_demos_history_is_set_aside(former_url, url, stays, tmp_path):
    """That happens when another system is configured, and the journal is kept."""
    with closing(Journal(tmp_path / "govern" / "journal.db")) as journal:
        journal.note(PLANT_NOTE, former_url)
    config = tmp_path / "iace.toml"
    config.write_text(f'[plant]\nkind = "http"\nurl = "{url}"\n')
    runpy.run_path(str(SCRIPT))["set_demo_aside"](config, tmp_path)
    (file,) = tmp_path.glob("*/journal.db")
    assert (file.parent.name == "govern") is stays


@pytest.mark.process
def test_a_wrong_configuration_causes_no_restarts(tmp_path):
    """The daemon's container says so and waits until it is stopped, while other commands end as usual."""
    (tmp_path / "iace.toml").write_text("[plant")
    check = subprocess.run([sys.executable, SCRIPT, "config", "check"], cwd=tmp_path, check=False, timeout=120)
    assert check.returncode == ExitCode.CONFIG_INVALID
    with subprocess.Popen([sys.executable, SCRIPT, "govern"], cwd=tmp_path, stderr=subprocess.PIPE) as process:
        try:
            assert any(b"make stack" in line for line in process.stderr)
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(1.0)
        finally:
            process.terminate()
    assert process.returncode == ExitCode.CONFIG_INVALID
