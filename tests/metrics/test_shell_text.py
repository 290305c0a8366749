import json
import re
import subprocess
import sys

import pytest

from controller.views.report.event_text import printable
from metrics.shell_text import harmless, iace_command, shell_command, with_name
from testbed.real.real_servers import binary
from testbed.repository import ROOT

NAMES = [
    *("web-3", "outbound|8080||shop/10.0.0.3:80", "[::1]:80", "a b", "a  b", "it's", 'say "x"', "a\\b", "NODE"),
    *("$(echo x)", "`echo x`", "a;b", "a&b", "*", "~", "#1", "=ls", "{a,b}", "!!", "größe"),
    *("web3\x1b[31m", "a\nb", "a\tb'c\\", "a\u202eb", "\x9b1"),
]


@pytest.mark.process
@pytest.mark.parametrize("shell", [("bash", "--norc"), ("zsh", "-f")], ids=lambda shell: shell[0])
def test_a_shell_reads_every_name_as_one_word(shell, tmp_path):
    """A suggested command passes on each name unchanged, also after a view has made it printable."""
    line = printable(shell_command(sys.executable, "-c", "import json, sys; print(json.dumps(sys.argv[1:]))", *NAMES))
    ended = subprocess.run([binary(shell[0]), *shell[1:], "-c", line], cwd=tmp_path, capture_output=True, check=True)
    assert json.loads(ended.stdout) == NAMES


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("web-3", "Repair web-3, then: iace restore web-3 --reason TEXT. Or iace exempt web-3 --for 30d"),
        ("a|b", "Repair a|b, then: iace restore 'a|b' --reason TEXT. Or iace exempt 'a|b' --for 30d"),
        ("--all", "Repair --all, then: iace restore --reason TEXT -- --all. Or iace exempt --for 30d -- --all"),
        (r"\1 NODE", r"Repair \1 NODE, then: iace restore '\1 NODE' --reason TEXT. Or iace exempt '\1 NODE' --for 30d"),
    ],
)
def test_a_name_is_quoted_only_in_commands(name, expected):
    """A text has the name as it is, and its commands take the name neither for syntax nor for an option."""
    template = "Repair NODE, then: iace restore NODE --reason TEXT. Or iace exempt NODE --for 30d"
    assert with_name(template, name) == expected


def test_the_only_service_has_no_name():
    """An empty name adds no argument."""
    assert iace_command("deploy-ended", "") == "iace deploy-ended"


def test_control_characters_are_written_out():
    """Only line breaks reach the terminal."""
    assert harmless("größe\x1b[31m\r\n\x9b") == "größe\\x1b[31m\\x0d\n\\xc2\\x9b"


def test_no_other_module_puts_a_value_into_a_command():
    """A formatted string does not continue a command of IACE or kubectl with a name."""
    built = re.compile(r"\b(?:iace (?:proposals )?[a-z-]+|kubectl [a-z]+(?: [a-z]+)?|chmod \d+) \{(?!ID\})")
    sources = [path for package in ("controller", "state") for path in (ROOT / package).rglob("*.py")]
    lines = [line for path in sources for line in path.read_text(encoding="utf-8").splitlines()]
    assert [line for line in lines if built.search(line) or re.search(r"shlex\.(quote|join)", line)] == []
