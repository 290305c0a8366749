"""Sets a parameter by a command."""

import shutil
from collections.abc import Sequence
from typing import NamedTuple

from controller.config.declaration_settings import VALUE, SetSettings
from controller.program.commands import Commands


class CommandSetter(NamedTuple):
    """Implements `Setter`. The value never splits an argument, since there is no shell."""

    settings: SetSettings
    commands: Commands

    def write(self, text: str, *, is_trial: bool) -> str:
        """Run the command, and return its output."""
        del is_trial
        settings = self.settings
        command = [word.replace(VALUE, text) for word in settings.command]
        return self.commands.run(command, settings.timeout_s, settings.input and settings.input.replace(VALUE, text))

    def loaded(self) -> None:
        """A command leaves no record."""

    def written(self) -> None:
        """A command leaves no record."""

    def obstacle(self) -> str:
        """Whether the command's program is missing."""
        return missing_program(self.settings.command)


def missing_program(command: Sequence[str]) -> str:
    """Why a command cannot be started; "" if it can, or if there is none."""
    if not command or shutil.which(command[0]):
        return ""
    hint = "; give each argument as a separate text" if " " in command[0] else ""
    return f"there is no program {command[0]} that this account may run{hint}"
