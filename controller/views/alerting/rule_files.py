"""Writes the alerting and recording rules for Prometheus into a directory."""

import re
from pathlib import Path

from controller.system import shipped_files

_RUNBOOK_FOLDER = re.compile(r"(?<=runbook_url: ').*(?=/Iace)")


def write_rules(directory: Path, runbooks: str = "") -> list[Path]:
    """Write the rule files, and return their paths.

    Args:
        directory: created if it is missing; files of the same names are replaced.
        runbooks: the address of a copy of `docs/runbooks`; "" keeps the links to the controller's API.

    Raises:
        BadDataError: the installation has no rules.
        NotPermittedError: the operating system forbids it.
        StoreFailedError: the files cannot be written for another reason.
    """
    return shipped_files.write_files(directory, rule_texts(runbooks))


def rule_texts(runbooks: str = "") -> dict[str, str]:
    """The rule files by their names, with links to the runbooks at this address, if one is given."""
    address = runbooks.rstrip("/").replace("'", "''")  # it stands between YAML's single quotes
    rules = shipped_files.read_files("prometheus/rules", "*.yml")
    return {name: _RUNBOOK_FOLDER.sub(lambda default: address or default[0], text) for name, text in rules.items()}
