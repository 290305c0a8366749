"""Executes single transactions, each at most once, and answers every repetition the same way.

Amounts. The sender is debited `amount`. The fee is one hundredth of it, floored; half of the fee, floored, is burned.
The other half rewards the receiver as the relay of the transaction, so that the receiver is credited `amount - burned`
(1000 tokens: fee 10, burned 5, credited 995, as in docs/reference/model.md section 1). A transaction mints nothing.

Accounts are node ids, whose balance is the node's own, and guest accounts of any other name, which start at 0. A name
that looks like a node id but is not one is refused as a probable typing error. A sender cannot be its own receiver:
that would move nothing and burn the fee. The account of an isolated node is frozen, in both directions.

At most once. Executed ids are looked up in the chain, so they are remembered as long as it exists. An identical replay
(the whole request equal, unknown keys included) gets the first answer, any other request with that id is a conflict. A
well-formed transaction that was refused is remembered too, among the last `REJECTIONS_MAX` refusals: a client that
repeats it gets the refusal again even if funds have arrived since, and must use a new id to try again. This is the safe
side: a client that gave up cannot be debited by a late duplicate. Refusals do not outlive the process. A malformed
request leaves no trace.

Not thread-safe: the lock that guards the cluster guards this object too.
"""

import math
import re
from collections import OrderedDict
from collections.abc import Mapping
from enum import StrEnum
from hashlib import sha256
from typing import Any

from qecs.block import CommitEntry, canonical_json
from qecs.cluster import Cluster
from qecs.errors import UnknownTargetError

AMOUNT_MAX = 2**63 - 1
FEE_DIVISOR = 100
BURN_DIVISOR = 2
ID_LENGTH_MAX = 128
REJECTIONS_MAX = 10_000

_NODE_LIKE = re.compile(r"node-[0-9]+")
_ACCOUNT = re.compile(r"[A-Za-z0-9._:/@-]{1,64}")


class Outcome(StrEnum):
    """How a transaction ended; the value of `status` in the answer."""

    APPROVED = "APPROVED"
    REJECTED = "REJECTED"
    CONFLICT = "CONFLICT"


HTTP_STATUS = {Outcome.REJECTED: 400, Outcome.CONFLICT: 409}
"""The HTTP status of answers other than an approval."""


class CommitExecutor:
    """Executes transactions for one cluster; after a recovery of the ledger this includes all earlier ones.

    Args:
        cluster: its balances are changed in place and its ledger records every transaction.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._heights = {entry.id: height for height, entry in cluster.ledger.entries()}
        self._guests = cluster.ledger.guest_balances()
        self._rejected: OrderedDict[str, tuple[str, dict[str, Any]]] = OrderedDict()

    def commit(self, request: Mapping[str, Any]) -> dict[str, Any]:
        """Execute `{id, sender, receiver, amount, ...}`, or refuse it, or repeat the first answer.

        Returns:
            the answer as JSON values; its `status` is an `Outcome`.

        Raises:
            LedgerWriteError: it could not be recorded and was not executed.
        """
        try:
            entry = self._prepare(request)
        except ValueError as error:
            return _refused(request.get("id"), "malformed", str(error))
        earlier = self._first_answer(entry)
        if earlier is not None:
            return earlier
        refusal = self._refusal(entry)
        if refusal is not None:
            self._rejected[entry.id] = (entry.content, refusal)
            if len(self._rejected) > REJECTIONS_MAX:
                self._rejected.popitem(last=False)
            return refusal
        # Recorded first, so that balances change only once the ledger has the transaction.
        height = self._cluster.ledger.append_commit(entry).height
        self._heights[entry.id] = height
        self._move(entry.sender, entry.sender_node, -entry.amount)
        self._move(entry.receiver, entry.receiver_node, entry.credited)
        return _approval(entry, height)

    def balance(self, account: str) -> int:
        """Return the tokens that an account holds; 0 for a guest that was never paid.

        Raises:
            UnknownTargetError: the name is neither a node's account nor a valid guest account.
        """
        node = self._node(account)
        if node is None and (not _ACCOUNT.fullmatch(account) or _NODE_LIKE.fullmatch(account)):
            raise UnknownTargetError(f"no account {account!r}")
        return self._held(account, node)

    def guest_supply(self) -> int:
        """Return the tokens that all guest accounts hold together."""
        return sum(self._guests.values())

    def _held(self, account: str, node: int | None) -> int:
        """Return the tokens of a node's or a guest's account."""
        return self._guests.get(account, 0) if node is None else int(self._cluster.balances[node])

    def _prepare(self, request: Mapping[str, Any]) -> CommitEntry:
        """Return the transaction as the ledger would record it now. Raises ValueError if it is malformed."""
        _require_well_formed(request)
        try:
            content = sha256(canonical_json(dict(request)).encode("ascii")).hexdigest()
        except TypeError, ValueError, RecursionError:
            raise ValueError("the request is not plain JSON") from None
        amount, snapshot, latest_tick = request["amount"], self._cluster.snapshot, self._cluster.ledger.latest_tick
        fee = amount // FEE_DIVISOR
        burned = fee // BURN_DIVISOR
        coherence = math.nan if snapshot is None else snapshot.kpis["coherence"]
        return CommitEntry(
            id=request["id"],
            sender=request["sender"],
            receiver=request["receiver"],
            amount=amount,
            fee=fee,
            burned=burned,
            credited=amount - burned,
            sender_node=self._node(request["sender"]),
            receiver_node=self._node(request["receiver"]),
            content=content,
            coherence=coherence.hex() if math.isfinite(coherence) else None,
            tick_emission=0 if latest_tick is None else latest_tick.emission,
        )

    def _first_answer(self, entry: CommitEntry) -> dict[str, Any] | None:
        """Return the answer that this id was given before, a conflict if the content differs."""
        height = self._heights.get(entry.id)
        if height is not None:
            first = self._cluster.ledger.entry(height)
            content, answer = first.content, _approval(first, height)
        elif entry.id in self._rejected:
            content, answer = self._rejected[entry.id]
        else:
            return None
        if content == entry.content:
            return answer
        return _answer(Outcome.CONFLICT, tx_id=entry.id, reason="this id was used before with another content")

    def _refusal(self, entry: CommitEntry) -> dict[str, Any] | None:
        accounts = ((entry.sender, entry.sender_node), (entry.receiver, entry.receiver_node))
        for account, node in accounts:
            if node is None and _NODE_LIKE.fullmatch(account):
                return _refused(entry.id, "unknown_account", f"no node {account!r}")
        if entry.sender == entry.receiver:
            return _refused(entry.id, "same_account", "sender and receiver are the same account")
        for account, node in accounts:
            if node is not None and self._cluster.is_isolated(node):
                return _refused(entry.id, "isolated", f"{account!r} is isolated, its account is frozen")
        balance = self._held(*accounts[0])
        if balance < entry.amount:
            reason = f"insufficient funds: {entry.sender!r} holds {balance}, needs {entry.amount}"
            return _refused(entry.id, "insufficient_funds", reason)
        return None

    def _move(self, account: str, node: int | None, tokens: int) -> None:
        if node is None:
            self._guests[account] = self._guests.get(account, 0) + tokens
        else:
            self._cluster.balances[node] += tokens

    def _node(self, account: str) -> int | None:
        """Return the index of the node with that name, None if there is none."""
        try:
            return self._cluster.node(account)
        except UnknownTargetError:
            return None


def _require_well_formed(request: Mapping[str, Any]) -> None:
    """Raise ValueError with the first problem of a request."""
    missing = [key for key in ("id", "sender", "receiver", "amount") if key not in request]
    if missing:
        raise ValueError(f"missing: {', '.join(missing)}")
    if not _is_id(request["id"]):
        raise ValueError(f"id must be 1 to {ID_LENGTH_MAX} printable characters")
    for key in ("sender", "receiver"):
        if not isinstance(request[key], str) or not _ACCOUNT.fullmatch(request[key]):
            raise ValueError(f"{key} must be 1 to 64 letters, digits or any of ._:/@-")
    amount = request["amount"]
    if type(amount) is not int:
        raise ValueError(f"amount must be an integer, not {type(amount).__name__}")
    if not 0 < amount <= AMOUNT_MAX:
        raise ValueError(f"amount must be between 1 and {AMOUNT_MAX}")


def _is_id(value: object) -> bool:
    return isinstance(value, str) and 0 < len(value) <= ID_LENGTH_MAX and value.isprintable()


def _answer(outcome: Outcome, **fields: object) -> dict[str, Any]:
    return {"status": outcome.value, **fields}


def _approval(entry: CommitEntry, height: int) -> dict[str, Any]:
    return _answer(
        Outcome.APPROVED,
        tx_id=entry.id,
        C_system=None if entry.coherence is None else float.fromhex(entry.coherence),
        fee=entry.fee,
        emission=entry.tick_emission,
        burned=entry.burned,
        credited=entry.credited,
        height=height,
    )


def _refused(identifier: object, code: str, reason: str) -> dict[str, Any]:
    return _answer(Outcome.REJECTED, tx_id=identifier if _is_id(identifier) else None, code=code, reason=reason)
