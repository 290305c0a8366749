"""Each command is parsed by its own module, and without imports that it does not need."""

import subprocess
import sys

import pytest

from controller.cli import COMMANDS, _parser
from controller.commands.parser import commands_of
from controller.fleet.balancer_flags import BALANCER_FLAGS
from controller.fleet.balancers.settings import KINDS

WHOLE = {name: parser for name, _, parser in commands_of(_parser())}


def test_every_command_has_its_module():
    """The table of modules leaves no command out and names none that is not there."""
    assert [name for added in COMMANDS.values() for name in added] == list(WHOLE)


@pytest.mark.parametrize("command", WHOLE)
def test_a_command_is_read_without_the_others(command):
    """Its help is the same whether or not the other modules are there."""
    alone = {name: parser for name, _, parser in commands_of(_parser(command))}
    assert alone[command].format_help() == WHOLE[command].format_help()


@pytest.mark.parametrize("command", ["", *WHOLE])
def test_help_fits_a_narrow_terminal(command, monkeypatch):
    """At 80 columns only a command to copy may be longer than a line, and no word is lost."""
    parser = WHOLE[command] if command else _parser()
    monkeypatch.setenv("COLUMNS", "80")
    narrow = parser.format_help()
    too_long = [line.strip() for line in narrow.splitlines() if len(line) > 80]
    assert [line for line in too_long if "  " in line or "iace " not in line] == []
    assert set((parser.epilog or "").split()) <= set(narrow.split())


@pytest.mark.parametrize(
    ("code", "modules"),
    [
        ("from controller.cli import main; main(['--version'])", {"numpy", "pydantic"}),
        ("import controller.config.loader", {"numpy"}),
    ],
    ids=["command line", "configuration"],
)
def test_short_commands_do_not_wait_for_large_imports(code, modules):
    """Parsing a command line needs no configuration, and reading a configuration needs no arrays."""
    code = (
        f"import sys, atexit; atexit.register(lambda: print({modules} & sys.modules.keys(), file=sys.stderr)); {code}"
    )
    ended = subprocess.run([sys.executable, "-c", code], check=True, timeout=120, capture_output=True, text=True)
    assert ended.stderr.strip() == "set()"


def test_the_flag_of_a_balancer_suffices_if_it_counts_requests():
    """`iace govern` takes the flag of each balancer whose own counters are evidence enough."""
    sufficient = {kind for kind, flag in BALANCER_FLAGS.items() if flag.suffices}
    assert sufficient == {name for name, kind in KINDS.items() if kind.has_counters or kind.has_log}
