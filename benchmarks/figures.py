"""Prints a benchmark's tables, and with `--save` writes them to `benchmarks/results/NAME.json`.

    figures.add_save_option(parser)
    ...
    figures.publish("logs", {"times": rows}, options.save)

The file also has the command, the commit, the date and the hardware. `make docs` copies its tables into the manual.
"""

import argparse
import importlib.util
import json
import os
import platform
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
RESULTS = Path("benchmarks", "results")
MEASURED_PATHS = ("controller", "metrics", "qecs", "state", "benchmarks", "testbed", "constraints.txt")

Rows = Iterable[Sequence[object]]  # a table; its first row is the header


class Origin(NamedTuple):
    """How a result was measured."""

    command: str
    commit: str
    date: str
    hardware: str


def add_save_option(parser: argparse.ArgumentParser) -> None:
    """Add `--save`. Its value is the `Origin` of this run, or None without it; a refusal comes before the run."""
    parser.add_argument("--save", action=_SaveAction, nargs=0, help=f"write the tables to {RESULTS}, for the manual")


def publish(name: str, tables: Mapping[str, Rows], origin: Origin | None) -> None:
    """Print the tables, and save them under this name if there is an origin."""
    cells = {title: [[str(cell) for cell in row] for row in rows] for title, rows in tables.items()}
    for rows in cells.values():
        print(markdown(rows), end="\n\n", flush=True)
    if origin is not None:
        text = json.dumps({**origin._asdict(), "tables": cells}, indent=1, ensure_ascii=False)
        file = ROOT / RESULTS / f"{name}.json"
        file.parent.mkdir(exist_ok=True)
        file.write_text(_one_row_per_line(text) + "\n", encoding="utf-8")
        print(f"Saved {file}. `make docs` copies it into the manual.")


def markdown(rows: Rows) -> str:
    """A table as Markdown."""
    header, *body = ([str(cell).replace("|", r"\|") for cell in row] for row in rows)
    lines = [f"| {' | '.join(row)} |" for row in (header, *body)]
    lines.insert(1, "|---" * len(header) + "|")
    return "\n".join(lines)


def checkout_of(commit: str, folder: Path) -> Path:
    """Write the files of a commit into a folder, and return that."""
    folder.mkdir(exist_ok=True)
    archive = subprocess.check_output(["git", "archive", "--end-of-options", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    return folder


class _SaveAction(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, options: argparse.Namespace, *_: object) -> None:
        package = importlib.util.find_spec("controller")
        if package is None or Path(package.origin or "").resolve().parents[1] != ROOT:
            parser.error(f"--save: Python imports IACE from another folder. Set PYTHONPATH={ROOT}")
        try:
            changes = _git("status", "--porcelain", "--", *MEASURED_PATHS, f":!{RESULTS}")
            commit = _git("rev-parse", "HEAD")
        except OSError, subprocess.CalledProcessError:
            parser.error(f"--save: needs git, and a clone in {ROOT}")
        if changes:
            parser.error(f"--save: a result names its commit, so commit these changes first:\n{changes}")
        command = shlex.join(["python", f"benchmarks/{Path(sys.argv[0]).name}", *sys.argv[1:]])
        options.save = Origin(command, commit, datetime.now(UTC).date().isoformat(), _hardware())


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.rstrip()


def _hardware() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    model = re.search(r"^model name\s*: (.+)", cpuinfo.read_text(), re.MULTILINE) if cpuinfo.exists() else None
    processor = model[1] if model else platform.machine()
    return f"{os.cpu_count()} cores of {processor}, {platform.system()}, Python {platform.python_version()}"


def _one_row_per_line(text: str) -> str:
    """Join the cells, which `json.dumps` indents by four spaces, so that a diff shows rows."""
    return re.sub(r"\n {3}]", " ]", re.sub(r"\n {4}", " ", text))
