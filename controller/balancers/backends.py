"""Defines which backends of a balancer a controller governs, and the names of their servers.

Servers of a single backend have their own names, such as "web1". If several backends are governed, "shop/web1" is a
server of the service "shop".
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import groupby
from typing import TYPE_CHECKING, Annotated

from pydantic import BeforeValidator

from controller.balancers.kind import Backend, BalancerKind, Member

if TYPE_CHECKING:
    from controller.readers.prometheus.signal_kinds import Labels, Placed, Signal


# A list of texts in the settings, or a single one.
Texts = Annotated[tuple[str, ...], BeforeValidator(lambda value: (value,) if isinstance(value, str) else value)]

ALL = "all"
_NOT = "!"
_OWN = "<"  # begins the names of HAProxy's own backends, such as "<HTTPCLIENT>"
_LEGAL_NAME = re.compile(r"[A-Za-z0-9_.:-]+")  # HAProxy's own rule; anything else could end a command
_LEGAL_PATTERN = re.compile(r"!?[A-Za-z0-9_.:*?-]+")


@dataclass(frozen=True, slots=True)
class GovernedBackends:
    """A single backend with this `name`, or all that match `patterns`."""

    name: str = ""
    # "all", names, and patterns with * and ?, such as "shop-*"; a "!" at the start excludes backends.
    patterns: tuple[str, ...] = ()

    def __str__(self) -> str:
        """A description of the backends, for messages."""
        if not self.patterns:
            return f"the backend {self.name!r}"
        return "all backends" if self.patterns == (ALL,) else f"the backends {', '.join(self.patterns)}"

    def __contains__(self, backend: str) -> bool:
        """Whether a backend is governed."""
        return _fits(backend, self.patterns) if self.patterns else backend == self.name

    def names(self, backend: str) -> bool:
        """Whether this governed backend is meant by more than "all"."""
        explicit_patterns = tuple(
            pattern for pattern in self.patterns if pattern != ALL and not pattern.startswith(_NOT)
        )
        return not self.patterns or (bool(explicit_patterns) and _fits(backend, explicit_patterns))

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield each setting with an invalid name, with an explanation."""
        if not self.patterns and not _LEGAL_NAME.fullmatch(self.name):
            yield "backend", f"{self.name!r} is not a backend's name: HAProxy allows letters, digits and _ . : - in it"
        for pattern in self.patterns:
            if not _LEGAL_PATTERN.fullmatch(pattern):
                yield (
                    "backends",
                    f'{pattern!r} matches no backend: expected "all", a name, or a pattern such as "shop-*"',
                )

    def node(self, backend: str, server: str) -> str:
        """The name by which IACE knows a server."""
        return f"{backend}/{server}" if self.patterns else server

    def path(self, node: str) -> str:
        """The same server as HAProxy's commands name it: "backend/server"."""
        return node if self.patterns else f"{self.name}/{node}"

    def service(self, backend: str) -> str:
        """The short name of the service that the servers of a backend belong to; see `ServiceNaming`."""
        return backend if self.patterns else ""

    @property
    def conditions(self) -> Mapping[str, str]:
        """The PromQL conditions for a label with the backend's name: operators and values."""
        return _conditions(self.patterns) if self.patterns else {"=": self.name}

    def place(
        self, signal: Signal, series: Sequence[Labels], backend_label: str, server_label: str, node: tuple[str, ...]
    ) -> Placed:
        """Restrict a signal and its series to these backends, and identify its nodes by the labels in `node`.

        Both stay as they are unless all series have the labels with the names of their backend and their server.
        """
        if not all(labels.get(backend_label) and labels.get(server_label) for labels in series):
            return signal, series
        for operator, text in self.conditions.items():
            signal = signal.where(backend_label, text, operator)
        return replace(signal, node=node), [labels for labels in series if labels[backend_label] in self]


EVERY_BACKEND = GovernedBackends(patterns=(ALL,))


def group_by_backend(members: Iterable[Member], settings: Callable[[str], BalancerKind]) -> list[Backend]:
    """Every backend that has servers in use, from those of `EVERY_BACKEND`; `settings` govern the one of a name."""
    backends = []
    for name, backend_members in groupby(
        (member for member in members if not member.waiting), lambda member: member.service
    ):
        servers = tuple(
            replace(member, name=member.name.removeprefix(f"{name}/"), service="") for member in backend_members
        )
        backends.append(Backend(name, servers, settings(name)))
    return backends


@lru_cache(maxsize=16_384)
def _fits(backend: str, patterns: tuple[str, ...]) -> bool:
    conditions = _conditions(patterns)
    is_included = re.fullmatch(conditions.get("=~", ".*"), backend) is not None
    return is_included and not backend.startswith(_OWN) and not re.fullmatch(conditions.get("!~", ""), backend)


def _conditions(patterns: Collection[str]) -> dict[str, str]:
    """Operators of PromQL with regular expressions, which Python understands as well."""
    expressions = {
        "=~": [pattern for pattern in patterns if not pattern.startswith(_NOT)],
        "!~": [pattern.removeprefix(_NOT) for pattern in patterns if pattern.startswith(_NOT)],
    }
    return {
        operator: "|".join(re.escape(pattern).replace(r"\*", ".*").replace(r"\?", ".") for pattern in selected)
        for operator, selected in expressions.items()
        if selected and ALL not in selected
    }
