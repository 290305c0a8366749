"""Defines the settings for the repair of a bad server."""

from dataclasses import dataclass

PLACEHOLDERS = ("name", "service", "server", "address", "host", "port")  # each in double braces
Program = tuple[str, ...]  # an operator's program, with its arguments as configured


@dataclass(frozen=True, slots=True)
class RepairPolicy:
    """How the servers of one service are repaired; docs/configuration.md describes each setting under [repair].

    Attributes:
        steps: the programs in the order in which they are tried; there is at least one.
        evidence: the program that saves evidence before each step; empty for none.
        mode: "observe", "approve" or "act"; the service's own mode applies if it is more cautious.
        timeout_s: the time limit of a program.
        requests_timeout_s: the longest wait for open requests after the drain.
        start_timeout_s: how long a server may take to start, whoever has started it.
        warm_up_s: for how long a repaired server may be slow.
        service_per_hour, server_per_hour: the most repairs within any hour.
        pass_variables: the environment variables that a program gets even if they hold a secret of IACE.
        restart_stopped: whether a server that has stopped is repaired too.
    """

    steps: tuple[Program, ...]
    evidence: Program = ()
    mode: str = "act"
    timeout_s: float = 120.0
    requests_timeout_s: float = 15.0
    start_timeout_s: float = 300.0
    warm_up_s: float = 120.0
    service_per_hour: int = 10
    server_per_hour: int = 3
    pass_variables: tuple[str, ...] = ()
    restart_stopped: bool = False


@dataclass(frozen=True, slots=True)
class ProbePolicy:
    """The request that IACE itself sends to a bad server, also in a service without repairs.

    Attributes:
        path: "" to only connect.
        host, protocol: by default those that the balancer uses.
    """

    path: str = "/"
    host: str = ""
    protocol: str = "auto"
