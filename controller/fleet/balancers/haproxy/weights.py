"""Changes the weights of servers at one HAProxy: for their probation, and for reductions (see `../weights.py`).

A variable beside each server shows that its weight is IACE's. A weight that an operator has set is never changed. An
empty variable means that the weight is not ours. If there is no variable, HAProxy was restarted: a state file keeps
weights, but no variables.

On probation, a server has a part of the weight in HAProxy's configuration. Its variable contains that part and its time
limit, as "10/1766391300" with seconds since 1970. So another controller knows whether it is still renewed.

The variable of a reduction contains a `WeightNote`. A state file may be older than the end of a reduction, so the
latest note of each server is saved in a file too, also after its end. It counts only while the variable is missing.
"""

import time
from collections.abc import Collection, Mapping
from dataclasses import replace

from controller.fleet.balancers.backends import GovernedBackends
from controller.fleet.balancers.haproxy.runtime_api import StatsSocket
from controller.fleet.balancers.haproxy.servers import Server, ignoring_weights
from controller.fleet.balancers.haproxy.variables import SavedNotes, ServerVariables
from controller.fleet.balancers.kind import BalancerRefusedError, Weight, WeightNote

RENEWED_FOR_S = 900.0  # as long as an isolation by default
WEIGHT_MAX = 256


def part_of(weight: int, share: float) -> int:
    """The weight that gets `share` of a server's requests; `weight` itself if it is too small to be reduced."""
    return round(share * weight) or weight


class ServerWeights:
    """The weights of the governed servers of one HAProxy, which return with `share` of theirs; 1 for all of it."""

    def __init__(self, socket: StatsSocket, backends: GovernedBackends, share: float, saved: SavedNotes) -> None:
        self.lowered: frozenset[str] = frozenset()  # the servers with the weight of a probation, when last seen
        self._socket, self._backends, self._share, self._saved = socket, backends, share, saved
        self._probations = ServerVariables(socket, "iace_weight", backends)
        self._reductions = ServerVariables(socket, "iace_reduced", backends)

    def begin_probation(self, server: Server, ends_s: float) -> None:
        """Lower the weight of a server that is about to return, unless an operator has changed it."""
        part = part_of(server.configured, self._share)
        if server.weight != server.configured:
            if not self.probations([server], (), ends_s):
                self._probations.write(server.name, "", ends_s)
        elif part < server.configured and not ignoring_weights(self._socket, ends_s, server.backend_id):
            # The note comes first, so that other controllers know that the weight is ours.
            if self._renew(server.name, part, ends_s) or self._set(server.name, str(part), ends_s):
                self._probations.write(server.name, "", ends_s)  # refused, as by most static algorithms
            else:
                self.lowered |= {server.name}

    def probations(self, servers: Collection[Server], expected: Collection[str], ends_s: float) -> Mapping[str, float]:
        """The servers with the weight of a probation, each with the time of day until which it is renewed.

        That is 0 if HAProxy was reloaded and has only kept the weight, which must belong to an `expected` server.
        """
        changed = [server for server in servers if server.weight != server.configured]
        notes = self._probations.read([server.name for server in changed], ends_s)
        until_s = {}
        for server in changed:
            part, _, until = notes.get(server.name, "").partition("/")
            if part == str(server.weight):
                until_s[server.name] = float(until)
            elif server.name not in notes and self._is_lowered(server, expected):
                until_s[server.name] = 0.0
        return until_s

    def end_probations(
        self, servers: Mapping[str, Server], on_probation: Collection[str], ends_s: float, *, renew: bool
    ) -> None:
        """Restore the full weight of all servers but those on probation; retry at the next call if HAProxy refuses."""
        until_s = self.probations(servers.values(), on_probation, ends_s)
        # An operator's change leaves the note, and a reload does not.
        changed, self.lowered = self.lowered.intersection(servers) - until_s.keys(), frozenset(until_s)
        for name in changed:
            is_noted = bool(self._probations.read([name], ends_s))
            self._probations.write(name, "", ends_s)
            if name in on_probation and not is_noted:
                self.begin_probation(servers[name], ends_s)
        for name, limit_s in until_s.items():
            if name not in on_probation:
                if not self._set(name, "100%", ends_s):
                    self._forget_probation(name, ends_s)
            elif limit_s == 0 or (renew and time.time() > limit_s - RENEWED_FOR_S / 2):
                self._renew(name, servers[name].weight, ends_s)

    def may_have_note(self, server: Server) -> bool:
        """Whether a server may have the note of a reduction."""
        return server.weight != server.configured or bool(self._saved.get(self._backends.path(server.name)))

    def read(self, servers: Collection[Server], ends_s: float) -> dict[str, Weight]:
        """The weights of these servers; for one on probation, the weight that it gets afterwards."""
        texts = self._reductions.read([server.name for server in servers], ends_s)
        weights = {}
        for server in servers:
            name, path = server.name, self._backends.path(server.name)
            value = server.configured if self._is_lowered(server) else server.weight
            note = WeightNote.read(texts.get(name, self._saved.get(path, "")))
            if note is not None and name not in texts and note.weight != value:  # the reload has forgotten it
                note = replace(note, original=value, weight=value)
            if note is not None and name in texts:
                self._saved.save(path, note.text)
            elif name in texts and (ended := WeightNote.read(self._saved.get(path, ""))) and ended.original != value:
                self._saved.save(path, "")  # the weight is an operator's, also after the next reload
            is_stored = note is None or name in texts
            weights[name] = Weight(value, note, server.serving, is_stored, is_automatic=server.has_dns_record)
        return weights

    def write(self, weights: Mapping[str, Weight], ends_s: float) -> None:
        """Set weights, each with its note in one request; raises `BalancerRefusedError` if HAProxy refuses one."""
        for name, weight in weights.items():
            path, text = self._backends.path(name), weight.note.text if weight.note else ""
            if text:
                self._saved.save(path, text)
            if refused := self._reductions.write(name, text, ends_s, f"set server {path} weight {weight.value}"):
                self._reductions.write(name, "", ends_s)
                raise BalancerRefusedError(f"to set the weight of {name!r}", f"{self._socket.address}: {refused}")
            self._forget_probation(name, ends_s)

    def _is_lowered(self, server: Server, expected: Collection[str] = ()) -> bool:
        is_known = server.name in self.lowered or server.name in expected
        return is_known and server.weight == part_of(server.configured, self._share)

    def _forget_probation(self, name: str, ends_s: float) -> None:
        if name in self.lowered:
            self._probations.write(name, "", ends_s)
            self.lowered -= {name}

    def _set(self, name: str, weight: str, ends_s: float) -> str:
        return self._socket.ask(f"set server {self._backends.path(name)} weight {weight}", ends_s).strip()

    def _renew(self, name: str, part: int, ends_s: float) -> str:
        return self._probations.write(name, f"{part}/{time.time() + RENEWED_FOR_S:.0f}", ends_s)
