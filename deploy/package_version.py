"""Derives the version of this source tree from its last commit, so that a later commit installs over an earlier one.

    python3 deploy/package_version.py    # prints it, such as 2.1.20261230024757+g75d583df

The third number is the commit's time in UTC. Unlike a count of commits, it is the same in a shallow clone and in an
archive. Hatchling calls `version` for each build; at run time IACE reads the metadata of its installation.
"""

import os
import subprocess
import time
from pathlib import Path

SERIES = "4.1"  # has a section in CHANGELOG.md
VARIABLE = "BUILD_IACE_VERSION"  # sets the version, for a build that sees no repository
ROOT = Path(__file__).resolve().parents[1]
SOURCES = ("controller", "metrics", "qecs", "state", "prometheus/rules", "docs/runbooks", "grafana")
ARCHIVED = "$Format:%ct %H$"  # `git archive` fills this in; see .gitattributes
HASH_DIGITS = 8


def version() -> str:
    """The version of this tree, from the best information that it has."""
    return os.environ.get(VARIABLE) or _from_repository() or _from_archive() or _from_files()


def _from_repository() -> str | None:
    if not (ROOT / ".git").exists():  # a repository further up is another project's
        return None
    try:
        commits = [line.split() for line in _git("rev-list", "--timestamp", "--topo-order", "HEAD").splitlines()]
        # A commit may have the time of its parent, as after a rebase, or an earlier one. Such commits are counted.
        latest_s, first_hash = max(reversed(commits), key=lambda commit: int(commit[0]))
        later_commits = int(_git("rev-list", "--count", f"{first_hash}..HEAD"))
        is_changed = bool(_git("status", "--porcelain", "--untracked-files=no"))
    except (OSError, subprocess.CalledProcessError):  # git is missing, or the repository belongs to another user
        return None
    count = f".{later_commits}" if later_commits else ""
    label = f"g{commits[0][1][:HASH_DIGITS]}{'.dirty' if is_changed else ''}"
    return f"{_number(int(latest_s))}{count}+{label}"


def _from_archive() -> str | None:
    committed_s, _, commit_hash = ARCHIVED.partition(" ")
    return f"{_number(int(committed_s))}+g{commit_hash[:HASH_DIGITS]}" if committed_s.isdecimal() else None


def _from_files() -> str:
    """The version of a plain copy, such as Docker's build context: by the time of its newest file."""
    paths = [ROOT / "pyproject.toml", *(path for folder in SOURCES for path in (ROOT / folder).rglob("*"))]
    newest_s = max(path.stat().st_mtime for path in paths if path.is_file() and "__pycache__" not in path.parts)
    return f"{_number(newest_s)}+copy"


def _number(unix_s: float) -> str:
    return f"{SERIES}.{time.strftime('%Y%m%d%H%M%S', time.gmtime(unix_s))}"


def _git(*arguments: str) -> str:
    command = ["git", "--no-optional-locks", "-C", str(ROOT), *arguments]
    # In a hook of another repository, GIT_DIR would select that one.
    environment = {name: value for name, value in os.environ.items() if name not in ("GIT_DIR", "GIT_INDEX_FILE")}
    return subprocess.run(command, env=environment, check=True, capture_output=True, text=True).stdout


if __name__ == "__main__":
    print(version())
