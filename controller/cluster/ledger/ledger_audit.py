"""Audits a live ledger: all of it in Phase II, and from then on in rounds.

A round recomputes the blocks since the last one, follows the accounts through them, compares these with the reported
balances and the chain with each node's tip, and rechecks older blocks for a limited time. So its cost does not depend
on the length of the chain. The recheck walks from genesis to the tip, which is one *pass*, and then starts again.

A daemon does not wait for a long chain. It audits the newest blocks first, and its first pass takes larger steps.

Any answer may come from a replica that lags, and old blocks may be gone. Neither is damage: that takes a contradiction
which a second answer confirms. Damage to blocks is remembered until a whole pass finds none. Another chain after a gap
in IACE's sight, or after the ticks went back, belongs to a cluster that was started anew or from a copy: the loss of
blocks is reported once, and the audit starts again at genesis.
"""

import json
import time
from collections import deque
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from controller.cluster.ledger import check_results
from controller.cluster.ledger.account_book import Moment
from controller.cluster.ledger.accounts import ACCOUNT_CHECKS, AccountAudit
from controller.cluster.ledger.chain_audit import FINDINGS_MAX, RULES, ChainAudit, Claim, Entry, ListAudit
from controller.cluster.ledger.history_reader import (
    PAGE_BLOCKS,
    Block,
    height_of,
    is_contradicted,
    page_blocks,
    read_pages,
)
from controller.cluster.ledger.replicas import BEHIND_S, FORK, Replicas
from controller.config.ledger_settings import LedgerSettings
from controller.runtime.plant import LedgerState, Plant
from metrics.errors import PlantUnavailableError
from state.exit_codes import CheckResult, CheckStatus
from state.governor_inputs import LedgerReplaced

RECHECK_BLOCKS = 50  # older blocks in the first step of a round, which it always takes; fewer if blocks are large
OVERLAP_TICKS = 3  # the latest ticks are read again in the next round, since their blocks may still be written to
NEWEST_PAGES = 4  # that a daemon audits before it governs
CATCH_UP_PAGES = 10  # older ones in a round, while some have never been audited
FORMAT = 3  # of `LedgerAuditor.stored`; 2 has no accounts, and 1 has neither rules nor unaudited blocks
_TWO_ANSWERS = "the ledger gave two different answers for its history from height {} on"


class _Audited(NamedTuple):
    height: int
    hash: str
    entry: Entry
    supply: int | None


class LedgerAuditor:
    """The audit of one plant's ledger, across connections and restarts.

    The audits are iterators that yield before each request, so that the caller can let ticks pass. They raise
    `PlantError` if the ledger does not answer, or in a form that cannot be read. `now_s` is the plant's time.

    Args:
        stored: what `stored` has returned in an earlier process; None starts at genesis.
        rules: for fees, burning and minting; None for the defaults.
        newest_first: whether the audit of a long chain leaves its older blocks to the rounds.

    Attributes:
        results: those of the latest audit of the new blocks, one for each of `LEDGER_CHECKS`.
        replacement: a loss of audited blocks; the caller reports and clears it.
        audited: the blocks of that audit, in words.
        progress: the blocks that the audit to the tip has passed, and their total.
    """

    def __init__(
        self, stored: str | None = None, rules: LedgerSettings | None = None, *, newest_first: bool = False
    ) -> None:
        self.results: list[CheckResult] = []
        self.replacement: LedgerReplaced | None = None
        self.audited = ""
        self.progress = (0, 0)
        self._rules = rules or LedgerSettings()
        self._newest_first = newest_first
        self._block_damage: dict[str, list[str]] = {}
        self._state: LedgerState | None = None  # the latest one
        self._may_have_restarted = True  # until the latest audited block is seen again
        self._start_anew(is_chain=True)
        if stored is not None and (values := json.loads(stored))["format"] <= FORMAT:
            self._restore(values)

    @property
    def damage(self) -> dict[str, list[str]]:
        """The findings of each check that has failed."""
        return _merged(self._block_damage, self._accounts.findings())

    @property
    def forked(self) -> tuple[str, ...]:
        """The nodes that hold another chain."""
        return tuple(sorted(self._replicas.forked))

    @property
    def height(self) -> int | None:
        """The height up to which the ledger was audited; None before the first audit."""
        return max(self._replicas.hashes, default=None)

    @property
    def rechecked_height(self) -> int:
        """The height that the current pass has reached."""
        return max(0, self._recheck.tip[0])

    @property
    def unaudited(self) -> range:
        """The heights of the older blocks that no audit has reached yet."""
        reached = 0 if self._pass_end is None else self.rechecked_height
        return range(reached + 1, self._unaudited_height + 1)

    @property
    def gone_below(self) -> int:
        """The height below which the ledger had pruned its entries before IACE could follow them."""
        return 0 if self.unaudited or self._accounts.is_catching_up else self._accounts.followed_from

    def waits_since_s(self) -> float:
        """When the oldest balance that is neither explained nor refuted yet was reported; infinite without one."""
        return self._accounts.waits_since_s()

    def lag(self, now_s: float, out_of_service: Collection[str] = ()) -> list[CheckResult]:
        """The check whether nodes or answers stay far behind; none before the first audit."""
        if self._state is None:
            return []
        return [self._replicas.check_lag(self._state, out_of_service, self._accounts.lag(now_s, BEHIND_S))]

    def stored(self) -> str:
        """The progress and the damage, as JSON text."""
        values = {
            "format": FORMAT,
            "damage": self._block_damage,
            "damaged_bodies": sorted(self._damaged_bodies),
            "start": self._start.as_plain(),
            "hashes": list(self._replicas.hashes.items()),
            "overdue_height": self._replicas.overdue_height,
            "accounts": self._accounts.as_plain(),
            "recheck": self._recheck.as_plain(),
            "pass_end": self._pass_end,
            "is_pass_clean": self._is_pass_clean,
            "unaudited_height": self._unaudited_height,
            "pruned_height": self._pruned_height,
            "rules": self._rules.model_dump(mode="json"),
        }
        return json.dumps(values)

    def failures(self) -> list[CheckResult]:
        """A failed result for each check with damage."""
        return [check_results.failed(name, findings) for name, findings in self.damage.items()]

    def interrupt(self) -> None:
        """Note that the ledger was out of sight, so that its cluster may have been restarted."""
        self._may_have_restarted = True

    def audit_all(self, plant: Plant, now_s: float) -> Iterator[None]:
        """Audit the history up to its present tip: from the start, unless the newest blocks come first."""
        state = self._read_state(plant)
        yield from self._audit_to_tip(plant, state, self._new_audit(), now_s)

    def audit_round(self, plant: Plant, now_s: float, recheck_s: float = 0.0) -> Iterator[None]:
        """Audit the new blocks, then recheck older ones for `recheck_s` of processor time, at most a pass."""
        state = self._read_state(plant)
        yield from self._audit_to_tip(plant, state, self._start.checkpoint(), now_s)
        used_s = 0.0
        started_s = time.process_time()  # another thread parses the answers
        for is_step_done in self._recheck_steps(plant, state):
            used_s += time.process_time() - started_s
            if is_step_done and used_s >= recheck_s:
                return
            yield
            started_s = time.process_time()

    def _start_anew(self, *, is_chain: bool) -> None:
        self._is_chain = is_chain
        self._replicas = Replicas()
        self._accounts = AccountAudit(is_chain=is_chain, first_height=self._rules.rules_from_height)
        self._start = self._new_audit()  # of the next round
        self._recheck = self._new_audit()
        self._pass_end: int | None = None  # None between two passes
        self._is_pass_clean = False
        self._is_tip_clean = False  # by the latest audit of the new blocks
        self._unaudited_height = 0  # of the latest block that was left out; 0 once a pass has reached it
        self._pruned_height = 0  # of the latest block that was seen without its body
        self._body_recheck: ChainAudit | None = None  # goes through the blocks after that one
        # Pruning a damaged body hides the damage, and does not repair it.
        self._damaged_bodies: set[int] = set()

    def _new_audit(self) -> ChainAudit:
        return (ChainAudit if self._is_chain else ListAudit)(rules=self._rules)

    def _read_state(self, plant: Plant) -> LedgerState:
        """Read the state of the ledger, and start again if it has another history since a restart of its cluster."""
        previous = self._state
        state = plant.ledger()
        is_chain = state.has_chain
        # Without hashes, nothing tells a restart from a rewritten past.
        self._may_have_restarted |= not is_chain or (previous is not None and state.last_tick < previous.last_tick)
        if is_chain != self._is_chain:
            self._block_damage = {}
            self._start_anew(is_chain=is_chain)
        if self._may_have_restarted and (audited_height := self.height) is not None:
            has_other_chain = self._replicas.has_other_chain(plant, state.tip.height)
            if has_other_chain:
                nodes = len(state.node_tips)
                nodes_before = nodes if previous is None else len(previous.node_tips)
                self.replacement = LedgerReplaced(
                    audited_height, state.tip.height, nodes, None if nodes_before == nodes else nodes_before
                )
                self._start_anew(is_chain=is_chain)
            elif has_other_chain is None or state.tip.height < audited_height:
                self._state = state
                return state
        self._may_have_restarted = False
        self._state = state
        return state

    def _audit_to_tip(self, plant: Plant, state: LedgerState, audit: ChainAudit, now_s: float) -> Iterator[None]:
        is_new = audit.blocks == 0
        height_before = self.height
        self._replicas.note_height(now_s, max(state.tip.height, -1 if height_before is None else height_before))
        self._accounts.has_wallets = state.wallets is not None
        # Until genesis names its accounts, they are the nodes. Later lists of nodes may have others.
        self._accounts.columns = self._accounts.columns or list(state.node_tips)
        newest_height = state.tip.height - NEWEST_PAGES * page_blocks(state)
        if is_new and self._newest_first and self._is_chain and newest_height > 0:
            yield from self._audit_new_blocks(plant, state, audit, 0)  # genesis has the layout of all blocks
            if audit.blocks <= newest_height:
                audit.skip_to(newest_height + 1)
                if newest_height > (height_before or 0):  # a repeated phase skips blocks that rounds have audited
                    self._unaudited_height = newest_height
        yield from self._audit_new_blocks(plant, state, audit, state.tip.height)
        moment = Moment(now_s, state.tip.height, self._replicas.overdue_height)
        yield from self._accounts.compare(plant, state, moment)
        fork = CheckResult(FORK, CheckStatus.SKIPPED, check_results.NO_HASHES, required=False)
        if self._is_chain:
            self._compare_tip(plant, state, audit)
            fork = self._replicas.check_forks(plant, state)
        if fork.status is CheckStatus.FAILED:
            self._note_damage({FORK: [fork.message]})
        findings = _merged(_by_check(audit), self._accounts.findings())
        self.results = [
            *(check_results.claim_result(audit, claim, findings) for claim in Claim),
            fork,
            *(
                check_results.account_result(self._accounts, name, findings, state.tip.height)
                for name in ACCOUNT_CHECKS
            ),
        ]
        self.audited = check_results.audited_heights(audit)
        is_whole = is_new and not self.unaudited and not audit.skipped and audit.tip[0] >= (height_before or 0)
        self._is_tip_clean = not _by_check(audit) and not self.forked
        if is_whole and self._is_tip_clean and not self._damaged_bodies:
            self._block_damage = {}

    def _audit_new_blocks(
        self, plant: Plant, state: LedgerState, audit: ChainAudit, last_height: int
    ) -> Iterator[None]:
        checkpoints = deque([audit.checkpoint()], maxlen=OVERLAP_TICKS)
        new_height = self._accounts.book.height + 1
        for page in read_pages(plant, state, audit, last_height, self._replicas.overdue_height, new_height):
            self.progress = (audit.blocks, state.tip.height + 1)
            if not page:
                yield
                continue
            if audit.tip[1] is None:  # the next round must not start before the blocks that were left out
                checkpoints = deque([audit.checkpoint()], maxlen=OVERLAP_TICKS)
            self._audit_page(plant, state, audit, page, checkpoints)
            self._start = checkpoints[0]
            self._replicas.thin_out()

    def _compare_tip(self, plant: Plant, state: LedgerState, audit: ChainAudit) -> None:
        """Compare the ledger's own tip with the audited block of its height."""
        for attempt in range(2):
            tip = plant.ledger().tip if attempt else state.tip
            digest = self._replicas.hashes.get(tip.height, tip.hash)
            if digest == tip.hash or self._may_have_restarted:
                return
        text = f"block {tip.height} has the hash {digest[:12]}, but the tip is {tip.hash[:12]}"
        self._confirm(plant, state, (), may_be_new_chain=False)
        audit.findings[Claim.CHAIN].append(text)
        self._note_damage(_by_check(audit))

    def _recheck_steps(self, plant: Plant, state: LedgerState) -> Iterator[bool]:
        """Recheck until a pass ends. Yields True after each step, and False before each request."""
        audited_height = self.height
        if audited_height is None:
            return
        if self._pass_end is None:
            self._pass_end = audited_height
            self._recheck = self._new_audit()
            self._is_pass_clean = self._is_tip_clean
        step = max(1, RECHECK_BLOCKS * page_blocks(state) // PAGE_BLOCKS)
        while True:
            if self._accounts.is_catching_up:
                self._pass_end = audited_height
            blocks = CATCH_UP_PAGES * page_blocks(state) if self._unaudited_height else step
            audit = self._recheck.checkpoint()
            has_moved = yield from self._recheck_step(plant, state, audit, min(self._pass_end, audit.tip[0] + blocks))
            self._recheck = audit
            if audit.tip[0] >= self._unaudited_height and not self._accounts.is_catching_up:
                self._unaudited_height = 0
            if audit.tip[0] >= self._pass_end and not self._accounts.is_catching_up:
                self._pass_end = None
                if self._is_pass_clean and not self._damaged_bodies:
                    self._block_damage = {}
                return
            if not has_moved or audit.tip[0] >= audited_height:
                return
            # Headers are kept for ever, and bodies are not. These must not wait for the pass to get through the others.
            if audit.tip[0] < self._pruned_height - step:
                if self._body_recheck is None or self._body_recheck.tip[0] >= audited_height:
                    self._body_recheck = self._start.checkpoint()
                    self._body_recheck.skip_to(self._pruned_height + 1)
                audit = self._body_recheck.checkpoint()
                yield from self._recheck_step(plant, state, audit, min(audited_height, audit.tip[0] + step))
                self._body_recheck = audit
            yield True
            step = min(2 * step, page_blocks(state))

    def _recheck_step(
        self, plant: Plant, state: LedgerState, audit: ChainAudit, last_height: int
    ) -> Generator[bool, None, bool]:
        """Recheck the blocks up to this height. Returns whether the ledger has served any."""
        blocks_before = audit.blocks
        for page in read_pages(plant, state, audit, last_height, self._replicas.overdue_height):
            if page:
                self._audit_page(plant, state, audit, page, None)
            else:
                yield False
        return audit.blocks > blocks_before

    def _audit_page(
        self,
        plant: Plant,
        state: LedgerState,
        audit: ChainAudit,
        page: Sequence[Block],
        checkpoints: deque[ChainAudit] | None,
    ) -> None:
        """Audit a page of new blocks, or of old ones without `checkpoints`. A second answer must confirm any damage."""
        hashes = self._replicas.hashes
        findings_before = _by_check(audit)
        damaged_bodies = set(self._damaged_bodies)
        is_rewritten = False
        entries = []
        for block in page:
            if checkpoints is not None and _is_checkpoint(block):
                checkpoints.append(audit.checkpoint())
            entry = audit.feed(block)
            height = audit.tip[0]
            entries.append(_Audited(height, block["hash"], entry, audit.supply))
            if self._is_chain and hashes.get(height, block["hash"]) != block["hash"] and not is_rewritten:
                audit.findings[Claim.CHAIN].append(f"block {height}: was rewritten since it was audited")
                is_rewritten = True
            if block.get("body") is None:
                self._pruned_height = max(self._pruned_height, height)
            elif audit.damaged_height != height:
                damaged_bodies.discard(height)
            elif len(damaged_bodies) < FINDINGS_MAX:
                damaged_bodies.add(height)
        if _by_check(audit) != findings_before:
            self._confirm(plant, state, page, may_be_new_chain=is_rewritten and self._may_have_restarted)
            self._note_damage(_by_check(audit))
        self._damaged_bodies = damaged_bodies
        if is_rewritten:
            self._accounts.retract(len(self._accounts.executed))
        self._follow(plant, page, entries, is_new=checkpoints is not None)

    def _follow(self, plant: Plant, page: Sequence[Block], entries: Sequence[_Audited], *, is_new: bool) -> None:
        """Keep the hashes of an audited page, and follow the accounts through it."""
        hashes = self._replicas.hashes
        executed_before = len(self._accounts.executed)
        if entries[0].height == 0:
            self._accounts.name_columns(page[0].get("body"))
        for height, digest, entry, supply in entries:
            if is_new or height in hashes:
                hashes[height] = digest
            if is_new:
                self._accounts.add(height, entry, supply)
            else:
                self._accounts.add_old(height, entry)
        if len(self._accounts.executed) > executed_before and is_contradicted(plant, page):
            self._accounts.retract(executed_before)
            raise PlantUnavailableError(_TWO_ANSWERS.format(entries[0].height))

    def _confirm(self, plant: Plant, state: LedgerState, page: Sequence[Block], *, may_be_new_chain: bool) -> None:
        """Raise `PlantUnavailableError` if the findings in a page may come from a wrong answer, or from two chains."""
        if page and is_contradicted(plant, page):
            raise PlantUnavailableError(_TWO_ANSWERS.format(height_of(page[0])))
        latest = plant.ledger()
        if latest.last_tick < state.last_tick:  # or this answer is from a replica that is further behind
            may_be_new_chain |= self._replicas.has_other_chain(plant, latest.tip.height) is not False
        if may_be_new_chain:
            raise PlantUnavailableError("the cluster may have been restarted during the audit of its ledger")

    def _note_damage(self, findings: Mapping[str, list[str]]) -> None:
        self._is_pass_clean = False
        self._block_damage = _merged(self._block_damage, findings)

    def _restore(self, values: Mapping[str, Any]) -> None:
        first_height = self._rules.rules_from_height
        if "accounts" in values:
            self._start_anew(is_chain=values["accounts"]["is_chain"])
            self._accounts = AccountAudit.from_plain(values["accounts"], first_height)
            self._replicas = Replicas(dict(values["hashes"]), values["overdue_height"])
            self._recheck = self._recheck.from_plain(values["recheck"], self._rules)
            self._pass_end = values["pass_end"]
            self._is_pass_clean = values["is_pass_clean"]
            self._pruned_height = values["pruned_height"]
        elif values["tip"]:  # a new pass computes the accounts that this format lacks
            self._replicas = Replicas(dict([values["tip"]]))
        self._block_damage = values["damage"]
        self._damaged_bodies = set(values["damaged_bodies"])
        self._start = self._start.from_plain(values["start"], self._rules)
        self._unaudited_height = values.get("unaudited_height", 0)
        if values.get("rules", LedgerSettings().model_dump(mode="json")) != self._rules.model_dump(mode="json"):
            self._start_with_other_rules()

    def _start_with_other_rules(self) -> None:
        """Forget what broke the former rules, and audit all blocks by the present ones."""
        if not self._is_chain:  # no fees apply to it
            return
        for claim in RULES:
            self._block_damage.pop(f"ledger.{claim}", None)
        if not self._block_damage:
            self._damaged_bodies.clear()
        former = self._accounts
        self._accounts = AccountAudit(is_chain=True, first_height=self._rules.rules_from_height)
        self._accounts.executed = former.executed
        self._accounts.columns = former.columns
        self._start = self._new_audit()
        self._pass_end = None
        self._unaudited_height = self.height or 0


def _is_checkpoint(block: Block) -> bool:
    """Whether a round may start at this block: a tick, or any block of a chain that has no ticks."""
    header = block.get("header")
    return isinstance(header, Mapping) and (header.get("kind") == "tick" or header.get("tick") == 0)


def _by_check(audit: ChainAudit) -> dict[str, list[str]]:
    return {f"ledger.{claim}": list(texts) for claim, texts in audit.findings.items() if texts}


def _merged(first: Mapping[str, list[str]], second: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """The findings of both, by the name of the check."""
    merged = dict(first)
    for name, texts in second.items():
        merged[name] = list(dict.fromkeys([*merged.get(name, ()), *texts]))[:FINDINGS_MAX]
    return merged
