"""Declares Prometheus as a source of the servers' own metrics; `counts.py` reads them."""

from typing import TYPE_CHECKING

from controller.runtime.endpoint import Headers
from controller.sources.kinds.kind import MetricsKind

if TYPE_CHECKING:
    from controller.readers.prometheus.prometheus_client import Prometheus


class PrometheusMetrics(MetricsKind):
    """A Prometheus at `plant.url`, or another server with its API."""

    kind = "prometheus"
    is_fallback = True

    def is_used(self) -> bool:
        """It needs no setting besides the address."""
        return True

    def make_client(self, url: str, headers: Headers) -> Prometheus:
        """Create what sends the queries."""
        from controller.readers.prometheus.prometheus_client import Prometheus  # noqa: PLC0415 - it needs numpy

        return Prometheus(url, headers=headers)
