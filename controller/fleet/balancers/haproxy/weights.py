"""Reads and sets the weights of servers at one HAProxy, for reductions (see `../weights.py`).

A variable beside each server contains a `WeightNote`, which shows that its weight is IACE's; an empty one means that it
is not. A restart of HAProxy deletes the variables, and its state file may be older than the end of a reduction. So the
latest note of each server is saved in a file too, also after its end. It counts only while the variable is missing.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

from controller.fleet.balancers.backends import GovernedBackends
from controller.fleet.balancers.haproxy.probations import Probations
from controller.fleet.balancers.haproxy.runtime_api import StatsSocket
from controller.fleet.balancers.haproxy.servers import Server
from controller.fleet.balancers.haproxy.variables import SavedNotes, ServerVariables
from controller.fleet.balancers.kind import BalancerRefusedError, Weight, WeightNote

WEIGHT_MAX = 256


class ServerWeights:
    """The weights of the governed servers of one HAProxy; setting one ends the server's part in `probations`."""

    def __init__(
        self, socket: StatsSocket, backends: GovernedBackends, probations: Probations, saved: SavedNotes
    ) -> None:
        self._socket, self._backends, self._probations, self._saved = socket, backends, probations, saved
        self._reductions = ServerVariables(socket, "iace_reduced", backends)

    def may_have_note(self, server: Server) -> bool:
        """Whether a server may have the note of a reduction."""
        return server.weight != server.configured or bool(self._saved.get(self._backends.path(server.name)))

    def read(self, servers: Collection[Server], ends_s: float) -> dict[str, Weight]:
        """The weights of these servers; for one on probation, the weight that it gets afterwards."""
        texts = self._reductions.read([server.name for server in servers], ends_s)
        weights = {}
        for server in servers:
            name, path = server.name, self._backends.path(server.name)
            value = server.configured if self._probations.is_lowered(server) else server.weight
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
            self._probations.forget(name, ends_s)
