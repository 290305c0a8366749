"""Repeats a test with real servers once if it fails while the machine is overloaded. tests/conftest.py imports this.

Servers that wait for a processor are slow, and IACE is right to say so. The second run must pass like any other, and
the summary lists each repetition.
"""

from __future__ import annotations

import os

import pytest
from _pytest.runner import runtestprotocol
from proofs import is_punctual

LOAD_MAX = 2.0  # processes that want to run, for each processor; from here on each waits longer than it runs
IS_REPEATED = pytest.StashKey[bool]()
REPEATED_AT_LOAD = "repeated_at_load"


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Run a test that depends on timing, and again if it was disturbed."""
    if not is_punctual(item) and "need_programs" not in item.fixturenames:
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    load = _load()
    reports = runtestprotocol(item, log=False, nextitem=nextitem)
    load = max(load, _load())
    if load > LOAD_MAX and [report.when for report in reports if report.failed] == ["call"]:
        item.stash[IS_REPEATED] = True
        item.user_properties.append((REPEATED_AT_LOAD, load))
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def _load() -> float:
    """The mean of the last minute."""
    return os.getloadavg()[0] / (os.cpu_count() or 1)
