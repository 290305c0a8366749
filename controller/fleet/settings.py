"""Defines the settings of a fleet: its groups, its signals, and the balancer that drains nodes.

Signals are selectors of time series in Prometheus, see `promql.py`. `fleet_problems` checks settings that depend on
each other. Every command that reads the configuration imports this module, so it does without numpy.
"""

import re
from collections.abc import Iterator
from enum import Enum

from pydantic import Field

from controller.fleet.balancers.settings import ActuatorSettings, balancer_problems
from controller.fleet.live_log.settings import AccessLogSettings
from controller.fleet.promql import parse_selector
from controller.system.settings_section import Section, number
from metrics.kpi import ERROR_RATIO, SLOW_RATIO

_LABEL = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")
# Labels that usually name a service, so that `fleet.group` with one of them separates services.
_SERVICE_LABELS = frozenset(
    {"service", "service_name", "exported_service", "app", "application", "backend", "proxy", "upstream", "job"}
)
_SIGNAL_NAME = re.compile(r"[A-Za-z0-9_-]+")


class SignalKind(Enum):
    """A kind of signal: the selectors that it needs, how much worse a node may be by default, and its KPI."""

    ERRORS = (("bad", "of"), 0.02, ERROR_RATIO)
    GAUGE = (("value",), 5.0, None)
    SLOW = (("histogram",), 0.1, SLOW_RATIO)
    MEAN = (("time", "per"), 0.0, None)
    STALL = (("busy", "progress"), 0.5, None)

    def __init__(self, keys: tuple[str, ...], worse_by: float, kpi: str | None) -> None:
        self.keys = keys
        self.worse_by = worse_by
        self.kpi = kpi


_KEYS = ", or ".join(" and ".join(f"`{key}`" for key in kind.keys) for kind in SignalKind)
_USUAL = ", ".join(f"{kind.worse_by:g} for {kind.name.lower()}" for kind in SignalKind)


class SignalSettings(Section):
    """One signal, by which nodes are compared with their peers; its settings determine its kind.

    Each selector names time series alone, such as `http_requests_total{job="shop"}`; rates, sums and windows are added
    to it.
    """

    bad: str | None = Field(default=None, description="Counter of the requests that went wrong; with `of`.")
    of: str | None = Field(default=None, description="Counter of all requests, from the same targets as `bad`.")
    value: str | None = Field(
        default=None, description="Gauge for which higher is worse, such as requests in flight, instead of counters."
    )
    time: str | None = Field(default=None, description="Counter of the time that some work has taken; with `per`.")
    per: str | None = Field(default=None, description="Counter of that work, such as tokens; the means are compared.")
    busy: str | None = Field(default=None, description="Gauge of the requests in progress; with `progress`.")
    progress: str | None = Field(default=None, description="Counter that must rise within a minute on a `busy` node.")
    times: float = number(
        3.0, "1", "With `value` or `time`: the multiple of its peers' median that a node may reach in any case.", ge=1
    )
    histogram: str | None = Field(
        default=None,
        description="Histogram of how long requests took, by its name without `_bucket`; in seconds, unless the name "
        "ends with `_milliseconds`, `_millis` or `_ms`.",
    )
    slower_by_s: float = number(
        0.05,
        "s",
        "With `histogram`: a request is slow from the next bucket above its service's median plus this.",
        ge=0,
    )
    worse_by: float | None = number(
        None,
        "1, or the gauge's",
        f"By how much a node's share of bad requests, or its gauge, may exceed its peers'. Not set: {_USUAL}.",
        gt=0,
    )

    @property
    def kind(self) -> SignalKind | None:
        """The kind of the signal; None if the selectors fit none."""
        return next((kind for kind in SignalKind if self._configured == {*kind.keys}), None)

    @property
    def _configured(self) -> set[str]:
        return {key for kind in SignalKind for key in kind.keys if getattr(self, key) is not None}

    def problems(self, name: str) -> Iterator[tuple[str, str]]:
        """Yield each problem of the signal `name`: a key with its dot, or "" for all of it, and a description."""
        if not _SIGNAL_NAME.fullmatch(name):
            yield "", "invalid name: expected letters, digits, _ and -"
        configured = self._configured
        if self.kind is None:
            incomplete = next((kind for kind in SignalKind if configured and configured < {*kind.keys}), None)
            if incomplete is None:
                given_keys = " and ".join(f"`{key}`" for key in sorted(configured)) or "no selector"
                yield "", f"has {given_keys}, expected {_KEYS}"
            else:
                missing = next(key for key in incomplete.keys if key not in configured)
                yield f".{missing}", f"is needed with `{min(configured)}`: a signal needs {_KEYS}"
            return
        if self.kind.kpi is not None and self.worse_by is not None and self.worse_by >= 1:
            yield ".worse_by", f"expected a share of requests below 1, got {self.worse_by}"
        for key in self.kind.keys:
            yield from _selector_problems(f".{key}", getattr(self, key), is_histogram=key == "histogram")


def _selector_problems(key: str, text: str, *, is_histogram: bool = False) -> Iterator[tuple[str, str]]:
    try:
        selector = parse_selector(text)
    except ValueError as error:
        yield key, str(error)
        return
    if is_histogram and not selector.has_name:
        yield key, 'must begin with the histogram\'s name, such as http_request_duration_seconds{job="shop"}'
    for part in ("_bucket", "_count", "_sum") if is_histogram else ():
        if selector.name.endswith(part):
            yield key, f"write {selector.name.removesuffix(part)} without {part}, which IACE adds itself"


class LoadSettings(Section):
    """How busy nodes are, so that no isolation overloads [the remaining ones](isolation.md#load)."""

    gauge: str | None = Field(
        default=None,
        description="Selector of a gauge of how busy each node is, as a share of its capacity. Not set: load is not "
        "checked.",
    )
    limit: float = number(
        0.8, "1", "How busy the remaining nodes may be on average when they take over the work.", gt=0
    )


class FleetSettings(Section):
    """Servers that do the same work, with `plant.kind = "fleet"`."""

    node: tuple[str, ...] = Field(
        default=(),
        strict=False,
        description="Labels that together identify a node among all services. Not set: found automatically, usually "
        "`instance`.",
    )
    service: tuple[str, ...] = Field(
        default=(),
        strict=False,
        description="Labels that identify the service of a node, if no balancer reports it. Not set: the labels "
        f"of `group` up to the first that usually names a service ({', '.join(sorted(_SERVICE_LABELS))}).",
    )
    group: tuple[str, ...] = Field(
        default=(),
        strict=False,
        description="Nodes of a service with equal values of these labels are peers. Not set: all its nodes are. A "
        "node without peers is compared with the nodes of its service that differ only in the last label.",
    )
    bad_min: float = number(
        5.0,
        "requests",
        "Fewest bad requests in a window that count against a node, so that retries of a single client do not.",
        ge=1,
    )
    warm_up_s: float | None = number(
        None,
        "s",
        "For how long slowness is normal after a server was started or readmitted, as caches are cold. "
        "Errors always count. Not set: measured from the latest starts, and 180 s without any.",
        ge=0,
    )
    quiet_check_s: float = number(
        3600.0,
        "s",
        "How much history IACE checks for comparable nodes before it isolates any; 0 skips the check.",
        ge=0,
        le=604_800,
    )
    signals: dict[str, SignalSettings] = Field(default_factory=dict, description="A table for each signal.")
    load: LoadSettings = Field(default=LoadSettings(), description="A separate table.")
    log: AccessLogSettings = Field(default=AccessLogSettings(), description="A separate table.")
    actuator: ActuatorSettings = Field(default=ActuatorSettings(), description="A separate table.")

    @property
    def has_counters(self) -> bool:
        """Whether the balancer itself counts requests, so that no Prometheus is needed."""
        balancer = self.actuator.balancer
        return balancer is not None and balancer.uses_counters

    @property
    def has_log(self) -> bool:
        """Whether an access log is followed: a configured one, or those that the balancer names."""
        balancer = self.actuator.balancer
        return bool(self.log.sources) or (balancer is not None and balancer.has_log)

    @property
    def counts_at_balancer(self) -> bool:
        """Whether the balancer's counters or its log show each server's requests, second by second."""
        return self.has_counters or self.has_log

    @property
    def kpis(self) -> set[str]:
        """The KPIs that the signals measure."""
        own = {ERROR_RATIO} if self.counts_at_balancer else set()
        return own | {signal.kind.kpi for signal in self.signals.values() if signal.kind and signal.kind.kpi}

    @property
    def service_labels(self) -> tuple[str, ...]:
        """The labels that identify the service of a node, set or derived; empty for a single service."""
        names = [number for number, label in enumerate(self.group, 1) if label in _SERVICE_LABELS]
        return self.service or self.group[: min(names, default=0)]


def fleet_problems(fleet: FleetSettings, *, needs_signal: bool) -> Iterator[tuple[str, str]]:
    """Yield every problem as the path of a setting and a description; metrics in Prometheus need a signal."""
    if needs_signal and not fleet.signals:
        text = "needs a signal: add [fleet.signals.errors] with `bad` and `of`; `iace init` proposes some"
        counters = ". Or remove plant.url, and only the balancer's own counters are used"
        log = ". Or remove plant.url, and only the access log is used"
        yield "fleet.signals", text + (counters if fleet.has_counters else log if fleet.has_log else "")
    for key, labels in (("node", fleet.node), ("service", fleet.service), ("group", fleet.group)):
        wrong = [label for label in labels if not _LABEL.fullmatch(label)]
        if wrong:
            yield (
                f"fleet.{key}",
                f"{wrong[0]!r} is not a label name: expected letters, digits and _, not beginning with a digit",
            )
        elif len(set(labels)) < len(labels):
            yield f"fleet.{key}", "contains a label twice"
    for name, signal in fleet.signals.items():
        for key, problem in signal.problems(name):
            yield f"fleet.signals.{name}{key}", problem
    if fleet.load.gauge is not None:
        yield from _selector_problems("fleet.load.gauge", fleet.load.gauge)
    for key, problem in fleet.log.problems():
        yield f"fleet.log.{key}", problem
    if fleet.log.sources and fleet.actuator.balancer is None:
        flags = "name it in [fleet.actuator], or with a flag such as --haproxy"
        yield "fleet.log.sources", f"needs the balancer that writes it: {flags}. `iace backtest --from FILE` needs none"
    yield from balancer_problems(fleet.actuator)
