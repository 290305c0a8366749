"""Sets a parameter by a command."""

import json
from typing import NamedTuple

from controller.config.declaration_settings import VALUE, SetSettings
from controller.program.commands import Command, Commands


class CommandSetter(NamedTuple):
    """Implements `Setter`. The value never splits an argument, since there is no shell."""

    settings: SetSettings
    commands: Commands

    @property
    def identity(self) -> str:
        """The command with its input."""
        return json.dumps([*self.commands.resolved(self.settings.command), self.settings.input])

    def write(self, text: str, timeout_s: float, lock: int | None) -> str:
        """Run the command, and return its output."""
        arguments = [word.replace(VALUE, text) for word in self.settings.command]
        line = self.settings.input and self.settings.input.replace(VALUE, text)
        return self.commands.change(Command(arguments, timeout_s, line), lock)

    def stored(self) -> None:
        """A command stores nothing."""

    def store(self, text: str) -> None:
        """A command stores nothing."""

    def obstacle(self) -> str:
        """Whether the command's program is missing."""
        return self.commands.obstacle(self.settings.command)
