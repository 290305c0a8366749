"""Repeats Traefik's HTTP health check, for servers that Traefik does not check while they are out of its list."""

from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from http import HTTPStatus
from typing import Any
from urllib.parse import urljoin, urlsplit

from controller.runtime.clock import left_s
from controller.runtime.endpoint import parse_endpoint
from controller.runtime.http_client import Transport
from metrics.errors import ConfigInvalidError, PlantError
from metrics.probe_hint import ProbeHint, ProbeProtocol

REQUESTS_MAX = 10  # of one check with its redirects, as in Go's HTTP client
_REDIRECTS = frozenset({301, 302, 303, 307, 308})


def passes(server_url: str, check: Mapping[str, Any], ends_s: float) -> bool:
    """Whether a server passes a `healthCheck` by the monotonic time `ends_s`."""
    try:
        status = _final_status(server_url, check, ends_s)
    except PlantError, TimeoutError, ConfigInvalidError, ValueError:  # the last two for an invalid redirect
        return False
    if expected := check.get("status"):
        return bool(status == expected)
    return status is not None and HTTPStatus.OK <= status < HTTPStatus.BAD_REQUEST


def probe_hint(server_url: str, check: Mapping[str, Any]) -> ProbeHint:
    """How Traefik talks to a server with this `healthCheck`."""
    scheme = urlsplit(server_url).scheme
    if scheme not in ("http", "https") or check.get("mode") == "grpc":
        return ProbeHint(ProbeProtocol.TCP)
    return ProbeHint(ProbeProtocol(scheme), (str(check["hostname"]),) if check.get("hostname") else ())


def _final_status(server_url: str, check: Mapping[str, Any], ends_s: float) -> int | None:
    """The status after all redirects; None if they do not end, or lead to a host that the check does not name."""
    server = urlsplit(server_url)
    endpoint = parse_endpoint(f"{check.get('scheme') or server.scheme}://{server.netloc}")
    endpoint = replace(endpoint, port=check.get("port") or endpoint.port)
    method = check.get("method") or "GET"
    path = check["path"]
    headers = {"Accept": "*/*", **(check.get("headers") or {})}
    if hostname := check.get("hostname"):
        headers["Host"] = hostname
    for _ in range(REQUESTS_MAX):
        with closing(Transport(endpoint)) as transport:
            answer = transport.request(method, path, deadline_s=left_s(ends_s), repeatable=False, headers=headers)
        location = answer.headers.get("location")
        if answer.status not in _REDIRECTS or not location or check.get("followRedirects") is False:
            return answer.status
        target = urlsplit(urljoin(endpoint.url + path, location))
        if target.hostname not in {server.hostname, urlsplit(f"//{hostname or ''}").hostname}:
            return None
        if urlsplit(location).netloc:
            endpoint = parse_endpoint(f"{target.scheme}://{target.netloc}")
            headers.pop("Host", None)
        path = target._replace(scheme="", netloc="", fragment="").geturl() or "/"
        if answer.status <= HTTPStatus.SEE_OTHER and method != "HEAD":
            method = "GET"
    return None
