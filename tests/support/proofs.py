"""Decides which tests are proofs, their order and their priorities. tests/conftest.py imports these hooks.

`make proof` has four workers for two processors, since most proofs wait for real servers:

- Tests that depend on timing come first, in the group `punctual`, which runs sequentially: fleets of web servers, whose
  evidence is late or missing if more of them run in parallel, and the whole stack.
- All other proofs run in parallel to them with a lower priority, and those that only compute with the lowest.
- Tests that take a second or two come last, so that all workers are busy to the end.
"""

from __future__ import annotations

import os
import threading
from concurrent.futures import Future

import control_plane
import pytest
from repository import ROOT

SIMULATION = "controller/simulation/"
PROOFS = (SIMULATION, "end_to_end/")
LONG = (SIMULATION, "state/journal/", "end_to_end/")
PURE = ("metrics/", "state/")  # these tests have no clock, except those of IMPURE
IMPURE = ("metrics/export/", "metrics/store/", "state/journal/", "state/test_journal", "state/test_crash_journal")
PUNCTUAL = "punctual"
PROOF_NICENESS, NICENESS = 5, 19
SLOW_FILE = ROOT / "tests" / "data" / "slow-tests.txt"  # written by `make slow-tests`
SLOW = frozenset(SLOW_FILE.read_text(encoding="utf-8").splitlines())


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark as proofs the tests that need other servers, and those that are slow.

    All tests are sorted, and tests that share a fixture stay together.
    """
    for item in items:
        if "need_programs" in item.fixturenames or _place(item).startswith(PROOFS) or item.get_closest_marker("night"):
            item.add_marker(pytest.mark.proof)
        elif function_name(item) in SLOW:
            item.add_marker(pytest.mark.proof)
            item.add_marker(pytest.mark.slow)
        if not item.get_closest_marker("xdist_group") and _shares_fixture(item):
            item.add_marker(pytest.mark.xdist_group(_place(item)))
    items.sort(key=_turn)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Lower a worker's priority for good at its first proof that is not punctual; the punctual ones came before."""
    if "PYTEST_XDIST_WORKER" in os.environ and item.get_closest_marker("proof") and not is_punctual(item):
        os.nice(max(PROOF_NICENESS - os.nice(0), 0))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run tests that only compute in a thread of low priority, since only root could raise that of a process again."""
    # Without other workers there is no test to make room for, and a busy machine would starve this one.
    if "PYTEST_XDIST_WORKER" not in os.environ or not _only_computes(pyfuncitem):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    finished: Future[None] = Future()

    def compute() -> None:
        os.nice(NICENESS)  # on Linux of this thread alone
        try:
            pyfuncitem.obj(**arguments)
        except BaseException as error:  # noqa: BLE001 - whatever ends the test is raised where pytest waits for it
            finished.set_exception(error)
        else:
            finished.set_result(None)

    threading.Thread(target=compute, daemon=True).start()
    finished.result()
    return True


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """End the control plane of Kubernetes after the last test that needs it, since it uses much processor time."""
    if _group(item) == control_plane.GROUP and (nextitem is None or _group(nextitem) != control_plane.GROUP):
        control_plane.stop_shared_plane()


def function_name(item: pytest.Item) -> str:
    """The name of its file and function, without the case."""
    return f"{_place(item)}::{getattr(item, 'originalname', item.name)}"


def is_punctual(item: pytest.Item) -> bool:
    """Whether it needs real servers to answer in time."""
    return _group(item) == PUNCTUAL


def _group(item: pytest.Item) -> str | None:
    """The group of tests that one worker runs."""
    marker = item.get_closest_marker("xdist_group")
    return None if marker is None else str(marker.args[0])


def _place(item: pytest.Item) -> str:
    """Its file below tests/."""
    return item.nodeid.partition("::")[0].removeprefix("tests/")


def _only_computes(item: pytest.Item) -> bool:
    """Whether it is a proof that waits for nothing, and so may wait for the processor."""
    place = _place(item)
    is_pure = place.startswith(PURE) and not place.startswith(IMPURE) and "need_programs" not in item.fixturenames
    return place.startswith(SIMULATION) or (is_pure and item.get_closest_marker("proof") is not None)


def _shares_fixture(item: pytest.Item) -> bool:
    """Whether it uses a module-scoped fixture; one worker then runs all tests that do, and makes it once."""
    fixtures = item._fixtureinfo.name2fixturedefs.values()
    return any(definitions[-1].scope == "module" for definitions in fixtures)


def _turn(item: pytest.Item) -> int:
    """Return the sort key for the order of tests."""
    if is_punctual(item):
        return 0
    position = _place(item)
    after = len(LONG) + (1 if _group(item) else 2)
    return next((turn for turn, folder in enumerate(LONG, start=1) if position.startswith(folder)), after)
