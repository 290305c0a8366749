"""Gives the servers and services of a log their numbers, and counts a request of a mesh only once."""

import re
from collections.abc import Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from controller.fleet.logs.formats import TABLE, Dialect
from controller.fleet.logs.masking import printable
from controller.fleet.logs.requests import NO_SERVER, Names, Server
from controller.fleet.logs.spans import Cache, Flags, Hashes, Indices, Spans, joint_hashes

SERVERS_MAX, SERVICES_MAX = 50_000, 10_000
MESH_SLOTS = 1 << 23

PLACE = np.dtype([("service", np.int32), ("server", np.int32), ("kind", np.int64)])
FIELDS = ("server", "service", "host", "own_service")

_IGNORED = re.compile(TABLE["lines"]["ignored_services"])
_GROUP = re.compile(r"(?!localhost$)[A-Za-z_][\w.-]*")


class Kind(IntEnum):
    """What else the names in a line show."""

    PLAIN = 0
    OUTBOUND = 1  # written by the sidecar of the caller
    INBOUND = 2  # written by the sidecar of the server
    IGNORED = 3
    TOO_MANY = 4


class Places:
    """Finds the service and the server of each row, and appends new ones to `names`.

    Where a log names no service, servers that answer for the same host form one, which is named after that host.
    """

    def __init__(self, names: Names, services: Mapping[str, str]) -> None:
        self._names = names
        self._services: dict[str, int] = {}
        self._servers: dict[Server, int] = {}
        self._service_of_server = dict(services)
        self._service_of_host: dict[str, str] = {}
        self._caches: dict[tuple[str, ...], Cache] = {}
        self._service("")

    def __call__(self, dialect: Dialect, fields: Mapping[str, Spans], may_be_group: Flags) -> NDArray[Any]:
        """A `PLACE` for each row, by those of `FIELDS` that a format has."""
        hashes = joint_hashes(may_be_group.astype(np.uint64) << np.uint64(62), reversed(list(fields.values())))

        def places(rows: Indices) -> list[tuple[int, int, int]]:
            texts = [fields[name].take(rows).strings() if name in fields else [""] * len(rows) for name in FIELDS]
            return self._places(dialect, list(zip(*texts, strict=True)), may_be_group[rows].tolist())

        key = (dialect.name, *fields)
        if key not in self._caches:
            self._caches[key] = Cache(PLACE)
        return self._caches[key].values(hashes, places)

    def _places(
        self, dialect: Dialect, rows: Sequence[tuple[str, ...]], may_be_group: Sequence[bool]
    ) -> list[tuple[int, int, int]]:
        named = []
        for (server, service, host, own_service), is_suspect in zip(rows, may_be_group, strict=True):
            kind = {"inbound": Kind.INBOUND, "outbound": Kind.OUTBOUND}.get(service.partition("|")[0], Kind.PLAIN)
            if kind == Kind.INBOUND:
                service = own_service if own_service.startswith("outbound_") else ""  # noqa: PLW2901
            name, group = _plain(server, "server_names"), _plain(service, "service_names")
            if is_suspect and _GROUP.fullmatch(name):
                name, group = "", group or name
            elif dialect.no_servers and re.fullmatch(dialect.no_servers, name):
                name = ""
            if name and group and len(self._service_of_server) < SERVERS_MAX:
                self._service_of_server.setdefault(name, group)
            named.append((name, group, _plain(host, "service_names"), Kind.IGNORED if _IGNORED.match(group) else kind))
        self._group([(name, host) for name, group, host, _ in named if name and host and not group])
        return [
            self._place(name, group or self._service_of_server.get(name) or self._service_of_host.get(host, ""), kind)
            for name, group, host, kind in named
        ]

    def _group(self, pairs: Sequence[tuple[str, str]]) -> None:
        """Give a service to each new server, and to all that are linked with it by hosts."""
        links: dict[tuple[bool, str], list[tuple[bool, str]]] = {}
        for server, host in pairs:
            links.setdefault((False, host), []).append((True, server))
            links.setdefault((True, server), []).append((False, host))
        known = {True: self._service_of_server, False: self._service_of_host}
        while links:
            linked = [next(iter(links))]
            for member in linked:
                linked += links.pop(member, ())  # it grows until all are reached
            services = (known[is_server].get(name) for is_server, name in sorted(linked, reverse=True))
            hosts = (name for is_server, name in linked if not is_server and re.match(r"[\w.@-]+(:\d+)?$", name))
            service = next(filter(None, services), None) or next(hosts, "")
            for is_server, name in linked:
                if len(known[is_server]) < SERVERS_MAX:
                    known[is_server].setdefault(name, service)

    def _place(self, name: str, service_name: str, kind: Kind) -> tuple[int, int, int]:
        if kind == Kind.IGNORED:
            return 0, NO_SERVER, kind
        if service_name not in self._services and len(self._services) >= SERVICES_MAX:
            return 0, NO_SERVER, Kind.TOO_MANY
        server = Server(self._service(service_name), name)
        if name and server not in self._servers:
            if len(self._servers) >= SERVERS_MAX:
                return 0, NO_SERVER, Kind.TOO_MANY
            self._servers[server] = len(self._servers)
            self._names.servers.append(server)
        return server.service, self._servers.get(server, NO_SERVER), kind

    def _service(self, name: str) -> int:
        if name not in self._services:
            self._services[name] = len(self._services)
            self._names.services.append(name)
        return self._services[name]


@lru_cache(4096)
def _plain(name: str, rules: str) -> str:
    name = name.strip()[:1000]
    for pattern, replacement in TABLE["lines"][rules]:
        name = re.sub(pattern, replacement, name)
    return "" if name == "-" else printable(name)


class BothSides:
    """Finds the second line of each request that the sidecars of both the caller and the server have logged.

    The two may be in different files. A table of fixed size has, for each hash of a request, how many more lines one
    side has given than the other. Requests that share a slot can take each other's place, but their number is right.
    """

    def __init__(self) -> None:
        self._surplus = np.zeros(MESH_SLOTS, np.int32)  # the system provides a page when it is first written
        self._has_logged = {side: np.zeros(SERVERS_MAX + 1, np.bool_) for side in (Kind.OUTBOUND, Kind.INBOUND)}

    def duplicates(self, requests: Hashes, servers: NDArray[np.int32], kinds: NDArray[np.int64]) -> Flags:
        """Which rows are second lines. Within a block, the caller's line is the one that counts."""
        is_duplicate = np.zeros(len(requests), np.bool_)
        for side, other, sign in ((Kind.OUTBOUND, Kind.INBOUND, 1), (Kind.INBOUND, Kind.OUTBOUND, -1)):
            rows = np.flatnonzero((kinds == side) & (servers != NO_SERVER))
            slots = (requests[rows] >> np.uint64(65 - MESH_SLOTS.bit_length())).astype(np.intp)
            self._has_logged[side][servers[rows]] = True
            waiting = -sign * self._surplus[slots]
            candidates = np.flatnonzero((waiting > 0) & self._has_logged[other][servers[rows]])
            candidates = candidates[np.argsort(slots[candidates], kind="stable")]
            ranks = np.arange(len(candidates)) - np.searchsorted(slots[candidates], slots[candidates])
            is_duplicate[rows[candidates[ranks < waiting[candidates]]]] = True
            np.add.at(self._surplus, slots, np.int32(sign))
        return is_duplicate
