"""Draws the picture of a run's KPIs, `kpis.png`.

The title names the bad servers that were isolated, and each has a lane with the time for which it was out of service.
Below is one row for each KPI over plant time, with its limits and the area outside them, and for a cluster one for
each changed parameter. The controller's states are a ribbon and shaded bands, and events are vertical lines.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

from controller.views.history.isolations import Step
from controller.views.report import chart
from controller.views.report.event_text import vocabulary
from controller.views.report.run_record import KpiHistory, RunRecord
from controller.views.report.run_summary import COUNTED, limit_text
from controller.views.report.terms import PARAMETER_SYMBOLS
from metrics.kpi import CATALOGUE, Kpi, KpiStatus, Side, shown
from metrics.notation import PLAIN
from metrics.number_text import counted, quantity
from state.machine.event import EventKind, Phase
from state.qecs.declarations import COUPLINGS

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

PLOTTED = (*(name for name, kpi in CATALOGUE.items() if kpi.limit is not None), "gravity_wells")
LOG_FROM = 8.0  # from so many times the limit on, a linear axis would flatten the rest of the curve
LABEL_SHARE_MIN = 0.07  # a state shorter than this share of the run is too narrow for its name

_WIDTH = 11.0  # inches, as are the heights
_LANE = 0.22
_ROW = 1.29
_LANES_MAX = 8
_HEALTHY_LIMIT = "#bf8700"
_CRITICAL_LIMIT = "#cf222e"
_PARAMETER_COLOURS = ("#8250df", "#bf3989")  # of the curves in one row
_GOOD, _REPAIRED = "#1a7f37", "#bc4c00"
_HARM = Kpi("gravity", "1", "", meaning="the harm of the worst node in service")

_RIBBON: Mapping[Phase, tuple[str, str]] = {
    Phase.PHASE_I: ("I", "#c6dbef"),
    Phase.PHASE_II: ("II", "#a6cde8"),
    Phase.PHASE_III: ("III", "#7fb8dd"),
    Phase.GOVERNING: ("GOVERNING", "#d9ead3"),
    Phase.ISOLATING: ("ISOLATING", "#f6c28b"),
    Phase.HEALING: ("HEALING", "#d9c2e9"),
    Phase.PHASE_IV: ("IV", "#a8d5ba"),
    Phase.SAFE_MODE: ("SAFE_MODE", "#f4a6a0"),
    Phase.PAUSED: ("PAUSED", "#d0d7de"),
}
_OTHER_STATE = ("", "#eaeef2")


class Mark(NamedTuple):
    """The line of one kind of event."""

    label: str
    colour: str
    style: Literal["solid", "dashed", "dotted"]


MARKS: Mapping[EventKind, Mark] = {
    EventKind.ISOLATION_VERIFIED: Mark("isolated", "#d55e00", "solid"),
    EventKind.RESTORATION_VERIFIED: Mark("readmitted", "#009e73", "solid"),
    EventKind.ISOLATION_BLOCKED: Mark("isolation blocked", "#24292f", "dotted"),
    EventKind.TRIAL_APPLIED: Mark("trial applied", "#8250df", "solid"),
    EventKind.TRIAL_KEPT: Mark("trial kept", "#8250df", "dashed"),
    EventKind.TRIAL_ROLLED_BACK: Mark("trial rolled back", "#bf3989", "dotted"),
    EventKind.STORM_DETECTED: Mark("storm", "#cf222e", "dashed"),
    EventKind.SENSORS_DOUBTED: Mark("sensors doubted", "#cf222e", "dotted"),
}


def kpis_png(record: RunRecord) -> bytes:
    """The picture as PNG; without data it contains a note."""
    history = record.history
    names = shown(PLOTTED, record.catalogue, history.values)
    curves = [(record.catalogue[name], history.values.get(name, [])) for name in names]
    isolations = [step for step in record.past().isolations.steps if step.verified and step.probe is None]
    if isolations and any(map(math.isfinite, history.harm)):  # one bad node barely moves the KPIs of a large cluster
        curves.insert(0, (_HARM, history.harm))
    nodes = list(dict.fromkeys(isolation.node for isolation in isolations))
    parameters = _changed_parameters(record)
    lane_count = 1 + len(nodes[:_LANES_MAX])
    heights = [_LANE] * lane_count + [_ROW] * (len(curves) + len(parameters))
    figure, rows = chart.stacked(_WIDTH, heights, top=0.75, bottom=1.0)
    _title(figure, record, nodes)
    if not history.plant_time_s:
        for row in rows:
            row.remove()
        figure.text(0.5, 0.5, "nothing was observed", size=14, color=chart.SOFT, ha="center")
        return chart.png(figure)

    chart.show_times(rows, history.plant_time_s[0], history.plant_time_s[-1])
    _ribbon(rows[0], history)
    for row, node in zip(rows[1:lane_count], nodes, strict=False):
        _lane(row, node, [isolation for isolation in isolations if isolation.node == node])
    for row, (kpi, values) in zip(rows[lane_count:], curves, strict=False):
        _kpi(row, record, kpi, values)
    for row, parameter_names in zip(rows[lane_count + len(curves) :], parameters, strict=True):
        parameter_row(row, record, parameter_names)
    legend = {str(handle.get_label()): handle for row in rows for handle in row.get_legend_handles_labels()[0]}
    figure.legend(legend.values(), legend.keys(), loc="lower center", ncols=7)
    return chart.png(figure)


def spans(history: KpiHistory) -> Iterator[tuple[Phase, float, float]]:
    """The controller's states in order, each with the plant times of its start and end."""
    times, phases = history.plant_time_s, history.phases
    start = 0
    for tick in range(1, len(phases) + 1):
        if tick == len(phases) or phases[tick] is not phases[start]:
            yield phases[start], times[start], times[min(tick, len(times) - 1)]
            start = tick


def _changed_parameters(record: RunRecord) -> list[tuple[str, ...]]:
    """The parameters that have changed; the couplings of a cluster share a row."""
    history = record.history
    values = {(name, value) for setting in set(filter(None, history.parameters)) for name, value in setting.items()}
    counts = Counter(name for name, _ in values)
    changed = sorted(name for name in counts if counts[name] > 1)
    if record.is_of_program:
        return [(name,) for name in changed]
    couplings = [] if set(COUPLINGS).isdisjoint(changed) else [COUPLINGS]
    return [*couplings, *((name,) for name in changed if name not in COUPLINGS)]


def _title(figure: Figure, record: RunRecord, isolated: Sequence[str]) -> None:
    outcome = record.outcome
    terms = vocabulary(record.system)
    verdict = "running" if outcome is None else f"exit code {int(outcome.code)}"
    verdict = verdict if outcome is None or terms.is_fleet else f"{outcome.code.name}, {verdict}"
    colour = _GOOD if outcome is not None and outcome.coherent else _CRITICAL_LIMIT
    if isolated:
        names = f"{isolated[0]} was" if len(isolated) == 1 else f"{counted(len(isolated), terms.node)} were"
        verdict = f"{names} bad and isolated · {verdict}"
        colour = _REPAIRED if colour == _GOOD else colour
    parts = [record.system, *([terms.sizes(record.nodes, record.clusters)] if record.nodes else [])]
    if record.is_of_program:
        parts.append(record.plant)
    elif terms.tunable:
        parts += [f"seed {record.seed}", f"scenario {record.scenario}"]
    subtitle = " · ".join(parts)
    height = figure.get_figheight()
    figure.text(0.95, height - 0.35, verdict, size=14, color=colour, weight="bold", transform=figure.dpi_scale_trans)
    figure.text(0.95, height - 0.58, subtitle, size=9.5, color=chart.SOFT, transform=figure.dpi_scale_trans)


def _ribbon(row: Axes, history: KpiHistory) -> None:
    row.set_axis_off()
    _bands(row, history, alpha=1.0)
    from_s, until_s = row.get_xlim()
    for phase, start_s, end_s in spans(history):
        label = _RIBBON.get(phase, _OTHER_STATE)[0]
        share = (end_s - start_s) / (until_s - from_s)
        if share >= LABEL_SHARE_MIN or (len(label) <= 3 and share >= 0.015):  # noqa: PLR2004 - roman numerals need little room
            row.text((start_s + end_s) / 2, 0.45, label, ha="center", va="center", transform=row.get_xaxis_transform())


def _lane(row: Axes, node: str, isolations: Sequence[Step]) -> None:
    """Show when a node was isolated, and the first reason."""
    row.set(facecolor=_OTHER_STATE[1], yticks=[])
    row.spines[:].set_visible(False)
    for isolation in isolations:
        end_s = row.get_xlim()[1] if isolation.restored_at_s is None else isolation.restored_at_s
        row.axvspan(isolation.intended_at_s, end_s, color=_RIBBON[Phase.ISOLATING][1], linewidth=0)
    row.text(
        0.005, 0.45, f"{node} isolated: {isolations[0].reason}", va="center", transform=row.transAxes, clip_on=True
    )


def _bands(row: Axes, history: KpiHistory, *, alpha: float) -> None:
    """Shade the controller's states."""
    states = list(spans(history))
    ranges = [(start_s, end_s - start_s) for _, start_s, end_s in states]
    colours = [_RIBBON.get(phase, _OTHER_STATE)[1] for phase, _, _ in states]
    row.broken_barh(ranges, (0, 1), facecolors=colours, alpha=alpha, transform=row.get_xaxis_transform())


def _background(row: Axes, record: RunRecord) -> None:
    """Draw the states and the events."""
    _bands(row, record.history, alpha=0.2)
    for kind, mark in MARKS.items():
        if times_s := [recorded.event.at_s for recorded in record.events if recorded.event.kind is kind]:
            transform = row.get_xaxis_transform()
            row.vlines(
                times_s,
                0,
                1,
                mark.colour,
                mark.style,
                label=mark.label,
                linewidth=1.1,
                snap=True,
                antialiased=False,
                transform=transform,
            )
    row.locator_params("y", nbins=4)


def _kpi(row: Axes, record: RunRecord, kpi: Kpi, values: Sequence[float]) -> None:
    _background(row, record)
    unit = "" if kpi.unit in ("1", "node") else f", {kpi.unit}"
    name = f"{kpi.name}{unit}: {kpi.meaning}".removesuffix(": ")
    row.set_title(kpi.meaning if kpi.meaning and kpi.name in COUNTED else name)
    finite = [value for value in values if math.isfinite(value)]
    if not finite:
        row.set_yticks([])
        row.text(0.5, 0.5, "not known", color=chart.SOFT, ha="center", transform=row.transAxes)
        return
    _scale(row, kpi, finite)
    times_s = record.history.plant_time_s
    style = "steps-post" if kpi.known_name in COUNTED else "default"
    row.plot(times_s[: len(values)], values[: len(times_s)], color=chart.LINE, drawstyle=style)
    if math.isfinite(last := values[-1]):
        is_outside = kpi.limit is not None and kpi.limit.status(last) is not KpiStatus.HEALTHY
        chart.label_end(
            row, max(last, row.get_ylim()[0]), quantity(last), _CRITICAL_LIMIT if is_outside else chart.LINE
        )
    if kpi.limit is not None:
        row.set_title(f"healthy {limit_text(kpi)}", loc="right", size=8, weight="normal", color=chart.SOFT)
        worst = row.get_ylim()[0 if kpi.limit.side is Side.AT_LEAST else 1]
        row.axhspan(kpi.limit.healthy, worst, color=_CRITICAL_LIMIT, alpha=0.055, linewidth=0)
        row.axhline(kpi.limit.healthy, color=_HEALTHY_LIMIT, linewidth=1.1, linestyle="dashed", label="healthy limit")
        if kpi.limit.critical is not None:
            row.axhline(kpi.limit.critical, color=_CRITICAL_LIMIT, linestyle="dotted", label="critical limit")


def _scale(row: Axes, kpi: Kpi, finite: Sequence[float]) -> None:
    """Let the axis include all values and the healthy limit."""
    low = min(finite)
    high = max(finite)
    if kpi.limit is None:
        row.set_ylim(min(0.0, low), max(1.0, high) * 1.15)
        row.locator_params("y", integer=True)
        return
    healthy = kpi.limit.healthy
    if kpi.limit.side is Side.AT_MOST and healthy > 0 and high > LOG_FROM * healthy:
        row.set_yscale("log")
        row.set_ylim(min(healthy, *(value for value in finite if value > 0)) / 1.5, high * 1.6)
        row.yaxis.set_major_formatter("{x:g}")
        row.minorticks_off()
        return
    low = min(low, healthy, 0.0 if kpi.limit.side is Side.AT_MOST else low)
    high = max(high, healthy)
    margin = 0.14 * max(high - low, 0.01 * abs(healthy) or 0.01)
    row.set_ylim(low - margin if low else 0.0, high + margin)


def parameter_row(row: Axes, record: RunRecord, names: Sequence[str]) -> None:
    """Draw the parameters with these names on one scale, each named in its colour with its last value."""
    _background(row, record)
    ticks = zip(record.history.plant_time_s, record.history.parameters, strict=True)
    samples = [(at_s, values) for at_s, values in ticks if values and values.keys() >= set(names)]
    notations = record.past().trials.notations
    unit_size = notations.get(names[0], PLAIN).unit_size or 1.0  # only plain numbers share a row
    for number, (name, colour) in enumerate(zip(names, _PARAMETER_COLOURS, strict=False)):
        series = [values[name] for _, values in samples]
        row.step([at_s for at_s, _ in samples], [value / unit_size for value in series], where="post", color=colour)
        notation = notations.get(name, PLAIN)
        latest = quantity(series[-1]) if notation == PLAIN else notation.text(series[-1])
        heading = f"{name if record.is_of_program else PARAMETER_SYMBOLS.get(name, name)} = {latest}"
        row.text(0.22 * number, 1.07, heading, size=9.5, color=colour, weight="bold", transform=row.transAxes)
    extent = [0.0, *(1.25 * values[name] / unit_size for _, values in samples for name in names)]
    row.set_ylim(min(extent), max(extent) if any(extent) else 1.0)
