"""Lists the tests that are too slow for `make test`, by their processor time. `make slow-tests` loads it as a plug-in.

It measures the quick tests, and adds the slowest to tests/data/slow-tests.txt until the others fit their budget. A test
with several cases is moved as a whole, and one that is marked `quick` never.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator

import pytest
from proofs import SLOW, SLOW_FILE, function_name

BUDGET_S = 145.0  # of all quick tests together, without their collection

_cpu_s: Counter[str] = Counter()
_cases: Counter[str] = Counter()
_kept: set[str] = set()
_started_s = pytest.StashKey[float]()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Begin to measure."""
    item.stash[_started_s] = _used_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Send the time so far with each report, since the workers are other processes."""
    report = yield
    report.cost = function_name(item), _used_s() - item.stash[_started_s], bool(item.get_closest_marker("quick"))
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Add a finished test."""
    if report.when == "teardown":
        name, cpu_s, is_kept = report.cost
        _cpu_s[name] += cpu_s
        _cases[name] += 1
        _kept.update([name] if is_kept else [])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Write the list. Those that cost most for each case go first, but a great many cheap cases count too."""
    candidates = sorted(_cpu_s.keys() - _kept, key=lambda name: _cpu_s[name] / _cases[name] ** 0.5)
    total_s, moved = sum(_cpu_s.values()), set()
    while candidates and total_s > BUDGET_S:
        moved.add(name := candidates.pop())
        total_s -= _cpu_s[name]
    SLOW_FILE.write_text("".join(f"{name}\n" for name in sorted(SLOW | moved)), encoding="utf-8")
    terminalreporter.write_line(f"{len(moved)} tests are proofs now; the quick ones took {total_s:.0f} s")


def _used_s() -> float:
    """The processor time of this process and of its ended children."""
    return sum(os.times()[:4])
