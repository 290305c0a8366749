"""Sets a parameter at its program. Each way to do that is one module with a `Setter`."""

from typing import Protocol


class SetterError(Exception):
    """A value cannot be set or read; the message says why."""


class Setter(Protocol):
    """One parameter's way to its program. Values are texts, as the program knows them."""

    def write(self, text: str, *, is_trial: bool) -> str:
        """Set a value, and return what the program has said. Raises `SetterError` or `CommandError`."""
        ...

    def loaded(self) -> str | None:
        """The value that the program has last been given; None if that is unknown. Raises `SetterError`."""
        ...

    def written(self) -> str | None:
        """The value that the program would have after a restart; None if that is unknown. Raises `SetterError`."""
        ...

    def obstacle(self) -> str:
        """Why `write` would fail, as far as that shows without a change; "" if nothing does."""
        ...
