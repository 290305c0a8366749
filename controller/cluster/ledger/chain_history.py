"""Follows a ledger that is a chain of blocks: the new ones in each round, and the older ones again and again.

The recheck walks from genesis to the tip, which is one *pass*, and then starts again. A daemon does not wait for a long
chain. It audits the newest blocks first, and its first pass takes larger steps.

Any answer may come from a replica that lags, and old blocks may be gone. Neither is damage: that takes a contradiction
which a second answer confirms. Damage to blocks is remembered until a whole pass finds none.
"""

from collections import deque
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from controller.cluster.ledger.accounts import AccountAudit
from controller.cluster.ledger.chain_audit import FINDINGS_MAX, RULES, ChainAudit, Claim, Entry
from controller.cluster.ledger.history_reader import (
    PAGE_BLOCKS,
    Block,
    Contradiction,
    hash_at,
    height_of,
    is_contradicted,
    page_blocks,
    read_pages,
)
from controller.cluster.ledger.replicas import FORK, Replicas
from controller.config.ledger_settings import LedgerSettings
from controller.runtime.plant import LedgerState, Plant
from metrics.errors import PlantUnavailableError
from state.exit_codes import CheckResult, CheckStatus

RECHECK_BLOCKS = 50  # older blocks in the first step of a round, which it always takes; fewer if blocks are large
OVERLAP_TICKS = 3  # the latest ticks are read again in the next round, since their blocks may still be written to
NEWEST_PAGES = 4  # that a daemon audits before it governs
CATCH_UP_PAGES = 10  # older ones in a round, while some have never been audited
_TWO_ANSWERS = "the ledger gave two different answers for its history from height {} on"
_OF_ACCOUNTS = {"credit_limits", "mint_limits"}  # the rules by which no block is judged


class _RewrittenError(Exception):
    """An audited block is another one now, so the audit cannot go on."""


class _Audited(NamedTuple):
    height: int
    hash: str
    entry: Entry
    supply: int | None


class ChainHistory:
    """The audited blocks of one chain. Its iterators yield before each request.

    Args:
        accounts: follows the blocks.
        replicas: keeps their hashes.
        rules: for fees, burning and minting.
        newest_first: whether the audit of a long chain leaves its older blocks to the rounds.

    Attributes:
        damage: the findings in blocks and nodes' tips, by the name of the check.
        contradiction: how the latest answers differ from the audited chain.
        latest: the audit of the latest new blocks.
        fork: the latest comparison of the nodes' tips.
        progress: the blocks that it has passed, and their total.
    """

    check = f"ledger.{Claim.CHAIN}"

    def __init__(
        self, accounts: AccountAudit, replicas: Replicas, rules: LedgerSettings, *, newest_first: bool
    ) -> None:
        self.damage: dict[str, list[str]] = {}
        self.contradiction: Contradiction | None = None
        self.fork = CheckResult(FORK, CheckStatus.INCONCLUSIVE, "the nodes' chains are not compared yet")
        self.progress = (0, 0)
        self._accounts = accounts
        self._replicas = replicas
        self._rules = rules
        self._newest_first = newest_first
        self._accepted: set[str] = set()
        self._last_tick = 0
        self._may_have_restarted = True  # until the latest audited block is seen again
        self._rewritten_height: int | None = None
        self.latest = self._new_audit()
        self._start = self._new_audit()  # of the next round
        self._recheck = self._new_audit()
        self._pass_end: int | None = None  # None between two passes
        self._is_pass_clean = False
        self._is_from_genesis = False  # whether the audit of the new blocks reads all others first
        self._is_tip_clean = False  # by the latest audit of the new blocks
        self._unaudited_height = 0  # of the latest block that was left out; 0 once a pass has reached it
        self._pruned_height = 0  # of the latest block that was seen without its body
        self._body_recheck: ChainAudit | None = None  # goes through the blocks after that one
        # Pruning a damaged body hides the damage, and does not repair it.
        self._damaged_bodies: set[int] = set()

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

    def interrupt(self) -> None:
        """Note that the ledger was out of sight, so that its cluster may have been restarted."""
        self._may_have_restarted = True

    def accept(self) -> None:
        """End the findings in blocks. A fork is found again for as long as it lasts."""
        self._accepted.update(text for check, texts in self.damage.items() for text in texts if check != FORK)
        self.damage = {}
        self._damaged_bodies.clear()

    def follow(self, plant: Plant, state: LedgerState, *, is_whole: bool = False) -> Iterator[None]:
        """Audit the blocks up to the tip. If it `is_whole`, that is from the start, unless the newest come first."""
        self._recognise(plant, state)
        if self._rewritten_height is None:
            with suppress(_RewrittenError):
                yield from self._audit_to_tip(plant, state, self._new_audit() if is_whole else self._start.checkpoint())

    def recheck_steps(self, plant: Plant, state: LedgerState) -> Iterator[bool]:
        """Recheck until a pass ends. Yields True after each step, and False before each request."""
        if self._rewritten_height is None:
            with suppress(_RewrittenError):
                yield from self._steps(plant, state)

    def as_plain(self) -> dict[str, Any]:
        """The progress and the damage as JSON values."""
        return {
            "damage": self.damage,
            "accepted": sorted(self._accepted),
            "rewritten_height": self._rewritten_height,
            "damaged_bodies": sorted(self._damaged_bodies),
            "start": self._start.as_plain(),
            "hashes": list(self._replicas.hashes.items()),
            "recheck": self._recheck.as_plain(),
            "pass_end": self._pass_end,
            "is_pass_clean": self._is_pass_clean,
            "unaudited_height": self._unaudited_height,
            "pruned_height": self._pruned_height,
            "rules": self._rules.model_dump(mode="json", exclude=_OF_ACCOUNTS),
        }

    def restore(self, values: Mapping[str, Any]) -> None:
        """Continue from what `as_plain` has returned, or an earlier format."""
        if "hashes" in values:
            self._replicas.hashes = dict(values["hashes"])
            self._recheck = self._recheck.restored(values["recheck"])
            self._pass_end = values["pass_end"]
            self._is_pass_clean = values["is_pass_clean"]
            self._pruned_height = values["pruned_height"]
        elif values["tip"]:  # a new pass computes the accounts that this format lacks
            self._replicas.hashes = dict([values["tip"]])
        self.damage = values["damage"]
        self._accepted.update(values.get("accepted", ()))
        self._rewritten_height = values.get("rewritten_height")
        self._damaged_bodies = set(values["damaged_bodies"])
        self._start = self._start.restored(values["start"])
        self._unaudited_height = values.get("unaudited_height", 0)
        former_rules = LedgerSettings.model_validate(values.get("rules", {}))
        if former_rules.model_dump(exclude=_OF_ACCOUNTS) != self._rules.model_dump(exclude=_OF_ACCOUNTS):
            self._start_with_other_rules()

    def _start_with_other_rules(self) -> None:
        """Forget what broke the former rules, and audit all blocks by the present ones."""
        for claim in RULES:
            self.damage.pop(f"ledger.{claim}", None)
        if not self.damage:
            self._damaged_bodies.clear()
        self._accounts.rewind()
        self._start = self._new_audit()
        self._pass_end = None
        self._unaudited_height = self.height or 0

    def _new_audit(self) -> ChainAudit:
        return ChainAudit(rules=self._rules, accepted=self._accepted)

    def _recognise(self, plant: Plant, state: LedgerState) -> None:
        """Check that the ledger still has the audited chain, if its cluster may have been restarted."""
        self._may_have_restarted |= state.last_tick < self._last_tick
        self._last_tick = state.last_tick
        hashes = self._replicas.hashes
        audited_height = self.height
        if self._rewritten_height is not None:
            if hash_at(plant, self._rewritten_height) != hashes[self._rewritten_height]:
                self._note_rewritten(self._rewritten_height)
                return
            self._rewritten_height = None
            self._may_have_restarted = True
        self.contradiction = None
        if audited_height is None:
            self._may_have_restarted = False
            return
        if self._may_have_restarted:
            has_other_chain = self._replicas.has_other_chain(plant, state.tip.height)
            if has_other_chain and self._replicas.has_other_chain(plant, state.tip.height):
                self._note_rewritten(max(height for height in hashes if height <= state.tip.height))
                return
            self._may_have_restarted = has_other_chain is not False or state.tip.height < audited_height
        if state.tip.height < audited_height:
            text = f"the chain ends at block {state.tip.height:,}, but block {audited_height:,} was audited"
            self.contradiction = Contradiction(text, state.tip.height + 1, may_be_lag=True, stops_audit=False)

    def _note_rewritten(self, height: int) -> None:
        self._rewritten_height = height
        self.contradiction = Contradiction(
            f"block {height}: was rewritten since it was audited", height, is_confirmed=True
        )

    def _audit_to_tip(self, plant: Plant, state: LedgerState, audit: ChainAudit) -> Iterator[None]:
        is_new = audit.blocks == 0
        self._is_from_genesis = is_new and not self._newest_first
        height_before = self.height
        # Until genesis names its accounts, they are the nodes. Later lists of nodes may have others.
        self._accounts.columns = self._accounts.columns or list(state.node_tips)
        newest_height = state.tip.height - NEWEST_PAGES * page_blocks(state)
        if is_new and self._newest_first and newest_height > 0:
            yield from self._audit_new_blocks(plant, state, audit, 0)  # genesis has the layout of all blocks
            if audit.blocks <= newest_height:
                audit.skip_to(newest_height + 1)
                if newest_height > (height_before or 0):  # a repeated phase skips blocks that rounds have audited
                    self._unaudited_height = newest_height
        yield from self._audit_new_blocks(plant, state, audit, state.tip.height)
        if self._is_from_genesis:  # a run has read what a daemon had left for later
            self._unaudited_height = 0
        self._compare_tip(plant, state, audit)
        self.fork = self._replicas.check_forks(plant, state)
        if self.fork.status is CheckStatus.FAILED:
            self._note_damage({FORK: [self.fork.message]})
        self.latest = audit
        is_whole = is_new and not self.unaudited and not audit.skipped and audit.tip[0] >= (height_before or 0)
        self._is_tip_clean = not _by_check(audit) and not self._replicas.forked
        if is_whole and self._is_tip_clean and not self._damaged_bodies:
            self.damage = {}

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
        self._confirm(plant, state, ())
        audit.findings[Claim.CHAIN].append(text)
        self._note_damage(_by_check(audit))

    def _steps(self, plant: Plant, state: LedgerState) -> Iterator[bool]:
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
                    self.damage = {}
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
        entries = []
        for block in page:
            if checkpoints is not None and _is_checkpoint(block):
                checkpoints.append(audit.checkpoint())
            entry = audit.feed(block)
            height = audit.tip[0]
            entries.append(_Audited(height, block["hash"], entry, audit.supply))
            if hashes.get(height, block["hash"]) != block["hash"]:
                if is_contradicted(plant, page):
                    raise PlantUnavailableError(_TWO_ANSWERS.format(height_of(page[0])))
                self._note_rewritten(height)
                raise _RewrittenError
            if block.get("body") is None:
                self._pruned_height = max(self._pruned_height, height)
            elif audit.damaged_height != height:
                damaged_bodies.discard(height)
            elif len(damaged_bodies) < FINDINGS_MAX:
                damaged_bodies.add(height)
        if _by_check(audit) != findings_before:
            self._confirm(plant, state, page)
            self._note_damage(_by_check(audit))
        self._damaged_bodies = damaged_bodies
        self._follow(plant, page, entries, is_new=checkpoints is not None)

    def _follow(self, plant: Plant, page: Sequence[Block], entries: Sequence[_Audited], *, is_new: bool) -> None:
        """Keep the hashes of an audited page, and follow the accounts through it."""
        hashes = self._replicas.hashes
        executed_before = len(self._accounts.transactions.executed)
        if entries[0].height == 0:
            self._accounts.name_columns(page[0].get("body"))
        for height, digest, entry, supply in entries:
            if is_new or height in hashes:
                hashes[height] = digest
            # The accounts that a run takes over from a daemon may lack the older blocks.
            if is_new and (height > self._accounts.book.height or not self._is_from_genesis):
                self._accounts.add(height, entry, supply)
            else:
                self._accounts.add_old(height, entry)
        if len(self._accounts.transactions.executed) > executed_before and is_contradicted(plant, page):
            self._accounts.retract(executed_before)
            raise PlantUnavailableError(_TWO_ANSWERS.format(entries[0].height))

    def _confirm(self, plant: Plant, state: LedgerState, page: Sequence[Block]) -> None:
        """Raise `PlantUnavailableError` if the findings in a page may come from a wrong answer, or from two chains."""
        if page and is_contradicted(plant, page):
            raise PlantUnavailableError(_TWO_ANSWERS.format(height_of(page[0])))
        latest = plant.ledger()
        has_gone_back = latest.last_tick < state.last_tick  # or this answer is from a replica that is further behind
        if has_gone_back and self._replicas.has_other_chain(plant, latest.tip.height) is not False:
            raise PlantUnavailableError("the cluster may have been restarted during the audit of its ledger")

    def _note_damage(self, findings: Mapping[str, list[str]]) -> None:
        self._is_pass_clean = False
        self.damage = merged(self.damage, findings)


def _is_checkpoint(block: Block) -> bool:
    """Whether a round may start at this block: a tick, or any block of a chain that has no ticks."""
    header = block.get("header")
    return isinstance(header, Mapping) and (header.get("kind") == "tick" or header.get("tick") == 0)


def _by_check(audit: ChainAudit) -> dict[str, list[str]]:
    return {f"ledger.{claim}": list(texts) for claim, texts in audit.findings.items() if texts}


def merged(first: Mapping[str, list[str]], second: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """The findings of both, by the name of the check."""
    findings = dict(first)
    for name, texts in second.items():
        findings[name] = list(dict.fromkeys([*findings.get(name, ()), *texts]))[:FINDINGS_MAX]
    return findings
