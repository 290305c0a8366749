"""Brings the generated parts of the manual up to date; `make docs` runs this.

A page asks for a block with `<!-- figures: KEY -->` (see `manual_figures.py`) on a line of its own, and ends it with
`<!-- end -->`. The exit code is 1 if a block cannot be generated; all others are written anyway.
"""

import re
import sys
from functools import partial
from pathlib import Path

import manual_figures
from manual_figures import MissingBlockError

ROOT = Path(__file__).resolve().parents[1]
BLOCK = re.compile(r"^<!-- (figures): (\S+) -->\n.*?^<!-- end -->$", re.MULTILINE | re.DOTALL)


def pages(root: Path) -> list[Path]:
    """All pages of the manual."""
    return sorted([*root.glob("*.md"), *(root / "docs").rglob("*.md")])


def current(root: Path, page: Path) -> tuple[str, list[str]]:
    """The text of a page with current blocks, and a message for each block that had to stay as it was."""
    sources = {"figures": partial(manual_figures.block, root)}
    problems = []

    def fill(match: re.Match[str]) -> str:
        kind, key = match.groups()
        try:
            return f"<!-- {kind}: {key} -->\n\n{sources[kind](key)}\n\n<!-- end -->"
        except MissingBlockError as error:
            problems.append(f"{page.relative_to(root)} asks for {key}, but {error}")
            return match[0]

    return BLOCK.sub(fill, page.read_text(encoding="utf-8")), problems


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
