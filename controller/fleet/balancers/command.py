"""Isolates and restores nodes with an operator's program, for balancers that IACE does not support itself.

The program is called without a shell, with one of these after the arguments that it is configured with:

    nodes               print a line for each node: NAME STATE [ADDRESS] [MARK]; a name may be the address
    isolate NAME MARK   stop new requests to it, and store the mark if possible; may be repeated
    restore NAME        end the isolation; may be repeated
    weigh NAME WEIGHT NOTE [NAME WEIGHT NOTE …]     only if `nodes` adds `weight=WEIGHT [note=NOTE]` to its lines:
                        set weights, and store a note with each; "-" is no note

STATE is `in`, `down` (in, but its health check fails), `isolated` (by `isolate`) or `held` (out of service for another
reason). The exit code is 0 for success and 77 for a refusal, with the reason on standard error. After any other code
the effect is unknown. `iace doctor` sets IACE_DOCTOR for `nodes`: the program can then also check what isolations need.
"""

import re
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from pydantic import Field

from controller.fleet.balancers.kind import (
    Actuator,
    BalancerKind,
    BalancerRefusedError,
    HeldByOthersError,
    Mark,
    Member,
    Weight,
    WeightNote,
    WeightTable,
)
from controller.system.doctor_findings import remedy, require
from metrics.errors import ConfigInvalidError, PlantError, PlantUnavailableError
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
_ADDRESS = re.compile(r".+:[0-9]+")
_WEIGHT_MAX = 256  # up to which weights are multiplied
_SHARED_S = 1.0  # for which changes of several nodes share a listing, as that of thousands takes long


class _Node(NamedTuple):
    member: Member
    mark: Mark | None
    weight: Weight | None


class CommandKind(BalancerKind):
    """A program that isolates and restores nodes."""

    kind = "command"

    command: tuple[str, ...] = Field(
        default=(), strict=False, description="The program that isolates and restores nodes, and its first arguments."
    )

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield that there is no program."""
        if not self.command:
            yield "command", 'needs a program, such as ["/etc/iace/nginx.py", "/etc/nginx/shop.servers"]'

    def make_actuator(self) -> Actuator:
        """Create what calls the program."""
        return Command(self.command)

    def check_access(self, deadline_s: float) -> str:
        """Check that the program lists nodes."""
        call = shell_command(*self.command, "nodes")
        to_do = "run it as IACE's user, and see docs/balancers/command.md for the answer that is expected"
        with remedy(to_do, PlantError):
            members = Command(self.command, {"IACE_DOCTOR": "1"}).nodes(frozenset(), deadline_s)
        require(members, f"`{call}` lists no node", to_do)
        return f"`{call}` lists {len(members)} nodes; the permission to isolate them is only checked when it does so"


class Command(Actuator):
    """The nodes of an operator's program; `ConfigInvalidError` without a program."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        if not command:
            raise ConfigInvalidError("fleet.actuator.command", ["expected a program, such as /etc/iace/balancer"])
        self._command, self._environment = tuple(command), environment
        self._ours: frozenset[str] = frozenset()
        self._unmarked: frozenset[str] = frozenset()  # held nodes that IACE had isolated
        self._unchanged: dict[str, _Node] = {}  # the nodes in the latest listing that were not changed since
        self._unchanged_until_s = 0.0
        self._listing: tuple[str, Mapping[str, _Node]] = "", {}  # the latest output, and the nodes in it
        self._weights: dict[str, Weight] = {}  # as of the latest listing or change

    def nodes(self, ours: frozenset[str], deadline_s: float) -> Sequence[Member]:
        """The nodes in the program's order."""
        from metrics.observation import BalancerNote  # it loads numpy

        earlier, self._ours = self._ours | self._unmarked, ours
        listed = self._listed(time.monotonic() + deadline_s)
        self._unmarked = frozenset(name for name in earlier | ours if name in listed and listed[name].member.held)
        note = BalancerNote(_UNMARKED, _UNMARKED_TO_DO, needs_action=False)
        members = [node.member for node in listed.values()]
        if self._unmarked:
            members = [replace(own, note=note) if own.name in self._unmarked else own for own in members]
        return [replace(own, held=True) if own.drained and own.name not in ours else own for own in members]

    def isolate(self, node: str, mark: Mark, deadline_s: float) -> None:
        """Let the program isolate the node, even if it is isolated, because the mark is new."""
        request, ends_s = f"to isolate {node!r}", time.monotonic() + deadline_s
        member = self._find(node, request, ends_s).member
        if member.drained and node not in self._ours:
            raise self._held(request)
        self._ours |= {node}  # before the command, so that our isolation is recognised even if the answer is lost
        self._run(request, ends_s, "isolate", node, mark.text)

    def restore(self, node: str, mark: Mark, deadline_s: float) -> None:
        """Let the program restore the node, unless it is in service without a mark."""
        del mark
        request, ends_s = f"to restore {node!r}", time.monotonic() + deadline_s
        member, stored, _ = self._find(node, request, ends_s)
        if member.drained or stored is not None:
            self._run(request, ends_s, "restore", node)
        self._ours -= {node}

    def marks(self, deadline_s: float) -> Mapping[str, Mark]:
        """The marks that the program has stored."""
        listed = self._listed(time.monotonic() + deadline_s)
        return {name: mark for name, (_, mark, _) in listed.items() if mark is not None}

    def weights(self, nodes: Collection[str], deadline_s: float) -> Sequence[WeightTable]:
        """The weights of the nodes, if the program lists any."""
        if nodes:
            self._listed(time.monotonic() + deadline_s)
        is_needed = self._weights and (nodes or any(weight.note for weight in self._weights.values()))
        return [WeightTable(dict(self._weights), _WEIGHT_MAX, self._weigh)] if is_needed else ()

    def _weigh(self, weights: Mapping[str, Weight], ends_s: float) -> None:
        triples = [(name, str(own.value), own.note.text if own.note else "-") for name, own in weights.items()]
        self._run("to set weights", ends_s, "weigh", *(word for triple in triples for word in triple))
        self._weights |= weights

    def _find(self, node: str, request: str, ends_s: float) -> _Node:
        """A node that was not drained by others."""
        if node not in self._unchanged or time.monotonic() > self._unchanged_until_s:
            self._unchanged = dict(self._listed(ends_s))
            self._unchanged_until_s = time.monotonic() + _SHARED_S
        if node not in self._unchanged:
            raise BalancerRefusedError(
                request, f"there is no such node: there are {', '.join(self._unchanged) or 'none'}"
            )
        if self._unchanged[node][0].held:
            raise self._held(request)
        return self._unchanged.pop(node)

    def _held(self, request: str) -> HeldByOthersError:
        reason = f"it was not isolated by IACE, according to {self._called('nodes')}"
        return HeldByOthersError(request, f"{reason}, or its mark was deleted: readmit it at the load balancer")

    def _listed(self, ends_s: float) -> Mapping[str, _Node]:
        output, (previous, listed) = self._run("to list the nodes", ends_s, "nodes"), self._listing
        if output != previous:
            listed = self._parsed(output)
            self._listing = output, listed
        self._weights = {name: node.weight for name, node in listed.items() if node.weight}
        return listed

    def _parsed(self, output: str) -> Mapping[str, _Node]:
        lines = [line for line in output.splitlines() if line.strip()]
        try:
            listed = {node[0].name: node for node in map(_parse, lines)}
        except ValueError as error:
            raise PlantUnavailableError(f"{self._called('nodes')}: {error}") from error
        if len(listed) < len(lines):
            raise PlantUnavailableError(f"{self._called('nodes')} lists a node twice: names must be unique")
        return listed

    def _called(self, verb: str) -> str:
        """A call as an operator would type it."""
        return f"`{shell_command(*self._command, verb)}`"

    def _run(self, request: str, ends_s: float, *arguments: str) -> str:
        """Run the program, and return its output."""
        from controller.system.processes import run_program

        name = self._called(arguments[0])
        try:
            ended = run_program([*self._command, *arguments], ends_s, self._environment)
        except TimeoutError as error:
            raise PlantUnavailableError(f"{name} did not end in time; make it faster, or allow it more") from error
        except (OSError, ValueError) as error:
            raise PlantUnavailableError(f"{name} failed: {error}; see fleet.actuator.command") from error
        reason = ended.errors.strip()[-_TEXT_MAX:] or "it gives no reason on standard error"
        if ended.code == _REFUSED:
            raise BalancerRefusedError(request, reason)
        if ended.code:
            raise PlantUnavailableError(f"{name} ended with {ended.code}: {reason}")
        return ended.output


@lru_cache(maxsize=16_384)  # most lines are the same each time
def _parse(line: str) -> _Node:
    """A node, as if an isolation were ours, with its mark."""
    name, state, *rest = [*line.split(), ""]
    options = dict(word.split("=", 1) for word in rest if word.startswith(("weight=", "note=")))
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
    member = Member(
        name=name,
        address=next(iter(addresses), name if _ADDRESS.fullmatch(name) else None),
        alias=None,
        admitted=state in {"in", "down"},
        serving=state == "in",
        held=state == "held",
        drained=state == "isolated",
        has_weight="weight" in options,
        weight=float(options.get("weight", 1)),
    )
    weight = Weight(int(options.get("weight", 1)), WeightNote.read(options.get("note", "")), serves=member.serving)
    return _Node(member, next(iter(marks), None), weight if member.has_weight else None)
