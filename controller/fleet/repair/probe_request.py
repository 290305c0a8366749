"""Sends the single request of a probe, and finds the `Host` that a healthy server accepts."""

import re
import socket
import ssl
from contextlib import ExitStack
from functools import cache
from http import HTTPStatus
from typing import NamedTuple

from metrics.probe_hint import HOST_PATTERN, STARTING_STATUSES, ProbeProtocol
from state.action import ProbeServer, Readiness
from state.nodes.repair_policy.command_line import host_and_port

HOSTS_MAX = 4  # from the balancer's configuration that are tried
_STATUS_LINE = re.compile(rb"HTTP/\d\.\d (\d{3})")


class Request(NamedTuple):
    """A GET request. Without a path it only connects, and without a host it sends the server's address."""

    path: str = ""
    host: str = ""
    uses_tls: bool = False


class Reply(NamedTuple):
    """What a server has done with a request; `status` is 0 without an answer in HTTP."""

    readiness: Readiness
    status: int = 0

    @property
    def rejects_host(self) -> bool:
        """Whether it is the usual answer to an unknown `Host`."""
        return self.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.MISDIRECTED_REQUEST)


def protocol_of(probe: ProbeServer) -> ProbeProtocol:
    """The configured protocol, or else the balancer's."""
    return probe.hint.protocol if probe.protocol is ProbeProtocol.AUTO else probe.protocol


def possible_requests(probe: ProbeServer) -> list[Request]:
    """The requests that the server may accept, the most likely first."""
    protocol = protocol_of(probe)
    if protocol is ProbeProtocol.TCP or not probe.path:
        return [Request()]
    is_valid = re.compile(HOST_PATTERN).fullmatch
    configured = [*filter(is_valid, probe.hint.hosts)][:HOSTS_MAX]
    hosts = [probe.host] if probe.host else [*configured, "", *filter(is_valid, probe.hint.logged_hosts)]
    return [Request(probe.path, host, protocol is ProbeProtocol.HTTPS) for host in dict.fromkeys(hosts)]


def best_request(requests: list[Request], peer_address: str, timeout_s: float) -> tuple[Request, Reply]:
    """The first of these requests that a healthy peer accepts, or else the one that gets furthest, with its reply."""
    replies = {}
    for request in requests:
        reply = replies[request] = send(peer_address, request, timeout_s)
        if 0 < reply.status < HTTPStatus.BAD_REQUEST:
            return request, reply
        if not reply.status and reply.readiness is not Readiness.LOADING:  # another name would change nothing
            break

    def rank(request: Request) -> tuple[bool, bool]:
        return replies[request].readiness is not Readiness.ANSWERS, replies[request].rejects_host

    best = min(replies, key=rank)
    return best, replies[best]


def send(address: str, request: Request, timeout_s: float) -> Reply:
    """Send a request. One that only connects waits until the server closes the connection."""
    host, port = host_and_port(address)
    if not host or not port:
        return Reply(Readiness.UNKNOWN)
    try:
        connection = socket.create_connection((host, int(port)), timeout_s)
    except (OSError, ValueError, OverflowError) as error:
        return Reply(Readiness.REFUSES if isinstance(error, ConnectionRefusedError) else Readiness.UNREACHABLE)
    try:
        first_line = _exchange(connection, request._replace(host=request.host or address))
    except TimeoutError:
        return Reply(Readiness.HANGS)
    except OSError, ValueError:  # the latter for a name that TLS does not allow
        first_line = b""
    return _reply(first_line) if first_line or request.path else Reply(Readiness.ANSWERS)


def _exchange(connection: socket.socket, request: Request) -> bytes:
    """Send the request, close the connection, and return the start of the answer."""
    with ExitStack() as stack:
        stack.enter_context(connection)
        if request.uses_tls:
            name = re.sub(r":\d+$", "", request.host).strip("[]")
            connection = stack.enter_context(_tls_context().wrap_socket(connection, server_hostname=name))
        if request.path:
            headers = f"Host: {request.host}\r\nUser-Agent: iace-probe\r\nConnection: close\r\n"
            connection.sendall(f"GET {request.path} HTTP/1.1\r\n{headers}\r\n".encode())
        else:
            connection.shutdown(socket.SHUT_WR)
        return stack.enter_context(connection.makefile("rb")).readline(len("HTTP/1.1 200"))


@cache
def _tls_context() -> ssl.SSLContext:
    """Accepts any certificate, as the kubelet's probes do: a probe sends no secret, and reads only the status."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _reply(first_line: bytes) -> Reply:
    if not first_line:  # a proxy, such as Docker's, accepts connections before its server listens
        return Reply(Readiness.LOADING)
    match = _STATUS_LINE.match(first_line)
    if match is None:
        return Reply(Readiness.UNKNOWN)
    status = int(match[1])
    if status in STARTING_STATUSES:
        return Reply(Readiness.LOADING, status)
    return Reply(Readiness.FAILS if status >= HTTPStatus.INTERNAL_SERVER_ERROR else Readiness.ANSWERS, status)
