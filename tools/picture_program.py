"""Draws docs/pictures/program.png: the real HAProxy of `make demo-heal`, with IACE and without it.

It takes five minutes, and prints the log and the status that the README quotes. The times are those that the
clients have measured.
"""

import tempfile
import time
from pathlib import Path

from controller.views.report import chart
from testbed.recipes.web import Proxy

TARGET = Path(__file__).resolve().parents[1] / "docs" / "pictures" / "program.png"
WITHOUT_COLOUR = "#cf222e"
SCRAPE_S = 2
CALM_S = 40
TROUBLE_S = 240
STEP_S = 5
LAST_ANSWERS_S = 6  # for the requests that are still open at the end


def draw(directory: Path) -> bytes:
    """Run both programs through the trouble, and return the picture as PNG."""
    with Proxy(directory / "governed") as governed, Proxy(directory / "alone") as alone:
        governed.monitor(SCRAPE_S)
        daemon = governed.govern()
        trouble_s = time.time() + CALM_S
        seconds = range(-CALM_S + STEP_S, TROUBLE_S + 1, STEP_S)
        values = []
        for second in seconds:
            time.sleep(max(0.0, trouble_s + second - time.time()))
            if second == 0:
                governed.begin_trouble()
                alone.begin_trouble()
            values.append(governed.value())
        time.sleep(LAST_ANSWERS_S)
        print(daemon.output(), governed.iace("status").stdout)
        figure, (times, parameter) = chart.stacked(9.0, [1.9, 1.1], top=0.5, bottom=0.5)
        for stack, label, colour in ((alone, "without IACE", WITHOUT_COLOUR), (governed, "with IACE", chart.LINE)):
            means_ms = [stack.mean_ms(trouble_s + second - STEP_S, trouble_s + second) for second in seconds]
            times.plot(seconds, means_ms, color=colour)
            chart.label_end(times, means_ms[-1], label, colour)
    figure.suptitle("A real HAProxy gets 2.5 times its usual requests", size=13, weight="bold")
    times.set_title("mean time of a request, ms; a failed one counts as 5 s")
    times.set_xticks([])
    parameter.set_title("maxconn, as IACE sets it")
    parameter.step(seconds, values, where="post", color=chart.LINE)
    parameter.set_xlabel("seconds since the requests rose")
    for row in (times, parameter):
        row.set_xlim(seconds[0], seconds[-1])
        row.set_ylim(bottom=0)
    return chart.png(figure)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="iace-") as name:
        TARGET.write_bytes(draw(Path(name)))
