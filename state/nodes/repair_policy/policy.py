"""Defines the settings for the repair of a bad server."""

from dataclasses import dataclass

from state.defaults import RepairDefaults

PLACEHOLDERS = ("name", "service", "server", "address", "host", "port")  # each in double braces
Program = tuple[str, ...]  # an operator's program, with its arguments as configured


@dataclass(frozen=True, slots=True)
class RepairPolicy(RepairDefaults):
    """How the servers of one service are repaired; docs/configuration.md describes each setting under [repair].

    Attributes:
        steps: the programs in the order in which they are tried; there is at least one.
        evidence: the program that saves evidence before each step; empty for none.
        pass_variables: the environment variables that a program gets even if they hold a secret of IACE.
    """

    steps: tuple[Program, ...]
    evidence: Program = ()
    pass_variables: tuple[str, ...] = ()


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
