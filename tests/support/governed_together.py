"""Governs the simulated services of several tests with one daemon, which takes little longer than for one of them.

@governs(Run(Service(fault="hangs"), until_s=200.0))
def test_a_hang(governed): ...

A module imports both fixtures for that. The daemon judges each service by itself.
"""

from dataclasses import replace
from typing import NamedTuple

import pytest

from state.action import Refusal
from state.machine.event import Event, EventKind
from testbed.simulated.governed_estate import GovernedEstate, estate_by_counters
from testbed.simulated.queueing_estate import Estate
from testbed.simulated.queueing_servers import QueueingServers, Service


class Run(NamedTuple):
    """A service that is governed until a time, or to its end; with cheap weights IACE takes precautions."""

    service: Service
    until_s: float | None = None
    has_cheap_weights: bool = False


class Governed(NamedTuple):
    """What has happened to one service; its servers have their own names."""

    service: Service
    servers: QueueingServers
    events: list[Event]
    refusals: list[Refusal]

    def of(self, kind: EventKind) -> list[Event]:
        """The events of a kind."""
        return [event for event in self.events if event.kind is kind]

    def drains(self) -> list[Event]:
        """The decisions to drain a server."""
        return [event for event in self.of(EventKind.ISOLATION_INTENDED) if "weight_share" not in event.data]


def governs(*runs):
    """Run a test with each of these as its argument `governed`."""
    return pytest.mark.parametrize("governed", runs, indirect=True, ids=lambda run: f"seed {run.service.seed}")


@pytest.fixture(scope="module")
def all_governed(request):
    """The result of each run that the selected tests of the module have."""
    items = (item for item in request.session.items if item.path == request.path and "governed" in item.fixturenames)
    runs = {item.callspec.params["governed"] for item in items}
    results = {}
    for is_cheap in {run.has_cheap_weights for run in runs}:
        results |= _govern(sorted((run for run in runs if run.has_cheap_weights == is_cheap), key=repr))
    return results


@pytest.fixture(name="governed")
def own_result(request, all_governed):
    """The result of the test's own run."""
    return all_governed[request.param]


def _govern(runs: list[Run]) -> dict[Run, Governed]:
    named = {f"s{number}": run for number, run in enumerate(runs)}
    services = {name: QueueingServers(run.service) for name, run in named.items()}
    estate, results = Estate(services, has_cheap_weights=runs[0].has_cheap_weights), {}
    stage = GovernedEstate(estate, estate_by_counters)
    while estate.services:
        stage.tick()
        for name in list(estate.services):
            run = named[name]
            if estate.now_s >= (run.until_s or run.service.length_s):
                results[run] = Governed(run.service, estate.services.pop(name), *_of_service(stage, f"{name}/"))
    return results


def _of_service(stage: GovernedEstate, prefix: str) -> tuple[list[Event], list[Refusal]]:
    """The events and refusals about the servers whose names have this prefix, without it."""
    events = [
        Event(event.kind, event.at_s, {**event.data, field: event.data[field].removeprefix(prefix)})
        for event in stage.events
        for field in ("node", "subject")
        if str(event.data.get(field)).startswith(prefix)
    ]
    refusals = (refusal for refusal in stage.refusals if refusal.subject.startswith(prefix))
    return events, [replace(refusal, subject=refusal.subject.removeprefix(prefix)) for refusal in refusals]
