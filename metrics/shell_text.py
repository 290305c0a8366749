"""Builds every command that IACE suggests, so that pasting it into a shell runs just that command.

Names of servers and services come from load balancers and metrics, and may contain any character.
"""

import re
import shlex

PLACEHOLDER = "NODE"  # for a server's name, in the texts that `with_name` completes
_OPTIONS = r"(?: --[a-z-]+(?: (?:[A-Z]+|\d+[a-z]*)\b)?)*"  # such as --reason TEXT, --for 30d and --end
_PLACE = re.compile(rf"\biace ([a-z-]+) {PLACEHOLDER}\b({_OPTIONS})|\b{PLACEHOLDER}\b")


def shell_command(*arguments: object) -> str:
    """A command line, in which a shell reads each word as it is."""
    return " ".join(_quoted(str(word)) for word in arguments)


def iace_command(action: str, name: str, *options: str) -> str:
    """The command line of an action such as "restore" or "proposals show" on a name; "" stands for no name."""
    if name.startswith("-"):  # or else it would be an option
        return shell_command("iace", *action.split(), *options, "--", name)
    return shell_command("iace", *action.split(), *([name] if name else []), *options)


def with_name(template: str, name: str) -> str:
    """One of IACE's own texts with `name` instead of NODE: quoted in the commands, and as it is in the sentences."""
    return _PLACE.sub(lambda match: iace_command(match[1], name, *match[2].split()) if match[1] else name, template)


def harmless(text: str) -> str:
    r"""Lines for a terminal: other control characters than line breaks are written out, such as `\x1b`."""
    return "".join(letter if letter.isprintable() or letter == "\n" else _bytes_of(letter) for letter in text)


def _quoted(word: str) -> str:
    # Messages and views drop control characters and repeated spaces. The notation $'...' needs neither.
    if not word.isprintable() or "  " in word:
        letters = (letter if letter.isprintable() and letter not in " '\\!" else _bytes_of(letter) for letter in word)
        return f"$'{''.join(letters)}'"
    quoted = shlex.quote(word)
    return f"'{quoted}'" if quoted.startswith("=") else quoted  # zsh replaces =NAME by the path of a program


def _bytes_of(letter: str) -> str:
    is_undecoded = "\udc80" <= letter <= "\udcff"  # Python's notation for a byte of a path that is not UTF-8
    encoded = letter.encode(errors="surrogateescape" if is_undecoded else "surrogatepass")
    return "".join(f"\\x{byte:02x}" for byte in encoded)
