"""Words what the audit of a ledger has found and has covered, as the results of its checks."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from controller.cluster.ledger.accounts import ACCOUNT_CHECKS, BALANCES, AccountAudit
from controller.cluster.ledger.amounts import named
from controller.cluster.ledger.chain_audit import RULES, ChainAudit, Claim
from controller.cluster.ledger.chain_history import ChainHistory
from controller.cluster.ledger.list_history import ListHistory
from controller.cluster.ledger.replicas import FORK
from controller.cluster.ledger.transaction_rules import EMISSION, OVERDRAFT, REPEATS, SUPPLY
from controller.runtime.plant import LedgerState
from controller.runtime.suggestions import joined
from state.exit_codes import TAKEN_ON_TRUST, CheckResult, CheckStatus

ENTRIES = "ledger.entries"
LEDGER_CHECKS = (*(f"ledger.{claim}" for claim in Claim), FORK, *ACCOUNT_CHECKS)  # of every ledger
AUDIT_CHECKS = (*LEDGER_CHECKS, ListHistory.check, ENTRIES)  # with those that only a list has
OTHER_RULES = "If the ledger has other rules, declare them in [ledger]"
NO_HASHES = "the ledger is a list without hashes, so IACE cannot see a rewritten past from before its first audit"
STATIC_WALLETS = "the server's wallets do not follow its commits, so IACE takes them as the opening balances"
NO_ENTRIES = "the ledger shows no executed transaction, so there is nothing to audit"
_FINDINGS_SHOWN = 3
_CLAIMS = {
    Claim.CHAIN: "every block continues the previous one",
    Claim.ROOTS: "every Merkle root matches its entries",
    Claim.SUPPLY: "supply is conserved to the token",
    Claim.BURN: "every fee and every burn follows the rule",
    Claim.EMISSION: "every emission follows the rule",
}


def results(
    history: ChainHistory | ListHistory,
    accounts: AccountAudit,
    findings: Mapping[str, list[str]],
    state: LedgerState,
    *,
    doubt: str,
    trusted: Sequence[str],
) -> list[CheckResult]:
    """The result of each check. `doubt` is why the balances can neither pass nor fail, if there is a reason."""
    if isinstance(history, ChainHistory):
        checks = [*(claim_result(history.latest, claim) for claim in Claim), history.fork]
    else:
        checks = _list_results(history, accounts)
    checks += [_account_result(accounts, name, state.tip.height) for name in ACCOUNT_CHECKS]
    by_name = {check.name: check for check in checks}
    if doubt:
        by_name[BALANCES] = CheckResult(BALANCES, CheckStatus.INCONCLUSIVE, doubt)
    for name in findings.keys() - {FORK}:  # its result names the nodes that are forked now
        by_name[name] = failed(name, findings[name], by_name[name].evidence)
    if FORK in findings and by_name[FORK].status is not CheckStatus.FAILED:
        by_name[FORK] = failed(FORK, findings[FORK])
    if trusted:
        by_name[BALANCES] = replace(by_name[BALANCES], evidence={**by_name[BALANCES].evidence, TAKEN_ON_TRUST: trusted})
    return list(by_name.values())


def unanswered(findings: Mapping[str, list[str]], error: str) -> list[CheckResult]:
    """The result of each check while the ledger does not answer."""
    errors = {name: CheckResult(name, CheckStatus.ERROR, error) for name in LEDGER_CHECKS}
    return list((errors | {name: failed(name, texts) for name, texts in findings.items()}).values())


def failed(name: str, findings: list[str], evidence: Mapping[str, object] | None = None) -> CheckResult:
    """The result of a check with these findings."""
    text = summary_of(findings)
    if name.removeprefix("ledger.") in RULES:
        text = f"{text}. {OTHER_RULES}"
    return CheckResult(
        name, CheckStatus.FAILED, text, len(findings), 0, "findings", {**(evidence or {}), "findings": findings}
    )


def summary_of(findings: Sequence[str]) -> str:
    """The first findings in one text. The audit keeps a limited number, so it cannot say how many there are."""
    return "; ".join([*findings[:_FINDINGS_SHOWN], *(["and more"] if len(findings) > _FINDINGS_SHOWN else [])])


def coverage(history: ChainHistory | ListHistory, accounts: AccountAudit) -> str:
    """The part of the history that the latest audit has covered."""
    if isinstance(history, ChainHistory):
        return _audited_heights(history.latest)
    return (
        f"entries {accounts.followed_from:,} to {history.end - 1:,}" if history.end > accounts.followed_from else "none"
    )


def unreadable(history: ListHistory) -> str:
    """Name the entries that cannot be read, and the accounts that they keep from being judged; "" without any."""
    texts = []
    for position, entry in history.unreadable().items():
        accounts = joined(list(map(named, entry.accounts)), _FINDINGS_SHOWN)
        consequence = f", so IACE does not judge {accounts}" if accounts else ""
        texts.append(f"entry {position:,} cannot be read ({entry.problem.strip()}){consequence}")
    return joined(texts, _FINDINGS_SHOWN, "; ")


def _list_results(history: ListHistory, accounts: AccountAudit) -> list[CheckResult]:
    names = (*(f"ledger.{claim}" for claim in Claim), FORK)
    checks = [CheckResult(name, CheckStatus.SKIPPED, NO_HASHES, required=False) for name in names]
    claims = {
        SUPPLY: "every entry balances",
        EMISSION: "nothing was minted beyond ledger.mint_limits",
        history.check: "no audited entry has changed or vanished",
        ENTRIES: "every entry can be read",
    }
    for name, claim in claims.items():
        if name == ENTRIES and (problems := unreadable(history)):
            checks.append(CheckResult(name, CheckStatus.INCONCLUSIVE, problems))
        elif name == history.check and history.contradiction is not None:  # a run waits for its verdict
            checks.append(CheckResult(name, CheckStatus.INCONCLUSIVE, history.contradiction.text, required=False))
        elif not accounts.has_entries:
            checks.append(CheckResult(name, CheckStatus.INCONCLUSIVE, NO_ENTRIES, required=False))
        elif name == EMISSION and not accounts.transactions.limits_mints:
            checks.append(CheckResult(name, CheckStatus.SKIPPED, "ledger.mint_limits is not set", required=False))
        else:
            checks.append(
                CheckResult(name, CheckStatus.PASSED, f"{claim} ({coverage(history, accounts)})", 0, 0, "findings")
            )
    return checks


def _audited_heights(audit: ChainAudit) -> str:
    if audit.tip[1] is None or not audit.blocks:
        return "none"
    first = "0"
    if not audit.has_genesis:
        first = f"{audit.skipped + 1:,}"
    elif audit.skipped:
        first = f"0 and {audit.skipped + 1:,}"
    pruned = _recomputed(audit) - audit.bodies
    only_headers = f", {pruned:,} of them without their pruned entries" if pruned > 0 else ""
    return f"heights {first} to {audit.tip[0]:,}{only_headers}"


def claim_result(audit: ChainAudit, claim: Claim) -> CheckResult:
    """The result for one claim about a chain without a finding."""
    name = f"ledger.{claim}"
    blocks = _recomputed(audit)
    heights = {"skipped": audit.skipped, "last_height": audit.tip[0]}
    evidence = {"blocks": blocks, "bodies": audit.bodies, **heights, "findings": []}
    if RULES.get(claim) in audit.rules.unchecked:
        return CheckResult(name, CheckStatus.SKIPPED, f"ledger.unchecked names {RULES[claim]}", required=False)
    if not blocks:
        return CheckResult(name, CheckStatus.INCONCLUSIVE, "the ledger has served no block", evidence=evidence)
    recomputed = audit.bodies if claim in (Claim.ROOTS, Claim.BURN) else blocks  # headers do not show these
    if recomputed <= 1 < audit.blocks:
        text = "the ledger shows the entries of no block after its first"
        return CheckResult(name, CheckStatus.INCONCLUSIVE, text, evidence=evidence, required=False)
    first_height = audit.rules.rules_from_height if claim in RULES else 0
    since = f" from height {first_height:,} on" if first_height else ""
    text = f"{_CLAIMS[claim]}{since} ({recomputed} blocks recomputed; {_audited_heights(audit)})"
    return CheckResult(name, CheckStatus.PASSED, text, 0, 0, "findings", evidence)


def _account_result(accounts: AccountAudit, name: str, tip_height: int) -> CheckResult:
    """The result of one of `ACCOUNT_CHECKS` without a finding. A chain may pass without showing its accounts."""
    book = accounts.book
    if book.height < 0 <= tip_height:
        return CheckResult(name, CheckStatus.INCONCLUSIVE, "the ledger has served nothing of its history")
    if not accounts.has_entries:
        return CheckResult(name, CheckStatus.INCONCLUSIVE, NO_ENTRIES)
    if name == BALANCES and accounts.has_static_wallets:
        return CheckResult(name, CheckStatus.SKIPPED, STATIC_WALLETS, required=False)
    unknown = 0 if book.is_complete else sum(account.openings is None for account in book.accounts.values())
    reason = ""
    if accounts.followed_from > max(book.height, 0):
        reason = "the latest block does not show which accounts it changes"
    elif name == REPEATS and not accounts.transactions.has_seen_id:
        return CheckResult(name, CheckStatus.SKIPPED, "the ledger shows no transaction with an id", required=False)
    elif name == BALANCES and accounts.no_balances:
        reason = accounts.no_balances
    elif name != REPEATS and not book.is_complete and unknown == len(book.accounts):
        reason = "IACE does not know the opening balances yet, and learns them from the reported ones"
    if reason:
        return CheckResult(name, CheckStatus.INCONCLUSIVE, reason, required=False)
    claims = {
        OVERDRAFT: "no account has paid more than it held",
        REPEATS: "no transaction was executed twice",
        BALANCES: f"none of {accounts.compared:,} reported balances contradicts the history",
    }
    text = f"{claims[name]} (followed from {accounts.entry_name} {accounts.followed_from:,} on)"
    evidence = {"followed_from": accounts.followed_from, "accounts": len(book.accounts), "unknown_openings": unknown}
    return CheckResult(name, CheckStatus.PASSED, text, 0, 0, "findings", evidence, required=False)


def _recomputed(audit: ChainAudit) -> int:
    return audit.blocks - audit.skipped - (not audit.has_genesis)
