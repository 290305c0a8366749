"""Repeats a test with real servers once if it fails while the machine delays it. tests/conftest.py imports this.

Servers that wait for a processor are slow, and IACE is right to say so. The second run must pass like any other, and
the summary lists each repetition.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic

import pytest
from _pytest.runner import runtestprotocol
from proofs import is_punctual

DELAY_MAX_S = 0.02  # as long as a healthy web server of the tests takes for an answer
PROBE_EVERY_S = 0.05
IS_REPEATED = pytest.StashKey[bool]()
DELAYS_S = pytest.StashKey[list[float]]()
REPEATED_AT_DELAY = "repeated_at_delay_s"


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Run a test that depends on timing, and again if it was disturbed."""
    if not is_punctual(item) and {"need_programs", "start_qecs"}.isdisjoint(item.fixturenames):
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    # The punctual tests of a module run side by side, so a delay during one of them concerns the later ones too.
    delays_s = (item.parent if is_punctual(item) else item).stash.setdefault(DELAYS_S, [0.0])
    with measuring(delays_s):
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
    if max(delays_s) > DELAY_MAX_S and [report.when for report in reports if report.failed] == ["call"]:
        item.stash[IS_REPEATED] = True
        item.user_properties.append((REPEATED_AT_DELAY, max(delays_s)))
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


@contextmanager
def measuring(delays_s: list[float]) -> Iterator[None]:
    """Within `with`, add how late a sleeping thread wakes up; unlike the load, this ignores work of lower priority."""
    ended = threading.Event()

    def probe() -> None:
        due_s = monotonic() + PROBE_EVERY_S
        while not ended.wait(PROBE_EVERY_S):
            delays_s.append(monotonic() - due_s)
            due_s = monotonic() + PROBE_EVERY_S

    thread = threading.Thread(target=probe, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
