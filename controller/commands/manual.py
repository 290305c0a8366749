"""`iace help`, `iace man` and `iace completion` describe the commands, to people and to shells."""

import argparse
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from controller.commands.parser import Commands, add_argument, add_command, commands_of, output, similar_names

_ENVIRONMENT = {
    "IACE_API": "Address of the daemon's API.",
    "IACE_TOKEN": "Token for it.",
    "IACE_SECTION__NAME": "Any setting, such as IACE_PLANT__URL; `iace config show` prints the current values.",
    "NO_COLOR": "If it is set, output has no colours.",
}
INSTALL = """bash:  iace completion bash > ~/.local/share/bash-completion/completions/iace
zsh:   iace completion zsh > DIR/_iace, with DIR in $fpath before compinit
       or: source <(iace completion zsh)
fish:  iace completion fish > ~/.config/fish/completions/iace.fish"""


def add_commands(commands: Commands, root: Callable[[], argparse.ArgumentParser]) -> None:
    """Add the commands of this module; `root` gives the parser of all commands."""
    completion = add_command(commands, "completion", _completion, epilog=INSTALL)
    add_argument(completion, "shell {bash,zsh,fish}", "shell that the script is for")

    def explain(options: argparse.Namespace) -> int:
        """Explain a command, or list all of them."""
        return output(leaf(root(), options.words).format_help())

    def manual(_: argparse.Namespace) -> int:
        """Print the manual page, with every command and flag."""
        return output(manual_page(root()))

    help_command = add_command(commands, "help", explain)
    add_argument(help_command, "words COMMAND", "command to explain, such as: proposals list", nargs="*")
    install = "install it:  iace man > ~/.local/share/man/man1/iace.1, then: man iace"
    add_command(commands, "man", manual, epilog=f"read it:     iace man | man -l -\n{install}")


def leaf(parser: argparse.ArgumentParser, path: Sequence[str]) -> argparse.ArgumentParser:
    """The parser of a command, such as "proposals list"."""
    for word in path:
        below = {name: command for name, _, command in commands_of(parser)}
        if word not in below:
            parser.error(f"there is no command {word!r}{similar_names(word, below)}")
        parser = below[word]
    return parser


def manual_page(root: argparse.ArgumentParser) -> str:
    """The manual page for `man`, in roff."""
    commands = list[str]()
    for path, command in _leaves("iace", root):
        commands += [f".SS {_roff(path)}", *_literal(command.format_help())]
    lines = [
        '.TH IACE 1 "" "IACE" "User Commands"',
        ".ad l",  # avoids wide gaps beside long words
        ".SH NAME",
        r"iace \- finds bad servers behind a load balancer and drains them",
        ".SH SYNOPSIS",
        ".B iace\n.I COMMAND\n[\\fIOPTIONS\\fR]",
        ".SH DESCRIPTION",
        _roff(root.description),
        ".SH COMMANDS",
        *commands,
        ".SH ENVIRONMENT",
        *(f".TP\n.B {_roff(name)}\n{_roff(meaning)}" for name, meaning in _ENVIRONMENT.items()),
        ".SH EXAMPLES",
        *_literal(root.epilog),
    ]
    return "\n".join(lines) + "\n"


def _leaves(path: str, parser: argparse.ArgumentParser) -> Iterator[tuple[str, argparse.ArgumentParser]]:
    """The commands below a parser that have none below themselves, with their full names."""
    for name, _, command in commands_of(parser):
        yield from _leaves(f"{path} {name}", command) if any(commands_of(command)) else [(f"{path} {name}", command)]


def _literal(text: str | None) -> Iterator[str]:
    if text:
        yield from (".PP\n.nf", *map(_escaped, text.splitlines()), ".fi")


def _roff(text: str | None) -> str:
    """A paragraph for roff, on one line."""
    return _escaped(" ".join((text or "").split()))


def _escaped(text: str) -> str:
    """`text` with everything escaped that roff would interpret."""
    plain = text.replace("\\", r"\e").replace("-", r"\-").replace("'", r"\(aq").replace("`", r"\(ga")
    return rf"\&{plain}" if plain.startswith((".", "'")) else plain


def _completion(options: argparse.Namespace) -> int:
    """Print the script that completes commands in bash, zsh or fish.

    Print the script with which a shell completes commands, flags and their values.
    """
    from argcomplete import shellcode

    # The script calls `iace` at each TAB, and `answer` prints the completions.
    return output(str(shellcode(["iace"], use_defaults=False, shell=options.shell)))


def answer(parser: argparse.ArgumentParser) -> None:
    """Print the completions for the shell that calls this, and exit."""
    from argcomplete import FilesCompleter, autocomplete

    class Values(FilesCompleter):
        """The allowed or suggested values, the files if the argument is one, and nothing for other free text."""

        def __call__(self, prefix: str, **context: Any) -> list[str]:  # noqa: ANN401 - as argcomplete has it
            action = context["action"]
            if str(action.metavar).endswith(("FILE", "DIR", "SOCKET")):
                return super().__call__(prefix)
            return [str(value) for value in getattr(action, "suggested", None) or action.choices or ()]

    autocomplete(parser, always_complete_options=False, default_completer=Values())
