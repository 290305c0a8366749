"""`python -m controller.dashboards` gives the Grafana dashboards another address of the runbooks."""

import argparse
import json
import re
import sys
from pathlib import Path

from controller.system import shipped_files
from metrics.errors import IaceError

_FOLDER = "grafana/dashboards"
SOURCE = shipped_files.ROOT / _FOLDER
RUNBOOKS = "/public/runbooks"  # docs/runbooks, mounted where Grafana serves its own files
_CONSTANT = re.compile(r'("name": "runbooks",\s+"query": )"(?:[^"\\]|\\.)*"')


def dashboard_texts(runbooks: str = "") -> dict[str, str]:
    """The dashboards by their file names, with links to the runbooks at this address, or else in Grafana."""
    address = json.dumps((runbooks or RUNBOOKS).rstrip("/"))
    dashboards = shipped_files.read_files(_FOLDER, "*.json")
    return {name: _CONSTANT.sub(lambda constant: constant[1] + address, text) for name, text in dashboards.items()}


def main() -> int:
    """Write the files that differ, and print their names; with `--check` return 1 instead of writing."""
    parser = argparse.ArgumentParser(prog="python -m controller.dashboards", description=__doc__)
    parser.add_argument("--runbooks", default=RUNBOOKS, metavar="ADDRESS", help="their address (default: %(default)s)")
    parser.add_argument("--directory", type=Path, default=SOURCE, help="where to write them (default: in place)")
    parser.add_argument("--check", action="store_true", help="write nothing, and exit with 1 if a file would change")
    options = parser.parse_args()
    has_changes = False
    try:
        for name, text in dashboard_texts(options.runbooks).items():
            target = options.directory / name
            if target.exists() and target.read_text(encoding="utf-8") == text:
                continue
            has_changes = True
            if not options.check:
                shipped_files.write_files(options.directory, {name: text})
            sys.stdout.write(f"{'not current' if options.check else 'written'}: {name}\n")
    except (OSError, IaceError) as error:
        parser.exit(1, f"{parser.prog}: {error}\n")
    return int(options.check and has_changes)


if __name__ == "__main__":
    sys.exit(main())
