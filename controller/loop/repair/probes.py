"""Asks servers directly whether they are down, loading or failing, which a balancer's counters do not tell apart.

A result counts only if a healthy peer gives another one. So a firewall, another protocol or a path that always fails
leads to no conclusion.
"""

import math
import re
import socket
import threading
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus

from metrics.observation import NodeId
from state.action import ProbeServer, Readiness
from state.governor_inputs import ServerProbed
from state.nodes.repair.command_line import host_and_port

INTERVAL_S = 1.0
STOP_INTERVAL_S = 0.05  # between connections while a server is expected to stop, which it may do only briefly
OTHER_PROTOCOL_S = 10.0  # between probes of a server that does not speak HTTP, and may count them as attacks
TIMEOUT_S = 2.0
PEER_VALID_S = 30.0
UNWANTED_S = 120.0  # after which probes end if the controller no longer asks for them
_STATUS_LINE = re.compile(rb"HTTP/\d\.\d (\d{3})")
_NOT_YET = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)


def ask(address: str, path: str) -> Readiness:
    """Send a server one GET request. Without a path, only connect, and wait until the server closes the connection."""
    host, port = host_and_port(address)
    if not host or not port:
        return Readiness.UNKNOWN
    try:
        connection = socket.create_connection((host, int(port)), TIMEOUT_S)
    except (OSError, ValueError, OverflowError) as error:
        return Readiness.REFUSES if isinstance(error, ConnectionRefusedError) else Readiness.UNREACHABLE
    with connection, connection.makefile("rb") as answer:
        try:
            if path:
                connection.sendall(f"GET {path} HTTP/1.0\r\nHost: {address}\r\nUser-Agent: iace-probe\r\n\r\n".encode())
            else:
                connection.shutdown(socket.SHUT_WR)
            first_line = answer.readline(len("HTTP/1.1 200"))
        except TimeoutError:
            return Readiness.HANGS
        except OSError:
            first_line = b""
    return _readiness(first_line) if first_line or path else Readiness.ANSWERS


def _readiness(first_line: bytes) -> Readiness:
    if not first_line:  # a proxy, such as Docker's, accepts connections before its server listens
        return Readiness.LOADING
    match = _STATUS_LINE.match(first_line)
    if match is None:
        return Readiness.UNKNOWN
    status = int(match[1])
    if status in _NOT_YET:
        return Readiness.LOADING
    return Readiness.FAILS if status >= HTTPStatus.INTERNAL_SERVER_ERROR else Readiness.ANSWERS


class Probes:
    """Probes each wanted server in a thread, and passes every change of its result to `report`."""

    def __init__(self, report: Callable[[ServerProbed], None]) -> None:
        self._report = report
        self._probers: dict[NodeId, _Prober] = {}

    def follow(self, wanted: Mapping[NodeId, ProbeServer]) -> None:
        """Probe these servers from now on, and no others."""
        self._probers = {node: prober for node, prober in self._probers.items() if prober.is_alive()}
        for node, prober in self._probers.items():
            prober.change(wanted.get(node))
        for node in wanted.keys() - self._probers.keys():
            self._probers[node] = _Prober(node, wanted[node], self._report)
            self._probers[node].start()


class _Prober(threading.Thread):
    def __init__(self, node: NodeId, probe: ProbeServer, report: Callable[[ServerProbed], None]) -> None:
        super().__init__(name="iace-probe", daemon=True)
        self._node = node
        self._probe: ProbeServer | None = probe
        self._report = report
        self._wanted_s = time.monotonic()
        self._has_changed = threading.Event()
        self._reported = Readiness.UNKNOWN
        self._of_peer: Readiness | None = None
        self._peer_asked_s = -math.inf

    def change(self, probe: ProbeServer | None) -> None:
        """Go on with this probe, or end."""
        self._wanted_s = time.monotonic()
        if probe != self._probe:
            self._probe = probe
            self._has_changed.set()

    def run(self) -> None:
        while (probe := self._probe) is not None and time.monotonic() - self._wanted_s < UNWANTED_S:
            self._has_changed.clear()
            readiness = ask(probe.address, probe.path)
            self._publish(self._compared(readiness, probe))
            if probe.awaits_stop and readiness in (Readiness.ANSWERS, Readiness.FAILS, Readiness.LOADING):
                self._await_stop(probe)
            elif readiness is not Readiness.HANGS or not probe.awaits_stop:
                self._has_changed.wait(OTHER_PROTOCOL_S if readiness is Readiness.UNKNOWN else INTERVAL_S)
        self._publish(Readiness.UNKNOWN)

    def _await_stop(self, probe: ProbeServer) -> None:
        """Watch the server's port until the next request is due."""
        due_s = time.monotonic() + INTERVAL_S
        while time.monotonic() < due_s and not self._has_changed.wait(STOP_INTERVAL_S):
            if ask(probe.address, "") is Readiness.REFUSES:
                self._publish(Readiness.REFUSES)
                return

    def _compared(self, readiness: Readiness, probe: ProbeServer) -> Readiness:
        if readiness in (Readiness.ANSWERS, Readiness.UNKNOWN):
            return readiness
        if probe.peer_address and time.monotonic() - self._peer_asked_s >= PEER_VALID_S:
            self._of_peer = ask(probe.peer_address, probe.path)
            self._peer_asked_s = time.monotonic()
        return Readiness.UNKNOWN if self._of_peer in (None, readiness) else readiness

    def _publish(self, readiness: Readiness) -> None:
        if readiness is not self._reported:
            self._reported = readiness
            self._report(ServerProbed(self._node, readiness))
