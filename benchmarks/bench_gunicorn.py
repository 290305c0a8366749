"""Measures what the users of busy gunicorn servers get behind a tuned HAProxy, alone and with IACE.

    python benchmarks/bench_gunicorn.py    # about five minutes

Everything is real and runs in real time, but the handlers sleep instead of computing. Each case has four servers with
two synchronous workers each. All cases run side by side, and both setups of a case get the same requests at the same
pace. After a healthy time, one server becomes faulty until the end. The figures are the users' own records.

A machine that is too busy to send the requests in time spoils the run: nothing is saved, and the exit code is 1.

A request sleeps for half a second on average, a fifth are POSTs, and HAProxy has `maxconn 2` for each server. The
*load* is the share of the time for which healthy workers are busy. The fault begins after 75 s, and lasts for 150 s.
"""

import argparse
import math
import random
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

import figures
import numpy as np

from testbed.real.fleet_governor import iace_govern
from testbed.real.gunicorn_service import PATIENCE_S, Answer, Replica, Service
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.rivals_setups import BEST_HAPROXY

SERVERS = ("web1", "web2", "web3", "web4")
WORKERS = 2
BAD_SERVER = "web2"
LOADS = (0.5, 0.8)  # the share of the time for which the workers of healthy servers are busy
FAULTS = {
    "fails half of its requests": {"errors": 0.5},
    "is four times slower": {"times": 4.0},
    "hangs for 20 s in each request": {"late_s": 20.0},
}
WORK_S = 0.5  # the mean of a request
WORK_SHAPE = 4.0  # of its gamma distribution
POST_SHARE = 0.2  # HAProxy cannot retry these
HEALTHY_S = 75.0
STAGGER_S = 0.1  # between the setups, or the same one would always wait for the processor
LATE_MAX_S = 0.1  # within which 99 % of the requests must be sent
TUNING = (*BEST_HAPROXY, "timeout server 5s", "timeout check 2s", "timeout queue 10s", "option abortonclose")
CONFIG = '[plant]\nkind = "fleet"\n[fleet.actuator]\nkind = "haproxy"\nsockets = ["{socket}"]\nbackends = "all"\n'


class Case(NamedTuple):
    """A row of the table."""

    load: float
    fault: str


CASES = [Case(load, fault) for load in LOADS for fault in FAULTS]
Site = Mapping[Case, Service]


def measure(directory: Path, fault_s: float, seed: int) -> tuple[list[Sequence[object]], float]:
    """Run all cases without and with IACE. Return the table, and within what delay 99 % of the requests were sent."""
    with ExitStack() as stack:
        _, alone = _start_site(stack, directory / "alone", seed)
        haproxy, governed = _start_site(stack, directory / "governed", seed)
        config = directory / "iace.toml"
        config.write_text(CONFIG.format(socket=haproxy.socket))
        iace = iace_govern(config, HEALTHY_S + fault_s + 300.0)
        stack.callback(iace.stop)
        iace.start()
        services = [(case, site[case]) for case in CASES for site in (alone, governed)]
        for _, service in services:
            stack.enter_context(service)
            time.sleep(STAGGER_S)
        time.sleep(HEALTHY_S)
        failed_at = time.monotonic()
        for case, service in services:
            service.replicas[BAD_SERVER].set_fault(**FAULTS[case.fault])
        time.sleep(fault_s + PATIENCE_S)  # so that the last requests that count meet the same load
        for _, service in services:
            service.stop_arrivals()

    def row(cases: Sequence[Case], fault: str, start_time: float, end_time: float) -> Sequence[object]:
        without, with_iace = (
            [answer for case in cases for answer in site[case].answers if start_time <= answer.sent_at < end_time]
            for site in (alone, governed)
        )
        cells = map(" → ".join, zip(_summary(without), _summary(with_iace), strict=True))
        return f"{100 * cases[0].load:.0f} %", fault, f"{len(with_iace):,}", *cells

    rows: list[Sequence[object]] = [("load", "one server", "requests", "failed, %", "mean wait, s", "p99 wait, s")]
    for load in LOADS:
        cases = [case for case in CASES if case.load == load]
        rows.append(row(cases, "is still healthy", -math.inf, failed_at - PATIENCE_S))
        rows += [row([case], case.fault, failed_at, failed_at + fault_s) for case in cases]
    for case, service in governed.items():
        print(
            f"{case.load:.0%} load, {BAD_SERVER} {case.fault}: drained {', '.join(sorted(service.drained)) or 'none'}"
        )
    return rows, float(np.percentile([answer.late_s for _, service in services for answer in service.answers], 99))


def _start_site(stack: ExitStack, directory: Path, seed: int) -> tuple[HAProxyServer, Site]:
    """Start a tuned HAProxy with a backend for each case. The backend's name is the seed of its users."""
    names = {case: f"case{number}-seed{seed}" for number, case in enumerate(CASES)}
    replicas = {
        name: {server: Replica(directory / name / server, WORKERS) for server in SERVERS} for name in names.values()
    }
    all_replicas = [replica for servers in replicas.values() for replica in servers.values()]
    pool = stack.enter_context(ThreadPoolExecutor(len(SERVERS)))
    stack.callback(lambda: list(pool.map(Replica.stop, all_replicas)))
    for replica in all_replicas:
        replica.start()
    backends = {
        name: {server: f"{replica.address} weight 100 check maxconn {WORKERS}" for server, replica in servers.items()}
        for name, servers in replicas.items()
    }
    haproxy = HAProxyServer(directory / "haproxy", backends)
    tuned = haproxy.config.read_text().replace("option httpchk", "\n  ".join([*TUNING, "option httpchk"]))
    haproxy.config.write_text(tuned.replace("\nglobal\n", "\nglobal\n  nbthread 1\n"))
    stack.enter_context(haproxy)
    site = {}
    for case, name in names.items():
        site[case] = Service(haproxy, name, replicas[name], case.load * WORKERS * len(SERVERS) / WORK_S)
        site[case].path = _draw_path
        site[case].watch_s = 2.0
    return haproxy, site


def _draw_path(draw: random.Random) -> str:
    route = "/order" if draw.random() < POST_SHARE else "/report"
    return f"{route}?seconds={draw.gammavariate(WORK_SHAPE, WORK_S / WORK_SHAPE):.6f}"


def _summary(answers: Sequence[Answer]) -> tuple[str, str, str]:
    """The share of failures in %, and the mean and the 99th percentile of the waits of all requests."""
    waits_s = [answer.took_s for answer in answers]
    failed = np.mean([answer.status != HTTPStatus.OK for answer in answers])
    return f"{100 * failed:.1f}", f"{np.mean(waits_s):.2f}", f"{np.percentile(waits_s, 99):.1f}"


def main() -> None:
    """Print the table. Each cell has the figure without IACE, and then with it."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--fault-s", type=float, default=150.0, help="for how long the faults are measured")
    parser.add_argument("--seed", type=int, default=1, help="of the requests")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the logs and IACE's data in this new folder")
    figures.add_save_option(parser)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="iace-") as name:
        rows, late_s = measure((options.keep or Path(name)).absolute(), options.fault_s, options.seed)
    figures.publish("gunicorn", {"users": rows}, options.save if late_s <= LATE_MAX_S else None)
    if late_s > LATE_MAX_S:
        raise SystemExit(f"Spoilt: 1 % of the requests were sent over {late_s:.2f} s late. Use a quieter machine.")


if __name__ == "__main__":
    main()
