"""Runs the owner's commands that read and set parameters.

A command has ended when its process has. What a setter has started may be the owner's program, so IACE never kills it.
"""

import json
import os
import shutil
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from controller.config.secret_variables import JOURNAL_PASSWORD, foreign_secrets, program_name, withheld_variables
from controller.program.errors import ParameterError
from controller.program.secret_words import masked
from controller.runtime import command_runner
from controller.runtime.processes import ProgramTimeoutError, run_program


class Command(NamedTuple):
    """A program with its arguments, its time limit, and a line for its standard input."""

    arguments: Sequence[str]
    timeout_s: float
    line: str | None = None

    @property
    def input(self) -> str:
        """All of its standard input."""
        return "" if self.line is None else f"{self.line.removesuffix('\n')}\n"

    def masked(self, output: str) -> str:
        """Its output without the secrets that it was given."""
        variables = (os.environ[name] for name in foreign_secrets(os.environ, [JOURNAL_PASSWORD]))
        return masked(output, [*self.arguments[1:], self.input], variables)


class Commands(NamedTuple):
    """Runs commands in a `directory`, without IACE's secrets. Only with a shared journal is PGPASSWORD one of them."""

    directory: str
    has_shared_journal: bool = False

    def read(self, command: Command) -> str:
        """Run a command that changes nothing, and return its output; raises `ParameterError`."""
        program = program_name(command.arguments)
        try:
            with open(command_runner.pipe_with(command.input), "rb") as source:  # noqa: PTH123 - it has no path
                ended = run_program(
                    command.arguments,
                    time.monotonic() + command.timeout_s,
                    source=source,
                    withheld=self._withheld(),
                    directory=self.directory,
                    awaits_children=False,
                )
        except ProgramTimeoutError as error:
            problem = f"{program} was stopped after {command.timeout_s:.3g} s (get.timeout_s)"
            raise ParameterError(problem, command.masked(error.output)) from error
        except OSError as error:
            raise ParameterError(f"{program} cannot be started: {error.strerror or error}") from error
        except ValueError as error:
            raise ParameterError(f"{program} was stopped: {error}") from error
        if ended.code:
            raise ParameterError(f"{program} has ended with {ended.code}", command.masked(ended.output + ended.errors))
        return ended.output if ended.output.strip() else ended.errors

    def change(self, command: Command, locks: Sequence[int]) -> str:
        """Run a command that changes the program, and return its masked output; raises `ParameterError`.

        Its time limit applies, and these open files stay locked, even if this process ends first.
        """
        program, withheld = program_name(command.arguments), self._withheld()
        job = {"arguments": command.arguments, "timeout_s": command.timeout_s, "input": command.input, "locks": locks}
        environment = {name: value for name, value in os.environ.items() if name not in withheld}
        try:
            runner = command_runner.start(job | {"kills_children": False}, environment, self.directory)
        except OSError as error:
            raise ParameterError(f"{program} cannot be started: {error.strerror or error}") from error
        assert runner.stdout is not None  # noqa: S101 - it was requested
        try:
            with runner.stdout:
                result = json.load(runner.stdout)
        except ValueError as error:
            raise ParameterError(f"{program} was interrupted", may_have_acted=True) from error
        finally:  # it stays for as long as a program that the command has started
            threading.Thread(target=runner.wait, name="iace-command", daemon=True).start()
        if "error" in result:
            raise ParameterError(result["error"].replace(command.arguments[0], program))
        output = command.masked(result["output"])
        if result["is_killed"]:
            problem = f"{program} was stopped after {command.timeout_s:.3g} s (set.timeout_s)"
            raise ParameterError(problem, output, may_have_acted=True)
        if result["exit_code"]:
            raise ParameterError(f"{program} has ended with {result['exit_code']}", output, may_have_acted=True)
        return output

    def obstacle(self, arguments: Sequence[str]) -> str:
        """Why a command cannot be started; "" if it can, or if there is none."""
        if not arguments or self._program(arguments[0]):
            return ""
        hint = "; give each argument as a separate text" if " " in arguments[0] else ""
        return f"there is no program {program_name(arguments)} that this account may run{hint}"

    def resolved(self, arguments: Sequence[str]) -> list[str]:
        """A command with the real path of each file that it names, which is the same in any folder."""
        words = [self._program(arguments[0]) or arguments[0], *arguments[1:]]
        for position, word in enumerate(words):
            with suppress(OSError):
                if (path := Path(self.directory, word).resolve()).is_file():
                    words[position] = str(path)
        return words

    def _program(self, name: str) -> str | None:
        return shutil.which(Path(self.directory, name) if os.sep in name else name)

    def _withheld(self) -> list[str]:
        return withheld_variables(os.environ, () if self.has_shared_journal else [JOURNAL_PASSWORD])
