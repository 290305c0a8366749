"""Defines the settings of a fleet: its groups, its signals, and the balancer that drains nodes.

Signals are selectors of time series in Prometheus, see `promql.py`. `fleet_problems` checks settings that depend on
each other. Every command that reads the configuration imports this module, so it does without numpy.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from pydantic import Field, create_model

from controller.balancers.actuator_table import ActuatorField, ActuatorTable
from controller.readers.prometheus.signal_settings import SignalSettings, selector_problems
from controller.runtime.settings_section import Section, number
from controller.sources.kinds.kind import MetricsKind, Source, SourceKind
from controller.sources.kinds.registry import METRICS_KINDS, SOURCE_KINDS
from controller.sources.live_log.settings import AccessLogSettings
from metrics.kpi import ERROR_RATIO

if TYPE_CHECKING:
    from metrics.observation import ServiceNaming

_LABEL = re.compile(r"[a-zA-Z_][a-zA-Z0-9_.]*")
# Labels that usually name a service, so that `fleet.group` with one of them separates services.
_SERVICE_LABELS = frozenset(
    {"service", "service_name", "exported_service", "app", "application", "backend", "proxy", "upstream", "job"}
)


class LoadSettings(Section):
    """How busy nodes are, so that no isolation overloads [the remaining ones](isolation.md#load)."""

    gauge: str | None = Field(
        default=None,
        description="Selector of a gauge of how busy each node is, as a share of its capacity. Not set: IACE "
        "estimates that from the requests and their response times.",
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
        "Unless it is 0, a server that is getting quicker has up to 15 minutes. "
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
    actuator: ActuatorField = Field(default=ActuatorTable(), description="A separate table.")

    @property
    def slower_by_ms(self) -> float:
        """By how much a server may always be slower than its peers, if the signal `slow` has no selector."""
        slow = self.signals.get("slow")
        return 0.0 if slow is None or slow.kind is not None else 1000.0 * (slow.slower_by_s or 0.0)

    @property
    def sources(self) -> list[SourceKind]:
        """The sources in use that count each second; a valid configuration has one at most."""
        balancer = self.actuator.balancer
        return _preferred([source for source in self._tables_of(SOURCE_KINDS) if source.is_used(balancer)])

    @property
    def metrics_sources(self) -> list[MetricsKind]:
        """The kinds of server that `plant.url` may name; a valid configuration has exactly one."""
        return _preferred([source for source in self._tables_of(METRICS_KINDS) if source.is_used()])

    def _tables_of[Kind: Source](self, kinds: Mapping[str, type[Kind]]) -> list[Kind]:
        """The settings of each of these kinds of source."""
        return [getattr(self, name) if kind.model_fields else kind.model_construct() for name, kind in kinds.items()]

    @property
    def has_counters(self) -> bool:
        """Whether the balancer or another source counts requests, so that no Prometheus is needed."""
        return bool(self.sources)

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
        balancer_kpis = {ERROR_RATIO} if self.counts_at_balancer else set()
        return balancer_kpis | {signal.kind.kpi for signal in self.signals.values() if signal.kind and signal.kind.kpi}

    @property
    def naming(self) -> ServiceNaming:
        """Has the name of the balancer's service, if it governs a single one."""
        from metrics.observation import ServiceNaming  # noqa: PLC0415 - it needs numpy

        balancer = self.actuator.balancer
        return ServiceNaming("" if balancer is None else balancer.service_name())

    @property
    def service_labels(self) -> tuple[str, ...]:
        """The labels that identify the service of a node, set or derived; empty for a single service."""
        names = [number for number, label in enumerate(self.group, 1) if label in _SERVICE_LABELS]
        return self.service or self.group[: min(names, default=0)]


# The settings of each kind of source are a further table.
_SOURCE_TABLES = {
    name: (kind, Field(default_factory=kind, description="A separate table."))
    for name, kind in {**SOURCE_KINDS, **METRICS_KINDS}.items()
    if kind.model_fields and name not in FleetSettings.model_fields
}
if _SOURCE_TABLES and not TYPE_CHECKING:
    FleetSettings = create_model(
        "FleetSettings", __base__=FleetSettings, __module__=__name__, __doc__=FleetSettings.__doc__, **_SOURCE_TABLES
    )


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
                f"{wrong[0]!r} is not a label name: expected letters, digits, dots and _, not beginning with a digit",
            )
        elif len(set(labels)) < len(labels):
            yield f"fleet.{key}", "contains a label twice"
    for name, signal in fleet.signals.items():
        for key, problem in signal.problems(name):
            yield f"fleet.signals.{name}{key}", problem
    if fleet.load.gauge is not None:
        yield from selector_problems("fleet.load.gauge", fleet.load.gauge)
    for key, problem in fleet.log.problems():
        yield f"fleet.log.{key}", problem
    if fleet.log.sources and fleet.actuator.balancer is None:
        flags = "name it in [fleet.actuator], or with a flag such as --haproxy"
        yield "fleet.log.sources", f"needs the balancer that writes it: {flags}. `iace backtest --from FILE` needs none"
    yield from _source_problems(fleet, fleet.sources)
    yield from _source_problems(fleet, fleet.metrics_sources)
    yield from balancer_problems(fleet.actuator)


def balancer_problems(actuator: ActuatorTable) -> Iterator[tuple[str, str]]:
    """Yield the path of each setting that the chosen balancer lacks, with the remedy."""
    for name, problem in () if actuator.balancer is None else actuator.balancer.problems():
        yield f"fleet.actuator.{name}", problem


def _preferred[Kind: Source](used: list[Kind]) -> list[Kind]:
    """The sources without the fallback, if there is another one."""
    return [source for source in used if not source.is_fallback] or used


def _source_problems(fleet: FleetSettings, sources: Sequence[Source]) -> Iterator[tuple[str, str]]:
    """Yield the problems of the sources of one sort."""
    for source in sources:
        path = f"fleet.{source.kind}"
        yield from ((f"{path}.{key}", problem) for key, problem in source.problems())
        if isinstance(source, SourceKind) and fleet.actuator.balancer is None:
            yield path, "needs a balancer, which names the servers: set it in [fleet.actuator]"
        if source.kind != sources[0].kind:
            yield path, f"counts the same requests as [fleet.{sources[0].kind}]: remove one of them"
