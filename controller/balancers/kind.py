"""Defines what a kind of load balancer declares about itself.

A module or folder beside this one adds a kind: a subclass of `BalancerKind` at its top, which `settings.py` finds. The
settings are the fields of the class. Each method imports what it needs, since many commands import the declarations.
Its actuator builds on `driver.py`, its flag is in `balancer_flags.py`, and its page is docs/balancers/KIND.md.
"""

import math
import re
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, Self
from urllib.parse import quote, unquote

from pydantic import ConfigDict

from controller.runtime.doctor_findings import NotApplicableError
from controller.runtime.settings_section import Section, number
from metrics.errors import ActionBlockedError, ConfigInvalidError, NodeHeldError, PlantError, PlantRefusedError
from metrics.probe_hint import NO_HINT, ProbeHint
from metrics.server_choice import ANY_SERVER, Choice

if TYPE_CHECKING:
    from pathlib import Path

    from controller.balancers.tuning import Tuning
    from controller.readers.prometheus.signal_kinds import Labels, Placed, Signal
    from controller.runtime.leadership.plant_lease import LeaseKeeper
    from metrics.observation import Activity, BalancerNote, Cordon, MissingSource, Obstacle, Placement, ServiceId


_MARK = "iace"
_UNTIL_MAX_S = 253_402_300_799.0  # the end of the year 9999, after which a mark cannot be written
_NO_TIME = "-"


@dataclass(slots=True, unsafe_hash=True)  # never changed, but a frozen one takes five times as long to make
class Member:
    """The current state of a node at its balancers.

    If several balancers share the work, a node can be drained at one and in service at another. It is then neither
    `admitted` nor `drained`, so `drained` confirms an isolation, and `admitted` a readmission.
    """

    name: str  # its name at the balancers; "service/server" if several services are governed
    # "host:port", as in Prometheus' label `instance` (an IPv6 host in brackets); None if it has none, or if balancers
    # disagree.
    address: str | None
    # The same with the name of the host, if the balancers know a unique name; else None.
    alias: str | None
    admitted: bool  # enabled at every balancer; its health check may still fail
    serving: bool  # gets new requests from at least one balancer
    held: bool  # out of service for another reason: maintenance, a weight of 0, or a drain that is not ours
    drained: bool  # drained at every balancer, by IACE or by others
    unchanged_s: float = math.inf  # seconds since its state changed at any balancer; infinite if unknown
    partly: bool = False  # readmitted recently, or reduced: it gets a part of its requests
    # A backup, which gets requests only if no other server can take them, or an unused entry such as a free slot.
    waiting: bool = False
    # Further information from the balancers: why it is out of service or waiting, or how clients still reach it.
    note: BalancerNote | None = None
    service: ServiceId = ""  # its service; "" if there is only one
    # Whether its latest health check has passed; None while one is in progress, or without any. Several may fail before
    # the balancer takes the node out.
    passes_check: bool | None = None
    # Its health check fails, but nothing shows that its process has ended: the check times out, or gets a wrong answer.
    still_runs: bool = False
    check_hangs: bool = False  # its latest health check has timed out
    is_same_process: bool = False  # its health check fails, and its process is known to be older than that failure
    is_ejected: bool = False  # the balancer has taken it out for some time, since its requests have failed
    drain_moves_clients: bool = False  # those of other servers too, as a hash is rebuilt without it
    drain_ends_sessions: bool = False  # it `keeps_clients`, and a drain binds them to other servers for good
    drain_problem: str = ""  # why IACE must not drain it, although it may be bad; "" if it may
    has_backup: bool = False  # it serves alone, and a healthy backup would get its requests
    is_backup: bool = False  # it gets requests only in place of other servers; `waiting` says whether it does now
    # It is drained, and a backup that is not known to be down gets the requests if none of its peers can take them.
    is_backed_up: bool = False
    has_weight: bool = False  # whether IACE can give it fewer requests, see `Actuator.weights`
    # Whether it is isolated and can return with a lower weight, see `Reductions.restore_on_probation`.
    returns_by_weight: bool = False
    rollback: str = ""  # the command that undoes the recent rollout which has started it; "" without one
    is_disposable: bool = False  # another server replaces it, and it does not return
    # Where and what it runs, by the names in `common_causes.Attribute`.
    attributes: Mapping[str, str] = field(default_factory=dict, hash=False)
    other_addresses: tuple[str, ...] = ()  # "IP:port" of each address of its host name, as an access log has them
    # The balancer chooses by a hash, a cookie or response times, so a healthy server may get no requests for a while.
    keeps_clients: bool = False
    goes_by_times: bool = False  # the balancer prefers quick servers, and may leave a healthy one without requests
    weight: float = 1.0  # as configured, if the balancer tells
    turns: float = 0.0  # its present weight if the balancer is known to deal each single request by weight; else 0
    open_requests: int = 0  # of a drained server, such as WebSockets, as far as the balancer tells
    keeps_sessions: bool = False  # we have drained it, and `Actuator.move_sessions` would close it to cookies too
    is_in_maintenance: bool = False  # we have done that
    # We keep it out by a state that operators set too, and the balancer does not record a command that changes nothing.
    hides_takeover: bool = False
    has_own_mark: bool = False  # it is drained as only IACE does it, so its mark is not left from an earlier drain
    is_replaceable: bool = False  # an isolation would make it disposable, and `Actuator.replace` is possible
    is_deleted: bool = False  # it was disposable, and is listed for as long as the caller counts it as isolated
    session_command: str = ""  # by which a person moves its sessions; only for a server that we have isolated
    request_limit: int = 0  # the most requests that its balancers send it at once, as by `maxconn`; 0 if unknown
    is_released: bool = False  # it is disposable, and its replacement starts before it is deleted
    is_given_up: bool = False  # its replacement has lately ended without its deletion
    goes_by_load: bool = False  # the balancer prefers the server with the fewest open requests
    choice: Choice = ANY_SERVER  # what the balancer's settings say about how it chooses the server

    def __post_init__(self) -> None:
        """Let `keeps_clients` follow from the choice."""
        if self.choice is not ANY_SERVER and self.choice.keeps_requests:
            self.keeps_clients = True


@dataclass(frozen=True, slots=True)
class AccessLog:
    """An access log of a balancer."""

    source: str  # as in `fleet.log.sources`
    format: str = ""  # as in `fleet.log.format`


@dataclass(frozen=True, slots=True)
class Mark:
    """The origin of an action, stored beside the node if the balancer supports it."""

    key: str  # the idempotency key, unique over all runs
    epoch: int  # the controller's fencing epoch
    # Time of day, s since 1970, after which any controller may readmit the node; None without a limit.
    until_s: float | None = None
    reason: str = field(default="", compare=False)  # for balancers that can show it to operators; no part of `text`

    @property
    def text(self) -> str:
        """The mark as a single word, such as "iace/2026-12-22T08:15:00Z/3/govern/isolate-7".

        It contains the time in whole seconds, the epoch and the key, with letters, digits and `/ - _ . : ~ %` only.
        """
        until = _NO_TIME
        if self.until_s is not None:
            until = datetime.fromtimestamp(math.ceil(self.until_s), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        return f"{_MARK}/{until}/{self.epoch}/{quote(self.key, safe='/:')}"

    @classmethod
    def read(cls, text: str) -> Self | None:
        """Parse a mark; None for any other text."""
        parts = text.split("/", 3)
        if len(parts) < 4 or parts[0] != _MARK:  # noqa: PLR2004 - the four that `text` joins
            return None
        try:
            until_s = None if parts[1] == _NO_TIME else datetime.fromisoformat(parts[1]).timestamp()
            is_a_time = until_s is None or 0.0 <= until_s < _UNTIL_MAX_S
            return cls(unquote(parts[3]), int(parts[2]), until_s) if is_a_time else None
        except ValueError:
            return None


@dataclass(frozen=True, slots=True)
class WeightNote:
    """What is stored beside a weight that IACE has set, see `plan.py`."""

    original: int
    weight: int
    # For a reduced server, the share of its usual requests and the mark of that isolation; not for its peers.
    share: float = 1.0
    mark: Mark | None = None

    @property
    def text(self) -> str:
        """The note as a single word, such as "1/20" or "100/5/0.1/iace/…", with the characters of a mark."""
        reduction = "" if self.mark is None else f"/{self.share:g}/{self.mark.text}"
        return f"{self.original}/{self.weight}{reduction}"

    @classmethod
    def read(cls, text: str) -> Self | None:
        """Parse a note; None for any other text."""
        match = re.fullmatch(r"(\d{1,10})/(\d{1,10})(?:/(0\.\d+)/(.+))?", text)
        return match and cls(int(match[1]), int(match[2]), float(match[3] or 1), Mark.read(match[4] or ""))


@dataclass(frozen=True, slots=True)
class Weight:
    """The weight of a server at one balancer."""

    value: int
    note: WeightNote | None = None
    serves: bool = True  # whether it gets new requests
    is_stored: bool = True  # False if the balancer has lost the note
    is_automatic: bool = False  # the balancer sets it, as from a DNS record, so a change is not an operator's

    @property
    def original(self) -> int:
        """The weight without IACE's change; an operator's later weight is kept."""
        return self.note.original if self.note and self.note.weight == self.value else self.value


@dataclass(frozen=True, slots=True)
class WeightTable:
    """The weights of the servers that share the requests of one backend, at one balancer."""

    weights: Mapping[str, Weight]
    maximum: int
    # Sets some of them in this order, each together with its note, by a deadline in monotonic time. If the new weight
    # of an isolated server `serves`, `restore` follows, and the driver may do both with one change.
    write: Callable[[Mapping[str, Weight], float], None]
    may_multiply: bool = True  # False if that would move clients between healthy servers, as with a hash
    held: Collection[str] = ()  # the servers that an operator has taken out


class BalancerRefusedError(PlantRefusedError):
    """The load balancer refused the request."""

    def __init__(self, request: str, reason: str) -> None:
        super().__init__(request, reason, "the load balancer")


class HeldByOthersError(BalancerRefusedError, NodeHeldError):
    """The node was drained by others, so it must not be changed. This is no failure of the balancer."""


class DrainsBlockedError(BalancerRefusedError, ActionBlockedError):
    """No server may get fewer requests for now, as `Member.drain_problem` says. This is no failure of the balancer."""


class ChangedMeanwhileError(Exception):
    """Others have changed what was read, so nothing was written: read it again."""


class MissingLogError(ConfigInvalidError):
    """No log of the balancer names its servers; `mend` says what to do, and ends with the lines to add."""

    def __init__(self, source: str, problem: str, to_do: str, lines: Sequence[str]) -> None:
        self.problem, self.mend = problem, "\n".join([f"{to_do}:", *(f"    {line}" for line in lines)])
        super().__init__(source, [f"{problem}; {self.mend}"])


class Actuator(Protocol):
    """Isolates and restores the nodes of a fleet.

    Each call ends within `deadline_s` seconds. It raises `PlantRefusedError` if the balancer refuses, and
    `PlantUnavailableError` if the effect is unknown, or if only some balancers have followed. Every call may be
    repeated, and `restore` also undoes an incomplete isolation.

    The load balancer decides which nodes get requests, so an actuator sends commands to balancers and never to nodes.
    The caller's journal records which isolations are *ours*. An actuator changes no node that was drained by others. If
    the balancer can store it, an isolation leaves a mark there, for controllers without the journal.

    The caller decides when to act, and whether it helped.
    """

    has_cheap_weights: bool = False  # whether a weight changes within a second, without a reload or a remote service
    removes_stale_marks: bool = False  # whether a mark goes with its drain, so that a later drain by a person has none
    reports_open_requests: bool = False  # whether it sets `Member.open_requests`
    joins_changes: bool = False  # whether reloads are so scarce that servers return together with their full weight

    def nodes(self, isolated_nodes: frozenset[str], deadline_s: float) -> Sequence[Member]:
        """All nodes, read now, in the balancer's order.

        Args:
            isolated_nodes: the nodes that the caller's journal records as isolated, verified or not. If the balancer
                stores no marks, `isolate` uses the latest of these sets.
            deadline_s: total time limit, s.
        """

    def isolate(self, node: str, mark: Mark, deadline_s: float) -> None:
        """Stop new requests to the node; this has no effect on a node that we have already isolated.

        Raises:
            HeldByOthersError: it was drained by others.
        """

    def replace(self, node: str, mark: Mark, deadline_s: float) -> None:
        """Isolate a node with `Member.is_replaceable`, but let it serve until its replacement is ready."""
        del mark, deadline_s
        raise BalancerRefusedError(f"to replace {node!r}", "it can only drain servers")

    def note_placement(self, placement: Placement) -> None:
        """Learn which hosts are bad; `complete` acts on that."""
        del placement

    def cordons(self) -> Mapping[str, Cordon] | None:
        """The state of each bad host as of the latest `complete`; None if the balancer places no servers."""
        return None

    def end_cordons(self, due_s: float, deadline_s: float, *, dry_run: bool) -> Mapping[str, Mark]:
        """End IACE's cordons with a time limit before `due_s`, and return their marks by host."""
        del due_s, deadline_s, dry_run
        return {}

    def move_sessions(self, node: str, mark: Mark, deadline_s: float) -> None:
        """Close a node with `Member.keeps_sessions` to all requests until `restore`, and renew its mark.

        Raises:
            HeldByOthersError: others have changed its state since our drain.
        """
        del mark, deadline_s
        raise BalancerRefusedError(f"to move the sessions of {node!r}", "it can only drain servers")

    def restore(self, node: str, mark: Mark, deadline_s: float) -> None:
        """End our isolation of the node; the caller guarantees that it is ours. A node in service is not changed.

        Raises:
            HeldByOthersError: others have drained it since; it is not restored.
        """

    def begin_batch(self, nodes: Collection[str]) -> None:
        """Let the changes until `end_batch` share one reading, and one write if a write costs a reload.

        `nodes` are those that will probably change. What an unfinished batch has not written yet is dropped.
        """
        del nodes

    def end_batch(self, deadline_s: float) -> Mapping[str, PlantError]:
        """Write what the batch has collected. Return the error for each node of which a change has failed only now."""
        del deadline_s
        return {}

    def keep(self, isolated_nodes: frozenset[str], deadline_s: float) -> None:
        """Repeat calls of this object that a balancer has missed or forgotten.

        Args:
            isolated_nodes: as for `nodes`; isolations that are no longer included were ended by others.
            deadline_s: total time limit, s.
        """
        del isolated_nodes, deadline_s

    def complete(self, on_probation: frozenset[str], deadline_s: float, *, renew: bool = True) -> None:
        """Finish restorations, and remove what ended isolations have left behind.

        Args:
            on_probation: the nodes that keep only a part of their requests.
            deadline_s: total time limit, s.
            renew: whether further calls follow, so that time limits are renewed, see `partly_in`.
        """
        del on_probation, deadline_s, renew

    def partly_in(self, deadline_s: float) -> Mapping[str, float]:
        """The nodes that only `complete` returns fully to service, each with its time limit, time of day in s."""
        del deadline_s
        return {}

    def marks(self, deadline_s: float) -> Mapping[str, Mark]:
        """The latest mark of our isolations at each node, including nodes in service; empty if marks are not supported.

        A node may have been readmitted or drained by others since: see `nodes` for its current state.
        """
        del deadline_s
        return {}

    def weights(self, nodes: Collection[str], deadline_s: float) -> Sequence[WeightTable]:
        """The tables with these nodes, read now, or without nodes all that had notes at the latest reading.

        Further tables may be included. There are none if the balancer has no weights.
        """
        del nodes, deadline_s
        return ()

    def keep_notes_in(self, directory: Path) -> None:
        """Keep a copy of the notes on weights in this directory, if the balancer may lose them."""
        del directory

    def probe_hint(self, node: str, ends_s: float) -> ProbeHint:
        """How the balancer talks to a server of the latest `nodes`; `ends_s` is a limit in monotonic time."""
        del node, ends_s
        return NO_HINT

    def service_settings(self) -> Mapping[ServiceId, Mapping[str, str]]:
        """The settings of services that are stored at the balancer, as of the latest `nodes`, as texts.

        Their names are those below [services.NAME], such as "isolation.fraction_max".
        """
        return {}

    def obstacles(self) -> Sequence[Obstacle]:
        """What keeps IACE from acting, as of the latest `nodes`, apart from each `Member.drain_problem`.

        The status shows both before any server fails. A readmission waits for as long as it has an obstacle.
        """
        return ()

    def close(self) -> None:
        """Close open connections; the nodes do not change."""
        return


class ServerCounters(Protocol):
    """Counts each server's requests between two readings, and judges nothing: a balancer, or another source."""

    name: str  # the address of the source
    # The balancers that did not answer the latest reading, while others did, each with the reason.
    missing: tuple[MissingSource, ...] = ()
    sees_clients_leave: bool = False  # whether it counts every request that a client gives up before the answer
    counts_open_requests: bool = True  # False if it only sees requests that have ended: no `STARTED`, no `WAITING`
    # By how much a sum of durations may be too high. Smaller differences between servers prove nothing.
    took_error_ms: float = 512.0

    @property
    def other_names(self) -> frozenset[str]:
        """Further addresses of the same source; known after the first reading."""
        return frozenset()

    @property
    def watched_only(self) -> Mapping[str, str]:
        """The servers that cannot be compared well enough to isolate one, each with the reason."""
        return {}

    @property
    def not_judged(self) -> Mapping[str, BalancerNote]:
        """For each server the faults that the counters cannot show, and which signal would."""
        return {}

    @property
    def with_own_clients(self) -> frozenset[str]:
        """The servers whose clients stay with them, as by a cookie."""
        return frozenset()

    @property
    def failures(self) -> Mapping[ServiceId, str]:
        """What counts as an error in services where it is no HTTP status, worded to follow a share of requests."""
        return {}

    def read(self, servers: Sequence[str], at_s: float, ends_s: float) -> Activity:
        """The activity of these servers since the last call; NaN for servers without an earlier reading.

        Args:
            servers: their names, in the order of the result.
            at_s: the time of day, s.
            ends_s: deadline for all balancers, monotonic time.

        Raises:
            PlantError: no balancer gives a valid answer.
        """


@dataclass(frozen=True, slots=True)
class Backend:
    """Servers that do the same work behind a balancer."""

    name: str  # their name at the balancer; the label `proxy` in its own metrics
    members: tuple[Member, ...]
    balancer: BalancerKind  # the settings with which IACE can drain them


def readmit_share_setting(remark: str = "") -> Any:  # noqa: ANN401 - as `Field`
    """The setting `readmit_share` of a kind that has weights."""
    return number(0.1, "1", f"The part of its requests that a readmitted server gets at first{remark}.", gt=0, le=1)


class BalancerKind(Section):
    """The settings of one kind of balancer, and what IACE can do with them."""

    model_config = ConfigDict(defer_build=True)  # every command imports it, and few use it

    kind: ClassVar[str]
    service_term: ClassVar[str] = "backend"  # what its users call a service
    has_counters: ClassVar[bool] = False  # whether such a balancer counts requests, so that no Prometheus is needed
    has_log: ClassVar[bool] = False  # the same if IACE finds its access logs, see `access_logs`
    metric_prefix: ClassVar[str] = ""  # how the names of its metrics begin, if they repeat what its counters show

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield the name of each setting that is missing or contradicts another one, with the remedy."""
        yield from ()

    def service_name(self) -> str:
        """The operators' name for the servers if there is a single service; else ""."""
        return ""

    def addresses(self) -> Sequence[str]:
        """What tells this balancer from others of its kind, such as its sockets; empty if nothing does."""
        return ()

    def repair_note(self) -> str:
        """For which of its servers the programs of [repair] do not run, and why; "" if they run for all."""
        return ""

    @property
    def gains_services(self) -> bool:
        """Whether services opt in at the balancer later, so that signals must not be restricted to today's jobs."""
        return False

    @abstractmethod
    def make_actuator(self) -> Actuator:
        """Create what drains and restores the servers; `ConfigInvalidError` for a wrong address or name."""

    def read_members(self, deadline_s: float) -> Sequence[Member]:
        """The servers as they are now, for a caller that has isolated none; errors as for `Actuator.nodes`."""
        with closing(self.make_actuator()) as actuator:
            return actuator.nodes(frozenset(), deadline_s)

    @property
    def uses_counters(self) -> bool:
        """Whether the balancer's own counters are used as evidence; a kind may have a setting `counters` for that."""
        return self.has_counters and getattr(self, "counters", True)

    def make_counters(self) -> ServerCounters:
        """Create what reads these counters; errors as for `make_actuator`."""
        raise NotImplementedError

    def check_counters(self, deadline_s: float) -> str:
        """Say for `iace doctor` which servers these counters cover; errors as for `check_access`."""
        raise NotImplementedError

    def access_logs(self) -> Sequence[AccessLog]:
        """The logs that name its servers, for `has_log`; `MissingLogError` if there is none."""
        return ()

    def log_format_reader(self) -> Callable[[], Sequence[str]] | None:
        """A function for the present texts of HAProxy's `log-format`, which raises no error; None for other kinds."""
        return None

    def make_lease_keeper(self) -> LeaseKeeper | None:
        """Create the lease that excludes a second controller, if possible; errors as for `make_actuator`."""
        return None

    def readmit_while_stopped(self, due: Collection[str], waiting: Collection[str], deadline_s: float) -> bool:
        """Readmit the `due` servers in the files of a balancer that has ended; False if that is not possible.

        Only for a process that could reach the balancer before. `waiting` are the servers that return later.
        """
        del due, waiting, deadline_s
        return False

    def each(self) -> Sequence[Self]:
        """Separate settings for each balancer, if several share the work."""
        return (self,)

    def check_access(self, deadline_s: float) -> str:
        """Check for `iace doctor` that the servers can be read and drained, and say what is in order.

        Each balancer may take `deadline_s` seconds. Raises `CheckFailedError` if something is missing, or `PlantError`.
        """
        return f"{self.kind} lists {len(self.read_members(deadline_s))} servers; the right to drain them is not checked"

    def check_reload(self, deadline_s: float) -> str:
        """Check that drained servers stay drained when the balancer is reloaded or changed, and say so.

        Raises `CheckFailedError` if they would return, and `NotApplicableError` if that is unknown.
        """
        del deadline_s
        raise NotApplicableError(f"IACE does not know the effect of a reload with fleet.actuator.kind = {self.kind!r}")

    def forgets_drains_at_reboot(self, deadline_s: float) -> bool:
        """Whether a reboot of this machine is known to end all drains."""
        del deadline_s
        return False

    def read_tuning(self, deadline_s: float) -> Tuning:
        """The settings by which it avoids a bad server itself; `PlantError`, or `NotApplicableError` if unknown."""
        del deadline_s
        raise NotApplicableError(f"IACE does not see the balancer's settings with fleet.actuator.kind = {self.kind!r}")

    def node_labels(self) -> Sequence[str]:
        """The labels of Prometheus' series that `place` looks at."""
        return ()

    def place(self, signal: Signal, series: Sequence[Labels], members: Sequence[Member]) -> Placed:
        """Restrict a signal and the labels of its `series` to the servers of this balancer.

        Sets `Signal.node` where a label has the names of the servers.
        """
        del members
        return signal, series

    def former_members(self, names: Sequence[str], members: Sequence[Member]) -> Sequence[Member]:
        """The nodes in Prometheus that earlier did the same work as the members, and no longer exist."""
        del names, members
        return ()

    def governing_all(self, left_out: Collection[str]) -> Self | None:
        """The settings that govern all backends but these; None for a kind that can only govern a single one."""
        del left_out
        return None

    def further_settings(self) -> Sequence[str]:
        """Lines that `iace init` adds to the configuration it proposes, for where IACE usually runs."""
        return ()

    @classmethod
    def govern_all(cls, targets: Sequence[str], configured: Mapping[str, object]) -> dict[str, object]:
        """The settings that govern these balancers, as given with its flag; for `has_counters`.

        They govern all servers, unless the `configured` settings of this kind select some.
        """
        raise NotImplementedError

    @classmethod
    def find_backends(cls, targets: Sequence[str], deadline_s: float) -> list[Backend]:
        """The backends of these balancers, as given with its flag; `ConfigInvalidError` for a wrong address."""
        del targets, deadline_s
        return []
