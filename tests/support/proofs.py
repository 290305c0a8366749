"""Marks the slow tests with `proof`, so that `make test` leaves them out. tests/conftest.py imports these hooks.

A test is slow if it needs real servers, is in one of `SLOW_FOLDERS`, has the mark itself, or is listed in
tests/data/slow-tests.txt. The only test of a guard, or of a rule that protects against a crash, must be a quick one.
"""

from collections.abc import Iterator

import pytest

from testbed.real import control_plane
from testbed.repository import DATA

SLOW_FOLDERS = ("controller/simulation/", "end_to_end/")
SLOW_FUNCTIONS = frozenset((DATA / "slow-tests.txt").read_text(encoding="utf-8").splitlines())
PUNCTUAL = "punctual"  # the group of tests that need real servers to answer in time, and so run one after the other


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option with which .ci/gate.py runs a long file in parts."""
    parser.addoption("--part", default="1/1", metavar="K/N", help="run only the Kth of N parts of the selected tests")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Add the marks before pytest selects by them, and keep the requested part of its selection."""
    for item in items:
        file = item.nodeid.partition("::")[0].removeprefix("tests/")
        if "need_programs" in item.fixturenames or file.startswith(SLOW_FOLDERS) or item.get_closest_marker("night"):
            item.add_marker(pytest.mark.proof)
        elif f"{file}::{getattr(item, 'originalname', item.name)}" in SLOW_FUNCTIONS:
            item.add_marker(pytest.mark.proof)
            item.add_marker(pytest.mark.slow)
        if _group(item) is None and _shares_fixture(item):
            item.add_marker(pytest.mark.xdist_group(file))
    # Groups take longest, so they start first. The tests of Kubernetes stay together, and share a control plane.
    items.sort(key=lambda item: (_group(item) is None, _group(item) != control_plane.GROUP))
    yield
    part, parts = map(int, config.getoption("part").split("/"))
    items[:] = items[len(items) * (part - 1) // parts : len(items) * part // parts]


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """End the control plane of Kubernetes after the last test that needs it, since it uses much processor time."""
    if _group(item) == control_plane.GROUP and (nextitem is None or _group(nextitem) != control_plane.GROUP):
        control_plane.stop_shared_plane()


def is_punctual(item: pytest.Item) -> bool:
    """Whether the test needs real servers to answer in time."""
    return _group(item) == PUNCTUAL


def _group(item: pytest.Item) -> str | None:
    """The group of tests that one worker runs."""
    marker = item.get_closest_marker("xdist_group")
    return None if marker is None else str(marker.args[0])


def _shares_fixture(item: pytest.Item) -> bool:
    """Whether the test uses a module-scoped fixture; one worker then runs all tests that do, and makes it once."""
    fixtures = item._fixtureinfo.name2fixturedefs.values()
    return any(definitions[-1].scope == "module" for definitions in fixtures)
