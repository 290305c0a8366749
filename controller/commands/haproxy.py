"""`iace haproxy` sends a command to HAProxy's `stats socket`."""

import argparse
import re
import sys
import time
from pathlib import Path

from controller.commands import parser as cli

HAPROXY_TIMEOUT_S = 10.0
_SILENT_COMMAND = re.compile(r"(enable|disable) |set weight |set server \S+ (state|weight) ")  # answers only errors
_REFUSALS = ("Unknown command", "Permission denied", "No such", "Can't find", "Require")


def add_commands(commands: cli.Commands) -> None:
    """Add `iace haproxy`."""
    haproxy = cli.add_command(commands, "haproxy", _haproxy)
    cli.add_argument(haproxy, "socket SOCKET", "HAProxy's `stats socket`, /path or host:port")
    cli.add_argument(haproxy, "request COMMAND", "a command of HAProxy's runtime API", type=cli.name, nargs="+")


def _haproxy(options: argparse.Namespace) -> int:
    """Send a command to HAProxy, and print its answer.

    Send a command to HAProxy's `stats socket`, as socat would. IACE treats the change like any other that you make at
    the load balancer: it does not undo it. The exit code is 1 if HAProxy refuses the command.

    Examples:
      iace haproxy /run/haproxy/admin.sock 'enable server shop/web5'
      iace haproxy /run/haproxy/admin.sock 'show servers state' >/var/lib/haproxy/state
    """
    from controller.balancers.haproxy.runtime_api import StatsSocket

    socket = options.socket if ":" in options.socket or "@" in options.socket else str(Path(options.socket).absolute())
    command = " ".join(" ".join(options.request).split())
    answer = StatsSocket(socket).ask(command, time.monotonic() + HAPROXY_TIMEOUT_S)
    if answer.strip() and (_SILENT_COMMAND.match(command) or answer.startswith(_REFUSALS)):
        sys.stderr.write(f"iace: HAProxy refuses `{command}`: {answer.strip().splitlines()[0].partition(', but')[0]}\n")
        return 1
    return cli.output(f"{answer}\n" if answer else "")
