"""Remembers the failed checks of a governed cluster until the same checks pass, also across restarts.

A check without a result refutes nothing. The audit of the ledger remembers its own damage, and KPIs are judged anew in
every tick, so neither is kept here.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from controller.cluster.ledger.check_results import AUDIT_CHECKS
from controller.cluster.support import FORBIDDEN_PROBES, PROBE_CHECKS, has_done_harm
from controller.runtime.clock import SystemClock
from controller.runtime.data_dir import JOURNAL, run_directory, run_numbers
from metrics.errors import IaceError
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.journal.journal import Journal
from state.machine import event_fields as ev
from state.machine.event_fields import is_a

NOTE = "findings"
FORMAT = 1


class _Failure(NamedTuple):
    message: str
    wall_time: str  # of the latest failure, in ISO 8601 and UTC


class StandingFindings:
    """The findings of one daemon, stored in its journal.

    Attributes:
        of_rounds: the message of each repeated check that fails, by its name.
    """

    def __init__(self, journal: Journal) -> None:
        self.of_rounds: dict[str, str] = {}
        self._journal = journal
        self._of_phases: dict[str, _Failure] = {}
        # True from the execution of a forbidden transaction until SAFE_MODE waits for an operator because of it.
        self._is_hold_due = False
        self._stored = journal.noted(NOTE)
        if self._stored is not None and (values := json.loads(self._stored))["format"] == FORMAT:
            self.of_rounds = values["of_rounds"]
            self._of_phases = {name: _Failure(*failure) for name, failure in values["of_phases"].items()}
            self._is_hold_due = values["is_hold_due"]
        else:
            self._recover_probes()

    @property
    def of_phases(self) -> dict[str, str]:
        """The message of each check that has failed in a phase, by its name."""
        return {name: failure.message for name, failure in self._of_phases.items()}

    def unreported_executions(self) -> list[CheckResult]:
        """The forbidden transactions that the ledger has executed in a phase that was then interrupted."""
        names = [name for name in self._of_phases if name in PROBE_CHECKS and self._is_hold_due]
        return [CheckResult(name, CheckStatus.FAILED, self._of_phases[name].message) for name in names]

    def note_probe(self, check: CheckResult) -> None:
        """Store an executed forbidden transaction at once, so that no pause or crash leads to a second one."""
        if has_done_harm(check):
            self._is_hold_due = True
            self._note([check])

    def note_phase(self, result: PhaseResult) -> None:
        """Take the checks of a phase into account, once its end is in the journal."""
        if result.needs_operator:
            self._is_hold_due = False
        self._note(result.checks)

    def note_round(self, failures: Mapping[str, CheckResult]) -> None:
        """Replace the failures of the repeated checks."""
        self.of_rounds = {name: check.message for name, check in failures.items() if name not in AUDIT_CHECKS}
        self._store()

    def accept(self, prefix: str) -> None:
        """End the findings of the checks whose names begin so."""
        self._of_phases = {name: failure for name, failure in self._of_phases.items() if not name.startswith(prefix)}
        self._is_hold_due = False
        self._store()

    def refute_by_runs(self, data_dir: Path, plant: str | None) -> None:
        """Drop each finding if its latest result is from a later `iace run` at the same plant, and is a pass."""
        if not self._of_phases:
            return
        has_passed: dict[str, bool] = {}
        for number in run_numbers(data_dir):
            for name, ending, wall_time in _results_of_run(run_directory(data_dir, number) / JOURNAL, plant):
                if name in self._of_phases and wall_time > self._of_phases[name].wall_time:
                    has_passed[name] = ending == CheckStatus.PASSED
        self._of_phases = {name: failure for name, failure in self._of_phases.items() if not has_passed.get(name)}

    def _note(self, checks: Iterable[CheckResult]) -> None:
        for check in checks:
            if check.status is CheckStatus.PASSED:
                self._of_phases.pop(check.name, None)
            elif check.status is CheckStatus.FAILED and not check.only_reported and check.name not in AUDIT_CHECKS:
                self._of_phases[check.name] = _Failure(check.message, SystemClock().wall())
        self._store()

    def _recover_probes(self) -> None:
        """Find the executed forbidden transactions in a journal without the note; its events lack the messages."""
        for name, ending, wall_time in _results(self._journal):
            if name in FORBIDDEN_PROBES and ending == CheckStatus.FAILED:
                self._of_phases[name] = _Failure("a forbidden transaction was not refused", wall_time)
            else:
                self._of_phases.pop(name, None)
        self._is_hold_due = bool(self._of_phases)

    def _store(self) -> None:
        values = {"of_phases": self._of_phases, "of_rounds": self.of_rounds, "is_hold_due": self._is_hold_due}
        text = json.dumps({"format": FORMAT, **values})
        if text != self._stored:
            self._journal.note(NOTE, text)
            self._stored = text


def _results(journal: Journal) -> Iterator[tuple[str, str, str]]:
    """The name, the ending and the wall time of each check that has passed or failed, oldest first."""
    for entry in journal.entries():
        if is_a(entry.event, ev.PhaseEnd):
            for name, ending in entry.event.data.get("checks", {}).items():
                if ending in (CheckStatus.PASSED, CheckStatus.FAILED):
                    yield name, ending, entry.wall_time


def _results_of_run(path: Path, plant: str | None) -> list[tuple[str, str, str]]:
    """The results in a run's journal; none if it is unreadable, or belongs to another plant."""
    with suppress(IaceError), closing(Journal(path, read_only=True)) as journal:
        start = next(journal.entries(), None)
        if start is not None and is_a(start.event, ev.Beginning) and start.event.data.get("plant") == plant:
            return list(_results(journal))
    return []
