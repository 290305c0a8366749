"""Declares the balancer's own counters as a source; the balancer's module reads them."""

from typing import TYPE_CHECKING

from controller.sources.kinds.kind import SourceKind

if TYPE_CHECKING:
    from controller.balancers.kind import BalancerKind, ServerCounters


class BalancerCounters(SourceKind):
    """The counters that HAProxy and Envoy keep of each server."""

    kind = "counters"
    is_fallback = True

    def is_used(self, balancer: BalancerKind | None) -> bool:
        """Whether the balancer has counters, and they are not switched off."""
        return balancer is not None and balancer.uses_counters

    def make_counters(self, balancer: BalancerKind) -> ServerCounters:
        """Create what reads them."""
        return balancer.make_counters()
