"""Defines the snapshot that a scrape shows: the immutable values of one observation.

The exporter does not depend on the snapshot's source. Unknown values are left out (an absent KPI, None), so that a
scrape never shows an invented or a stale number. `metrics.toml` has the names and help texts of the metrics.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from metrics.kpi import KPI_LABELS
from metrics.limit_forecast import LimitForecast
from metrics.shell_text import iace_command
from metrics.store.writer import StoreAccounts

LEDGER_PREFIX = "ledger."  # of the names of its checks
CURRENT_TICKS = 10  # the age up to which an observation is current


@dataclass(frozen=True, slots=True)
class NodeSample:
    """One node that is exported with its own series.

    Attributes:
        node, cluster: its names.
        gravity: |g|; NaN where it is not known.
        isolated: whether the plant holds it isolated.
        by: the cause of its isolation, "policy", "person" or "others"; "" for an active node.
        reason: the main component of |g| when this controller took it out; "" where unknown.
        shares: signal to the node's share of bad requests and that of its peers.
        without: KPI and signal to the share of bad requests of all other nodes of the fleet together.
        out_s: time since it went out, or since this controller first saw it out; NaN for a node that takes part.
        service: that it belongs to; "" where that has no name.
        weight_share: the share of its usual requests that it gets, if IACE has reduced its weight; else NaN.
        repairing: 1 while it is out of service for a repair by IACE; else NaN.
    """

    node: str
    cluster: str
    gravity: float
    isolated: bool
    by: str = ""
    reason: str = ""
    shares: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    without: Mapping[tuple[str, str], float] = field(default_factory=dict)
    out_s: float = math.nan
    service: str = ""
    weight_share: float = math.nan
    repairing: float = math.nan

    @property
    def affected(self) -> int:
        """Its state as one number, for timelines; see `metrics.toml`."""
        if self.isolated:
            return 3 if self.repairing == 1.0 else 2
        return int(not math.isnan(self.weight_share))


@dataclass(frozen=True, slots=True)
class SearchSample:
    """The search of one group of parameters, as texts.

    Attributes:
        kpis: the names of those that it holds within their limits.
        parameters: its parameters with their values, and the owner's where these differ.
        activity: what it is doing.
        receipt: what it has cost and gained; "" before its first trial.
    """

    kpis: str
    parameters: str
    activity: str
    receipt: str


@dataclass(frozen=True, slots=True)
class ServiceSample:
    """One service of a fleet.

    Attributes:
        service: its name; "" for the only one of a fleet whose balancer gives it none.
        servers, out: all of its servers, and those out of service for any reason.
        bad: servers in service that are confirmed to be far worse than their peers.
        unmeasured: servers in service that lack measurements.
        shares: KPI to the service's share of bad requests; NaN without requests.
        mode: what is done about a bad server: "observe", "approve" or "act".
        paused: an operator has paused this service.
        deploying: a deployment is announced and not over.
        waiting: isolations that wait for approval.
        blocked: bad servers, or whole groups of them, that a safety guard keeps in service.
        outage: most servers fail.
        release_failing: the servers that were started last fail more often than the older ones.
        avoidable: bad requests since the start at servers that would have been isolated in mode "act".
        reduced: servers in service that get only a part of their requests, because IACE has reduced their weight.
        requests_per_s, response_s, usual_s: its requests, their mean duration and the last calm one; NaN if unknown.
    """

    service: str
    servers: int
    out: int = 0
    bad: int = 0
    unmeasured: int = 0
    shares: Mapping[str, float] = field(default_factory=dict)
    mode: str = "act"
    paused: bool = False
    deploying: bool = False
    waiting: int = 0
    blocked: int = 0
    outage: bool = False
    release_failing: bool = False
    avoidable: float = 0.0
    reduced: int = 0
    requests_per_s: float = math.nan
    response_s: float = math.nan
    usual_s: float = math.nan

    @property
    def error_ratio(self) -> float:
        """Share of its requests that failed."""
        return self.shares.get("error_ratio", math.nan)

    @property
    def slow_ratio(self) -> float:
        """Share of its requests that were slow."""
        return self.shares.get("slow_ratio", math.nan)

    @property
    def has_problem(self) -> bool:
        """Whether a person should look at it."""
        return bool(self.out or self.reduced or self.bad or self.waiting or self.outage or self.release_failing)


@dataclass(frozen=True, slots=True)
class ProblemSample:
    """A problem for operators, with the text of its first report.

    Attributes:
        alert: the name of its alert.
        about: the names of its servers, or of its services.
        service, node: the first of each; "" for none.
        description: what is wrong, why, what IACE does, and what users notice.
        to_do: what the operator should do.
    """

    alert: str
    about: str
    service: str
    node: str
    description: str
    to_do: str

    @property
    def command(self) -> str:
        """The command that tells more."""
        return iace_command("explain", self.node) if self.node else "iace status"


class Urgency(StrEnum):
    """How soon a row needs a person. The most urgent has the lowest value."""

    NOW = "1"
    TODAY = "2"
    NOTICE = "3"


_VERDICTS = {Urgency.NOW: 3.0, Urgency.TODAY: 2.0}


class StatusRow(NamedTuple):
    """A present problem or an open proposal, in the words of `iace status`; `since_s` is a Unix time."""

    alert: str
    service: str
    text: str
    to_do: str
    urgency: Urgency
    since_s: float
    rank: str = ""  # its place in the table, in two digits


class ActionRow(NamedTuple):
    """Something that IACE has done at a Unix time; `outcome` is "helped", "no help", "failed" or ""."""

    outcome: str
    service: str
    text: str
    at_s: float


@dataclass(frozen=True, slots=True)
class RepeatedChecks:
    """The checks of phases I and II that are repeated on a QECS cluster; one without a current result is left out.

    Attributes:
        passed: the names of those that passed in the latest round.
        failures: what is wrong, by the name of the check.
        audited_height: the ledger's latest block that was audited; None before the first audit.
        rechecked_height: the block that the recheck of older ones has reached; None likewise.
        unchecked: why a check of any phase has neither passed nor failed, by its name.
    """

    passed: tuple[str, ...] = ()
    failures: Mapping[str, str] = field(default_factory=dict)
    audited_height: int | None = None
    rechecked_height: int | None = None
    unchecked: Mapping[str, str] = field(default_factory=dict)

    @property
    def skipped(self) -> Mapping[str, float]:
        """1 for each check without a result."""
        return dict.fromkeys(self.unchecked, 1.0)

    @property
    def failed(self) -> Mapping[str, float]:
        """1 for each check that has failed, and 0 for each that has passed."""
        return dict.fromkeys(self.passed, 0.0) | dict.fromkeys(self.failures, 1.0)

    @property
    def ledger_failures(self) -> Mapping[str, str]:
        """The failures of the ledger's checks."""
        return {name: text for name, text in self.failures.items() if name.startswith(LEDGER_PREFIX)}

    @property
    def ledger_damaged(self) -> float | None:
        """1 if the ledger is damaged, 0 if its latest audit has found nothing; None without a current one."""
        if self.ledger_failures:
            return 1.0
        return 0.0 if any(name.startswith(LEDGER_PREFIX) for name in self.passed) else None


@dataclass(frozen=True, slots=True)
class Durations:
    """Histogram of durations since the start.

    Attributes:
        bounds_s: upper bounds of the buckets, ascending, without infinity.
        counts: durations in each bucket, not cumulative; one more than there are bounds, for longer ones.
        total_s: sum of all durations.
    """

    bounds_s: tuple[float, ...]
    counts: tuple[int, ...]
    total_s: float


@dataclass(frozen=True, slots=True, eq=False)
class ExportSnapshot:
    """The controller and its plant at one tick.

    Attributes:
        state, states: the controller's state, and all possible states.
        phase_results: phase to 1 (passed), 0 (failed) or -1 (undecided); absent before its end, or if skipped.
        phase_durations_s: phase to plant time, s.
        kpis: KPI to value, by catalogue name.
        owners_kpis: those whose names mean nothing to IACE, so that none is exported as a known KPI of that name.
        kpi_limits: KPI and level ("healthy", "critical") to bound.
        kpi_signs: KPI with a limit to 1 if higher values are better, and otherwise -1.
        kpi_settling: KPI that measures change to whether it shows a change by the controller itself.
        forecasts: the KPIs that drift towards their limits; None for a fleet, and without current measurements.
        scores: KPI to the detector's score.
        parameters: parameter to current value.
        parameter_units: parameter and its unit, "" for none, to the size of that.
        searches: one for each group of parameters.
        emission_tokens, burned_tokens: tokens minted and burned since the start; None for a plant without tokens.
        transactions: result to number since the start.
        nodes: status to number of nodes; empty for a plant without nodes.
        nodes_judged: nodes in service that are watched over, by evidence; None for a controller that does not lead,
            and while there are too few requests to assess any.
        node_samples: the nodes exported with their own series.
        services: the services exported with their own series; empty for what is no fleet.
        problems: the problems of servers and services that operators must hear of.
        statuses, actions: the rows of the dashboards.
        state_number: that of `state`, for timelines.
        problems_open: their number; None for a run, and for a controller that does not lead.
        isolations: reason to verified isolations since the start.
        reductions: verified reductions of a server's weight since the start.
        restorations: verified re-admissions since the start.
        blocked: guard to isolations that it prevented since the start.
        wells_blocked: guard to confirmed wells that it leaves in place now.
        isolations_refused: the same for any guard, also a temporary one, as far as it holds back a single node.
        kept_in: cluster, guard and node of each blocked well, as far as nodes have series; "" for the node if it is the
            whole cluster.
        signal_shares: KPI and signal to the share of bad requests of the whole fleet.
        anomalies: KPI and severity to anomalies since the start.
        trials: parameter and outcome to healing trials since the start.
        trials_ended: outcome to healing trials since the start, whatever number of parameters each changed.
        proposals: status to improvement proposals.
        repairs: step and outcome to repairs since the start.
        repair_failed: the bad servers that no repair has helped; None if no repair is configured.
        healing_exhausted: healing finds no setting that holds all limits.
        release_failing: the most recently started servers fail more often than the older ones.
        outage: most servers fail.
        sources_missing: how many sources of evidence do not answer while others do.
        storm: so many nodes look bad at the same time that the sensors are suspected instead.
        safe_mode: the controller is in SAFE_MODE.
        phase_failed: a failed phase is the reason for that.
        leader: this controller may act; `epoch` is its fencing epoch.
        journal_shared: several controllers may keep their journal in one place, so that one of them can stand by.
        plant_up: the plant answered the last call; None before the first.
        received_s: monotonic time at which the observation was received, on the exporter's clock.
        observation_age_s: age of the observation; the exporter fills it in for each scrape.
        plant_requests, ticks: how long calls to the plant and ticks of the controller took.
        tick_interval_s: time between two scheduled ticks; None if nothing is scheduled.
        tick_lag_s: how late the last tick began; None if nothing is scheduled.
        ticks_missed: job to scheduled ticks that were skipped.
        stores: store to its points by outcome.
        journal_events: events in the journal.
        journal_failures: decisions since the start that could not be written to the journal.
        disk_free_bytes: free space on the disk of the data directory; None if it is not known.
        disk_free_min_bytes: below it no telemetry is stored, which reserves the space for decisions.
        config_refused: why the latest reload of the configuration was refused; "" if it was not, None for a run.
        started_s: Unix time at which the process of a daemon or standby started; None for a run.
        exit_code: exit code of the run; None until it has ended.
        build: build information, such as the version.
        checks: the repeated checks of a QECS cluster.
    """

    state: str
    states: tuple[str, ...]
    plant_requests: Durations
    ticks: Durations
    phase_results: Mapping[str, int] = field(default_factory=dict)
    phase_durations_s: Mapping[str, float] = field(default_factory=dict)
    kpis: Mapping[str, float] = field(default_factory=dict)
    owners_kpis: frozenset[str] = frozenset()
    kpi_limits: Mapping[tuple[str, str], float] = field(default_factory=dict)
    scores: Mapping[str, float] = field(default_factory=dict)
    parameters: Mapping[str, float] = field(default_factory=dict)
    parameter_units: Mapping[tuple[str, str], float] = field(default_factory=dict)
    searches: Sequence[SearchSample] = ()
    emission_tokens: float | None = 0.0
    burned_tokens: float | None = 0.0
    transactions: Mapping[str, float] = field(default_factory=dict)
    nodes: Mapping[str, int] = field(default_factory=dict)
    nodes_judged: int | None = None
    node_samples: Sequence[NodeSample] = ()
    services: Sequence[ServiceSample] = ()
    problems: tuple[ProblemSample, ...] = ()
    problems_open: int | None = None
    statuses: tuple[StatusRow, ...] = ()
    actions: tuple[ActionRow, ...] = ()
    state_number: int | None = None
    isolations: Mapping[str, int] = field(default_factory=dict)
    reductions: int = 0
    restorations: int = 0
    blocked: Mapping[str, int] = field(default_factory=dict)
    wells_blocked: Mapping[str, int] = field(default_factory=dict)
    isolations_refused: Mapping[str, int] = field(default_factory=dict)
    kept_in: tuple[tuple[str, str, str], ...] = ()
    signal_shares: Mapping[tuple[str, str], float] = field(default_factory=dict)
    anomalies: Mapping[tuple[str, str], int] = field(default_factory=dict)
    trials: Mapping[tuple[str, str], int] = field(default_factory=dict)
    trials_ended: Mapping[str, int] = field(default_factory=dict)
    proposals: Mapping[str, int] = field(default_factory=dict)
    healing_exhausted: bool = False
    repairs: Mapping[tuple[str, str], int] = field(default_factory=dict)
    repair_failed: int | None = None
    storm: bool = False
    release_failing: bool = False
    outage: bool = False
    sources_missing: int = 0
    safe_mode: bool = False
    leader: bool = False
    epoch: int = 0
    journal_shared: bool = False
    plant_up: bool | None = None
    received_s: float | None = None
    observation_age_s: float | None = None
    tick_interval_s: float | None = None
    tick_lag_s: float | None = None
    ticks_missed: Mapping[str, int] = field(default_factory=dict)
    stores: Mapping[str, StoreAccounts] = field(default_factory=dict)
    journal_events: int = 0
    journal_failures: int = 0
    disk_free_bytes: float | None = None
    disk_free_min_bytes: float | None = None
    started_s: float | None = None
    config_refused: str | None = None
    exit_code: int | None = None
    build: Mapping[str, str] = field(default_factory=dict)
    checks: RepeatedChecks = field(default_factory=RepeatedChecks)
    kpi_signs: Mapping[str, float] = field(default_factory=dict)
    kpi_settling: Mapping[str, bool] = field(default_factory=dict)
    plant: str = ""  # its name in the stores; its kind before the first connection
    forecasts: tuple[LimitForecast, ...] | None = None
    phase_failed: bool = False

    # Metrics that are no field of their own, by their labels.

    @property
    def safe_mode_by_check(self) -> bool:
        """Whether SAFE_MODE is due to a failed check, which has its own alert."""
        return self.phase_failed and bool(self.checks.failures)

    @property
    def state_flags(self) -> Mapping[str, float]:
        """1 for the present state."""
        return {state: float(state == self.state) for state in self.states}

    @property
    def measuring(self) -> bool | None:
        """Whether the values are current; None before the first call to the plant."""
        age_max_s = CURRENT_TICKS * (self.tick_interval_s or math.inf)
        return self.plant_up and (self.observation_age_s or 0.0) <= age_max_s

    @property
    def verdict(self) -> Mapping[str, float]:
        """How soon a person must act, for the whole plant ("") and each service with a problem; see `metrics.toml`."""
        if self.problems_open is None:
            return {}
        verdicts = {"": 0.0 if self.measuring else 4.0}
        levels = [(problem.service, 1.0) for problem in self.problems]  # it is still reported, whether or not it lasts
        levels += [(row.service, _VERDICTS[row.urgency]) for row in self.statuses if row.urgency in _VERDICTS]
        for service, level in levels:
            verdicts[service] = max(level, verdicts.get(service, 0.0))
        return verdicts

    @property
    def in_service(self) -> Mapping[str, float]:
        """The nodes that are out of service, by a text such as "49 of 50"."""
        out = sum(self.nodes.get(status, 0) for status in ("isolating", "isolated"))
        total = sum(self.nodes.values())
        return {f"{total - out} of {total}": out} if total else {}

    @property
    def kpi_title(self) -> Mapping[tuple[str, str], float]:
        """The name by which people know each KPI that has a limit and a value."""
        known = (name for name, value in self.kpi_value.items() if not math.isnan(value))
        return {(name, name if name in self.owners_kpis else KPI_LABELS.get(name, name)): 1.0 for name in known}

    @property
    def kpi_value(self) -> Mapping[str, float]:
        """The values of the KPIs that have a limit."""
        return {name: value for name, value in self.kpis.items() if name in self.kpi_signs}

    @property
    def kpi_margin(self) -> Mapping[tuple[str, str], float]:
        """How far each KPI is within each of its limits."""
        values = self.kpi_value
        limits = ((name, level, limit) for (name, level), limit in self.kpi_limits.items() if name in values)
        return {(name, level): self.kpi_signs[name] * (values[name] - limit) for name, level, limit in limits}

    @property
    def kpi_breach_forecast_seconds(self) -> Mapping[str, float]:
        """The time until each drifting KPI breaks its limit."""
        return {forecast.kpi: forecast.in_s for forecast in self.forecasts or ()}

    @property
    def kpi_breach_earliest_seconds(self) -> Mapping[str, float]:
        """The start of each forecast's range."""
        return {forecast.kpi: forecast.earliest_s for forecast in self.forecasts or ()}

    @property
    def kpi_breach_latest_seconds(self) -> Mapping[str, float]:
        """The end of each forecast's range."""
        return {forecast.kpi: forecast.latest_s for forecast in self.forecasts or ()}

    @property
    def kpi_forecasts(self) -> int | None:
        """The number of drifting KPIs."""
        return None if self.forecasts is None else len(self.forecasts)

    def _shares(self, index: int) -> Mapping[tuple[str, ...], float]:
        samples = [(node, signal, shares) for node in self.node_samples for signal, shares in node.shares.items()]
        return {(node.cluster, node.node, node.service, signal): shares[index] for node, signal, shares in samples}

    @property
    def node_shares(self) -> Mapping[tuple[str, ...], float]:
        """The nodes' shares of bad requests, by signal."""
        return self._shares(0)

    @property
    def peer_shares(self) -> Mapping[tuple[str, ...], float]:
        """Those of their peers."""
        return self._shares(1)

    @property
    def shares_without_node(self) -> Mapping[tuple[str, ...], float]:
        """The fleet's shares of bad requests without each node."""
        samples = [(node, *key, share) for node in self.node_samples for key, share in node.without.items()]
        return {(node.cluster, kpi, node.node, node.service, signal): share for node, kpi, signal, share in samples}

    @property
    def kept_in_service(self) -> Mapping[tuple[str, ...], float]:
        """1 for each node that a guard keeps in service."""
        return dict.fromkeys(self.kept_in, 1.0)

    @property
    def store_points(self) -> Mapping[tuple[str, ...], float]:
        """The points of each store, by outcome."""
        outcomes = ("written", "dropped", "rejected")
        return {(store, name): getattr(points, name) for store, points in self.stores.items() for name in outcomes}

    @property
    def refused_points(self) -> Mapping[tuple[str, ...], float]:
        """The points that each store refused, by reason."""
        return {(name, why): count for name, points in self.stores.items() for why, count in points.refused.items()}

    @property
    def buffered_points(self) -> Mapping[str, float]:
        """The points that wait for each store."""
        return {store: points.buffered for store, points in self.stores.items()}

    @property
    def config_is_refused(self) -> float | None:
        """1 while the latest configuration is refused."""
        return None if self.config_refused is None else float(bool(self.config_refused))

    @property
    def plant_info(self) -> Mapping[str, float]:
        """1 for the name that InfluxDB has for the plant."""
        return {self.plant: 1.0} if self.plant else {}

    @property
    def build_info(self) -> Mapping[tuple[str, ...], float]:
        """1 for the running version."""
        return {tuple(self.build.values()): 1.0} if self.build else {}
