"""Defines what a kind of source declares about itself.

A module or folder beside this one adds a kind, with a class at its top that `registry.py` finds: a `SourceKind` counts
each second, and a `MetricsKind` has the servers' own metrics and their past. A source only counts. The detector
compares the counts, and combines those of both kinds.

Every command that reads the configuration imports the declarations, so the `make_` methods import what they need.
"""

from abc import abstractmethod
from collections.abc import Iterator
from typing import TYPE_CHECKING, ClassVar

from pydantic import ConfigDict

from controller.runtime.endpoint import Headers
from controller.runtime.settings_section import Section

if TYPE_CHECKING:
    from controller.balancers.kind import BalancerKind, ServerCounters
    from controller.readers.prometheus.prometheus_client import Prometheus


class Source(Section):
    """One kind of source. Its fields are the settings of the table `[fleet.KIND]`; each needs a default."""

    model_config = ConfigDict(defer_build=True)  # every command imports it, and few use it

    kind: ClassVar[str]
    is_fallback: ClassVar[bool] = False  # whether any other source of its sort that is in use replaces it

    @property
    def is_configured(self) -> bool:
        """Whether one of its settings is changed."""
        return self.model_dump() != type(self)().model_dump()

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield the name of each setting that is missing or contradicts another one, with the remedy."""
        yield from ()


class SourceKind(Source):
    """A source that counts the requests of a balancer's servers each second."""

    def is_used(self, balancer: BalancerKind | None) -> bool:
        """Whether the configuration asks for this source; by default, if one of its settings is changed."""
        del balancer
        return self.is_configured

    @abstractmethod
    def make_counters(self, balancer: BalancerKind) -> ServerCounters:
        """Create what counts the requests of this balancer's servers; `ConfigInvalidError` for a wrong address."""


class MetricsKind(Source):
    """A source at `plant.url` that has the servers' own metrics and their past, and answers queries in PromQL."""

    def is_used(self) -> bool:
        """Whether the configuration asks for this source; by default, if one of its settings is changed."""
        return self.is_configured

    @abstractmethod
    def make_client(self, url: str, headers: Headers) -> Prometheus:
        """Create what sends the queries, with the headers of `[plant]`; `ConfigInvalidError` for a wrong address."""
