"""Fixtures of the end-to-end tests: equal fleets behind one HAProxy with one Prometheus, and a PostgreSQL."""

from contextlib import contextmanager

import pytest
from governed_fleet import GovernedFleet

from testbed.real.fleet_stack import FleetStack
from testbed.real.real_servers import PostgresqlServer

SIZE = {"servers": 8, "rate": 12.0, "seconds": 1200}  # so that two processors carry several fleets


@pytest.fixture(scope="session")
def new_stack(need_programs):
    """Call it with a directory and fleets (and `rates=`) for a `FleetStack` that is not started yet."""
    need_programs("haproxy", "prometheus")
    return lambda directory, fleets, **rates: FleetStack(directory, fleets, **SIZE, **rates)


@pytest.fixture
def postgresql(need_programs):
    """A running PostgreSQL."""
    need_programs("pg_ctl")
    with PostgresqlServer() as server:
        yield server


@pytest.fixture(scope="module")
def start_tests(request, new_stack, tmp_path_factory):
    """Call it with names of tests that the module runs `together`; within `with` each runs with its own fleet."""

    @contextmanager
    def start(tests):
        directory = tmp_path_factory.mktemp("fleets")
        names = {test: f"fleet{number}" for number, test in enumerate(tests, start=1)}
        rates = {names[test]: rate for test, rate in getattr(request.module, "RATES", {}).items() if test in names}
        with new_stack(directory, dict.fromkeys(names.values(), ""), rates=rates) as stack:
            fleets = {test: GovernedFleet(stack, name, directory / name) for test, name in names.items()}
            with request.module.together.begin(fleets) as running:
                yield running

    return start


@pytest.fixture(scope="module")
def running(request, start_tests):
    """All selected tests that the module runs `together`."""
    with start_tests(request.module.together.selected(request.session)) as running:
        yield running
