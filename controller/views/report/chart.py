"""Gives IACE's pictures their common style. Importing matplotlib takes a while, so import this only to draw."""

import io
import logging
import warnings
from collections.abc import Sequence
from datetime import UTC, datetime

# In a sandbox without a home, its import advises a folder for its cache.
logging.getLogger("matplotlib").setLevel(logging.ERROR)

import matplotlib as mpl  # noqa: E402 - see above
from matplotlib.axes import Axes  # noqa: E402
from matplotlib.dates import AutoDateLocator, ConciseDateFormatter, date2num  # noqa: E402
from matplotlib.figure import Figure  # noqa: E402

from metrics.number_text import UNIX_FROM_S  # noqa: E402
from metrics.time_text import DAY_S  # noqa: E402

DPI = 110  # `own_files.py` recognises our pictures by it
INK = "#24292f"
SOFT = "#6e7781"
LINE = "#0b5cad"

mpl.rcdefaults()  # a user's matplotlibrc must not change a report
mpl.rcParams.update(
    {
        "text.parse_math": False,  # names may have a dollar sign
        "text.color": INK,
        "font.size": 8,
        "axes.edgecolor": SOFT,
        "axes.labelcolor": SOFT,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "axes.titlelocation": "left",
        "axes.titlesize": 9.5,
        "axes.titleweight": "bold",
        "axes.titley": 1.0,  # or each title is measured to find its place
        "axes.formatter.useoffset": False,
        "xtick.color": SOFT,
        "ytick.color": SOFT,
        "lines.linewidth": 1.4,
        "legend.frameon": False,
    }
)


def stacked(width: float, heights: Sequence[float], *, top: float, bottom: float) -> tuple[Figure, list[Axes]]:
    """A figure with charts of these heights below each other. All lengths are inches, and include a chart's title."""
    height = top + sum(heights) + bottom
    figure = Figure((width, height), DPI)
    rows = []
    lower_edge = height - top
    for row_height in heights:
        lower_edge -= row_height
        title_height = 0.3 if row_height >= 1.0 else 0.03
        area = (0.95 / width, lower_edge / height, 1.0 - 2.1 / width, (row_height - title_height) / height)
        rows.append(figure.add_axes(area))
    return figure, rows


def show_times(rows: Sequence[Axes], from_s: float, until_s: float) -> None:
    """Let all rows span this time, and label the last. Unix times are shown as times of day."""
    margin_s = 0.0 if until_s > from_s else 0.5
    for row in rows:
        row.set_xlim(from_s - margin_s, until_s + margin_s)
        row.set_xticks([])
    if from_s < UNIX_FROM_S:
        rows[-1].secondary_xaxis("bottom").set_xlabel("seconds since the start")
        return
    epoch = date2num(datetime.fromtimestamp(0, UTC))  # type: ignore[no-untyped-call]
    days = rows[-1].secondary_xaxis("bottom", (lambda s: epoch + s / DAY_S, lambda d: (d - epoch) * DAY_S))  # type: ignore[operator]
    locator = AutoDateLocator(UTC, minticks=3)  # type: ignore[no-untyped-call]
    days.xaxis.set_major_locator(locator)
    days.xaxis.set_major_formatter(ConciseDateFormatter(locator, UTC))  # type: ignore[no-untyped-call]
    days.set_xlabel("time, UTC")


def label_end(row: Axes, value: float, text: str, colour: str) -> None:
    """Write a text beside the right end of a curve."""
    row.text(1.008, value, text, color=colour, weight="bold", va="center", transform=row.get_yaxis_transform())


def png(figure: Figure) -> bytes:
    """The picture as PNG; equal pictures are equal bytes on one machine."""
    file = io.BytesIO()
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # such as of letters that the font lacks
        figure.savefig(file, format="png", metadata={"Software": None}, pil_kwargs={"compress_level": 3})
    return file.getvalue()
