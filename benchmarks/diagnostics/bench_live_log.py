"""Measures the processor time and memory of a whole `iace govern` that follows a busy access log.

A made-up nginx logs the requests of 20 servers to a file, and then to a syslog socket (`testbed/real/log_writer.py`).
The figures include the daemon's threads, and the `command` that lists the servers in each tick. In the end one server
begins to fail, and must be drained, so the lines have really been judged.

    python benchmarks/diagnostics/bench_live_log.py [--rate 10000] [--seconds 30]

The exit code is 1 if the daemon takes more than a fifth of a core.
"""

import argparse
import os
import socket
import sys
import tempfile
import time
from pathlib import Path

from testbed.real.fleet_governor import iace_govern
from testbed.real.log_writer import LogWriter
from testbed.real.waiting import until

SERVERS = 20
CORE_MAX = 0.2


def daemon_of(pid: int) -> Path:
    """The folder in /proc of the daemon that `timeout` runs."""
    return Path("/proc") / Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="ascii").split()[0]


def cpu_s(process: Path) -> float:
    """The processor time of a process and of its ended children."""
    fields = (process / "stat").read_text(encoding="ascii").rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def peak_mb(process: Path) -> float:
    """The largest resident memory of a process so far."""
    return int((process / "status").read_text(encoding="ascii").partition("VmHWM:")[2].split()[0]) / 1000


def measure(title: str, source: str, rate: float, seconds: float) -> float:
    """Print the figures of one run, and return its share of a core."""
    with tempfile.TemporaryDirectory() as folder, LogWriter(Path(folder), rate, SERVERS, source) as writer:
        iace = iace_govern(writer.config, seconds + 200.0)
        iace.start()
        try:
            daemon = daemon_of(iace.pid)
            before = cpu_s(daemon), time.monotonic(), writer.written
            time.sleep(seconds)
            passed_s = time.monotonic() - before[1]
            share, lines = (cpu_s(daemon) - before[0]) / passed_s, (writer.written - before[2]) / passed_s
            writer.failing.add(writer.servers[0])
            failing_s = time.monotonic()
            until(writer.isolated, iace.output)
            print(
                f"{title:8} {lines:7,.0f} lines a second: {100 * share:4.1f} % of a core, {peak_mb(daemon):.0f} MB, "
                f"errors drained after {time.monotonic() - failing_s:.1f} s"
            )
        finally:
            iace.stop()
    return share


def main() -> int:
    """Measure a quiet log, then a busy one in a file and by UDP."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rate", type=float, default=10_000.0, help="lines a second")
    parser.add_argument("--seconds", type=float, default=30.0, help="of each measurement")
    options = parser.parse_args()
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        udp = f"udp:127.0.0.1:{probe.getsockname()[1]}"
    runs = [("file", "", 200.0), ("file", "", options.rate), ("syslog", udp, options.rate)]
    return int(max(measure(*run, options.seconds) for run in runs) > CORE_MAX)


if __name__ == "__main__":
    sys.exit(main())
