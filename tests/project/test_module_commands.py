"""Every `python -m` command that a manual has offered still does its job, and so does `iace alert-rules`."""

import json
import re
import shutil
import subprocess
import sys

import pytest
import yaml

from controller.cli import main
from state.exit_codes import ExitCode
from testbed.repository import DOCS, ROOT

# Never remove one: scripts of users call them.
OFFERED = (
    "controller",
    "controller.alerting",
    "controller.config.reference",
    "controller.dashboards",
    "controller.views.alerting",
    "controller.views.report.guard_reference",
)
WIKI = "https://wiki.example/o'brien"


def run_module(directory, *arguments):
    command = [sys.executable, "-m", *map(str, arguments)]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False, timeout=120)
    assert result.returncode == 0, result.stderr
    return result.stdout


def runbook_folders(directory):
    groups = yaml.safe_load((directory / "alerts.yml").read_text(encoding="utf-8"))["groups"]
    alerts = [rule for group in groups for rule in group["rules"] if "alert" in rule]
    return {alert["annotations"]["runbook_url"].rpartition("/")[0] for alert in alerts}


def test_every_module_that_the_manual_offers_is_listed():
    """A new one needs its test here."""
    pages = [*ROOT.glob("*.md"), *DOCS.rglob("*.md")]
    pattern = re.compile(r"python3? -m ((?:controller|metrics|qecs|state)[\w.]*)")
    assert {name for page in pages for name in pattern.findall(page.read_text(encoding="utf-8"))} <= set(OFFERED)


@pytest.mark.parametrize("module", ["controller", "controller.cli"])
def test_the_command_line_runs_as_a_module(module, tmp_path):
    """It is the same as `iace`."""
    assert run_module(tmp_path, module, "--version").startswith("iace 2.")


@pytest.mark.parametrize(
    "command", [["controller", "alert-rules"], ["controller.alerting"], ["controller.views.alerting"]], ids=" ".join
)
def test_the_rules_are_written_with_the_address_of_the_runbooks(command, tmp_path):
    """The directory is created, and has all rule files."""
    run_module(tmp_path, *command, "new/rules", "--runbooks", f"{WIKI}/")
    assert runbook_folders(tmp_path / "new/rules") == {WIKI}
    assert {path.name for path in tmp_path.glob("new/rules/*")} == {
        path.name for path in ROOT.glob("prometheus/rules/*")
    }


def test_without_arguments_the_rules_are_written_as_shipped(tmp_path):
    """The first manual offered that, and named the directory."""
    run_module(tmp_path, "controller.alerting")
    for shipped in ROOT.glob("prometheus/rules/*"):
        assert (tmp_path / shipped.relative_to(ROOT)).read_bytes() == shipped.read_bytes()


def test_in_a_checkout_the_index_of_runbooks_is_updated(tmp_path):
    """Its tables are written anew."""
    index = tmp_path / "docs/runbooks/README.md"
    index.parent.mkdir(parents=True)
    index.write_text("# Runbooks\n")
    run_module(tmp_path, "controller.alerting")
    assert "[IacePlantDown](IacePlantDown.md)" in index.read_text(encoding="utf-8")


def test_a_directory_that_cannot_be_written_is_reported(tmp_path, capsys):
    """The message names it."""
    (tmp_path / "file").touch()
    assert main(["alert-rules", str(tmp_path / "file")]) == ExitCode.STORE_FAILED
    assert str(tmp_path / "file") in capsys.readouterr().err


def test_the_dashboards_get_the_address_of_the_runbooks(tmp_path):
    """Nothing else changes in them, and without an address they are current."""
    run_module(tmp_path, "controller.dashboards", "--check")
    run_module(tmp_path, "controller.dashboards", "--runbooks", WIKI, "--directory", "boards")
    for shipped in ROOT.glob("grafana/dashboards/*.json"):
        expected = json.loads(shipped.read_text(encoding="utf-8"))
        (constant,) = (variable for variable in expected["templating"]["list"] if variable["name"] == "runbooks")
        constant["query"] = WIKI
        assert json.loads((tmp_path / "boards" / shipped.name).read_text(encoding="utf-8")) == expected


@pytest.mark.proof
@pytest.mark.parametrize(
    ("module", "page"),
    [
        ("controller.config.reference", "balancers/traefik.md"),
        ("controller.views.report.guard_reference", "reference/guards.md"),
    ],
)
def test_generated_tables_are_written_into_a_page(module, page, tmp_path):
    """A page that is current stays as it is."""
    copy = shutil.copy(DOCS / page, tmp_path)
    run_module(tmp_path, module, copy)
    assert (tmp_path / (DOCS / page).name).read_bytes() == (DOCS / page).read_bytes()
