"""Reads a ledger that is a list of transactions, and turns each of them into postings.

QECS v1.5 has two such lists. Its `GET /transactions` stays empty if the routes of its ledger module are loaded. Its
commits then appear at `GET /ledger`, and never reach its wallets.
"""

from collections.abc import Mapping
from hashlib import blake2b

from controller.cluster.ledger.amounts import to_units
from controller.cluster.plants import contract, wire
from controller.cluster.plants.client import Client, PrunedError
from controller.runtime.ledger_values import MAIN_ASSET, EntryPage, ListedEntry, Posting
from controller.runtime.plant import LedgerState, LedgerTip

_COMMIT_FIELDS = ("sender", "receiver", "amount", "token", "token_type")
_ACCOUNT_FIELDS = ("sender", "receiver", "account")


class ListedLedger:
    """The list of one server. Each call must end by the monotonic `end_time`.

    Args:
        client: asks the server.
        may_be_v15: whether to look for commits at `GET /ledger` while the list is empty.
    """

    def __init__(self, client: Client, *, may_be_v15: bool) -> None:
        self._client = client
        self._may_be_v15 = may_be_v15
        self._whole_list: contract.TransactionPage | None = None  # of a server without pages, as of the latest state
        self._has_commit_log = False

    def state(self, end_time: float) -> LedgerState:
        """The position of the latest entry."""
        try:
            page = self._page(0, 1, end_time)
        except PrunedError:  # any page has the total
            page = self._page(contract.TICK_MAX, 1, end_time)
        log = self._client.find(contract.COMMIT_LOG, end_time) if self._may_be_v15 and not page.total else None
        commits = None if log is None else log.transactions
        self._has_commit_log = commits is not None
        if commits is not None:
            page = contract.TransactionPage.model_construct(first=0, total=len(commits), transactions=commits)
        is_whole = self._has_commit_log or 1 < len(page.transactions) == page.total
        self._whole_list = page if is_whole else None
        return LedgerState(
            LedgerTip(page.total - 1, ""),
            supply=0,
            supply_genesis=0,
            balances_total=0,
            has_wallets=True,
            has_static_wallets=self._has_commit_log,
            has_chain=False,
        )

    def entries(self, start: int, limit: int, end_time: float) -> EntryPage:
        """Up to `limit` entries from the position `start` on, or from the oldest one that is not pruned."""
        try:
            page = self._whole_list or self._page(start, limit, end_time)
        except PrunedError:
            return EntryPage(start, contract.TICK_MAX, ())
        first = max(start, page.first)
        offset = first - page.first
        read = _read_commit if self._has_commit_log else read_entry
        return EntryPage(first, page.total, [read(values) for values in page.transactions[offset : offset + limit]])

    def _page(self, start: int, limit: int, end_time: float) -> contract.TransactionPage:
        return self._client.ask(contract.TRANSACTION_LIST, end_time, arguments={"from": start, "limit": limit})


def read_entry(values: object) -> ListedEntry:
    """The entry for the JSON values of a transaction; one that breaks the contract has a `problem`."""
    try:
        transaction = wire.read(contract.ListedTransaction, values, "")
    except wire.InvalidAnswerError as error:
        return ListedEntry(None, _digest(values), awaited=_accounts_in(values), problem=", ".join(error.problems))
    name = str(transaction.id)
    if transaction.status == "PENDING":
        return ListedEntry(name, _digest(name), is_pending=True, awaited=_accounts_in(values))
    if transaction.status == "REJECTED":
        return ListedEntry(None, _digest(name))
    postings = _postings(transaction)
    digest = _digest((name, postings))
    if transaction.status == "FAILED":
        return ListedEntry(None, digest, postings)
    if transaction.reverses is not None:  # whatever its own id is, a second reversal is a repetition
        return ListedEntry(f"{transaction.reverses} (reversal)", digest, postings)
    return ListedEntry(name, digest, postings, None if transaction.postings is not None else transaction.amount)


def _read_commit(commit: object) -> ListedEntry:
    """The entry for a commit of QECS v1.5, which has the request as it came, and charges none of its fee."""
    request = commit.get("tx_data") if isinstance(commit, Mapping) else None
    if not isinstance(request, Mapping):
        return read_entry(None)
    # Its client has written it. The server ignores all other fields, and mints nothing for a sender of null.
    fields = {**request, "receiver": request.get("recipient", request.get("receiver"))}
    values = {name: fields[name] for name in _COMMIT_FIELDS if fields.get(name) is not None}
    entry = read_entry({**values, "id": str(request.get("id"))})
    # No wallet shows what an unreadable commit has moved, so it must not shield its accounts.
    return entry._replace(id=None if request.get("id") is None else entry.id, awaited=())


def _postings(transaction: contract.ListedTransaction) -> tuple[Posting, ...]:
    asset = asset_named(transaction.asset if transaction.asset is not None else transaction.token)
    if transaction.postings is not None:
        return tuple(
            Posting(leg.account, asset if leg.asset is None else asset_named(leg.asset), leg.amount)
            for leg in transaction.postings
        )
    debited = credited = transaction.amount
    if transaction.status == "FAILED":
        debited = 0 if transaction.fee is None else to_units(transaction.fee)
        credited = 0
    debited = debited if transaction.debited is None else transaction.debited
    credited = credited if transaction.credited is None else transaction.credited
    postings = (Posting(transaction.sender, asset, -debited), Posting(transaction.receiver, asset, credited))
    return (*postings, Posting(None, asset, debited - credited)) if debited > credited else postings


def asset_named(name: str | int | None) -> str:
    """The asset that a wallet or a transaction means by this name."""
    return MAIN_ASSET if name in {None, contract.QECS_TOKENS[0]} else str(name)


def _accounts_in(values: object) -> tuple[str, ...]:
    """The accounts that a transaction names, however wrong the rest of it is."""
    if not isinstance(values, Mapping):
        return ()
    legs = values["postings"] if isinstance(values.get("postings"), list) else []
    names = (part.get(field) for part in (values, *legs) if isinstance(part, Mapping) for field in _ACCOUNT_FIELDS)
    return tuple(dict.fromkeys(str(name) for name in names if isinstance(name, str | int)))


def _digest(values: object) -> int:
    return int.from_bytes(blake2b(ascii(values).encode(), digest_size=8).digest()) or 1
