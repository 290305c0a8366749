"""Runs the owner's commands that read and set parameters."""

import os
import tempfile
import time
from collections.abc import Sequence
from typing import NamedTuple

from controller.config.secret_variables import JOURNAL_PASSWORD, withheld_variables
from controller.runtime.processes import ProgramTimeoutError, run_program
from metrics.shell_text import harmless

_SHOWN_CHARACTERS = 300


class CommandError(Exception):
    """A command has failed. The message has its output, but no argument, since that may be a password."""


class Commands(NamedTuple):
    """Runs commands in a `directory`, without IACE's secrets. Only with a shared journal is PGPASSWORD one of them."""

    directory: str
    has_shared_journal: bool = False

    def run(self, command: Sequence[str], timeout_s: float, line: str | None = None) -> str:
        """Run a command with a line as its input, and return its output; raises `CommandError`."""
        program = command[0]
        withheld = withheld_variables(os.environ, () if self.has_shared_journal else [JOURNAL_PASSWORD])
        try:
            with tempfile.TemporaryFile() as source:
                source.write(b"" if line is None else f"{line.removesuffix('\n')}\n".encode())
                source.seek(0)
                ends_s = time.monotonic() + timeout_s
                ended = run_program(command, ends_s, source=source, withheld=withheld, directory=self.directory)
        except ProgramTimeoutError as error:
            raise CommandError(f"{program} was stopped after {timeout_s:.3g} s{printed(error.output)}") from error
        except OSError as error:
            raise CommandError(f"{program} cannot be started: {error.strerror or error}") from error
        except ValueError as error:
            raise CommandError(f"{program} was stopped: {error}") from error
        if ended.code:
            raise CommandError(f"{program} has ended with {ended.code}{printed(ended.output + ended.errors)}")
        return ended.output if ended.output.strip() else ended.errors


def printed(output: str) -> str:
    """The end of a command's output, as the end of a sentence about it; "" without any."""
    text = harmless(" ".join(output[-10 * _SHOWN_CHARACTERS :].split()))
    excerpt = text if len(text) <= _SHOWN_CHARACTERS else f"…{text[-_SHOWN_CHARACTERS:]}"
    return f', and has printed "{excerpt}"' if text else ""
