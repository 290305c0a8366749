"""Recognises the files that IACE's commands write, by their content, so that no command replaces anybody else's.

A usual name proves nothing: many tools write `reports/junit.xml`. The signs also fit earlier releases' files.
"""

import json
import re
import zlib
from pathlib import Path

from metrics.errors import StoreFailedError

_BYTES_MAX = 2**28  # IACE writes no larger file
_TOGETHER_S = 60.0  # within which the files of one report are written
_GZIP = b"\x1f\x8b"
_DASHBOARD_PREFIX = "iace-"
_JSON_KEYS = (
    {"schema_version", "run_id", "journal_tip"},  # report.json
    {"schema_version", "recording", "configurations"},  # backtest.json
    {"schema_version", "headline", "comparisons"},  # canary.json
    {"schema_version", "expected", "ticks"},  # an incident
    {"seed", "world", "faults"},  # the schedule of a simulation
)
_PATTERNS = (
    rb'\A<\?xml[^>]*>\s*<testsuites name="iace"[^>]*>\s*<testsuite name="iace\.',
    rb"\nRun \S+, started [^\n]*`iace journal verify[^\n]*\n\Z",  # report.md
    rb"\A## Backtest\n.*\n\| server \| result \| why \|\n",
    rb"\A## [^\n]*\bversion\b.*\n\*\*[^\n]+\*\*\n\Z",  # canary.md
    rb"\A<!DOCTYPE html>.{,400}<title>(What IACE did|Bad servers, and which rule would have isolated them)<",
    rb"\A\x89PNG.{33}pHYs\0\0\x10\xeb\0\0\x10\xeb.{9}IDAT",  # 110 dots an inch, and no other metadata
    rb"\A((# [A-Z]+ )?iace_[^\n]*+\n)++\Z",  # metrics for node_exporter
    rb"\A(?!.*\n *- name: (?!iace)).*\n *- name: iace",  # rules, without a group of others
    rb"\A# (Iace\w+\s+## Meaning|Runbooks\s+One page for each alert)",
    rb"\n\[Unit\]\s+Description=IACE",
)


def require_replaceable(path: Path, option: str) -> None:
    """Raise `StoreFailedError` unless `is_replaceable`; `option` is how the user names another place."""
    if not is_replaceable(path):
        raise StoreFailedError(
            f"{path} was not written by IACE, so IACE does not replace it: move it away, or name another with {option}"
        )


def is_replaceable(path: Path) -> bool:
    """Whether a file is missing, empty, or written by IACE."""
    try:
        status = path.stat()
    except OSError:
        return True  # if it is not just missing, writing fails with the reason
    if not path.is_file() or status.st_size > _BYTES_MAX:
        return False
    try:
        content = path.read_bytes()
        return not content or _is_own_content(content) or _is_own_summary(path, content)
    except OSError, zlib.error:
        return False


def _is_own_content(content: bytes) -> bool:
    if content.startswith(_GZIP):
        content = zlib.decompressobj(wbits=31).decompress(content, _BYTES_MAX)
    try:
        document = json.loads(content)
    except ValueError, RecursionError:
        return any(re.search(pattern, content, re.DOTALL) for pattern in _PATTERNS)
    if not isinstance(document, dict):
        return False
    return str(document.get("uid")).startswith(_DASHBOARD_PREFIX) or any(keys <= set(document) for keys in _JSON_KEYS)


def _is_own_summary(path: Path, content: bytes) -> bool:
    """Whether this is the text of a backtest. That has no fixed form, so a file of its report must vouch for it."""
    if path.name != "backtest.txt" or not re.search(rb"server|node|request", content):
        return False
    for other in filter(Path.is_file, (path.with_suffix(".json"), path.with_suffix(".md"))):
        if abs(path.stat().st_mtime - other.stat().st_mtime) < _TOGETHER_S and _is_own_content(other.read_bytes()):
            return True
    return False
