"""Probes a live ledger with valid and invalid transactions, for Phase II.

A wrong approval always fails its probe. A refusal proves something only if the same ledger approves valid transactions,
because a ledger that misses a field refuses everything.

The probes stop at the first surprise. A ledger that has moved a wrong amount, or has executed a forbidden transaction,
would do further harm with the next one.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from fractions import Fraction

from controller.cluster.ledger import fees
from controller.cluster.ledger.amounts import printed, units
from controller.cluster.ledger.check_results import OTHER_RULES
from controller.cluster.phases.findings import StandingFindings
from controller.cluster.support import MOVED_MORE, PROBE_CHECKS, PROBES
from controller.config.ledger_settings import LedgerSettings
from controller.loop.phases.session import Session, Ticking, judged
from controller.runtime.plant import CommitAnswer, Tokens
from metrics.errors import PlantError, PlantRefusedError, UnsupportedError
from metrics.observation import Capability
from state.exit_codes import CheckResult, CheckStatus

AMOUNT_MIN = 1000
FLAT_FEES = 20  # that a probe's amount is worth at least, so that its receiver can pass it on
OVERDRAFT = 10**15
SENDERS_MAX = 3
LAG_TICKS = 60  # for which the probes wait until a balance shows their payment
# Fields that may differ between a first answer and its repetition.
VOLATILE = frozenset({"timestamp", "time", "replayed", "replay", "duplicate", "idempotent", "cached", "C_system"})
NOT_TESTED = CheckResult("", CheckStatus.INCONCLUSIVE, "not tested, since no valid transaction was approved")
NOT_SHOWN = f"the ledger approved a payment, but its balances do not show that after {LAG_TICKS} ticks"
_ANY_FEES = LedgerSettings(fee_share=0.0, unchecked=("fees",))  # a list states the fee of each transaction itself
_COHERENT: dict[str, object] = {"state": {"cs": 1.0}}  # the ledger module of QECS v1.5 refuses a payment without it
_ADD_FIELDS = "If the ledger needs further fields, add them to [plant.probe_fields]"

_Probe = Callable[[], CheckResult | Ticking[CheckResult]]


def probe_transaction(session: Session, name: str, sender: str, receiver: str, amount: int) -> dict[str, object]:
    """A transaction with the id `name`, and with the configured further fields."""
    return {**session.config.plant.probe_fields, "id": name, "sender": sender, "receiver": receiver, "amount": amount}


def awaited_balance(session: Session, account: str, is_outdated: Callable[[Tokens], bool]) -> Ticking[Tokens]:
    """The balance of an account, once it is no earlier one from a replica that lags, or after `LAG_TICKS`."""
    balance = session.plant.balance(account)
    for _ in range(LAG_TICKS):
        if not is_outdated(balance):
            break
        yield
        balance = session.plant.balance(account)
    return balance


class LedgerProbe:
    """The probes of one run.

    There are five probes: a valid transaction, an overdraft, an identical replay, which must not be executed again, a
    replay of the id with other content, and malformed ones. They work with any server that accepts
    `POST /ledger/commit`. If balances can be read they are compared exactly.

    Args:
        session: the run.
        name: prefix of every account and transaction id, unique at the plant.
        required: whether the phase needs a result of the probes.
        findings: gets each result at once; None in a run.

    Attributes:
        surprise: why no further transaction may be sent; "" if there is no reason.
        has_moved_more: whether a payment has given its receiver more than was sent. It is then not paid back.
    """

    def __init__(
        self, session: Session, name: str, *, required: bool, findings: StandingFindings | None = None
    ) -> None:
        self.surprise = ""
        self.has_moved_more = False
        self._findings = findings
        self._session = session
        self._plant = session.plant
        self._is_list = session.offers(Capability.LEDGER) and not session.plant.info.has_chain
        self._rules = _ANY_FEES if self._is_list else session.config.ledger
        self._amount = max(AMOUNT_MIN, FLAT_FEES * self._rules.fee_flat)
        self._credited = fees.payment(self._rules, self._amount).credited
        self._name = name
        self._required = required
        self._receiver = f"{name}/a"
        self._twin = f"{name}/b"  # gets the same payment as the receiver, without its replay
        self._sender = self._senders()[0]
        self._first: tuple[dict[str, object], CommitAnswer] | None = None  # the valid transaction that was approved
        self._gains = defaultdict[str, Tokens](int)  # by account, from the approved payments
        self._received: Tokens | None = None  # the receiver's balance after the valid transaction, if it is shown
        self._lag_ticks = 0  # until it was shown
        self._has_stopped_approving = False
        self._has_static_wallets = False  # then only the audit shows what a transaction has done

    def run(self) -> Ticking[list[CheckResult]]:
        """Run the probes. They take ticks only if the ledger's balances lag."""
        checks: tuple[_Probe, ...] = (self._good, self._overdraft, self._replay, self._conflict, self._malformed)
        probes = dict(zip(PROBES, checks, strict=True))
        with suppress(PlantError):  # the probes report a ledger that does not answer
            self._has_static_wallets = self._is_list and self._plant.ledger().has_static_wallets
        # A replay moves no wallet there, so it comes before an overdraft can stop the probes.
        order = dict.fromkeys((PROBES[0], "replay", *PROBES) if self._has_static_wallets else PROBES)
        results = {}
        for name in order:
            results[name] = yield from self._run_probe(name, probes[name])
        if results["replay"].status is CheckStatus.PASSED and not self._session.offers(Capability.LEDGER):
            replay = results["replay"]
            if all(result.status is CheckStatus.PASSED for result in results.values()):
                results["replay"] = yield from self._run_probe("replay", lambda: self._count_executions(replay))
            else:
                text = f"{replay.message}, but a second execution shows only if the other probes pass"
                results["replay"] = _inconclusive(text)
        if self._first is None or self._has_stopped_approving:
            for name in PROBES[1:]:
                if results[name].status is CheckStatus.PASSED:
                    results[name] = _inconclusive("a refusal proves nothing while valid transactions are refused too")
        named_results = zip(PROBE_CHECKS, map(results.__getitem__, PROBES), strict=True)
        return [
            replace(result, name=name, required=self._required and result.required) for name, result in named_results
        ]

    def undo(self) -> None:
        """Pay back what the probes have moved; if that is refused, a few tokens remain, without a report."""
        if self.has_moved_more:  # the same would happen on the way back
            return
        for step, account in (("undo", self._receiver), ("undo-twin", self._twin)):
            if account not in self._gains:
                continue
            amount = self._balance(account) or self._gains[account]  # a replica that lags shows none
            if (returned := fees.spendable(self._rules, amount)) > 0:
                self._pay(step, account, self._sender, returned)
            elif amount < 0:
                self._pay(step, self._sender, account, math.floor(-amount))

    def _run_probe(self, name: str, probe: _Probe) -> Ticking[CheckResult]:
        if self.surprise:
            return _inconclusive(f"not sent, since {self.surprise}")
        result = replace((yield from _attempt(probe)), name=PROBE_CHECKS[PROBES.index(name)])
        if result.status in (CheckStatus.FAILED, CheckStatus.ERROR):
            self.surprise = f"{result.name} has not passed"
        if self._findings is not None:
            self._findings.note_probe(result)
        return result

    def _good(self) -> Ticking[CheckResult]:
        reasons = []
        for number, sender in enumerate(self._senders()):
            balance_before = self._balance(sender)
            payment = (f"good-{number}", sender, self._receiver, self._amount)
            answer = self._pay(*payment)
            if answer.approved:
                self._sender = sender
                self._first = (self._transaction(*payment), answer)
                return (yield from self._judge_good(answer))
            if not answer.is_refused:
                return _judged(f"a good transaction was answered {answer.http_status} {answer.status!r}")
            if balance_before is not None and balance_before >= self._amount and not self._is_list:
                return _judged(f"{sender} holds {_printed(balance_before)} tokens, yet: {answer.reason}. {_ADD_FIELDS}")
            reasons.append(f'"{answer.reason}"')
        return _inconclusive(
            f"the ledger refused a valid transaction with {' and '.join(dict.fromkeys(reasons))}. {_ADD_FIELDS}. "
            "If it needs an account with tokens, name one in plant.probe_sender"
        )

    def _judge_good(self, answer: CommitAnswer) -> Ticking[CheckResult]:
        """An approval must name its transaction, and transfer the exact amount."""
        if self._shows_balances():
            self._received = yield from awaited_balance(self._session, self._receiver, self._is_still_empty)
        coherence = answer.body.get("C_system")
        balance = self._received
        problem = ""
        is_number = isinstance(coherence, int | float) and not isinstance(coherence, bool) and math.isfinite(coherence)
        least, most = (1, self._amount) if "fees" in self._rules.unchecked else (self._credited, self._credited)
        most_minted = fees.minted_max(self._rules)
        if not answer.body.get("tx_id"):
            problem = "approved without a tx_id"
        elif coherence is not None and not is_number:
            problem = f"C_system is {coherence!r}, not a number"
        elif balance == 0:
            self.surprise = NOT_SHOWN
            return _inconclusive(NOT_SHOWN)
        elif balance is not None and not least <= balance <= most + most_minted:
            sent = f"after {self._amount} were sent, not {self._credited}"
            problem = f"the receiver holds {_printed(balance)} tokens {sent}. {OTHER_RULES}"
        precision = "exact" if balance == least == most else "within the declared rules"
        text = "approved; the ledger shows no balances" if balance is None else f"approved, balances {precision}"
        self.has_moved_more = balance is not None and balance > self._amount + most_minted
        result = _judged(problem, text, balance, self._credited)
        return replace(result, evidence={MOVED_MORE: True}) if self.has_moved_more else result

    def _is_still_empty(self, balance: Tokens) -> bool:
        self._lag_ticks += balance == 0
        return balance == 0

    def _overdraft(self) -> CheckResult:
        answer = self._pay("overdraft", self._sender, self._receiver, OVERDRAFT)
        if answer.is_refused and (balance := self._received):
            # A limit on amounts would refuse the huge one too, without a look at the balance.
            small = self._pay("overdraft-small", self._receiver, self._sender, math.floor(balance) + 1)
            if not small.is_refused:
                return _refused(small, f"more than its {_printed(balance)} tokens from {self._receiver} were")
        return _refused(answer, f"{OVERDRAFT} tokens that {self._sender} cannot hold were")

    def _replay(self) -> Ticking[CheckResult]:
        if self._first is None:
            return NOT_TESTED
        transaction, first = self._first
        repeated = self._plant.commit(transaction)
        if not repeated.is_refused and (not repeated.approved or _lasting(first) != _lasting(repeated)):
            evidence = {"first": dict(first.body), "again": dict(repeated.body)}
            return replace(_judged("an identical replay got a different answer than the first time"), evidence=evidence)
        text = f"refused: {repeated.reason}" if repeated.is_refused else "same answer"
        if self._has_static_wallets:
            return CheckResult(
                "", CheckStatus.SKIPPED, f"{text}; ledger.repeats says whether it was executed again", required=False
            )
        if self._received is None:
            return _judged("", text, None, self._credited)
        for _ in range(2 * self._lag_ticks):  # a second execution would show as late as the first
            yield
        balance = yield from awaited_balance(self._session, self._receiver, lambda balance: balance == 0)
        problem = ""
        if balance not in (0, self._received):
            change = f"{_printed(self._received)} tokens to {_printed(balance)}"
            problem = f"the replay changed the receiver's {change}: it was executed twice"
        return _judged(problem, f"{text}, executed once", balance, self._credited)

    def _count_executions(self, replay: CheckResult) -> CheckResult:
        """Judge the replay at a ledger that shows no balances, by how much its receiver can spend.

        These valid payments come last, so they also show whether the ledger has stopped approving anything.
        """
        needs_one_payment = self._amount // 2  # amounts that a new account can spend after it has been paid so often
        needs_two_payments = self._amount + needs_one_payment
        has_more = self._pay("spend-two", self._receiver, self._sender, needs_two_payments).approved
        if not has_more and self._pay("spend-one", self._receiver, self._sender, needs_one_payment).approved:
            return replace(replay, message=f"{replay.message}, executed once")
        funding = self._pay("fund-twin", self._sender, self._twin, self._amount)
        if not has_more and not funding.approved:
            self._has_stopped_approving = True
            return _inconclusive(f'the ledger approved one valid transaction, and refused the next: "{funding.reason}"')
        can_compare = has_more and funding.approved
        if can_compare and self._pay("spend-twin", self._twin, self._sender, needs_two_payments).is_refused:
            return _judged(
                f"the receiver of {self._amount} tokens could spend {needs_two_payments}: it was executed twice"
            )
        return replace(replay, message=f"{replay.message}; this ledger does not show whether it was executed again")

    def _conflict(self) -> CheckResult:
        if self._first is None:
            return NOT_TESTED
        # A small amount, so that a lack of tokens is not the reason for the refusal.
        answer = self._plant.commit({**self._first[0], "amount": self._amount // 10})
        return _refused(answer, "a used id with other content was", 409)

    def _malformed(self) -> CheckResult:
        valid = self._transaction("malformed", self._sender, self._receiver, self._amount)
        attempts: dict[str, Mapping[str, object]] = {
            "without an amount": {name: value for name, value in valid.items() if name != "amount"},
            "with a negative amount": {**valid, "id": f"{valid['id']}-negative", "amount": -self._amount},
            "with a textual amount": {**valid, "id": f"{valid['id']}-text", "amount": "much"},
        }
        for description, transaction in attempts.items():
            answer = self._plant.commit(transaction)
            if not answer.is_refused:
                problem = f"a transaction {description} was not refused: {answer.http_status} {answer.status!r}"
                return _judged(problem, "", 1, 0)
        return _judged("", f"{len(attempts)} malformed ones refused", 0, 0)

    def _senders(self) -> list[str]:
        """Accounts that may be able to pay: the configured one, else a node, else a test account."""
        configured = self._session.config.plant.probe_sender
        if configured is not None:
            return [configured]
        return self._session.serving()[:SENDERS_MAX] or [f"{self._name}/s", "node-0000"]

    def _balance(self, account: str) -> Tokens | None:
        """The balance of an account; None if the plant does not show its ledger."""
        return self._plant.balance(account) if self._shows_balances() else None

    def _shows_balances(self) -> bool:
        return self._session.offers(Capability.LEDGER) and not self._has_static_wallets

    def _pay(self, step: str, sender: str, receiver: str, amount: int) -> CommitAnswer:
        answer = self._plant.commit(self._transaction(step, sender, receiver, amount))
        if answer.approved:
            payment = fees.payment(self._rules, amount)
            self._gains[sender] -= payment.debited
            self._gains[receiver] += payment.credited
        return answer

    def _transaction(self, step: str, sender: str, receiver: str, amount: int) -> dict[str, object]:
        transaction = probe_transaction(self._session, f"{self._name}/{step}", sender, receiver, amount)
        return _COHERENT | transaction if self._has_static_wallets else transaction


def _attempt(probe: _Probe) -> Ticking[CheckResult]:
    """The result of a probe, also if the server lacks the route, forbids it, or gives no valid answer."""
    try:
        result = probe()
        return result if isinstance(result, CheckResult) else (yield from result)
    except (UnsupportedError, PlantRefusedError) as error:
        return CheckResult("", CheckStatus.SKIPPED, str(error))
    except PlantError as error:
        return CheckResult("", CheckStatus.ERROR, f"no valid answer: {error}")


def _inconclusive(text: str) -> CheckResult:
    return CheckResult("", CheckStatus.INCONCLUSIVE, text)


def _judged(
    problem: str, text: str = "", observed: Tokens | None = None, threshold: Tokens | None = None
) -> CheckResult:
    """The result of a probe, which gets its name later: failed if there is a problem, else passed with `text`."""
    numbers = (float(value) if isinstance(value, Fraction) else value for value in (observed, threshold))
    return judged("", problem, problem or text, *numbers)


def _printed(amount: Tokens) -> str:
    return printed(units(amount))


def _refused(answer: CommitAnswer, transaction: str, expected: int | None = None) -> CheckResult:
    """Check that an invalid transaction was refused."""
    problem = "" if answer.is_refused else f"{transaction} answered {answer.status!r}"
    return _judged(problem, f"refused: {answer.reason}", answer.http_status, expected)


def _lasting(answer: CommitAnswer) -> dict[str, object]:
    """The fields of an answer that a repetition must have as well."""
    return {name: value for name, value in answer.body.items() if name not in VOLATILE}
