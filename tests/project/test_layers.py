"""Allowed imports: no circles, and few modules for each library. `make lint` checks the layers."""

import ast
from functools import cache
from graphlib import CycleError, TopologicalSorter

import grimp
import pytest

from testbed.repository import ROOT

PACKAGES = ("controller", "metrics", "qecs", "state")
MODULES = sorted(path.relative_to(ROOT).as_posix() for package in PACKAGES for path in (ROOT / package).rglob("*.py"))

# Each library is used only in a few modules, so that it can be replaced.
HOMES = {
    "anyio": ("controller/commands/agents/",),
    "apprise": ("controller/views/alerting/apprise_process.py",),
    "argcomplete": ("controller/commands/manual.py",),
    "apscheduler": ("controller/loop/scheduler.py",),
    "flask": ("controller/cluster/plants/embedded.py", "qecs/routes.py", "controller/views/api/"),
    "influxdb_client": ("metrics/store/influx.py",),
    "matplotlib": ("controller/views/report/",),
    "mcp": ("controller/commands/agents/",),
    "promql_parser": ("controller/backtest/rules/formats/alerts.py",),
    "qecs": ("qecs/", "controller/commands/admin.py", "controller/cluster/plants/embedded"),
    "requests": ("controller/views/alerting/apprise_process.py",),
    "rich": (
        "controller/views/report/rich_console.py",
        "controller/views/report/fitted_text.py",
        "controller/views/report/progress.py",
        "controller/commands/progress.py",
        "controller/commands/tables.py",
        "controller/commands/screens/",
    ),
    "spectree": ("controller/views/api/routing.py",),
    "sqlite3": (
        "metrics/store/",
        "metrics/write_ahead_log.py",
        "qecs/chain.py",
        "state/journal/journal.py",
        "state/journal/journal.py",
    ),
    "transitions": ("state/healing/trial.py", "state/machine/server_machine.py", "state/machine/state_machine.py"),
    "urllib3": ("metrics/store/influx.py",),
    "waitress": ("controller/runtime/http_server.py", "controller/views/api/connections.py"),
    "yaml": (
        "controller/runtime/documents.py",
        "controller/balancers/",
        "controller/balancers/watched_file.py",
    ),
    "zlib_ng": ("metrics/store/",),
}
CLOCK_CALLS = ("now", "utcnow", "today", "fromtimestamp", "timestamp", "astimezone")
IMPURE = {"time", "datetime", "random", "threading", "socket", "subprocess", "os", "fcntl"}
# What may touch the outside world in the two packages that measure and decide.
TOUCHING = ("metrics/export/exporter.py", "metrics/store/", "state/journal/journal.py", "state/journal/journal.py")


@cache
def imported(path):
    """The top-level packages that a module imports anywhere, except for its types alone."""
    tree = ast.parse((ROOT / path).read_text(encoding="utf-8"))
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.name.split(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.level == 0 and node.module is not None:
            names.add(node.module.split(".")[0])
    return names


def test_no_files_import_each_other():
    """There is no circle of imports, not even of those for types or inside functions."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as circle:
        pytest.fail(f"{' imports '.join(reversed(circle.args[1]))}: move what they share into a file of its own")


@pytest.mark.xdist_group("imports")  # one worker parses all modules
@pytest.mark.parametrize("library", HOMES)
def test_each_library_stays_at_home(library):
    """A library is imported in its own modules and nowhere else; the governed system likewise."""
    users = [path for path in MODULES if library in imported(path)]
    assert users
    assert [path for path in users if not path.startswith(HOMES[library])] == []


@pytest.mark.parametrize("path", [path for path in MODULES if path.startswith(("metrics/", "state/"))])
def test_what_measures_and_decides_is_pure(path):
    """No clock, no randomness of the machine, no threads and no I/O: time is an argument there."""
    impure = imported(path) & IMPURE
    if path == "metrics/time_text.py":  # it formats dates without numpy, and asks for neither the time nor a zone
        source = (ROOT / path).read_text(encoding="utf-8")
        assert not any(f".{call}(" in source for call in CLOCK_CALLS)
        impure -= {"datetime"}
    assert path.startswith(TOUCHING) or not impure
