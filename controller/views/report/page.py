"""Renders IACE's HTML pages, and lays out their timelines. The pages need no script or other file."""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from controller.views.report.event_text import printable
from metrics.number_text import moment

Rows = list[list[str]]
Span = tuple[float, float]  # from and until, s
Lanes = Mapping[str, Mapping[str, Sequence[Span]]]  # by label, the bars of each CSS class

NAME_MAX = 30  # characters in a table, or beside a timeline
LABELS_PX = 230
PLOT_PX = 780
CHART_PX = 52
TICKS_S = (1, 10, 60, 300, 900, 1800, 3600, 10_800, 21_600, 43_200, 86_400, 172_800, 604_800, 2_419_200)


class Chart(NamedTuple):
    """A curve or an area above the lanes of a timeline. Its SVG `path` has the CSS class `kind`."""

    label: str
    scale: str
    kind: str
    path: str


class Timeline(NamedTuple):
    """Charts and lanes over one time axis. Each lane has an SVG path for each CSS class, and each tick its pixel."""

    charts: Sequence[Chart]
    lanes: Mapping[str, Mapping[str, str]]
    ticks: Sequence[tuple[int, str]]


def rendered(template: str, **values: object) -> str:
    """The page of a template in this folder. Every text is escaped, and shown on one line."""
    import jinja2  # noqa: PLC0415 - most callers of this package print only text

    environment = jinja2.Environment(
        loader=jinja2.PackageLoader(__package__, "templates"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=lambda value: printable(value) if type(value) is str else value,
        trim_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters["shortened"] = shortened
    environment.filters["figure_parts"] = re.compile(r"(?<=\d) (?=s\b|min|h\b|%)|(?<=for) (?=\d)").split
    environment.globals.update(LABELS_PX=LABELS_PX, PLOT_PX=PLOT_PX, CHART_PX=CHART_PX)
    return environment.get_template(template).render(values)


def shortened(name: str, length: int = NAME_MAX) -> str:
    """A name without its middle, if it is longer than `length`."""
    return name if len(name) <= length else f"{name[: length // 2 - 1]}…{name[-length // 2 :]}"


def timeline_of(lanes: Lanes, span: Span, charts: Sequence[Chart] = ()) -> Timeline:
    """A timeline with a lane of bars for each label, below these charts."""
    paths = {label: {kind: _bars_path(bars, *span) for kind, bars in kinds.items()} for label, kinds in lanes.items()}
    return Timeline(charts, paths, list(_ticks(*span)))


def _bars_path(spans: Iterable[Span], from_s: float, until_s: float) -> str:
    """The SVG path of the bars in one lane; each is at least two pixels wide."""
    scale = PLOT_PX / (until_s - from_s)
    pixels = np.zeros(PLOT_PX + 2, np.int8)
    for start_s, end_s in spans:
        if end_s > from_s and start_s < until_s:
            left = max(int((start_s - from_s) * scale), 0)
            pixels[left + 1 : min(max(round((end_s - from_s) * scale), left + 2), PLOT_PX) + 1] = 1
    bars = np.flatnonzero(np.diff(pixels)).reshape(-1, 2).tolist()
    return "".join(f"M{LABELS_PX + left} 0h{right - left}v16h{left - right}z" for left, right in bars)


def _ticks(from_s: float, until_s: float) -> Iterator[tuple[int, str]]:
    scale = PLOT_PX / (until_s - from_s)
    tick_s = next((tick_s for tick_s in TICKS_S if tick_s * scale >= PLOT_PX / 9), until_s - from_s)
    for number in range(math.ceil(from_s / tick_s), math.floor(until_s / tick_s) + 1):
        day, _, time = moment(number * tick_s).partition(" ")
        label = {"s": f"{day} s", "00:00:00Z": day}.get(time, time.removesuffix("Z").removesuffix(":00"))
        yield round(LABELS_PX + (number * tick_s - from_s) * scale), label
