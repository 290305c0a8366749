"""Audits an unfamiliar ledger in virtual time, and judges the audit by the ledger's own record.

The audit reads the ledger through the HTTP adapter, without a socket, and keeps the rhythm of a daemon.
"""

import json
from collections import deque
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

from controller.cluster.ledger.kept_audit import STORE_ROUNDS
from controller.cluster.ledger.ledger_audit import LedgerAuditor
from controller.cluster.phases.monitoring import ROUND_TICKS
from controller.cluster.plants.http import HttpPlant
from controller.runtime.http_client import Answer
from state.exit_codes import CheckStatus
from testbed.cluster.unfamiliar_ledgers import LedgerDesign, Theft, UnfamiliarLedger

TICKS = 420
DEADLINE_S = 60.0


class Verdict(NamedTuple):
    """What the audit has made of one ledger."""

    design: LedgerDesign
    false_findings: list[str]  # of damage, lost blocks or too much lag, while the ledger was honest
    found_after_s: int | None  # from the theft until the first finding
    is_named: bool = False  # whether a finding has then named one of its accounts or transactions

    def __str__(self) -> str:
        found = "not found" if self.found_after_s is None else f"found after {self.found_after_s} s"
        theft = "honest" if self.design.theft is Theft.NONE else f"{self.design.theft}: {found}"
        return "; ".join([f"{self.design.shape}, {theft}", *self.false_findings[:1]])


class LedgerPlant(HttpPlant):
    """The HTTP adapter, connected to a ledger in this process."""

    def __init__(self, ledger: UnfamiliarLedger) -> None:
        super().__init__("http://ledger.invalid", deadline_s=DEADLINE_S)
        self._ledger = ledger
        for client in (self._client, self._wallet_client):
            client.transport.request = self._request  # type: ignore[method-assign, assignment]
        self.connect(DEADLINE_S)

    def _request(self, _method: str, target: str, **_: Any) -> Answer:
        url = urlsplit(target)
        query = {name: int(value) for name, value in parse_qsl(url.query)}
        status, values = self._ledger.answer(unquote(url.path), query)
        return Answer(status=status, headers={}, body=json.dumps(values, default=str).encode())


def audit_ledger(design: LedgerDesign, ticks: int = TICKS) -> Verdict:
    """Run a ledger under the audit, until its theft is found and named."""
    ledger = UnfamiliarLedger(design)
    plant = LedgerPlant(ledger)
    auditor = LedgerAuditor(newest_first=True)
    deque(auditor.audit_all(plant, 0.0), maxlen=0)
    stored = None
    found_after_s = None
    false_findings: list[str] = []
    while ledger.tick < ticks:
        ledger.step()
        if ledger.tick == design.restart_tick:
            auditor = LedgerAuditor(stored, newest_first=True)
        if ledger.tick % ROUND_TICKS:
            continue
        deque(auditor.audit_round(plant, ledger.tick), maxlen=0)
        if design.restart_tick is not None and ledger.tick % (STORE_ROUNDS * ROUND_TICKS) == 0:
            stored = auditor.stored()
        findings = [text for texts in auditor.damage.values() for text in texts]
        if not ledger.culprits:
            lags = [result.message for result in auditor.lag(ledger.tick) if result.status is CheckStatus.FAILED]
            false_findings += [*findings, *lags, *([str(auditor.replacement)] if auditor.replacement else [])]
        elif findings:
            found_after_s = ledger.tick - design.theft_tick if found_after_s is None else found_after_s
            if set(ledger.culprits).intersection(" ".join(findings).replace(",", " ").split()):
                return Verdict(design, false_findings, found_after_s, is_named=True)
    return Verdict(design, false_findings, found_after_s)
