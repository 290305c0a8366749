"""Reads and sets the weights of servers at one HAProxy, for reductions and probations.

A variable beside each server contains a `WeightNote`, which shows that its weight is IACE's; an empty one means that it
is not. A restart of HAProxy deletes the variables, and its state file may be older than the end of a reduction. So the
latest note of each server is saved in a file too, also after its end. It counts only while the variable is missing.
So do the weights that IACE had set before that one, since the state file may be from any step of a probation.

Earlier releases noted a probation in another variable, as "WEIGHT/TIME LIMIT". IACE reads it, and empties it at the
next write.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from functools import lru_cache

from controller.balancers.backends import GovernedBackends
from controller.balancers.haproxy.own_drains import OwnDrains
from controller.balancers.haproxy.runtime_api import StatsSocket
from controller.balancers.haproxy.servers import Server
from controller.balancers.haproxy.variables import SavedNotes, ServerVariables
from controller.balancers.kind import BalancerRefusedError, Mark, Weight, WeightNote
from controller.balancers.plan import PROBATION

WEIGHT_MAX = 256
WEIGHTS_SAVED = 10  # of each server, to recognise them in an old state file

_read_note = lru_cache(maxsize=4096)(WeightNote.read)  # the same texts are read twice in each tick


class ServerWeights:
    """The weights of the governed servers of one HAProxy."""

    def __init__(self, socket: StatsSocket, backends: GovernedBackends, saved: SavedNotes, drains: OwnDrains) -> None:
        self._socket = socket
        self._drains = drains
        self._path = backends.path
        self._saved = saved
        self._notes = ServerVariables(socket, "iace_reduced", backends)
        self._former_probations = ServerVariables(socket, "iace_weight", backends)
        self._with_former_probation: set[str] = set()

    def maybe_noted(self, servers: Iterable[Server]) -> list[str]:
        """The names of the servers that may have a note."""
        saved = self._saved
        return [
            server.name
            for server in servers
            if server.weight != server.configured or (saved and saved.get(self._path(server.name)))
        ]

    def has_note(self, name: str, deadline: float) -> bool:
        """Whether IACE is known to have a say in a server's weight."""
        saved = WeightNote.read(self._saved.get(self._path(name), ""))
        return bool(self._notes.read([name], deadline).get(name) or (saved and saved.mark))

    def read(self, servers: Collection[Server], deadline: float) -> dict[str, Weight]:
        """The weights of these servers."""
        texts = self._notes.read([server.name for server in servers], deadline)
        changed = [
            server.name for server in servers if server.weight != server.configured and not texts.get(server.name)
        ]
        probations = self._former_probations.read(changed, deadline)
        weights = {}
        copies = {}
        for server in servers:
            name = server.name
            saved = _read_note(self._saved.get(self._path(name), ""))
            note = _read_note(texts.get(name, ""))
            is_stored = True
            if note is not None:
                copies[self._path(name)] = note.text
            elif probations.get(name):
                self._with_former_probation.add(name)
                note = _former_probation(server, probations[name])
                is_stored = False
            elif saved is not None and name not in texts:
                note = _after_reload(server, saved, self._earlier_weights(name))
                is_stored = False
            elif saved is not None and saved.original != server.weight:
                copies[self._path(name)] = ""  # the weight is an operator's, also after the next reload
                copies[self._earlier_key(name)] = ""
            weights[name] = Weight(server.weight, note, server.serving, is_stored, is_automatic=server.has_dns_record)
        self._saved.save_all(copies)
        return weights

    def write(self, weights: Mapping[str, Weight], drained: Collection[str], deadline: float) -> None:
        """Set weights, each with its note in one request; raises `BalancerRefusedError` if HAProxy refuses one.

        The servers that IACE has `drained` get theirs when they return.
        """
        copies = {}
        for name, weight in weights.items():
            if weight.note:
                earlier = [*self._earlier_weights(name), _weight_text(weight.note.original, weight.value)]
                copies[self._earlier_key(name)] = " ".join([*dict.fromkeys(earlier[::-1])][:WEIGHTS_SAVED][::-1])
                copies[self._path(name)] = weight.note.text
        self._saved.save_all(copies)
        for name, weight in weights.items():
            path = self._path(name)
            text = weight.note.text if weight.note else ""
            if name in drained:
                command = self._drains.change_return_weight(name, weight.value)
            else:
                command = f"set server {path} weight {weight.value}"
            refused = self._notes.write(name, text, deadline, command)
            if (refused or not text) and (ended := WeightNote.read(self._saved.get(path, ""))):
                self._saved.save(path, replace(ended, mark=None).text)  # so that no reload starts it again
            if refused:
                self._notes.write(name, "", deadline)
                raise BalancerRefusedError(f"to set the weight of {name!r}", f"{self._socket.address}: {refused}")
            if name in self._with_former_probation:
                self._former_probations.write(name, "", deadline)
                self._with_former_probation.remove(name)

    def _earlier_weights(self, name: str) -> list[str]:
        """The latest weights that IACE has given a server, the oldest first."""
        return self._saved.get(self._earlier_key(name), "").split()

    def _earlier_key(self, name: str) -> str:
        return f"weights of {self._path(name)}"


def _weight_text(original: int, weight: int) -> str:
    return f"{original}/{weight}"


def _after_reload(server: Server, saved: WeightNote, earlier_weights: Collection[str]) -> WeightNote:
    """The note of a server whose variable is gone. Its weight is IACE's only if a state file has kept it."""
    if server.weight != server.configured and _weight_text(saved.original, server.weight) in earlier_weights:
        return replace(saved, weight=server.weight)
    is_kept = saved.weight == server.weight and (saved.mark is not None or server.weight != server.configured)
    return saved if is_kept else replace(saved, original=server.weight, weight=server.weight)


def _former_probation(server: Server, text: str) -> WeightNote:
    """The note for a probation of an earlier release; it has no effect if an operator has changed the weight since."""
    match = re.fullmatch(rf"{server.weight}/(\d{{1,10}})", text)
    if match is None or not 0 < server.weight < server.configured:
        return WeightNote(server.weight, server.weight)
    mark = Mark(PROBATION, 0, float(match[1]))
    return WeightNote(server.configured, server.weight, server.weight / server.configured, mark)
