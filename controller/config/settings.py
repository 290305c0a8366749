"""Defines every setting: its meaning, its default, and the values that it accepts.

Each section is one frozen model. The text below each setting is its description in `docs/configuration.md`, which is
generated from here. A model validates its own fields. Rules over several settings are in `rules.py`, and `loader.py`
reads the values. `marks.py` says which settings are common, and which apply to only one kind of system.
"""

from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self

from pydantic import BaseModel, Field, JsonValue, PrivateAttr, SecretStr, create_model, model_validator

from controller.config.declaration_settings import KpiSettings, ParameterSettings
from controller.config.ledger_settings import LedgerSettings
from controller.config.repair_settings import RepairSettings
from controller.config.sizes import for_size
from controller.readers.prometheus.signal_settings import SignalKind, SignalSettings
from controller.runtime.endpoint import Endpoint
from controller.runtime.settings_section import Section, number as _number
from controller.runtime.suggestions import suggestion
from controller.sources.settings import FleetSettings
from metrics.kpi import (
    CATALOGUE,
    ERROR_RATIO,
    FLEET_CATALOGUE,
    PERSISTENCE_TICKS,
    REPORTED_ERRORS,
    SLOW_RATIO,
    SLOW_TIME,
    Kpi,
    Limit,
    Side,
    declared,
    with_limits,
)
from metrics.well_defaults import EVIDENCE_TICKS, GRAVITY_CRITICAL, GRAVITY_UNIT, WARM_UP_S
from state.defaults import FLAP_OFFENCES, ClusterHealingDefaults, HealingDefaults, IsolationDefaults, ModeName

_ISOLATION = IsolationDefaults()
_HEALING = HealingDefaults()
_CLUSTER = ClusterHealingDefaults()


class IsolationSettings(Section):
    """Which nodes may be isolated, when, and for how long. Every budget is counted after the action in question.

    For servers, budgets apply to each service, and a cluster is a group of `fleet.group`, or else the whole service.
    """

    confirm_ticks: int = _number(_ISOLATION.confirm_ticks, "ticks", ge=1)
    """Consecutive ticks with a score above `gravity.critical` that confirm a bad node, so that a spike isolates none.
    """
    cluster_fraction_max: float = _number(_ISOLATION.cluster_fraction_max, "1", gt=0, lt=1)
    """Share of a cluster that may be out of service: the others then carry at most half as much work again, and remain
    a clear majority. Not set: 0.5 for two servers with a `quorum` of 1."""
    fraction_max: float = _number(_ISOLATION.fraction_max, "1", gt=0, lt=1)
    """Share of all nodes that may be out of service, so that the others can carry their work. Not set: 0.34 for up to
    four servers, which allows one of three; 0.5 for two with a `quorum` of 1."""
    absolute_max: int | None = _number(_ISOLATION.absolute_max, "nodes", ge=0)
    """Number of nodes that may be out of service. Not set: only the shares apply."""
    quorum: int = _number(_ISOLATION.quorum, "nodes", ge=1)
    """Active nodes that every cluster keeps, to do the work and to be compared with each other. Not set: 2 for a
    service of up to four servers. Set 1 to let IACE drain one of two servers in any case. Set 2 to forbid that even
    where a lower weight would not keep users away from it."""
    evidence_nodes_min: int = _number(_ISOLATION.evidence_nodes_min, "nodes", ge=1)
    """Nodes with trusted measurements that IACE needs to tell a bad one from its peers. Not set: 4 for a service of
    five servers, 3 for three or four, and 2 for two."""
    rate_per_minute: float = _number(_ISOLATION.rate_per_minute, "1/min", gt=0)
    """Average number of isolations a minute; at least `rate_share` of the nodes."""
    burst: float = _number(_ISOLATION.burst, "nodes", ge=1)
    """Isolations that may happen in quick succession; at least `rate_share` of the nodes."""
    rate_share: float = _number(_ISOLATION.rate_share, "1", ge=0, lt=1)
    """Share of the nodes that rate and burst allow at least, because many bad nodes would harm good ones if they had to
    wait."""
    minute_share_max: float = _number(_ISOLATION.minute_share_max, "1", gt=0, le=1)
    """Share of the nodes of all services together that may be isolated within a minute, and always 10 of them: a limit
    on errors of IACE itself. It does not apply to a single service."""
    verify_s: float = _number(_ISOLATION.verify_s, "s", gt=0)
    """How long an action may stay unverified by the plant before it counts as failed."""
    backoff_base_s: float = _number(_ISOLATION.backoff_base_s, "s", gt=0)
    """Back-off: the shortest isolation, which grows with the number of recent ones. With scrapes over 5 s apart, a
    drain takes twelve scrape intervals instead, if that is longer and this is at least 60 s."""
    backoff_max_s: float = _number(_ISOLATION.backoff_max_s, "s", gt=0)
    """Upper limit of that back-off."""
    backoff_jitter: float = _number(_ISOLATION.backoff_jitter, "1", ge=0, le=1)
    """Share by which a back-off is randomly lengthened, by node and offence, so that nodes isolated together do not
    return together."""
    forgive_s: float = _number(_ISOLATION.forgive_s, "s", gt=0)
    """Healthy time that removes one offence."""
    flap_offences: int = _number(FLAP_OFFENCES, "isolations", ge=2)
    """Number of isolations after which a node stays isolated until an operator restores it. Not set: the default
    applies to QECS nodes only, and IACE keeps trying a server until it is healthy."""
    ttl_s: float = _number(_ISOLATION.ttl_s, "s", gt=0, le=100_000_000)
    """Time limit of an isolation, renewed on evidence, so that a crashed controller leaves no node isolated
    permanently. A value below four minutes may be raised to that."""
    readmit_gravity: float = _number(_ISOLATION.readmit_gravity, "g0", gt=0)
    """Score below which an isolated node counts as clean: half of the default `gravity.critical`, so that a node near
    that limit does not leave and return repeatedly. In a QECS cluster, the 99th percentile of healthy nodes' |g|."""
    probation_ticks: int = _number(_ISOLATION.probation_ticks, "ticks", ge=1)
    """Healthy ticks before a probation ends, as some faults do not show at first; a QECS node also needs them before it
    is readmitted. If ticks are longer than 15 s, the time that these would take at 15 s, but at least 3 of them."""
    reduced_share: float = _number(_ISOLATION.reduced_share, "1", gt=0, le=1)
    """Share of its usual requests that a slow server keeps, by a lower weight, if a limit forbids its drain; one that
    fails keeps fewer. Above 0.5 IACE lowers no weight."""
    checks_capacity: bool = _ISOLATION.checks_capacity
    """Whether IACE judges from open requests how much the other servers can take. It then waits out queues, lowers
    weights in steps, and undoes an isolation that overloads them. Turn it off only where servers never queue."""
    takes_precautions: bool = _ISOLATION.takes_precautions
    """Whether a server gets a lower weight for some seconds at the first clear sign of an unconfirmed fault."""
    moves_sessions: bool = _ISOLATION.moves_sessions
    """Whether IACE may take further steps for users who stay with a bad server, as by a cookie, which ends their
    sessions. If not, it tells you instead."""
    session_price_s: float = _number(_ISOLATION.session_price_s, "s", ge=0)
    """The wait that is as bad for a user as a lost session; a failed request counts as 10 s. Sessions move if their
    next ten requests would save more. Set 0 if your servers share their sessions."""
    keys_may_move: bool = _ISOLATION.keys_may_move
    """Whether any server can answer any request although a key chooses the server, as with caches. Otherwise IACE takes
    no server away from [work that only it can do](keys.md)."""
    routes_by_key: bool = _ISOLATION.routes_by_key
    """Whether a key in the request chooses the server although IACE cannot see that, as behind a balancer that a
    program drains."""
    zone_mode: ModeName = _ISOLATION.zone_mode
    """What IACE does about a group of `fleet.group` that is bad as a whole: nothing, or it moves the requests to the
    other groups of the service, after `iace approve` or automatically."""
    backup_mode: ModeName = _ISOLATION.backup_mode
    """What IACE does about the only active server of an HAProxy backend if it is bad and has a healthy `backup`:
    nothing, or it drains the server, after `iace approve` or automatically."""
    cordon_mode: ModeName = _ISOLATION.cordon_mode
    """Whether IACE cordons a bad Kubernetes node if it has the permission: never, after `iace approve`, or at once."""
    cordons_max: int = _number(_ISOLATION.cordons_max, "nodes", ge=0)
    """Kubernetes nodes that IACE may keep cordoned at a time."""
    bad_host_s: float = _number(_ISOLATION.bad_host_s, "s", gt=0, le=604_800)
    """For how long a bad Kubernetes node gets no replacements, or stays cordoned."""
    storm_fraction: float = _number(_ISOLATION.storm_fraction, "1", gt=0, lt=1)
    """If this share of the assessed nodes looks bad in the same tick, IACE suspects a shared cause or wrong
    measurements instead, and isolates none of them."""
    storm_cooldown_s: float = _number(_ISOLATION.storm_cooldown_s, "s", ge=0)
    """Time with plausible evidence before SAFE_MODE ends automatically."""
    doubt_ticks: int = _number(_ISOLATION.doubt_ticks, "ticks", ge=1)
    """Ticks in which sensors contradict the service's results before SAFE_MODE; until then isolations only wait."""
    safe_mode_auto_clear: bool = _ISOLATION.safe_mode_auto_clear
    """Whether SAFE_MODE ends automatically after its cause has ended."""


# Evidence is counted once for the nodes of all services, so these apply to all of them.
_COMMON = frozenset(
    {"minute_share_max", "confirm_ticks", "verify_s", "readmit_gravity", "storm_fraction", "storm_cooldown_s"}
    | {"doubt_ticks", "safe_mode_auto_clear", "checks_capacity"}
)

_OF_SERVICES = frozenset({"bad_min", "warm_up_s"})  # settings of a fleet that a service may override


def _optional(model: type[BaseModel], name: str, left_out: frozenset[str]) -> type[Section]:
    """The settings of a section, each of them not set unless it differs from the common one."""
    fields: dict[str, Any] = {
        key: (field.annotation | None, field.merge_field_infos(field, default=None))  # type: ignore[operator]
        for key, field in model.model_fields.items()
        if key not in left_out
    }
    return create_model(name, __base__=Section, __doc__=f"As in the common table, for {name}.", **fields)


# Queries count the nodes of all services, and gauges are scaled alike.
_COMMON_OF_SIGNALS = frozenset(key for kind in SignalKind for key in kind.keys) | {"times"}

if TYPE_CHECKING:
    ServiceIsolation = Section
    ServiceRepair = Section
    ServiceSignal = Section
    _Limits = Section
else:
    ServiceIsolation = _optional(IsolationSettings, "ServiceIsolation", _COMMON)
    ServiceIsolation.__doc__ = "Budgets and times of these services, as in [isolation]."
    ServiceRepair = _optional(RepairSettings, "ServiceRepair", frozenset())
    ServiceRepair.__doc__ = "Repairs of these services, as in [repair]; `command = []` turns them off."
    ServiceSignal = _optional(SignalSettings, "ServiceSignal", _COMMON_OF_SIGNALS)
    ServiceSignal.__doc__ = "Limits of a signal for these services, as in [fleet.signals.NAME]."
    _Limits = _optional(FleetSettings, "ServiceFleet", frozenset(FleetSettings.model_fields) - _OF_SERVICES)


class ServiceFleet(_Limits):
    """How the nodes of these services are compared, as in [fleet]."""

    signals: dict[str, ServiceSignal] = Field(default_factory=dict)
    """A table for each signal that differs."""

    def applied_to(self, fleet: FleetSettings) -> FleetSettings:
        """The settings of a fleet with these instead of the common ones."""
        # A balancer's own counters have a signal of this name, which needs no selectors.
        built_in = {"slow": SignalSettings()} if fleet.counts_at_balancer and "slow" in self.signals else {}
        signals = {
            name: merged(SignalSettings, signal, [self.signals[name]] if name in self.signals else [])
            for name, signal in (built_in | fleet.signals).items()
        }
        overrides = self.model_dump(exclude_none=True, exclude={"signals"})
        return fleet.model_copy(update={**overrides, "signals": signals})


class ServiceSettings(Section):
    """Settings of some services that differ from the common ones.

    The name is that of a service, or a pattern such as `"payments-*"`. If several match, an exact name has priority
    over a pattern, and a long pattern over a short one.
    """

    mode: ModeName | None = None
    """What IACE does about a bad server: `observe` reports it, `approve` waits for `iace approve`, `act` isolates it.
    Not set: `plant.mode`. `[services."*"]` sets it for every service, new ones included."""
    isolation: ServiceIsolation = ServiceIsolation()
    """A separate table."""
    repair: ServiceRepair = ServiceRepair()
    """A separate table."""
    fleet: ServiceFleet = ServiceFleet()
    """A separate table."""


def merged[Model: BaseModel](model: type[Model], common: Model, overrides: Iterable[BaseModel]) -> Model:
    """The common settings with those that are set in `overrides`, the strongest last."""
    changes = {key: value for override in overrides for key, value in override.model_dump(exclude_none=True).items()}
    return model.model_construct(common.model_fields_set | changes.keys(), **common.model_dump() | changes)


def matching(services: Mapping[str, ServiceSettings], service: str) -> list[ServiceSettings]:
    """The tables that apply to a service, the strongest last."""
    names = [name for name in services if _matches(name, service)]
    return [services[name] for name in sorted(names, key=lambda name: (name == service, len(name)))]


def unused(services: Iterable[str], backends: Iterable[str], existing: Collection[str]) -> list[str]:
    """A sentence for each table, and each name in `backends`, that applies to no existing service."""

    def is_unused(name: str) -> bool:
        return not any(_matches(name, service) for service in existing)

    tables = [
        f"[services.{name}] has no effect: there is no such service{suggestion(name, existing)}"
        for name in services
        if is_unused(name)
    ]
    names = [name for name in backends if name != "all" and not name.startswith("!") and is_unused(name)]
    return [*tables, *(f"fleet.actuator.backends: there is no backend {name} with servers" for name in names)]


def _matches(name: str, service: str) -> bool:
    return name == service or fnmatchcase(service, name)


# Ticks without a new scrape, and the pictures of reports, would take most of a quiet daemon's processor time.
_PROGRAM_SCHEDULE = {"interval_s": 5.0, "report_s": 900.0}
FLEET_CONNECT_S = 30.0  # `plant.connect_s` of a fleet, unless that is set


class PlantSettings(Section):
    """The governed system and how to reach it."""

    kind: Literal["embedded", "http", "program", "replay", "fleet"] = "embedded"
    """Kind of plant: `embedded` runs in this process and in virtual time, `http` is a QECS server or an adapter for a
    program, `program` is any programs whose KPIs are in Prometheus, `replay` observes a recording, `fleet` is any
    servers behind a load balancer."""
    mode: ModeName = "act"
    """What IACE does about a bad node or a broken limit: `observe` reports it, `approve` waits for your approval, and
    `act` isolates and heals. A service or a parameter may have its own mode."""
    url: str | None = None
    """Base address of the `http` server, or of the Prometheus of a `program` or a `fleet`; HAProxy does without."""
    recording: str | None = Field(default=None, min_length=1)
    """What `replay` observes: a [recorded file](reference/formats.md), a telemetry store, `influxdb` or
    `influxdb:PLANT`."""
    recording_as: tuple[str, ...] = Field(default=(), strict=False)
    """How to read an ambiguous file, with the values of `--as`: `node=pod`, `dates=day-first`."""
    nodes: int = _number(50, "nodes", ge=5, le=1_000_000)
    """Nodes of the embedded cluster. With fewer than 5, no node can be compared with its peers."""
    clusters: int | None = _number(None, "clusters", ge=1)
    """Clusters of the embedded cluster, at least 3 nodes each. Not set: max(1, min(⌊N/5⌋, round √N))."""
    seed: int = Field(default=0, ge=0, le=2**63 - 1)
    """Seed of the embedded cluster: equal seeds give equal runs, bit for bit."""
    allow_probes: bool | None = None
    """Whether Phases II and III may commit probe transactions. Not set: yes on `embedded`, no elsewhere, because they
    move real tokens."""
    allow_fault_injection: bool | None = None
    """Whether phase III may inject a fault to test that bad nodes are detected. Not set: yes on `embedded`, no
    elsewhere, because it disturbs a real cluster for a while."""
    deadline_s: float = _number(2.0, "s", gt=0, le=3600)
    """Total time for one request to the plant, including a slow answer. An observation may take three of the plant's
    own intervals, up to 20 s, where that is longer."""
    connect_s: float = _number(5.0, "s", gt=0, le=3600)
    """Total time for connecting to the plant, which takes several requests. Not set: 30 s for a fleet, which may have
    thousands of servers."""
    unavailable_s: float = _number(10.0, "s", gt=0)
    """How long a plant may go without a new tick before `iace run` ends with exit code 69 and `iace govern` reconnects;
    at least three of its own intervals, and three times as long as an observation may take."""
    load: str | None = Field(default=None, min_length=1)
    """The system's load, such as its requests a second: a PromQL query for a `program`, or else the name of a number
    that is published with the KPIs. The search then does not take the effect of the load for that of its steps."""
    probe_sender: str | None = Field(default=None, min_length=1)
    """Account that pays for ledger probes. Not set: an account with enough tokens is chosen."""
    probe_fields: dict[str, JsonValue] = Field(default_factory=dict)
    """Further fields of each probe transaction, for a ledger that requires them. They may be nested:
    `{cost_centre = "ops", memo = {kind = "test"}}`."""
    accept_unchecked: tuple[str, ...] = Field(default=(), strict=False)
    """[Checks of a QECS cluster](qecs/governing.md#checks-without-a-result) that may stay without a result, such as
    `["ledger.probe.*"]`. They are then skipped, and a run can end with 0. A failure or an error still counts."""
    token_file: Path | None = Field(default=None, strict=False)
    """File that holds the bearer token for the server. The configuration never holds the token itself."""
    user: str | None = Field(default=None, pattern=r"^[^:\x00-\x1f]+$")
    """User name for basic authentication."""
    password_file: Path | None = Field(default=None, strict=False)
    """File that holds the password of `user`."""
    headers: dict[str, str] = Field(default_factory=dict)
    """Further headers of each request, such as the tenant of a Mimir: `{"X-Scope-OrgID" = "shop"}`."""

    @model_validator(mode="after")
    def _resolve_defaults(self) -> Self:
        for name in ("allow_probes", "allow_fault_injection"):
            if getattr(self, name) is None:
                self.__dict__[name] = self.kind == "embedded"
        if self.kind == "fleet" and "connect_s" not in self.model_fields_set:
            self.__dict__["connect_s"] = FLEET_CONNECT_S
        return self


class ScheduleSettings(Section):
    """When the plant is observed, and for how long."""

    interval_s: float = _number(1.0, "s", ge=0.001, le=3600)
    """Time between two observations of a real-time plant; the model's limits assume 1 s. The embedded plant runs in
    virtual time. With a balancer's counters, which are read every second, more than 1 counts as 1. A `program` is read
    once in each scrape interval, and has 5 s here unless it is set."""
    ticks: int = _number(300, "ticks", ge=1)
    """Length of the governing window of `iace run`: long enough for a fault, its isolation and a trial."""
    warmup_ticks: int = _number(150, "ticks", ge=1)
    """How long Phase I waits for every KPI's window to fill: the slowest takes 60, plus transients."""
    settle_max: int = _number(120, "ticks", ge=0)
    """Time at the end of the window for actions in flight to finish; no new one starts in it."""
    deadline_s: float = _number(3600.0, "s", gt=0)
    """Wall time after which `iace run` stops as inconclusive (exit code 61). Not set: at least twice the time for
    `ticks`."""
    report_s: float = _number(300.0, "s", ge=0.01, le=1_000_000)
    """How often `iace govern` writes its report and proposals. Not set: 900 s with `plant.kind = "program"`."""
    flush_s: float = _number(5.0, "s", ge=0.01, le=1_000_000)
    """How often `iace govern` writes buffered telemetry to its store, even if a batch is not full."""
    housekeeping_s: float = _number(60.0, "s", ge=0.01, le=1_000_000)
    """How often `iace govern` journals the number of refused requests and takes due snapshots."""
    persistence_ticks: int = _number(PERSISTENCE_TICKS, "ticks", ge=1)
    """Last ticks by which the final KPIs are assessed: healthy clusters of 5 nodes breach limits for single ticks."""


class GravitySettings(Section):
    """The score of every node, which says how much worse it is than its peers. In a QECS cluster, it is |g|."""

    critical: float = _number(GRAVITY_CRITICAL, "g0", gt=0)
    """Score above which a node is bad. In QECS clusters, where that is a gravity well, none of 7 million healthy
    node-ticks exceeded 1.35."""
    unit: float = _number(GRAVITY_UNIT, "1", gt=0)
    """Base of g0, the unit in which |g| is measured; it grows with the spread that all nodes share."""
    evidence_ticks: int = _number(EVIDENCE_TICKS, "ticks", ge=1)
    """Trusted ticks of a node before it is assessed: the span of the field's moving averages."""
    warm_up_s: float = _number(WARM_UP_S, "s", ge=0, le=3600)
    """For how long a node may do less work than its peers after it has returned or joined. Failed and invalid
    transactions count at once."""


class HealingSettings(Section):
    """How IACE tries other values of parameters. Each trial is applied, measured, and then kept or rolled back."""

    enabled: bool = _HEALING.enabled
    """Whether trials are made."""
    auto_apply: bool | None = None
    """Whether Phase IV also applies its own proposals. Healing while governing does not depend on this. Not set: yes
    on `embedded`, no elsewhere."""
    preventive: bool | None = None
    """Whether trials are also made while all KPIs are within their limits, to keep margins, save cost or bring
    the supply back to its start. A supply that runs away is corrected in any case. Not set: yes on `embedded`,
    no elsewhere."""
    step: float = _number(_HEALING.step, "1", gt=1, le=4)
    """Largest factor by which the search moves a coupling beyond the values that it has had. The steps of your own
    parameters grow with it, and may be twice as large once one has helped, or far outside a limit."""
    trigger_ticks: int = _number(_HEALING.trigger_ticks, "ticks", ge=1)
    """A trial starts if a KPI is outside its limit in more than half of these ticks and the environment explains it.
    If the cluster is about to collapse, one tick is enough."""
    baseline_ticks: int = _number(_HEALING.baseline_ticks, "ticks", ge=1)
    """Window before a trial that serves as its baseline, and is compared with it if IACE has no better estimate."""
    settle_ticks: int = _number(_HEALING.settle_ticks, "ticks", ge=1)
    """Ticks between applying and measuring, in which the transient passes. The search allows for a delay of up to
    180 s, and for proportionally more if you raise this."""
    measure_ticks: int = _number(_HEALING.measure_ticks, "ticks", ge=2)
    """Ticks over which the last step of a trial is measured, and again if the result is unclear. The search
    decides that itself."""
    level: float = _number(_HEALING.level, "1", gt=0, le=0.4)
    """Significance level: probability that noise is mistaken for the effect of a trial."""
    holdoff_s: float = _number(_HEALING.holdoff_s, "s", ge=0)
    """No trial starts for this long after 1 % of the nodes left or returned, because KPIs change with them."""
    holdoff_model_s: float = _number(_CLUSTER.holdoff_model_s, "s", ge=0)
    """Replaces `holdoff_s` if a change of the environment, and not those nodes, explains the KPIs."""
    suspect_s: float = _number(_CLUSTER.suspect_s, "s", ge=0)
    """How long single conspicuous but unconfirmed nodes delay trials."""
    trials_max: int = _number(_HEALING.trials_max, "trials", ge=1)
    """Consecutive trials without recovery after which an alert fires, and healing without a model pauses."""
    backoff_base_s: float = _number(_HEALING.backoff_base_s, "s", gt=0)
    """Length of that pause; doubled each consecutive time."""
    backoff_max_s: float = _number(_HEALING.backoff_max_s, "s", gt=0)
    """Upper limit of that pause."""
    burst: float = _number(_HEALING.burst, "trials", ge=1)
    """Trials that may be made without a pause."""
    per_hour: float = _number(_HEALING.per_hour, "1/h", gt=0)
    """Average number of trials an hour."""
    min_effect: float = _number(_HEALING.min_effect, "1", ge=0)
    """Smallest change of the constraint violation that counts as an effect."""
    verify_s: float = _number(_HEALING.verify_s, "s", gt=0)
    """How long a change may stay unverified by the plant before it counts as failed. A system that may show
    its writes late gets at least 120 s. A step after which the KPIs are missing is taken back within this time, or
    within 10 s if that is longer."""
    supply_tolerance: float = _number(_CLUSTER.supply_tolerance, "1", ge=0)
    """Share by which the supply may differ from its start before α is adjusted."""
    alpha_step: float = _number(_HEALING.slow_step, "1", gt=0, le=2)
    """Largest change of α at a time."""
    alpha_every_s: float = _number(_HEALING.slow_every_s, "s", ge=0)
    """Minimum time between two changes of α; your own value may return at any time. A calculated step against a
    runaway supply, or against a lack of money, does not wait."""
    search_alpha: bool = _HEALING.searches_slow
    """Whether healing without a model may try other values of α for any broken limit, and not only for ΔH."""
    early_gain: float = _number(_CLUSTER.early_gain, "1", gt=0)
    """Expected decrease of the violation, including missed margins, that a step needs while all KPIs are
    within their limits; divided by the trust in the model."""
    improve_every_s: float = _number(_CLUSTER.improve_every_s, "s", ge=0)
    """Minimum time between the start of a trial and a trial that only saves cost; divided by the trust in the model."""
    improve_gain: float = _number(_CLUSTER.improve_gain, "1", gt=0)
    """Expected saving, as a share of the action cost, that a trial needs if it only saves cost, besides `min_effect`.
    """


class JournalSettings(Section):
    """The journal of `iace govern`; that of a run is never truncated.

    With a `url`, several controllers share it: one leads, the others [stand by](operation.md#high-availability).
    """

    url: str = ""
    """PostgreSQL that holds the journal, as libpq writes it: `host=db dbname=iace user=iace`; the password is in its
    `passfile`. Empty: a file in the data directory."""
    name: str = Field(default="", max_length=200)
    """Name of the plant in that database, the same for all of its controllers. Empty: `plant.url`; a fleet needs one.
    """
    lease_s: float = _number(15.0, "s", ge=1, le=3600)
    """A leader that has not renewed its lease for this long is replaced."""
    deadline_s: float = _number(2.0, "s", gt=0, le=60)
    """Longest time that a tick waits for the database; without its answer, nothing is decided."""

    snapshots_kept: int = _number(10, "snapshots", ge=1)
    """Snapshots to keep, with all events since the oldest of them; one is taken every 10,000 events."""


class StoreSettings(Section):
    """The telemetry store."""

    retention_s: float = _number(604_800.0, "s", gt=0)
    """Plant time for which every sample is kept; a week."""
    rollup_minute_retention_s: float = _number(7_776_000.0, "s", gt=0)
    """Plant time for which a row for each minute is kept; 90 days."""
    rollup_hour_retention_s: float = _number(63_072_000.0, "s", gt=0)
    """Plant time for which a row for each hour is kept; two years."""
    keep_runs_mib: int = _number(1024, "MiB", ge=1, le=1_048_576)
    """Space for the files of earlier runs; if they exceed it, `iace run` removes the oldest. Never more than half of
    the free space."""
    keep_runs_days: float = _number(30.0, "days", gt=0)
    """Time after which `iace run` removes the files of earlier runs; the latest run stays."""
    flush_ticks: int = _number(20, "ticks", ge=1)
    """Ticks that are written to the store in one batch. Not set: 200 in virtual time."""
    free_min_mib: int = _number(128, "MiB", ge=0, le=1_048_576)
    """Free disk space reserved for the journal: with less, no telemetry is stored, and `/readyz` reports it.
    Shortly before, `iace govern` [gives up its oldest history](operation.md#disk-space)."""
    size_max_mib: int | None = _number(None, "MiB", ge=1, le=1_048_576)
    """Space for the telemetry and the counts of `iace govern`; above it, the oldest are given up. Not set: as much as
    the disk has."""


class InfluxdbSettings(Section):
    """The copy of the telemetry in InfluxDB or VictoriaMetrics; see [InfluxDB](monitoring.md#influxdb)."""

    url: str | None = None
    """Base address of the InfluxDB or VictoriaMetrics that gets the telemetry. Not set: nothing is sent."""
    bucket: str = Field(default="iace", min_length=1)
    """Bucket, which must exist; on 1.x the database, or `database/retention policy`."""
    org: str = ""
    """Organisation; required by 2.x, ignored by other versions."""
    database: str = ""
    """The bucket's name in InfluxQL, if it differs."""
    token_file: Path | None = Field(default=None, strict=False)
    """File that holds the token; `user:password` on 1.x. The configuration never holds it itself."""
    ca_file: Path | None = Field(default=None, strict=False)
    """Certificates to trust for https, if the system's are not enough."""
    timeout_s: float = _number(10.0, "s", gt=0, le=600)
    """Total time for one request; ticks do not wait for it."""
    spool_mib: int = _number(256, "MiB", ge=1, le=1_048_576)
    """Limit for unsent data on disk; the oldest is dropped first, and counted."""
    batch_points: int = _number(5000, "lines", ge=1, le=100_000)
    """Lines in one request; up to 50,000 while more of them wait."""
    linger_s: float = _number(1.0, "s", gt=0, le=60)
    """Maximum time before points in memory are written to disk: a killed process loses no more than that."""
    base_time: str | None = None
    """UTC time, ISO 8601, of plant time 0. Not set: data of a real-time plant has the wall clock's time, and a run in
    virtual time ends at the present."""


class PrometheusSettings(Section):
    """The exporter for Prometheus."""

    node_series_max: int = _number(100, "nodes", ge=0, le=10_000)
    """Nodes with separate series in a scrape and in the telemetry store: the worst by |g|, and always the isolated
    ones. InfluxDB gets all nodes."""
    service_series_max: int = _number(500, "services", ge=0, le=10_000)
    """Services with separate series in a scrape, 13 each: those with a problem first, then by name."""


class NotifySettings(Section):
    """Messages to a chat, a pager, a webhook or by mail; see [messages](monitoring.md#messages)."""

    url: SecretStr | None = None
    """Webhook that gets the messages, or a URL of Apprise such as `mailto://...`. IACE never shows it."""
    url_file: Path | None = Field(default=None, strict=False)
    """File that holds the URL, instead of `notify.url`."""
    format: Literal["json", "slack", "mattermost", "teams", "discord", "google_chat"] | None = None
    """What a webhook at an http(s) URL expects. Not set: recognised by the URL, otherwise `json`."""
    command: tuple[str, ...] = Field(default=(), strict=False)
    """Program that sends mail, such as `["/usr/sbin/sendmail", "ops@example.com"]`; it gets each message on standard
    input. The systemd unit forbids what Postfix and Exim need: use `mailto://` there."""
    resolved: Literal["all", "needed"] | None = None
    """Which problems have a message when they end: `all`, or those that `needed` an operator. Not set: `all` for the
    format `json` and for pagers, otherwise `needed`."""
    repeats: Literal["once", "all"] = "once"
    """Whether a fault that repeats in a pattern, such as every night, is reported `once`, or in `all` incidents."""
    timeout_s: float = _number(10.0, "s", gt=0, le=60)
    """Total time for one message; governing does not wait for it."""

    @property
    def is_configured(self) -> bool:
        """Whether messages are sent."""
        return bool(self.url or self.url_file or self.command)


class ProblemSettings(Section):
    """When messages, Prometheus and reports learn of a problem and its end; see [waits](monitoring.md#waits)."""

    wait_s: float = _number(30.0, "s", ge=0, le=3600)
    """How long a problem must last that IACE cannot solve, and how much great harm pages. A drain is always reported
    after 6 s."""
    slow_wait_s: float = _number(180.0, "s", ge=0, le=3600)
    """How long mere slowness must last, which may be a passing queue. It waits at least `problems.wait_s`."""
    end_wait_s: float = _number(60.0, "s", ge=10, le=3600)
    """How long a problem must have gone before it ends."""
    end_wait_max_s: float = _number(1800.0, "s", ge=0, le=7200)
    """The longest such wait, for a problem that has come back before. With 0, no end is delayed any further."""


class ApiSettings(Section):
    """The HTTP API of `iace govern`; see [api.md](api.md)."""

    host: str = Field(default="127.0.0.1", min_length=1)
    """Address on which the API listens; `::` includes IPv4. An address other than loopback should have TLS and tokens;
    without them the log has a warning."""
    port: int = _number(8470, "TCP port", ge=0, le=65_535)
    """Port to listen on; 0 selects a free one."""
    tls_cert_file: Path | None = Field(default=None, strict=False)
    """Certificate chain (PEM) for https, together with its key."""
    tls_key_file: Path | None = Field(default=None, strict=False)
    """Its private key (PEM), not encrypted."""
    cors_origins: tuple[str, ...] = Field(default=(), strict=False)
    """Origins, such as `https://grafana.example`, whose pages may read the API. None by default."""
    streams_max: int = _number(50, "streams", ge=1, le=1000)
    """Simultaneous event streams, each of which takes a thread; further ones are refused."""
    rate_per_s: float = _number(100.0, "1/s", gt=0)
    """Requests a second that one client (a token, else an address) may make on average: far more than dashboards do. A
    request with an expensive answer counts as several, one for each 2 ms of computing."""
    burst: float = _number(200.0, "requests", ge=1)
    """Requests that one client may make without a pause: a dashboard loads all its panels together."""
    body_max_bytes: int = _number(65_536, "byte", ge=1024, le=16_777_216)
    """Maximum size of a request's body; a command has a few hundred bytes."""
    request_deadline_s: float = _number(15.0, "s", gt=0, le=600)
    """Total time for a request to arrive, and for its answer to be received."""
    anonymous_read: bool | None = None
    """Whether reading needs no token. Not set: only from this machine, and except for `/metrics` only while there
    are no tokens. Control, and [what is personal](api.md#without-a-token), always need one."""

    def url_at(self, host: str, port: int) -> str:
        """The API's URL with this host and port."""
        return Endpoint("http" if self.tls_cert_file is None else "https", host, port, prefix="").url

    def local_url(self, port: int) -> str:
        """The URL at which a client on the daemon's machine reaches the API at this port."""
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(self.host, self.host)  # noqa: S104 - compared, not bound
        return self.url_at(host, port)


class LogSettings(Section):
    """The log on standard error."""

    level: Literal["debug", "info", "warning", "error"] = "warning"
    """Lowest level that is logged."""
    format: Literal["text", "json"] = "text"
    """Plain lines, or one JSON object per line."""


class Config(Section):
    """All settings, with their current values."""

    plant: PlantSettings = PlantSettings()
    fleet: FleetSettings = FleetSettings()
    schedule: ScheduleSettings = ScheduleSettings()
    kpi: dict[str, KpiSettings] = Field(default_factory=dict)
    parameters: dict[str, ParameterSettings] = Field(default_factory=dict)
    gravity: GravitySettings = GravitySettings()
    isolation: IsolationSettings = IsolationSettings()
    repair: RepairSettings = RepairSettings()
    services: dict[str, ServiceSettings] = Field(default_factory=dict)
    healing: HealingSettings = HealingSettings()
    ledger: LedgerSettings = LedgerSettings()
    journal: JournalSettings = JournalSettings()
    store: StoreSettings = StoreSettings()
    influxdb: InfluxdbSettings = InfluxdbSettings()
    prometheus: PrometheusSettings = PrometheusSettings()
    problems: ProblemSettings = ProblemSettings()
    notify: NotifySettings = NotifySettings()
    api: ApiSettings = ApiSettings()
    log: LogSettings = LogSettings()
    _is_program: bool = PrivateAttr(default=False)  # no setting: the server's answers show it
    _response_ticks: int = PrivateAttr(default=0)  # no setting: see `pace.py`

    @model_validator(mode="after")
    def _fit_schedule(self) -> Self:
        if self.plant.kind == "fleet" and self.fleet.counts_at_balancer and self.schedule.interval_s > 1.0:
            object.__setattr__(self, "schedule", self.schedule.model_copy(update={"interval_s": 1.0}))
        if self.plant.kind == "program":
            values = _PROGRAM_SCHEDULE | self.schedule.model_dump(exclude_unset=True)
            object.__setattr__(
                self, "schedule", self.schedule.model_construct(self.schedule.model_fields_set, **values)
            )
        return self

    @property
    def is_program(self) -> bool:
        """Whether the system is an owner's program, which has only the declared KPIs and parameters."""
        return self._is_program or self.plant.kind == "program" or self.has_setters

    @property
    def has_setters(self) -> bool:
        """Whether parameters are set by commands or files."""
        return any(table.set.is_declared for table in self.parameters.values())

    @property
    def may_be_program(self) -> bool:
        """Whether the server may turn out to be an owner's program, which has at least one KPI of its own."""
        return self.plant.kind == "http" and bool(self.own_kpis) and not self.has_setters

    def as_program(self, *, is_program: bool = True) -> Self:
        """The same settings for an owner's program, or with `is_program=False` for a QECS cluster."""
        config = self.model_copy()
        config._is_program = is_program  # noqa: SLF001 - of this class
        return config

    @property
    def response_ticks(self) -> int:
        """After how many ticks any step has shown; 0 if that follows from `healing.settle_ticks`."""
        return self._response_ticks

    def with_response_ticks(self, ticks: int) -> Self:
        """The same settings for a system whose steps have shown after so many ticks."""
        config = self.model_copy()
        config._response_ticks = ticks  # noqa: SLF001 - of this class
        return config

    @property
    def auto_apply(self) -> bool:
        """`healing.auto_apply`, with its default resolved."""
        return self.plant.kind == "embedded" if self.healing.auto_apply is None else self.healing.auto_apply

    @property
    def preventive(self) -> bool:
        """`healing.preventive`, with its default resolved: no experiments on a healthy cluster unless configured."""
        return self.plant.kind == "embedded" if self.healing.preventive is None else self.healing.preventive

    def isolation_of(self, service: str, nodes: int | None = None) -> IsolationSettings:
        """The isolation settings of a service; budgets that are not configured fit a service of `nodes` nodes."""
        overrides = [settings.isolation for settings in self.tables_of(service)]
        settings = merged(IsolationSettings, self.isolation, overrides)
        configured = self.configured_isolation(service)
        fitted = {} if nodes is None else for_size(nodes, settings.quorum)
        return settings.model_copy(update={key: value for key, value in fitted.items() if key not in configured})

    def configured_isolation(self, service: str) -> set[str]:
        """The names of the isolation settings that are set for a service."""
        tables = self.tables_of(service)
        return self.isolation.model_fields_set.union(*(table.isolation.model_fields_set for table in tables))

    def repair_of(self, service: str) -> RepairSettings:
        """The settings by which the nodes of a service are repaired."""
        settings = merged(RepairSettings, self.repair, [table.repair for table in self.tables_of(service)])
        if "warm_up_s" in settings.model_fields_set:
            return settings
        return settings.model_copy(update={"warm_up_s": max(settings.warm_up_s, self.fleet_of(service).warm_up_s or 0)})

    @property
    def repair_steps(self) -> int:
        """The most steps that the repair of any service has; 0 without repairs."""
        tables = (self.repair, *map(self.repair_of, self.services))
        return max((1 + len(table.further_commands) for table in tables if table.command), default=0)

    def fleet_of(self, service: str) -> FleetSettings:
        """The settings by which the nodes of a service are compared."""
        fleet = self.fleet
        for table in self.tables_of(service):
            fleet = table.fleet.applied_to(fleet)
        return fleet

    def mode_of(self, service: str) -> str:
        """What IACE does about a bad server of a service: "observe", "approve" or "act"."""
        return next((table.mode for table in reversed(self.tables_of(service)) if table.mode), self.plant.mode)

    def tables_of(self, service: str) -> list[ServiceSettings]:
        """The tables that apply to a service, the strongest last; recordings and logs may have only its short name."""
        return matching(self.services, self.fleet.naming.full(service))

    @property
    def only_service(self) -> str:
        """The name of the balancer's service, if it governs a single one; else ""."""
        return self.fleet.naming.only

    @property
    def backends(self) -> tuple[str, ...]:
        """The names and patterns of the governed backends; empty if the balancer has no such setting."""
        names: tuple[str, ...] = getattr(self.fleet.actuator.balancer, "backends", ())
        return names

    def with_all_settings(self) -> Self:
        """The same configuration, with the defaults of all balancers even if none is set; this loads them."""
        model = self.fleet.actuator.complete_model()
        if isinstance(self.fleet.actuator, model):
            return self
        return self.model_copy(update={"fleet": self.fleet.model_copy(update={"actuator": model()})})

    def journal_name(self) -> str:
        """The plant's name in a shared journal."""
        return self.journal.name or self.plant.url or self.plant.kind

    @property
    def own_kpis(self) -> tuple[str, ...]:
        """The names of the KPIs that the owner has declared."""
        return tuple(name for name, table in self.kpi.items() if table.side is not None)

    def known_kpis(self) -> Mapping[str, Kpi]:
        """The KPIs of the plant, with their default limits: a fleet has those with a signal, a program none."""
        if self.is_program:
            return {}
        if self.plant.kind != "fleet":
            return CATALOGUE
        missing = {ERROR_RATIO, SLOW_RATIO} - self.fleet.kpis
        kpis = {name: kpi for name, kpi in FLEET_CATALOGUE.items() if name not in missing}
        if ERROR_RATIO in kpis and not self.fleet.counts_at_balancer:
            kpis[ERROR_RATIO] = REPORTED_ERRORS
        return kpis | {SLOW_RATIO: SLOW_TIME} if self.fleet.counts_at_balancer and SLOW_RATIO in missing else kpis

    def catalogue(self) -> Mapping[str, Kpi]:
        """The KPIs of the plant, with the configured limits."""
        known = dict(self.known_kpis())
        for name, table in self.kpi.items():
            if table.side is not None and table.healthy is not None:
                known[name] = declared(name, Limit(Side(table.side), table.healthy), table.unit, known.get(name))
        bounds = {"healthy", "critical"}
        tables = {name: table for name, table in self.kpi.items() if name in known}
        return with_limits(
            {name: table.model_dump(include=bounds, exclude_none=True) for name, table in tables.items()}, known
        )
