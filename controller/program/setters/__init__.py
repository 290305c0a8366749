"""Sets a parameter at its program. Each way to do that is one module with a `Setter`."""

from typing import Protocol

from controller.program.commands import Command


class Setter(Protocol):
    """One parameter's way to its program. Values are texts, as the program knows them. Raises `ParameterError`."""

    @property
    def identity(self) -> str:
        """What it changes. Two configurations that change the same thing have the same."""
        ...

    def command(self, text: str, timeout_s: float) -> Command:
        """The command that puts a value into force, once that is stored; it has no arguments if none is needed."""
        ...

    def stored(self) -> str | None:
        """The value that the program would have after a restart; None if that is unknown."""
        ...

    def store(self, text: str) -> None:
        """Change that value, and not the running program."""
        ...

    def obstacle(self) -> str:
        """Why a write would fail, as far as that shows without a change; "" if nothing does."""
        ...
