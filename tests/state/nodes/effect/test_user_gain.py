"""The account decides whether an isolation has helped or has done harm."""

from dataclasses import replace

import pytest
from fleet_stage import FleetStage
from virtual_fleet import ServerFault

from state.machine.event import EventKind
from state.nodes.evidence.added_errors import Answers


@pytest.mark.parametrize(
    ("good", "errors", "length_s", "expected"),
    [
        pytest.param(200, 60, 20, True, id="the server gives its usual good answers"),
        pytest.param(140, 60, 20, False, id="errors have taken their place"),
        pytest.param(0, 20, 2, False, id="all requests fail"),
        pytest.param(95, 5, 10, True, id="a few errors show nothing yet"),
        pytest.param(380, 20, 40, False, id="they do not delay the isolation for long"),
        pytest.param(3000, 900, 300, False, id="users may be repeating each failed request"),
    ],
)
def test_a_client_adds_errors_and_a_fault_replaces_good_answers(good, errors, length_s, expected):
    """The server usually gives ten good answers a second."""
    assert Answers(good, errors, 10 * length_s, length_s).may_be_added is expected


def drained_stage(change_counts):
    """A fleet in which s1 has just been drained for its errors; from now on, its counts are changed."""
    stage = FleetStage(6, faults=[ServerFault(20, 1e9, "errors", ["s1"], share=0.3)])
    stage.until(EventKind.ISOLATION_VERIFIED)
    observe = stage.plant.observe

    def changed(*_):
        (observation,) = observe()
        return [replace(observation, fleet=observation.fleet.with_counts(**change_counts(observation.fleet.counts)))]

    stage.plant.observe = changed
    return stage


@pytest.mark.proof
def test_harm_is_undone_and_not_repeated():
    """The other servers answer a third of their requests with 429, which no signal counts."""

    def shed_load(counts):
        users = counts.service_requests
        return {"service_requests": replace(users, rejected=users.requests / 3 * bool(stage.plant.isolated()))}

    stage = drained_stage(shed_load)
    verdict = stage.until(EventKind.ISOLATION_JUDGED).data
    assert (verdict["helped"], verdict["good_after"] < verdict["good_before"]) == (False, True)
    stage.tick(120)
    assert (stage.isolated(), stage.plant.isolated()) == (["s1"], frozenset())


@pytest.mark.proof
def test_the_servers_own_reports_prove_no_help():
    """The verdict is open, and the server stays out."""
    stage = drained_stage(lambda _: {"service_requests": None})
    assert stage.until(EventKind.ISOLATION_JUDGED).data["helped"] is None
    stage.tick(5)
    assert (stage.plant.isolated(), stage.state.spared) == ({"s1"}, {})
