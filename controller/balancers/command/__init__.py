"""Isolates and restores nodes with an operator's program, for balancers that IACE does not support itself.

The program is called without a shell, with one of these after the arguments that it is configured with:

    nodes               print a line for each node: NAME STATE [ADDRESS] [MARK]; a name may be the address
    isolate NAME MARK   stop new requests to it, and store the mark if possible; may be repeated
    restore NAME        end the isolation; may be repeated
    weigh NAME WEIGHT NOTE [NAME WEIGHT NOTE …]     only if `nodes` adds `weight=WEIGHT [note=NOTE]` to its lines:
                        set weights, and store a note with each; "-" is no note

A line may add `backup=true`, and `choice=CHOOSER` for what chooses the server of a request. Otherwise that is unknown.

STATE is `in`, `down` (in, but its health check fails), `isolated` (by `isolate`) or `held` (out of service for another
reason). The exit code is 0 for success and 77 for a refusal, with the reason on standard error. After any other code
the effect is unknown. `iace doctor` sets IACE_DOCTOR for `nodes`: the program can then also check what isolations need.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Literal

from pydantic import Field

from controller.balancers.driver import ListedServer, ListingDriver
from controller.balancers.kind import (
    Actuator,
    BalancerKind,
    BalancerRefusedError,
    Mark,
    Member,
    Weight,
    WeightNote,
    readmit_share_setting,
)
from controller.balancers.plan import DrainState
from controller.runtime.doctor_findings import remedy, require
from metrics.errors import ConfigInvalidError, PlantError, PlantUnavailableError
from metrics.server_choice import ANY_SERVER, Choice, Chooser
from metrics.shell_text import shell_command

_STATES = ("in", "down", "isolated", "held")
_UNMARKED = "IACE had isolated it, but its mark at the load balancer is gone"
_UNMARKED_TO_DO = (
    "Nothing, if an operator has taken it over. Otherwise readmit it at the load balancer, and keep tools from "
    "deleting the marks, Terraform by ignore_tags: see docs/balancers/command.md"
)
_REFUSED = 77
_LINE = "NAME STATE [ADDRESS] [MARK], with a state of " + ", ".join(_STATES)
_TEXT_MAX = 500
_OUTLASTED_MAX = 10_000
_ADDRESS = re.compile(r".+:[0-9]+")


class CommandKind(BalancerKind):
    """A program that isolates and restores nodes."""

    kind = "command"

    command: tuple[str, ...] = Field(
        default=(), strict=False, description="The program that isolates and restores nodes, and its first arguments."
    )
    choice: Literal["unknown", "nothing", "client", "key"] = Field(
        default="unknown",
        description="What [chooses the server](../keys.md) of a request, if the program does not say.",
    )
    readmit_share: float = readmit_share_setting(", if the program has weights")

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield that there is no program."""
        if not self.command:
            yield "command", 'needs a program, such as ["/etc/iace/nginx.py", "/etc/nginx/shop.servers"]'

    def addresses(self) -> Sequence[str]:
        """The program with its arguments."""
        return [" ".join(self.command)]

    def make_actuator(self) -> Actuator:
        """Create what calls the program."""
        return Command(self.command, chooser=Chooser(self.choice))

    def check_access(self, deadline_s: float) -> str:
        """Check that the program lists nodes."""
        call = shell_command(*self.command, "nodes")
        to_do = "run it as IACE's user, and see docs/balancers/command.md for the answer that is expected"
        with remedy(to_do, PlantError):
            members = Command(self.command, {"IACE_DOCTOR": "1"}).nodes(frozenset(), deadline_s)
        require(members, f"`{call}` lists no node", to_do)
        return f"`{call}` lists {len(members)} nodes; the permission to isolate them is only checked when it does so"


class Command(ListingDriver):
    """The nodes of an operator's program; `ConfigInvalidError` without a program.

    `chooser` applies to the nodes for which the program names none.

    A program may keep a mark after an operator has readmitted its node, and then lists the operator's next drain as
    `isolated`. So a mark that may have outlasted its drain proves nothing, until IACE has written or deleted it.
    """

    removes_stale_marks = True

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str] | None = None, chooser: Chooser = Chooser.UNKNOWN
    ) -> None:
        if not command:
            raise ConfigInvalidError("fleet.actuator.command", ["expected a program, such as /etc/iace/balancer"])
        self._command = tuple(command)
        self._environment = environment
        self._chooser = chooser
        self._unmarked: frozenset[str] = frozenset()  # held nodes that IACE had isolated
        self._outlasted: dict[str, Mark] = {}  # by node, the marks that may have outlasted their drains
        self._listing: tuple[str, Mapping[str, ListedServer]] = "", {}  # the latest output, and the nodes in it
        self.held_reason = (
            f"it was not isolated by IACE, according to {self._called('nodes')}, or its mark was deleted: readmit it "
            "at the load balancer"
        )

    def nodes(self, isolated_nodes: frozenset[str], deadline_s: float) -> Sequence[Member]:
        """The nodes in the program's order, with a note on those that have lost their mark."""
        from metrics.observation import BalancerNote  # it loads numpy

        isolated = self._ours | self._unmarked | isolated_nodes
        members = super().nodes(isolated_nodes, deadline_s)
        self._unmarked = frozenset(
            name for name in isolated & self._servers.keys() if self._servers[name].state.is_held
        )
        note = BalancerNote(_UNMARKED, _UNMARKED_TO_DO, needs_action=False)
        return [replace(member, note=note) if member.name in self._unmarked else member for member in members]

    def marks(self, deadline_s: float) -> Mapping[str, Mark]:
        """The stored marks, without those on drains that may be an operator's."""
        return {
            node: mark
            for node, mark in super().marks(deadline_s).items()
            if mark != self._outlasted.get(node) or not self._servers[node].state.is_out
        }

    def read(self, deadline: float) -> Mapping[str, ListedServer]:
        """Call the program with `nodes`."""
        output = self._run("to list the nodes", deadline, "nodes")
        if output != self._listing[0]:
            self._listing = output, self._parsed(output)
            self._note_outlasted_marks(self._listing[1])
        return self._listing[1]

    def write(self, node: str, mark: Mark | None, deadline: float) -> None:
        """Call the program with `isolate` or `restore`."""
        if mark is None:
            self._run(f"to restore {node!r}", deadline, "restore", node)
        else:
            self._run(f"to isolate {node!r}", deadline, "isolate", node, mark.text)
        self._outlasted.pop(node, None)

    def write_weights(self, weights: Mapping[str, Weight], deadline: float) -> None:
        """Call the program with `weigh`."""
        triples = [
            (name, str(weight.value), weight.note.text if weight.note else "-") for name, weight in weights.items()
        ]
        self._run("to set weights", deadline, "weigh", *(word for triple in triples for word in triple))

    def _note_outlasted_marks(self, servers: Mapping[str, ListedServer]) -> None:
        """Remember the marks of nodes in service, and of drains that others have ended: a program may hide these."""
        for node, server in servers.items():
            if not server.state.is_out and (mark := server.mark or self._servers.get(node, server).mark):
                self._outlasted[node] = mark
        for node in list(self._outlasted)[:-_OUTLASTED_MAX]:
            del self._outlasted[node]

    def _parsed(self, output: str) -> Mapping[str, ListedServer]:
        lines = [line for line in output.splitlines() if line.strip()]
        try:
            listed = dict(_parse(line, self._chooser) for line in lines)
        except ValueError as error:
            raise PlantUnavailableError(f"{self._called('nodes')}: {error}") from error
        if len(listed) < len(lines):
            raise PlantUnavailableError(f"{self._called('nodes')} lists a node twice: names must be unique")
        return listed

    def _called(self, verb: str) -> str:
        """A call as an operator would type it."""
        return f"`{shell_command(*self._command, verb)}`"

    def _run(self, request: str, deadline: float, *arguments: str) -> str:
        """Run the program, and return its output."""
        from controller.runtime.processes import run_program

        name = self._called(arguments[0])
        try:
            ended = run_program([*self._command, *arguments], deadline, self._environment)
        except TimeoutError as error:
            raise PlantUnavailableError(f"{name} did not end in time; make it faster, or allow it more time") from error
        except (OSError, ValueError) as error:
            raise PlantUnavailableError(f"{name} failed: {error}; see fleet.actuator.command") from error
        reason = ended.errors.strip()[-_TEXT_MAX:] or "it gives no reason on standard error"
        if ended.code == _REFUSED:
            raise BalancerRefusedError(request, reason)
        if ended.code:
            raise PlantUnavailableError(f"{name} ended with {ended.code}: {reason}")
        return ended.output


@lru_cache(maxsize=16_384)  # most lines are the same each time
def _parse(line: str, chooser: Chooser) -> tuple[str, ListedServer]:
    """The name of a node, and what else its line says."""
    name, state, *rest = [*line.split(), ""]
    options = dict(word.split("=", 1) for word in rest if word.startswith(("weight=", "note=", "choice=", "backup=")))
    rest = [word for word in rest if word.partition("=")[0] not in options]
    marks = [mark for word in rest if (mark := Mark.read(word))]
    addresses = [word for word in rest if word and not Mark.read(word)]
    if (
        state not in _STATES
        or name.startswith("-")
        or len(marks) > 1
        or len(addresses) > 1
        or not options.get("weight", "1").isdecimal()
    ):
        raise ValueError(f"expected {_LINE}, got {line[:_TEXT_MAX]!r}")
    weight = Weight(int(options["weight"]), WeightNote.read(options.get("note", ""))) if "weight" in options else None
    is_out = state in {"isolated", "held"}
    return name, ListedServer(
        address=next(iter(addresses), name if _ADDRESS.fullmatch(name) else None),
        state=DrainState(is_out, is_marked=state == "isolated" if is_out else bool(marks)),
        mark=next(iter(marks), None),
        is_healthy=state != "down",
        weight=weight,
        choice=_choice(options.get("choice", Chooser.UNKNOWN), chooser),
        is_backup=options.get("backup") == "true",
    )


def _choice(reported: str, configured: Chooser) -> Choice:
    """The choice by what a program has reported, or else by the setting."""
    if reported in Chooser and reported != Chooser.UNKNOWN:
        choice = Choice(Chooser(reported), f"the program reports `choice={reported}`")
    elif configured is Chooser.UNKNOWN:
        choice = Choice(
            configured, 'the program does not say: set fleet.actuator.choice to "nothing", "client" or "key"'
        )
    else:
        choice = Choice(configured, "fleet.actuator.choice")
    return ANY_SERVER if choice.chooser is Chooser.NOTHING else choice
