"""Connects the audit of a ledger to its run or daemon: it stores the audit, and journals what operators accept."""

import time

from controller.cluster.ledger.audit_store import AuditStore
from controller.cluster.ledger.ledger_audit import Acceptance, LedgerAuditor
from controller.config.ledger_settings import LedgerSettings
from controller.loop.phases.session import Session
from controller.runtime.clock import SystemClock
from state.action import AcceptLedger
from state.governor_inputs import Commanded

STORE_ROUNDS = 6  # between two writes of the audit's progress; findings and first balances are written immediately
STORE_SHARE = 0.02  # of the time, at most, for writing the progress of a large ledger


class KeptAudit:
    """The audit of one run or daemon.

    Args:
        store: None for an audit that ends with its process.
        rules: of the ledger; None for the defaults.
        is_daemon, is_simulated: see `LedgerAuditor`.
    """

    def __init__(
        self,
        store: AuditStore | None = None,
        rules: LedgerSettings | None = None,
        *,
        is_daemon: bool = False,
        is_simulated: bool = False,
    ) -> None:
        stored = None if store is None else store.load()
        self.auditor = LedgerAuditor(stored, rules, newest_first=is_daemon, is_simulated=is_simulated)
        self._store = store
        self._stored_summary = self._summary()
        self._stored_rounds = 0
        self._next_store_time = 0.0

    def report(self, session: Session) -> None:
        """Journal a loss of blocks, and what was accepted while no controller was running."""
        auditor = self.auditor
        if auditor.replacement is not None:
            session.loop.submit(auditor.replacement)
            auditor.replacement = None
        for index, acceptance in enumerate(auditor.acceptances):
            if not acceptance.is_journaled:
                session.loop.submit(
                    Commanded(AcceptLedger(), acceptance.by, acceptance.reason, findings=acceptance.findings)
                )
                auditor.acceptances[index] = acceptance._replace(is_journaled=True)

    def accept(self, by: str, reason: str, findings: str) -> None:
        """End the findings, after the journal has got the command."""
        self.auditor.accept(Acceptance(by, reason, SystemClock().wall(), findings, is_journaled=True))

    def store_when_due(self) -> None:
        """Store what must not be lost, and the progress from time to time; errors as for `AuditStore.save`."""
        has_progress = self.auditor.rounds >= self._stored_rounds + STORE_ROUNDS
        if (has_progress and time.monotonic() >= self._next_store_time) or self._summary() != self._stored_summary:
            self.store()

    def store(self) -> None:
        """Store all that is new; errors as for `AuditStore.save`."""
        auditor = self.auditor
        is_stored = auditor.rounds == self._stored_rounds and self._summary() == self._stored_summary
        if self._store is not None and not is_stored and (auditor.has_begun or auditor.acceptances):
            started = time.monotonic()
            self._store.save(auditor.stored())
            self._next_store_time = started + (time.monotonic() - started) / STORE_SHARE
        self._stored_summary = self._summary()
        self._stored_rounds = auditor.rounds

    def _summary(self) -> object:
        return self.auditor.acceptable(), self.auditor.knows_all_accounts, list(self.auditor.acceptances)
