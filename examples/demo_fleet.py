"""Demonstrates in two minutes how IACE governs servers behind HAProxy: `make demo-fleet`.

Two equal shops have clients. One server of each fails in the same way, which its health check does not detect. IACE
governs only the first shop: it drains the server, restarts it, and lets it return. Everything runs on this machine, at
free loopback ports, and ends with the demo. The configuration, the files of IACE and a picture of the run remain.

    python examples/demo_fleet.py --picture docs/pictures/fleet-run.png    # renews the picture in the manual
"""

import argparse
import json
import signal
import sys
import tempfile
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from matplotlib.colors import LinearSegmentedColormap

from controller.views.report import chart
from controller.views.report.event_text import sentence
from state.journal.journal import Journal
from state.machine.event import EventKind
from testbed.real import background_processes
from testbed.real.child_process import ChildProcess
from testbed.real.fleet_governor import iace_govern
from testbed.real.fleet_load import Outcomes
from testbed.real.fleet_servers import Fault
from testbed.real.fleet_stack import FleetStack, missing_packages
from testbed.real.server_watch import LOOK_EVERY_S, Move, ServerWatch

GOVERNED, ALONE = "shop", "shop-alone"
SERVERS, RATE = 8, 40.0
FAULTY, FAULT = "s3", Fault(delay_s=0.4, error_share=0.3)
READY_S = 90.0  # time for IACE until it governs
FAULT_FROM_S, ENDS_S = 15.0, 120.0  # after that
PROBATION = "[isolation]\nprobation_ticks = 20  # healthy seconds until the verdict on a repair; 60 by default"
RESTART = Path(__file__).with_name("demo_restart.py")
REPORT_EVERY_S = 5.0

POOR_S = 0.15
BIN_S = 2.5

_GOOD, _POOR, _DRAINED = "#a7dcb4", "#cf222e", "#d0d7de"
_WITH, _WITHOUT = "#1a7f37", "#cf222e"


class Demo:
    """Runs the two shops through a failure, and reports the events.

    Attributes:
        out_s, back_s: first drain and last return of the failing server, seconds from the start.
        restarted_s, helped_s: when its restart ended, and when IACE found that this had helped; likewise.
    """

    def __init__(self, stack: FleetStack, governor: ChildProcess, journal: Path) -> None:
        self._journal = journal
        self._next_event = 1
        self.restarted_s: float | None = None
        self.helped_s: float | None = None
        self._stack = stack
        self._governor = governor
        self._watch = ServerWatch(stack, [GOVERNED])
        self._start_s = time.time()
        self._reported_s = 0.0
        self.out_s: float | None = None
        self.back_s: float | None = None

    def run(self) -> None:
        """Run from healthy shops through the failure to the verdict on the repair."""
        self._report_until(FAULT_FROM_S)
        self._stack.suffer(FAULT, server=FAULTY)
        errors, late_ms = f"{100 * FAULT.error_share:.0f} %", f"{1000 * FAULT.delay_s:.0f} ms"
        self._say(f"Server {FAULTY} fails in both shops: {errors} of its answers are errors, and the others come")
        self._say(f"{late_ms} later. Its health check is still green.")
        self._report_until(ENDS_S)

    def sum_up(self) -> None:
        """Print the effect on the clients of both shops since the start of the failure."""
        print()
        if self.out_s is None:
            print(f"IACE has not drained {FAULTY}.")
        else:
            print(f"IACE drained {FAULTY} {self.out_s - FAULT_FROM_S:.0f} s after its failure started.")
        if self.back_s is not None:
            print(f"It was restarted, and back after {self.back_s - FAULT_FROM_S:.0f} s. Its twin still fails.")
        for name, fleet in (("With", GOVERNED), ("Without", ALONE)):
            failed, within = _client_view(self._outcomes(fleet, FAULT_FROM_S, ENDS_S))
            print(f"{name} IACE {failed} of all requests failed since the failure, and 95 % had ended within {within}.")

    def picture(self) -> bytes | None:
        """The run as PNG; None if the failing server was not drained, restarted and readmitted."""
        if self.out_s is None or self.back_s is None or self.restarted_s is None:
            return None
        return fleet_png(
            FleetRun(
                begin_s=self._start_s,
                seconds=time.time() - self._start_s,
                faulty=FAULTY,
                fault=(FAULT_FROM_S, self.restarted_s),
                drained=(self.out_s, self.back_s),
                governed=self._stack.outcomes(GOVERNED),
                alone=self._stack.outcomes(ALONE),
            )
        )

    def _report_until(self, end_s: float) -> None:
        """Report drained servers and the clients' view, until `end_s` or until the repair has helped."""
        while (now_s := time.time() - self._start_s) < end_s:
            if self.helped_s is not None:
                return
            self._governor.check()
            for move in self._watch.look():
                self._report_move(move)
            self._report_repair(now_s)
            if now_s >= self._reported_s + REPORT_EVERY_S:
                views = [_client_view(self._outcomes(fleet, self._reported_s, now_s)) for fleet in (GOVERNED, ALONE)]
                self._say("".join(f"{failed:>7}{within:>10}      " for failed, within in views).rstrip())
                self._reported_s = now_s
            time.sleep(LOOK_EVERY_S)

    def _report_repair(self, now_s: float) -> None:
        with closing(Journal(self._journal, read_only=True)) as journal:
            events = [entry.event for entry in journal.entries(self._next_event)]
        self._next_event += len(events)
        for event in events:
            if event.kind is EventKind.REPAIR_PROGRAM_INTENDED:
                self._say(f"The fault has not spread, and {event.data['node']} has no open requests: IACE restarts it.")
            elif event.kind is EventKind.REPAIR_PROGRAM_ENDED:
                self.restarted_s = now_s
            elif event.kind is EventKind.REPAIR_JUDGED:
                self.helped_s = now_s if event.data["helped"] else None
                self._say(f"IACE's verdict: {sentence(event)}.")

    def _report_move(self, move: Move) -> None:
        at_s = move.at_s - self._start_s
        if move.out:
            self._say(f"IACE drains {move.server}: HAProxy sends it no new requests.")
        else:
            self._say(f"IACE readmits {move.server} on probation, with a part of its requests.")
        if move.server == FAULTY and move.out:
            self.out_s, self.back_s = self.out_s or at_s, None
        elif move.server == FAULTY:
            self.back_s = at_s

    def _outcomes(self, fleet: str, begin_s: float, end_s: float) -> Outcomes:
        return self._stack.outcomes(fleet).between(self._start_s + begin_s, self._start_s + end_s)

    def _say(self, text: str) -> None:
        print(f"{time.time() - self._start_s:5.0f} s   {text}", flush=True)


def _client_view(outcomes: Outcomes) -> tuple[str, str]:
    """The clients' view: the share of failed requests, and the time in which 95 % had an answer."""
    return f"{100 * outcomes.bad_share:.1f} %", f"{1000 * outcomes.latency_quantile_s(0.95):.0f} ms"


def show(directory: Path, output: Path, picture: Path) -> bool:
    """Run the demo; returns whether IACE has repaired the failing server.

    Args:
        directory: for the files of the shops.
        output: for the configuration and the files of IACE.
        picture: the file to draw.
    """
    life_s = READY_S + ENDS_S
    print("Starting two shops, HAProxy and IACE, which observes them first ...", flush=True)
    shops = {GOVERNED: "", ALONE: ""}
    with FleetStack(directory, shops, servers=SERVERS, rate=RATE, seconds=life_s, watched=False) as stack:
        restart = json.dumps([sys.executable, str(RESTART), str(stack.control_port), GOVERNED])
        config = stack.write_config(GOVERNED, output / "iace.toml", f"[repair]\ncommand = {restart}\n{PROBATION}")
        governor = iace_govern(config, life_s)
        stack.start(governor, READY_S)
        print(f"Each has {SERVERS} servers and {RATE:.0f} requests a second. IACE governs the first one, configured by")
        print(f"    {config}\n")
        print("          with IACE              without IACE")
        print("   time    failed  95 % in        failed  95 % in")
        demo = Demo(stack, governor, output / "iace" / "data" / "govern" / "journal.db")
        demo.run()
        demo.sum_up()
        if png := demo.picture():
            picture.write_bytes(png)
            print(f"A picture of this run: {picture}")
    print(f"IACE's journal is in {output / 'iace'}")
    return demo.helped_s is not None


def main() -> int:
    """Run the demo; 1 if it fails."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--picture", type=Path, metavar="FILE", help="where to draw the run (default: beside its files)"
    )
    options = parser.parse_args()
    if missing := missing_packages(watched=False):
        print(f"The demo needs programs that are not installed. On Debian: apt install {missing.replace(',', '')}")
        return 1
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # end the programs then as well
    background_processes.mark()
    output = Path(tempfile.mkdtemp(prefix="iace-demo-"))
    with tempfile.TemporaryDirectory(prefix="iace-") as directory:
        try:
            return 0 if show(Path(directory), output, options.picture or output / "fleet.png") else 1
        except RuntimeError as error:
            print(error, file=sys.stderr)
            return 1
        except KeyboardInterrupt:
            print("\nStopped; nothing is left running.")
            return 130
        finally:
            background_processes.end()  # what waits to readmit servers, for an hour without their balancer


@dataclass(frozen=True, slots=True)
class FleetRun:
    """The record of a fleet in which one server failed, beside an equal fleet without IACE.

    Attributes:
        begin_s: start of the picture, time of day.
        seconds: its length.
        faulty: the server that failed.
        fault: when the server started and stopped failing, in seconds from the start.
        drained: when it was drained and readmitted, likewise.
        governed: requests of the fleet with IACE.
        alone: requests of the fleet without.
    """

    begin_s: float
    seconds: float
    faulty: str
    fault: tuple[float, float]
    drained: tuple[float, float]
    governed: Outcomes
    alone: Outcomes


def fleet_png(run: FleetRun) -> bytes:
    """The picture as PNG: one row for each server, and below them the share of poor requests in both fleets."""
    servers = sorted(set(run.governed.server) - {"-"}, key=lambda name: (len(name), name))
    figure, (lanes, curves) = chart.stacked(10.0, [0.5 + 0.25 * len(servers), 2.0], top=0.6, bottom=0.55)
    figure.suptitle(
        f"IACE drains and restarts server {run.faulty}, whose health check stays green", size=13, weight="bold"
    )
    shares = [_poor_shares(run, run.governed, run.governed.server == server)[1] for server in servers]
    colours = LinearSegmentedColormap.from_list("answers", [_GOOD, _POOR]).with_extremes(bad=_DRAINED)
    extent = (0.0, BIN_S * len(shares[0]), len(servers) - 0.5, -0.5)
    lanes.imshow(np.sqrt(shares), colours, vmin=0.0, vmax=1.0, aspect="auto", extent=extent, interpolation="nearest")
    lanes.set_yticks(range(len(servers)), servers)
    lanes.text(run.drained[0], servers.index(run.faulty), "  drained: gets no requests", va="center")

    curves.set_title(f"requests that failed or took over {1000 * POOR_S:.0f} ms, %")
    for requests, label, colour in ((run.alone, "health checks alone", _WITHOUT), (run.governed, "with IACE", _WITH)):
        starts_s, poor = _poor_shares(run, requests, np.ones(len(requests), bool))
        curves.plot(starts_s + BIN_S / 2, 100 * poor, color=colour, label=label)
    curves.legend(loc="lower right", bbox_to_anchor=(1.0, 0.97), ncols=2)

    # The first two labels, and the last two, may be close to each other, so they are on either side of their lines.
    for at_s, label, side in (
        (run.fault[0], f"{run.faulty} starts to fail", "right"),
        (run.drained[0], "drained", "left"),
        (run.fault[1], "restarted", "right"),
        (run.drained[1], "back in service", "left"),
    ):
        for row in (lanes, curves):
            row.axvline(at_s, color=chart.INK, linewidth=0.9, linestyle="dashed")
        lanes.text(at_s, -0.7, label, weight="bold", ha=side)
    chart.show_times([lanes, curves], 0.0, run.seconds)
    return chart.png(figure)


def _poor_shares(run: FleetRun, requests: Outcomes, selected: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The start of each interval, and its share of poor requests among the selected ones; NaN without any."""
    starts_s = BIN_S * np.arange(run.seconds // BIN_S)  # a part of an interval would look like a drain
    interval = ((requests.at_s - run.begin_s) // BIN_S).astype(int)
    selected = selected & (interval >= 0) & (interval < len(starts_s))
    poor = requests.bad | (requests.latency_s > POOR_S)
    total = np.bincount(interval[selected], minlength=len(starts_s))
    bad = np.bincount(interval[selected & poor], minlength=len(starts_s))
    return starts_s, np.divide(bad, total, out=np.full(len(starts_s), np.nan), where=total > 0)


if __name__ == "__main__":
    sys.exit(main())
