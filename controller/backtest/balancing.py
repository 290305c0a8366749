"""Finds what binds requests to servers at the user's balancer, since no log or table shows that to the guards.

It reads the balancer's configuration files that the backtest has, and asks a balancer that is configured.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from controller.balancers.haproxy import choice as haproxy_choice
from controller.balancers.haproxy.config_file import backend_settings
from controller.balancers.haproxy.routing import consistent_backends
from controller.balancers.nginx.choice import UpstreamChoices
from controller.readers.nginx_config import read_configuration
from controller.runtime.documents import DocumentError, read_file
from metrics.errors import IaceError
from metrics.observation import Observation, fleet_of
from metrics.server_choice import ANY_SERVER, Choice, tightest

if TYPE_CHECKING:
    from controller.config.settings import Config


class Binding(NamedTuple):
    """What keeps IACE from draining a server; the fields are those of a `Member`."""

    choice: Choice = ANY_SERVER
    drain_moves_clients: bool = False
    drain_problem: str = ""


class _Server(NamedTuple):
    service: str  # "" if the balancer has only one
    names: tuple[str, ...]  # with its address
    binding: Binding


class Balancing:
    """The bindings in these configuration files of HAProxy or nginx, and at the balancer of `config`.

    Attributes:
        notes: sentences on what could not be found out.
    """

    def __init__(self, files: Iterable[Path] = (), config: Config | None = None) -> None:
        self.notes: list[str] = []
        servers: list[_Server] = []
        for path in files:
            for read in (_of_haproxy, _of_nginx):
                with suppress(OSError, DocumentError):  # it is the file of another program
                    servers += read(path)
        if config is not None:
            try:
                servers += _of_balancer(config)
            except IaceError as error:
                self.notes.append(f"the balancer cannot be asked what binds requests to its servers: {error}")
        self._bindings: dict[tuple[str, str], Binding] = {}  # by service and server; "" stands for any
        for service, names, binding in servers:
            for name in names:
                self._add(service, name, binding)
                self._add("", name, binding)
            if service:
                self._bindings.setdefault((service, ""), binding)  # for servers that have left since

    def of(self, service: str, server: str) -> Binding:
        """Return the binding of a server, as the past names it."""
        name = server.removeprefix(f"{service}/")
        keys = ((service, name), (service, ""), ("", name))
        return next((self._bindings[key] for key in keys if key in self._bindings), Binding())

    def applied(self, observation: Observation) -> Observation:
        """Return a tick of a fleet with these bindings in addition to its own."""
        if not self._bindings:
            return observation
        fleet, topology = fleet_of(observation)
        choices = dict(fleet.servers.choices)
        moving_others = set(fleet.servers.moving_others)
        problems = {}
        for node, service in zip(topology.nodes, topology.service_of, strict=True):
            binding = self.of(topology.services[service], node)
            choices[node] = tightest(choices.get(node, ANY_SERVER), binding.choice)
            if binding.drain_moves_clients:
                moving_others.add(node)
            if binding.drain_problem:
                problems[node] = binding.drain_problem
        fleet = fleet.with_servers(
            choices=choices,
            moving_others=frozenset(moving_others),
            watched_only={**fleet.servers.watched_only, **problems},
            not_drainable=fleet.servers.not_drainable.union(problems),
        )
        return replace(observation, fleet=fleet)

    def _add(self, service: str, name: str, binding: Binding) -> None:
        earlier = self._bindings.get((service, name), binding)
        self._bindings[service, name] = binding._replace(choice=tightest(earlier.choice, binding.choice))


def _of_haproxy(path: Path) -> Iterator[_Server]:
    config = read_file(path).decode("utf-8-sig", "replace").splitlines()
    variables = haproxy_choice.variables_in(config)
    consistent = consistent_backends(config)
    for backend, lines in backend_settings(config).items():
        choice = haproxy_choice.configured_choice(lines, variables)
        by_rule = haproxy_choice.rule_choices(lines)
        methods = [line[1].partition("(")[0] for line in lines if line[0] == "balance" and line[1:]]
        is_sticky = any(line[0] in ("cookie", "stick") for line in lines)
        is_hashed = bool(haproxy_choice.HASHES.intersection(methods[-1:])) and not is_sticky
        binding = Binding(choice, is_hashed and backend not in consistent)
        yield _Server(backend, (), binding)
        for line in lines:
            if line[0] == "server" and line[1:]:
                server_choice = tightest(choice, by_rule.get(line[1], ANY_SERVER))
                yield _Server(backend, line[1:3], binding._replace(choice=server_choice))


def _of_nginx(path: Path) -> Iterator[_Server]:
    configuration = read_configuration(path, read=_read_regular_file, skip_missing=True)
    choices = UpstreamChoices(configuration)
    for directive, _ in configuration.walk():
        if directive.name == "upstream" and directive.arguments:
            addresses = [address for server in directive.children("server") for address in server.arguments[:1]]
            names = tuple(address if ":" in address else f"{address}:80" for address in addresses)
            yield _Server(directive.arguments[0], names, Binding(choices.of(directive)))


def _read_regular_file(path: Path) -> bytes:
    """The content of a file. A pipe has none, as reading it would wait for a writer."""
    return read_file(path) if path.is_file() else b""


def _of_balancer(config: Config) -> Iterator[_Server]:
    balancer = config.fleet.actuator.balancer
    if balancer is None:
        return
    with closing(balancer.make_actuator()) as actuator:
        members = actuator.nodes(frozenset(), config.plant.connect_s)
    for member in members:
        name = member.name.removeprefix(f"{member.service}/")
        names = tuple(filter(None, (name, member.address, member.alias, *member.other_addresses)))
        yield _Server(member.service, names, Binding(member.choice, member.drain_moves_clients, member.drain_problem))
