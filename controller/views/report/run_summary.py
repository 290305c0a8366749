"""Summarises a run: its tables and what to do next, for the terminal and for the page `report.md`.

On the page the verdict comes first, then the reasons, the evidence, and the next steps. Long lists are cut, with the
number of omitted entries; report.json is complete. Equal runs give the same page, except for its last line.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import pairwise

from controller.views.history.isolations import SUPERSEDED, Step
from controller.views.history.trials import TrialSummary
from controller.views.report.documents import AnomalyGroup, KpiSummary, ProposalSummary, RunReport
from controller.views.report.event_text import (
    bad_shares,
    blind_spot_of_kpi,
    brief_value,
    changes,
    named,
    printable,
    reduced,
    refused_action,
    sentence,
    slow_share_of,
    texts,
    vocabulary,
    why_refused,
)
from controller.views.report.healed_kpis import healing_result
from controller.views.report.run_record import Refused, RunRecord
from controller.views.report.terms import PARAMETER_SYMBOLS
from metrics.assessment import Anomaly
from metrics.kpi import ERROR_RATIO, SLOW_RATIO, Kpi, KpiStatus, Side
from metrics.number_text import counted, percent, quantity
from state.exit_codes import CheckStatus, ExitCode, Outcome, PhaseResult
from state.governor import Refusal
from state.journal.records import ALPHA, POLICY
from state.machine.event import EventKind, Phase
from state.nodes.guards.guards import Guard
from state.qecs.declarations import SUPPLY_KPI, TUNABLE_KPIS

COUNTED = ("gravity_wells", "unseen_nodes")  # KPIs without a limit that count bad nodes
FLEET_COUNTS = dict(zip(COUNTED, ("bad_servers", "servers_without_data"), strict=True))  # their names for operators
SPARKLINE_CHARACTERS = 24
_BARS = "▁▂▃▄▅▆▇█"


@dataclass(frozen=True, slots=True)
class Table:
    """A part of the summary, as text; columns without a name are left out."""

    title: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    rows_per_entry: int = 1  # about so many; a terminal shows a limited number of entries

    def lines(self) -> Iterator[list[str]]:
        """The header, then the rows."""
        for row in (self.header, *self.rows):
            yield [cell for name, cell in zip(self.header, row, strict=True) if name]


def phases(record: RunRecord) -> Table:
    """The phases with the numbers of their checks."""
    terms, format_time = vocabulary(record.system), record.calendar.text
    rows = [
        (
            result.phase,
            terms.meaning(result.phase),
            result.verdict,
            *map(str, result.counts().values()),
            f"{format_time(result.started_s)} to {format_time(result.ended_s)}",
        )
        for result in record.phases
    ]
    return Table("Phases", ("phase", "about", "verdict", "passed", "failed", "skipped", "undecided", "time"), rows)


def kpis(record: RunRecord) -> Table:
    """The KPIs with a limit, and those that count bad nodes."""
    rows, is_fleet = [], vocabulary(record.system).is_fleet
    for name, kpi in record.catalogue.items():
        if kpi.known_name == SLOW_RATIO and slow_share_of(record.catalogue) != "requests":
            continue
        values = record.history.values.get(name, [])
        summary = kpi_summary(kpi, values)
        as_text = percent if kpi.known_name in (ERROR_RATIO, SLOW_RATIO) else quantity
        if summary["min"] is not None and summary["max"] is not None and (kpi.limit is not None or name in COUNTED):
            rows.append(
                (
                    (is_fleet and FLEET_COUNTS.get(name)) or (f"{name} ({kpi.meaning})" if kpi.meaning else name),
                    as_text(summary["last"]) if math.isfinite(summary["last"]) else "unknown",
                    limit_text(kpi, as_text),
                    str(summary["status"] or ""),
                    f"{as_text(summary['min'])} to {as_text(summary['max'])}",
                    _times_outside(record, kpi, values),
                    sparkline(values),
                )
            )
    title, column = ("Measurements", "metric") if is_fleet else ("KPIs", "KPI")
    return Table(title, (column, "last", "healthy", "status", "range", "times outside", "course"), rows)


def _times_outside(record: RunRecord, kpi: Kpi, values: Sequence[float]) -> str:
    """How often a KPI was outside its limit, and how often of these during IACE's own tests."""
    count = kpi_summary(kpi, values)["ticks_outside"]
    tests = record.history.phases if any(step.probe for step in record.past().isolations.steps) else ()
    tested = [value for value, phase in zip(values, tests, strict=False) if phase in (Phase.PHASE_II, Phase.PHASE_III)]
    in_tests = kpi_summary(kpi, tested)["ticks_outside"]
    if not in_tests:
        return str(count)
    return f"{count} ({'all' if in_tests == count else in_tests} in the self-test)"


def kpi_summary(kpi: Kpi, values: Sequence[float]) -> KpiSummary:
    """First, last, lowest and highest known value, and the status of the last; null if there is none."""
    finite = [value for value in values if math.isfinite(value)]
    last = values[-1] if values else math.nan
    limit = kpi.limit
    return {
        "unit": kpi.unit,
        "first": finite[0] if finite else None,
        "last": last,
        "min": min(finite, default=None),
        "max": max(finite, default=None),
        "limit": None if limit is None else asdict(limit),
        "status": None if limit is None else limit.status(last),
        "ticks_outside": 0 if limit is None else sum(limit.status(value) is not KpiStatus.HEALTHY for value in finite),
    }


def anomalies(record: RunRecord) -> Table:
    """The first anomaly of each KPI and node, the earliest first; isolated nodes have their own table."""
    isolated = {isolation.node for isolation in record.past().isolations.steps}
    first: dict[tuple[str, str | None], Anomaly] = {}
    for anomaly in record.anomalies:
        if anomaly.node not in isolated:
            first.setdefault((anomaly.kpi, anomaly.node), anomaly)
    rows = [(record.calendar.text(anomaly.at_s), anomaly.reason) for anomaly in first.values()]
    return Table("Anomalies", ("at", "what"), rows)


def proposals(record: RunRecord) -> Table:
    """The proposals with their reasons, except the one that proposes nothing."""
    rows = [
        (str(proposal["title"]), str(proposal["summary"]))
        for proposal in record.proposals
        if proposal["kind"] != "none"
    ]
    return Table("Proposals", ("proposal", "why"), rows)


def isolations(record: RunRecord) -> Table:
    """The isolations with their reasons, and when each node was back."""
    terms, format_time = vocabulary(record.system), record.calendar.text
    header = (terms.node, terms.group, terms.gravity, "why", "decided", "verified", "back")
    return Table("Isolations", header, [_isolation(step, format_time) for step in record.past().isolations.steps])


def _isolation(step: Step, format_time: Callable[[float], str]) -> Sequence[str]:
    reason = step.reason if step.by == POLICY else f"by {step.by}: {step.reason}"
    reason += "" if step.weight_share is None else f"; it {reduced(step.weight_share)}"
    reason += "" if step.probe is None else "; self-test: IACE made this node fail on purpose"
    reason += "" if step.benefit is None else f"; it {step.benefit}"
    verified, back = ("" if at_s is None else format_time(at_s) for at_s in (step.verified_at_s, step.restored_at_s))
    return (
        step.node,
        step.cluster,
        f"{step.gravity:.2f}",
        reason,
        format_time(step.intended_at_s),
        verified if step.failure is None else f"failed: {step.failure}",
        "" if step.return_reason == SUPERSEDED else back,
    )


def blocked(record: RunRecord) -> Table:
    """The bad nodes that a safety guard has kept in service."""
    terms, format_time = vocabulary(record.system), record.calendar.text
    rows = [
        (block.subject, f"{block.gravity:.2f}", why_refused(block, vocabulary(record.system)), format_time(block.at_s))
        for block in record.past().blocked
    ]
    title = f"{terms.wells.capitalize()} that a limit kept in service"
    return Table(title, ("subject", terms.gravity, "why", "at"), rows)


def healing(record: RunRecord) -> Table:
    """The trials: the parameters that each has changed, and the KPIs that needed it, before and after."""
    rows = []
    known_symbols = {} if record.is_of_program else PARAMETER_SYMBOLS
    history = record.past()
    text = partial(brief_value, notations=history.trials.notations)
    for trial in history.trials.all:
        symbols = {**known_symbols, **{name: name for name in trial.after if name not in known_symbols}}
        changed = [name for name in symbols if trial.before.get(name) != trial.after.get(name)]
        figures = [
            (symbols[name], text(name, trial.before[name]), "", text(name, trial.after[name])) for name in changed
        ]
        figures += _kpis_of_trial(trial, record)
        first = (str(trial.trial), trial.outcome.replace("_", " "))
        rows += [(*(("", "") if position else first), *cells) for position, cells in enumerate(figures)]
    untuned = "expected without it" if any(row[4] for row in rows) else ""
    return Table("Healing", ("trial", "outcome", "parameter or KPI", "before", untuned, "after"), rows, 4)


def _kpis_of_trial(trial: TrialSummary, record: RunRecord) -> list[tuple[str, str, str, str]]:
    """The KPIs that needed a trial: name, value at its start, the model's prediction without it, and mean after it.

    KPIs are averages, so their values at the start of an early trial do not show what was coming. Those that the model
    expected to leave their limits are listed too. Of a program, all KPIs are listed, since any may have suffered.
    """
    catalogue = record.catalogue
    if record.is_of_program:
        names_before = (name for name in catalogue if name in trial.baseline)
        return [(name, quantity(trial.baseline[name]), "", _measured(trial, name)) for name in names_before]
    diagnosis = trial.diagnosis or {}
    evidence = diagnosis.get("evidence", {})
    untuned = {name: evidence[key] for name in TUNABLE_KPIS if (key := f"{name}_untuned") in evidence}
    untuned |= {name: value for name, value in (trial.without or {}).items() if name in TUNABLE_KPIS}
    at_risk = [name for name, value in untuned.items() if _is_outside(catalogue.get(name), value)]
    names = dict.fromkeys([*diagnosis.get("breached", ()), *at_risk, *diagnosis.get("heading", ())])
    return [
        (
            name,
            quantity(evidence.get(name, trial.baseline[name])),
            quantity(untuned[name]) if name in untuned else "",
            _measured(trial, name),
        )
        for name in names or [SUPPLY_KPI if trial.direction == ALPHA else "action_cost"]
        if name in trial.baseline
    ]


def _measured(trial: TrialSummary, name: str) -> str:
    value = (trial.measured or {}).get(name)
    return "not measured" if value is None else quantity(value)


def _is_outside(kpi: Kpi | None, value: float) -> bool:
    return kpi is not None and kpi.limit is not None and kpi.limit.status(value) is not KpiStatus.HEALTHY


def would_isolate(record: RunRecord) -> tuple[Mapping[str, str], list[str]]:
    """The nodes that were not isolated only because of the dry run, or for lack of a load balancer.

    Returns a heading and advice, and a sentence for each node; nothing if another controller is active, which isolates
    them itself.
    """
    refusals = [refused.latest for refused in _refused_isolations(record)]
    spared: Mapping[str, Mapping[str, str]] = texts()["spared"]
    guards = {refusal.subject: refusal.guard for refusal in refusals if refusal.guard in spared}
    if record.held_by or not guards:
        return {}, []
    confirmed = (
        recorded.event for recorded in record.events if recorded.event.kind is EventKind.GRAVITY_WELL_CONFIRMED
    )
    reasons = {event.subject: sentence(event) for event in confirmed}
    return spared[next(iter(guards.values()))], [reasons.get(node, node) for node in guards]


def fleet_result(record: RunRecord, outcome: Outcome) -> list[str]:
    """The result for servers behind a load balancer: a headline, each bad server, bad requests, and other causes."""
    fates = {refused.latest.subject: _not_isolated(refused.latest) for refused in _refused_isolations(record)}
    reasons = record.reasons()
    for step in record.past().isolations.steps:
        if step.by == POLICY and step.verified:
            back = "" if step.restored_at_s is None else f" to {record.calendar.text(step.restored_at_s)}"
            state = "was isolated" if step.weight_share is None else f"got {percent(step.weight_share)} of its requests"
            fates[step.node] = f"{state} from {record.calendar.text(step.intended_at_s)}{back}"
    zones = (event.data["zone"] for event in record.past().zone_shifts)
    fates |= dict.fromkeys(zones, "lost its requests to the other zones")
    lines = [f"{name} {fates.get(name, 'looked bad')}: {reason}" for name, reason in reasons.items()]
    lines = list(filter(None, _few(lines)))
    above = "only briefly above" if outcome.coherent else "above"
    for name, kpi in record.catalogue.items():
        values = record.history.values.get(name) or [math.nan]
        if kpi.limit is not None and math.isfinite(values[-1]):
            relation = "within" if kpi.limit.status(values[-1]) is KpiStatus.HEALTHY else above
            limit = f"{relation} the limit of {percent(kpi.limit.healthy)}"
            shares = bad_shares(
                {name: values[-1]}, slow_share_of(record.catalogue), blind_spot_of_kpi(record.catalogue)
            )
            lines += [f"at the end {text}, {limit}" for text in shares]
    if record.unseen:
        lines.append(f"no data on {named(record.unseen)}")
    if outcome.code not in (ExitCode.COHERENT_LOCK, ExitCode.CRITICAL_DISSONANCE, ExitCode.ISOLATION_BLOCKED):
        lines += outcome.causes[:1] if outcome.phase is None else ()
    result = f"{named(list(reasons))} looked bad" if reasons else "no server looked bad"
    result = result if reasons or outcome.judged else "no result"
    size = f" on {counted(record.nodes, 'server')}" if record.nodes else ""
    headline = f"{'Dry run' if record.dry_run else 'Run'}{size}: {result}"
    return [f"{headline} (exit code {int(outcome.code)})", *lines, *check_warnings(record.phases)]


def check_warnings(results: Iterable[PhaseResult]) -> list[str]:
    """The messages of the checks that found a problem, but not those about KPIs, which other lines show."""
    checks = (check for result in results for check in result.checks)
    problems = (check for check in checks if check.status not in (CheckStatus.PASSED, CheckStatus.SKIPPED))
    return list(
        dict.fromkeys(check.message for check in problems if not (check.only_reported and "kpi." in check.name))
    )


def _refused_isolations(record: RunRecord) -> list[Refused]:
    """The refused isolations, the latest last."""
    refused = (action for action in record.refusals.values() if action.latest.rule in ("isolate", "reduce"))
    return sorted(refused, key=lambda action: action.latest.at_s)


def _not_isolated(refusal: Refusal) -> str:
    if refusal.guard == Guard.DRY_RUN:
        share = f"would have got only {percent(refusal.observed)} of its requests, as a limit forbids isolating it"
        return share if refusal.rule == "reduce" else "would have been isolated"
    if refusal.guard == Guard.CAPABILITY:
        return "stayed in service (no load balancer is configured)"
    return f"stayed in service ({why_refused(refusal)})"


def next_step(code: ExitCode, *, daemon: bool, system: str = "") -> str:
    """The next step for an exit code; a daemon continues, a run must be repeated."""
    steps = texts()["next_steps"][code.name]
    return str(steps.get(system) or (steps.get("daemon") if daemon else None) or steps["run"])


def advice(record: RunRecord, *, daemon: bool, escape: Callable[[str], str] = printable) -> str:
    """The next step for this run or daemon; "" while it has no outcome. `escape` is applied to names."""
    if record.outcome is None:
        return ""
    spared, reasons = would_isolate(record)
    code, blocked = record.outcome.code, record.outcome.blocked_subjects
    is_without_limit = code is ExitCode.ISOLATION_BLOCKED and not blocked  # as in a dry run
    if is_without_limit or (reasons and (code is ExitCode.CRITICAL_DISSONANCE or record.outcome.coherent)):
        return spared["advice"] if reasons else str(texts()["next_steps"][code.name]["without_limit"])
    latest = {block.subject: block for block in record.past().blocked}
    left = [block for block in latest.values() if block.subject in blocked]
    is_whole = [block.guard == Guard.BUDGET_CLUSTER and block.observed >= 1.0 for block in left]
    if code is ExitCode.ISOLATION_BLOCKED and left and all(is_whole):
        groups = escape(named([block.subject for block in left]))
        terms = vocabulary(record.system)
        return f"IACE never isolates a whole {terms.group}. Look for a cause that the {terms.node}s of {groups} share."
    failed = [check.name for result in record.phases if result.phase is Phase.PHASE_II for check in result.failed()]
    if code is ExitCode.PHASE_II_FAILED and all(name.startswith("kpi.") for name in failed):
        return str(texts()["next_steps"][code.name]["ledger_intact"])
    remaining = _remaining_faults(record, escape) if record.outcome.coherent else ""
    if not remaining and record.outcome.coherent and proposals(record).rows and not vocabulary(record.system).is_fleet:
        return str(texts()["next_steps"][code.name]["proposals"])
    return remaining or next_step(code, daemon=daemon, system=record.system)


def _remaining_faults(record: RunRecord, escape: Callable[[str], str]) -> str:
    """What needs attention although the KPIs hold; "" if nothing does."""
    if record.still_isolated:
        nodes = escape(named([node for node, _ in record.still_isolated]))
        return f"Still isolated at the end: {nodes}. Find and repair the fault."
    if record.weak:
        return f"Serving worse than the others, but not isolated: {escape(named(record.weak))}. Find the fault."
    if record.forecasts:
        at_s, forecast = min(record.forecasts.values(), key=lambda dated: dated[0])
        return f"Forecast at {record.calendar.text(at_s)}: {forecast}. Find the cause of that drift."
    return ""


def sparkline(values: Sequence[float], characters: int = SPARKLINE_CHARACTERS) -> str:
    """The values as bars, each the mean of some of them; a blank if these are unknown."""
    finite = [value for value in values if math.isfinite(value)]
    if not finite:
        return ""
    low, high = min(finite), max(finite)
    width = min(characters, len(values))
    bounds = [len(values) * position // width for position in range(width + 1)]
    pieces = (values[start:stop] for start, stop in pairwise(bounds))
    return "".join(_bar([value for value in piece if math.isfinite(value)], low, high) for piece in pieces)


def limit_text(kpi: Kpi, as_text: Callable[[float], str] = quantity) -> str:
    """The healthy limit of a KPI with its sign, "" if it has none."""
    if kpi.limit is None:
        return ""
    return f"{'≥' if kpi.limit.side is Side.AT_LEAST else '≤'} {as_text(kpi.limit.healthy)}"


def _bar(values: Sequence[float], low: float, high: float) -> str:
    if not values:
        return " "
    if high == low:
        return _BARS[len(_BARS) // 2 if high else 0]
    share = (sum(values) / len(values) - low) / (high - low)
    return _BARS[min(len(_BARS) - 1, int(share * len(_BARS)))]


ROWS_MAX = 10
UNKNOWN = "unknown"  # the system of a plant without connection
TEXT_MAX = 500  # maximum characters of a cause or of a check's message
PROPOSALS_MAX = 8

# The start of markup: tags, entities, code, emphasis, links, strikethrough, escapes, headings, quotes and lists. An
# underscore within a word is none.
_ACTIVE = re.compile(r"[\\<`*\[\]]|&(?=#?\w+;)|~(?=~)|(?<!\w)_|_(?!\w)|^(?:>|[#+-](?=[#\s]))")


def markdown(record: RunRecord, report: RunReport, proposals_dir: str, *, journal: str, daemon: bool) -> str:
    """Format a run's report as Markdown.

    Args:
        record: a run that has ended.
        report: its `report.document`.
        proposals_dir: the directory with the complete proposals.
        journal: the command-line options that select its journal.
        daemon: whether it is a daemon's, whose journal continues.

    Raises:
        ValueError: the run has not ended.
    """
    is_fleet = vocabulary(record.system).is_fleet  # its head has the failed checks and the servers without data
    changing = [proposal for proposal in report["proposals"] if proposal["kind"] != "none"]
    sections = (
        _head(record, record.final_outcome()),
        () if is_fleet else _checks_of_program(record) if record.is_of_program else _phases(record),
        _section(kpis(record), "There is no data."),
        () if record.is_of_program else _isolations(record),
        () if is_fleet else _unseen(record),
        _refusals(record),
        _healing(record),
        # A fleet's other proposals repeat the result.
        _proposals([proposal for proposal in changing if not is_fleet or proposal["expected"]], proposals_dir),
        ["## What to do next", "", advice(record, daemon=daemon, escape=inline)],
        _verify(report),
        ["---", _last_line(record, journal)],
    )
    return "\n".join("\n".join(section) + "\n" for section in map(list, sections) if section)


def _head(record: RunRecord, outcome: Outcome) -> Iterator[str]:
    terms = vocabulary(record.system)
    observed = record.held_by and f" Only observed, since another controller acts there: {inline(record.held_by)}."
    if terms.is_fleet:
        headline, *lines = fleet_result(record, outcome)
        yield from (f"# {inline(headline)}", "", *(f"- {_brief(line)}" for line in lines), "")
        yield f"{terms.sizes(record.nodes, record.clusters)} at {inline(record.plant)}.{observed}"
        return
    yield from (f"# {outcome.code.name} (exit code {int(outcome.code)})", "")
    yield f"**{outcome.verdict}**: {_brief(outcome.causes[0])}"
    yield from _few([f"- {_brief(cause)}" for cause in (*outcome.causes[1:], *healing_result(record))])
    yield ""
    window = f", governing window of {record.ticks} ticks" if record.ticks else ""  # a daemon has none
    dry = observed or (" Dry run: no action was taken." if record.dry_run else "")
    if record.is_of_program:
        yield f"The program at {inline(record.plant)}{window}.{dry}"
        return
    script = f", seed {record.seed}, scenario {inline(record.scenario)}"
    if record.system == UNKNOWN:
        yield f"Plant {inline(record.plant)}, without connection.{dry}"
        return
    nodes = terms.sizes(record.nodes, record.clusters)
    yield f"Plant {inline(record.plant)} ({inline(record.system)}), {nodes}{script}{window}.{dry}"


def _phases(record: RunRecord) -> Iterator[str]:
    yield from _section(phases(record))
    notes = [check for result in record.phases for check in result.checks if check.status is not CheckStatus.PASSED]
    if notes:
        yield ""
        yield from _few([f"- `{check.name}` {check.ending}: {_brief(check.message)}" for check in notes])


def _checks_of_program(record: RunRecord) -> Iterator[str]:
    """The checks that have found a problem; nothing if none has."""
    if warnings := check_warnings(record.phases):
        yield from ("## Checks", "")
        yield from _few([f"- {_brief(text)}" for text in warnings])


def _isolations(record: RunRecord) -> Iterator[str]:
    yield from _section(isolations(record), f"No {vocabulary(record.system).node} was isolated.")
    spared, reasons = would_isolate(record)
    if reasons and not vocabulary(record.system).is_fleet:  # whose head has them
        yield from ("", spared["heading"], "")
        yield from _few([f"- {_brief(reason)}" for reason in reasons])
    if record.still_isolated:
        nodes = [f"{inline(node)} (until {record.calendar.text(until)})" for node, until in record.still_isolated]
        yield from ("", f"Still isolated: {named(nodes)}")


def _unseen(record: RunRecord) -> Iterator[str]:
    if not record.unseen:
        return
    yield from ("## Unseen nodes", "")
    forbidden = any(refused.latest.guard == Guard.EVIDENCE_NODES for refused in record.refusals.values())
    reason = " Too few others were left to compare with." if forbidden else ""
    yield f"No evidence at the end of the run, so their state is unknown: {inline(named(record.unseen))}.{reason}"


def _refusals(record: RunRecord) -> Iterator[str]:
    if not record.refusals:
        return
    yield from ("## Blocked actions", "")
    rows = [("what", "why", "times")]
    for refused in sorted(record.refusals.values(), key=lambda refused: -refused.count):
        refusal = refused.latest
        rows.append(
            (
                refused_action(refusal.rule, [refusal.subject]),
                why_refused(refusal, vocabulary(record.system)),
                str(refused.count),
            )
        )
    yield from markdown_table(rows)


def _healing(record: RunRecord) -> Iterator[str]:
    history = record.past()
    if not (trials := history.trials.all):
        return
    totals = () if record.is_of_program else ("objective", "violation")
    compared = "KPIs before → after" if record.is_of_program else "KPIs without it → with it"
    rows = [("trial", "change", compared, "why", *totals, "outcome")]
    for trial in trials:
        reason = trial.rollback_reason or (trial.result if record.is_of_program else None)
        outcome = trial.outcome.replace("_", " ") + (f": {reason}" if reason else "")
        figures = (_before_after(trial, name) for name in totals)
        kpi_rows = _kpis_of_trial(trial, record)
        needed = ", ".join(f"{name} {without or before} → {after}" for name, before, without, after in kpi_rows)
        rows.append(
            (
                str(trial.trial),
                changes(trial.before, trial.after, record.system, history.trials.notations) or "none in the end",
                needed,
                trial.reason,
                *figures,
                outcome,
            )
        )
    yield from ("## Healing", "")
    yield from markdown_table(rows)


def _before_after(trial: TrialSummary, name: str) -> str:
    return f"{quantity((trial.without or trial.baseline)[name])} → {_measured(trial, name)}"


def _proposals(proposals: Sequence[ProposalSummary], directory: str) -> Iterator[str]:
    if not proposals:
        return
    yield from ("## Proposals", "")
    for proposal in proposals[:PROPOSALS_MAX]:
        yield f"- **{inline(proposal['title'])}** (`{proposal['id']}`): {inline(proposal['summary'])}"
        if proposal["expected"]:
            yield f"  - Expected: {inline(proposal['expected'])}."
        yield from (f"  - {_code(command['command'])} {inline(command['does'])}." for command in proposal["commands"])
    if len(proposals) > PROPOSALS_MAX:
        yield f"- and {len(proposals) - PROPOSALS_MAX} more in `{directory}`"
    yield ""
    yield (
        f"The full proposals are in `{directory}/<id>.json`, with evidence, risk, verification and rollback; "
        "the last line has the command that proves their origin from the journal."
    )


def _verify(report: RunReport) -> Iterator[str]:
    tip = report["journal_tip"]
    yield from ("## How to verify", "")
    yield (
        f"The commands in the last line verify the hash chain and print its events. It must contain event {tip['seq']} "
        f"with hash `{tip['hash']}`; if it ends earlier, or has another hash there, the journal was cut or replaced "
        "after this report."
    )


def _last_line(record: RunRecord, journal: str) -> str:
    """The only line that differs between equal runs; `journal` are the options that select the run's journal."""
    options = f" {journal}" if journal else ""
    return (
        f"Run {record.run_id}, started {record.wall_started}, took {record.wall_s:.1f} s: `iace journal "
        f"verify{options}` checks its chain, `iace journal export{options}` prints its events, and `iace proposals "
        f"verify FILE{options}` proves that a proposal is authentic."
    )


def _section(table: Table, empty: str = "") -> Iterator[str]:
    """A table below its title; `empty` says that there are no rows."""
    yield from (f"## {table.title}", "")
    yield from markdown_table(list(table.lines())) if table.rows or not empty else (empty,)


def markdown_table(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """A table whose first row is its header."""
    yield _row(rows[0])
    yield "|" + "---|" * len(rows[0])
    yield from _few([_row(row) for row in rows[1:]])


def _few(lines: Sequence[str]) -> Iterator[str]:
    """The first lines of a list or table, and the number of further ones."""
    yield from lines[:ROWS_MAX]
    if len(lines) > ROWS_MAX:
        yield from ("", f"and {len(lines) - ROWS_MAX} more, all in report.json")


def _row(cells: Iterable[str]) -> str:
    return "| " + " | ".join(inline(cell).replace("|", "\\|") for cell in cells) + " |"


def _brief(text: str) -> str:
    """One line of a text, with the number of omitted characters."""
    line = " ".join(text.split())
    more = len(line) - TEXT_MAX
    return inline(line[:TEXT_MAX]) + (f"… and {more} more characters, all in report.json" if more > 0 else "")


def inline(text: str) -> str:
    """One line that is displayed as written: names may contain HTML or Markdown, which must have no effect."""
    return _ACTIVE.sub(r"\\\g<0>", printable(text))


def _code(text: str) -> str:
    """`text` as code, even if it has backticks itself."""
    fence = "`" * (1 + max(map(len, re.findall("`+", text)), default=0))
    padding = " " if "`" in text else ""
    return f"{fence}{padding}{printable(text)}{padding}{fence}"


def grouped(anomalies: Sequence[Anomaly]) -> list[AnomalyGroup]:
    """One entry for each KPI, node and severity: first and last time, count, and score and reason of the worst."""
    groups: dict[tuple[str, str | None, str], list[Anomaly]] = {}
    for anomaly in anomalies:
        groups.setdefault((anomaly.kpi, anomaly.node, str(anomaly.severity)), []).append(anomaly)
    return [_entry(group) for group in groups.values()]


def _entry(group: Sequence[Anomaly]) -> AnomalyGroup:
    worst = max(group, key=lambda anomaly: anomaly.score if math.isfinite(anomaly.score) else -math.inf)
    return {
        "kpi": worst.kpi,
        "node": worst.node,
        "severity": str(worst.severity),
        "score": worst.score,
        "reason": worst.reason,
        "first_s": group[0].at_s,
        "last_s": group[-1].at_s,
        "count": len(group),
    }
