"""The text of `iace --help`: the commands that a newcomer needs, and the names of the others, on one screen.

It imports no command, so that it is printed at once. `iace help` and `iace man` describe all commands.
"""

import shutil
import textwrap
from collections.abc import Mapping

MAIN_COMMANDS = {
    "run": "govern for some minutes, write a report, and exit with a code",
    "govern": "isolate bad nodes and readmit recovered ones, until stopped",
    "doctor": "check the setup, and say how to fix each problem",
    "init": "propose a configuration for your servers",
    "backtest": "show what IACE would have done, from a log or from metrics",
    "status": "show what is wrong, and what to do now",
    "explain": "explain why a server is in service or not",
    "restore": "readmit an isolated server now",
}

# Every other command is in one of these.
GROUPS = {
    "look closer": ("nodes", "clusters", "anomalies", "watch", "history", "report", "journal", "diagram"),
    "steer": ("isolate", "repair", "exempt", "approve", "pause", "resume", "safe-mode", "release"),
    "automation": ("canary", "deploy-started", "deploy-ended", "mcp", "haproxy"),
    "QECS clusters": ("qecs", "proposals", "ledger", "simulate"),
    "administration": ("config", "reload", "notify", "alert-rules", "token", "step-down", "influxdb"),
    "help": ("help", "man", "completion"),
}

_SUMMARY = """IACE governs QECS clusters, and servers behind load balancers: it isolates bad nodes, heals what it can, \
and verifies that this helped."""
_FIRST_STEP = "Start with a simulated cluster: iace run --scenario byzantine-node"
_MORE = "`iace help` describes all commands, with examples; `iace help COMMAND` one."
_NAME_COLUMNS = 16
_WIDTH_MIN, _WIDTH_MAX = 40, 80


def overview() -> str:
    """The commands, wrapped for the terminal."""
    width = min(max(shutil.get_terminal_size().columns, _WIDTH_MIN), _WIDTH_MAX)
    paragraphs = (
        _wrapped(_SUMMARY, width),
        _table(MAIN_COMMANDS, width),
        _table({f"{group}:": " ".join(commands) for group, commands in GROUPS.items()}, width),
        f"{_wrapped(_FIRST_STEP, width)}\n{_wrapped(_MORE, width)}",
    )
    return "\n\n".join(paragraphs) + "\n"


def _table(rows: Mapping[str, str], width: int) -> str:
    return "\n".join(_wrapped(text, width, f"  {name:{_NAME_COLUMNS}}") for name, text in rows.items())


def _wrapped(text: str, width: int, label: str = "") -> str:
    return textwrap.fill(text, width, initial_indent=label, subsequent_indent=" " * len(label), break_on_hyphens=False)
