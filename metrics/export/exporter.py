"""Serves the metrics to Prometheus; the control loop and the scrapes never wait for each other.

    exporter = Exporter(clock.monotonic_s)
    exporter.publish(snapshot)            # one assignment; a scrape in progress keeps its snapshot
    exporter.scrape(accept).body          # always from a single snapshot

A scrape is rendered in the thread of its request. The builder of the snapshot limits the number of series. For runs
that end before a scrape there is a push.

Left out: the address and the access rights, which belong to the API, and text files.
"""

import math
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import accumulate
from operator import attrgetter
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from prometheus_client import exposition as text_format
from prometheus_client.exposition import push_to_gateway
from prometheus_client.metrics_core import Metric
from prometheus_client.openmetrics import exposition as openmetrics
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from metrics.errors import StoreFailedError
from metrics.export.snapshot import Durations, ExportSnapshot

SERVICE = "service"  # the one label that is left out where it is empty: a system of one service has none


@dataclass(frozen=True, slots=True)
class ExportedMetric:
    """One metric, as described in `metrics.toml`."""

    name: str
    help: str
    labels: tuple[str, ...] = ()
    source: str = ""
    kpi: str = ""
    each: str = ""

    @property
    def type(self) -> str:
        """Its Prometheus type: "counter", "histogram", "info" or "gauge"."""
        if self.labels == ("le",):
            return "histogram"
        return {"total": "counter", "info": "info"}.get(self.name.rpartition("_")[2], "gauge")

    def read(self, snapshot: ExportSnapshot) -> float | Durations | Mapping[Any, float] | None:
        """A single value, a histogram, or a value by label, or by a tuple of all labels; None if it is unknown."""
        if self.kpi:
            return None if self.kpi in snapshot.owners_kpis else snapshot.kpis.get(self.kpi)
        if self.each:
            key, items = attrgetter(*self.labels), getattr(snapshot, self.each)
            if self.source:
                return dict(zip(map(key, items), map(attrgetter(self.source), items), strict=True))
            return {key(labelled): 1.0 for labelled in items if key(labelled)[0]}
        value = attrgetter(self.source or self.name.removeprefix("iace_").removesuffix("_total"))
        samples: float | Durations | Mapping[Any, float] | None = value(snapshot)
        return samples


_TABLE = tomllib.loads(Path(__file__).with_name("metrics.toml").read_text(encoding="utf-8"))
EXPORTED = tuple(
    ExportedMetric(name, **{**fields, "labels": tuple(fields.get("labels", ()))}) for name, fields in _TABLE.items()
)
KPI_METRICS: Mapping[str, str] = {metric.kpi: metric.name for metric in EXPORTED if metric.kpi}

TEXT_TYPE = text_format.CONTENT_TYPE_PLAIN_0_0_4
OPENMETRICS_TYPE = openmetrics.CONTENT_TYPE_LATEST


def _samples(metric: ExportedMetric, snapshot: ExportSnapshot) -> Iterator[tuple[str, dict[str, str], float]]:
    """The name of every sample, its labels and its value."""
    samples = metric.read(snapshot)
    if isinstance(samples, Durations):
        counts = list(accumulate(samples.counts))
        for bound, count in zip((*samples.bounds_s, math.inf), counts, strict=True):
            yield f"{metric.name}_bucket", {"le": floatToGoString(bound)}, count  # type: ignore[no-untyped-call]
        yield f"{metric.name}_count", {}, counts[-1]
        yield f"{metric.name}_sum", {}, samples.total_s
    elif isinstance(samples, Mapping):
        for key, value in samples.items():
            labels = zip(metric.labels, (key,) if isinstance(key, str) else key, strict=True)
            encodable = {name: text.encode(errors="replace").decode() for name, text in labels}
            yield metric.name, {name: text for name, text in encodable.items() if text or name != SERVICE}, value
    elif samples is not None:
        yield metric.name, {}, samples


Handler = Callable[[str, str, float | None, list[tuple[str, str]], bytes], Callable[[], None]]

JOB = "iace_run"  # differs from the daemon's job, which is scraped as "iace"
PUSH_DEADLINE_S = 5.0


@dataclass(frozen=True, slots=True)
class Scrape:
    """The answer to one scrape."""

    content_type: str
    body: bytes


class Exporter(Collector):
    """Exports the snapshot that was published last; empty before the first.

    Args:
        clock: monotonic seconds, the clock that `received_s` of a snapshot was read from.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._snapshot: ExportSnapshot | None = None

    def publish(self, snapshot: ExportSnapshot) -> None:
        """Export `snapshot` from now on."""
        self._snapshot = snapshot

    def collect(self) -> Iterator[Metric]:
        """The metric families of the current snapshot, for functions of `prometheus_client`."""
        snapshot = self._snapshot  # read once: later ones are for the next scrape
        if snapshot is None:
            return
        if snapshot.received_s is not None:
            snapshot = replace(snapshot, observation_age_s=max(0.0, self._clock() - snapshot.received_s))
        for metric in EXPORTED:
            family = Metric(metric.name.removesuffix("_total").removesuffix("_info"), metric.help, metric.type)
            for name, labels, value in _samples(metric, snapshot):
                if not math.isnan(value):
                    family.add_sample(name, labels, value)
            yield family

    def scrape(self, accept: str = "") -> Scrape:
        """The current snapshot as OpenMetrics if `accept` requests it, else in Prometheus' text format."""
        if wants_openmetrics(accept):
            return Scrape(OPENMETRICS_TYPE, openmetrics.generate_latest(self))  # type: ignore[no-untyped-call] # the library is not typed there
        return Scrape(TEXT_TYPE, text_format.generate_latest(self))

    def push(self, url: str, grouping: Mapping[str, str], handler: Handler) -> None:
        """Push the current snapshot to a Pushgateway, replacing its metrics for this grouping.

        The `handler` sends the request, see `prometheus_client`, and has to end it within `PUSH_DEADLINE_S`.

        Raises:
            StoreFailedError: the push failed or timed out; nothing else depends on it, so the caller may continue.
        """
        gateway = gateway_name(url)
        try:
            push_to_gateway(url, JOB, self, dict(grouping), timeout=PUSH_DEADLINE_S, handler=handler)
        except Exception as error:  # a push must not fail a run that has ended
            raise StoreFailedError(f"the Pushgateway at {gateway} did not accept the metrics: {error}") from error


def wants_openmetrics(accept: str) -> bool:
    """Whether a header `Accept` asks for OpenMetrics."""
    return any(part.split(";")[0].strip().lower() == "application/openmetrics-text" for part in accept.split(","))


def gateway_name(url: str) -> str:
    """The address of a Pushgateway for messages and logs; addresses with credentials are refused.

    Raises:
        ValueError: it is no http or https address with a host, or contains a user, password, query or fragment, which
            would appear in the logs.
    """
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
        raise ValueError("must be an http:// or https:// address with a host, e.g. http://127.0.0.1:9091")
    if parts.username is not None or parts.query or parts.fragment:
        raise ValueError("must not contain a user, password, query or fragment")
    return f"{parts.scheme}://{parts.netloc}{parts.path}"
