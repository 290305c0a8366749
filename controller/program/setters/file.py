"""Sets a parameter by a line in a file, and a reload. So a healed value outlasts a restart of the program."""

import os
import threading
import time
from pathlib import Path
from typing import NamedTuple

from controller.balancers.watched_file import FileChangedError
from controller.config.declaration_settings import SetSettings
from controller.program.commands import Command, Commands
from controller.program.errors import ParameterError
from controller.program.setters.owners_file import OwnersFile, write_obstacle
from controller.program.value_lines import span_in_file

ATTEMPTS = 20  # while others write the file
RETRY_S = 0.1
_files = threading.Lock()  # two groups of parameters may have the same file


class FileSetter(NamedTuple):
    """Implements `Setter`."""

    settings: SetSettings
    commands: Commands

    @property
    def identity(self) -> str:
        """The file and the line."""
        return f"{self._path} {''.join((self.settings.line or '').split())}"

    def command(self, text: str, timeout_s: float) -> Command:
        """The reload."""
        del text
        return Command(self.settings.reload, timeout_s)

    def stored(self) -> str:
        """The value in the file."""
        file, start, end = self._find()
        return file.text[start:end]

    def store(self, text: str) -> None:
        """Replace the value in the file. An edit that is saved meanwhile stays."""
        earlier = self.stored()
        for _ in range(ATTEMPTS):
            file, start, end = self._find()
            if file.text[start:end] != earlier:
                break
            try:
                with _files:
                    return file.change(file.text[:start] + text + file.text[end:], is_watched=not self.settings.reload)
            except FileChangedError:
                time.sleep(RETRY_S)
            except OSError as error:
                raise ParameterError(write_obstacle(self._path) or f"{self._path}: {error.strerror}") from error
        raise ParameterError(f"somebody else is changing {self._path}")

    def obstacle(self) -> str:
        """Whether the file cannot be changed, or the program of the reload is missing."""
        return write_obstacle(self._path) or self.commands.obstacle(self.settings.reload)

    @property
    def _path(self) -> Path:
        """The file itself, so that a link to it stays one."""
        return Path(os.path.realpath(self.settings.file or ""))

    def _find(self) -> tuple[OwnersFile, int, int]:
        """The file, and where the value is in its text."""
        path, line = self._path, self.settings.line or ""
        try:
            file = OwnersFile(path)
        except FileNotFoundError as error:
            remedy = f'write the line "{line}" into it, with the present value'
            raise ParameterError(f"{path} does not exist: {remedy}") from error
        except OSError as error:
            raise ParameterError(f"{path} cannot be read: {error.strerror}") from error
        return file, *span_in_file(line, file.text, path)
