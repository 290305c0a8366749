"""`python -m controller.dashboards` gives the Grafana dashboards of a checkout another address of the runbooks."""

import argparse
import json
import re
import sys
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[1] / "grafana" / "dashboards"
RUNBOOKS = "/public/runbooks"  # docs/runbooks, mounted where Grafana serves its own files
_CONSTANT = re.compile(r'("name": "runbooks",\s+"query": )"(?:[^"\\]|\\.)*"')


def main() -> int:
    """Write the files that differ, and print their names; with `--check` return 1 instead of writing."""
    parser = argparse.ArgumentParser(prog="python -m controller.dashboards", description=__doc__)
    parser.add_argument("--runbooks", default=RUNBOOKS, metavar="ADDRESS", help="their address (default: %(default)s)")
    parser.add_argument("--directory", type=Path, default=SOURCE, help="where to write them (default: in place)")
    parser.add_argument("--check", action="store_true", help="write nothing, and exit with 1 if a file would change")
    options = parser.parse_args()
    if not SOURCE.is_dir():
        parser.error("the dashboards are not installed with IACE: run this in a checkout")
    address = json.dumps(options.runbooks.rstrip("/"))
    has_changes = False
    try:
        for source in sorted(SOURCE.glob("*.json")):
            text = _CONSTANT.sub(lambda constant: constant[1] + address, source.read_text(encoding="utf-8"))
            target = options.directory / source.name
            if target.exists() and target.read_text(encoding="utf-8") == text:
                continue
            has_changes = True
            if not options.check:
                options.directory.mkdir(parents=True, exist_ok=True)
                target.write_text(text, encoding="utf-8")
            sys.stdout.write(f"{'not current' if options.check else 'written'}: {source.name}\n")
    except OSError as error:
        parser.exit(1, f"{parser.prog}: {error}\n")
    return int(options.check and has_changes)


if __name__ == "__main__":
    sys.exit(main())
