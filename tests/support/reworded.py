"""Runs scenarios in a copy of IACE whose English is gibberish, and prints their records and exit codes as JSON.

    python tests/support/reworded.py SCENARIO...

Every text gets a cipher of its own, so code that looks for one text in another finds nothing any more. Lengths,
punctuation and the fields in braces stay, so that the records can be compared letter by letter.
"""

import ast
import io
import json
import random
import re
import string
import sys
import tempfile
import tomllib
from contextlib import redirect_stderr, redirect_stdout
from importlib.machinery import SourceFileLoader
from pathlib import Path

ROOT = Path(__file__).parents[2]
REWORDED = (
    *("controller/commands/screens/", "controller/commands/client.py", "controller/balancers/admission.py"),
    *("controller/loop/", "controller/views/alerting/", "controller/views/report/", "controller/views/status/"),
    *("metrics/fleet/", "metrics/gravity/", "state/"),
)
# These have SQL, names of commands, or the frozen format of earlier releases besides their English.
KEPT = (
    *("controller/runtime/leadership/", "state/journal/earlier_releases.py"),
    *("state/action.py", "state/journal/journal.py"),
)
# Texts that are values of JSON fields or of the journal, and the styles of a terminal.
CODES = {"not in use", "the time", "bold red", "no token"}
CODES |= {"the node no longer exists", "the plant is back", "the plant shows it in service"}
_WORDS = re.compile(r"[a-z]{2,}[,.:;]? [a-z]|^ [a-z]{2}|[a-z]{2}:? $")
_LETTERS = re.compile(r"(\{[^}]*\}|%\w|\biace [a-z-]+ NODE[^.]*|NODE)|[a-zA-Z]")
_load_toml = tomllib.loads


def reword(text, seed):
    """The text with other letters, if it has English words."""
    if text in CODES or not _WORDS.search(text):
        return text
    draw = random.Random(seed)
    return _LETTERS.sub(lambda match: match[1] or draw.choice(string.ascii_lowercase), text)


class _Rewording(ast.NodeTransformer):
    def __init__(self, path):
        self._path = path

    def visit_Constant(self, node):
        if isinstance(node.value, str):
            node.value = reword(node.value, f"{self._path}:{node.lineno}:{node.col_offset}")
        return node

    def visit_Expr(self, node):
        return node if isinstance(node.value, ast.Constant) else self.generic_visit(node)  # a docstring stays


def _reworded_table(value, path=""):
    if isinstance(value, dict):
        return {name: _reworded_table(item, f"{path}.{name}") for name, item in value.items()}
    if isinstance(value, list):
        return [_reworded_table(item, f"{path}.{index}") for index, item in enumerate(value)]
    return reword(value, path) if isinstance(value, str) else value


def reword_iace():
    """Reword the modules that are imported from now on, and the tables of texts and alerts."""
    get_code = SourceFileLoader.get_code

    def reworded_code(loader, name):
        path = loader.path.removeprefix(f"{ROOT}/")
        if not path.startswith(REWORDED) or path.startswith(KEPT):
            return get_code(loader, name)
        tree = _Rewording(path).visit(ast.parse(loader.get_data(loader.path)))
        return compile(tree, loader.path, "exec", dont_inherit=True)

    def reworded_toml(text):
        table = _load_toml(text)
        return _reworded_table(table) if table.keys() & {"sentences", "IaceOutage"} else table

    SourceFileLoader.get_code, tomllib.loads = reworded_code, reworded_toml


def exit_codes():
    """Those of `iace run` on a fleet: healthy, with a bad server in a dry run, and with too many bad ones."""
    # Nothing of IACE may be imported before it is reworded.
    import pytest  # noqa: PLC0415
    from governed_fleet import SIGNALS  # noqa: PLC0415
    from virtual_fleet import VirtualFleet  # noqa: PLC0415

    from controller.config.loader import load  # noqa: PLC0415
    from controller.loop.lifecycle import plant_connection  # noqa: PLC0415
    from controller.loop.run import Job, execute  # noqa: PLC0415
    from controller.views.report.progress import RunConsole  # noqa: PLC0415

    plant, fleet = {"kind": "fleet", "url": "http://127.0.0.1:9"}, {"signals": SIGNALS, "quiet_check_s": 0}
    config, codes = load(None, {"plant": plant, "fleet": fleet, "schedule": {"ticks": 40}}), []
    for bad, dry_run in (([], False), (["s3"], True), (["s2", "s4", "s6"], False)):
        faults = [(35, 1000, "errors", bad, 0.9)]
        with (
            tempfile.TemporaryDirectory() as directory,
            pytest.MonkeyPatch.context() as patch,
            RunConsole(config.catalogue(), system="fleet", stream=io.StringIO()) as console,
        ):
            make = lambda _, clock, faults=faults, **__: VirtualFleet(clock, ["shop"], 8, faults)  # noqa: E731
            patch.setattr(plant_connection, "make_plant", make)
            job = Job(config, None, Path(directory, "data"), Path(directory, "report"), dry_run=dry_run)
            codes.append(int(execute(job, console).outcome.code))
    return codes


if __name__ == "__main__":
    reword_iace()
    from scenario_records import record
    from scenarios import SCENARIOS

    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        results = {"records": {name: record(SCENARIOS[name]) for name in sys.argv[1:]}, "exit_codes": exit_codes()}
    json.dump(results, sys.stdout)
