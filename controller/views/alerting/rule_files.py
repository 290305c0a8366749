"""Writes the alerting and recording rules for Prometheus into a directory."""

import re
from pathlib import Path

from metrics.errors import NotPermittedError, StoreFailedError

RULES = Path(__file__).with_name("rules")  # in a checkout a link to prometheus/rules
_RUNBOOK_FOLDER = re.compile(r"(?<=runbook_url: ').*(?=/Iace)")


def write_rules(directory: Path, runbooks: str = "") -> list[Path]:
    """Write the rule files, and return their paths.

    Args:
        directory: created if it is missing; files of the same names are replaced.
        runbooks: the address of a copy of `docs/runbooks`; "" keeps the links to the controller's API.

    Raises:
        NotPermittedError: the operating system forbids it.
        StoreFailedError: the files cannot be written for another reason.
    """
    address = runbooks.rstrip("/").replace("'", "''")  # it stands between YAML's single quotes
    paths = []
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for file in sorted(RULES.glob("*.yml")):
            text = _RUNBOOK_FOLDER.sub(lambda default: address or default[0], file.read_text(encoding="utf-8"))
            paths.append(directory / file.name)
            paths[-1].write_text(text, encoding="utf-8")
    except OSError as error:
        kind = NotPermittedError if isinstance(error, PermissionError) else StoreFailedError
        raise kind(f"the rules cannot be written to {directory}: {error.strerror}; choose another directory") from error
    return paths
