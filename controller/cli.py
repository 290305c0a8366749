"""The command line of IACE: parses the arguments, runs the command and returns its exit code.

Results go to standard output, messages to standard error. Each command's dependencies are imported when it runs, so
that `iace --help` answers immediately. Each command's function returns its exit code or raises an `IaceError`, which
`main` converts to an exit code and a message.
"""

import argparse
import atexit
import errno
import gc
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

from controller.commands.overview import overview
from controller.commands.parser import Parser, without_garbage_collection
from controller.runtime.output_encoding import show_every_character
from metrics.errors import IaceError, RequestRefusedError
from metrics.shell_text import harmless
from state.exit_codes import ExitCode, code_of

# The commands by the module of `controller.commands` that adds them, in the order of `iace help`.
COMMANDS = {
    "run": ("run",),
    "govern": ("govern",),
    "preparation": ("init", "doctor", "backtest", "notify", "canary"),
    "config": ("config",),
    "release_flags": ("release",),
    "haproxy": ("haproxy",),
    "alert_rules": ("alert-rules",),
    "questions": ("status", "nodes", "clusters", "anomalies", "watch", "explain"),
    "controls": (
        *("isolate", "restore", "repair", "exempt", "pause", "resume", "step-down", "reload", "safe-mode", "approve"),
        *("deploy-started", "deploy-ended"),
    ),
    "ledger": ("ledger",),
    "report": ("report",),
    "improvements": ("proposals",),
    "records": ("history", "journal", "diagram", "influxdb"),
    "admin": ("token", "mcp", "qecs", "simulate"),
    "manual": ("completion", "help", "man"),
}

NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO})

DESCRIPTION = """IACE governs QECS clusters, and servers behind load balancers. It isolates nodes that are slow or
failing, heals what it can, verifies that this helped, and readmits the nodes once they have recovered."""

EPILOG = """start here, with a simulated QECS cluster:
  iace run --scenario byzantine-node                          isolate a faulty node among 50
  iace qecs serve --port 8600                                 start it as a server ...
  iace run --plant http --url http://127.0.0.1:8600           ... and govern it over HTTP

or with your own servers:
  iace doctor --haproxy /run/haproxy/admin.sock               check the setup
  iace run --dry-run --haproxy /run/haproxy/admin.sock        report bad servers, and change nothing
  iace govern --haproxy /run/haproxy/admin.sock               isolate bad servers of all its HTTP backends
  iace status                                                 show what is wrong, and what to do
  iace init --prometheus http://127.0.0.1:9090 >iace.toml     propose a configuration
  iace backtest --last 24h                                    show which servers would have been isolated"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command; returns its exit code, and never ends in a traceback."""
    _give_closed_streams_a_sink()
    # Set before numpy is imported: starting its threads takes longer than they save on matrices as small as these.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # Set before pydantic is imported: it would search the metadata of every installed package for plugins.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "__all__")
    if "_ARGCOMPLETE" in os.environ:  # a shell requests completions
        from controller.commands.manual import answer

        answer(_parser())
    arguments_ = sys.argv[1:] if arguments is None else arguments
    if arguments is None:  # the process ends with the command, so a last search for garbage would only take time
        atexit.register(gc.freeze)
    with without_garbage_collection():
        options = _parser(arguments_[0] if arguments_ else None).parse_args(arguments_)
    show_every_character(is_text=getattr(options, "format", None) == "text")
    try:
        code = int(options.command(options))
        sys.stdout.flush()
    except RequestRefusedError as refusal:
        from controller.commands.client import refused

        code = refused(options, refusal)
    except IaceError as error:
        _say(f"iace: {error}")
        code = code_of(error)
    except BrokenPipeError:
        # The reader closed the pipe; the interpreter must not report that as an error when it exits.
        _discard_output()
        code = getattr(options, "code", ExitCode.COHERENT_LOCK)
    except KeyboardInterrupt:
        _say("iace: interrupted")
        code = ExitCode.INTERRUPTED
    except Exception as error:  # noqa: BLE001 - users get a message or a file instead of a traceback
        if isinstance(error, OSError) and error.errno in NO_ROOM:
            _say(f"iace: the output cannot be written: {error.strerror}: free some space")
            _discard_output()
            code = ExitCode.STORE_FAILED
        else:
            _say(f"iace: internal error, this is a bug: please report it with {_crash_file(error)}")
            code = ExitCode.INTERNAL_ERROR
    return int(code)


class _Overview(argparse.Action):
    """Prints the help that fits on one screen."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        """Print it and exit."""
        sys.stdout.write(f"usage: iace [-h | --help] [--version] COMMAND ...\n\n{overview()}")
        parser.exit()


class _Version(argparse.Action):
    """Prints the version, which is looked up only if requested."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        """Print the version and exit."""
        from importlib.metadata import version

        sys.stdout.write(f"iace {version('iace')}\n")
        parser.exit()


def _parser(command: str | None = None) -> argparse.ArgumentParser:
    """The parser of all commands; if `command` is the name of one, modules of other commands may be omitted."""
    parser: argparse.ArgumentParser = Parser(prog="iace", description=DESCRIPTION, epilog=EPILOG, add_help=False)
    parser.add_argument("-h", "--help", action=_Overview, nargs=0, help="show the main commands and exit")
    parser.add_argument("--version", action=_Version, nargs=0, help="show program's version number and exit")
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    if command in {"-h", "--help", "--version"}:  # these end the program before a command is read
        return parser
    for name in [name for name, added in COMMANDS.items() if command in added] or COMMANDS:
        module = import_module(f"controller.commands.{name}")
        module.add_commands(commands, *([_parser] if name == "manual" else []))  # the manual describes all commands
    return parser


def _say(text: str) -> None:
    print(harmless(text), file=sys.stderr)  # noqa: T201 - this is the command line


def _crash_file(error: Exception) -> str:
    from controller.runtime import crash_report

    return crash_report.write(Path(), [error])


def _give_closed_streams_a_sink() -> None:
    """Replace standard output or error that are closed at the start (`>&-`), for which Python has None."""
    if sys.stdout is None:
        sys.stdout = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115, PTH123 - stays open until the exit
    if sys.stderr is None:
        sys.stderr = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115, PTH123 - as above


def _discard_output() -> None:
    """Discard buffered standard output."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    sys.exit(main())
