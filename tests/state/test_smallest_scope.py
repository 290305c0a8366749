"""A failure or a doubt stops only what depends on it, and ends by itself."""

from dataclasses import replace
from itertools import pairwise

import pytest
from fleet_stage import FleetStage
from virtual_fleet import ServerFault

from metrics.errors import PlantRefusedError
from metrics.observation import Obstacle, Prevented
from state.action import Pause
from state.machine.event import EventKind as E, Phase
from state.nodes.actions import start_pauses

QUICK = {"backoff_base_s": 5, "judges_benefit": False}


def failing(*servers, last_s=999):
    return [ServerFault(2, last_s, "errors", list(servers), 0.9)]


def refuse(plant, method, server, times):
    """Let the balancer refuse so many calls for one server."""
    call = getattr(plant, method)
    errors = [PlantRefusedError("the command", "Permission denied")] * times

    def refusing(node, **mark):
        if node == server and errors:
            raise errors.pop()
        call(node, **mark)

    setattr(plant, method, refusing)


@pytest.mark.parametrize("services", [None, ["shop", "api"]])
def test_a_refused_drain_is_retried_and_stops_no_other(services):
    """The status has the balancer's answer, and the waits grow."""
    stage = FleetStage(10, services=services, faults=failing("s1", "s2"))
    refuse(stage.plant, "isolate", "s1", times=2)
    stage.until(E.ACTION_ABANDONED)
    assert (stage.plant.isolated(), stage.shown("s1")["guard"]) == ({"s2"}, "drain_failed")
    assert "Permission denied" in stage.shown("s1")["why"]
    stage.tick(15)
    times_s = [event.at_s for event in stage.drains() if event.data["node"] == "s1"]
    assert [later - earlier for earlier, later in pairwise(times_s)] == [3, 9]
    assert (stage.plant.isolated(), stage.state.phase, stage.state.blocked) == ({"s1", "s2"}, Phase.GOVERNING, {})


@pytest.mark.parametrize("method", ["isolate", "restore"])
@pytest.mark.parametrize("services", [None, ["shop", "api"]])
def test_a_refusal_is_journaled_under_both_kinds(services, method):
    """Programs wait for either of them. The daemon goes on governing."""
    stage = FleetStage(6, services=services, faults=failing("s1", last_s=8), policy=QUICK)
    refuse(stage.plant, method, "s1", times=1)
    failed = stage.until(E.ISOLATION_FAILED)
    (abandoned,) = stage.of(E.ACTION_ABANDONED)
    assert failed.data == {"is_retried": True} | {name: abandoned.data[name] for name in ("key", "node", "reason")}
    assert (abandoned.data["failed"], stage.state.safe_mode) == (True, None)


def test_a_refused_readmission_is_retried():
    """Meanwhile the server counts as isolated, and the status says why."""
    stage = FleetStage(6, faults=failing("s1", last_s=8), policy=QUICK)
    refuse(stage.plant, "restore", "s1", times=1)
    stage.until(E.ACTION_ABANDONED)
    assert (stage.shown("s1")["guard"], "Permission denied" in stage.shown("s1")["why"]) == ("return_failed", True)
    stage.until(E.RESTORATION_VERIFIED, 20)


def test_no_probation_starts_that_could_not_end():
    """The server returns as soon as its balancer could drain it again."""
    stage = FleetStage(6, faults=failing("s1"), policy=QUICK)
    observe = stage.plant.observe
    obstacles = (Obstacle(Prevented.PROBATION, "no reload is left", ("s1",)),)
    stage.plant.observe = lambda *_: [replace(t, fleet=t.fleet.with_servers(obstacles=obstacles)) for t in observe()]
    stage.tick(25)
    assert (stage.of(E.RESTORATION_INTENDED), "no reload is left" in stage.shown("s1")["why"]) == ([], True)
    stage.plant.observe = observe
    stage.until(E.RESTORATION_INTENDED, 1)


def test_a_storm_beside_an_idle_service_is_no_safe_mode():
    """The idle service may get requests at any time."""
    bad = [*failing("s1", "s2", "s3"), ServerFault(2, 999, "slow", ["s4", "s5"], 0.9)]
    stage = FleetStage(8, services=["shop", "api"], idle=["api"], faults=bad, dry_run=True)
    stage.tick(20)
    assert (stage.shown("s1")["guard"], stage.state.phase) == ("storm", Phase.GOVERNING)


@pytest.mark.parametrize(
    ("by", "bad", "ends"), [(start_pauses.CHECKER, 1, True), (start_pauses.CHECKER, 2, False), ("ada", 1, False)]
)
def test_the_pause_of_different_servers_ends_once_they_are_alike(monkeypatch, by, bad, ends):
    """A single bad server is a fault, and is then drained. An operator's pause stays."""
    monkeypatch.setattr(start_pauses, "ALIKE_S", 10.0)
    stage = FleetStage(8, services=["shop", "api"], faults=failing(*["s1", "s2"][:bad]))
    stage.tick()
    stage.command(Pause(9999.0, "shop"), by=by)
    stage.tick(15)
    assert stage.isolated() == ["s1"] * ends
