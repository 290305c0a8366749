"""Rolls back the trial that a controller has left open at a system when it ended.

Only a cluster that offers `trials` does that itself. Elsewhere the unverified parameters would stay until IACE returns.
So the controller tells its background process of each step, and writes it to a file for `iace release` and
`iace status`.
"""

import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, NamedTuple

from controller.cluster.plants.http import HttpPlant
from controller.config.secrets import plant_headers
from controller.config.settings import Config, PlantSettings
from controller.runtime.background_process import BackgroundProcess
from controller.runtime.data_dir import DAEMON, OPEN, run_directory, run_numbers
from controller.runtime.format_version import VERSION_KEY, read_document
from controller.runtime.leadership.plant_lease import LEASE_S
from controller.runtime.plant import ParameterSetter
from controller.runtime.readmission_process import RELEASED, is_governed, overwrite
from controller.runtime.system_names import PROGRAM
from controller.views.report.event_text import changes
from metrics.errors import IaceError, NotPermittedError, PlantUnavailableError
from metrics.notation import as_json, from_json
from metrics.parameters import Parameters
from state.action import ApplyParameters
from state.journal.records import UNDO, DurableState, Trial, is_recent_step

FILE = "trial.json"  # in the directory of a controller's journal
FILE_VERSION = 3  # earlier versions lack `notations` and `setters`; 1 also `system`, `unread` and `sent_clock_s`
_STORED_SETTERS = "controller.program.parameters:stored_parameters"  # a cluster does not load them
_LAST_LOOK_S = 1.0  # for each request while the controller stops
_ACCESS = {"kind", "url", "user", "headers", "token_file", "password_file", "deadline_s"}


class TrialProcess(BackgroundProcess):
    """The background process of a system's controller.

    Args:
        config: says how the system is reached.
        file: the `FILE` of this controller.
        name: of the run or daemon, for idempotency keys.
        command: the command that rolls a trial back immediately.

    Raises:
        NewerFormatError: a newer release has written `file`.
    """

    def __init__(self, config: Config, file: Path, *, name: str, command: str) -> None:
        read_document(file, FILE_VERSION)  # that of a newer release is not overwritten
        super().__init__(file)
        access = config.plant.model_dump(include=_ACCESS, exclude_none=True)
        access |= {setting: str(value.absolute()) for setting, value in access.items() if isinstance(value, Path)}
        self._head = {VERSION_KEY: FILE_VERSION, "plant": access, "command": command}
        self._head["system"] = PROGRAM if config.is_program else ""
        self._head["notations"] = as_json({name: table.notation for name, table in config.parameters.items()})
        if config.has_setters:
            tables = {name: table.model_dump(mode="json") for name, table in config.parameters.items()}
            commands = {"directory": str(Path.cwd()), "has_shared_journal": bool(config.journal.url)}
            self._head["setters"] = {"tables": tables, "commands": commands}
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
        if self._trial is None or not self._trial["is_applied"] or "setters" in self._head:
            return False
        access = self._access | {"deadline_s": _LAST_LOOK_S}
        left = {**self._head, "plant": access, "trial": self._trial}
        try:
            return not LeftTrial(self._file, left).roll_back(dry_run=True)
        except IaceError:
            return False

    def _message(self) -> Mapping[str, Any] | None:
        if self._trial is None:
            return None
        # A cluster that offers `trials` waits as long, until the controller's lease has expired.
        return {**self._head, "trial": self._trial, "function": f"{__name__}:roll_back_left", "patience_s": LEASE_S}


class LeftTrial(NamedTuple):
    """A trial that was open at the end of its controller; `left` is the content of its `file`."""

    file: Path
    left: Mapping[str, Any]

    def roll_back(self, *, dry_run: bool = False) -> str:
        """Take back those of the trial's values that still apply, and return the changes; "" if there are none.

        Raises:
            IaceError: the system does not answer or refuses, or a file with a secret cannot be read.
        """
        trial = self.left["trial"]
        is_recent = is_recent_step(trial.get("sent_clock_s"), time.time())
        unread = tuple(trial["unread"]) if is_recent and trial["unread"] else None
        rollback = ApplyParameters(trial["key"], Parameters.of(trial["previous"]), tuple(trial["own"]), unread)
        with self._setter() as (plant, deadline_s):
            try:
                present = plant.parameters()
                changed = (name for name, value in trial["own"][0].items() if value != trial["previous"][name])
                if (missing := [name for name in changed if name not in present]) and (dry_run or not is_recent):
                    raise PlantUnavailableError(f"{', '.join(missing)} cannot be read")  # noqa: TRY301 - as if none could
            except PlantUnavailableError:
                if dry_run or not is_recent:
                    raise
                present = Parameters.of({})
            if is_recent and not dry_run:  # a system that the trial has broken may still take a write
                present = Parameters.of({**trial["own"][0], **present})
            is_ours = True
            with suppress(PlantUnavailableError):  # the write carries the epoch too
                is_ours = plant.epoch_seen(deadline_s) <= trial["epoch"]
            # After another controller has acted there, the values are its own.
            restored = rollback.applied_to(present) if is_ours else present
            # A step that has not shown yet may still take effect.
            if not dry_run and is_ours and (restored != present or not trial["is_applied"]):
                plant.apply(restored.only(trial["previous"]), key=trial["key"], epoch=trial["epoch"])
        if not dry_run:
            self._forget()
        return "" if restored == present else self._changes(present, restored)

    def describe(self) -> list[str]:
        """Say which unverified values apply, and how to end that; nothing if none do."""
        trial = self.left["trial"]
        try:
            rollback = self.roll_back(dry_run=True)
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

    @contextmanager
    def _setter(self) -> Iterator[tuple[ParameterSetter, float]]:
        """The system's parameters, and the deadline of a request. Its KPIs may have vanished, so nothing reads them."""
        settings = PlantSettings.model_validate(self.left["plant"])
        if (setters := self.left.get("setters")) is None:
            plant = HttpPlant(settings.url or "", deadline_s=settings.deadline_s, headers=plant_headers(settings))
            with closing(plant):
                yield plant, settings.deadline_s
            return
        if self.file.stat().st_uid != os.geteuid():  # or its owner could have any command run by root
            raise NotPermittedError(f"{self.file} names commands of another account: run this as its owner")
        with closing(resolve_name(_STORED_SETTERS)(settings, setters)) as declared:
            yield declared, settings.deadline_s

    def _forget(self) -> None:
        """Never roll it back again, since a person may choose the same values later."""
        if not is_governed(self.file):
            with suppress(OSError), self.file.open("r+b") as file:
                overwrite(file.fileno(), RELEASED)


def _joined(settings: Iterable[Mapping[str, float]]) -> dict[str, float]:
    return {name: value for setting in settings for name, value in setting.items()}


def left_trials(data_dir: Path) -> Iterator[LeftTrial]:
    """The trials of the daemon and of unsettled runs whose controller has ended; raises `NewerFormatError`."""
    runs = (run_directory(data_dir, number) for number in reversed(run_numbers(data_dir)))
    for directory in (data_dir / DAEMON, *(run for run in runs if (run / OPEN).exists())):
        file = directory / FILE
        left = read_document(file, FILE_VERSION)
        if left.get("trial") and not is_governed(file):
            yield LeftTrial(file, left)


def roll_back_left(left: Mapping[str, Any], _due: Mapping[str, float]) -> Mapping[str, float]:
    """Roll the trial back, for the background process, which tries again after an error; nothing remains."""
    LeftTrial(Path(left["file"]), left).roll_back()
    return {}
