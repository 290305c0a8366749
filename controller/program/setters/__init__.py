"""Sets a parameter at its program. Each way to do that is one module with a `Setter`."""

from typing import Protocol


class Setter(Protocol):
    """One parameter's way to its program. Values are texts, as the program knows them. Raises `ParameterError`."""

    @property
    def identity(self) -> str:
        """What it changes. Two configurations that change the same thing have the same."""
        ...

    def write(self, text: str, timeout_s: float, lock: int | None) -> str:
        """Set a value, and return what the program has said. `lock` is as for `Commands.change`."""
        ...

    def stored(self) -> str | None:
        """The value that the program would have after a restart; None if that is unknown."""
        ...

    def store(self, text: str) -> None:
        """Change that value, and not the running program."""
        ...

    def obstacle(self) -> str:
        """Why `write` would fail, as far as that shows without a change; "" if nothing does."""
        ...
