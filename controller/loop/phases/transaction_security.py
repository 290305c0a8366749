"""Audits the plant's ledger by recomputing it, block by block, from the published byte format.

This is deliberately a second implementation, since an audit with the audited party's code proves nothing. It uses only
the format that QECS publishes for `GET /ledger/blocks`, and does not depend on how the ledger is stored.

- header hash = SHA-256(0x02 ‖ JSON of the header with sorted keys and no white space);
- leaf hash = SHA-256(0x00 ‖ leaf), inner node = SHA-256(0x01 ‖ left ‖ right), an odd last node moves up (RFC 6962);
- tick numbers of tick blocks increase, and a commit has the number of the tick before it;
- genesis and tick blocks: a leaf for each cluster, little-endian int64; commit blocks: one leaf, the entry's text;
- a tick's commit pays 1000 and burns 5; a single transaction burns half of its hundredth;
- emission is at most 0.0103·R·S0 + carry, R = α·max(0, ln(C_30/GT))/φ, and the unused rest is the next carry.

Source: docs/qecs/model.md section 1.
"""

import hashlib
import json
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from controller.loop.loop import ProcessedTick
from controller.loop.phases.session import Session, Ticking, judged, ticks
from controller.loop.plants.plant import CommitAnswer, LedgerState
from metrics.errors import PlantError
from metrics.observation import Capability, NodeId
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor_inputs import ProbeEnded, ProbeIntended
from state.machine.event import Phase

AMOUNT = 1000
BURN = 5
EMISSION_RATE = 0.0103
ALPHA_MAX = 2.0
ENTRY_MAX = 10**12  # so that no sum over a million nodes and no price exceeds 64 bits
GOLDEN_RATIO = (1 + math.sqrt(5)) / 2
COLUMNS = ("committed", "paid", "received", "emitted", "burned")
TOLERANCE_TOKENS = 1e-6
TOLERANCE_RELATIVE = 1e-9  # log differs in its last bit between processors
FINDINGS_MAX = 20
_CANONICAL = json.JSONEncoder(sort_keys=True, separators=(",", ":"), allow_nan=False)


class Claim(StrEnum):
    """The claims about a chain, each audited separately."""

    CHAIN = "chain"
    ROOTS = "roots"
    SUPPLY = "supply"
    BURN = "burn"
    EMISSION = "emission"


@dataclass(slots=True)
class ChainAudit:
    """An audit in progress: blocks are added in order from genesis on, findings are collected by claim."""

    # sentences by claim, at most `FINDINGS_MAX` each
    findings: dict[Claim, list[str]] = field(default_factory=lambda: {claim: [] for claim in Claim})
    blocks: int = 0  # blocks audited
    bodies: int = 0  # blocks that still had a body, and so could be recomputed
    tip: tuple[int, str] = (-1, "0" * 64)  # height and hash of the last block
    supply: int = 0  # supply after the last block
    supply_genesis: int = 0  # supply after the first block
    _bounds: list[int] = field(default_factory=list)
    _carry: float = 0.0
    _tick: int = 0

    def feed(self, block: Mapping[str, Any]) -> None:
        """Audit one block; an unreadable block is a finding against the chain."""
        height = self.tip[0] + 1
        try:
            self._audit(height, block["header"], str(block["hash"]), block.get("body"))
        except (LookupError, TypeError, ValueError, ArithmeticError, AttributeError, RecursionError) as error:
            self._find(Claim.CHAIN, height, f"cannot be read: {type(error).__name__} {error}")
            self.tip = (height, str(block.get("hash")))
        self.blocks += 1

    def _audit(self, height: int, header: Mapping[str, Any], digest: str, body: Mapping[str, Any] | None) -> None:
        self._chain(height, header, digest)
        if body is not None:
            self.bodies += 1
            self._body(height, header, body)
        self._supply(height, header)
        if header["kind"] == "tick":
            self._emission(height, header, body)
        elif header["emission"] != 0:
            self._find(Claim.EMISSION, height, f"a {header['kind']} block mints {header['emission']}")
        self.tip = (height, digest)
        self.supply = _whole(header, "supply")

    def _chain(self, height: int, header: Mapping[str, Any], digest: str) -> None:
        if header["height"] != height:
            self._find(Claim.CHAIN, height, f"states height {header['height']}")
        if header["previous_hash"] != self.tip[1]:
            self._find(Claim.CHAIN, height, "does not continue the previous block")
        if hashlib.sha256(b"\x02" + _CANONICAL.encode(header).encode("ascii")).hexdigest() != digest:
            self._find(Claim.CHAIN, height, "its hash does not match its header")
        kind, tick = header["kind"], _whole(header, "tick")
        if kind not in (("genesis",) if height == 0 else ("tick", "commit")):
            self._find(Claim.CHAIN, height, f"a {kind} block is not allowed here")
        if (height and tick < self._tick + (kind == "tick")) or (kind == "commit" and tick != self._tick):
            self._find(Claim.CHAIN, height, f"tick {tick} cannot follow tick {self._tick}")
        self._tick = tick

    def _body(self, height: int, header: Mapping[str, Any], body: Mapping[str, Any]) -> None:
        kind = header["kind"]
        if kind == "genesis":
            self._bounds = _whole_column(body, "cluster_bounds").tolist()
            balances = _whole_column(body, "balances", self._bounds[-1])
            leaves = [balances[a:b].tobytes() for a, b in self._spans()]
            self._expect(Claim.SUPPLY, height, "supply", header["supply"], int(balances.sum()))
        elif kind == "tick":
            flows = np.array([_whole_column(body, name, self._bounds[-1]) for name in COLUMNS])
            leaves = [flows[:, a:b].tobytes() for a, b in self._spans()]
            self._flows(height, header, flows)
        else:
            leaves = [str(body["entry"]).encode()]
            self._entry(height, header, json.loads(body["entry"]))
        if _merkle_root(leaves) != header["root"]:
            self._find(Claim.ROOTS, height, "its Merkle root does not match its entries")

    def _flows(self, height: int, header: Mapping[str, Any], flows: NDArray[np.int64]) -> None:
        """Compare the flows of a tick, int64[5, N] with the rows of `COLUMNS`, with each other and with the header."""
        committed, paid, received, emitted, burned = flows.sum(axis=1).tolist()
        self._expect(Claim.SUPPLY, height, "received", received, paid - burned)
        self._expect(Claim.EMISSION, height, "emission", header["emission"], emitted)
        self._expect(Claim.BURN, height, "burn", header["burn"], BURN * committed)
        of_node = dict(zip(COLUMNS, flows, strict=True))
        if not np.array_equal(of_node["burned"], BURN * of_node["committed"]):
            self._find(Claim.BURN, height, f"a node burned other than {BURN} tokens a commit")
        if not np.array_equal(of_node["paid"], AMOUNT * of_node["committed"]):
            self._find(Claim.SUPPLY, height, f"a node paid other than {AMOUNT} tokens a commit")

    def _entry(self, height: int, header: Mapping[str, Any], entry: Mapping[str, Any]) -> None:
        amount = _whole(entry, "amount")
        fee = amount // 100
        for name, stated in (("burn", header["burn"]), ("burned", entry["burned"])):
            self._expect(Claim.BURN, height, name, stated, fee // 2)
        self._expect(Claim.SUPPLY, height, "fee", entry["fee"], fee)
        self._expect(Claim.SUPPLY, height, "credited", entry["credited"], amount - fee // 2)

    def _supply(self, height: int, header: Mapping[str, Any]) -> None:
        supply, emission, burn = (_whole(header, name) for name in ("supply", "emission", "burn"))
        if burn < 0:
            self._find(Claim.BURN, height, f"burns {burn}, which mints")
        if height == 0:
            self.supply_genesis = supply
        else:
            self._expect(Claim.SUPPLY, height, "supply", supply, self.supply + emission - burn)

    def _emission(self, height: int, header: Mapping[str, Any], body: Mapping[str, Any] | None) -> None:
        names = ("coherence_30", "gas_target", "supply_genesis", "alpha", "carry")
        coherence, target, genesis, alpha, carry = (float.fromhex(header[name]) for name in names)
        if not (
            0.0 <= coherence <= 1.0 + TOLERANCE_RELATIVE
            and 0.0 < target <= 1.0 + TOLERANCE_RELATIVE
            and 0.0 <= alpha <= ALPHA_MAX
            and math.isfinite(carry)
        ):
            self._find(Claim.EMISSION, height, "its emission is based on impossible values")
            return
        rate = alpha * max(0.0, math.log(coherence / target)) / GOLDEN_RATIO if coherence > 0 else 0.0
        allowed = EMISSION_RATE * rate * genesis + carry
        slack = TOLERANCE_TOKENS + TOLERANCE_RELATIVE * abs(allowed)
        emission = int(header["emission"])
        if genesis != self.supply_genesis:
            self._find(Claim.EMISSION, height, f"states genesis supply {genesis:g}, not {self.supply_genesis}")
        if not 0 <= emission <= allowed + slack:
            self._find(Claim.EMISSION, height, f"mints {emission}, but {allowed:.3f} are allowed")
        if body is not None and 0 < emission < allowed - len(body["emitted"]) - 1:
            self._find(Claim.EMISSION, height, f"withholds more of {allowed:.3f} than rounding explains")
        if abs(carry - self._carry) > slack:
            self._find(Claim.EMISSION, height, f"carries {carry!r}, but {self._carry!r} was left over")
        self._carry = allowed - emission

    def _spans(self) -> list[tuple[int, int]]:
        return list(zip(self._bounds[:-1], self._bounds[1:], strict=True))

    def _expect(self, claim: Claim, height: int, name: str, stated: object, expected: int) -> None:
        if stated != expected:
            self._find(claim, height, f"{name} {stated}, recomputed {expected}")

    def _find(self, claim: Claim, height: int, text: str) -> None:
        if len(self.findings[claim]) < FINDINGS_MAX:
            self.findings[claim].append(f"block {height}: {text}")


def _whole(table: Mapping[str, Any], name: str) -> int:
    value = table[name]
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{name} is {value!r}, not a whole number")
    return value


def _whole_column(body: Mapping[str, Any], name: str, length: int | None = None) -> NDArray[np.int64]:
    """A column of `body`: whole numbers, none negative, one for each node."""
    column = body[name]
    if set(map(type, column)) - {int} or min(column, default=0) < 0 or max(column, default=0) > ENTRY_MAX:
        raise TypeError(f"{name} has values other than whole numbers from 0 to {ENTRY_MAX}")
    if length is not None and len(column) != length:
        raise ValueError(f"{name} has {len(column)} entries for {length} nodes")
    return np.array(column, dtype="<i8")


def _merkle_root(leaves: list[bytes]) -> str:
    level = [hashlib.sha256(b"\x00" + leaf).digest() for leaf in leaves]
    while len(level) > 1:
        paired = [hashlib.sha256(b"\x01" + a + b).digest() for a, b in zip(level[::2], level[1::2], strict=False)]
        level = paired + level[len(paired) * 2 :]
    return level[0].hex()


CREDITED = 995  # 1000 minus half of the fee of one per cent, which is burned
OVERDRAFT = 10**15
SENDERS_MAX = 3
# Fields that may differ between a first answer and its repetition.
VOLATILE = frozenset({"timestamp", "time", "replayed", "replay", "duplicate", "idempotent", "cached"})
NOT_TESTED = CheckResult("", CheckStatus.INCONCLUSIVE, "not tested, since no valid transaction was approved")
CLIENT_ERRORS = range(400, 500)


PROBES = ("good", "overdraft", "replay", "conflict", "malformed")  # later ones use the answers to earlier ones


class LedgerProbe:
    """The probes of one run.

    There are five probes, each with one correct answer: a valid transaction, an overdraft, an identical replay (the
    same answer, without a second execution), a replay of the id with other content, and malformed ones. They work with
    any server that accepts `POST /ledger/commit`. If balances can be read they are compared exactly.

    Args:
        session: the run.
        name: prefix of every account and transaction id, unique at the plant.
        required: whether the phase fails if the probes fail.
    """

    def __init__(self, session: Session, name: str, *, required: bool) -> None:
        self._session, self._plant = session, session.plant
        self._name = name
        self._required = required
        self._receiver = f"{name}/a"
        self._sender: str | None = None
        self._first: tuple[dict[str, object], CommitAnswer] | None = None

    def run(self) -> list[CheckResult]:
        """Run all probes."""
        checks = (self._good, self._overdraft, self._replay, self._conflict, self._malformed)
        results = []
        for name, check in zip(PROBES, checks, strict=True):
            try:
                result = check()
            except PlantError as error:
                result = CheckResult("", CheckStatus.ERROR, f"no valid answer: {error}")
            results.append(replace(result, name=f"ledger.probe.{name}", required=self._required))
        return results

    def undo(self) -> None:
        """Return the receiving account's balance; if that is refused, a few tokens remain, without a report."""
        if self._sender is not None:
            balance = self._balance(self._receiver)
            amount = CREDITED if balance is None else balance
            if amount > 0:
                self._plant.commit(self._transaction("undo", self._receiver, self._sender, amount))

    def _good(self) -> CheckResult:
        refusals = []
        for number, sender in enumerate(self._senders()):
            balance_before = self._balance(sender)
            transaction = self._transaction(f"good-{number}", sender, self._receiver, AMOUNT)
            answer = self._plant.commit(transaction)
            if answer.approved:
                self._sender, self._first = sender, (transaction, answer)
                return self._judge_good(answer)
            if answer.http_status not in CLIENT_ERRORS:
                return _judged(f"a good transaction was answered {answer.http_status} {answer.status!r}")
            if balance_before is not None and balance_before >= AMOUNT:
                return _judged(f"{sender} holds {balance_before} tokens, yet: {answer.reason}")
            refusals.append(f"{sender}: {answer.reason}")
        text = f"no account could pay ({'; '.join(refusals)}): name a funded one with plant.probe_sender"
        return CheckResult("", CheckStatus.INCONCLUSIVE, text)

    def _judge_good(self, answer: CommitAnswer) -> CheckResult:
        """An approval must name its transaction, and transfer the exact amount."""
        coherence, balance, problem = answer.body.get("C_system"), self._balance(self._receiver), ""
        is_number = isinstance(coherence, int | float) and not isinstance(coherence, bool) and math.isfinite(coherence)
        if not answer.body.get("tx_id"):
            problem = "approved without a tx_id"
        elif coherence is not None and not is_number:
            problem = f"C_system is {coherence!r}, not a number"
        elif balance not in (None, CREDITED):
            problem = f"the receiver holds {balance} tokens after {AMOUNT} were sent, not {CREDITED}"
        return _judged(problem, "approved, balances exact", balance, CREDITED)

    def _overdraft(self) -> CheckResult:
        sender = self._sender or self._senders()[0]
        answer = self._plant.commit(self._transaction("overdraft", sender, self._receiver, OVERDRAFT))
        return _refused(answer, f"{OVERDRAFT} tokens that {sender} cannot hold were")

    def _replay(self) -> CheckResult:
        if self._first is None:
            return NOT_TESTED
        transaction, first = self._first
        repeated = self._plant.commit(transaction)
        if (first.http_status, _lasting(first)) != (repeated.http_status, _lasting(repeated)):
            evidence = {"first": dict(first.body), "again": dict(repeated.body)}
            return replace(_judged("an identical replay got another answer than the first time"), evidence=evidence)
        balance, problem = self._balance(self._receiver), ""
        if balance not in (None, CREDITED):
            problem = f"the receiver holds {balance} tokens after the replay, not {CREDITED}: it was executed twice"
        return _judged(problem, "same answer, executed once", balance, CREDITED)

    def _conflict(self) -> CheckResult:
        if self._first is None:
            return NOT_TESTED
        answer = self._plant.commit({**self._first[0], "amount": AMOUNT + 1})
        return _refused(answer, "a used id with other content was", 409)

    def _malformed(self) -> CheckResult:
        valid = self._transaction("malformed", self._sender or self._senders()[0], self._receiver, AMOUNT)
        attempts: dict[str, Mapping[str, object]] = {
            "without an amount": {name: value for name, value in valid.items() if name != "amount"},
            "with a negative amount": {**valid, "id": f"{valid['id']}-negative", "amount": -AMOUNT},
            "with a textual amount": {**valid, "id": f"{valid['id']}-text", "amount": "much"},
            "with half a token": {**valid, "id": f"{valid['id']}-half", "amount": 0.5},
        }
        answers = {description: self._plant.commit(transaction) for description, transaction in attempts.items()}
        accepted = [
            f"{description}: {answer.http_status} {answer.status!r}"
            for description, answer in answers.items()
            if answer.http_status not in CLIENT_ERRORS
        ]
        problem = f"malformed transactions were not refused: {'; '.join(accepted)}" if accepted else ""
        return _judged(problem, f"{len(attempts)} malformed ones refused", len(accepted), 0)

    def _senders(self) -> list[str]:
        """Accounts that may be able to pay: the configured one, else a node, else a test account."""
        configured = self._session.config.plant.probe_sender
        if configured is not None:
            return [configured]
        return self._session.serving()[:SENDERS_MAX] or [f"{self._name}/s", "node-0000"]

    def _balance(self, account: str) -> int | None:
        """The balance of an account; None if the plant does not show its ledger."""
        return self._plant.balance(account) if self._session.offers(Capability.LEDGER) else None

    def _transaction(self, step: str, sender: str, receiver: str, amount: int) -> dict[str, object]:
        return {"id": f"{self._name}/{step}", "sender": sender, "receiver": receiver, "amount": amount}


def _judged(
    problem: str, text: str = "", observed: float | str | None = None, threshold: float | None = None
) -> CheckResult:
    """The result of a probe, which gets its name later: failed if there is a problem, else passed with `text`."""
    return judged("", problem, problem or text, observed, threshold)


def _refused(answer: CommitAnswer, transaction: str, expected: int | None = None) -> CheckResult:
    """Check that an invalid transaction was refused."""
    problem = "" if answer.http_status in CLIENT_ERRORS else f"{transaction} answered {answer.status!r}"
    return _judged(problem, f"refused: {answer.reason}", answer.http_status, expected)


def _lasting(answer: CommitAnswer) -> dict[str, object]:
    """The fields of an answer that a repetition must have as well."""
    return {name: value for name, value in answer.body.items() if name not in VOLATILE}


WINDOW_TICKS = 45  # ΔH compares 30-tick averages over 10 ticks
SPIKE_TICKS = 3  # with N = 5 a healthy system may have a single one
STRESS_TRANSACTIONS = 1000
STRESS_AMOUNT = 20
STRESS_PER_TICK = 100
PAGE_BLOCKS = 500
_CLAIMS = {
    Claim.CHAIN: "every block continues the previous one",
    Claim.ROOTS: "every Merkle root matches its entries",
    Claim.SUPPLY: "supply is conserved to the token",
    Claim.BURN: "every burn follows the rule",
    Claim.EMISSION: "every emission follows the rule",
}


def transactions(session: Session) -> Ticking[PhaseResult]:
    """Run the phase: observe entropy and cost, test and load the live ledger, then audit all of it."""
    started_s = session.loop.now_s
    observed = yield from ticks(WINDOW_TICKS)
    checks = yield from _live_ledger(session)
    checks += yield from _audits(session)
    checks.append(session.may_recover(_entropy(session, observed)))
    checks.append(_action_cost(session, observed))
    return PhaseResult(Phase.PHASE_II, tuple(checks), started_s, session.loop.now_s)


def _live_ledger(session: Session) -> Ticking[list[CheckResult]]:
    """Probes and stress test, if the plant accepts transactions and they are allowed."""
    only_commits = not session.offers(Capability.LEDGER)
    names = [f"ledger.probe.{name}" for name in PROBES]
    if not session.offers(Capability.COMMIT):
        return [_skipped(name, "the plant accepts no transactions") for name in names]
    if session.dry_run or not session.config.plant.allow_probes:
        leave = "a dry run makes none" if session.dry_run else "allow them with --allow-probes"
        skipped = [_skipped(name, f"probes move real tokens: {leave}") for name in names]
        return [replace(check, required=only_commits, only_reported=session.dry_run) for check in skipped]
    prefix = f"probe/{session.run_id}"
    undo = {"do": "return the probe accounts' balances", "accounts": ["a", "b", "s", "stress"]}
    session.loop.submit(ProbeIntended("ledger", undo))
    probe = LedgerProbe(session, prefix, required=only_commits)
    checks = probe.run()
    if not only_commits and session.offers(Capability.NODES):
        checks.append((yield from _stress(session, f"{prefix}/stress")))
    try:
        probe.undo()
        undo_result: object = "undone"
    except PlantError as error:
        undo_result = f"not undone: {error}"
    session.loop.submit(ProbeEnded("ledger", {"checks": {c.name: c.status for c in checks}, "undo": undo_result}))
    return checks


def _stress(session: Session, account: str) -> Ticking[CheckResult]:
    """A thousand transactions from a test account to nodes of every cluster, with exact amounts."""
    name, started_s = "ledger.stress", session.loop.now_s
    payers = _one_of_each_cluster(session)
    if not payers:
        return _skipped(name, "the plant has no node in service")
    share = math.ceil(STRESS_TRANSACTIONS * STRESS_AMOUNT * 1.1 / len(payers))
    refused: list[str] = []

    def pay(key: str, sender: str, receiver: str, amount: int) -> None:
        transaction = {"id": f"{account}/{key}", "sender": sender, "receiver": receiver, "amount": amount}
        answer = session.plant.commit(transaction)
        if not answer.approved:
            refused.append(f"{transaction['id']}: {answer.reason}")

    try:
        for number, payer in enumerate(payers):
            pay(f"fund-{number}", payer, account, share)
        expected = session.plant.balance(account) - STRESS_TRANSACTIONS * STRESS_AMOUNT
        for number in range(STRESS_TRANSACTIONS):
            pay(str(number), account, payers[number % len(payers)], STRESS_AMOUNT)
            if number % STRESS_PER_TICK == STRESS_PER_TICK - 1:
                yield
        balance = session.plant.balance(account)
        if balance:
            pay("undo", account, payers[0], balance)
    except PlantError as error:
        return CheckResult(name, CheckStatus.ERROR, str(error), required=False)
    text = f"{STRESS_TRANSACTIONS} transactions over {len(payers)} clusters, exact to the token"
    if has_failed := bool(refused) or balance != expected:
        text = f"{len(refused)} refused ({refused[:1]}), {balance} tokens left instead of {expected}"
    evidence = {"clusters": len(payers), "refused": len(refused), "left": balance, "expected": expected}
    took_s = session.loop.now_s - started_s
    return judged(name, has_failed, text, balance, expected, "tokens", evidence, required=False, duration_s=took_s)


def _one_of_each_cluster(session: Session) -> list[NodeId]:
    topology, serving = session.loop.topology, set(session.serving())
    if topology is None:
        return []
    pairs = zip(topology.nodes, topology.cluster_of, strict=True)
    node_by_cluster = {int(cluster): node for node, cluster in pairs if node in serving}
    return [node_by_cluster[cluster] for cluster in sorted(node_by_cluster)]


def _audits(session: Session) -> Ticking[list[CheckResult]]:
    """Recompute the whole chain, compare every node's latest block, and the supply with the balances."""
    names = [*(f"ledger.{claim}" for claim in Claim), "ledger.fork"]
    if not session.offers(Capability.LEDGER):
        return [_skipped(name, "the plant does not show its ledger") for name in names]
    try:
        state = session.plant.ledger()
        audit = yield from _audit_chain(session, state.tip.height)
    except PlantError as error:
        return [CheckResult(name, CheckStatus.ERROR, str(error)) for name in names]
    _compare(audit, state)
    return [*(_claim(audit, claim) for claim in Claim), _fork(state)]


def _audit_chain(session: Session, height: int) -> Ticking[ChainAudit]:
    """The chain up to `height`, its end at the start of the audit; a long one takes several ticks."""
    audit, began_s = ChainAudit(), time.monotonic()
    while audit.blocks <= height:
        if time.monotonic() - began_s > session.turn_s:
            yield
            while session.loop.backlog:  # process the waiting ticks in the same turn
                yield
            began_s = time.monotonic()
        page = session.plant.blocks(audit.blocks, min(PAGE_BLOCKS, height + 1 - audit.blocks))
        if not page:
            audit.findings[Claim.CHAIN].append(f"block {audit.blocks}: is missing below the tip at {height}")
            break
        for block in page:
            audit.feed(block)
    return audit


def _compare(audit: ChainAudit, state: LedgerState) -> None:
    """Compare the audited chain with the plant's other data."""
    if audit.tip != (state.tip.height, state.tip.hash):
        audit.findings[Claim.CHAIN].append(f"the chain ends in {audit.tip[1][:12]}, the tip is {state.tip.hash[:12]}")
    if audit.supply != state.supply:
        audit.findings[Claim.SUPPLY].append(f"the chain has {audit.supply} tokens, the plant reports {state.supply}")
    if state.balances_total != state.supply:
        difference = state.balances_total - state.supply
        audit.findings[Claim.SUPPLY].append(f"balances differ from the supply by {difference} tokens")


def _claim(audit: ChainAudit, claim: Claim) -> CheckResult:
    findings = audit.findings[claim]
    evidence: dict[str, object] = {"blocks": audit.blocks, "bodies": audit.bodies, "findings": findings}
    text = "; ".join(findings[:3]) or f"{_CLAIMS[claim]} ({audit.blocks} blocks recomputed)"
    return judged(f"ledger.{claim}", findings, text, len(findings), 0, "findings", evidence)


def _fork(state: LedgerState) -> CheckResult:
    different = sorted(node for node, tip in state.node_tips.items() if tip != state.tip)
    nodes, evidence = len(state.node_tips), {"nodes": len(state.node_tips), "apart": different[:20]}
    if not nodes:
        text = "no node reports its latest block"
        return CheckResult("ledger.fork", CheckStatus.INCONCLUSIVE, text, evidence=evidence)
    text = f"all {nodes} nodes have the same tip"
    if different:
        text = f"{len(different)} of {nodes} nodes have a different chain: {', '.join(different[:5])}"
    return judged("ledger.fork", different, text, len(different), 0, "nodes", evidence)


def _entropy(session: Session, observed: Sequence[ProcessedTick]) -> CheckResult:
    """|ΔH| may exceed its limit for a single tick or two only."""
    values = _known(observed, "delta_entropy")
    limit = session.record.catalogue["delta_entropy"].limit
    if limit is None or not values:
        return _skipped("kpi.delta_entropy", "the plant publishes no ΔH")
    spikes = sum(abs(value) > limit.healthy for value in values)
    worst = max(abs(value) for value in values)
    text = f"|ΔH| at most {worst:.5f}, above {limit.healthy:g} in {spikes} of {len(values)} ticks"
    return judged("kpi.delta_entropy", spikes >= SPIKE_TICKS, text, worst, limit.healthy, "nat", required=False)


def _action_cost(session: Session, observed: Sequence[ProcessedTick]) -> CheckResult:
    """I_eff within its budget over the window, with its components; only reported, because healing handles it."""
    values = _known(observed, "action_cost")
    limit = session.record.catalogue["action_cost"].limit
    if limit is None or not values:
        return _skipped("kpi.action_cost", "the plant publishes no I_eff")
    mean = sum(values) / len(values)
    kpis = observed[-1].observation.kpis
    parts = {name: value for name, value in kpis.items() if name.startswith("cost_") and math.isfinite(value)}
    text = f"I_eff {mean:.4f} over {len(values)} ticks, its budget is {limit.healthy:g}"
    evidence: dict[str, object] = {"components": parts}
    return judged(
        "kpi.action_cost",
        mean > limit.healthy,
        text,
        mean,
        limit.healthy,
        "1",
        evidence,
        required=False,
        only_reported=True,
    )


def _known(observed: Sequence[ProcessedTick], name: str) -> list[float]:
    values = (item.observation.kpis.get(name, math.nan) for item in observed)
    return [value for value in values if math.isfinite(value)]


def _skipped(name: str, reason: str) -> CheckResult:
    return CheckResult(name, CheckStatus.SKIPPED, reason, required=False)
