"""Brings the generated parts of the manual up to date; `make docs` runs this.

A page asks for a block with `<!-- figures: KEY -->` (see `manual_figures.py`) or `<!-- generated: KEY -->` (see
`manual_reference.py`) on a line of its own, and ends it with `<!-- end -->`. The settings and the guards have their
generators in the package. The exit code is 1 if a result is missing; all else is written anyway.
"""

import re
import sys
from collections.abc import Callable, Mapping
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

import alert_files
import chart_settings
import cluster_openapi
import dashboard_files
import document_schemas
import manual_figures
import manual_reference
from manual_figures import MissingBlockError
from runbook_index import with_table

from controller.balancers.settings import KINDS
from controller.config import reference
from controller.views.alerting.alerts import by_name
from controller.views.report.guard_reference import with_guards

ROOT = Path(__file__).resolve().parents[1]
BLOCK = re.compile(r"^<!-- (figures|generated): (\S+) -->\n.*?^<!-- end -->$", re.MULTILINE | re.DOTALL)
PAGE_GENERATORS: Mapping[str, Callable[[str], str]] = {
    "docs/configuration.md": lambda _: reference.reference(),
    chart_settings.FILE: lambda _: chart_settings.text(),
    cluster_openapi.FILE: lambda _: cluster_openapi.text(),
    alert_files.RULE_FILES: alert_files.with_rules,
    **{f"grafana/dashboards/{name}.json": partial(dashboard_files.text, name) for name in dashboard_files.NAMES},
    "docs/reference/guards.md": with_guards,
    "docs/runbooks/README.md": lambda text: with_table(text, by_name().values()),
    **{f"docs/balancers/{kind}.md": partial(reference.with_settings, kind=kind) for kind in KINDS},
    **{file: partial(document_schemas.with_records, file=file) for file in document_schemas.RECORDS},
}


def pages(root: Path) -> list[Path]:
    """All pages of the manual, and the schemas, rules and dashboards with generated parts."""
    files = (
        *document_schemas.RECORDS,
        chart_settings.FILE,
        cluster_openapi.FILE,
        alert_files.RULE_FILES,
        "grafana/dashboards/*.json",
    )
    schemas = (path for file in files for path in root.glob(file))
    return sorted([*schemas, *root.glob("*.md"), *(root / "docs").rglob("*.md")])


def current(root: Path, page: Path) -> tuple[str, list[str]]:
    """The text of a page with current blocks, and a message for each block that had to stay as it was."""
    sources = {"figures": partial(manual_figures.block, root), "generated": lambda key: manual_reference.BLOCKS[key]()}
    problems = []

    def fill(match: re.Match[str]) -> str:
        kind, key = match.groups()
        try:
            return f"<!-- {kind}: {key} -->\n\n{sources[kind](key)}\n\n<!-- end -->"
        except MissingBlockError as error:
            problems.append(f"{page.relative_to(root)} asks for {key}, but {error}")
            return match[0]

    generators = (
        generate for file, generate in PAGE_GENERATORS.items() if fnmatch(page.relative_to(root).as_posix(), file)
    )
    generate = next(generators, partial(BLOCK.sub, fill))
    return generate(page.read_text(encoding="utf-8")), problems


def main(root: Path = ROOT) -> int:
    """Write the pages that have changed; returns the exit code."""
    problems = []
    for page in pages(root):
        text, page_problems = current(root, page)
        problems += page_problems
        if text != page.read_text(encoding="utf-8"):
            page.write_text(text, encoding="utf-8")
            print(f"updated {page.relative_to(root)}")
    sys.stderr.writelines(f"{problem}\n" for problem in problems)
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
