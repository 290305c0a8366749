"""Audits a live ledger: all of it in Phase II, and from then on in rounds.

A round follows the history since the last one, compares the accounts with the reported balances, and rechecks older
entries for a limited time. So its cost does not depend on the length of the history.

The audit forgets nothing by itself. A finding ends when the ledger is right again, or when an operator accepts it.
"""

import json
import math
import time
from collections.abc import Collection, Generator, Iterator, Mapping
from concurrent.futures import wait
from typing import Any, NamedTuple

from controller.cluster.ledger import check_results
from controller.cluster.ledger.account_book import CONFIRM_S
from controller.cluster.ledger.accounts import AccountAudit
from controller.cluster.ledger.chain_history import ChainHistory, merged
from controller.cluster.ledger.history_reader import Contradiction
from controller.cluster.ledger.list_history import ListHistory
from controller.cluster.ledger.readings import Moment
from controller.cluster.ledger.replicas import BEHIND_S, Replicas
from controller.config.ledger_settings import LedgerSettings
from controller.runtime.plant import LedgerState, Plant
from metrics.errors import PlantError, UnsupportedError
from state.exit_codes import CheckResult
from state.governor_inputs import LedgerReplaced

FORMAT = 4  # of `LedgerAuditor.stored`; 3 has no digests of a list, 2 no accounts, and 1 no rules
WALLETS_WAIT_S = 0.05  # after which the caller may let a tick pass


class Acceptance(NamedTuple):
    """An operator's decision to end the findings."""

    by: str
    reason: str
    wall_time: str
    findings: str
    is_journaled: bool


class LedgerAuditor:
    """The audit of one plant's ledger, across connections and restarts.

    The audits are iterators that yield before each request, so that the caller can let ticks pass. They raise
    `PlantError` if the ledger does not answer, or in a form that cannot be read. `now_s` is the plant's time.

    Args:
        stored: what `stored` has returned in an earlier process; None starts at genesis.
        rules: the owner's; None for the defaults.
        newest_first: whether the audit of a long chain leaves its older blocks to the rounds.
        is_simulated: whether the ledger ends with this process, so that a new history is no finding.

    Attributes:
        results: those of the latest audit of the new entries.
        replacement: a loss of audited blocks; the caller reports and clears it.
        acceptances: those that are not journaled yet, and the latest one.
        rounds: how often it has begun to audit.
    """

    def __init__(
        self,
        stored: str | None = None,
        rules: LedgerSettings | None = None,
        *,
        newest_first: bool = False,
        is_simulated: bool = False,
    ) -> None:
        self.results: list[CheckResult] = []
        self.replacement: LedgerReplaced | None = None
        self.acceptances: list[Acceptance] = []
        self.rounds = 0
        self._rules = rules or LedgerSettings()
        self._newest_first = newest_first
        self._is_simulated = is_simulated
        self._state: LedgerState | None = None  # the latest one
        self._nodes = 0  # of the latest state without a contradiction
        self._now_s = 0.0
        self._start_anew(is_chain=True)
        if stored is not None:
            self._restore(json.loads(stored))

    @property
    def damage(self) -> dict[str, list[str]]:
        """The findings of each check that has failed."""
        of_blocks = self._history.damage if isinstance(self._history, ChainHistory) else {}
        loss = {self._history.check: [self._loss]} if self._loss else {}
        return merged(merged(loss, of_blocks), self._accounts.findings())

    @property
    def forked(self) -> tuple[str, ...]:
        """The nodes that hold another chain."""
        return tuple(sorted(self._replicas.forked))

    @property
    def height(self) -> int | None:
        """The height up to which the ledger was audited; None before the first audit."""
        return self._history.height

    @property
    def has_begun(self) -> bool:
        """Whether it has seen anything of a ledger, which must then be audited for good."""
        return self.height is not None or bool(self._accounts.book.accounts)

    @property
    def knows_all_accounts(self) -> bool:
        """Whether it has the first balances, which the next process must not take on trust again."""
        return self._accounts.book.is_complete

    @property
    def has_static_wallets(self) -> bool:
        """Whether the ledger's wallets never follow its transactions."""
        return self._accounts.has_static_wallets

    @property
    def rechecked_height(self) -> int:
        """The height that the current pass has reached."""
        return self._history.rechecked_height

    @property
    def progress(self) -> tuple[int, int]:
        """The entries that the audit to the tip has passed, and their total."""
        return self._history.progress

    @property
    def unaudited(self) -> range:
        """The heights of the older blocks that no audit has reached yet."""
        return self._history.unaudited if isinstance(self._history, ChainHistory) else range(0)

    @property
    def gone_below(self) -> int:
        """The height below which the ledger had pruned its entries before IACE could follow them."""
        return 0 if self.unaudited or self._accounts.is_catching_up else self._accounts.followed_from

    @property
    def audited(self) -> str:
        """What the latest audit has covered, in words."""
        return check_results.coverage(self._history, self._accounts)

    @property
    def unreadable(self) -> str:
        """Name the entries that cannot be read; "" without any."""
        return check_results.unreadable(self._history) if isinstance(self._history, ListHistory) else ""

    def waits_since_s(self) -> float:
        """Since when a balance or a contradiction of the history is neither explained nor confirmed; else infinite."""
        since_s = math.inf if self._loss or self._contradicted_s is None else self._contradicted_s
        return min(since_s, math.inf if self._loss else self._accounts.waits_since_s())

    def is_settling(self) -> bool:
        """Whether the next balances may end a finding, or make the first ones exact."""
        return not self._loss and self._accounts.is_settling()

    def lag(self, now_s: float, out_of_service: Collection[str] = ()) -> list[CheckResult]:
        """The check whether nodes or answers stay far behind; none before the first audit."""
        if self._state is None or self._loss:
            return []
        height = -1 if self.height is None else self.height
        return [self._replicas.check_lag(self._state, height, out_of_service, self._accounts.lag(now_s, BEHIND_S))]

    def failures(self) -> list[CheckResult]:
        """A failed result for each check with damage."""
        return [check_results.failed(name, findings) for name, findings in self.damage.items()]

    def errors(self, error: PlantError) -> list[CheckResult]:
        """The results while the ledger does not answer: the findings stand, and nothing passes."""
        self._is_absent = isinstance(error, UnsupportedError)
        self.interrupt()
        return check_results.unanswered(self.damage, str(error))

    def interrupt(self) -> None:
        """Note that the ledger was out of sight, so that its cluster may have been restarted."""
        if isinstance(self._history, ChainHistory):
            self._history.interrupt()

    def acceptable(self) -> list[str]:
        """What `accept` would end."""
        findings = [text for texts in self.damage.values() for text in texts]
        if self.unreadable:
            findings.append(self.unreadable)
        if self._is_absent and self.has_begun:
            findings.append("the ledger that was audited is no longer served")
        return findings

    def accept(self, acceptance: Acceptance) -> None:
        """End all findings. If the audited history is gone, begin with the one that the ledger has now."""
        self.acceptances = [*(earlier for earlier in self.acceptances if not earlier.is_journaled), acceptance]
        self.results = []
        if self._loss or self._is_absent:
            self._start_anew(is_chain=isinstance(self._history, ChainHistory))
        else:
            self._history.accept()
            self._accounts.accept()

    def stored(self) -> str:
        """The progress and the damage, as JSON text."""
        values = {
            "format": FORMAT,
            "loss": self._loss,
            "is_absent": self._is_absent,
            "acceptances": self.acceptances,
            "overdue_height": self._replicas.overdue_height,
            **self._history.as_plain(),
            "accounts": self._accounts.as_plain(),
        }
        return json.dumps(values, separators=(",", ":"))

    def audit_all(self, plant: Plant, now_s: float) -> Iterator[None]:
        """Audit the history up to its present tip: from the start, unless the newest blocks come first."""
        yield from self._audit(plant, now_s, is_whole=True)

    def audit_round(self, plant: Plant, now_s: float, recheck_s: float = 0.0) -> Iterator[None]:
        """Audit the new entries, then recheck older ones for `recheck_s` of processor time, at most a pass."""
        state = yield from self._audit(plant, now_s, is_whole=False)
        used_s = 0.0
        started_s = time.process_time()  # another thread parses the answers
        for is_step_done in self._history.recheck_steps(plant, state) if self._is_same_kind(state) else ():
            used_s += time.process_time() - started_s
            if is_step_done and used_s >= recheck_s:
                return
            yield
            started_s = time.process_time()

    def _start_anew(self, *, is_chain: bool) -> None:
        self._replicas = Replicas()
        self._accounts = AccountAudit(self._rules, is_chain=is_chain)
        self._history: ChainHistory | ListHistory = ListHistory(self._accounts)
        if is_chain:
            self._history = ChainHistory(self._accounts, self._replicas, self._rules, newest_first=self._newest_first)
        self._loss = ""  # the confirmed contradiction of the audited history
        self._is_absent = False  # whether the ledger has answered that it lacks its routes
        self._contradicted_s: float | None = None  # since when every answer contradicts it
        self._restored_height = -1  # that an earlier process has audited
        self._start_height: int | None = None  # the tip that this process has first seen

    def _restore(self, values: Mapping[str, Any]) -> None:
        if "accounts" in values:
            self._start_anew(is_chain=values["accounts"]["is_chain"])
            self._accounts.restore(values["accounts"])
            self._replicas.overdue_height = values["overdue_height"]
        self._history.restore(values)
        self._loss = values.get("loss", "")
        self._is_absent = values.get("is_absent", False)
        self.acceptances = [Acceptance(*fields) for fields in values.get("acceptances", ())]
        self._restored_height = -1 if self.height is None else self.height

    def _is_same_kind(self, state: LedgerState) -> bool:
        return state.has_chain == isinstance(self._history, ChainHistory)

    def _audit(self, plant: Plant, now_s: float, *, is_whole: bool) -> Generator[None, None, LedgerState]:
        self.rounds += 1
        state = self._state = plant.ledger()
        self._now_s = now_s
        if not self._is_same_kind(state) and not self.has_begun:
            self._start_anew(is_chain=state.has_chain)
        accounts = self._accounts
        self._replicas.note_height(now_s, max(state.tip.height, -1 if self.height is None else self.height))
        if self._start_height is None:
            self._start_height = state.tip.height
        kinds = "a chain, but a list" if state.has_chain else "a list, but a chain"
        contradiction: Contradiction | None = Contradiction(f"the ledger is {kinds} was audited", 0)
        if self._is_same_kind(state):
            yield from self._read_wallets(plant, state)
            yield from self._history.follow(plant, state, is_whole=is_whole)
            contradiction = self._history.contradiction
        self._judge_history(contradiction, state)
        if self._loss and self._is_simulated:
            self._start_anew(is_chain=state.has_chain)
            return (yield from self._audit(plant, now_s, is_whole=is_whole))
        if contradiction is not None and contradiction.stops_audit and (self._loss or not contradiction.may_be_lag):
            accounts.drop_readings()
        else:
            moment = Moment(now_s, state.tip.height, self._replicas.overdue_height, self._start_height)
            yield from accounts.compare(plant, state, moment)
        self._is_absent = False
        self.results = check_results.results(
            self._history, accounts, self.damage, state, doubt=self._doubt(contradiction), trusted=self._trusted()
        )
        return state

    def _read_wallets(self, plant: Plant, state: LedgerState) -> Iterator[None]:
        accounts = self._accounts
        accounts.has_wallets = state.has_wallets
        if not state.has_wallets:
            return
        reading = plant.wallets(with_openings=not accounts.book.is_complete)
        while not wait([reading], WALLETS_WAIT_S).done:
            yield
        accounts.take_wallets(reading.result(), are_static=state.has_static_wallets)

    def _judge_history(self, contradiction: Contradiction | None, state: LedgerState) -> None:
        """Confirm a contradiction that lasts, unless a replica may still be that far behind."""
        if contradiction is None:
            self._loss = ""
            self._contradicted_s = None
            self._nodes = len(state.node_tips)
            return
        if self._contradicted_s is None:
            self._contradicted_s = self._now_s
        is_overdue = contradiction.height <= max(self._replicas.overdue_height, self._restored_height)
        has_lasted = self._now_s - self._contradicted_s >= CONFIRM_S and (is_overdue or not contradiction.may_be_lag)
        if not self._loss and (has_lasted or contradiction.is_confirmed):
            self._loss = contradiction.text
            if state.has_chain and self.height is not None:
                nodes = len(state.node_tips)
                nodes_before = None if self._nodes in {0, nodes} else self._nodes
                self.replacement = LedgerReplaced(self.height, state.tip.height, nodes, nodes_before)

    def _doubt(self, contradiction: Contradiction | None) -> str:
        """Why the accounts can neither pass nor fail; "" if they can."""
        if self._loss and contradiction is not None and contradiction.stops_audit:
            return "IACE follows no new entries until the audited history is back, or its loss is accepted"
        if self._now_s - self.waits_since_s() < BEHIND_S:
            return ""
        what = contradiction.text if contradiction is not None else self._accounts.unexplained()
        return f"the balances and the history have not met for {BEHIND_S:.0f} s" + (f": {what}" if what else "")

    def _trusted(self) -> list[str]:
        accepted = (f"what {by} accepted at {at} ({reason})" for by, reason, at, *_ in self.acceptances[-1:])
        return [*self._accounts.trusted(), *accepted]
