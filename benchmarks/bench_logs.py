"""What a verdict on an access log costs: CPU time compared with GoAccess and halog, and memory.

    python benchmarks/bench_logs.py [--lines 1000000] [--memory-lines 10000000] [--formats haproxy nginx_json]
    python benchmarks/bench_logs.py --log haproxy FILE [--log FORMAT FILE ...]

The traffic is generated: 8 servers, 100 requests a second, 60,000 clients, identifiers in the paths. A further log
has 40 minutes of 96 servers in 12 services, with a fault of ten minutes in each service.

CPU time is user
and system time of the whole process, with its start. GoAccess runs as installed, and at its quickest: without
referrers and user agents, and with only the three panels that are nearest to IACE's question. IACE runs before, between
and after these, and the median counts. The lines for the
memory come through a pipe, with ever new paths and clients.
"""

import argparse
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import figures

from testbed.simulated.log_lines import ZERO_S, Request, log_text, stamp, traffic

PART_LINES = 30_000  # five minutes, which are repeated with later times
SERVICES, SERVERS, RATE, LENGTH_S, FAULT_S = 12, 8, 3, 2400, 600  # of the log with many faults
FAULTS = ((2.0, 0.0, 500), (5.0, 0.0, 500), (0.1, 1.0, 404), (1.0, 0.05, 500))  # times as slow; a share with a status
AREAS = ("shop", "cart", "user", "offers", "orders", "help")
PAGES = ("list", "view", "search", "edit", "history", "summary", "count")
CLF_TIME = ("--date-format=%d/%b/%Y", "--time-format=%T")
ISO_TIME = ("--date-format=%Y-%m-%d", "--time-format=%T")
CADDY = (
    '{"ts":"%x.%^","request":{"remote_ip":"%h","method":"%m","uri":"%U","headers":{"User-Agent":["%u"]}},'
    '"duration":"%T","status":"%s","upstream":"%v"}'
)
GOACCESS = {
    "haproxy": ('%^]: %h:%^ [%d:%t.%^] %^ %v %^/%^/%^/%^/%L %s %b %^"%r"', CLF_TIME),
    "nginx_words": ('%h - %^ [%d:%t %^] "%r" %s %b "%R" "%u" %^ %T %v %^', CLF_TIME),
    "ingress_nginx": ('%h - %^ [%d:%t %^] "%r" %s %b "%R" "%u" %^ %T [%^] [%^ %v %^', CLF_TIME),
    "envoy": ('[%dT%t.%^] "%r" %s %^ %^ %b %L %^ "%h" "%u" "%^" "%^" "%v"', ISO_TIME),
    "alb": ('%^ %dT%t.%^ %^ %h:%^ %v %^ %T %^ %s %^ %^ %b "%r" "%u" %^', ISO_TIME),
    "caddy": (CADDY, ("--date-format=%s", "--time-format=%s")),
    "nginx_json": (
        '{"time":"%dT%t+%^","remote_addr":"%h","request":"%r","status":"%s","request_time":"%T","upstream_addr":"%v"}',
        ISO_TIME,
    ),
}
OTHER_PANELS = (
    "VISITORS REQUESTS_STATIC NOT_FOUND HOSTS OS BROWSERS VISIT_TIMES REFERRERS REFERRING_SITES KEYPHRASES "
    "REMOTE_USER CACHE_STATUS GEO_LOCATION ASN MIME_TYPE TLS_TYPE"
)
IACE = (sys.executable, "-m", "controller", "backtest", "--from")


def parts(name: str, lines: int) -> Iterator[bytes]:
    """A log of about so many lines. Repeating an hour's first minutes is much quicker than writing each line."""
    text = log_text(name, traffic(PART_LINES - 1000), "syslog" if name == "haproxy" else None).encode()
    for number in range(-(-lines // (PART_LINES - 1000))):
        part = text
        for minute in range(4, -1, -1) if number and name != "caddy" else ():
            for form in ("%d/%b/%Y:%H:%M:", "%FT%H:%M:"):
                old_s = ZERO_S + 60 * minute
                part = part.replace(stamp(form, old_s).encode(), stamp(form, old_s + 300 * number).encode())
        for hundred in range(ZERO_S // 100, ZERO_S // 100 + 3) if name == "caddy" else ():
            part = part.replace(b'"ts":%d' % hundred, b'"ts":%d' % (hundred + 3 * number))
        yield part


def requests_with_faults(seed: int) -> Iterator[Request]:
    """Yield the requests of services with many routes, in each of which the first server has a fault for a while."""
    rng = random.Random(seed)  # noqa: S311 - generated traffic
    onsets_s = [rng.uniform(930.0, 1150.0) for _ in range(SERVICES)]
    routes = [(f"/{area}/{page}", rng.lognormvariate(2.0, 1.0)) for area in AREAS for page in PAGES]
    count = SERVICES * SERVERS * RATE * LENGTH_S
    weights = [rank**-1.5 for rank in range(1, len(routes) + 1)]
    for number, (path, usual_ms) in enumerate(rng.choices(routes, weights, k=count)):
        at_s = number * LENGTH_S / count
        service, server = divmod(rng.randrange(SERVICES * SERVERS), SERVERS)
        has_fault = server == 0 and 0.0 <= at_s - onsets_s[service] < FAULT_S
        times, bad_share, bad_status = FAULTS[service % len(FAULTS)] if has_fault else (1.0, 0.001, 500)
        yield Request(
            end_s=ZERO_S + at_s,
            service=f"s{service}",
            server=f"10.0.{service}.{server + 1}:8080",
            status=bad_status if rng.random() < bad_share else 200,
            ms=round(times * usual_ms * rng.lognormvariate(0.0, 0.8)),
            path=path,
            client=f"198.51.100.{rng.randrange(1, 251)}",
            number=number,
        )


def ever_new(log: Iterable[bytes]) -> Iterator[bytes]:
    """With other clients and other words in the paths of each part."""
    for number, part in enumerate(log):
        word = bytes(ord("g") + int(digit) for digit in str(number))
        clients = b"%d.%d." % (11 + number // 250, number % 250)
        yield part.replace(b"198.51.", clients).replace(b"/items/", b"/items/%b/" % word)


def cost(command: Iterable[str], feed: Iterable[bytes] = (), source: Path | None = None) -> tuple[float, float]:
    """The CPU seconds and the most megabytes of a command."""
    with open(source or os.devnull, "rb") as file:  # noqa: PTH123
        process = subprocess.Popen(
            list(command), stdin=file if source else subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
        )
    with process:
        if process.stdin:
            process.stdin.writelines(feed)
            process.stdin.close()
        errors = process.stderr.read() if process.stderr else b""
        _, status, usage = os.wait4(process.pid, 0)
    if os.waitstatus_to_exitcode(status):
        sys.exit(f"{process.args} failed: {errors.decode()[-500:]}")
    return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1000


def compare(name: str, path: Path, folder: Path) -> list[str]:
    """A row of the table."""
    runs, rivals_s = [cost((*IACE, str(path)))], []
    if shutil.which("goaccess"):
        log_format, times = GOACCESS[name]
        command, report = ("goaccess", str(path), *times, "-q", "--no-progress"), folder / "out.json"
        fewer_fields = log_format.replace("%R", "%^").replace("%u", "%^")
        fewer_panels = [f"--ignore-panel={panel}" for panel in OTHER_PANELS.split()]
        for fields, panels in ((log_format, []), (fewer_fields, fewer_panels)):
            rivals_s.append(cost((*command, f"--log-format={fields}", *panels, "-o", str(report)))[0])
            if unread := json.loads(report.read_bytes())["general"]["failed_requests"]:
                sys.exit(f"GoAccess could not read {unread:,} lines of {path} as {name}")
            runs.append(cost((*IACE, str(path))))
    times_s, megabytes = sorted(time_s for time_s, _ in runs), max(peak_mb for _, peak_mb in runs)
    iace_s = statistics.median(times_s)
    row = [name, f"{path.stat().st_size / 1e6:.0f} MB", f"{iace_s:.1f} s", f"{times_s[0]:.1f} to {times_s[-1]:.1f} s"]
    row += [f"{megabytes:.0f} MB", *([f"{time_s:.1f} s" for time_s in rivals_s] or ["–", "–"])]
    has_halog = name == "haproxy" and shutil.which("halog")
    return [*row, f"{cost(('halog', '-srv'), source=path)[0]:.1f} s" if has_halog else "–"]


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--lines", type=int, default=300_000)
    parser.add_argument("--memory-lines", type=int, default=1_000_000)
    parser.add_argument("--formats", nargs="*", choices=GOACCESS, default=list(GOACCESS))
    parser.add_argument("--log", nargs=2, action="append", default=[], metavar=("FORMAT", "FILE"), help="only this log")
    parser.add_argument("--seed", type=int, default=1, help="of the log with many faults")
    figures.add_save_option(parser)
    options = parser.parse_args()
    if any(name not in GOACCESS for name, _ in options.log):
        parser.error(f"--log: expected one of the formats {', '.join(GOACCESS)}")
    rows = [["log", "size", "IACE, median", "its range", "its memory", "GoAccess", "GoAccess, tuned", "halog -srv"]]
    tables = {"formats": rows}
    with tempfile.TemporaryDirectory() as folder:
        for name, log_path in options.log:
            rows.append(compare(name, Path(log_path), Path(folder)))
        for name in () if options.log else options.formats:
            with (path := Path(folder, "access.log")).open("wb") as file:
                file.writelines(parts(name, options.lines))
            rows.append(compare(name, path, Path(folder)))
        if not options.log:
            with (path := Path(folder, "faults.log")).open("w", encoding="utf-8") as text:
                text.writelines(
                    log_text("haproxy", [request], "syslog") for request in requests_with_faults(options.seed)
                )
            rows.append(
                [
                    f"haproxy, {SERVICES * SERVERS} servers and {SERVICES} faults",
                    *compare("haproxy", path, Path(folder))[1:],
                ]
            )
            all_s, _ = cost((*IACE, str(path), "--format", "json"))
            tables["decisions"] = [["the same faults", "IACE"], ["with all decisions, as JSON", f"{all_s:.0f} s"]]
    if options.memory_lines and not options.log:
        cpu_s, megabytes = cost((*IACE, "-"), ever_new(parts("haproxy", options.memory_lines)))
        tables["memory"] = [
            ["lines with ever new paths and clients", "CPU time", "memory"],
            [f"{options.memory_lines:,}", f"{cpu_s:.0f} s", f"{megabytes:.0f} MB"],
        ]
    figures.publish("logs", tables, options.save)


if __name__ == "__main__":
    main()
