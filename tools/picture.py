"""Draw docs/pictures/run.svg: the terminal of a real run, `iace run --scenario byzantine-node`, as rich exports it.

Nothing is staged: it is a normal run, and both views are drawn by its console. The live view is from shortly after the
isolation of the node, and below it is the summary at the end. Repeat this after every change of the console; the same
code gives the same picture, which tests/project/test_docs.py checks.
"""

import contextlib
import io
import sys
import tempfile
from collections.abc import Collection, Sequence
from itertools import count
from pathlib import Path

from rich.console import Console
from rich.text import Text

from controller.cluster.plants.embedded import load_scenario
from controller.config import loader as configuration
from controller.config.settings import Config
from controller.loop.run import Job, execute
from controller.views.report import progress
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.progress import RunConsole
from controller.views.report.run_record import KpiHistory, RunRecord
from state.machine.event import Event, EventKind, Phase

SCENARIO = "byzantine-node"
TARGET = Path(__file__).resolve().parents[1] / "docs" / "pictures" / "run.svg"
WIDTH = 80
LATER_TICKS = 40  # so that the dip of the KPIs and their recovery are visible


class PictureConsole(RunConsole):
    """The console of a run, which copies two of its views onto `paper`."""

    def __init__(self, config: Config, paper: Console) -> None:
        # An invisible terminal, redrawn at every tick, so that the picture does not depend on the machine.
        screen = Console(file=io.StringIO(), force_terminal=True, width=WIDTH, markup=False, highlight=False)
        super().__init__(config.catalogue(), console=screen, clock=count().__next__)
        self._paper = paper
        self._ticks_left: int | None = None

    def event(self, event: Event, wall_time: str = "", calendar: PlantCalendar | None = None) -> None:
        """Record when the scenario's node is isolated; Phase III isolates another one for its own test."""
        super().event(event, wall_time, calendar)
        if event.kind is EventKind.ISOLATION_VERIFIED and self._status.stage is Phase.GOVERNING:
            self._ticks_left = LATER_TICKS

    def tick(self, history: KpiHistory, isolated: Collection[str] = ()) -> None:
        """Copy the live view, once."""
        super().tick(history, isolated)
        if self._ticks_left is not None:
            self._ticks_left -= 1
            if self._ticks_left == 0:
                self._paper.print(progress.live_view(self._status))
                self._paper.print(
                    Text(f"\n … {LATER_TICKS} ticks after the isolation; and at the end:\n", "dim italic")
                )

    def finish(self, record: RunRecord, paths: Sequence[Path]) -> None:
        """Copy the summary."""
        super().finish(record, paths)
        self._paper.print(progress.summary(record, paths))


def draw() -> tuple[str, int]:
    """The picture, and the run's exit code; always with the default configuration."""
    config = configuration.load(None, {}, {})
    paper = Console(record=True, file=io.StringIO(), force_terminal=True, width=WIDTH, markup=False, highlight=False)
    paper.print(Text(f"$ iace run --scenario {SCENARIO}", "bold"))
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        job = Job(config, load_scenario(SCENARIO), Path(".iace"), Path("reports"), dry_run=False)
        with PictureConsole(config, paper) as console:
            finished = execute(job, console)
    svg = paper.export_svg(title=f"iace run --scenario {SCENARIO}", unique_id="iace")
    return svg, int(finished.outcome.code)


def main() -> int:
    """Draw the picture into the documentation; returns the run's exit code."""
    svg, code = draw()
    TARGET.write_text(svg, encoding="utf-8")
    print(f"{TARGET}: {len(svg)} characters, exit code {code}")
    return code


if __name__ == "__main__":
    sys.exit(main())
