"""Carries out a step or a rollback by the owner's commands and files.

All values are read first, since a restart for one parameter hides the others for a while. Parameters with the same
reload share one run of it. A value that is not IACE's own stays, in the program and in its file.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import NamedTuple

from controller.program.commands import Command
from controller.program.errors import ParameterError
from controller.program.parameter import Parameter, Shown
from controller.program.write_record import UnseenWrite
from state.action import ApplyParameters

ROLLBACK_FACTOR = 3.0  # on the time limit, since a restart script that is killed may leave the program stopped
OWNERS_TEXTS_KEPT = 8
# Two groups of parameters may have the same restart script, which must not run twice at once.
_running: defaultdict[object, threading.Lock] = defaultdict(threading.Lock)


class Written(NamedTuple):
    """The readings around an action, and why it has failed; "" if it has not."""

    before: Mapping[str, Shown]
    after: Mapping[str, Shown]
    failure: str


def carry_out(action: ApplyParameters, parameters: Mapping[str, Parameter], *, is_step: bool) -> Written:
    """Write the values that an action changes. A step ends at its first failure, and a rollback does what it can."""
    names = sorted(action.changed_names)
    failures = [f"{name} is no longer declared, so IACE cannot set it" for name in names if name not in parameters]
    with ExitStack() as locks:
        for name in filter(parameters.__contains__, names):
            locks.enter_context(parameters[name].record.locked(is_writing=True))
        writes = [_Write(parameters[name], action, is_step=is_step) for name in names if name in parameters]
        by_command = defaultdict(list)
        for write in writes:
            if write.is_due():
                by_command[tuple(write.command.arguments), write.command.line, write.parameter.commands].append(write)
        for key, batch in by_command.items():
            if not is_step or not (failures or any(write.failure for write in writes)):
                with _running[key]:
                    _run(batch)
        for write in writes:
            write.parameter.record.history.is_complete = True
        before = {write.parameter.name: write.before for write in writes}
        after = {write.parameter.name: write.parameter.read_locked() for write in writes} if by_command else before
    failures += [write.failure.public_text for write in writes if write.failure]
    return Written(before, after, "; ".join(failures))


def _run(batch: Sequence[_Write]) -> None:
    """Change the files of these writes, and run the command that they share."""
    prepared = [write for write in batch if write.prepare()]
    if not prepared:
        return
    command = max((write.command for write in prepared), key=lambda command: command.timeout_s)
    locks = [lock for write in prepared if (lock := write.parameter.record.lock) is not None]
    try:
        output = prepared[0].parameter.commands.change(command, locks) if command.arguments else ""
    except ParameterError as error:
        for write in prepared:
            write.note_failure(error)
    else:
        for write in prepared:
            write.note_success(output)


class _Write:
    """One parameter's part of an action, while its record is locked.

    Attributes:
        before: the reading before it.
        command: that puts its value into force, once it `is_due`.
    """

    def __init__(self, parameter: Parameter, action: ApplyParameters, *, is_step: bool) -> None:
        self.parameter = parameter
        self.before = parameter.read_locked()
        self.command = Command((), 0.0)
        self.failure: ParameterError | None = None
        self._action = action
        self._is_step = is_step
        self._value = action.parameters[parameter.name]
        self._history = parameter.record.history
        self._unwritten = replace(self._history)
        self._unseen = UnseenWrite(self._value, self.before.value, is_step)
        self._stored: str | None = None  # the text in its file before it
        self._text = ""

    def is_due(self) -> bool:
        """Whether the value may and must be written. A needless write could restart the program."""
        parameter = self.parameter
        try:
            self._stored = parameter.setter.stored()
            if not (self._may_replace() and self._may_differ()):
                return False
            self._note_owners_text()
            wrong_unit = self._history.wrong_unit  # then the value before the step was misread too
            self._text = parameter.texts.text(
                self._value * (wrong_unit["factor"] if wrong_unit else 1.0),
                self._history.owners_texts,
                self._stored,
                is_step=self._is_step,
            )
        except ParameterError as error:
            self._fail(error)
            return False
        timeout_s = parameter.table.set.timeout_s * (1.0 if self._is_step else ROLLBACK_FACTOR)
        self.command = parameter.setter.command(self._text, timeout_s)
        return True

    def prepare(self) -> bool:
        """Record the write, and change the file; returns False if that fails."""
        history = self._history
        history.unseen = [*(write for write in history.unseen if write.is_in_doubt), self._unseen]
        history.latest_value = self._value
        history.step_value = self._value if self._is_step else history.step_value
        try:
            self._store(self._text, self._stored)
        except ParameterError as error:
            self._forget()
            self._fail(error)
            return False
        return True

    def note_success(self, output: str) -> None:
        """Note that the command has ended with 0."""
        history = self._history
        self._unseen.ended_s = history.ended_s = time.time()
        self._unseen.has_succeeded = True
        self.parameter.output = output
        history.before_reload = None
        if self._stored is not None:  # a late reload reads this value too
            history.unseen = [self._unseen]

    def note_failure(self, error: ParameterError) -> None:
        """Note that the command has failed. The program may be restarted, so its file keeps no value of such a step."""
        self._unseen.ended_s = self._history.ended_s = time.time()
        with suppress(ParameterError):  # the rollback reports that
            if self._is_step and self._stored is not None and self.parameter.setter.stored() == self._text:
                self._store(self._stored, self._text)
            if not error.may_have_acted and self.parameter.setter.stored() == self._stored:
                self._forget()
        self._fail(error)

    def _may_replace(self) -> bool:
        """Whether the present value is IACE's own; `ParameterError` if it must go, and cannot."""
        parameter, history, value, text = self.parameter, self._history, self._value, self._stored
        if self.before.problem is not None and self._is_step and not self._action.is_forced:
            raise self.before.problem
        present = parameter.last_value  # a step may have broken the program, which may still take a write
        is_own_text = text is not None and text == history.written and text not in history.owners_texts
        if present not in (None, value) and not self._action.may_replace(parameter.name, present):
            if is_own_text and not self._is_step:  # or the trial's value would return with the next restart
                self._store(parameter.texts.text(value, history.owners_texts, text), text)
            return False
        if text is None or is_own_text or (stored := parameter.stored_value(text)) == value:
            return True
        # A program may round a value, but a file does not.
        is_replaceable = replace(self._action, unread=None).may_replace(parameter.name, stored)
        if is_replaceable and (not self._is_step or present in (None, stored)):
            return True
        if present in (value, stored):
            return False
        raise parameter.edit_problem(stored, present)

    def _may_differ(self) -> bool:
        """Whether the file or the program has another value, or may still get one."""
        history, value, before = self._history, self._value, self.before
        if self._stored is not None and self.parameter.stored_value(self._stored) != value:
            return True
        # A failed step is only watched: a further command could fail too, and take effect at any later time.
        is_on_its_way = any(write.has_succeeded or self._stored is not None for write in history.unseen)
        if is_on_its_way and history.latest_value != value:
            return True
        if history.unseen and (latest := history.unseen[-1]).value == value and latest.has_succeeded:
            return self.parameter.is_overdue(latest, before)
        return before.value != value or before.is_stale or not (history.is_complete or self._is_step)

    def _note_owners_text(self) -> None:
        history, text = self._history, self._stored or self.before.text
        if text is None or text == history.written or history.wrong_unit:
            return
        if self._stored is not None or self.parameter.texts.is_worth_keeping(text):
            others = (other for other in history.owners_texts if other != text)
            history.owners_texts = [text, *others][:OWNERS_TEXTS_KEPT]

    def _store(self, text: str, replaced: str | None) -> None:
        """Record a text, and put it into the file, if there is one."""
        history = self._history
        earlier = history.written
        history.before_reload = history.before_reload if replaced == text else replaced
        history.written = text
        history.is_complete = True
        self.parameter.record.save()
        try:
            self.parameter.setter.store(text)
        except ParameterError:
            history.written = earlier
            raise

    def _forget(self) -> None:
        """Take the write out of the record, since it has changed nothing."""
        self.parameter.record.history = replace(self._unwritten, is_complete=True)

    def _fail(self, error: ParameterError) -> None:
        parameter = self.parameter
        self.failure = error.prefixed(f"{parameter.name} was not set to {parameter.table.notation.text(self._value)}: ")
        parameter.note_failure(self.failure, self._value, is_step=self._is_step)
