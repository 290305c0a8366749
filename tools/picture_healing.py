"""Draws docs/pictures/healing.png: the drift of the scenario `heal-lambda`, in one run with healing and one without.

Both are normal runs with the same seed and the defaults of a real cluster, which makes no preventive trials.
"""

import io
import tempfile
from collections.abc import Sequence
from pathlib import Path

from matplotlib.axes import Axes

from controller.cluster.plants.embedded import load_scenario
from controller.config import loader
from controller.loop.run import Job, execute
from controller.views.report import chart
from controller.views.report.plots import parameter_row
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import RunRecord
from controller.views.report.run_summary import limit_text

SCENARIO = "heal-lambda"
TARGET = Path(__file__).resolve().parents[1] / "docs" / "pictures" / "healing.png"
TITLES = {"gas": "GAS, the alignment of the nodes", "action_cost": "I_eff, the cost of a transaction"}
WITHOUT_COLOUR, LIMIT_COLOUR = "#cf222e", "#bf8700"
TICKS = 240  # of the governing window; the picture shows only that


class RecordingConsole(RunConsole):
    """A silent console that keeps the record of its run."""

    record: RunRecord

    def finish(self, record: RunRecord, paths: Sequence[Path]) -> None:
        """Keep the record."""
        del paths
        self.record = record


def recorded(*, heals: bool) -> RunRecord:
    """The record of a run, cut to its last ticks."""
    settings = {"healing": {"enabled": heals, "preventive": False, "auto_apply": False}, "schedule": {"ticks": TICKS}}
    config = loader.load(None, settings, {})
    console = RecordingConsole(config.catalogue(), stream=io.StringIO())
    with tempfile.TemporaryDirectory() as name:
        execute(Job(config, load_scenario(SCENARIO), Path(name, "data"), Path(name, "report"), dry_run=False), console)
    console.record.history.trim(TICKS)
    return console.record


def kpi_row(row: Axes, name: str, healed: RunRecord, unhealed: RunRecord) -> None:
    """Draw a KPI of both runs, with its limit."""
    kpi = healed.catalogue[name]
    row.set_title(TITLES[name])
    row.set_title(f"healthy {limit_text(kpi)}", loc="right", size=8, weight="normal", color=LIMIT_COLOUR)
    if kpi.limit is not None:
        row.axhline(kpi.limit.healthy, color=LIMIT_COLOUR, linewidth=1.1, linestyle="dashed")
    for record, label, colour in ((unhealed, "without healing", WITHOUT_COLOUR), (healed, "with healing", chart.LINE)):
        series = record.history.values[name]
        row.plot(record.history.plant_time_s, series, color=colour)
        chart.label_end(row, series[-1], label, colour)


def draw() -> bytes:
    """The picture as PNG."""
    healed = recorded(heals=True)
    unhealed = recorded(heals=False)
    figure, rows = chart.stacked(9.0, [1.4] * 3, top=0.55, bottom=0.55)
    codes = [int(record.final_outcome().code) for record in (healed, unhealed)]
    title = f"The same simulated drift: exit code {codes[0]} with healing, {codes[1]} without"
    figure.suptitle(title, size=13, weight="bold")
    for row, name in zip(rows, TITLES, strict=False):
        kpi_row(row, name, healed, unhealed)
    parameter_row(rows[-1], healed, ("lambda1", "lambda2"))
    chart.show_times(rows, healed.history.plant_time_s[0], healed.history.plant_time_s[-1])
    return chart.png(figure)


if __name__ == "__main__":
    TARGET.write_bytes(draw())
