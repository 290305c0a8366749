"""Changes the weights of servers at one HAProxy: for their probation, and for reductions (see `../weights.py`)."""

import json
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from controller.fleet.balancers.haproxy import GovernedBackends
from controller.fleet.balancers.haproxy.servers import Server, ignoring_weights
from controller.fleet.balancers.haproxy.stats import StatsSocket
from controller.fleet.balancers.haproxy.variables import ServerVariables
from controller.fleet.balancers.kind import BalancerRefusedError, Weight, WeightNote
from controller.system.files import json_bytes, write_atomically

# Gives readmitted servers of one HAProxy a part of their weight, and all of it later.
#
# A server's full weight is the one in HAProxy's configuration. A weight that an operator has set is never changed.
#
# A variable for each server contains the weight that we have set and its time limit, as "10/1766391300" with seconds
# since 1970. So another controller can distinguish our weight from an operator's, and knows whether it is still
# renewed. An empty variable means that the weight is not ours. If there is no variable, HAProxy was restarted: a state
# file keeps weights, but no variables.

RENEWED_FOR_S = 900.0  # as long as an isolation by default


def part_of(weight: int, share: float) -> int:
    """The weight that gets `share` of a server's requests; `weight` itself if it is too small to be reduced."""
    return round(share * weight) or weight


class PartialWeights:
    """The governed servers of one HAProxy, which return with `share` of their weight; 1 for all of it.

    `iace doctor` names those whose weight is too small for that, or has no effect.
    """

    def __init__(self, socket: StatsSocket, backends: GovernedBackends, share: float) -> None:
        self.lowered: frozenset[str] = frozenset()  # the servers with a weight that IACE has reduced, when last seen
        self._socket = socket
        self._backends = backends
        self._share = share
        self._notes = ServerVariables(socket, "iace_weight", backends)

    def lower(self, server: Server, ends_s: float) -> None:
        """Reduce the weight of a server that is about to return, unless an operator has changed it."""
        part = part_of(server.configured, self._share)
        if server.weight != server.configured:
            if server.name not in self.read({server.name: server}, (), ends_s):
                self._notes.write(server.name, "", ends_s)
        elif part < server.configured and not ignoring_weights(self._socket, ends_s, server.backend_id):
            # The note comes first, so that other controllers know that the weight is ours.
            if self._note(server.name, part, ends_s) or self._set(server.name, str(part), ends_s):
                self._notes.write(server.name, "", ends_s)  # refused, as by most static algorithms
            else:
                self.lowered |= {server.name}

    def read(self, servers: Mapping[str, Server], on_probation: Collection[str], ends_s: float) -> Mapping[str, float]:
        """The servers with a weight that IACE has reduced, each with the time of day until which it is renewed.

        That is 0 if HAProxy was reloaded and has only kept the weight, which must belong to a server `on_probation`.
        """
        changed = [server for server in servers.values() if server.weight != server.configured]
        notes = self._notes.read([server.name for server in changed], ends_s) if changed else {}
        until_s = {}
        for server in changed:
            part, _, until = notes.get(server.name, "").partition("/")
            if part == str(server.weight):
                until_s[server.name] = float(until)
            elif (
                server.name in self.lowered.union(on_probation)
                and server.name not in notes
                and server.weight == part_of(server.configured, self._share)
            ):
                until_s[server.name] = 0.0
        return until_s

    def complete(
        self, servers: Mapping[str, Server], on_probation: Collection[str], ends_s: float, *, renew: bool
    ) -> None:
        """Restore the full weight of all servers but those on probation; retry at the next call if HAProxy refuses."""
        until_s = self.read(servers, on_probation, ends_s)
        changed = (
            self.lowered.intersection(servers) - until_s.keys()
        )  # by an operator, who leaves the note, or a reload
        self.lowered = frozenset(until_s)
        for name in changed:
            is_noted = bool(self._notes.read([name], ends_s))
            self._notes.write(name, "", ends_s)
            if name in on_probation and not is_noted:
                self.lower(servers[name], ends_s)
        for name, limit_s in until_s.items():
            if name not in on_probation:
                if not self._set(name, "100%", ends_s):
                    self.forget(name, ends_s)
            elif limit_s == 0 or (renew and time.time() > limit_s - RENEWED_FOR_S / 2):
                self._note(name, servers[name].weight, ends_s)

    def full_weight(self, server: Server) -> int:
        """The weight of a server without its probation."""
        is_lowered = server.name in self.lowered and server.weight == part_of(server.configured, self._share)
        return server.configured if is_lowered else server.weight

    def forget(self, name: str, ends_s: float) -> None:
        """Note that the weight of a server is no longer that of its probation."""
        if name in self.lowered:
            self._notes.write(name, "", ends_s)
            self.lowered -= {name}

    def _set(self, name: str, weight: str, ends_s: float) -> str:
        return self._socket.ask(f"set server {self._backends.path(name)} weight {weight}", ends_s).strip()

    def _note(self, name: str, part: int, ends_s: float) -> str:
        return self._notes.write(name, f"{part}/{time.time() + RENEWED_FOR_S:.0f}", ends_s)


# Keeps the notes of reductions in a variable for each server.
#
# A state file keeps weights over a reload, but no variables, and may be older than the end of a reduction. So the
# latest note of each server is kept in a file as well, also after its end. It counts only while the variable is missing.

WEIGHT_MAX = 256


class WeightNotes:
    """The weights of the governed servers of one HAProxy, with their notes; `partial` has those of probations."""

    def __init__(self, socket: StatsSocket, backends: GovernedBackends, partial: PartialWeights) -> None:
        self._socket = socket
        self._backends = backends
        self._partial = partial
        self._variables = ServerVariables(socket, "iace_reduced", backends)
        self._latest: dict[str, str] = {}  # by names such as "shop/web1"
        self._file: Path | None = None

    def keep_in(self, file: Path) -> None:
        """Keep the latest notes in this file, and read those that it has."""
        self._file = file
        with suppress(OSError, ValueError, AttributeError):
            self._latest = {path: str(text) for path, text in json.loads(file.read_bytes()).items()}

    def may_have(self, server: Server) -> bool:
        """Whether a server may have a note."""
        return server.weight != server.configured or self._backends.path(server.name) in self._latest

    def read(self, servers: Collection[Server], ends_s: float) -> dict[str, Weight]:
        """The weights of these servers; for one on probation, the weight that it gets afterwards."""
        texts = self._variables.read([server.name for server in servers], ends_s)
        weights = {}
        for server in servers:
            name, path, value = server.name, self._backends.path(server.name), self._partial.full_weight(server)
            note = WeightNote.read(texts.get(name, self._latest.get(path, "")))
            if note is not None and name not in texts and note.weight != value:  # the reload has forgotten it
                note = replace(note, original=value, weight=value)
            if note is not None and name in texts:
                self._remember(path, note.text)
            elif name in texts and (ended := WeightNote.read(self._latest.get(path, ""))) and ended.original != value:
                self._remember(path, None)  # the weight is an operator's, also after the next reload
            weights[name] = Weight(value, note, server.serving, is_stored=note is None or name in texts)
        return weights

    def write(self, weights: Mapping[str, Weight], ends_s: float) -> None:
        """Set weights, each with its note in one request; raises `BalancerRefusedError` if HAProxy refuses one."""
        for name, weight in weights.items():
            path, text = self._backends.path(name), weight.note.text if weight.note else ""
            if text:
                self._remember(path, text)
            if refused := self._variables.write(name, text, ends_s, f"set server {path} weight {weight.value}"):
                self._variables.write(name, "", ends_s)
                raise BalancerRefusedError(f"to set the weight of {name!r}", f"{self._socket.address}: {refused}")
            self._partial.forget(name, ends_s)

    def _remember(self, path: str, text: str | None) -> None:
        if self._latest.get(path) != text:
            self._latest = {name: own for name, own in {**self._latest, path: text}.items() if own is not None}
            if self._file is not None:
                with suppress(OSError):  # the variables are enough until a reload
                    write_atomically(self._file, json_bytes(self._latest))
