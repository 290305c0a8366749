"""Reads and sets a program's parameters by the owner's commands, files and queries.

A command may print an error and end with 0, so only the value that is read back counts.
"""

import logging
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from controller.config.declaration_settings import ParameterSettings
from controller.config.settings import PlantSettings
from controller.program.commands import CommandError, Commands, printed
from controller.program.queries import Queries, Reading
from controller.program.setters import Setter, SetterError
from controller.program.setters.command import CommandSetter
from controller.program.setters.file import FileSetter
from controller.program.value_lines import find_value
from controller.runtime.plant import ParameterSetter
from metrics.errors import PlantError, PlantRefusedError, PlantUnavailableError
from metrics.parameters import Parameters
from metrics.readings import as_reading

SHOWN_WITHIN_S = 10.0  # after which a command that has changed nothing is reported; later for a query
QUERY_LAG_S = 120.0  # for which a query may still show the value before a write

_log = logging.getLogger(f"iace.{__name__}")


class NotSetError(PlantRefusedError):
    """A command or a file has failed; the reason says all."""

    def __init__(self, reason: str) -> None:
        super().__init__("the change", reason)
        self.args = (reason,)


class _Write(NamedTuple):
    """A value that was sent, and has not shown yet."""

    value: float
    replaced: float | None
    output: str
    sent_s: float


class DeclaredParameters(ParameterSetter):
    """The parameters that have `set`; `queries` is None without a Prometheus. One call runs at a time."""

    def __init__(self, tables: Mapping[str, ParameterSettings], commands: Commands, queries: Queries | None) -> None:
        self._tables = tables
        self._commands = commands
        self._queries = queries
        self.setters: dict[str, Setter] = {
            name: FileSetter(name, table.set, commands) if table.set.file else CommandSetter(table.set, commands)
            for name, table in tables.items()
        }
        self._notations = {name: table.notation for name, table in tables.items()}
        self._readings: dict[str, Reading] = {}
        self._writes: dict[str, _Write] = {}
        self._written_s: dict[str, float] = {}  # when each parameter was last written
        self._failures: dict[str, str] = {}  # of the latest write of each parameter
        self._pool = ThreadPoolExecutor(max(1, len(tables)), thread_name_prefix="iace-parameters")

    @property
    def problems(self) -> dict[str, str]:
        """Why a parameter could not be read or set at the latest attempt, by its name."""
        unread = {name: f"{name} {reading.problem}" for name, reading in self._readings.items() if reading.problem}
        return self._failures | unread

    def epoch_seen(self, deadline_s: float) -> int:
        """A program knows no epochs."""
        del deadline_s
        return 0

    def parameters(self) -> Parameters:
        """The parameters that can be read; `PlantUnavailableError` if none can."""
        parameters = self.read(reading_time_s(self._tables))
        if not parameters:
            raise PlantUnavailableError("; ".join(self.problems.values()))
        return parameters

    def read(self, deadline_s: float) -> Parameters:
        """Read all parameters at once, so that one that hangs costs the others nothing."""
        futures = {name: self._pool.submit(self._read, name, deadline_s) for name in self._tables}
        self._readings = {name: future.result() for name, future in futures.items()}
        values = {name: reading.value for name, reading in self._readings.items() if not reading.problem}
        for name in self._writes.keys() & values.keys():
            self._check_write(name, values[name])
        return Parameters.of(values)

    def apply(self, parameters: Parameters, *, key: str, epoch: int, trial: bool = False) -> None:
        """Set those that may differ from the latest reading; `PlantRefusedError` with the output if any fails."""
        del key, epoch
        failures = []
        for name, value in parameters.only(self._tables).items():
            if self._is_due(name, value, is_trial=trial) and (failure := self._write(name, value, is_trial=trial)):
                failures.append(failure)
        if failures:
            raise NotSetError("; ".join(failures))

    def close(self) -> None:
        """End the threads, and close the connections."""
        self._pool.shutdown(wait=False)
        if self._queries is not None:
            self._queries.prometheus.close()

    def _is_due(self, name: str, value: float, *, is_trial: bool) -> bool:
        """Whether a value must be written. A needless write could reload or restart the program."""
        table = self._tables[name]
        if self._readings.get(name, Reading()).value != value:
            return True
        if name in self._writes:  # a query may not show the latest write yet, and a failed one may have had its effect
            return self._writes[name].value != value
        if is_trial:
            return False
        # An earlier process may have written just now, or have changed the file and died before its reload.
        may_lag = table.get.query is not None and name not in self._written_s
        return may_lag or self._stored_value(name) not in (None, value)

    def _stored_value(self, name: str) -> float | None:
        try:
            text = self.setters[name].written()
            return None if text is None else self._notations[name].value(text)
        except SetterError, ValueError:
            return None

    def _write(self, name: str, value: float, *, is_trial: bool) -> str:
        """Set one value, and return why that has failed; "" if it has not."""
        notation, reading = self._notations[name], self._readings.get(name, Reading())
        output = failure = ""
        try:
            output = self.setters[name].write(notation.argument(value), is_trial=is_trial)
        except (CommandError, SetterError) as error:
            failure = f"{name} was not set to {notation.text(value)}: {error}"
        now_s = self._written_s[name] = time.monotonic()
        self._writes[name] = _Write(value, None if failure else reading.value, output, now_s)
        self._failures.pop(name, None)
        if failure:
            self._failures[name] = failure
            if not is_trial or self._tables[name].set.file:  # that one is to be repeated, and a file is restored
                del self._writes[name]
        return failure

    def _check_write(self, name: str, value: float) -> None:
        """Forget a write that has shown, and report one that has changed nothing."""
        write, table = self._writes[name], self._tables[name]
        waited_s = time.monotonic() - write.sent_s
        limit_s = (QUERY_LAG_S if table.get.query else SHOWN_WITHIN_S) + (table.responds_in_s or 0.0)
        # A query may show the written value only because it had that before the write that came between.
        has_shown = value != write.replaced and (value == write.value or not table.get.query)
        if not has_shown and waited_s < limit_s:
            return
        del self._writes[name]
        if value == write.replaced != write.value:
            text = self._notations[name].text
            self._failures[name] = (
                f"{name} is still {text(value)}, although the command for {text(write.value)} has ended with 0"
                f"{printed(write.output)}"
            )
            _log.warning("%s", self._failures[name])

    def _read(self, name: str, deadline_s: float) -> Reading:
        getter = self._tables[name].get
        deadline_s = min(deadline_s, getter.timeout_s)
        try:
            if getter.query and self._queries is not None:
                ends_s = time.monotonic() + deadline_s
                now_s = self._queries.prometheus.now_s(ends_s)
                return self._queries.read([getter.query], now_s, ends_s)[getter.query]
            if not getter.command:
                return Reading(as_reading(self._notations[name].value(self.setters[name].loaded() or "")))
            return self._reading_in(name, self._commands.run(getter.command, deadline_s, getter.input))
        except (CommandError, SetterError, PlantError, ValueError) as error:
            return Reading(problem=f"cannot be read: {error}")

    def _reading_in(self, name: str, output: str) -> Reading:
        """The value in a command's output: in its line, or else at the end, after any name."""
        getter, notation = self._tables[name].get, self._notations[name]
        if getter.line is None:
            # The last line may be "64 MB", "maxmemory 64", or "size=64".
            last_line = output.strip().rpartition("\n")[2]
            texts = [last_line, *last_line.replace("=", " ").replace(":", " ").split()[-1:]]
        else:
            texts = [match[1]] if (match := find_value(getter.line, output)) else []
        for text in texts:
            try:
                return Reading(as_reading(notation.value(text.strip(" \t\r\"';"))))
            except ValueError:
                continue
        expected = "ends with the value" if getter.line is None else f'has the line "{getter.line}"'
        kind = f"one of {', '.join(notation.words)}" if notation.words else "a number, with a unit only if min has one"
        result = f"{getter.command[0]} has ended with 0{printed(output) or ', and has printed nothing'}"
        return Reading(problem=f"cannot be read: {result}; expected output that {expected}, {kind}")


def stored_parameters(plant: PlantSettings, stored: Mapping[str, Any]) -> DeclaredParameters:
    """The parameters as a controller has stored them with its open trial, for the rollback after its end."""
    tables = {name: ParameterSettings.model_validate(table) for name, table in stored["tables"].items()}
    queries = Queries(plant) if plant.kind == "program" else None
    return DeclaredParameters(tables, Commands(**stored["commands"]), queries)


def reading_time_s(tables: Mapping[str, ParameterSettings]) -> float:
    """The longest time that reading all parameters takes."""
    return max((table.get.timeout_s for table in tables.values()), default=0.0)


def writing_time_s(tables: Mapping[str, ParameterSettings]) -> float:
    """The longest time that setting all parameters takes; a failed reload is followed by another one."""
    return sum(table.set.timeout_s * (2 if table.set.file else 1) for table in tables.values())
