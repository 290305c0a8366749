"""Takes servers out at one HAProxy without `state drain` and `state maint`, which are left to operators.

HAProxy does not record a command that sets the state that a server already has. So IACE drains by a weight of 0, and
moves sessions by pausing the health check and setting the server down. An operator's state stays visible beside both.

A note in a variable says what to put back. A reload deletes it, while a state file keeps the changes. So IACE's data
directory has a copy, also of the drains that have ended, since the state file may be old.

Another variable has the configured weight from before the drain. If that has changed since, it outranks the note.
"""

import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Self

from controller.balancers.backends import GovernedBackends
from controller.balancers.haproxy.runtime_api import StatsSocket
from controller.balancers.haproxy.servers import OWN_DRAIN, Server
from controller.balancers.haproxy.variables import EXPERIMENTAL_MODE, SavedNotes, ServerVariables

SLACK_S = 3.0  # HAProxy reports whole seconds, and a command may be late
DRAINS_SAVED = 10  # of each server, to recognise them in an old state file


@dataclass(frozen=True, slots=True)
class DrainNote:
    """A drain of IACE."""

    weight: int  # with which the server returns
    began_at: int  # Unix time
    unchanged_s: int  # that of the server at this time
    pauses_agent: bool = False  # an agent-check could set another weight
    pauses_check: bool = False
    is_closed: bool = False  # the server is set down, so that its sessions move

    @property
    def text(self) -> str:
        """The note as a single word, such as "100/1797927300/86400/000"."""
        flags = f"{self.pauses_agent:d}{self.pauses_check:d}{self.is_closed:d}"
        return f"{self.weight}/{self.began_at}/{self.unchanged_s}/{flags}"

    @classmethod
    def read(cls, text: str) -> Self | None:
        """Parse a note; None for any other text."""
        match = re.fullmatch(r"(\d{1,3})/(\d{1,12})/(\d{1,12})/([01]{3})", text)
        return match and cls(int(match[1]), int(match[2]), int(match[3]), *(flag == "1" for flag in match[4]))


class OwnDrains:
    """IACE's drains at one HAProxy; errors as for `StatsSocket.ask`. A change returns HAProxy's refusal, or "".

    Attributes:
        notes: by server, as of its latest reading. An operator may have readmitted it since.
        outdated: the servers with a drain that had ended, and that HAProxy has loaded from an old state file.
    """

    def __init__(self, socket: StatsSocket, backends: GovernedBackends, saved: SavedNotes) -> None:
        self.notes: dict[str, DrainNote] = {}
        self.outdated: set[str] = set()
        self._socket = socket
        self._path = backends.path
        self._saved = saved
        self._variables = ServerVariables(socket, "iace_drained", backends)
        self._configured = ServerVariables(socket, "iace_configured", backends)

    def recognised(self, servers: Mapping[str, Server], ends_s: float) -> dict[str, Server]:
        """Those of these servers that have a note, each with the weight and the agent-check that it returns with."""
        texts = self._variables.read(servers, ends_s)
        configured = self._configured.read([node for node, text in texts.items() if text], ends_s)
        reconfigured = {node for node, text in configured.items() if text != str(servers[node].configured)}
        for node, server in servers.items():
            note = DrainNote.read(texts[node]) if node in texts else self._after_reload(server, ends_s)
            if note is not None and node in reconfigured:  # it was deleted and added again, without a reload
                note = replace(note, weight=server.configured)
            if note is None or server.weight:
                self.outdated.discard(node)
            if note is not None:
                self.notes[node] = note
                continue
            self.notes.pop(node, None)
            if not server.weight:  # it is an operator's, also after the next reload
                self._saved.save_all({self._key(node): "", self._ended_key(node): ""})
        noted = (node for node in servers.keys() & self.notes.keys() if self.notes[node].weight)
        return {node: _with_note(servers[node], self.notes[node]) for node in noted}

    def begin(self, server: Server, ends_s: float, marking: Sequence[str]) -> str:
        """Drain a server that is in service.

        `marking` are the commands that store its mark, and none if this HAProxy has no variables. They share a request
        with the note and the drain: nothing would end a drain without them, and a new leader deletes them without one.
        """
        self.resume_checks(server, ends_s)  # of a drain that an operator has just ended
        note = DrainNote(server.weight, int(time.time()), server.unchanged_s, pauses_agent=server.agent)
        self._save(server.name, note)
        commands = [*marking, *self._noting(server, note)] if marking else []
        path = self._path(server.name)
        pause = [f"disable agent {path}"] if server.agent else []
        return self._ask([*commands, *pause, f"set server {path} weight 0"], ends_s)

    def inherit(self, server: Server, ends_s: float) -> None:
        """Note a weight of 0 that the journal records as a drain, if a reload has left nothing else of that drain.

        The copy of its note is in the data directory of the leader before, so it returns with its configured weight.
        """
        if server.weight or not server.configured or self._variables.read([server.name], ends_s):
            return
        is_closed = not server.is_up and not server.is_checked and not server.manual
        began_at = int(time.time())
        note = DrainNote(server.configured, began_at, server.unchanged_s, pauses_check=is_closed, is_closed=is_closed)
        self._write(server, note, ends_s)

    def renew(self, server: Server, ends_s: float) -> None:
        """Store a server's note again, which a reload may have deleted."""
        if server.name in self.notes:
            self._write(server, self.notes[server.name], ends_s)

    def close(self, server: Server, ends_s: float) -> str:
        """Set a drained server down, so that its sessions go elsewhere."""
        note = self.notes[server.name]
        note = replace(note, pauses_check=note.pauses_check or server.is_checked, is_closed=True)
        self._write(server, note, ends_s)
        path = self._path(server.name)
        pause = [f"disable health {path}"] if server.is_checked else []
        return self._ask([*pause, f"set server {path} health down"], ends_s)

    def change_return_weight(self, node: str, weight: int) -> str:
        """Note another weight for a drained server, and return the command that stores this at HAProxy."""
        self._save(node, replace(self.notes[node], weight=weight))
        return self._variables.command(node, self.notes[node].text)

    def end(self, server: Server, ends_s: float) -> str:
        """Give a drained server its weight back."""
        path = self._path(server.name)
        refused = self._ask([f"set server {path} weight {self.notes[server.name].weight}"], ends_s)
        if "static LB algorithm" in refused:  # as with a hash that is not consistent, which shows only now
            return self._ask([f"set server {path} weight {server.configured}"], ends_s)
        return refused

    def resume_checks(self, server: Server, ends_s: float) -> None:
        """Undo what a drain has changed besides the weight."""
        if (note := self.notes.get(server.name)) is None:
            return
        path = self._path(server.name)
        commands = {
            f"set server {path} health up": note.is_closed and not server.is_checked,
            f"enable health {path}": note.pauses_check,
            f"enable agent {path}": note.pauses_agent,
        }
        if due := [command for command, is_due in commands.items() if is_due]:
            self._ask(due, ends_s)

    def forget(self, server: Server, ends_s: float) -> None:
        """Delete the note of a drain that has ended, and remember what identifies that drain in a state file."""
        node = server.name
        if (note := self.notes.get(node)) is None:
            return
        self._variables.write(node, "", ends_s)
        del self.notes[node]
        drains = self._saved.get(self._ended_key(node), "").split()
        if node not in self.outdated:
            drains.append(f"{note.text},{max(0, int(time.time()) - note.began_at)},{server.unchanged_s}")
        self._saved.save_all({self._key(node): "", self._ended_key(node): " ".join(drains[-DRAINS_SAVED:])})
        self.outdated.discard(node)

    def _after_reload(self, server: Server, ends_s: float) -> DrainNote | None:
        """The note of a server whose variable is gone.

        A state file says for how long each server had been unchanged, and a weight does not count as a change. That
        tells whether the file was written during one of IACE's drains, or has an operator's later weight of 0.
        """
        if not server.configured:  # an operator has drained it in the configuration
            return None
        if note := DrainNote.read(self._saved.get(self._key(server.name), "")):
            return note
        drains = self._saved.get(self._ended_key(server.name), "").split()
        if server.weight or not drains:
            return None
        in_file_s = server.unchanged_s - self._socket.uptime_s(ends_s)
        # Without a file that time is 0, but then no server is down without a check. A later change makes it negative.
        is_set_down = not server.is_up and not server.is_checked
        if in_file_s <= (-SLACK_S if is_set_down else SLACK_S):
            return None
        for drain in reversed(drains):
            match = re.fullmatch(r"(.+),(\d{1,12}),(\d{1,12})", drain)
            if match is None or (note := DrainNote.read(match[1])) is None:
                continue
            lasted_s = int(match[2])
            # The two differ if the server's health has changed during the drain.
            starts_s = (note.unchanged_s, int(match[3]) - lasted_s)
            if any(start_s - SLACK_S <= in_file_s <= start_s + lasted_s + SLACK_S for start_s in starts_s):
                self.outdated.add(server.name)
                return note
        return None

    def _write(self, server: Server, note: DrainNote, ends_s: float) -> None:
        self._save(server.name, note)
        self._ask([EXPERIMENTAL_MODE, *self._noting(server, note)], ends_s)

    def _save(self, node: str, note: DrainNote) -> None:
        self.notes[node] = note
        self._saved.save(self._key(node), note.text)

    def _noting(self, server: Server, note: DrainNote) -> list[str]:
        """The commands that store a note at HAProxy."""
        return [
            self._variables.command(server.name, note.text),
            self._configured.command(server.name, str(server.configured)),
        ]

    def _ask(self, commands: list[str], ends_s: float) -> str:
        return self._socket.ask("; ".join(commands), ends_s).strip()

    def _key(self, node: str) -> str:
        return f"drain of {self._path(node)}"

    def _ended_key(self, node: str) -> str:
        return f"ended drains of {self._path(node)}"


def _with_note(server: Server, note: DrainNote) -> Server:
    """A server with a note, beside which `state drain` is an operator's."""
    server = replace(server, own_bits=OWN_DRAIN, agent=server.agent or note.pauses_agent)
    if server.weight:
        return server
    is_closed = note.is_closed and not server.is_checked and not server.is_up
    return replace(
        server,
        admin=server.admin | OWN_DRAIN,
        weight=note.weight,
        is_closed=is_closed,
        passes_check=None if is_closed else server.passes_check,
    )
