"""Draws the picture of a run's KPIs, `kpis.png`.

The title names the bad servers that were isolated, and each has a lane with the time for which it was out of service.
Below is one row for each KPI over plant time, with its limits and the area outside them, and for a cluster one for
each changed parameter. The controller's states are a ribbon and shaded bands, and events are vertical lines.
Equal histories give equal bytes on one machine.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from controller.views.report.chart import (
    DASHED,
    DOTTED,
    DPI,
    INK,
    LABEL_PT,
    LINE,
    PT,
    SOFT,
    SOLID,
    Axis,
    Box,
    Canvas,
    frame,
    parts,
    text_width,
    time_axis,
    time_ticks,
    times,
)
from controller.views.report.event_text import vocabulary
from controller.views.report.isolation_history import Step
from controller.views.report.run_record import KpiHistory, RunRecord
from controller.views.report.run_summary import COUNTED, limit_text
from controller.views.report.terms import PARAMETER_SYMBOLS
from metrics.kpi import CATALOGUE, Kpi, KpiStatus, Side, shown
from metrics.number_text import counted
from state.healing.declarations import COUPLINGS
from state.machine.event import EventKind, Phase

PLOTTED = (*(name for name, kpi in CATALOGUE.items() if kpi.limit is not None), "gravity_wells")
LOG_FROM = 8.0  # from so many times the limit on, a linear axis would flatten the rest of the curve
LABEL_SHARE_MIN = 0.07  # a state shorter than this share of the run is too narrow for its name

_WIDTH = 11 * DPI
_LEFT, _RIGHT = 0.065 * _WIDTH, 0.925 * _WIDTH  # of every row
_TOP = 0.78 * DPI  # of the ribbon
_RIBBON_HEIGHT = 0.195 * DPI
_LANE = 0.2 * DPI  # of an isolated server
_LANES_MAX = 8
_ROW = 1.2896 * DPI  # from one KPI to the next
_ROW_HEIGHT = 0.975 * DPI
_BELOW = 1.0 * DPI  # for times and the legend
_SAMPLE = 14.4 * PT  # width of a line or area in the legend
_HEALTHY_DASHES = (5.0, 2.0)
_CRITICAL_DASHES = (1.5, 1.5)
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


@dataclass(frozen=True, slots=True)
class Mark:
    """The style of one kind of event: the dashes of its line; None for an area."""

    label: str
    colour: str
    style: tuple[float, ...] | None


@dataclass(frozen=True, slots=True)
class _Curve:
    kpi: Kpi
    values: Sequence[float]


MARKS: Mapping[EventKind, Mark] = {
    EventKind.ISOLATION_VERIFIED: Mark("isolated", "#d55e00", SOLID),
    EventKind.RESTORATION_VERIFIED: Mark("readmitted", "#009e73", SOLID),
    EventKind.ISOLATION_BLOCKED: Mark("isolation blocked", "#24292f", DOTTED),
    EventKind.TRIAL_APPLIED: Mark("trial applied", "#8250df", SOLID),
    EventKind.TRIAL_KEPT: Mark("trial kept", "#8250df", DASHED),
    EventKind.TRIAL_ROLLED_BACK: Mark("trial rolled back", "#bf3989", DOTTED),
    EventKind.STORM_DETECTED: Mark("storm", "#cf222e", DASHED),
    EventKind.SENSORS_DOUBTED: Mark("sensors doubted", "#cf222e", DOTTED),
}


def kpis_png(record: RunRecord) -> bytes:
    """The picture as PNG; without data it contains a note."""
    history = record.history
    names = shown(PLOTTED, record.catalogue, history.values)
    plotted = [_Curve(record.catalogue[name], history.values.get(name, [])) for name in names]
    isolations = _isolations(record)
    if isolations and any(map(math.isfinite, history.harm)):  # one bad node barely moves the KPIs of a large cluster
        plotted.insert(0, _Curve(_HARM, history.harm))
    lanes = list(dict.fromkeys(isolation.node for isolation in isolations))[:_LANES_MAX]
    first = _TOP + _RIBBON_HEIGHT + len(lanes) * _LANE + _ROW - _ROW_HEIGHT
    parameter_rows = _parameter_rows(history)
    canvas = Canvas(_WIDTH, round(first + _ROW * (len(plotted) + len(parameter_rows) - 1) + _ROW_HEIGHT + _BELOW))
    _title(canvas, record, isolations)
    if not history.plant_time_s:
        canvas.text((_WIDTH / 2, canvas.height / 2), "nothing was observed", 14, SOFT, anchor="mm")
        return canvas.png()
    low, high = history.plant_time_s[0], history.plant_time_s[-1]
    time = time_axis(low, high, _LEFT, _RIGHT)
    _ribbon(canvas, history, time)
    for number, node in enumerate(lanes):
        top = _TOP + _RIBBON_HEIGHT + number * _LANE + 2 * PT
        lane = Box(_LEFT, top, _RIGHT, top + _LANE - 2 * PT)
        _lane(canvas, lane, time, node, [isolation for isolation in isolations if isolation.node == node])
    rows: list[_Curve | tuple[str, ...]] = [*plotted, *parameter_rows]
    for row, subject in enumerate(rows):
        top = first + row * _ROW
        box = Box(_LEFT, top, _RIGHT, top + _ROW_HEIGHT)
        if isinstance(subject, _Curve):
            _kpi(canvas, box, record, time, subject)
        else:
            parameter_row(canvas, box, record, time, subject)
        time_ticks(canvas, box, time)
    times(canvas, box, time)
    _legend(canvas, record)
    return canvas.png()


def spans(history: KpiHistory) -> Iterator[tuple[Phase, float, float]]:
    """The controller's states in order, each with the plant times of its start and end."""
    times, phases = history.plant_time_s, history.phases
    start = 0
    for tick in range(1, len(phases) + 1):
        if tick == len(phases) or phases[tick] is not phases[start]:
            yield phases[start], times[start], times[min(tick, len(times) - 1)]
            start = tick


def _parameter_rows(history: KpiHistory) -> list[tuple[str, ...]]:
    """The parameters that have changed; the couplings share a row."""
    values = {(name, value) for setting in set(filter(None, history.parameters)) for name, value in setting.items()}
    counts = Counter(name for name, _ in values)
    changed = sorted(name for name in counts if counts[name] > 1)
    couplings = [] if set(COUPLINGS).isdisjoint(changed) else [COUPLINGS]
    return [*couplings, *((name,) for name in changed if name not in COUPLINGS)]


def _isolations(record: RunRecord) -> Sequence[Step]:
    """The isolations of bad nodes, without those of test faults."""
    isolations = record.timeline().isolations
    return [isolation for isolation in isolations if isolation.verified and isolation.probe is None]


def _title(canvas: Canvas, record: RunRecord, isolations: Sequence[Step]) -> None:
    outcome, terms = record.outcome, vocabulary(record.system)
    verdict = "running" if outcome is None else f"exit code {int(outcome.code)}"
    verdict = verdict if outcome is None or terms.is_fleet else f"{outcome.code.name}, {verdict}"
    colour = _GOOD if outcome is not None and outcome.coherent else _CRITICAL_LIMIT
    if nodes := list(dict.fromkeys(isolation.node for isolation in isolations)):
        names = nodes[0] if len(nodes) == 1 else counted(len(nodes), terms.node)
        verdict = f"{names} {'was' if len(nodes) == 1 else 'were'} bad and isolated · {verdict}"
        colour = _REPAIRED if colour == _GOOD else colour
    canvas.text((_LEFT, 0.28 * DPI), verdict, 14, colour, bold=True, anchor="lm")
    parts = [record.system, *([terms.sizes(record.nodes, record.clusters)] if record.nodes else [])]
    subtitle = " · ".join([*parts, *([f"seed {record.seed}", f"scenario {record.scenario}"] if terms.tunable else [])])
    canvas.text((_LEFT, 0.53 * DPI), subtitle, 9.5, SOFT, anchor="lm")


def _ribbon(canvas: Canvas, history: KpiHistory, time: Axis) -> None:
    box = Box(_LEFT, _TOP, _RIGHT, _TOP + _RIBBON_HEIGHT)
    _bands(canvas, box, history, time, alpha=1.0)
    for phase, start, end in spans(history):
        label, share = _RIBBON.get(phase, _OTHER_STATE)[0], (end - start) / (time.high - time.low)
        if share >= LABEL_SHARE_MIN or (len(label) <= 3 and share >= 0.015):  # noqa: PLR2004 - roman numerals need little room
            middle = time.at((start + end) / 2), (box.top + box.bottom) / 2
            canvas.text(middle, label, LABEL_PT, INK, anchor="mm")


def _lane(canvas: Canvas, box: Box, time: Axis, node: str, isolations: Sequence[Step]) -> None:
    """Show when a node was isolated, with the reason where there is room."""
    middle = (box.top + box.bottom) / 2
    canvas.area(box, _OTHER_STATE[1])
    if has_room := text_width(node, LABEL_PT, bold=True) + 6 * PT < box.left:
        canvas.text((box.left - 4 * PT, middle), node, LABEL_PT, _REPAIRED, bold=True, anchor="rm")
    prefix = "" if has_room else f"{node} "
    for isolation in isolations:
        end_s = time.high if isolation.restored_at_s is None else isolation.restored_at_s
        span = box._replace(left=time.at(isolation.intended_at_s), right=time.at(end_s))
        canvas.area(span, _RIBBON[Phase.ISOLATING][1])
        for text in (f"{prefix}isolated: {isolation.reason}", f"{prefix}isolated", node):
            if text_width(text, LABEL_PT) + 8 * PT < span.right - span.left:
                canvas.text((span.left + 4 * PT, middle), text, LABEL_PT, INK, anchor="lm")
                break


def _bands(canvas: Canvas, box: Box, history: KpiHistory, time: Axis, *, alpha: float) -> None:
    """Shade the controller's states."""
    for phase, start, end in spans(history):
        colour = _RIBBON.get(phase, _OTHER_STATE)[1]
        canvas.area(box._replace(left=time.at(start), right=time.at(end)), colour, alpha)


def _kpi(canvas: Canvas, box: Box, record: RunRecord, time: Axis, curve: _Curve) -> None:
    history, kpi, values = record.history, curve.kpi, curve.values
    finite = [value for value in values if math.isfinite(value)]
    _bands(canvas, box, history, time, alpha=0.2)
    _heading(canvas, box, kpi)
    if finite:
        scale = _scale(box, kpi, finite)
        _limits(canvas, box, scale, kpi)
        _marks(canvas, box, record, time)
        frame(canvas, box, scale, whole_numbers=kpi.limit is None)
        points = [(time.at(at_s), value) for at_s, value in zip(history.plant_time_s, values, strict=False)]
        canvas.curve(box, parts(points, scale, stepped=kpi.name in COUNTED), LINE, 1.4)
        _last(canvas, box, scale, kpi, values[-1])
    else:
        _marks(canvas, box, record, time)
        frame(canvas, box)
        canvas.text(((box.left + box.right) / 2, (box.top + box.bottom) / 2), "not known", 9, SOFT, anchor="mm")


def parameter_row(canvas: Canvas, box: Box, record: RunRecord, time: Axis, names: Sequence[str]) -> None:
    """Draw the parameters with these names on one scale, each named in its colour with its last value."""
    history = record.history
    ticks = zip(history.plant_time_s, history.parameters, strict=True)
    samples = [(at_s, values) for at_s, values in ticks if values and values.keys() >= set(names)]
    extent = [0.0, *(1.25 * values[name] for _, values in samples for name in names)]
    scale = Axis(min(extent), max(extent) if any(extent) else 1.0, box.bottom, box.top)
    _bands(canvas, box, history, time, alpha=0.2)
    _marks(canvas, box, record, time)
    frame(canvas, box, scale)
    left = box.left
    for name, colour in zip(names, _PARAMETER_COLOURS, strict=False):
        points = [(time.at(at_s), values[name]) for at_s, values in samples]
        canvas.curve(box, parts(points, scale, stepped=True), colour, 1.4)
        heading = f"{PARAMETER_SYMBOLS.get(name, name)} = {points[-1][1]:.3g}"
        canvas.text((left, box.top - 4 * PT), heading, 9.5, colour, bold=True)
        left += text_width(heading, 9.5, bold=True) + 12 * PT


def _heading(canvas: Canvas, box: Box, kpi: Kpi) -> None:
    unit = "" if kpi.unit in ("1", "node") else f", {kpi.unit}"
    name = f"{kpi.name}{unit}: {kpi.meaning}".removesuffix(": ")
    base = box.top - 4 * PT
    canvas.text((box.left, base), kpi.meaning if kpi.meaning and kpi.name in COUNTED else name, 9.5, INK, bold=True)
    if kpi.limit is not None:
        canvas.text((box.right, base), f"healthy {limit_text(kpi)}", 8, SOFT, anchor="rs")


def _scale(box: Box, kpi: Kpi, finite: Sequence[float]) -> Axis:
    """The axis of a KPI, which includes all values and the healthy limit."""
    low, high, logarithmic = min(finite), max(finite), False
    if kpi.limit is None:
        low, high = min(0.0, low), max(1.0, high) * 1.15
    elif kpi.limit.side is Side.AT_MOST:
        healthy = kpi.limit.healthy
        logarithmic = healthy > 0 and high > LOG_FROM * healthy
        if logarithmic:
            low, high = min(healthy, *(value for value in finite if value > 0)) / 1.5, high * 1.6
        else:
            low, high = min(0.0, low), max(high, healthy) * 1.18
    else:
        low, high = min(low, kpi.limit.healthy), max(high, kpi.limit.healthy)
        pad = 0.14 * max(high - low, 0.01)
        low, high = low - pad, min(high + pad, max(1.0, high) + 0.01)
    if math.isclose(low, high, abs_tol=1e-99):
        high = low + 1.0
    return Axis(low, high, box.bottom, box.top, logarithmic)


def _limits(canvas: Canvas, box: Box, scale: Axis, kpi: Kpi) -> None:
    if kpi.limit is None:
        return
    healthy = scale.at(kpi.limit.healthy)
    unhealthy = box._replace(top=healthy) if kpi.limit.side is Side.AT_LEAST else box._replace(bottom=healthy)
    canvas.area(unhealthy, _CRITICAL_LIMIT, 0.055)
    canvas.across(box, healthy, _HEALTHY_LIMIT, 1.1, _HEALTHY_DASHES)
    if kpi.limit.critical is not None and scale.low < kpi.limit.critical < scale.high:
        canvas.across(box, scale.at(kpi.limit.critical), _CRITICAL_LIMIT, 1.1, _CRITICAL_DASHES)


def _marks(canvas: Canvas, box: Box, record: RunRecord, time: Axis) -> None:
    for recorded in record.events:
        mark = MARKS.get(recorded.event.kind)
        if mark is not None and time.low <= recorded.event.at_s <= time.high:
            canvas.down(box, time.at(recorded.event.at_s), mark.colour, 0.9, mark.style or SOLID)


def _last(canvas: Canvas, box: Box, scale: Axis, kpi: Kpi, last: float) -> None:
    if not math.isfinite(last):
        return
    outside = kpi.limit is not None and kpi.limit.status(last) is not KpiStatus.HEALTHY
    colour = _CRITICAL_LIMIT if outside else LINE
    canvas.text((box.right + 5 * PT, scale.at(last)), f"{last:.3g}", 8.5, colour, bold=True, anchor="lm")


def _legend(canvas: Canvas, record: RunRecord) -> None:
    """Draw the legend of lines and colours, in columns of two below the times."""
    present = {recorded.event.kind for recorded in record.events}
    lines = [
        Mark("healthy limit", _HEALTHY_LIMIT, _HEALTHY_DASHES),
        Mark("critical limit", _CRITICAL_LIMIT, _CRITICAL_DASHES),
        *(mark for kind, mark in MARKS.items() if kind in present),
    ]
    states = [phase for phase in (Phase.ISOLATING, Phase.HEALING, Phase.SAFE_MODE) if phase in record.history.phases]
    entries = [*lines, *(Mark(phase.value, _RIBBON[phase][1], None) for phase in states)]
    columns = [entries[start : start + 2] for start in range(0, len(entries), 2)]
    widths = [_SAMPLE + max(text_width(entry.label, 8) for entry in column) + 19 * PT for column in columns]
    left = (_WIDTH - sum(widths)) / 2
    for column, width in zip(columns, widths, strict=True):
        for row, entry in enumerate(column):
            y = canvas.height - (26 - 12 * row) * PT
            sample = Box(left, y - 3 * PT, left + _SAMPLE, y + 3 * PT)
            if entry.style is None:
                canvas.area(sample, entry.colour)
            else:
                canvas.across(sample, y, entry.colour, 1.4, entry.style)
            canvas.text((left + _SAMPLE + 6.4 * PT, y), entry.label, 8, INK, anchor="lm")
        left += width
