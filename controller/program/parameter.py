"""Reads and sets one parameter by the owner's commands, file and query.

A command may print an error and end with 0, and one that has failed may still take effect. So only a value counts that
is read after the command has ended. The value in a file and the running one are two things, and the owner may change
either at any time.
"""

import hashlib
import logging
import time
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from controller.config.declaration_settings import ParameterSettings
from controller.program.commands import Command, Commands
from controller.program.errors import ParameterError
from controller.program.queries import Queries
from controller.program.setters import Setter
from controller.program.setters.command import CommandSetter
from controller.program.setters.file import FileSetter
from controller.program.value_lines import value_in_output
from controller.program.value_texts import ValueTexts
from controller.program.write_record import UnseenWrite, WriteRecord
from metrics.errors import PlantError
from metrics.readings import as_reading
from state.action import ApplyParameters, is_towards
from state.healing.pending_writes import LATE_MAX_S

SHOWN_WITHIN_S = 10.0  # after which a command that has changed nothing is reported, and may be repeated
STARTS_WITHIN_S = 60.0  # the same while the value cannot be read: another restart would keep the program from starting
ROLLBACK_FACTOR = 3.0  # on the time limit, since a restart script that is killed may leave the program stopped
FAILURE_SHOWN_S = 900.0
OWNERS_TEXTS_KEPT = 8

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
    shown_until_s: float


class Parameter:
    """A parameter that has `set`. Its calls wait for each other, also across processes.

    Args:
        name, table: as declared.
        commands: runs its commands.
        queries: None without a Prometheus.
        records: the folder for its `WriteRecord`; None if it is only read.
    """

    def __init__(
        self, name: str, table: ParameterSettings, commands: Commands, queries: Queries | None, records: Path | None
    ) -> None:
        self.name = name
        self.table = table
        self.commands = commands
        self.setter: Setter = (FileSetter if table.set.file else CommandSetter)(table.set, commands)
        self._failure: _Failure | None = None
        self._queries = queries
        self._texts = ValueTexts(table)
        digest = hashlib.sha256(self.setter.identity.encode()).hexdigest()[:4]
        self._record = WriteRecord(records and records / f"{name}.{digest}.json")
        self._output = ""  # of the latest command that has succeeded
        self._logged = ""  # why it cannot be read

    @property
    def failure(self) -> ParameterError | None:
        """Why a write has failed lately, unless a later one has made up for it."""
        failure = self._failure
        return None if failure is None or time.monotonic() > failure.shown_until_s else failure.error

    def read(self) -> Shown:
        """Read it, once no command of it runs."""
        with self._record.locked():
            return self._read()

    def write(self, action: ApplyParameters, *, is_step: bool) -> tuple[Shown, Shown, ParameterError | None]:
        """Carry out its part of an action. Returns the readings before and after that, and the failure."""
        value, failure = action.parameters[self.name], None
        with self._record.locked():
            before = self._read()
            try:
                if not (
                    self._may_write(action, before, is_step=is_step) and self._is_due(value, before, is_step=is_step)
                ):
                    return before, before, None
                self._write(value, before, is_step=is_step)
            except ParameterError as error:
                failure = error.prefixed(f"{self.name} was not set to {self.table.notation.text(value)}: ")
                self._fail(failure, value)
            finally:
                self._record.history.is_complete = True
            return before, self._read(), failure

    def _may_write(self, action: ApplyParameters, present: Shown, *, is_step: bool) -> bool:
        """Whether the present value is IACE's to replace; `ParameterError` if it must go, and cannot."""
        history, value = self._record.history, action.parameters[self.name]
        if present.problem is not None and is_step and not action.is_forced:
            raise present.problem
        text = self.setter.stored()
        is_own_text = text is not None and text == history.written and text not in history.owners_texts
        if present.value not in (None, value) and not action.may_replace(self.name, present.value):
            if is_own_text and not is_step:  # or the trial's value would return with the next restart
                self._store(self._texts.text(value, history.owners_texts))
            return False
        if text is None or is_own_text or (stored := self._stored_value(text)) == value:
            return True
        # A program may round a value, but a file does not.
        is_replaceable = replace(action, unread=None).may_replace(self.name, stored)
        if is_replaceable and (not is_step or present.value in (None, stored)):
            return True
        if present.value in (value, stored):
            return False
        raise self._edit_problem(stored, present.value)

    def _is_due(self, value: float, present: Shown, *, is_step: bool) -> bool:
        """Whether a value must be written. A needless write could restart the program."""
        history, text = self._record.history, self.setter.stored()
        if text is not None and self._stored_value(text) != value:
            return True
        if history.unseen and history.latest_value != value:  # that may still take effect
            return True
        if history.unseen and (latest := history.unseen[-1]).value == value and latest.has_succeeded:
            return self._is_overdue(latest, present)
        return present.value != value or present.is_stale or not (history.is_complete or is_step)

    def _write(self, value: float, present: Shown, *, is_step: bool) -> None:
        """Record a write, and then make it."""
        history, earlier = self._record.history, self.setter.stored()
        self._note_owners_text(earlier or present.text, is_in_file=earlier is not None)
        text = self._texts.text(value, history.owners_texts)
        write = UnseenWrite(value, present.value, is_step)
        earlier_history = replace(history)
        history.unseen = [*(other for other in history.unseen if _is_in_doubt(other)), write]
        history.written = text
        history.latest_value = value
        history.before_reload = history.before_reload if earlier == text else earlier
        history.is_complete = True
        self._record.save()
        timeout_s = self.table.set.timeout_s * (1.0 if is_step else ROLLBACK_FACTOR)
        try:
            self._output = self.setter.write(text, timeout_s, self._record.lock)
        except ParameterError as error:
            # The program may be restarted at any time, so its file keeps no value that it has refused.
            if is_step and earlier is not None and self.setter.stored() == text:
                self._store(earlier)
            if not error.may_have_acted and self.setter.stored() == earlier:
                self._record.history = replace(earlier_history, is_complete=True)
            raise
        finally:
            write.ended_s = history.ended_s = time.time()
        write.has_succeeded = True
        history.before_reload = None
        if earlier is not None:  # a late reload reads this value too
            history.unseen = [write]

    def _store(self, text: str) -> None:
        """Change the file without a reload."""
        history = self._record.history
        history.before_reload = history.written
        history.written = text
        self._record.save()
        self.setter.store(text)

    def _note_owners_text(self, text: str | None, *, is_in_file: bool) -> None:
        history = self._record.history
        if text not in (None, history.written) and (is_in_file or self._texts.is_worth_keeping(text)):
            others = (other for other in history.owners_texts if other != text)
            history.owners_texts = [text, *others][:OWNERS_TEXTS_KEPT]

    def _read(self) -> Shown:
        history = self._record.history
        self._texts.shows_base_unit |= history.shows_base_unit
        for write in history.unseen:
            if write.ended_s is None:  # its controller has died, and the lock proves its end
                write.ended_s = history.ended_s = time.time()
        try:
            shown = self._running_value()
        except ParameterError as error:
            shown = Shown(problem=error.prefixed(f"{self.name} cannot be read: "))
            if error.output and str(error) != self._logged:
                _log.warning("%s cannot be read: %s", self.name, error.private_text)
            self._logged = str(error)
        else:
            self._logged = ""
        history.shows_base_unit = self._texts.shows_base_unit
        if not shown.is_stale:
            self._follow_writes(shown)
        if shown.value is not None and (problem := self._file_problem(shown.value)):
            shown = shown._replace(problem=problem.prefixed(f"{self.name} is left alone: "))
        return shown._replace(is_in_doubt=any(map(_is_in_doubt, history.unseen)))

    def _running_value(self) -> Shown:
        getter, history = self.table.get, self._record.history
        if getter.query and self._queries is not None:
            return self._queried_value(getter.query, self._queries)
        if not getter.command:
            text = self.setter.stored() or ""
            running = history.before_reload if text == history.written and history.before_reload else text
            return Shown(as_reading(self._stored_value(running)), text=running)
        command = Command(getter.command, getter.timeout_s, getter.input)
        output = self.commands.read(command)
        try:
            text = value_in_output(getter.line, output)
            return Shown(as_reading(self._texts.value(text)), text=text)
        except ParameterError as error:
            raise ParameterError(f"in the output of {getter.command[0]}, {error}", command.masked(output)) from error

    def _queried_value(self, query: str, queries: Queries) -> Shown:
        asked_s, ends_s = time.time(), time.monotonic() + self.table.get.timeout_s
        try:
            reading = queries.read([query], queries.prometheus.now_s(ends_s), ends_s)[query]
        except PlantError as error:
            raise ParameterError(str(error)) from error
        if reading.problem:
            raise ParameterError(f"get.query {reading.problem}")
        is_stale = 0.0 <= asked_s - self._record.history.ended_s < reading.age_s
        return Shown(as_reading(self._texts.queried(reading.value)), is_stale=is_stale)

    def _stored_value(self, text: str) -> float:
        try:
            return self._texts.value(text)
        except ParameterError as error:
            raise error.prefixed(f"in {self.table.set.file}, ") from error

    def _file_problem(self, running: float) -> ParameterError | None:
        """Why the file must not be changed although the running value is known."""
        try:
            text = self.setter.stored()
            stored = running if text in (None, self._record.history.written) else self._stored_value(text)
        except ParameterError as error:
            return error
        return None if stored == running else self._edit_problem(stored, running)

    def _edit_problem(self, stored: float, running: float | None) -> ParameterError:
        text = self.table.notation.text
        other = "which IACE has not written" if running is None else f"and the program runs with {text(running)}"
        return ParameterError(
            f"{self.table.set.file} has {text(stored)}, {other}: reload the program, or correct the file"
        )

    def _follow_writes(self, shown: Shown) -> None:
        """Forget the writes that have shown or have had their time, and report one that has changed nothing."""
        history = self._record.history
        landed = [write for write in history.unseen if _has_shown(write, shown.value)]
        if any(map(_is_in_doubt, landed)):  # it has undone all that was written after it
            history.unseen = []
        history.unseen = [write for write in history.unseen if write not in landed and self._age_s(write) < LATE_MAX_S]
        for write in history.unseen:
            is_ignored = write.has_succeeded and shown.value == write.replaced is not None
            if is_ignored and not self._has_failed(write) and self._is_overdue(write, shown):
                text = self.table.notation.text
                problem = (
                    f"is still {text(write.replaced)}, although the command for {text(write.value)} has ended with 0"
                )
                self._fail(ParameterError(f"{self.name} {problem}", self._output), write.value)
        if any(write.has_succeeded and (write.is_step or self._has_failed(write)) for write in landed):
            self._failure = None

    def _has_failed(self, write: UnseenWrite) -> bool:
        return self._failure is not None and self._failure.value == write.value

    def _age_s(self, write: UnseenWrite) -> float:
        """For how long a write should have shown."""
        return abs(time.time() - (write.ended_s or 0.0)) - (self.table.responds_in_s or 0.0)

    def _is_overdue(self, write: UnseenWrite, present: Shown) -> bool:
        return not present.is_stale and self._age_s(write) >= (
            STARTS_WITHIN_S if present.value is None else SHOWN_WITHIN_S
        )

    def _fail(self, failure: ParameterError, value: float) -> None:
        self._failure = _Failure(failure, value, time.monotonic() + FAILURE_SHOWN_S)
        _log.warning("%s", failure.private_text)


def _is_in_doubt(write: UnseenWrite) -> bool:
    return write.is_step and not write.has_succeeded and write.value != write.replaced


def _has_shown(write: UnseenWrite, value: float | None) -> bool:
    """Whether a value comes from a write. The program may have rounded it."""
    if value is None or value == write.value:
        return value is not None
    return write.replaced is not None and is_towards(write.replaced, write.value, value)
