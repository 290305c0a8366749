"""The scripts in .ci: the stages of `make check`, and the table of former names."""

import re
import runpy
import shutil
import subprocess
import sys
from types import SimpleNamespace

from repository import ROOT

STAGES = runpy.run_path(str(ROOT / ".ci" / "stages.py"))


def test_every_stage_is_a_target_of_make():
    """A misspelt one would only fail when its turn comes."""
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)
    assert STAGES["BUDGETS_MIN"].keys() <= set(targets)


def test_each_stage_prints_its_time_beside_its_budget(monkeypatch, capsys):
    """A slow stage is marked, and one that fails ends the run with its code."""
    results = {"lint": (150.0, 0), "wheel": (20.0, 2)}
    now_s = 0.0

    def make(command, **_options):
        nonlocal now_s
        took_s, code = results[command[-1]]
        now_s += took_s
        return SimpleNamespace(returncode=code)

    monkeypatch.setitem(STAGES["main"].__globals__, "subprocess", SimpleNamespace(run=make))
    monkeypatch.setitem(STAGES["main"].__globals__, "time", SimpleNamespace(monotonic=lambda: now_s))
    assert STAGES["main"](["lint", "wheel", "test"]) == 2
    output = capsys.readouterr().out
    assert "lint took 150 s of 120 s (OVER BUDGET)" in output
    assert "wheel failed after 20 s of 180 s; so far 170 s of 300 s\n" in output


def test_former_names_are_kept_if_the_samples_are_missing(tmp_path):
    """The script fails, instead of writing an empty table."""
    for name in (".ci/former_names.py", "metrics/former_names.json"):
        (tmp_path / name).parent.mkdir()
        shutil.copy(ROOT / name, tmp_path / name)
    result = subprocess.run([sys.executable, tmp_path / ".ci/former_names.py"], capture_output=True, check=False)
    assert result.returncode == 1
    assert (tmp_path / name).read_bytes() == (ROOT / name).read_bytes()
