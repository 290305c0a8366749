"""The decisions on pods that are replaced, and on their nodes."""

from dataclasses import replace

import numpy as np
import pytest
from fleet_stage import FleetStage
from virtual_fleet import ServerFault, VirtualFleet

from metrics.fleet.common_causes import Attribute
from metrics.observation import Cordon, Placement
from state.action import Approve, Restore
from state.machine.event import EventKind as E
from state.machine.server_machine import Stage
from state.nodes.isolation import Mode


class Pods(VirtualFleet):
    """Pods that can be replaced: s1 and s2 run on host-0, s3 and s4 on host-1, and so on."""

    def __init__(self, size, bad, later=(), share=1.0):
        faults = [ServerFault(at_s, 9999, "errors", list(pods), share) for at_s, pods in ((30, bad), (130, later))]
        super().__init__(None, ["shop"], size, faults)
        self.waiting = set()  # for their replacements
        self.given_up = frozenset()
        self.placement = Placement()
        self.revisions = {}
        self.cordon = None  # as an operator or the permissions have it

    def replace(self, node, **_):
        self.waiting.add(node)

    def note_placement(self, placement):
        self.placement = placement

    def observe(self, *_):
        (observation,) = super().observe()
        nodes = observation.topology.nodes
        states = dict.fromkeys(self.placement.bad_hosts, Cordon.POSSIBLE)
        states |= dict.fromkeys(self.placement.cordons_s, Cordon.OURS)
        fleet = observation.fleet.with_servers(
            admitted=observation.fleet.servers.admitted & ~np.isin(nodes, list(self.waiting)),
            replaceable=frozenset(nodes),
            disposable=self.isolated() | self.waiting,
            released=frozenset(self.waiting),
            given_up=self.given_up,
            deleted=self.isolated(),
            attributes={
                node: {Attribute.NODE: f"host-{index // 2}", Attribute.REVISION: self.revisions.get(node, "old")}
                for index, node in enumerate(nodes)
            },
            cordons={host: self.cordon or state for host, state in states.items()},
        )
        return [replace(observation, fleet=fleet)]


def governed(size, bad, cordon=None, **policy):
    stage = FleetStage(size, plant=Pods(size, bad), policy=policy)
    stage.plant.cordon = cordon
    stage.tick(55)
    return stage


def test_pod_that_can_be_spared_leaves_at_once_and_never_returns():
    """Its isolation is judged, and then forgotten."""
    stage = governed(6, ["s1"])
    assert (stage.plant.isolated(), stage.plant.waiting) == ({"s1"}, set())
    assert stage.state.stage_of("s1") is Stage.EVICTED
    assert not stage.command(Restore("s1")).accepted
    stage.until(E.NODE_FORGOTTEN)
    assert [event.data["helped"] for event in stage.of(E.ISOLATION_JUDGED)] == [True]
    assert not stage.of(E.RESTORATION_INTENDED)


@pytest.mark.parametrize(("size", "duration_s"), [(2, 0.001), (6, 0.4)], ids=["pair", "busy"])
def test_needed_pod_is_replaced_first(size, duration_s, monkeypatch):
    """However long that takes, its isolation is neither judged nor ended."""
    monkeypatch.setattr("virtual_fleet.IDLE_S", duration_s)
    stage = governed(size, ["s1"], quorum=2, evidence_nodes_min=2)
    stage.tick(100)
    assert (stage.plant.isolated(), stage.plant.waiting) == (set(), {"s1"})
    assert stage.of(E.ISOLATION_JUDGED) == stage.of(E.RESTORATION_INTENDED) == []


def test_pod_that_is_given_back_is_on_probation():
    """The journal names IACE as the cause, and no operator."""
    stage = governed(2, ["s1"], quorum=2, evidence_nodes_min=2)
    stage.restart()
    assert stage.state.stage_of("s1") is Stage.RELEASED
    stage.plant.waiting.clear()
    stage.plant.given_up = frozenset({"s1"})
    stage.until(E.ISOLATION_EXPIRED)
    record = stage.state.stages["s1"]
    assert (record.stage, record.cause, record.owner) == (Stage.PROBATION, "given_back", "policy")


@pytest.mark.parametrize(
    ("duration_s", "quorum", "share", "is_needed"),
    [(0.001, 3, 0.3, False), (0.4, 3, 0.3, True), (0.001, 6, 0.3, True), (0.4, 3, 1.0, False)],
    ids=["idle", "busy", "raised quorum", "useless"],
)
def test_pod_is_needed_while_it_is_of_use_and_its_peers_lack_room(duration_s, quorum, share, is_needed, monkeypatch):
    """It then stays even if its replacement cannot start, also after a restart."""
    monkeypatch.setattr("virtual_fleet.IDLE_S", duration_s)
    stage = FleetStage(6, plant=Pods(6, ["s1"], share=share), policy={"quorum": quorum})
    stage.tick(70)
    stage.restart()
    stage.tick(3)
    assert (stage.isolated(), "s1" in stage.plant.placement.needed) == (["s1"], is_needed)


@pytest.mark.parametrize(
    ("bad", "settings", "expected"),
    [
        (["s1", "s3"], {"cordon_mode": "act"}, {}),
        (["s1", "s2"], {}, {"avoided": 1, "awaiting approval": 1}),
        (["s1", "s2"], {"cordon_mode": "act"}, {"avoided": 1, "cordoned": 1}),
        (["s1", "s2"], {"cordon_mode": "observe"}, {"avoided": 1}),
        (["s1", "s2"], {"cordon_mode": "act", "cordon": Cordon.FORBIDDEN}, {"avoided": 1}),
        (["s1", "s2"], {"cordon_mode": "act", "mode": Mode.OBSERVE}, {}),
        (["s1", "s2"], {"cordon_mode": "act", "cordons_max": 0}, {"avoided": 1}),
        (["s1", "s2", "s3", "s4"], {"cordon_mode": "act"}, {"avoided": 2, "cordoned": 1}),
        (["s1", "s2", "s3", "s4"], {"cordon_mode": "act", "cordons_max": 2}, {"avoided": 2, "cordoned": 2}),
    ],
)
def test_bad_host_is_avoided_and_cordoned_as_allowed(bad, settings, expected):
    """The figures count hosts."""
    stage = governed(14, bad, **settings)
    placement = stage.plant.placement
    hosts = {"avoided": placement.bad_hosts, "awaiting approval": stage.state.requests, "cordoned": placement.cordons_s}
    assert {state: len(names) for state, names in hosts.items() if names} == expected


@pytest.mark.parametrize("end", ["time limit", "restore", "uncordon"])
def test_approved_cordon_survives_a_restart_and_ends(end):
    """After an operator has ended it, IACE does not ask again although the bad pods are still known."""
    stage = governed(8, ["s1", "s2"], bad_host_s=100.0)
    assert stage.command(Approve("host-0")).accepted
    stage.restart()
    stage.until(E.CORDON_VERIFIED)
    if end == "restore":
        assert stage.command(Restore("host-0")).accepted
    stage.plant.cordon = Cordon.LIFTED if end == "uncordon" else None
    stage.tick(105 if end == "time limit" else 5)
    assert (stage.plant.placement, stage.state.requests) == (Placement(), {})


def test_approvals_do_not_exceed_the_limit_of_cordons():
    """Two hosts wait, and only one may be cordoned."""
    stage = governed(14, ["s1", "s2", "s3", "s4"])
    assert [stage.command(Approve(host)).accepted for host in ("host-0", "host-1")] == [True, False]


def test_replaced_pod_still_counts_against_its_host():
    """A replacement that starts slowly fails there long after the first pod is gone."""
    stage = FleetStage(8, plant=Pods(8, ["s1"], later=["s2"]))
    stage.until(E.NODE_FORGOTTEN)
    assert not stage.state.hosts
    assert stage.until(E.HOST_FOUND_BAD).data["host"] == "host-0"


def test_host_is_not_blamed_for_a_bad_release():
    """The only pods of a new revision happen to run there."""
    stage = FleetStage(8, plant=Pods(8, ["s1", "s2"]))
    stage.plant.revisions = {"s1": "new", "s2": "new"}
    stage.tick(55)
    assert (stage.isolated(), stage.state.hosts) == (["s1", "s2"], {})
