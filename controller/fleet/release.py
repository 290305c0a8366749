"""Readmits drained nodes whose time limit has passed, after their controller has stopped.

A running controller renews the time limits of the nodes that it has isolated. If a limit passed longer ago than the
grace period, no controller manages the node any more. The grace period must exceed the difference between the clocks of
both machines. Nodes that an operator or another program has drained stay out. Nodes on probation, and reduced nodes get
all of their requests again.

`iace release` and the process that a controller leaves behind (`readmission_process`) use `release_at_each`. A
controller that takes over a fleet ends the isolations that are missing in its journal with `LeftIsolations`.
"""

import logging
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from types import MappingProxyType
from typing import Any

from controller.balancers.kind import Actuator, BalancerKind, HeldByOthersError, Mark, Member
from controller.balancers.plan import PROBATION
from controller.balancers.weights import Reductions
from controller.runtime.leadership.plant_lease import LEASE_S, Claim, Identity, LeaseKeeper, PlantHeldError
from metrics.errors import PlantError, PlantRefusedError, PlantUnavailableError, StoreFailedError
from metrics.observation import BalancerNote, NodeId
from metrics.time_text import date_time


class Outcome(StrEnum):
    """What happened to a node that has IACE's mark."""

    RELEASED = "released"
    COMPLETED = "completed"  # it was on probation or reduced, and gets all of its requests now
    REDUCED = "reduced"  # it gets a part of its requests, and its time limit has not passed yet
    WAITING = "waiting"  # its time limit has not passed yet
    HELD = "held"  # drained by an operator or another program
    REFUSED = "refused"
    REPLACED = "replaced"  # it was deleted, because its replacement is ready
    UNCORDONED = "uncordoned"  # a node of Kubernetes


HELD_S = 30.0  # after which the process of an ended controller looks again whether another one governs
RENAMED_S = 30.0  # for which a server stays drained under a new name, as it may be starting
_NO_LIMITS: Mapping[str, float] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class Release:
    """A node that IACE had isolated, with its mark, and the balancer's reason if it stays out."""

    node: str
    mark: Mark
    outcome: Outcome
    reason: str = ""


def release_overdue(
    actuator: Actuator,
    journaled: Mapping[str, Mark],
    *,
    now_s: float,
    grace_s: float,
    deadline_s: float,
    taken: Collection[str] = (),
    on_probation: Collection[str] = (),
    returns: Mapping[str, float] = _NO_LIMITS,
    epoch: int = 0,
    dry_run: bool = False,
) -> Iterator[Release]:
    """Readmit every isolated node whose time limit has passed, and yield all nodes that IACE had isolated.

    Args:
        actuator: isolates and restores the nodes.
        journaled: isolations from a journal, for balancers that store no marks, or lost them in a reload.
        now_s: time of day, s since 1970.
        grace_s: how long ago a time limit must have passed, s.
        deadline_s: the time that each request may take, s.
        taken: nodes that an operator or another program has drained at another balancer.
        on_probation: nodes on probation according to a journal, for balancers that have lost this state; their time
            limit starts now.
        returns: earlier time limits than those of the marks, time of day in s, after the end of a controller.
        epoch: that of the controller; later ones have higher epochs, and their marks keep their time limits.
        dry_run: report without changing anything.

    Raises:
        PlantUnavailableError: the balancer does not answer. Nodes that were not yielded are unchanged, or their
                state is unknown.
    """

    def shortened(marks: Mapping[str, Mark]) -> dict[str, Mark]:
        return {
            node: replace(mark, until_s=min(mark.until_s, returns[node]))
            if node in returns and mark.until_s is not None and mark.epoch <= epoch
            else mark
            for node, mark in marks.items()
        }

    marks = shortened({**journaled, **actuator.marks(deadline_s)})
    yield from _end_reductions(actuator, shortened, now_s - grace_s, deadline_s, dry_run=dry_run)
    cordons = actuator.end_cordons(now_s - grace_s, deadline_s, dry_run=dry_run)
    yield from (Release(host, mark, Outcome.UNCORDONED) for host, mark in cordons.items())
    partial_until_s = {
        node: min(until_s, returns.get(node, math.inf)) for node, until_s in actuator.partly_in(deadline_s).items()
    }
    due = {node for node, mark in marks.items() if mark.until_s is not None and now_s >= mark.until_s + grace_s}
    ending: list[tuple[Member, Mark]] = []
    staying: list[Release] = []
    # Without marks, the balancer may have no servers at all, which is no error here.
    for member in actuator.nodes(frozenset(marks), deadline_s) if marks else ():
        mark = marks.get(member.name)
        if mark is None or mark.until_s is None:
            continue
        overdue = member.name in due
        if member.admitted:
            if overdue and not dry_run:  # without its mark, an operator's next drain is not taken for IACE's
                _released(actuator, member.name, mark, deadline_s)
        elif member.held or member.name in taken:
            staying.append(Release(member.name, mark, Outcome.HELD))
        elif not overdue:
            staying.append(Release(member.name, mark, Outcome.WAITING))
        elif dry_run:
            yield Release(member.name, mark, Outcome.RELEASED)
        else:
            ending.append((member, mark))
    yield from _end_together(actuator, ending, deadline_s)
    yield from staying
    expired = {node for node, until_s in partial_until_s.items() if now_s >= until_s + grace_s}
    if not dry_run:
        actuator.complete(frozenset({*partial_until_s, *on_probation} - expired), deadline_s, renew=False)
        if unfinished := actuator.partly_in(deadline_s).keys() & expired:
            raise PlantUnavailableError(f"{', '.join(sorted(unfinished))} could not be given all of their requests")
    for node in sorted(expired):
        yield Release(node, Mark(PROBATION, 0, partial_until_s[node]), Outcome.COMPLETED)


def _end_reductions(
    actuator: Actuator,
    shortened: Callable[[Mapping[str, Mark]], Mapping[str, Mark]],
    due_s: float,
    deadline_s: float,
    *,
    dry_run: bool,
) -> Iterator[Release]:
    """End the reductions and probations whose time limit is before `due_s`; yield these, and the other reductions."""
    reductions = Reductions(actuator)
    marks = shortened(reductions.marks(deadline_s))
    waiting = {node for node, mark in marks.items() if due_s < (mark.until_s or 0.0)}
    for node, mark in sorted(marks.items()):
        if node not in waiting and not dry_run:
            reductions.end(node, deadline_s)
        if node not in waiting or mark.key != PROBATION:
            yield Release(node, mark, Outcome.REDUCED if node in waiting else Outcome.COMPLETED)
    if not dry_run:
        reductions.keep(waiting, deadline_s, renew=False)


def _end_together(actuator: Actuator, ending: Sequence[tuple[Member, Mark]], deadline_s: float) -> Iterator[Release]:
    """End these isolations in one batch. Those with a known result are yielded before any error is raised."""
    releases = []
    failure: PlantError | None = None
    actuator.begin_batch([member.name for member, _ in ending])
    for member, mark in ending:
        try:
            releases.append(_ended(actuator, member, mark, deadline_s))
        except PlantError as unavailable:
            failure = unavailable
            break
    errors = actuator.end_batch(deadline_s)
    for release in releases:
        error = errors.get(release.node)
        if error is None:
            yield release
        elif isinstance(error, PlantRefusedError):
            yield Release(release.node, release.mark, Outcome.REFUSED, error.reason)
        else:
            failure = error
    if failure is not None:
        raise failure


def _ended(actuator: Actuator, member: Member, mark: Mark, deadline_s: float) -> Release:
    """End the isolation of a node, which deletes it if another one has replaced it."""
    release = _released(actuator, member.name, mark, deadline_s)
    if release.outcome is Outcome.RELEASED and member.is_disposable:
        remaining = actuator.nodes(frozenset(), deadline_s)
        if not any(other.name == member.name and other.admitted for other in remaining):
            return replace(release, outcome=Outcome.REPLACED)
    return release


def _released(actuator: Actuator, node: str, mark: Mark, deadline_s: float) -> Release:
    try:
        actuator.restore(node, Mark(f"{mark.key}/release", mark.epoch), deadline_s)
    except HeldByOthersError as error:
        return Release(node, mark, Outcome.HELD, error.reason)
    except PlantRefusedError as error:
        return Release(node, mark, Outcome.REFUSED, error.reason)
    return Release(node, mark, Outcome.RELEASED)


def release_at_each(
    balancer: BalancerKind,
    journaled: Mapping[str, Mark],
    *,
    deadline_s: float,
    data_dir: Path | None = None,
    **options: Any,  # noqa: ANN401 - those of `release_overdue`
) -> Iterator[Release | PlantError]:
    """Do the same at each of the balancers that share the work; a failing one yields its error.

    A server that an operator has drained at one of them stays drained at all. `data_dir` may have a copy of the
    notes on weights, and the other arguments are those of `release_overdue`.
    """
    actuators = [part.make_actuator() for part in balancer.each()]  # separate, since some may not answer
    drained = _drained_by_operators(actuators, deadline_s) if len(actuators) > 1 else frozenset()
    for actuator in actuators:
        try:
            with closing(actuator):
                if data_dir is not None and data_dir.is_dir():
                    actuator.keep_notes_in(data_dir)
                yield from release_overdue(actuator, journaled, deadline_s=deadline_s, taken=drained, **options)
        except PlantError as error:
            yield error


def _drained_by_operators(actuators: Sequence[Actuator], deadline_s: float) -> frozenset[str]:
    """The servers that an operator has drained at one balancer."""
    names = set()
    for actuator in actuators:
        with suppress(PlantError):  # reported when this balancer is processed
            nodes = actuator.nodes(frozenset(), deadline_s)
            names |= {node.name for node in nodes if not node.admitted and not node.drained}
    return frozenset(names)


@contextmanager
def leased(keeper: LeaseKeeper | None, claim: Claim, deadline_s: float) -> Iterator[None]:
    """Hold the lease on the balancers, so that no controller starts in the meantime.

    Raises:
        PlantHeldError: a controller governs these servers.
        PlantError: the balancers do not answer.
    """
    if keeper is None:
        yield
        return
    with closing(keeper):
        keeper.hold(claim, deadline_s)
        try:
            yield
        finally:
            with suppress(PlantError, PlantHeldError):  # it expires
                keeper.hold(replace(claim, ttl_s=0.0), deadline_s)


def readmit_due(left: Mapping[str, Any], returns: Mapping[str, float]) -> Mapping[str, float]:
    """Readmit the servers of a controller that has ended, as far as they are due.

    Args:
        left: the controller's last message, see `controller.fleet.readmission.ReadmissionProcess`.
        returns: when each server is due, time of day in s.

    Returns:
        The servers for which this must be called again, with the times at which they are due.

    Raises:
        PlantError: no balancer answers.
    """
    from controller.balancers.settings import KINDS  # noqa: PLC0415 - it imports every kind

    if left["journal"] and _has_another_leader(*left["journal"], holder=left["holder"]):
        return {}
    balancer = KINDS[left["kind"]].model_validate_json(left["settings"])
    epoch, deadline_s = int(left["epoch"]), float(left["deadline_s"])
    claim = Claim(left["holder"], "the readmission after the end of IACE", epoch, LEASE_S)
    in_service = {*left["on_probation"], *left.get("reduced", ())}
    journaled = {node: Mark("govern", epoch, at_s) for node, at_s in returns.items() if node not in in_service}
    now_s, repeated = time.time(), set[str]()
    try:
        with leased(balancer.make_lease_keeper(), claim, deadline_s):
            options = {"now_s": now_s, "grace_s": 0.0, "returns": returns, "epoch": epoch}
            data_dir = Path(left["data_dir"]) if left.get("data_dir") else None
            for result in release_at_each(balancer, journaled, deadline_s=deadline_s, data_dir=data_dir, **options):
                if isinstance(result, PlantError):
                    repeated |= returns.keys()
                elif result.outcome is Outcome.REFUSED:
                    repeated.add(result.node)
            waiting = {node for node, at_s in returns.items() if at_s > now_s}
            if repeated and balancer.readmit_while_stopped(returns.keys() - waiting, waiting, deadline_s):
                repeated.clear()
    except PlantHeldError:  # it governs these servers, and writes new marks
        with closing(balancer.make_actuator()) as actuator:
            marks = actuator.marks(deadline_s)
        unchanged = [node for node in returns if node in marks and marks[node].epoch <= epoch]
        return {node: max(returns[node], now_s + HELD_S) for node in unchanged}
    return {node: at_s for node, at_s in returns.items() if at_s > now_s or node in repeated}


def _has_another_leader(url: str, plant: str, deadline_s: float, *, holder: str) -> bool:
    """Whether another controller has taken over the shared journal, and therefore the servers."""
    from controller.runtime.leadership.election import Database, SharedLease  # noqa: PLC0415 - few journals are shared

    with closing(Database(url, deadline_s)) as database, suppress(StoreFailedError):
        lease = SharedLease(database, plant, identity=Identity(holder), name="", lease_s=LEASE_S)
        row = lease.read_row()
        return row is not None and row.holder not in ("", holder)
    return False


_log = logging.getLogger(f"iace.{__name__}")


class LeftIsolations:
    """The isolations at one fleet that no controller governs; `actuator` ends them.

    That happens if the data directory is another one, or if servers have other names, as with `backends` instead of
    `backend`. A mark can also turn up later, with an old copy of a file or the idle colour of a deployment. Their time
    limits are not renewed, so they end there. Nothing shows whether the nodes have recovered.

    Where a server is named by its address, a repair may also rename one with its drain. That drain ends sooner.
    """

    def __init__(self, actuator: Actuator) -> None:
        self._actuator = actuator
        self._marks: dict[NodeId, Mark] = {}
        self._drained: set[NodeId] = set()  # at the last look
        self._may_be_marked: set[NodeId] = set()
        self._may_be_renamed: set[NodeId] = set()

    def read(self, deadline_s: float) -> Collection[Mark]:
        """Read the marks of all isolations, when a controller takes over the fleet."""
        self._marks = dict(self._actuator.marks(deadline_s))
        return self._marks.values()

    def look(self, members: Sequence[Member], isolated_nodes: Collection[NodeId]) -> Mapping[NodeId, BalancerNote]:
        """Forget nodes that are in service again or in the journal (`isolated_nodes`); return notes on the others."""
        drained = {member.name for member in members if member.drained and member.name not in isolated_nodes}
        new = drained - self._drained - self._marks.keys()
        if new and set(isolated_nodes).difference(member.name for member in members):
            self._may_be_renamed |= new
        if new and self._actuator.removes_stale_marks:
            self._may_be_marked |= new.difference(member.name for member in members if member.is_disposable)
        if new:  # an earlier leader may finish a drain after this one has given it up
            self._may_be_marked |= new.intersection(member.name for member in members if member.has_own_mark)
        self._may_be_marked &= drained
        self._drained = drained
        self._marks = {node: mark for node, mark in self._marks.items() if node in drained and mark.until_s}
        return {
            node: BalancerNote(
                "isolated by an earlier IACE, or under another name",
                f"Nothing: IACE readmits it at {date_time(mark.until_s or 0.0)}",
                needs_action=False,
            )
            for node, mark in self._marks.items()
        }

    def end_expired(self, deadline_s: float) -> None:
        """Readmit the nodes whose time limit has passed; a node that others have taken over stays out."""
        if self._may_be_marked or self._may_be_renamed:
            with suppress(PlantUnavailableError):  # retried at the next tick
                marks = self._actuator.marks(deadline_s)
                self._marks |= {node: marks[node] for node in self._may_be_marked & marks.keys()}
                self._may_be_marked = set()
                until_s = time.time() + RENAMED_S
                self._marks |= {
                    node: replace(marks[node], until_s=until_s) for node in self._may_be_renamed & marks.keys()
                }
                self._may_be_renamed = set()
        for node, mark in list(self._marks.items()):
            if mark.until_s is None or time.time() < mark.until_s:
                continue
            with suppress(PlantUnavailableError):  # retried at the next tick
                try:
                    self._actuator.restore(node, Mark(f"{mark.key}/release", mark.epoch), deadline_s)
                    _log.info("%s is readmitted: the time limit of its earlier isolation has passed", node)
                except PlantRefusedError as refused:
                    _log.warning("%s", refused)
                del self._marks[node]
