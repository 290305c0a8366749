"""Sets a parameter by a line in a file, and a reload. So a healed value outlasts a restart of the program.

Until a reload has worked, the program still has the earlier value. A hidden file beside the owner's says so, or after a
crash the file alone would make a rollback look complete.
"""

import os
import stat
from contextlib import suppress
from pathlib import Path

from controller.config.declaration_settings import SetSettings
from controller.program.commands import CommandError, Commands
from controller.program.setters import SetterError
from controller.program.setters.command import missing_program
from controller.program.value_lines import find_value
from controller.runtime.files import write_atomically

FILE_BYTES_MAX = 1024 * 1024
_BYTES = "surrogateescape"  # other lines stay as they are, whatever their encoding is


class FileSetter:
    """Implements `Setter` for the parameter with this name."""

    def __init__(self, name: str, settings: SetSettings, commands: Commands) -> None:
        self._name = name
        self._settings = settings
        self._line = settings.line or ""
        self._commands = commands

    def write(self, text: str, *, is_trial: bool) -> str:
        """Replace the value and reload. If that fails, the file keeps a last good value, but none of a trial."""
        running, earlier = self.loaded(), self.written()
        try:
            return self._replace_and_reload(running, text)
        except CommandError:
            if is_trial and self.written() == text:
                with suppress(CommandError):  # a reload that was stopped may have had its effect
                    self._replace_and_reload(running, earlier)
            raise

    def loaded(self) -> str:
        """The value in the file, or the one before it if the reload is still due."""
        value = self.written()
        with suppress(OSError, ValueError):
            running, written = self._marker.read_text(encoding="utf-8").split()
            if written == value:  # otherwise a person has changed the file since
                return running
        return value

    def written(self) -> str:
        """The value in the file."""
        content, start, end = self._find()
        return content[start:end]

    def obstacle(self) -> str:
        """Whether the file cannot be replaced, or the program of the reload is missing."""
        if not os.access(self._path.parent, os.W_OK):
            return f"this account cannot write to {self._path.parent}, where the file is replaced"
        return missing_program(self._settings.reload)

    @property
    def _path(self) -> Path:
        """The file itself, so that a link to it stays one."""
        return Path(os.path.realpath(self._settings.file or ""))

    @property
    def _marker(self) -> Path:
        return self._path.with_name(f".{self._path.name}.{self._name}.reloading")

    def _replace_and_reload(self, running: str, text: str) -> str:
        settings, path = self._settings, self._path
        content, start, end = self._find()
        try:
            if settings.reload:
                write_atomically(self._marker, f"{running} {text}\n".encode())
            write_atomically(path, f"{content[:start]}{text}{content[end:]}".encode(errors=_BYTES), like=path.stat())
        except OSError as error:
            raise SetterError(f"{path} cannot be replaced: {error.strerror}") from error
        output = self._commands.run(settings.reload, settings.timeout_s) if settings.reload else ""
        with suppress(OSError):
            self._marker.unlink()
        return output

    def _find(self) -> tuple[str, int, int]:
        """The text of the file, and where the value is in it."""
        path, remedy = self._path, f'write the line "{self._line}" into it, with the present value'
        try:
            status = path.stat()
            if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
                raise SetterError(f"expected a file of at most {FILE_BYTES_MAX} bytes at {path}")
            content = path.read_bytes().decode(errors=_BYTES)
        except FileNotFoundError as error:
            raise SetterError(f"{path} does not exist: {remedy}") from error
        except OSError as error:
            raise SetterError(f"{path} cannot be read: {error.strerror}") from error
        if (match := find_value(self._line, content)) is None:
            raise SetterError(f"{path} lacks its line: {remedy}")
        return content, *match.span(1)
