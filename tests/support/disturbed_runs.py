"""Repeats a test with real servers once if it fails while the machine delays it. tests/conftest.py imports this.

Servers that wait for a processor are slow, and IACE is right to say so. The second run must pass like any other, and
the summary shows the first failure.
"""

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
FIRST_FAILURE = "first_failure"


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
    failures = [report for report in reports if report.failed]
    if max(delays_s) > DELAY_MAX_S and [report.when for report in failures] == ["call"]:
        item.stash[IS_REPEATED] = True
        item.user_properties.append((FIRST_FAILURE, _described(failures[0], max(delays_s))))
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def print_first_failures(terminalreporter: pytest.TerminalReporter) -> None:
    """Print why each repeated test failed at first, however its second run has ended."""
    for outcome in ("passed", "failed", "error"):
        for report in terminalreporter.getreports(outcome):
            if text := dict(getattr(report, "user_properties", ())).get(FIRST_FAILURE):
                terminalreporter.write_line(text)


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


def _described(failure: pytest.TestReport, delay_s: float) -> str:
    heading = f"{failure.nodeid} failed during a delay of {delay_s:.2f} s, and was repeated"
    captured = [f"{title}:\n{content}" for title, content in failure.sections]
    return "\n".join([heading, failure.longreprtext, *captured])
