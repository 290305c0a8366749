"""The ticks of an incident have only one service."""

from dataclasses import fields, replace

from virtual_fleet import VirtualFleet

from controller.incidents.plain import to_plain
from controller.incidents.ticks import ticks_of
from controller.system.clock import VirtualClock
from metrics.observation import Topology


def test_no_table_names_a_server_of_another_service():
    """A file would otherwise grow with the whole site, and show its addresses."""
    observation = VirtualFleet(VirtualClock(), ["shop", "billing"], 3).observe()[0]
    nodes = ("shop/a", "shop/b", "shop/c", "billing/a", "billing/b", "billing/c")
    services = observation.topology.clusters
    topology = Topology(nodes, services, observation.topology.cluster_of, services, observation.topology.cluster_of)
    by_server = dict.fromkeys(nodes, 1)
    tables = {item.name: by_server for item in fields(observation.fleet.servers) if "Mapping[NodeId" in item.type}
    observation = replace(observation, topology=topology, fleet=observation.fleet.with_servers(**tables))
    (tick,) = ticks_of("shop", [(observation, 0.0, False)])
    assert tuple(tick.servers.addresses) == tick.topology.nodes
    assert "billing" not in str(to_plain(tick))
