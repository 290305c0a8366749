"""Draws pictures of a run's KPIs, `kpis.png`, and of other series.

The title names the bad servers that were isolated, and each has a lane with the time for which it was out of service.
Below is one row for each KPI over plant time, with its limits and the area outside them. The controller's states are a
ribbon and shaded bands, and events are vertical lines. Equal histories give equal bytes on one machine.

Distances are pixels from the left and from the top. Areas and straight lines are aligned to whole pixels and so are
sharp; curves are drawn enlarged and then reduced, which smooths them. The font is included in `fonts/`, so that a
picture looks the same on every machine: DejaVu Sans, reduced to Latin, Greek and Cyrillic letters and the signs of
limits.
"""

import io
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import NamedTuple

from PIL import Image, ImageDraw, ImageFont

from controller.views.report.event_text import vocabulary
from controller.views.report.run_record import KpiHistory, RunRecord
from controller.views.report.run_summary import COUNTED, limit_text
from controller.views.report.timeline import Isolation
from metrics.kpi import Kpi, KpiStatus, Side, shown
from metrics.number_text import UNIX_FROM_S, counted
from state.machine.event import EventKind, Phase

_ROUND = (1.0, 2.0, 2.5, 5.0, 10.0)
_DECIMALS_MAX = 6  # with more decimals a power of ten is easier to read


@dataclass(frozen=True, slots=True)
class Axis:
    """An axis from the value `low` at the pixel `start` to the value `high` at the pixel `end`."""

    low: float
    high: float
    start: float
    end: float
    # equal distances are equal ratios; `low` is above 0 then, and other values are drawn at `start`
    logarithmic: bool = False

    def at(self, value: float) -> float:
        """The pixel of a value."""
        low, high = self.low, self.high
        if self.logarithmic:
            value, low, high = math.log(max(value, low)), math.log(low), math.log(high)
        return self.start + (value - low) / (high - low) * (self.end - self.start)

    def ticks(self, intervals_max: int, *, whole_numbers: bool = False) -> list[float]:
        """Round values on the axis, with at most `intervals_max` intervals and at least two if possible.

        Args:
            intervals_max: maximum number of intervals.
            whole_numbers: only whole numbers.
        """
        if self.logarithmic:
            return _decades(self.low, self.high)
        least = (self.high - self.low) / intervals_max
        power = math.floor(math.log10(least))
        steps = [factor * 10.0**exponent for exponent in (power - 1, power) for factor in _ROUND[:-1]]
        steps = [step for step in (*steps, 10.0 ** (power + 1)) if not whole_numbers or step == round(step)] or [1.0]
        widest = next((index for index, step in enumerate(steps) if step >= least * (1 - 1e-9)), len(steps) - 1)
        ticks_: list[float] = []
        for step in reversed(steps[: widest + 1]):
            first, last = math.ceil(self.low / step - 1e-9), math.floor(self.high / step + 1e-9)
            ticks_ = [number * step for number in range(first, last + 1)]
            if len(ticks_) > 1:
                break
        return ticks_

    def labels(self, ticks: Sequence[float]) -> list[str]:
        """The ticks as text, all with the same number of decimals; powers of ten in the shortest form."""
        greatest = max(map(abs, ticks), default=0.0)
        if not self.logarithmic and greatest < 10.0**_DECIMALS_MAX:
            for decimals in range(_DECIMALS_MAX + 1):
                if all(math.isclose(tick, round(tick, decimals), abs_tol=1e-6 * greatest) for tick in ticks):
                    return [f"{tick:.{decimals}f}" for tick in ticks]
        return [f"{tick:.3g}" for tick in ticks]


def _decades(low: float, high: float) -> list[float]:
    first, last = math.ceil(math.log10(low) - 1e-9), math.floor(math.log10(high) + 1e-9)
    stride = 1 + max(last - first, 0) // 4  # room for four labels
    return [10.0**power for power in range(first, last + 1, stride)]


_COMPRESSION = 3  # of 9: more takes twice as long for a sixth of the bytes
DPI = 110
PT = DPI / 72.0  # pixels of a typographic point
SOLID: tuple[float, ...] = ()
DASHED = (3.7, 1.6)  # lengths of line and gap, in widths of the line
DOTTED = (1.0, 1.65)

_FONTS = Path(__file__).with_name("fonts")
_SMOOTH = 4  # factor by which curves are enlarged
_CAPITAL = 0.729  # height of a capital letter or digit of the font, relative to its size

Point = tuple[float, float]


class Box(NamedTuple):
    """A rectangle in the picture."""

    left: float
    top: float
    right: float
    bottom: float


class Canvas:
    """A white picture of `width` times `height` pixels to draw on."""

    def __init__(self, width: int, height: int) -> None:
        self.height = height
        self._image = Image.new("RGB", (width, height), "white")
        self._draw = ImageDraw.Draw(self._image, "RGBA")  # blends translucent colours with the background

    def area(self, box: Box, colour: str, alpha: float = 1.0) -> None:
        """Fill `box`; adjacent areas neither overlap nor leave a gap."""
        left, top, right, bottom = (round(edge) for edge in box)
        if right > left and bottom > top:
            self._draw.rectangle((left, top, right - 1, bottom - 1), fill=_colour(colour, alpha))

    def across(self, box: Box, y: float, colour: str, width_pt: float = 0.8, dashes: Sequence[float] = SOLID) -> None:
        """A horizontal line through `box`."""
        thickness = max(1, round(width_pt * PT))
        top = round(y - thickness / 2)
        for start, end in _strokes(box.left, box.right, width_pt, dashes):
            self.area(Box(start, top, end, top + thickness), colour)

    def down(self, box: Box, x: float, colour: str, width_pt: float = 0.8, dashes: Sequence[float] = SOLID) -> None:
        """A vertical line through `box`."""
        thickness = max(1, round(width_pt * PT))
        left = round(x - thickness / 2)
        for start, end in _strokes(box.top, box.bottom, width_pt, dashes):
            self.area(Box(left, start, left + thickness, end), colour)

    def curve(self, box: Box, parts: Iterable[Sequence[Point]], colour: str, width_pt: float) -> None:
        """Lines through the points of each part, clipped to `box`."""
        left, top, right, bottom = (round(edge) for edge in box)
        parts, thickness = list(parts), width_pt * PT
        # The curve may need only a part of the box.
        heights = [y for points in parts for _, y in points]
        top = max(top, math.floor(min(heights, default=bottom) - thickness))
        bottom = min(bottom, math.ceil(max(heights, default=top) + thickness))
        if bottom <= top:
            return
        ink = Image.new("L", ((right - left) * _SMOOTH, (bottom - top) * _SMOOTH))
        pen = ImageDraw.Draw(ink)
        for points in parts:
            enlarged = [((x - left) * _SMOOTH, (y - top) * _SMOOTH) for x, y in points]
            pen.line(enlarged, fill=255, width=round(thickness * _SMOOTH))
        self._image.paste(colour, (left, top), ink.reduce(_SMOOTH))

    def text(
        self, point: Point, text: str, size_pt: float, colour: str, *, bold: bool = False, anchor: str = "ls"
    ) -> None:
        """Draw text beside a point.

        Args:
            point: the anchor point.
            text: one line.
            size_pt: size of the font.
            colour: colour of the letters.
            bold: whether the letters are bold.
            anchor: the position of the point in the text: l, m or r (left, middle, right), and then t, m or s (top and
            middle of the digits, base line).
        """
        lower = {"t": 1.0, "m": 0.5, "s": 0.0}[anchor[1]] * _CAPITAL * size_pt * PT
        origin = point[0], point[1] + lower
        self._draw.text(origin, text, fill=colour, font=font(size_pt, bold=bold), anchor=f"{anchor[0]}s")

    def png(self) -> bytes:
        """The picture as PNG; equal pictures are equal bytes on one machine."""
        file = io.BytesIO()
        file.name = "picture.png"  # given the format instead, Pillow would load its plugins for five formats
        self._image.save(file, compress_level=_COMPRESSION, dpi=(DPI, DPI))
        return file.getvalue()


def text_width(text: str, size_pt: float, *, bold: bool = False) -> float:
    """The width of a line of text, in pixels."""
    return font(size_pt, bold=bold).getlength(text)


def _strokes(start: float, end: float, width_pt: float, dashes: Sequence[float]) -> Iterable[tuple[float, float]]:
    """The start and end of each stroke of a line."""
    if not dashes:
        yield start, end
        return
    line, gap = (length * width_pt * PT for length in dashes)
    while start < end:
        yield start, min(start + line, end)
        start += line + gap


@cache
def _colour(name: str, alpha: float) -> tuple[int, int, int, int]:
    red, green, blue = (int(name[start : start + 2], 16) for start in (1, 3, 5))
    return red, green, blue, round(255 * alpha)


@cache
def font(size_pt: float, *, bold: bool) -> ImageFont.FreeTypeFont:
    """The font of all pictures."""
    path = _FONTS / ("DejaVuSans-Bold.ttf" if bold else "DejaVuSans.ttf")
    return ImageFont.truetype(path, size_pt * PT, layout_engine=ImageFont.Layout.BASIC)


INK = "#24292f"
SOFT = "#6e7781"
LINE = "#0b5cad"
LABEL_PT = 7.5
TICK = 2.5 * PT

_TIMES_MAX = 9  # intervals
_DAY_S = 86_400
_CLOCK_STEPS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, _DAY_S)
_GRID = "#e7eaed"


def time_axis(low_s: float, high_s: float, left: float, right: float) -> Axis:
    """The axis from the first time to the last, which may be equal."""
    return Axis(low_s, high_s, left, right) if high_s > low_s else Axis(low_s - 0.5, high_s + 0.5, left, right)


def frame(
    canvas: Canvas,
    box: Box,
    scale: Axis | None = None,
    *,
    intervals_max: int = 4,
    whole_numbers: bool = False,
    grid: bool = False,
) -> None:
    """Draw the left and lower border, with the values on the left.

    Args:
        canvas: to draw on.
        box: the area of the curve.
        scale: the axis of the values; None if there are no values.
        intervals_max: maximum number of intervals between labels.
        whole_numbers: label only whole numbers.
        grid: whether to draw lines through the box at the labels.
    """
    canvas.down(box, box.left, SOFT)
    canvas.across(box, box.bottom, SOFT)
    if scale is None:
        return
    ticks = scale.ticks(intervals_max, whole_numbers=whole_numbers)
    for tick, label in zip(ticks, scale.labels(ticks), strict=True):
        y = scale.at(tick)
        if grid:
            canvas.across(box._replace(left=box.left + PT), y, _GRID)
        canvas.across(Box(box.left - TICK, y, box.left, y), y, SOFT)
        canvas.text((box.left - 6 * PT, y), label, LABEL_PT, SOFT, anchor="rm")


def time_ticks(canvas: Canvas, box: Box, time: Axis) -> None:
    """Mark the times on the lower border."""
    for at_s in named_times(time):
        canvas.down(Box(box.left, box.bottom, box.right, box.bottom + TICK), time.at(at_s), SOFT)


def times(canvas: Canvas, box: Box, time: Axis) -> None:
    """Label the time axis; Unix times are shown as times of day, with dates if needed."""
    ticks = named_times(time)
    labels, title = time.labels(ticks), "plant time, s"
    if time.low >= UNIX_FROM_S:
        within_a_day = time.high - time.low <= _DAY_S
        form = "%H:%M:%S" if within_a_day else "%m-%d %H:%M"
        labels = [f"{datetime.fromtimestamp(at_s, UTC):{form}}" for at_s in ticks]
        title = f"time {'on' if within_a_day else 'from'} {datetime.fromtimestamp(time.low, UTC):%Y-%m-%d}, UTC"
    for at_s, label in zip(ticks, labels, strict=True):
        canvas.text((time.at(at_s), box.bottom + 6 * PT), label, LABEL_PT, SOFT, anchor="mt")
    canvas.text(((box.left + box.right) / 2, box.bottom + 18 * PT), title, 9, SOFT, anchor="mt")


def parts(points: Sequence[Point], scale: Axis, *, stepped: bool = False) -> Iterator[list[Point]]:
    """The parts of the curve between unknown values; stepped if a value holds until the next."""
    part: list[Point] = []
    for x, value in points:
        if not math.isfinite(value):
            yield part
            part = []
            continue
        if stepped and part:
            part.append((x, part[-1][1]))
        part.append((x, scale.at(value)))
    yield part


def named_times(time: Axis) -> list[float]:
    """The times to label: round numbers, or round times of day for Unix time."""
    span_s = time.high - time.low
    if time.low < UNIX_FROM_S or span_s < 2 * _CLOCK_STEPS_S[0]:
        return time.ticks(_TIMES_MAX)
    days = _DAY_S * math.ceil(span_s / _DAY_S / _TIMES_MAX)
    step_s = next((step_s for step_s in _CLOCK_STEPS_S if span_s <= step_s * _TIMES_MAX), days)
    return [float(at_s) for at_s in range(math.ceil(time.low / step_s) * step_s, math.floor(time.high) + 1, step_s)]


PLOTTED = ("coherence", "gas", "rsi", "action_cost", "delta_lambda", "delta_entropy", "gravity_wells")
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
_GOOD, _REPAIRED = "#1a7f37", "#bc4c00"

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
    plotted, history = shown(PLOTTED, record.catalogue), record.history
    isolations = _isolations(record)
    lanes = list(dict.fromkeys(isolation.node for isolation in isolations))[:_LANES_MAX]
    first = _TOP + _RIBBON_HEIGHT + len(lanes) * _LANE + _ROW - _ROW_HEIGHT
    canvas = Canvas(_WIDTH, round(first + _ROW * (len(plotted) - 1) + _ROW_HEIGHT + _BELOW))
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
    for row, name in enumerate(plotted):
        top = first + row * _ROW
        box = Box(_LEFT, top, _RIGHT, top + _ROW_HEIGHT)
        _kpi(canvas, box, record, time, name)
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


def _isolations(record: RunRecord) -> Sequence[Isolation]:
    """The isolations of bad nodes, without those of test faults."""
    isolations = record.timeline().isolations
    return [isolation for isolation in isolations if isolation.verified and isolation.probe is None]


def _title(canvas: Canvas, record: RunRecord, isolations: Sequence[Isolation]) -> None:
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


def _lane(canvas: Canvas, box: Box, time: Axis, node: str, isolations: Sequence[Isolation]) -> None:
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


def _kpi(canvas: Canvas, box: Box, record: RunRecord, time: Axis, name: str) -> None:
    history, kpi = record.history, record.catalogue[name]
    values = history.values.get(name, [])
    finite = [value for value in values if math.isfinite(value)]
    _bands(canvas, box, history, time, alpha=0.2)
    _heading(canvas, box, kpi)
    if finite:
        scale = _scale(box, kpi, finite)
        _limits(canvas, box, scale, kpi)
        _marks(canvas, box, record, time)
        frame(canvas, box, scale, whole_numbers=kpi.limit is None)
        points = [(time.at(at_s), value) for at_s, value in zip(history.plant_time_s, values, strict=False)]
        canvas.curve(box, parts(points, scale, stepped=name in COUNTED), LINE, 1.4)
        _last(canvas, box, scale, kpi, values[-1])
    else:
        _marks(canvas, box, record, time)
        frame(canvas, box)
        canvas.text(((box.left + box.right) / 2, (box.top + box.bottom) / 2), "not known", 9, SOFT, anchor="mm")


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
    for item in record.events:
        mark = MARKS.get(item.event.kind)
        if mark is not None and time.low <= item.event.at_s <= time.high:
            canvas.down(box, time.at(item.event.at_s), mark.colour, 0.9, mark.style or SOLID)


def _last(canvas: Canvas, box: Box, scale: Axis, kpi: Kpi, last: float) -> None:
    if not math.isfinite(last):
        return
    outside = kpi.limit is not None and kpi.limit.status(last) is not KpiStatus.HEALTHY
    colour = _CRITICAL_LIMIT if outside else LINE
    canvas.text((box.right + 5 * PT, scale.at(last)), f"{last:.3g}", 8.5, colour, bold=True, anchor="lm")


def _legend(canvas: Canvas, record: RunRecord) -> None:
    """Draw the legend of lines and colours, in columns of two below the times."""
    present = {item.event.kind for item in record.events}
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
