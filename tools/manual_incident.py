"""Renews the screens in docs/incident.md, and with `--picture` also docs/pictures/report.png, which needs Chromium.

The real daemon governs simulated servers in virtual time, and the real commands ask it through its API on loopback. The
page asks for a screen with `<!-- screen: NAME -->` on a line of its own, and ends it with `<!-- end -->`.
"""

import argparse
import contextlib
import io
import os
import re
import shlex
import subprocess
import tempfile
import textwrap
from collections.abc import Callable, Mapping
from pathlib import Path
from unittest import mock

from controller import cli
from controller.config.settings import ApiSettings
from controller.views.alerting.messages import Message
from controller.views.api.server import ApiServer
from testbed.repository import ROOT
from testbed.simulated.haproxy_backends import Backends
from testbed.simulated.queueing_servers import FAULTS, HEALTHY, idle
from testbed.simulated.runtime_api import RuntimeApi
from testbed.simulated.virtual_daemon import VirtualDaemon, virtual_machine

PAGE = ROOT / "docs" / "incident.md"
PICTURE = ROOT / "docs" / "pictures" / "report.png"
SCREEN = re.compile(r"^<!-- screen: (\S+) -->\n.*?^<!-- end -->$", re.MULTILINE | re.DOTALL)
COLUMNS = 100
PICTURE_PIXELS = "1000,700"

START_S = 14 * 3600.0  # after midnight
FAULT_S, LOOK_S, REPAIRED_S, END_S = 180.0, 220.0, 480.0, 780.0  # after the start
DATA_DIR = Path(".iace")
REPORT = "incident.html"


class Terminal:
    """An operator's terminal next to a daemon, while time passes for its servers."""

    def __init__(self, servers: Backends, daemon: VirtualDaemon, api_port: int) -> None:
        self._servers = servers
        self._daemon = daemon
        self._environment = {"IACE_API": f"http://127.0.0.1:{api_port}", "COLUMNS": str(COLUMNS), "TZ": "UTC"}

    def wait_until(self, end_s: float, is_done: Callable[[], bool] = lambda: False) -> None:
        """Let the daemon govern until that second, or until the condition holds."""
        while self._servers.now_s < end_s and not is_done():
            self._servers.advance_to(self._servers.now_s + 1.0)
            self._daemon.run_jobs(round(self._servers.now_s))

    def run(self, command: str) -> str:
        """The command with its output."""
        output = io.StringIO()
        with mock.patch.dict(os.environ, self._environment, clear=True), contextlib.redirect_stdout(output):
            code = cli.main(shlex.split(command)[1:])
        if code:
            raise RuntimeError(f"{command} has exited with {code}: {output.getvalue()}")
        return f"$ {command}\n{output.getvalue()}"


def record() -> dict[str, str]:
    """The screens of one incident by their names. The daemon's data and the report stay in the working directory."""
    servers = Backends(idle(40.0, servers=4, rate=20.0, length_s=END_S), "shop")
    servers.schedule(FAULT_S, FAULTS["30 % errors"], "web3")
    servers.schedule(REPAIRED_S, HEALTHY, "web3")
    messages: list[Message] = []
    with (
        virtual_machine(lambda: START_S + servers.now_s, RuntimeApi([servers]), messages.append),
        VirtualDaemon(DATA_DIR, {"notify": {"resolved": "all"}}) as daemon,
    ):
        api = ApiServer(daemon.port, ApiSettings(), DATA_DIR)
        try:
            screens = _visit(Terminal(servers, daemon, api.start(0)), servers)
        finally:
            api.stop()
    first, last = (_wrapped(message.text) for message in messages)
    return {**screens, "first_message": first, "last_message": last}


def with_screens(page: str, screens: Mapping[str, str]) -> str:
    """The text of a page with these screens."""

    def fill(match: re.Match[str]) -> str:
        lines = "\n".join(line.rstrip() for line in screens[match[1]].strip().splitlines())
        return f"<!-- screen: {match[1]} -->\n\n```text\n{lines}\n```\n\n<!-- end -->"

    return SCREEN.sub(fill, page)


def _visit(terminal: Terminal, servers: Backends) -> dict[str, str]:
    """Look at the daemon after the drain, in the probation that follows the repair, and at the end."""
    screens = {}
    terminal.wait_until(LOOK_S)
    screens["status"] = terminal.run("iace status")
    screens["nodes"] = terminal.run("iace nodes")
    screens["explain"] = terminal.run("iace explain shop/web3")
    terminal.wait_until(REPAIRED_S)
    terminal.wait_until(END_S, lambda: not servers.named["web3"].drained)
    terminal.wait_until(servers.now_s + 8.0)
    screens["probation"] = terminal.run("iace nodes")
    terminal.wait_until(END_S)
    screens["report"] = terminal.run("iace report --last 1h")
    terminal.run(f"iace report --last 1h --html {REPORT}")
    return screens


def _wrapped(text: str) -> str:
    return "\n".join(textwrap.fill(line, COLUMNS, break_on_hyphens=False) for line in text.splitlines())


def _photograph(page: Path) -> None:
    # Chromium's sandbox does not start as root. The page is IACE's own, and has no scripts.
    options = ["--headless", "--no-sandbox", "--hide-scrollbars", "--disable-background-networking"]
    options += [f"--user-data-dir={page.parent / 'chromium'}", f"--window-size={PICTURE_PIXELS}"]
    command = ["chromium", *options, f"--screenshot={PICTURE}", page.as_uri()]
    subprocess.run(command, check=True, capture_output=True, timeout=300)  # noqa: S603 - fixed arguments


def main() -> None:
    """Write the page, and the picture if it is asked for."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--picture", action="store_true", help="also photograph the report")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        screens = record()
        PAGE.write_text(with_screens(PAGE.read_text(encoding="utf-8"), screens), encoding="utf-8")
        if options.picture:
            _photograph(Path(directory) / REPORT)


if __name__ == "__main__":
    main()
