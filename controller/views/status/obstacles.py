"""Describes what keeps IACE from seeing, draining or readmitting servers, whether or not one of them is bad."""

from collections.abc import Iterator, Sequence

import numpy as np

from controller.views.answers.services import ObstacleFields
from controller.views.report.event_text import named
from controller.views.status.daemon_status import DaemonStatus
from metrics.observation import NodeId, Obstacle, Prevented, ServiceId, Topology
from state.nodes.guards.guards import Guard
from state.nodes.isolation import Mode

OBSTACLES_LISTED = 20
_BEGINNINGS = {
    Prevented.READMISSION: "IACE cannot readmit {}",
    Prevented.PROBATION: "IACE starts no probation of {}, because it could not end one immediately",
    Prevented.DRAIN: "IACE cannot drain {}",
    Prevented.DETECTION: "IACE may miss faults of {}",
}


def obstacles(status: DaemonStatus) -> list[ObstacleFields]:
    """The obstacles as JSON values, those that keep a server out of service first."""
    order: list[str] = list(_BEGINNINGS)
    described = [_fields(status, obstacle, servers) for obstacle, servers in _relevant(status)]
    return sorted(described, key=lambda fields: order.index(fields["prevents"]))[:OBSTACLES_LISTED]


def obstacles_of(status: DaemonStatus, server: NodeId) -> list[str]:
    """A sentence for each obstacle that concerns one server."""
    return [_sentence(obstacle, server) for obstacle, servers in _relevant(status) if server in servers]


def obstacles_in(status: DaemonStatus, service: ServiceId) -> list[str]:
    """A sentence for each obstacle that concerns servers of one service."""
    sentences = []
    for obstacle, servers in _relevant(status):
        if members := [server for server in servers if status.service_of(server) == service]:
            sentences.append(_fields(status, obstacle, members)["text"])
    return sentences


def _relevant(status: DaemonStatus) -> Iterator[tuple[Obstacle, list[NodeId]]]:
    """Each obstacle with its servers, except those that IACE would not drain or try again anyway."""
    view = status.view
    if view is None:
        return
    only_watched = _only_watched(status, view.topology) if view.servers.obstacles else set()
    for obstacle in view.servers.obstacles:
        servers = [server for server in obstacle.nodes if server in view.topology.index]
        if obstacle.prevents is Prevented.DRAIN:
            servers = [server for server in servers if status.service_of(server) not in only_watched]
        elif obstacle.prevents is Prevented.PROBATION:
            refusals = filter(None, (server.refusal for server in status.decided.servers.values()))
            waiting = {refusal.subject for refusal in refusals if refusal.guard == Guard.PROBATION_UNSAFE}
            servers = [server for server in servers if server in waiting]
        if servers:
            yield obstacle, servers


def _only_watched(status: DaemonStatus, topology: Topology) -> set[ServiceId]:
    """The services that are too small, or configured to be observed. Their present mode may be due to an obstacle."""
    sizes = np.bincount(topology.service_of, minlength=len(topology.services)).tolist()
    return {
        name
        for name, size in zip(topology.services, sizes, strict=True)
        if status.policies.of_size(name, size).mode is Mode.OBSERVE or status.policies.has_too_few(name, size)
    }


def _fields(status: DaemonStatus, obstacle: Obstacle, servers: Sequence[NodeId]) -> ObstacleFields:
    services = sorted({status.service_of(server) for server in servers})
    subject = named(list(servers))
    if obstacle.prevents in (Prevented.DRAIN, Prevented.DETECTION) and _are_all_in_service(status, servers, services):
        subject = f"the servers of {named(services)}" if all(services) else "the servers"
    return {
        "prevents": obstacle.prevents.value,
        "text": _sentence(obstacle, subject),
        "services": services,
        "servers": len(servers),
    }


def _are_all_in_service(status: DaemonStatus, servers: Sequence[NodeId], services: Sequence[ServiceId]) -> bool:
    """Whether these services have no other server that gets requests."""
    view = status.view
    if view is None:
        return False
    other_server_services = view.topology.service_of[view.active & ~view.among(servers)]
    return {view.topology.services[index] for index in set(other_server_services.tolist())}.isdisjoint(services)


def _sentence(obstacle: Obstacle, subject: str) -> str:
    return f"{_BEGINNINGS[obstacle.prevents].format(subject)}: {obstacle.text}"
