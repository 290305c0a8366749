"""Finds the servers that one run of a repair program reaches. Together they are the *unit* of a repair.

Servers belong together if the program's command line is the same for them, as with a reboot of their host. Servers with
the address of any of these are added, since they are the same process in another service.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from metrics.observation import NodeId, ServiceId
from state.nodes.repair_policy.command_line import Target, command_line
from state.nodes.repair_policy.policy import Program


class Reach:
    """What one program reaches, for whichever server it is run.

    Args:
        program: as it is configured.
        servers: those of all services.
        steps: the repair programs of each service. This program is assumed for a service without any, because nothing
            says that its servers are restarted in another way.
    """

    def __init__(
        self, program: Program, servers: Iterable[Target], steps: Mapping[ServiceId, Sequence[Program]]
    ) -> None:
        self._program = program
        self._by_command = defaultdict[tuple[str, ...], set[Target]](set)
        self._by_address = defaultdict[str, set[Target]](set)
        for server in servers:
            if server.address:
                self._by_address[server.address].add(server)
            for step in steps.get(server.service) or (program,):
                if step[0] == program[0]:
                    self._by_command[command_line(step, server)].add(server)

    def others(self, target: Target) -> list[NodeId]:
        """The other servers that have the same command line as `target`, or the address of a server that has."""
        same_command = {target, *self._by_command.get(command_line(self._program, target), ())}
        reached = same_command.union(*(self._by_address.get(server.address, ()) for server in same_command))
        return sorted({server.name for server in reached} - {target.name})
