"""The scripts in .ci: the stages of `make check`, and the table of former names."""

import re
import runpy
import shutil
import subprocess
import sys
import threading
from types import SimpleNamespace

from repository import ROOT

STAGES = runpy.run_path(str(ROOT / ".ci" / "stages.py"))


def test_every_stage_is_a_target_of_make():
    """A misspelt one would only fail when its turn comes."""
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)
    assert STAGES["BUDGETS_MIN"].keys() <= set(targets)


def run_stages(monkeypatch, requested, make):
    """Run stages with this function in the place of make; it gets a stage, and returns an exit code."""
    monkeypatch.setitem(STAGES["main"].__globals__, "_make", lambda stage: (make(stage), ""))
    return STAGES["main"](requested)


def test_each_stage_prints_its_time_beside_its_budget(monkeypatch, capsys):
    """A slow stage is marked, and one that fails ends the run with its code."""
    results = {"compiled": (150.0, 0), "wheel": (20.0, 2)}
    now_s = 0.0

    def make(stage):
        nonlocal now_s
        took_s, code = results[stage]
        now_s += took_s
        return code

    monkeypatch.setitem(STAGES["main"].__globals__, "time", SimpleNamespace(monotonic=lambda: now_s))
    assert run_stages(monkeypatch, ["wheel", "test"], make) == 2
    output = capsys.readouterr().out
    assert "compiled took 150 s of 90 s (OVER BUDGET)" in output
    assert "wheel failed after 20 s of 180 s; so far 170 s of 270 s\n" in output


def test_stages_overlap_before_the_tests(monkeypatch, capsys):
    """Four run at once, each after those that it needs. The tests run alone, and end within 30 minutes."""
    together, ended, ended_before = threading.Barrier(4), [], {}

    def make(stage):
        ended_before[stage] = set(ended)
        if stage in {"versions", "lint", "wheel", "deb"}:
            together.wait(120)
        ended.append(stage)
        return 0

    assert run_stages(monkeypatch, list(STAGES["BUDGETS_MIN"]), make) == 0
    assert ended_before["lint"] == ended_before["wheel"] == ended_before["deb"] == {"compiled"}
    assert "deb" in ended_before["deb-test"]
    assert ended_before["test"] == STAGES["BUDGETS_MIN"].keys() - {"test", "proof"}
    assert "test" in ended_before["proof"]
    assert capsys.readouterr().out.endswith(" s of 1800 s\n")


def test_former_names_are_kept_if_the_samples_are_missing(tmp_path):
    """The script fails, instead of writing an empty table."""
    for name in (".ci/former_names.py", "metrics/former_names.json"):
        (tmp_path / name).parent.mkdir()
        shutil.copy(ROOT / name, tmp_path / name)
    result = subprocess.run([sys.executable, tmp_path / ".ci/former_names.py"], capture_output=True, check=False)
    assert result.returncode == 1
    assert (tmp_path / name).read_bytes() == (ROOT / name).read_bytes()
