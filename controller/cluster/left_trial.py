"""Rolls back the trial that a controller has left open at a system when it ended.

Only a cluster that offers `trials` does that itself. Elsewhere the unverified parameters would stay until IACE returns.
So the controller tells its background process of each step, and writes it to a file for `iace release` and
`iace status`.
"""

import json
import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, NamedTuple

from controller.cluster.plants.http import HttpPlant
from controller.config.secrets import plant_headers
from controller.config.settings import Config, PlantSettings
from controller.runtime.background_process import BackgroundProcess
from controller.runtime.data_dir import DAEMON, OPEN, WRITES, run_directory, run_numbers
from controller.runtime.format_version import VERSION_KEY, read_document
from controller.runtime.leadership.plant_lease import LEASE_S
from controller.runtime.operating_system import IS_POSIX
from controller.runtime.plant import ParameterWriter
from controller.runtime.readmission_process import is_governed, overwrite
from controller.runtime.system_names import PROGRAM
from controller.views.report.event_text import changes
from metrics.errors import IaceError, NotPermittedError, PlantUnavailableError
from metrics.notation import as_json, from_json
from metrics.parameters import Parameters
from state.action import ApplyParameters
from state.journal.records import UNDO, DurableState, Trial, is_recent_step

FILE = "trial.json"  # in the directory of a controller's journal
FILE_VERSION = 4  # before 3 it lacks `notations` and `setters`; 1 also `system`, `unread` and `sent_clock_s`
_BY_SETTERS = "controller.program.left_parameters:roll_back_stored"  # a cluster does not load them
_LAST_LOOK_S = 1.0  # for each request while the controller stops
_ACCESS = {"kind", "url", "user", "headers", "token_file", "password_file", "deadline_s"}


class TrialProcess(BackgroundProcess):
    """The background process of a system's controller.

    Args:
        config: says how the system is reached.
        file: the `FILE` of this controller.
        name: of the run or daemon, for idempotency keys.
        command: the command that rolls a trial back immediately.
        writer: has the owner's commands and files, if those set the parameters.

    Raises:
        NewerFormatError: a newer release has written `file`.
    """

    def __init__(
        self, config: Config, file: Path, *, name: str, command: str, writer: ParameterWriter | None = None
    ) -> None:
        read_document(file, FILE_VERSION)  # that of a newer release is not overwritten
        super().__init__(file)
        access = config.plant.model_dump(include=_ACCESS, exclude_none=True)
        access |= {setting: str(value.absolute()) for setting, value in access.items() if isinstance(value, Path)}
        self._head = {VERSION_KEY: FILE_VERSION, "plant": access, "command": command}
        self._head["system"] = PROGRAM if config.is_program else ""
        self._head["notations"] = as_json({name: table.notation for name, table in config.parameters.items()})
        self._writer = writer
        self._access = access
        self._file = file
        self._name = name
        self._trial: dict[str, Any] | None = None
        self._is_written = False

    def update(self, state: DurableState) -> None:
        """Note the open trials, or that there is none; called before each action at the system."""
        # Such a trial brings the operator's values back, because IACE's own have done harm.
        trials = [trial for trial in state.unverified_trials if trial.direction != UNDO or trial.rollback_key]
        fields = self._as_one(trials, state.epoch) if trials else None
        if self._is_written and fields == self._trial:
            return
        with self._calls:
            self._trial = fields
            self._is_written = True
            if self._writer is not None:
                self._head["setters"] = self._writer.stored()
            self._write_file({**self._head, "trial": fields})
            self._send()
        self.keep_alive()

    def _as_one(self, trials: Sequence[Trial], epoch: int) -> dict[str, Any]:
        """The trials as one, which is possible because they share no parameter."""
        first = trials[0]
        unread = [trial.latest_step() for trial in trials if not trial.applied]
        earlier = [dict(setting) for trial in trials for setting in trial.own_settings()[1:]]
        sent_clock_s = [trial.sent_clock_s for trial in trials if trial.sent_clock_s is not None]
        return {
            "number": first.number if len(trials) == 1 else " and ".join(str(trial.number) for trial in trials),
            "key": f"{self._name}/{first.rollback_key or first.key}/left",
            "epoch": epoch,
            "previous": _joined(trial.previous for trial in trials),
            "own": [_joined(trial.proposed for trial in trials), *earlier],
            "is_applied": not unread,
            "unread": [_joined(settings) for settings in zip(*unread, strict=True)] or None,
            "sent_clock_s": max(sent_clock_s, default=None),
        }

    def keep_alive(self) -> None:
        """Start the process if a trial is open, and it does not run."""
        if self._trial is not None:
            self.ensure_running()

    def close(self) -> None:
        """Let the process start its work, or end if the earlier values are back."""
        with self._calls:
            if self._is_rolled_back():
                self._trial = None
                self._write_file({**self._head, "trial": None})
                self._send()
            self._hand_over()
            self._trial = None  # so that `keep_alive` starts no further process

    def _is_rolled_back(self) -> bool:
        """Whether none of the trial's values applies, or can still take effect.

        A controller that stops rolls its trial back, but journals no end of it. The system is often stopped next, so
        the process could no longer find out that nothing is left.
        """
        # A command may take longer than a stop should, and a query may show a rollback only later.
        if self._trial is None or not self._trial["is_applied"] or self._writer is not None:
            return False
        access = self._access | {"deadline_s": _LAST_LOOK_S}
        left = {**self._head, "plant": access, "trial": self._trial}
        try:
            return not LeftTrial(self._file, left).roll_back(dry_run=True).changes
        except IaceError:
            return False

    def _message(self) -> Mapping[str, Any] | None:
        if self._trial is None:
            return None
        # A cluster that offers `trials` waits as long, until the controller's lease has expired.
        job = {"function": f"{__name__}:roll_back_left", "patience_s": LEASE_S}
        # A command that fails may restart the program each time.
        return {**self._head, "trial": self._trial, **job, "backs_off": self._writer is not None}


class LeftValues(NamedTuple):
    """The parameters before and after the rollback of such a trial, and why that is not verified; "" if it is."""

    present: Parameters
    restored: Parameters
    doubt: str = ""


class LeftRollback(NamedTuple):
    """What such a rollback changes, in words; "" for nothing. With a `doubt`, it must be repeated later."""

    changes: str
    doubt: str


class LeftTrial(NamedTuple):
    """A trial that was open at the end of its controller; `left` is the content of its `file`."""

    file: Path
    left: Mapping[str, Any]

    def roll_back(self, *, dry_run: bool = False) -> LeftRollback:
        """Take back those of the trial's values that still apply.

        Raises:
            IaceError: the system does not answer or refuses, or a file with a secret cannot be read.
        """
        trial = self.left["trial"]
        is_recent = is_recent_step(trial.get("sent_clock_s"), time.time())
        unread = tuple(trial["unread"]) if is_recent and trial["unread"] else None
        previous = Parameters.of(trial["previous"])
        rollback = ApplyParameters(trial["key"], previous, tuple(trial["own"]), unread, is_forced=is_recent)
        undo = self._by_setters if self.left.get("setters") else self._by_http
        present, restored, doubt = undo(rollback, PlantSettings.model_validate(self.left["plant"]), dry_run=dry_run)
        if not dry_run and not doubt:
            self._forget()
        return LeftRollback("" if restored == present else self._changes(present, restored), doubt)

    def describe(self) -> list[str]:
        """Say which unverified values apply, and how to end that; nothing if none do."""
        trial = self.left["trial"]
        try:
            rollback = self.roll_back(dry_run=True).changes
        except IaceError:
            rollback = self._changes(trial["own"][0], trial["previous"])
            verb = "may still apply"
        else:
            verb = "still apply"
        if not rollback:
            return []
        return [
            f"the unverified parameters of trial {trial['number']} {verb}; its rollback is due: {rollback}",
            f"to roll it back now: {self.left['command']}",
        ]

    def _changes(self, old: Mapping[str, float], new: Mapping[str, float]) -> str:
        return changes(old, new, self.left.get("system", ""), from_json(self.left.get("notations")))

    def _by_http(self, rollback: ApplyParameters, settings: PlantSettings, *, dry_run: bool) -> LeftValues:
        """Roll back at the system's route. Its KPIs may have vanished, so nothing reads them."""
        trial, is_blind_write_allowed = self.left["trial"], rollback.is_forced and not dry_run
        plant = HttpPlant(settings.url or "", deadline_s=settings.deadline_s, headers=plant_headers(settings))
        with closing(plant):
            try:
                present = plant.parameters()
            except PlantUnavailableError:
                if not is_blind_write_allowed:
                    raise
                present = Parameters.of({})
            if is_blind_write_allowed:  # a system that the trial has broken may still take a write
                present = Parameters.of({**trial["own"][0], **present})
            elif missing := [name for name in rollback.changed_names if name not in present]:
                raise PlantUnavailableError(f"{', '.join(missing)} cannot be read")
            is_ours = True
            with suppress(PlantUnavailableError):  # the write carries the epoch too
                is_ours = plant.epoch_seen(settings.deadline_s) <= trial["epoch"]
            # After another controller has acted there, the values are its own.
            restored = rollback.applied_to(present) if is_ours else present
            # A step that has not shown yet may still take effect.
            if not dry_run and is_ours and (restored != present or not trial["is_applied"]):
                plant.apply(restored.only(trial["previous"]), key=trial["key"], epoch=trial["epoch"])
        return LeftValues(present, restored)

    def _by_setters(self, rollback: ApplyParameters, settings: PlantSettings, *, dry_run: bool) -> LeftValues:
        """Roll back by the owner's commands and files."""
        status = self.file.stat()
        if status.st_uid != os.geteuid():  # or its owner could have any command run by root
            raise NotPermittedError(f"{self.file} names commands of another account: run this as its owner")
        # The controller has watched the values until its end, at which the background process has touched the file.
        rollback = replace(rollback, is_forced=is_recent_step(status.st_mtime, time.time()))
        folder = self.file.parent
        records = (folder.parent if folder.name == DAEMON else folder.parent.parent) / WRITES
        values: LeftValues = resolve_name(_BY_SETTERS)(
            rollback, settings, self.left["setters"], records, dry_run=dry_run
        )
        return values

    def _forget(self) -> None:
        """Never roll it back again, since a person may choose the same values later.

        The journal still has the trial, so the setters stay for the next controller.
        """
        if not is_governed(self.file):
            released = {"released": True, VERSION_KEY: FILE_VERSION, "setters": self.left.get("setters")}
            with suppress(OSError), self.file.open("r+b") as file:
                overwrite(file.fileno(), json.dumps(released).encode())


def _joined(settings: Iterable[Mapping[str, float]]) -> dict[str, float]:
    return {name: value for setting in settings for name, value in setting.items()}


def left_trials(data_dir: Path) -> Iterator[LeftTrial]:
    """The trials of the daemon and of unsettled runs whose controller has ended; raises `NewerFormatError`."""
    for file in _files(data_dir):
        left = read_document(file, FILE_VERSION)
        if left.get("trial") and not is_governed(file):
            yield LeftTrial(file, left)


def stored_setters(data_dir: Path) -> list[Mapping[str, Any]]:
    """The setters that this account's earlier controllers have stored, the daemon's last; errors as above."""
    files = [file for file in _files(data_dir) if IS_POSIX and file.exists() and file.stat().st_uid == os.geteuid()]
    return [setters for file in reversed(files) if (setters := read_document(file, FILE_VERSION).get("setters"))]


def _files(data_dir: Path) -> list[Path]:
    runs = (run_directory(data_dir, number) for number in reversed(run_numbers(data_dir)))
    return [directory / FILE for directory in (data_dir / DAEMON, *(run for run in runs if (run / OPEN).exists()))]


def roll_back_left(left: Mapping[str, Any], due: Mapping[str, float]) -> Mapping[str, float]:
    """Roll the trial back, for the background process, which tries again after an error and while it is `due`."""
    return due if LeftTrial(Path(left["file"]), left).roll_back().doubt else {}
