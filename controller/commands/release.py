"""Undoes the isolations or the trial that a stopped controller has left (`iace release`), and describes them."""

import argparse
import math
import shlex
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

from controller.balancers.balancer_flags import BALANCER_FLAGS
from controller.balancers.kind import BalancerKind, Mark
from controller.balancers.settings import KINDS
from controller.cluster import left_trial
from controller.config import loader as configuration
from controller.fleet.readmission import describe_returns
from controller.fleet.release import Outcome, Release, leased, release_at_each
from controller.runtime.data_dir import DAEMON, DATA_DIR, JOURNAL, has_journal, journal_path, run_directory, run_numbers
from controller.runtime.format_version import NewerFormatError, read_document
from controller.runtime.leadership.journal_access import open_stored
from controller.runtime.leadership.plant_lease import LEASE_S, RENEW_S, Claim, PlantHeldError, describe_process
from controller.runtime.readmission_process import FILE, FILE_VERSION, RELEASED, is_governed, overwrite
from controller.runtime.system_names import PROGRAM, SYSTEM_NOTE
from controller.views.alerting.alerts import by_name
from controller.views.report.event_text import printable, vocabulary
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.run_summary import next_step
from metrics.errors import ConfigInvalidError, IaceError, PlantError
from metrics.shell_text import harmless
from metrics.time_text import date_time_and_age
from state.exit_codes import ExitCode, code_of
from state.journal.journal import Entry, resume
from state.journal.records import POLICY, DurableState
from state.machine import event_fields as ev
from state.machine.event import EventKind
from state.machine.event_fields import is_a
from state.machine.state_machine import PhaseMachine

LATEST_EVENTS = 200  # of a journal that has ended
# How the names of events end that may explain how a run has ended.
_PROBLEMS = ("FAILED", "UNDECIDED", "DETECTED", "DOUBTED", "BLOCKED", "BREACHED", "LOST")
_LATE_S = 60.0  # used instead of --before if it is unknown whether a controller governs: it has renewed the limits
_TAKEN_OVER_S = 120.0  # long enough to remove a controller
_STATUS_S = 3.0  # for a balancer that `iace status` asks
_DEADLINE_S = 10.0  # for each request to a balancer that is named on the command line


def release(options: argparse.Namespace) -> int:
    """Run `iace release`; returns its exit code."""
    balancers, deadline_s, is_shared = _named_balancers(options), _DEADLINE_S, False
    data_dir = options.data_dir
    if not balancers:
        data_dir = data_dir or DATA_DIR
        if _is_cluster(options.config, data_dir):
            return _roll_back_trials(data_dir, dry_run=options.dry_run)
        balancers, deadline_s, is_shared = _configured_balancer(options.config, data_dir)
    now_s, code, isolated, released = time.time(), ExitCode.COHERENT_LOCK, 0, False
    state = DurableState(PhaseMachine(daemon=True))
    try:
        if data_dir is not None:
            state = _journaled(journal_path(data_dir, DAEMON))
    except IaceError as error:  # the marks at the balancer are enough
        sys.stderr.write(harmless(f"iace: {error}\n"))
        code = code_of(error)
    lock = (data_dir or DATA_DIR) / DAEMON / FILE  # held by the controller of this directory
    for balancer in balancers:
        if options.take_over and not options.dry_run and not _take_over(balancer, deadline_s):
            return int(code)
        on_probation = frozenset(filter(state.is_on_probation, state.nodes))
        at_balancer = partial(release_at_each, balancer, _marks(state), now_s=now_s, deadline_s=deadline_s)
        at_balancer = partial(at_balancer, on_probation=on_probation, data_dir=data_dir or DATA_DIR)
        for result in _release_at(balancer, at_balancer, None if is_shared else lock, deadline_s, options):
            if isinstance(result, PlantError):  # continue with the other balancers
                sys.stderr.write(harmless(f"iace: {result}\n"))
                code = ExitCode.PLANT_UNAVAILABLE
                continue
            isolated += 1
            sys.stdout.write(f"{printable(_sentence(result, now_s, dry_run=options.dry_run))}\n")
            released = released or result.outcome is Outcome.RELEASED
            if result.outcome is Outcome.REFUSED:
                code = ExitCode.PLANT_UNAVAILABLE
        if released and not options.dry_run and not options.take_over:
            _warn_of_controller(balancer, lock, deadline_s)
    if not isolated and code is ExitCode.COHERENT_LOCK:
        sys.stdout.write("nothing to release: no server is isolated by IACE now\n")
    if not options.dry_run and (released or options.grace_s == -math.inf):
        _end_readmissions(data_dir or DATA_DIR, deadline_s)
    return int(code)


def _is_cluster(file: Path | None, data_dir: Path) -> bool:
    """Whether the configuration names a cluster or a program; or no system, and one was governed in this directory."""
    kind = configuration.load(file).plant.kind
    if kind != "embedded":
        return kind in ("http", "program")
    folders = (data_dir / DAEMON, *(run_directory(data_dir, number) for number in run_numbers(data_dir)))
    has_balancer = (data_dir / DAEMON / FILE).exists()
    return not has_balancer and any((folder / left_trial.FILE).exists() for folder in folders)


def _roll_back_trials(data_dir: Path, *, dry_run: bool) -> int:
    """Roll back what ended controllers have left open. A cluster ends the isolations of its nodes itself."""
    verb = "would be" if dry_run else "is"
    code, has_left_values = ExitCode.COHERENT_LOCK, False
    for trial in left_trial.left_trials(data_dir):
        changes, doubt = trial.roll_back(dry_run=dry_run)
        name = f"trial {trial.left['trial']['number']}"
        if doubt:
            written = f"IACE has set {changes}, but " if changes else ""
            sys.stdout.write(
                f"the rollback of {name} is not verified: {written}{doubt}. Run this again in two minutes\n"
            )
            code = ExitCode.PLANT_UNAVAILABLE
        elif changes:
            sys.stdout.write(f"{name} {verb} rolled back: {changes}\n")
        has_left_values |= bool(changes or doubt)
    if not has_left_values:
        sys.stdout.write("nothing to release: no stopped IACE has left the values of a trial\n")
    return int(code)


def still_on_trial(data_dir: Path) -> list[str]:
    """Say which unverified parameters the ended controllers of this directory have left, and what to do."""
    try:
        return [line for trial in left_trial.left_trials(data_dir) for line in trial.describe()]
    except NewerFormatError as error:
        return [f"it is unknown whether a trial is open: {error}"]
    except IaceError:  # the directory belongs to another account
        return []


def _end_readmissions(data_dir: Path, deadline_s: float) -> None:
    """End the readmission processes of the daemon and the latest run, if their balancers have nothing left to undo."""
    runs = (run_directory(data_dir, number) for number in run_numbers(data_dir)[-1:])
    for file in (directory / FILE for directory in (data_dir / DAEMON, *runs)):
        with suppress(OSError, ValueError, LookupError, IaceError):  # it still ends at its time limit
            balancer = _balancer_in(read_document(file, FILE_VERSION))
            nodes = _marks(_journaled(file.with_name(JOURNAL)))
            left = release_at_each(
                balancer, nodes, now_s=0.0, grace_s=-math.inf, deadline_s=deadline_s, data_dir=data_dir, dry_run=True
            )
            is_done = all(isinstance(release, Release) and release.outcome is Outcome.HELD for release in left)
            if is_done and not is_governed(file):
                with file.open("r+b") as opened:
                    overwrite(opened.fileno(), RELEASED)


def _balancer_in(left: Mapping[str, str]) -> BalancerKind:
    """The balancer that a controller has named in its `FILE`."""
    return KINDS[left["kind"]].model_validate_json(left["settings"])


def _release_at(
    balancer: BalancerKind,
    release: Callable[..., Iterator[Release | PlantError]],
    lock: Path | None,
    deadline_s: float,
    options: argparse.Namespace,
) -> Iterator[Release | PlantError]:
    """Readmit the servers of a balancer; before their time limit only if no controller governs them."""
    grace_s = options.grace_s
    with ExitStack() as lease:
        if -math.inf < grace_s < 0:
            is_due = any(
                isinstance(result, Release)
                and result.outcome in (Outcome.RELEASED, Outcome.COMPLETED, Outcome.UNCORDONED)
                for result in release(grace_s=grace_s, dry_run=True)
            )
            try:
                if not is_due or not _exclude_controllers(lease, balancer, lock, deadline_s):
                    grace_s = _LATE_S
            except PlantHeldError:
                grace_s = math.inf
        yield from release(grace_s=grace_s, dry_run=options.dry_run)


def _exclude_controllers(lease: ExitStack, balancer: BalancerKind, lock: Path | None, deadline_s: float) -> bool:
    """Keep controllers from governing these servers until `lease` is closed.

    Args:
        lease: holds the lease at the balancer.
        balancer: that of the servers.
        lock: the file that the only possible controller locks, for balancers without leases; None if there may be more.
        deadline_s: the time that a request may take, s.

    Returns:
        True if none governs them, False if that is unknown.

    Raises:
        PlantHeldError: a controller governs them.
    """
    keeper = balancer.make_lease_keeper()
    if keeper is None:
        if lock is not None and is_governed(lock):
            raise PlantHeldError("`iace govern`")
        return lock is not None and lock.exists()
    try:
        lease.enter_context(leased(keeper, _claim(LEASE_S), deadline_s))
    except PlantError:
        return False
    return True


def _warn_of_controller(balancer: BalancerKind, lock: Path, deadline_s: float) -> None:
    """Say which running controller governs the servers of this balancer, if any."""
    try:
        with ExitStack() as lease:
            _exclude_controllers(lease, balancer, lock, deadline_s)
    except PlantHeldError as held:
        if held.silent_s is None or held.silent_s <= 2 * RENEW_S:  # or else it was killed
            advice = "stop it first, or use `iace exempt SERVER`"
            sys.stdout.write(f"{printable(held.by)} governs these servers, and will isolate bad ones again: {advice}\n")


def _take_over(balancer: BalancerKind, deadline_s: float) -> bool:
    """Take the lease on the servers of a balancer, so that the controller that has it stops isolating any.

    Returns False if another installation has it, so that this account has nothing to end.
    """
    keeper = balancer.make_lease_keeper()
    if keeper is not None:
        try:
            with closing(keeper):
                keeper.hold(_claim(_TAKEN_OVER_S), deadline_s, take_over=True)
        except PlantHeldError as held:
            reason = f"{printable(held.by)} governs these servers, and this account may not take its lease"
            sys.stdout.write(f"nothing was released: {reason}\n")
            return False
        time.sleep(2 * RENEW_S)  # the controller notices it when it renews its lease
    return True


def _claim(ttl_s: float) -> Claim:
    return Claim(uuid.uuid4().hex, describe_process("iace release"), 0, ttl_s)


def _named_balancers(options: argparse.Namespace) -> list[BalancerKind]:
    """The balancers that the command line names."""
    balancers: list[BalancerKind] = []
    for kind in BALANCER_FLAGS:
        targets = getattr(options, kind)
        if targets and (KINDS[kind].has_counters or KINDS[kind].has_log):
            balancers.append(KINDS[kind].model_validate(KINDS[kind].govern_all(targets, {})))
        elif targets:
            balancers += [backend.balancer for backend in KINDS[kind].find_backends(targets, _DEADLINE_S)]
    if options.program:
        balancers.append(KINDS["command"].model_validate({"command": tuple(shlex.split(options.program))}))
    return balancers


def _configured_balancer(file: Path | None, data_dir: Path) -> tuple[list[BalancerKind], float, bool]:
    """The balancer in the configuration, the time that a request to it may take, and whether the journal may be shared.

    If the configuration names none, it is the balancer that the daemon of `data_dir` has governed.
    """
    config = configuration.load(file)
    balancer = config.fleet.actuator.balancer
    if config.plant.kind != "fleet" or balancer is None:
        with suppress(OSError, ValueError, LookupError):
            return [_balancer_in(read_document(data_dir / DAEMON / FILE, FILE_VERSION))], _DEADLINE_S, True
        flags = ", ".join(f"{flag.flag} {flag.metavar}" for flag in BALANCER_FLAGS.values())
        problem = f"name the load balancer whose servers you want to readmit, there or with a flag: {flags}"
        raise ConfigInvalidError("configuration", [f"fleet.actuator.kind: {problem}"])
    return [balancer], config.plant.connect_s, bool(config.journal.url)


def daemon_end(data_dir: Path) -> list[str]:
    """The last event of this directory's daemon, and what to do now; empty if there never was a daemon."""
    events, notes = _latest(data_dir, DAEMON)
    command = notes.get("command") or "iace govern"
    if not events:
        return []
    if is_governed(data_dir / DAEMON / FILE):
        return [f"IACE runs with the data in {data_dir}, but is still starting, or has another API address (--api)"]
    lines = [f"IACE does not answer; its journal in {data_dir} ends at {_last_known(events[-1], events)}"]
    if events[-1].event.kind is not EventKind.STOPPED:
        other = "replaced by another controller, or runs with another API address (--api)"
        lines.append(f"the journal records no stop: IACE was killed, {other}")
    meanwhile = vocabulary().fill(by_name()["IaceControllerAbsent"].does_not)
    with suppress(IaceError):
        if not _journaled(journal_path(data_dir, DAEMON)).out_of_service():
            meanwhile = "it isolates no server; according to its journal, it has left none drained"
    if notes.get(SYSTEM_NOTE) == PROGRAM:
        meanwhile = "it watches no KPI, and starts no trial"
    lines += [f"meanwhile: {meanwhile}", *_to_do(events[-1], daemon=True)]
    return [*lines, f"to do: start IACE again: `{command}`; it continues from its journal"]


def run_end(data_dir: Path) -> list[str]:
    """How the latest run of this directory ended, why, and what to do now; empty without a run."""
    events, _ = _latest(data_dir, None)
    ended = next((entry for entry in reversed(events) if entry.event.kind is EventKind.RUN_ENDED), None)
    if ended is None:
        return []
    problems = [entry for entry in events if entry.event.kind.name.endswith(_PROBLEMS)][-3:]
    before = [f"before: {_last_known(entry, events)}" for entry in problems]
    return [f"the latest run in {data_dir}: {_last_known(ended, events)}", *before, *_to_do(ended, daemon=False)]


def _latest(data_dir: Path, run: str | None) -> tuple[list[Entry], Mapping[str, str]]:
    """The last events of a journal, and its notes; nothing if it cannot be read."""
    try:
        with closing(open_stored(journal_path(data_dir, run))) as journal:
            events = list(journal.entries(max(1, journal.tip.seq - LATEST_EVENTS)))
            return events, journal.notes()
    except IaceError:
        return [], {}


def _last_known(entry: Entry, events: list[Entry]) -> str:
    calendar = PlantCalendar((event_entry.event, event_entry.wall_time) for event_entry in events)
    return f"{calendar.event_text(entry.event, entry.wall_time)}: {calendar.sentence(entry.event)}"


def _to_do(entry: Entry, *, daemon: bool) -> list[str]:
    """What to do after an end with this exit code; nothing if it was requested."""
    event = entry.event
    code = event.data.get("exit_code") if is_a(event, ev.Stopped) or is_a(event, ev.RunEnded) else None
    if not isinstance(code, int) or code >= ExitCode.INTERRUPTED:
        return []
    return [f"to do: {next_step(ExitCode(code), daemon=daemon)}"]


def still_drained(data_dir: Path, deadline_s: float = _STATUS_S) -> list[str]:
    """Say which servers the ended daemon of this directory has left drained, when they return, and what to do.

    Empty if there are none, or if a daemon governs. If the load balancer does not answer within `deadline_s` seconds,
    they are those in the journal.
    """
    file = data_dir / DAEMON / FILE
    try:
        left = read_document(file, FILE_VERSION)
        latest_s = file.stat().st_mtime + left["patience_s"]
        balancer = _balancer_in(left)
        state = _journaled(journal_path(data_dir, DAEMON))
    except NewerFormatError as error:
        return [f"it is unknown which servers are still drained: {error}"]
    except OSError, ValueError, LookupError, IaceError:
        return []
    if is_governed(file):
        return []
    marks = _marks(state)
    look = partial(release_at_each, now_s=0.0, grace_s=0.0, data_dir=data_dir, dry_run=True)
    results, waiting = list(look(balancer, marks, deadline_s=deadline_s)), (Outcome.WAITING, Outcome.REDUCED)
    drained = {r.node: r.mark for r in results if isinstance(r, Release) and r.outcome in waiting}
    if any(isinstance(result, PlantError) for result in results):
        drained = {**marks, **drained}
    returns = {
        node: mark.until_s if node in marks and state.nodes[node].by != POLICY else min(mark.until_s, latest_s)
        for node, mark in drained.items()
        if mark.until_s is not None
    }
    return describe_returns(returns, left["command"], sorted(state.reduced()))


def _journaled(path: Path) -> DurableState:
    """The state in a journal; an empty one if it does not exist."""
    is_daemon = path.parent.name == DAEMON
    if not has_journal(path):
        return DurableState(PhaseMachine(daemon=is_daemon))
    with closing(open_stored(path)) as journal:
        return resume(journal, daemon=is_daemon).state


def _marks(state: DurableState) -> dict[str, Mark]:
    """The marks of the drained servers."""
    drained = state.out_of_service() - state.reduced()
    return {name: Mark(DAEMON, 0, record.until_s) for name, record in state.nodes.items() if name in drained}


def _sentence(release: Release, now_s: float, *, dry_run: bool) -> str:
    until_s = release.mark.until_s or 0.0
    until = f"{'was' if until_s < now_s else 'is'} {date_time_and_age(until_s, now_s)}"
    verb = "would be" if dry_run else "is"
    reason = f"its time limit {until}" if until_s < now_s else "its isolation ends early"
    endings = {
        Outcome.RELEASED: f"{verb} readmitted: {reason}",
        Outcome.REPLACED: f"{verb} deleted, because its replacement is ready",
        Outcome.UNCORDONED: f"{verb} uncordoned",
        Outcome.COMPLETED: f"{'would get' if dry_run else 'gets'} its full share of requests again",
        Outcome.WAITING: f"stays isolated: its time limit {until}; --all readmits it now",
        Outcome.REDUCED: f"keeps its lower weight: its time limit {until}; --all restores the weight now",
        Outcome.HELD: "stays out of service: it was not drained by IACE, or an operator has taken it over",
        Outcome.REFUSED: f"stays out of service: {release.reason}",
    }
    return f"{release.node} {endings[release.outcome]}"
