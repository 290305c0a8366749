"""Reads and sets all parameters that have `set`, in the background: no tick waits for a command."""

import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from typing import Any, NamedTuple

from controller.program.errors import ParameterError
from controller.program.parameter import Parameter, Shown
from controller.program.stored_setters import as_stored
from controller.program.writing import Written, carry_out
from controller.runtime.plant import ParameterWriter
from metrics.errors import PlantUnavailableError
from metrics.parameters import Parameters
from state.action import ApplyParameters, Reply
from state.governor_inputs import Replied, WritesInDoubt

QUICK_S = 0.4  # a tick waits so long for the readings that have been as quick before
CLOSE_S = 5.0  # for readings that still run, since only this process would stop one that hangs


class _Job(NamedTuple):
    """An action that is being carried out."""

    key: str
    names: frozenset[str]
    result: Future[Written]


class DeclaredParameters(ParameterWriter):
    """The parameters of one controller. One thread at a time may call it.

    Args:
        declared: those of the configuration.
        former: those of the trials that earlier processes have left. Such a trial ends by its own setters.
        on_trial: returns the names of those that may have an unverified value.
    """

    def __init__(
        self,
        declared: Sequence[Parameter],
        former: Sequence[Parameter] = (),
        on_trial: Callable[[], frozenset[str]] = frozenset,
    ) -> None:
        self.declared = {parameter.name: parameter for parameter in declared}
        self._left = {parameter.name: parameter for parameter in former}
        for name, parameter in self.declared.items():
            if name in self._left and as_stored([self._left[name]]) == as_stored([parameter]):
                del self._left[name]
        self._former = {name: parameter for name, parameter in self._left.items() if name in on_trial()}
        self._on_trial = on_trial
        self._shown: dict[str, Shown] = {}
        self._readings: dict[str, Future[Shown]] = {}
        self._mended: set[str] = set()  # former parameters for which the declared ones stand in
        self._took_s: dict[str, float] = {}  # the latest reading of each
        self._jobs: list[_Job] = []

    @property
    def in_use(self) -> dict[str, Parameter]:
        """The declared parameters, and the former ones until their trial has ended."""
        return self.declared | self._former

    @property
    def unreadable(self) -> dict[str, ParameterError]:
        """Why the latest reading of a parameter is of no use, by its name."""
        return {name: shown.problem for name, shown in self._shown.items() if shown.problem}

    @property
    def problems(self) -> dict[str, ParameterError]:
        """Why a parameter could not be read or set at the latest attempt, by its name."""
        problems = {}
        for name, parameter in self.in_use.items():
            shown = self._shown.get(name, Shown(problem=ParameterError(f"{name} has not been read yet")))
            if problem := shown.problem or parameter.failure:
                problems[name] = problem
        return problems

    @property
    def in_doubt(self) -> WritesInDoubt:
        """The parameters whose latest values prove nothing."""
        running = {name for job in self._jobs for name in job.names}
        running |= {name for name in self.in_use if name not in self._shown or self._shown[name].is_stale}
        failed = (name for name, shown in self._shown.items() if shown.is_in_doubt)
        return WritesInDoubt(frozenset(running), frozenset(failed))

    def read(self, timeout_s: float = QUICK_S) -> Parameters:
        """Begin new readings, and return the latest values. A slow reading counts once it has ended."""
        on_trial = self._on_trial()
        for name in self._former.keys() - (on_trial - self._mended):
            del self._former[name]
            self._readings.pop(name, None)
            self._shown.pop(name, None)
        self._collect_readings()
        writing = {name for job in self._jobs for name in job.names}
        begun = self.in_use.keys() - writing - self._readings.keys()
        for name in begun:
            self._readings[name] = in_thread(self._read, self.in_use[name])
        quick = [name for name in begun if self._took_s.get(name, 0.0) <= QUICK_S]
        awaited = quick if timeout_s <= QUICK_S else list(self._readings)
        wait([self._readings[name] for name in awaited], None if math.isinf(timeout_s) else timeout_s)
        self._collect_readings()
        # A parameter that IACE must leave alone is still watched while a trial's value may be in force.
        return _values({name: shown for name, shown in self._shown.items() if not shown.problem or name in on_trial})

    def start(self, action: ApplyParameters, *, is_step: bool) -> None:
        """Begin an action, which follows the earlier ones on the same parameters."""
        names = frozenset(action.changed_names)
        earlier = [job.result for job in self._jobs if not job.names.isdisjoint(names)]
        parameters = self._left | self.in_use
        for name in names:
            self._readings.pop(name, None)
        self._jobs.append(_Job(action.key, names, in_thread(_write, action, parameters, earlier, is_step=is_step)))

    def replies(self, now_s: float) -> Iterator[Replied]:
        """The replies to the actions that have ended since the last call."""
        for job in [job for job in self._jobs if job.result.done()]:
            self._jobs.remove(job)
            before, after, failure = job.result.result()
            self._shown |= {name: shown for name, shown in after.items() if name in self.in_use}
            reply = Reply.REFUSED if failure else Reply.APPLIED
            yield Replied(job.key, reply, failure, now_s, around_step=(_values(before), _values(after)))

    def roll_back(self, action: ApplyParameters, timeout_s: float) -> Parameters:
        """Carry a rollback out, and return the values before it; `PlantError` if it fails or takes longer."""
        self.start(action, is_step=False)
        job = self._jobs.pop()
        if not wait([job.result], None if math.isinf(timeout_s) else timeout_s).done:
            raise PlantUnavailableError("its command is still running")
        before, _, failure = job.result.result()
        if failure:
            raise PlantUnavailableError(failure)
        return _values(before)

    def stored(self) -> Mapping[str, Any]:
        """What another process needs to roll a trial back."""
        return as_stored(list(self.in_use.values()))

    def close(self) -> None:
        """Let the readings end. A command that sets a value goes on without this process."""
        wait(self._readings.values(), CLOSE_S)

    def _collect_readings(self) -> None:
        for name in [name for name, reading in self._readings.items() if reading.done()]:
            self._shown[name] = self._readings.pop(name).result()

    def _read(self, parameter: Parameter) -> Shown:
        """Read a parameter. Its owner may have mended a command that no longer works, as after a new password."""
        started_s = time.monotonic()
        shown, declared = parameter.read(), self.declared.get(parameter.name, parameter)
        self._took_s[parameter.name] = time.monotonic() - started_s
        is_broken = shown.value is None or parameter.failure is not None
        is_comparable = declared is not parameter and declared.table.notation.words == parameter.table.notation.words
        # Only the trial's own value shows that the new commands are for the same program.
        if is_broken and is_comparable and declared.read().value == parameter.record.history.step_value is not None:
            self._mended.add(parameter.name)
        return shown


def _write(
    action: ApplyParameters,
    parameters: Mapping[str, Parameter],
    earlier: Sequence[Future[Written]],
    *,
    is_step: bool,
) -> Written:
    wait(earlier)
    return carry_out(action, parameters, is_step=is_step)


def _values(readings: Mapping[str, Shown]) -> Parameters:
    return Parameters.of({name: shown.value for name, shown in readings.items() if shown.value is not None})


def in_thread[**P, T](work: Callable[P, T], /, *values: P.args, **named: P.kwargs) -> Future[T]:
    """Begin some work. Unlike an executor's thread, this one does not keep the process from ending."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work(*values, **named))
        except BaseException as error:  # noqa: BLE001 - raised again in the thread that asks
            future.set_exception(error)

    threading.Thread(target=run, name="iace-parameter", daemon=True).start()
    return future
