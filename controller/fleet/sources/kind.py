"""Defines what a kind of source declares about itself.

A module or folder beside this one adds a kind: a subclass of `SourceKind` at its top, which `registry.py` finds. A
source only counts. The detector compares its counts, stores them, and combines them with Prometheus if there is one.

Every command that reads the configuration imports the declarations, so `make_counters` imports what it needs.
"""

from abc import abstractmethod
from collections.abc import Iterator
from typing import ClassVar

from pydantic import ConfigDict

from controller.fleet.balancers.kind import BalancerKind, ServerCounters
from controller.system.settings_section import Section


class SourceKind(Section):
    """One kind of source. Its fields are the settings of the table `[fleet.KIND]`; each needs a default."""

    model_config = ConfigDict(defer_build=True)  # every command imports it, and few use it

    kind: ClassVar[str]
    is_fallback: ClassVar[bool] = False  # whether any other source that is in use replaces it

    def is_used(self, balancer: BalancerKind | None) -> bool:
        """Whether the configuration asks for this source; by default, if one of its settings is changed."""
        del balancer
        return self.model_dump() != type(self)().model_dump()

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield the name of each setting that is missing or contradicts another one, with the remedy."""
        yield from ()

    @abstractmethod
    def make_counters(self, balancer: BalancerKind) -> ServerCounters:
        """Create what counts the requests of this balancer's servers; `ConfigInvalidError` for a wrong address."""
