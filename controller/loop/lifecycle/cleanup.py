"""Undoes changes that a run has left at the plant: at its end, or before the next run if it was killed.

Injected faults are ended, a parameter trial is rolled back to the last good values, and nodes that a probe has isolated
are restored. Nodes that the policy has isolated stay isolated until their time limit, as there is no newer evidence. A
virtual plant ends with its run, so there is nothing to undo.

A run that crashed, or whose plant did not answer at its end, may leave actions in flight, faults or a trial. It counts
as open until all of that is undone.
"""

import os
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from controller.loop.executor import write_parameters
from controller.runtime.data_dir import JOURNAL, OPEN, run_directory, run_numbers, settle_run
from controller.runtime.plant import Plant
from metrics.errors import PlantError, PlantRefusedError
from state.journal.journal import Journal
from state.journal.records import DurableState, Trial, is_recent_step
from state.journal.replay import replay
from state.machine import event_fields as ev
from state.machine.event_fields import only
from state.machine.state_machine import PhaseMachine

RELEASE_COMMAND = "iace release --all"
# For the commands of all rollbacks. systemd waits 30 s, and the background process does the rest. In a pod it cannot.
COMMANDS_S = 880.0 if "KUBERNETES_SERVICE_HOST" in os.environ else 20.0


@dataclass(frozen=True, slots=True)
class Leftover:
    """A run that may have left changes at its plant, and its last durable state."""

    number: int
    state: DurableState
    plant: str


@dataclass(slots=True)
class Cleanup:
    """Undoes changes at a plant, and reports each step, including failed ones."""

    plant: Plant
    epoch: int
    name: str  # makes the idempotency keys unique
    messages: list[str] = field(default_factory=list)
    complete: bool = True  # False if a later run must repeat it
    commands_end_s: float = field(default_factory=lambda: time.monotonic() + COMMANDS_S)

    def undo_run(self, state: DurableState) -> Self:
        """Undo all changes of a run, and report the nodes that it has isolated or had an action in flight for."""
        self.undo_tests(state)
        isolated = set(filter(state.is_isolated, state.nodes))
        nodes = sorted(isolated | {intent.node for intent in state.intents.values()})
        if not nodes:
            return self
        try:
            still_out = self.plant.isolated()
        except PlantError as error:
            self.messages.append(f"failed: reading the state of {', '.join(nodes)} ({error})")
            self.complete = False
            return self
        for node in nodes:
            status = "out until its time limit" if node in still_out else "in service"
            self.messages.append(f"{node} is {status}")
        return self

    def undo_tests(self, state: DurableState) -> Self:
        """Undo open probes and an open trial."""
        self.undo_probes(state)
        for position, trial in enumerate(state.unverified_trials):
            key = f"parameters{position or ''}"
            self._attempt("parameters back to the last good value", self._roll_back, trial, key)
        return self

    def undo_probes(self, state: DurableState) -> Self:
        """Undo open probes."""
        for probe, data in state.probes.items():
            undo = data.get("undo")
            undo = undo if isinstance(undo, dict) else {}
            if isinstance(fault := undo.get("clear"), str):
                self._attempt(f"fault {fault} ended", self.plant.clear, fault, f"clear-{probe}")
            if isinstance(node := undo.get("restore"), str):
                self._attempt(f"{node} restored", self.plant.restore, node, f"restore-{probe}")
            if "accounts" in undo:
                self.messages.append(f"tokens may be left on the accounts of probe {probe}")
        return self

    def _roll_back(self, trial: Trial, *, key: str, epoch: int) -> None:
        """Take the trial's own values back. Values that IACE did not set stay, and are reported."""
        clock_s = time.time()
        rollback = replace(trial.rollback(key, clock_s), is_forced=is_recent_step(trial.sent_clock_s, clock_s))
        if (writer := self.plant.writer) is None:
            before = write_parameters(self.plant, rollback, key=key, epoch=epoch)
        else:
            before = writer.roll_back(rollback, max(0.0, self.commands_end_s - time.monotonic()))
        parameters = rollback.applied_to(before or rollback.parameters)
        for name, value in parameters.only(trial.previous).items():
            if value != trial.previous[name]:
                self.messages.append(f"{name} stays at {value:g}, which IACE did not set")

    def _attempt(self, text: str, action: Callable[..., None], value: object, key: str) -> None:
        """Undo one change; a refusal counts as done, because the change no longer exists."""
        try:
            action(value, key=f"{self.name}/{key}", epoch=self.epoch)
        except PlantRefusedError as refused:
            text = f"not needed or refused: {text} ({refused.reason})"
        except PlantError as error:
            text = f"failed: {text} ({error})"
            self.complete = False
        self.messages.append(text)


def leftovers(data_dir: Path) -> list[Leftover]:
    """The runs that may have left changes at their plants, the latest first; the others are marked as closed.

    Raises `BadDataError`, which names the event, if a journal is damaged.
    """
    left = []
    for number in reversed(run_numbers(data_dir)):
        directory = run_directory(data_dir, number)
        if not (directory / OPEN).exists():
            continue
        events = []
        if (directory / JOURNAL).exists():
            with closing(Journal(directory / JOURNAL)) as journal:
                events = [entry.event for entry in journal.entries()]
        state = replay(DurableState(PhaseMachine(daemon=False)), events)
        started: ev.Start = next((event.data for event in only(events[:1], ev.Beginning)), ev.Start())
        is_isolating = not state.phase.final and any(map(state.is_isolated, state.nodes))
        is_open = state.probes or state.intents or state.unverified_trials or is_isolating
        if not is_open or not started.get("real_time"):  # a virtual plant has ended with its run
            settle_run(data_dir, number)
        else:
            left.append(Leftover(number, state, str(started.get("plant", ""))))
    return left


def still_isolated(state: DurableState) -> tuple[tuple[str, float], ...]:
    """The nodes that are out of service, with their time limits."""
    nodes = sorted(node for node in state.out_of_service() if node in state.nodes)
    return tuple((node, state.nodes[node].until_s) for node in nodes)
