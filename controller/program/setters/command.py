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

    def command(self, text: str, timeout_s: float) -> Command:
        """The command with this value."""
        arguments = [word.replace(VALUE, text) for word in self.settings.command]
        line = self.settings.input and self.settings.input.replace(VALUE, text)
        return Command(arguments, timeout_s, line)

    def stored(self) -> None:
        """A command stores nothing."""

    def store(self, text: str) -> None:
        """A command stores nothing."""

    def obstacle(self) -> str:
        """Whether the command's program is missing."""
        return self.commands.obstacle(self.settings.command)
