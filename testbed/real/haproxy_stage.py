"""One or several real HAProxies before the same three web servers, as a stage of `test_balancer_contract.py`."""

import itertools
import socket
import socketserver
from contextlib import ExitStack
from functools import partialmethod
from pathlib import Path
from typing import Self

import pytest

from controller.balancers.backends import GovernedBackends
from controller.balancers.haproxy import HAProxyKind
from controller.balancers.haproxy.drain import HAProxy
from controller.balancers.haproxy.lease import HAProxyLeaseKeeper
from testbed.real.haproxy_server import HAProxyServer, NewestHAProxyServer, WebServer, gets_requests
from testbed.real.relays import ask_socket
from testbed.real.served import Served
from testbed.real.waiting import until

BACKEND = "shop"


class HAProxyStage:
    """Servers behind HAProxies that share the work; `with` starts and ends all of it.

    Attributes:
        count: how many HAProxies there are.
        backends: those that are governed.
        other_backends: backends with the same servers.
    """

    keeps_marks = True
    server_class = HAProxyServer
    count = 1
    backends = GovernedBackends(BACKEND)
    other_backends: tuple[str, ...] = ()

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._stack = ExitStack()
        self._web = {name: WebServer() for name in ("s1", "s2", "s3")}
        self._relays = itertools.count()
        self.nodes = tuple(self.backends.node(BACKEND, name) for name in self._web)

    def __enter__(self) -> Self:
        servers = {
            name: f"{self._stack.enter_context(web).address} weight 100 check inter 100 fall 1 rise 1"
            for name, web in self._web.items()
        }
        self.balancers = [
            self._stack.enter_context(
                self.server_class(
                    self._directory / f"h{number}", dict.fromkeys((BACKEND, *self.other_backends), servers)
                )
            )
            for number in range(self.count)
        ]
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def actuator(self) -> HAProxy:
        return self._at(*(balancer.socket for balancer in self.balancers))

    def keeper(self) -> HAProxyLeaseKeeper:
        return HAProxyLeaseKeeper([balancer.socket for balancer in self.balancers], self.backends)

    def serves(self, node: str) -> bool:
        urls = [balancer.fronts[BACKEND] for balancer in self.balancers]
        count = len(self.nodes)  # they take turns
        return gets_requests(self._web[node.rpartition("/")[2]], count, *urls)

    @property
    def users_url(self) -> str:
        """That of the first HAProxy."""
        return self.balancers[0].fronts[BACKEND]

    def set_healthy(self, node: str, *, healthy: bool) -> None:
        """Let the node pass or fail its health checks and requests, and wait until every HAProxy has noticed."""
        name = node.rpartition("/")[2]
        self._web[name].set_healthy(healthy=healthy)
        until(lambda: all(self._is_up(balancer, name) == healthy for balancer in self.balancers))

    delay_return = partialmethod(set_healthy, healthy=False)
    end_delay = partialmethod(set_healthy, healthy=True)

    def reload(self) -> None:
        for balancer in self.balancers:
            balancer.reload()

    def restart(self) -> None:
        for balancer in self.balancers:
            balancer.stop()
            balancer.start()

    def weights(self) -> list[int]:
        (weights,) = {
            tuple(int(balancer.ask(f"get weight {BACKEND}/{name}").split()[0]) for name in self._web)
            for balancer in self.balancers
        }
        return list(weights)

    def weigh_manually(self, node: str, weight: int) -> None:
        for balancer in self.balancers:
            balancer.ask(f"set server {self.backends.path(node)} weight {weight}")

    def drain_manually(self, node: str) -> None:
        self._set(node, "maint")

    def enable_manually(self, node: str) -> None:
        self._set(node, "ready")
        path = self.backends.path(node)
        for balancer in self.balancers:
            if balancer.ask(f"get weight {path}").startswith("0 "):
                balancer.ask(f"set server {path} weight 100%")

    def forbidden_kind(self) -> HAProxyKind:
        return HAProxyKind(sockets=tuple(balancer.readers for balancer in self.balancers), backend=BACKEND)

    def forbidden(self) -> HAProxy:
        return self._at(*(balancer.readers for balancer in self.balancers))

    def away(self) -> HAProxy:
        return self._at(*(str(self._directory / f"nobody{number}") for number in range(self.count)))

    def hanging(self) -> HAProxy:
        path = str(self._directory / "hangs")
        listening = self._stack.enter_context(socket.socket(socket.AF_UNIX))
        listening.bind(path)
        listening.listen()  # the kernel accepts connections and commands, but no process reads them
        return self._at(path)

    def cut(self, requests: int) -> HAProxy:
        left = [requests]  # of all balancers together: the controller is one
        relays = [
            CutRelay(self._directory / f"cut{next(self._relays)}", balancer.socket, left) for balancer in self.balancers
        ]
        return self._at(*(self._stack.enter_context(relay).path for relay in relays))

    def stored(self) -> list[list[str]]:
        """The administrative state and the weights of each server."""
        return [row[6:9] for balancer in self.balancers for row in self._rows(balancer)]

    def _is_up(self, balancer: HAProxyServer, name: str) -> bool:
        return {row[3]: row[5] for row in self._rows(balancer)}[name] == "2"  # srv_op_state: running

    def _rows(self, balancer: HAProxyServer) -> list[list[str]]:
        return [row.split() for row in balancer.ask(f"show servers state {BACKEND}").splitlines()[2:]]

    def _at(self, *sockets: str) -> HAProxy:
        return HAProxy(sockets, self.backends)

    def _set(self, node: str, state: str) -> None:
        for balancer in self.balancers:
            assert balancer.ask(f"set server {self.backends.path(node)} state {state}") == ""


class TwoHAProxies(HAProxyStage):
    count = 2


class OneOfSeveralBackends(HAProxyStage):
    """Its servers have the names and addresses of those of another backend, which is not governed."""

    backends = GovernedBackends(patterns=("sh*",))
    other_backends = ("api",)

    def bypass(self) -> None:
        """The other backend continues to use them."""


class NewestHAProxy(HAProxyStage):
    """The newest version that Debian has."""

    server_class = NewestHAProxyServer


STAGES = [
    pytest.param(stage, marks=pytest.mark.proof)
    for stage in (HAProxyStage, TwoHAProxies, OneOfSeveralBackends, NewestHAProxy)
]


class CutRelay(Served):
    """A relay to one HAProxy for `left` commands; the last one arrives, but gets no answer.

    Args:
        path: where it listens.
        target: HAProxy's socket.
        left: one number, which several relays may share.
    """

    def __init__(self, path: Path, target: str, left: list[int]) -> None:
        self.path = str(path)

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                command = self.rfile.readline()
                left[0] -= 1
                if left[0] >= -1:
                    answer = ask_socket(target, command)
                if left[0] >= 0:
                    self.wfile.write(answer)

        super().__init__(socketserver.UnixStreamServer(self.path, Handler))
