"""Builds the parts of IACE's HTML pages: escaped text, tables and timelines. They need no script or other file."""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from html import escape
from importlib.resources import files
from string import Template

import numpy as np

from controller.views.report.event_text import printable
from metrics.number_text import moment

Rows = list[list[str]]
Span = tuple[float, float]  # from and until, s
Lanes = Mapping[str, Mapping[str, Sequence[Span]]]  # by label, the bars of each CSS class

NAME_MAX = 30  # characters in a table, or beside a timeline
LABELS_PX = 230
PLOT_PX = 780
LANE_PX = 20
TICKS_S = (1, 10, 60, 300, 900, 1800, 3600, 10_800, 21_600, 43_200, 86_400, 172_800, 604_800, 2_419_200)


def filled(template: str, **parts: str) -> str:
    """The page of a template in this folder, with the common style and these pieces of HTML."""
    folder = files(__package__)
    style = folder.joinpath("page.css").read_text(encoding="utf-8")
    return Template(folder.joinpath(template).read_text(encoding="utf-8")).substitute(style=style, **parts)


def html_text(text: str) -> str:
    """`text` as HTML that shows it on one line."""
    return escape(printable(text))


def elements(tag: str, texts: Iterable[str]) -> str:
    """An element for each text."""
    return "".join(f"<{tag}>{html_text(text)}</{tag}>" for text in texts)


def table(rows: Rows) -> str:
    """A table; the first row has the headings."""
    lines = [f"<tr>{elements('td' if number else 'th', row)}</tr>" for number, row in enumerate(rows)]
    body = re.sub(r"(?<=\d) (?=s\b|min|h\b|%)|(?<=for) (?=\d)", "&nbsp;", "\n".join(lines))  # not within figures
    return f'<div class="wide"><table>\n{body}\n</table></div>'


def shortened(name: str, length: int = NAME_MAX) -> str:
    """A name without its middle, if it is longer than `length`."""
    return name if len(name) <= length else f"{name[: length // 2 - 1]}…{name[-length // 2 :]}"


def lanes_svg(lanes: Lanes, from_s: float, until_s: float, chart: str = "", chart_px: int = 0) -> str:
    """A timeline with a lane of bars for each label, below the SVG elements `chart`, which are `chart_px` high."""
    height = chart_px + (len(lanes) + 1) * LANE_PX + 4
    parts = [chart]
    for number, (label, kinds) in enumerate(lanes.items()):
        y = chart_px + number * LANE_PX
        parts.append(f'<text x="{LABELS_PX - 8}" y="{y + 13}" text-anchor="end">{html_text(shortened(label))}</text>')
        parts.append(f'<rect class="lane" x="{LABELS_PX}" y="{y}" width="{PLOT_PX}" height="16"/>')
        for kind, spans in kinds.items():
            if path := _bars_path(spans, from_s, until_s, y):
                parts.append(f'<path class="{kind}" d="{path}"/>')
    parts += _axis(from_s, until_s, height)
    picture = f'<svg viewBox="0 0 {LABELS_PX + PLOT_PX + 40} {height}" role="img" aria-label="Timeline">'
    return f'<div class="wide">{picture}{"".join(parts)}</svg></div>'


def _bars_path(spans: Iterable[Span], from_s: float, until_s: float, y: int) -> str:
    """The SVG path of the bars in one lane; each is at least two pixels wide."""
    scale = PLOT_PX / (until_s - from_s)
    pixels = np.zeros(PLOT_PX + 2, np.int8)
    for start_s, end_s in spans:
        if end_s > from_s and start_s < until_s:
            left = max(int((start_s - from_s) * scale), 0)
            pixels[left + 1 : min(max(round((end_s - from_s) * scale), left + 2), PLOT_PX) + 1] = 1
    bars = np.flatnonzero(np.diff(pixels)).reshape(-1, 2).tolist()
    return "".join(f"M{LABELS_PX + left} {y}h{right - left}v16h{left - right}z" for left, right in bars)


def _axis(from_s: float, until_s: float, height: int) -> Iterator[str]:
    scale = PLOT_PX / (until_s - from_s)
    tick_s = next((tick_s for tick_s in TICKS_S if tick_s * scale >= PLOT_PX / 9), until_s - from_s)
    for number in range(math.ceil(from_s / tick_s), math.floor(until_s / tick_s) + 1):
        x = LABELS_PX + (number * tick_s - from_s) * scale
        day, _, time = moment(number * tick_s).partition(" ")
        label = (
            f"{day} s" if time == "s" else day if time == "00:00:00Z" else time.removesuffix("Z").removesuffix(":00")
        )
        yield f'<line x1="{x:.0f}" x2="{x:.0f}" y1="{height - 28}" y2="{height - 20}"/>'
        yield f'<text x="{x:.0f}" y="{height - 6}" text-anchor="middle">{label}</text>'
