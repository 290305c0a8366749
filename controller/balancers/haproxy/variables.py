"""Keeps marks and leases at HAProxy, in the variables of its process, and in a file what must outlast these."""

import re
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from controller.balancers.absences import Absences
from controller.balancers.backends import GovernedBackends
from controller.balancers.haproxy.runtime_api import StatsSocket, in_batches
from controller.runtime.files import json_bytes, write_atomically
from controller.runtime.format_version import VERSION_KEY, read_document

EXPERIMENTAL_MODE = "experimental-mode on"  # for the rest of a request, which may then set variables
_VALUE = re.compile(r"^(proc\.\S+): type=str value=<(.*)>$", re.MULTILINE)


class ServerVariables:
    """One text for each server of the backends; `prefix`, such as "iace", separates them from other variables.

    This needs HAProxy 2.4 or newer, in its experimental mode; otherwise nothing is stored. Variables cannot be deleted,
    so an empty text means none. A reload deletes all of them.
    """

    def __init__(self, socket: StatsSocket, prefix: str, backends: GovernedBackends) -> None:
        self._socket = socket
        self._prefix = prefix
        self._backends = backends

    def write(self, server: str, text: str, ends_s: float, *commands: str) -> str:
        """Set a server's text, and run commands in the same request; returns the reason of a refusal, else ""."""
        line = "; ".join([EXPERIMENTAL_MODE, self.command(server, text), *commands])
        return self._socket.ask(line, ends_s).strip()

    def command(self, server: str, text: str) -> str:
        """The command that sets a server's text, for the `write` of another variable."""
        return f"set var {self._name(server)} str({text})"

    def read(self, servers: Iterable[str], ends_s: float) -> Mapping[str, str]:
        """The texts of all servers that have had one since HAProxy was started, including empty ones."""
        return read_variables(self._socket, {server: self._name(server) for server in servers}, ends_s)

    def _name(self, server: str) -> str:
        return _variable_name(self._prefix, self._backends.path(server))


@lru_cache(maxsize=4096)  # the same variables are read in each tick
def _variable_name(prefix: str, path: str) -> str:
    """The name of a server's variable, in which HAProxy allows letters, digits, `.` and `_`."""
    escaped = re.sub(r"[^A-Za-z0-9/]", lambda letter: f"_{ord(letter[0]):02x}", path)
    return f"proc.{prefix}.{escaped.replace('/', '.')}"


NOTES_VERSION = 1


class SavedNotes(dict[str, str]):
    """Texts about the servers of one HAProxy, in a file of IACE's data directory once `keep_in` has named one.

    Each key ends with the server's path, such as "shop/web1".
    """

    def __init__(self) -> None:
        super().__init__()
        self._file: Path | None = None
        self._is_postponed = False
        self._is_changed = False  # since the file was written
        self._absences = Absences()

    def keep_in(self, file: Path) -> None:
        """Keep the texts in this file, and read those that it has; `NewerFormatError` if a newer release wrote it."""
        self.update({key: str(text) for key, text in read_document(file, NOTES_VERSION).items()})
        self._file = file

    def save(self, key: str, text: str) -> None:
        """Set a text, or delete it with an empty one."""
        self.save_all({key: text})

    def save_all(self, texts: Mapping[str, str]) -> None:
        """Set or delete several texts, with one write of the file."""
        if any(self.get(key, "") != text for key, text in texts.items()):
            self.update(texts)
            self._is_changed = True
        if not self._is_postponed:
            self.flush()

    def forget_departed(self, paths: Container[str], now_s: float) -> None:
        """Delete the texts of the servers that have long been missing in HAProxy's `paths`."""
        path_of = {key: key.rpartition(" ")[2] for key in self}
        departed = self._absences.expired(path_of.values(), paths, now_s)
        keys = [key for key, path in path_of.items() if path in departed]
        self.save_all(dict.fromkeys(keys, ""))
        for key in keys:
            del self[key]

    def postpone(self) -> None:
        """Write the file only at the next `flush`."""
        self._is_postponed = True

    def flush(self) -> None:
        """Write the file if a text has changed, and do so after each change from now on."""
        if self._file is not None and self._is_changed:
            notes = {key: text for key, text in self.items() if text}
            with suppress(OSError):  # the variables are enough until a reload
                write_atomically(self._file, json_bytes({VERSION_KEY: NOTES_VERSION, **notes}))
        self._is_postponed = False
        self._is_changed = False


def read_variables(socket: StatsSocket, names: Mapping[str, str], ends_s: float) -> Mapping[str, str]:
    """The values of those variables that have one, by the keys of `names`; errors as for `StatsSocket.ask`."""
    values: dict[str, str] = {}
    for some in in_batches([*names.values()]):
        # The last command makes HAProxy end the answer with an empty line.
        answer = socket.ask("; ".join([*(f"get var {name}" for name in some), "show cli level"]), ends_s)
        values |= dict(_VALUE.findall(answer))
    return {key: values[name] for key, name in names.items() if name in values}
