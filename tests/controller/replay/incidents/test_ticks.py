"""The ticks of an incident have only one service."""

from annotationlib import Format, get_annotations
from dataclasses import replace

import numpy as np
from virtual_fleet import VirtualFleet

from controller.replay.incidents.plain import to_plain
from controller.replay.incidents.ticks import ticks_of
from controller.runtime.clock import VirtualClock
from metrics.observation import ServiceRequests, Topology


def test_no_table_names_a_server_of_another_service():
    """A file would otherwise grow with the whole site, and show its addresses."""
    observation = VirtualFleet(VirtualClock(), ["shop", "billing"], 3).observe()[0]
    nodes = ("shop/a", "shop/b", "shop/c", "billing/a", "billing/b", "billing/c")
    services = observation.topology.clusters
    topology = Topology(nodes, services, observation.topology.cluster_of, services, observation.topology.cluster_of)
    by_server = dict.fromkeys(nodes, 1)
    annotations = get_annotations(type(observation.fleet.servers), format=Format.STRING)
    names = [name for name, annotation in annotations.items() if "Mapping[NodeId" in annotation]
    tables = dict.fromkeys(names, by_server)
    observation = replace(observation, topology=topology, fleet=observation.fleet.with_servers(**tables))
    (tick,) = ticks_of("shop", [(observation, 0.0, False)])
    assert tuple(tick.servers.addresses) == tick.topology.nodes
    assert "billing" not in str(to_plain(tick))


def test_counts_by_server_are_those_of_the_service():
    """The other counts of the balancer have a column for each service."""
    observation = VirtualFleet(VirtualClock(), ["shop", "billing"], 3).observe()[0]
    services = observation.topology.clusters
    topology = replace(observation.topology, services=services, service_of=observation.topology.cluster_of)
    by_service = np.array([[10.0, 20.0]])
    by_server = np.arange(6.0)[None]
    requests = ServiceRequests((5.0,), by_service, by_service, np.zeros(2), by_service, by_server, declined=by_server)
    fleet = observation.fleet.with_counts(service_requests=requests)
    (tick,) = ticks_of(services[1], [(replace(observation, topology=topology, fleet=fleet), 0.0, False)])
    recorded = tick.counts.service_requests
    assert recorded.requests.tolist() == [[20.0]]
    assert recorded.of_nodes.tolist() == recorded.declined.tolist() == [[3.0, 4.0, 5.0]]
