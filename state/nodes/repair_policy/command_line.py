"""Fills in the placeholders of a repair program, and checks the arguments that result.

Server names come from the balancer, so `is_safe` checks them against an allow-list of characters. That prevents shell
injection, option injection and path traversal.
"""

import re
from typing import NamedTuple

from metrics.observation import NodeId, ServiceId
from state.nodes.repair_policy.policy import PLACEHOLDERS, Program

_PLACEHOLDER = re.compile(r"\{\{(" + "|".join(PLACEHOLDERS) + r")\}\}")
# No part between slashes begins like an option or leaves a folder, and no shell behind ssh finds anything to interpret.
_PLAIN_PART = re.compile(r"(?!\[*-|\.\.$)[\w.:@+=,\[\]-]*")
_PLAIN_HOST = re.compile(r"(?![-.])[\w.:-]*")


class Target(NamedTuple):
    """The server that a program is run for; its address is "" if it is unknown."""

    name: NodeId
    service: ServiceId
    address: str

    def values(self) -> dict[str, str]:
        """The value of each placeholder; "" if it has none."""
        host, port = host_and_port(self.address)
        return {**self._asdict(), "server": self.name.removeprefix(f"{self.service}/"), "host": host, "port": port}


def command_line(program: Program, target: Target) -> tuple[str, ...]:
    """The program with its placeholders filled in. Without any, the server's name and its address are added."""
    if not any(map(_PLACEHOLDER.search, program)):
        return (*program, target.name, target.address)
    values = target.values()
    return tuple(_PLACEHOLDER.sub(lambda match: values[match[1]], word) for word in program)


def empty_placeholders(program: Program, target: Target) -> list[str]:
    """The program's placeholders that have no value for this server."""
    values = target.values()
    return sorted({name for word in program for name in _PLACEHOLDER.findall(word) if not values[name]})


def is_safe(program: Program, target: Target) -> bool:
    """Whether the server's names are plain text, and turn no argument into an option or a path out of its folder."""
    values = target.values()
    parts = [part for value in values.values() for part in value.split("/")]
    if not all(map(_PLAIN_PART.fullmatch, parts)) or not _PLAIN_HOST.fullmatch(values["host"]):
        return False
    return all(
        filled.startswith("-") == word.startswith("-") and filled.split("/").count("..") == word.split("/").count("..")
        for word, filled in zip(program, command_line(program, target), strict=False)
    )


def host_and_port(address: str) -> tuple[str, str]:
    """The two parts of an address; each is "" if it is missing, as both are for a Unix socket."""
    if "/" in address:
        return "", ""
    host, separator, port = address.rpartition(":")
    return (host.strip("[]"), port) if separator and port.isdecimal() else (address.strip("[]"), "")
