"""Describes how a balancer talks to a server, so that IACE's own probe can do the same."""

from enum import StrEnum
from typing import NamedTuple

HOST_PATTERN = r"[A-Za-z0-9_\[][A-Za-z0-9_.:\]-]{0,254}"  # leaves out variables, wildcards and line breaks
STARTING_STATUSES = (502, 503, 504)  # a server, or a proxy on its host, may answer these while it starts


class ProbeProtocol(StrEnum):
    """What a probe speaks."""

    AUTO = "auto"  # unknown: HTTP, until a server answers something else
    HTTP = "http"
    HTTPS = "https"
    TCP = "tcp"  # it only connects


class ProbeHint(NamedTuple):
    """What is known about the requests that a server accepts.

    Attributes:
        protocol: what it speaks.
        hosts: values for the header `Host` from the balancer's configuration, the most likely first.
        logged_hosts: such values from the access log. Clients choose them, so they are the last resort.
    """

    protocol: ProbeProtocol = ProbeProtocol.AUTO
    hosts: tuple[str, ...] = ()
    logged_hosts: tuple[str, ...] = ()


NO_HINT = ProbeHint()
