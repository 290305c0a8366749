"""Reads one parameter by the owner's command, file or query, and follows its writes until they have shown.

A command may print an error and end with 0, and one that has failed may still take effect. So only a value counts that
is read after the command has ended. The value in a file and the running one are two things, and the owner may change
either at any time.
"""

import hashlib
import logging
import time
from pathlib import Path
from typing import NamedTuple

from controller.config.declaration_settings import ParameterSettings
from controller.config.secret_variables import program_name
from controller.program.commands import Command, Commands
from controller.program.errors import ParameterError
from controller.program.queries import Queries
from controller.program.setters import Setter
from controller.program.setters.command import CommandSetter
from controller.program.setters.file import FileSetter
from controller.program.value_lines import value_in_output
from controller.program.value_texts import ValueTexts
from controller.program.write_record import UnseenWrite, WriteRecord, WrongUnit
from metrics.errors import PlantError
from metrics.readings import as_reading
from state.action import is_towards
from state.healing.pending_writes import LATE_MAX_S

SHOWN_WITHIN_S = 10.0  # after which a command that has changed nothing is reported, and may be repeated
STARTS_WITHIN_S = 60.0  # the same while the value cannot be read: another restart would keep the program from starting
FAILURE_SHOWN_S = 900.0

_log = logging.getLogger(f"iace.{__name__}")


class Shown(NamedTuple):
    """One reading of a parameter.

    Attributes:
        value: the running one; None if it cannot be read.
        problem: why it cannot be read, or why IACE may not change it.
        is_stale: it was measured before the latest command had ended.
        is_in_doubt: a step has failed, or has lost its controller, and may still take effect.
        text: the value as a command or the file has it.
    """

    value: float | None = None
    problem: ParameterError | None = None
    is_stale: bool = False
    is_in_doubt: bool = False
    text: str | None = None


class _Failure(NamedTuple):
    """A write that has failed."""

    error: ParameterError
    value: float
    is_step: bool
    shown_until_s: float


class Parameter:
    """A parameter that has `set`. Its calls wait for each other, also across processes.

    Args:
        name, table: as declared.
        commands: runs its commands.
        queries: None without a Prometheus.
        records: the folder for its `WriteRecord`; None to keep that in memory.

    Attributes:
        last_value: the latest one that could be read.
        output: of the latest command that has succeeded in setting it.
    """

    def __init__(
        self, name: str, table: ParameterSettings, commands: Commands, queries: Queries | None, records: Path | None
    ) -> None:
        self.name = name
        self.table = table
        self.commands = commands
        self.setter: Setter = (FileSetter if table.set.file else CommandSetter)(table.set, commands)
        self.last_value: float | None = None
        self.output = ""
        self._failure: _Failure | None = None
        self._queries = queries
        self.texts = ValueTexts(table)
        digest = hashlib.sha256(self.setter.identity.encode()).hexdigest()[:4]
        self.record = WriteRecord(records and records / f"{name}.{digest}.json")

    @property
    def failure(self) -> ParameterError | None:
        """Why a write has failed lately, unless a later one has made up for it."""
        failure = self._failure
        return None if failure is None or time.monotonic() > failure.shown_until_s else failure.error

    def read(self) -> Shown:
        """Read it, once no command of it runs."""
        with self.record.locked():
            return self.read_locked()

    def read_locked(self) -> Shown:
        """Read it, while the caller has locked its record."""
        history = self.record.history
        self.texts.shows_base_unit |= history.shows_base_unit
        for write in history.unseen:
            if write.ended_s is None:  # its controller has died, and the lock proves its end
                write.ended_s = history.ended_s = time.time()
        try:
            shown = self._running_value()
        except ParameterError as error:
            shown = Shown(problem=error.prefixed(f"{self.name} cannot be read: "))
        history.shows_base_unit = self.texts.shows_base_unit
        if not shown.is_stale:
            shown = self._with_checked_unit(shown)
            self._follow_writes(shown)
        if shown.value is not None:
            shown = self._with_file(shown, shown.value)
        failure = self._failure
        if failure is not None and not failure.is_step and shown.value not in (None, self.last_value):
            self._failure = None  # the rollback has arrived, or a person has taken over
        self.last_value = self.last_value if shown.value is None else shown.value
        return shown._replace(is_in_doubt=any(write.is_in_doubt for write in history.unseen))

    def stored_value(self, text: str) -> float:
        """The value of a text in its file; raises `ParameterError`."""
        try:
            return self.texts.value(text)
        except ParameterError as error:
            remedy = "; give set.line the quotes around the value" if text[0] in "'\"" else ""
            raise ParameterError(f"in {self.table.set.file}, {error}{remedy}") from error

    def edit_problem(self, stored: float, running: float | None) -> ParameterError:
        """The error for a value in the file that is not IACE's, and that the program has not loaded."""
        text = self.table.notation.text
        other = "which IACE has not written" if running is None else f"and the program runs with {text(running)}"
        remedy = "reload the program, or correct the file"
        return ParameterError(f"{self.table.set.file} has {text(stored)}, {other}: {remedy}")

    def is_overdue(self, write: UnseenWrite, present: Shown) -> bool:
        """Whether a write that has succeeded should have shown by now."""
        within_s = STARTS_WITHIN_S if present.value is None else SHOWN_WITHIN_S
        return not present.is_stale and self._age_s(write) >= within_s

    def note_failure(self, error: ParameterError, value: float, *, is_step: bool) -> None:
        """Log why a value was not set, and show that for a while."""
        self._failure = _Failure(error, value, is_step, time.monotonic() + FAILURE_SHOWN_S)
        _log.warning("%s", error.private_text)

    def _running_value(self) -> Shown:
        getter, history = self.table.get, self.record.history
        if getter.query and self._queries is not None:
            return self._queried_value(getter.query, self._queries)
        if not getter.command:
            text = self.setter.stored() or ""
            running = history.before_reload if text == history.written and history.before_reload else text
            return Shown(as_reading(self.stored_value(running)), text=running)
        command = Command(getter.command, getter.timeout_s, getter.input)
        output = self.commands.read(command)
        try:
            text = value_in_output(getter.line, output)
            return Shown(as_reading(self.texts.value(text)), text=text)
        except ParameterError as error:
            raise ParameterError(
                f"in the output of {program_name(getter.command)}, {error}", command.masked(output)
            ) from error

    def _queried_value(self, query: str, queries: Queries) -> Shown:
        asked_s, ends_s = time.time(), time.monotonic() + self.table.get.timeout_s
        try:
            reading = queries.read([query], queries.prometheus.now_s(ends_s), ends_s)[query]
        except PlantError as error:
            raise ParameterError(str(error)) from error
        if reading.problem:
            raise ParameterError(f"get.query {reading.problem}")
        is_stale = 0.0 <= asked_s - self.record.history.ended_s < reading.age_s
        return Shown(as_reading(self.texts.queried(reading.value)), is_stale=is_stale)

    def _with_checked_unit(self, shown: Shown) -> Shown:
        """A reading, unless a step has shown that the program counts in another unit than IACE has taken it to."""
        history, units = self.record.history, self.table.units
        if history.wrong_unit is not None and history.wrong_unit["units"] != units:
            history.wrong_unit = None
        step = history.unseen[-1] if history.unseen else None
        is_news = step is not None and step.is_step and shown.value != step.replaced and not self.table.set.file
        if step and is_news and shown.value and self.texts.is_other_unit(shown.text, step.value / shown.value):
            history.wrong_unit = WrongUnit(shown=shown.value, factor=step.value / shown.value, units=dict(units))
            history.unseen = []
        if (wrong := history.wrong_unit) is None or shown.value is None:
            return shown
        text = self.table.notation.text
        error = ParameterError(
            f"{self.name} is left alone: IACE has set {text(wrong['shown'] * wrong['factor'])}, and has read "
            f"{text(wrong['shown'])}. Correct its units"
        )
        return Shown(problem=error) if shown.value == wrong["shown"] else shown._replace(problem=error)

    def _with_file(self, shown: Shown, running: float) -> Shown:
        """A reading, with what its file says."""
        try:
            if (text := self.setter.stored()) is None:
                return shown
            stored = self.stored_value(text)
        except ParameterError as error:  # it may still have the value of a trial
            return Shown(problem=error.prefixed(f"{self.name} cannot be read: "))
        if text != self.record.history.written:
            problem = self.edit_problem(stored, running).prefixed(f"{self.name} is left alone: ")
            return shown if stored == running else shown._replace(problem=problem)
        # A rollback that could not change the file is not done, whatever the program runs with.
        failure = self._failure
        is_left = failure is not None and not failure.is_step and failure.value == running != stored
        return Shown(stored, text=text) if is_left else shown

    def _follow_writes(self, shown: Shown) -> None:
        """Forget the writes that have shown or have had their time, and report one that has changed nothing."""
        history = self.record.history
        landed = [write for write in history.unseen if _has_shown(write, shown.value)]
        if any(write.is_in_doubt for write in landed):  # it has undone all that was written after it
            history.unseen = []
        history.unseen = [write for write in history.unseen if write not in landed and self._age_s(write) < LATE_MAX_S]
        for write in history.unseen:
            if write.replaced is None or shown.value != write.replaced or not write.has_succeeded:
                continue
            if not self._has_failed(write) and self.is_overdue(write, shown):
                text = self.table.notation.text
                problem = (
                    f"is still {text(write.replaced)}, although the command for {text(write.value)} has ended with 0"
                )
                error = ParameterError(f"{self.name} {problem}", self.output)
                self.note_failure(error, write.value, is_step=write.is_step)
        if any(write.has_succeeded and (write.is_step or self._has_failed(write)) for write in landed):
            self._failure = None

    def _has_failed(self, write: UnseenWrite) -> bool:
        return self._failure is not None and self._failure.value == write.value

    def _age_s(self, write: UnseenWrite) -> float:
        """For how long a write should have shown."""
        return abs(time.time() - (write.ended_s or 0.0)) - (self.table.responds_in_s or 0.0)


def _has_shown(write: UnseenWrite, value: float | None) -> bool:
    """Whether a value comes from a write. The program may have rounded it."""
    if value is None or value == write.value:
        return value is not None
    return write.replaced is not None and is_towards(write.replaced, write.value, value)
