"""Phase II: probes and loads the live ledger, audits all of it, and judges entropy and action cost."""

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace

from controller.cluster.ledger.chain_audit import AMOUNT
from controller.cluster.ledger.ledger_audit import LEDGER_CHECKS, LedgerAuditor
from controller.loop.loop import ProcessedTick
from controller.loop.phases.session import Session, Ticking, judged, ticks
from controller.plant import CommitAnswer
from metrics.errors import PlantError
from metrics.observation import Capability, NodeId
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor_inputs import ProbeEnded, ProbeIntended
from state.machine.event import Phase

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
            return replace(_judged("an identical replay got a different answer than the first time"), evidence=evidence)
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
SPIKE_FACTOR = 2.0  # times the limit of ΔH, which healthy clusters of 10 nodes exceed by up to two thirds
SPIKE_TICKS = 3  # with N = 5 a healthy system may have a single one
STRESS_TRANSACTIONS = 1000
STRESS_AMOUNT = 20
STRESS_PER_TICK = 100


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
    """Audit the whole ledger, up to its tip at the start of the audit; a long chain takes several ticks."""
    if not session.offers(Capability.LEDGER):
        return [_skipped(name, "the plant does not show its ledger") for name in LEDGER_CHECKS]
    auditor = session.auditor or LedgerAuditor()
    began_s = time.monotonic()
    try:
        for _ in auditor.audit_all(session.plant):
            if time.monotonic() - began_s > session.turn_s:
                yield
                while session.loop.backlog:  # process the waiting ticks in the same turn
                    yield
                began_s = time.monotonic()
    except PlantError as error:
        return [CheckResult(name, CheckStatus.ERROR, str(error)) for name in LEDGER_CHECKS]
    return auditor.results


def _entropy(session: Session, observed: Sequence[ProcessedTick]) -> CheckResult:
    """|ΔH| may exceed its limit for a single tick or two only; a slight excess is left to governing."""
    values = _known(observed, "delta_entropy")
    limit = session.record.catalogue["delta_entropy"].limit
    if limit is None or not values:
        return _skipped("kpi.delta_entropy", "the plant publishes no ΔH")
    spikes = sum(abs(value) > limit.healthy for value in values)
    worst = max(abs(value) for value in values)
    text = f"|ΔH| at most {worst:.5f}, above {limit.healthy:g} in {spikes} of {len(values)} ticks"
    has_failed = spikes >= SPIKE_TICKS
    is_slight = sum(abs(value) > SPIKE_FACTOR * limit.healthy for value in values) < SPIKE_TICKS
    result = judged("kpi.delta_entropy", has_failed, text, worst, limit.healthy, "nat", required=False)
    return replace(result, only_reported=True) if has_failed and is_slight else result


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
