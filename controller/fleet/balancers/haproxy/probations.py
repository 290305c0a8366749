"""Gives servers that return at one HAProxy a part of the weight in its configuration, until their probation is over.

A variable beside each server contains that part and its time limit, as "10/1766391300" with seconds since 1970. So
another controller knows whether it is still renewed. A weight that an operator has set is never changed. An empty
variable means that the weight is not ours. If there is no variable, HAProxy was restarted: a state file keeps weights,
but no variables.
"""

import time
from collections.abc import Collection, Mapping

from controller.fleet.balancers.backends import GovernedBackends
from controller.fleet.balancers.haproxy.runtime_api import StatsSocket
from controller.fleet.balancers.haproxy.servers import Server, ignoring_weights
from controller.fleet.balancers.haproxy.variables import ServerVariables

RENEWED_FOR_S = 900.0  # as long as an isolation by default


def part_of(weight: int, share: float) -> int:
    """The weight that gets `share` of a server's requests; `weight` itself if it is too small to be reduced."""
    return round(share * weight) or weight


class Probations:
    """The governed servers of one HAProxy that have returned with `share` of their weight; 1 for all of it."""

    def __init__(self, socket: StatsSocket, backends: GovernedBackends, share: float) -> None:
        self.lowered: frozenset[str] = frozenset()  # the servers with the weight of a probation, when last seen
        self._socket, self._backends, self._share = socket, backends, share
        self._notes = ServerVariables(socket, "iace_weight", backends)

    def begin(self, server: Server, ends_s: float) -> None:
        """Lower the weight of a server that is about to return, unless an operator has changed it."""
        part = part_of(server.configured, self._share)
        if server.weight != server.configured:
            if not self.time_limits([server], (), ends_s):
                self._notes.write(server.name, "", ends_s)
        elif part < server.configured and not ignoring_weights(self._socket, ends_s, server.backend_id):
            # The note comes first, so that other controllers know that the weight is ours.
            if self._renew(server.name, part, ends_s) or self._set(server.name, str(part), ends_s):
                self._notes.write(server.name, "", ends_s)  # refused, as by most static algorithms
            else:
                self.lowered |= {server.name}

    def time_limits(self, servers: Collection[Server], expected: Collection[str], ends_s: float) -> Mapping[str, float]:
        """The servers with the weight of a probation, each with the time of day until which it is renewed.

        That is 0 if HAProxy was reloaded and has only kept the weight, which must belong to an `expected` server.
        """
        changed = [server for server in servers if server.weight != server.configured]
        notes = self._notes.read([server.name for server in changed], ends_s)
        until_s = {}
        for server in changed:
            part, _, until = notes.get(server.name, "").partition("/")
            if part == str(server.weight):
                until_s[server.name] = float(until)
            elif server.name not in notes and self.is_lowered(server, expected):
                until_s[server.name] = 0.0
        return until_s

    def end(self, servers: Mapping[str, Server], on_probation: Collection[str], ends_s: float, *, renew: bool) -> None:
        """Restore the full weight of all servers but those on probation; retry at the next call if HAProxy refuses."""
        until_s = self.time_limits(servers.values(), on_probation, ends_s)
        # An operator's change leaves the note, and a reload does not.
        changed, self.lowered = self.lowered.intersection(servers) - until_s.keys(), frozenset(until_s)
        for name in changed:
            is_noted = bool(self._notes.read([name], ends_s))
            self._notes.write(name, "", ends_s)
            if name in on_probation and not is_noted:
                self.begin(servers[name], ends_s)
        for name, limit_s in until_s.items():
            if name not in on_probation:
                if not self._set(name, "100%", ends_s):
                    self.forget(name, ends_s)
            elif limit_s == 0 or (renew and time.time() > limit_s - RENEWED_FOR_S / 2):
                self._renew(name, servers[name].weight, ends_s)

    def is_lowered(self, server: Server, expected: Collection[str] = ()) -> bool:
        """Whether it has the weight of a probation, and is known or `expected` to be on one."""
        is_known = server.name in self.lowered or server.name in expected
        return is_known and server.weight == part_of(server.configured, self._share)

    def forget(self, name: str, ends_s: float) -> None:
        """Delete the note of a server whose weight has been replaced."""
        if name in self.lowered:
            self._notes.write(name, "", ends_s)
            self.lowered -= {name}

    def _set(self, name: str, weight: str, ends_s: float) -> str:
        return self._socket.ask(f"set server {self._backends.path(name)} weight {weight}", ends_s).strip()

    def _renew(self, name: str, part: int, ends_s: float) -> str:
        return self._notes.write(name, f"{part}/{time.time() + RENEWED_FOR_S:.0f}", ends_s)
