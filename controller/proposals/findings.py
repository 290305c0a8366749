"""Finds observations of a run that call for a change, with one function for each kind of evidence.

Each function returns findings, or none. This module covers unreliable sensors and limits without information; nodes,
guards and parameters are in `repairs.py`.
"""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from controller.config.files import DEFAULT_FILE
from controller.config.policies import healing_policy
from controller.config.settings import Config
from controller.loop.proposal_terms import MANUAL, RELOAD, TRIAL
from controller.proposals.documents import EvidenceFields, TrendFields
from controller.proposals.expected_effects import Confidence, Estimate, SettingsReplay, not_estimated
from controller.views.report.event_text import brief_value, named, sentence, times
from controller.views.report.run_record import RunRecord
from metrics.kpi import Kpi, KpiStatus, Limit, Side
from metrics.limit_forecast import LimitForecast
from metrics.number_text import counted, quantity
from metrics.observation import Floats
from metrics.parameters import Parameters
from metrics.shell_text import iace_command
from state.journal.records import APPROVED_SEARCH, FORECAST, GroupState
from state.journal.repair_records import RepairRecord
from state.journal.replay import DOUBTS
from state.machine.event import Phase

if TYPE_CHECKING:
    from metrics.haru.plant_model import Contradiction, Environment

NAMED_MAX = 5
_NO_RISK = Confidence("low", "it changes nothing")


@dataclass(frozen=True, slots=True)
class Finding:
    """An observation that calls for a change."""

    kind: str  # "none", "parameters", "kpi", "node", "budget", "threshold" or "sensors"
    # title, summary: for the reader; the summary has the observation and the proposal
    title: str
    summary: str
    # what the finding is about, without values: with the kind, this identifies repeated proposals
    subjects: tuple[str, ...]
    # settings, parameters: the changes, each as old and new value; both empty for manual work
    settings: Mapping[str, tuple[object, object]] = field(default_factory=dict)
    parameters: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    # the effect of the change; for settings a replay adds it later
    estimate: Estimate = field(default_factory=not_estimated)
    each: Mapping[str, Estimate] = field(default_factory=dict)  # the effect of each parameter alone, if known
    risk: Confidence = _NO_RISK  # the risk of the change
    evidence: EvidenceFields = field(default_factory=EvidenceFields)
    # the parameters at the time of the finding; None if they do not matter
    conditions: Parameters | None = None
    direction: str = ""  # the rule that found the parameters, see `state.journal.records.Trial`
    # other settings, whose effect is replayed for comparison
    what_if: Mapping[str, object] = field(default_factory=dict)
    nodes: tuple[str, ...] = ()  # the nodes or clusters to repair
    in_service: bool = False  # they are not isolated, so there is nothing to readmit
    isolate_for: str = ""  # the reason for which a person should isolate them
    passing: bool = False  # only reports something in progress, and can be omitted while the run continues
    # replaces the finding if a replay shows that its settings make no difference
    instead: Finding | None = None


@dataclass(frozen=True, slots=True)
class Situation:
    """The facts on which proposals are based, besides the record."""

    now_s: float  # plant time
    journal_tip: tuple[int, str]  # sequence and hash of the journal's last event
    config: Config  # the current settings
    command: str  # the command line that started a run, `iace govern` for the daemon
    config_file: str = str(DEFAULT_FILE)  # the file in which to change settings
    parameters: Parameters | None = None  # the current ones; None for a plant that does not show them
    settable: bool = True  # whether the plant's parameters can be changed
    unhealthy: Sequence[str] = ()  # KPIs that are persistently outside their limits
    under_way: str = ""  # an action that may still change the KPIs
    doubted: bool = False  # whether SAFE_MODE holds because of doubts about the evidence
    bad_sensors: Sequence[str] = field(default=(), kw_only=True)  # nodes whose phase sensors are left out
    wells: Sequence[str] = ()  # bad nodes in service
    blocked: Sequence[str] = ()  # those of them that may not be isolated
    repairs: Mapping[str, RepairRecord] = field(default_factory=dict)  # by node
    environment: Environment | None = None  # as identified; None if it is unknown
    # the difference between the model and the present, None if there is none or no model
    contradiction: Contradiction | None = None
    trust: float = 1.0  # in the gray box
    # replays this run under other settings; None if there is nothing to replay
    rehearsal: SettingsReplay | None = None
    # kind and subject of earlier proposals that need no repetition
    already_proposed: frozenset[tuple[str, str]] = frozenset()
    # kind and subject of settings that were proposed and applied, with the plant time of the change: earlier
    # observations are no evidence about them
    since_s: Mapping[tuple[str, str], float] = field(default_factory=dict)
    forecasts: Sequence[LimitForecast] = ()  # the KPIs that drift towards their limits
    groups: Mapping[str, GroupState] = field(default_factory=dict)  # the trials of each group of parameters

    def since(self, kind: str, subject: str) -> float:
        """The plant time from which observations are evidence about the setting that was proposed for this subject."""
        return self.since_s.get((kind, subject), -math.inf)

    def predicted(self, record: RunRecord, old: Parameters, new: Parameters) -> Estimate:
        """The gray box's prediction of a change."""
        if self.environment is None:
            return not_estimated()
        from controller.proposals.predicted_effects import predicted  # noqa: PLC0415 - fleets have no model

        return predicted(self.environment, old, new, record, self.trust)


def changed_values(old: Mapping[str, float], new: Mapping[str, float]) -> dict[str, tuple[float, float]]:
    """The old and the new value of each parameter that differs."""
    return {name: (old[name], value) for name, value in new.items() if old.get(name) != value}


def sensor_findings(record: RunRecord) -> Iterator[Finding]:
    """Report times at which the evidence was contradictory."""
    moments = [recorded for recorded in record.events if recorded.event.kind in DOUBTS]
    if moments:
        first = record.calendar.text(moments[0].event.at_s)
        yield Finding(
            kind="sensors",
            title="Check the sensors",
            summary=f"The evidence was contradictory {times(len(moments))}, first at "
            f"{first} ({sentence(moments[0].event)}). Nothing was isolated on it; check "
            "how the plant reports phases before trusting a verdict on its nodes.",
            subjects=("sensors",),
            evidence={
                "moments": [
                    {"seq": recorded.seq, "at_s": recorded.event.at_s, **recorded.event.stored} for recorded in moments
                ]
            },
        )


def bad_sensor_findings(situation: Situation) -> Iterator[Finding]:
    """Report the single sensors that IACE does not use."""
    if nodes := tuple(situation.bad_sensors):
        yield Finding(
            kind="sensors",
            title="Calibrate the bad phase sensors",
            summary=f"The commits and retries of {named(nodes)} contradict the reported phases. IACE uses only the "
            "other sensors, but the cluster's own coherence, GAS and emission may include the wrong readings.",
            subjects=nodes,
            nodes=nodes,
            in_service=True,
        )


def span(values: Sequence[float]) -> str:
    """Format the range of some values."""
    low, high = min(values), max(values)
    return quantity(low) if low == high else f"{quantity(low)} to {quantity(high)}"


ID = "{id}"  # placeholder for the proposal's id, which depends on the rest of its content
_ENDINGS = "verified, kept, rolled_back or rollback_failed"
GOVERN = "iace govern"
APPROVE = f'iace proposals approve {ID} --reason "as proposed"'


@dataclass(frozen=True, slots=True)
class Instructions:
    """How to apply a finding.

    The commands differ between a daemon, which keeps running, and a run, which has ended and must be repeated.
    """

    by: str  # `TRIAL`, `RELOAD` or `MANUAL`
    # verification, rollback: text for the reader
    verification: str
    rollback: str
    commands: tuple[tuple[str, str], ...] = ()  # each command with its effect


def instructions_for(finding: Finding, config: Config, command: str, config_file: str) -> Instructions:
    """How to apply `finding` if `command` started the controller, and `config_file` holds the settings."""
    if finding.parameters:
        return _trial(finding, config, command)
    if finding.settings:
        return _reload(finding, command, config_file)
    commands: tuple[tuple[str, str], ...] = ()
    if command == GOVERN:
        effect = "records that the work has started, so that it is not proposed again"
        commands = ((APPROVE, effect), *_nodes(finding))
    elif finding.kind != "none":
        effect = "run this after the repair, and compare its report with this one to see whether it has helped"
        commands = ((command, effect),)
    verification = "the next report shows whether the problem persists"
    return Instructions(MANUAL, verification, "manually, to the old state", commands)


def _trial(finding: Finding, config: Config, command: str) -> Instructions:
    healing, notations = config.healing, healing_policy(config).notations
    old = ", ".join(f"{name} {brief_value(name, value, notations)}" for name, (value, _) in finding.parameters.items())
    verification = (
        f"a trial, measured for {healing.measure_ticks} ticks once it acts. It is kept if the limits hold, or if the "
        "KPIs are better beyond their noise"
    )
    if finding.direction == FORECAST:
        verification += ". Ahead of a forecast, it is enough that the limits hold"
    elif finding.direction == APPROVED_SEARCH:
        verification = "a step back from each new value, which shows whether the KPIs depend on it"
    rollback = f"automatically back to {old} unless the trial is kept; if the rollback fails, IACE enters SAFE_MODE"
    if command == GOVERN:
        commands: tuple[tuple[str, str], ...] = (
            (APPROVE, "starts the trial as soon as it is allowed"),
            (f"iace proposals show {ID}", f"shows the status and the measured effect: applied, then {_ENDINGS}"),
        )
    else:
        enabled = "" if healing.enabled else "IACE_HEALING__ENABLED=true "
        effect = (
            "runs again with healing enabled and twice the duration: healing tries the best values that it finds then, "
            "perhaps others than these, and keeps them or rolls them back"
        )
        commands = ((f"{enabled}IACE_HEALING__AUTO_APPLY=true {command} --ticks {2 * config.schedule.ticks}", effect),)
    return Instructions(TRIAL, verification, rollback, commands)


def _reload(finding: Finding, command: str, config_file: str) -> Instructions:
    old, new = ({path: values[which] for path, values in finding.settings.items()} for which in (0, 1))
    old_lines, new_lines = ("; ".join(_lines(settings)) for settings in (old, new))
    if command != GOVERN:
        variables = " ".join(_variable(path, value) for path, value in new.items())
        verification = "compare the report of a run with the new setting with this one"
        commands = ((f"{variables} {command}", "runs again with the new setting"),)
        return Instructions(RELOAD, verification, f"run again with {old_lines}", commands)
    effect = f"applies the setting after you have changed {config_file} to {new_lines}"
    return Instructions(
        RELOAD,
        "a reload with exactly these settings marks the proposal as applied; a backtest of the telemetry since then "
        "(iace backtest --against) compares the result with the time before",
        f"another reload with {old_lines}",
        ((APPROVE, "records the decision"), (f'iace reload --reason "proposal {ID}"', effect)),
    )


def _nodes(finding: Finding) -> Iterator[tuple[str, str]]:
    """Commands that help during a repair, for the first of the nodes."""
    nodes = finding.nodes
    for node in nodes[:NAMED_MAX] if finding.isolate_for else ():
        yield iace_command("isolate", node, "--reason", finding.isolate_for), "takes the node out of service"
    if not nodes or finding.in_service:
        return
    name, more = nodes[0], len(nodes) - 1
    more_names = f"; the same with each of the {counted(more, 'other name')}" if more else ""
    yield (
        iace_command("exempt", name, "--kind", "maintenance", "--for", "2h", "--reason", "under repair"),
        f"keeps IACE from acting on the node during the repair, for two hours or the time in --for{more_names}",
    )
    yield (
        iace_command("restore", name, "--reason", "repaired"),
        f"readmits the node on probation, without waiting until it has been healthy for long enough{more_names}",
    )


def _lines(settings: Mapping[str, object]) -> Iterator[str]:
    for path, value in settings.items():
        section, _, name = path.partition(".")
        yield f"[{section}] {name} = {json.dumps(value)}" if value is not None else f"no {name} in [{section}]"


def _variable(path: str, value: object) -> str:
    text = str(value).removesuffix(".0")  # the shortest digits that give the same float
    return f"IACE_{path.upper().replace('.', '__')}={text}"


TICKS_MIN = 120  # ticks of governing before "always" and "never" are meaningful
ALWAYS = 0.9  # share of the ticks
OFTEN = 0.5  # likewise for gravity wells, which isolation should end
LOWER, HIGHER = 2 / 3, 4 / 3  # factors on the critical gravity, for comparison
WELLS = "gravity_wells"
CRITICAL = "gravity.critical"


def threshold_findings(record: RunRecord, situation: Situation) -> Iterator[Finding]:
    """KPI limits that are always broken, and a critical gravity that always or never fires.

    They are reported with numbers for an operator to decide: moving a limit until it stops firing, or starts firing, is
    no improvement. The effect of another limit is replayed from the run's own telemetry.
    """
    for kpi in record.catalogue.values():
        values = _governed(record, kpi.name, without_wells=True)
        if kpi.limit is not None and len(values) >= TICKS_MIN:
            outside = sum(kpi.limit.status(value) is not KpiStatus.HEALTHY for value in values)
            if outside >= ALWAYS * len(values):
                yield _always(kpi, kpi.limit, values, outside)
    wells = [] if record.is_of_program else _governed(record, WELLS)
    if len(wells) >= TICKS_MIN:
        fired = sum(value > 0 for value in wells)
        unusual = sorted({anomaly.node for anomaly in record.anomalies if anomaly.node is not None})[:NAMED_MAX]
        if fired >= OFTEN * len(wells):
            yield _gravity(situation.config, wells, fired, HIGHER, "fires most of the time")
        elif fired == 0 and situation.unhealthy and unusual:
            kpis = f"{', '.join(situation.unhealthy)} ended outside limits"
            observation = f"never fires, though {', '.join(unusual)} had anomalies and {kpis}"
            yield _gravity(situation.config, wells, fired, LOWER, observation)


def _governed(record: RunRecord, name: str, *, without_wells: bool = False) -> list[float]:
    """The finite values of a KPI while governing; before that, the phases' probes make nodes fail on purpose.

    `without_wells` excludes ticks with a gravity well, which breaks all limits.
    """
    history = record.history
    wells = (not record.is_of_program and history.values.get(WELLS)) or [0.0] * len(history.phases)
    return [
        value
        for phase, well_count, value in zip(history.phases, wells, history.values.get(name, ()), strict=False)
        if phase == Phase.GOVERNING and math.isfinite(value) and not (without_wells and well_count > 0)
    ]


def _always(kpi: Kpi, limit: Limit, values: Sequence[float], outside: int) -> Finding:
    ranked = sorted(values)
    low, middle, high = (ranked[round(share * (len(ranked) - 1))] for share in (0.05, 0.5, 0.95))
    relation = "at least" if limit.side is Side.AT_LEAST else "at most"
    return Finding(
        kind="threshold",
        title=f"Review the limit kpi.{kpi.name}.healthy",
        summary=f"{kpi.name} should be {relation} {quantity(limit.healthy)} but was not in {outside} of {len(values)} "
        f"ticks of governing (5 % below {quantity(low)}, median {quantity(middle)}, 5 % above {quantity(high)}). A "
        "limit that is always broken tells you nothing: fix the cause, or set a limit that suits this system.",
        subjects=(f"kpi.{kpi.name}.healthy",),
        evidence={
            "threshold": {
                "setting": f"kpi.{kpi.name}.healthy",
                "value": limit.healthy,
                "fired_ticks": outside,
                "ticks": len(values),
                "quantiles": {"0.05": low, "0.5": middle, "0.95": high},
            }
        },
    )


def _gravity(config: Config, wells: Sequence[float], fired: int, factor: float, observation: str) -> Finding:
    critical = config.gravity.critical
    other = round(critical * factor, 3)
    return Finding(
        kind="threshold",
        title=f"Review {CRITICAL}, which {'fires most of the time' if fired else 'never fires'}",
        summary=f"{CRITICAL} ({quantity(critical)}) {observation}: a node exceeded it in {fired} of {len(wells)} "
        f"ticks of governing. The evidence has a replay with {quantity(other)}. Do not change the limit "
        "before you know whether the nodes or the limit are the problem.",
        subjects=(CRITICAL,),
        evidence={"threshold": {"setting": CRITICAL, "value": critical, "fired_ticks": fired, "ticks": len(wells)}},
        what_if={CRITICAL: other},
    )


TREND_TICKS = 60  # long enough for a significant slope, short enough for the end of a run alone


def trends(record: RunRecord) -> dict[str, TrendFields]:
    """The trend of every KPI with data, as JSON values.

    `mean` and `per_minute`, a least-squares slope, are those of the last 60 finite values; `healthy`, `critical` and
    `side` are the limits, `margin` the distance of the mean from the healthy limit, positive on the healthy side, and
    `status` that of the last value. These are null if the KPI has no limits.
    """
    by_kpi = {}
    for name, kpi in record.catalogue.items():
        values = zip(record.history.plant_time_s, record.history.values.get(name, ()), strict=False)
        if points := [(at_s, value) for at_s, value in values if math.isfinite(value)]:
            by_kpi[name] = _trend(kpi, np.array(points))
    return by_kpi


def margins(by_kpi: Mapping[str, Mapping[str, Any]]) -> dict[str, float]:
    """The margins of the KPIs that have a limit."""
    return {name: trend["margin"] for name, trend in by_kpi.items() if trend["margin"] is not None}


def _trend(kpi: Kpi, points: Floats) -> TrendFields:
    times_s, values = points[-TREND_TICKS:].T
    mean, last, limit = float(values.mean()), float(points[-1, 1]), kpi.limit
    centred = times_s - times_s.mean()
    spread = float(centred @ centred)
    margin = None
    if limit is not None:
        margin = mean - limit.healthy if limit.side is Side.AT_LEAST else limit.healthy - mean
    return {
        "unit": kpi.unit,
        "first": float(points[0, 1]),
        "last": last,
        "mean": mean,
        "per_minute": 60.0 * (float(centred @ values) / spread) if spread > 0 else 0.0,
        "healthy": limit.healthy if limit else None,
        "critical": limit.critical if limit else None,
        "side": limit.side if limit else None,
        "margin": margin,
        "status": limit.status(last) if limit else None,
    }
