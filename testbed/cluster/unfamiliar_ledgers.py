"""Simulates the ledgers of unfamiliar clusters, written from docs/qecs/connecting.md. They share no code with `qecs/`.

A seed draws whether a ledger is a chain or a list, its amounts, how far its nodes and the replicas behind each route
lag, how it prunes, and at most one theft. All times are ticks of one second.
"""

import hashlib
import json
import random
import struct
from collections import defaultdict
from dataclasses import dataclass
from decimal import Decimal
from enum import StrEnum
from typing import Any, NamedTuple

Json = dict[str, Any]
Amount = int | float | Decimal

NODES = tuple(f"n{number}" for number in range(6))
GUESTS = ("ann", "bob", "shop/till")
OPENING_BALANCE = 100_000
SAME_AMOUNT = 50


class Shape(StrEnum):
    """How the ledger shows its history."""

    CHAIN = "a chain"
    PAGES = "a list in pages"
    ARRAY = "a list as in QECS v1.5"


class Amounts(StrEnum):
    """What is paid."""

    WHOLE = "whole tokens"
    SAME = "always the same amount"
    DECIMALS = "exact decimals"
    FLOATS = "decimals in binary floats"  # only in a list


class Pruning(StrEnum):
    """What a request for an old entry gets."""

    NONE = "the entry"
    BODIES = "its header"  # only in a chain
    LATER = "the oldest entries"
    EMPTY = "no entries"
    GONE = "HTTP 410"


class Theft(StrEnum):
    """How tokens are stolen."""

    NONE = "none"
    OVERDRAFT = "an overdraft"
    REPETITION = "a repeated transaction"
    MOVED = "a balance moves without an entry"
    FORGED = "a balance grows without an entry"


@dataclass(frozen=True, slots=True)
class LedgerDesign:
    """One ledger, and what happens to it. The audit begins at tick 0."""

    seed: int = 0
    shape: Shape = Shape.CHAIN
    amounts: Amounts = Amounts.WHOLE
    has_wallets: bool = False  # whether a chain shows all balances in one answer
    payments: float = 1.0  # in a tick, on average
    earlier_ticks: int = 20
    history_lag: int = 0
    balance_lag: int = 0
    tip_lag: int = 0
    node_lag: int = 0  # of the slowest node
    has_primary: bool = False  # whether half of all answers do not lag
    pruning: Pruning = Pruning.NONE
    kept_ticks: int = 60
    theft: Theft = Theft.NONE
    theft_tick: int = 200
    restart_tick: int | None = None  # of IACE

    @classmethod
    def drawn(cls, seed: int, lag_max: int = 10) -> LedgerDesign:
        """A random ledger, with replicas that lag by up to `lag_max`."""
        draw = random.Random(f"unfamiliar ledger {seed}")
        shape = draw.choices(list(Shape), (2, 1, 1))[0]
        prunings = [pruning for pruning in Pruning if pruning is not Pruning.BODIES or shape is Shape.CHAIN]
        history_lag, balance_lag, tip_lag = (draw.choice((0, draw.randint(1, lag_max))) for _ in range(3))
        amounts = draw.choice([kind for kind in Amounts if kind is not Amounts.FLOATS or shape is not Shape.CHAIN])
        return cls(
            seed=seed,
            shape=shape,
            amounts=amounts,
            # Read one by one, a balance that is off by the one usual amount looks exactly like one that lags.
            has_wallets=amounts is Amounts.SAME or draw.random() < 0.2,
            payments=draw.choice((0.05, 0.5, 2.0)),
            earlier_ticks=draw.choice((0, 30, 200)),
            history_lag=history_lag,
            balance_lag=balance_lag,
            tip_lag=tip_lag,
            node_lag=draw.choice((0, 1, draw.randint(2, 60))),
            has_primary=draw.random() < 0.4,
            pruning=Pruning.NONE if shape is Shape.ARRAY else draw.choice((Pruning.NONE, *prunings)),
            kept_ticks=draw.randint(100, 180),
            theft=draw.choice(list(Theft)),
            theft_tick=draw.randint(200, 300),
            restart_tick=draw.randint(10, 190) if draw.random() < 0.3 else None,
        )


class _Copy(NamedTuple):
    """The ledger at the end of a tick."""

    entries: int
    balances: dict[str, Any]  # of one kind of `Amount`


class UnfamiliarLedger:
    """A running ledger, which answers the routes of its shape.

    Attributes:
        culprits: the accounts and transactions of the theft, of which a finding must name one.
    """

    def __init__(self, design: LedgerDesign) -> None:
        self.design = design
        self.tick = -design.earlier_ticks
        self.culprits: list[str] = []
        self._random = random.Random(f"payments of ledger {design.seed}")
        self._routing = random.Random(f"replicas of ledger {design.seed}")
        self._balances: dict[str, Any] = defaultdict(int, dict.fromkeys(NODES, OPENING_BALANCE))
        self._supply = len(NODES) * OPENING_BALANCE
        self._entries: list[Json] = []
        if design.shape is Shape.CHAIN:
            body = {"balances": [OPENING_BALANCE] * len(NODES), "cluster_bounds": [0, len(NODES)]}
            self._append_block("genesis", body, struct.pack(f"<{len(NODES)}q", *body["balances"]), burn=0)
        self._copies = [_Copy(len(self._entries), dict(self._balances))]
        while self.tick < 0:
            self.step()

    def step(self) -> None:
        """Advance by one tick."""
        self.tick += 1
        for _ in range(4):
            if self._random.random() < self.design.payments / 4:
                self._pay_honestly()
        if self.tick == self.design.theft_tick:
            self._steal()
        self._copies.append(_Copy(len(self._entries), dict(self._balances)))

    def answer(self, path: str, query: dict[str, int]) -> tuple[int, object]:
        """The HTTP status and the JSON values for a GET."""
        design = self.design
        if path == "/capabilities":
            of_chain = ["ledger", "wallets"] if design.has_wallets else ["ledger"]
            return 200, {"capabilities": of_chain if design.shape is Shape.CHAIN else ["transactions"]}
        if path in ("/field/curvature_metrics", "/system/status"):
            return 200, {"timestamp": 1_800_000_000 + self.tick, "cs": 0.96}
        if path == "/ledger/tips":
            return 200, self._tips()
        if path in ("/ledger/blocks", "/transactions"):
            return self._history(query["from"], query["limit"])
        balances = self._replica(design.balance_lag).balances
        if path == "/wallets":
            return 200, {name: {"flx_balance": balance} for name, balance in balances.items()}
        return 200, {"balance": balances.get(path.removeprefix("/ledger/accounts/"), 0)}

    def _amount(self) -> Amount:
        amounts = self.design.amounts
        whole = SAME_AMOUNT if amounts is Amounts.SAME else self._random.randint(1, 2000)
        if amounts in (Amounts.WHOLE, Amounts.SAME):
            return whole
        amount = whole + Decimal(self._random.randint(0, 999)) / 1000
        return float(amount) if amounts is Amounts.FLOATS else amount

    def _pay_honestly(self) -> None:
        sender, receiver = self._random.sample(NODES + GUESTS, 2)
        amount = min(self._amount(), self._balances.get(sender, 0))  # a guest often pays all that it has
        if amount > 0:
            self._pay(f"t{len(self._entries)}", sender, receiver, amount)

    def _pay(self, name: str, sender: str, receiver: str, amount: Amount) -> None:
        fee = int(amount // 100) if self.design.shape is Shape.CHAIN else 0
        burned = fee // 2
        self._balances[sender] -= amount
        self._balances[receiver] += amount - burned
        entry = {"id": name, "sender": sender, "receiver": receiver, "amount": amount}
        if self.design.shape is Shape.CHAIN:
            text = json.dumps({**entry, "fee": fee, "burned": burned, "credited": amount - burned}, default=float)
            self._append_block("commit", {"entry": text}, text.encode(), burn=burned)
        else:
            self._entries.append(entry)

    def _steal(self) -> None:
        theft = self.design.theft
        victim, thief = self._random.sample(NODES, 2)
        amount = self._amount()
        if theft is Theft.OVERDRAFT:
            sender = self._random.choice((victim, "empty", *GUESTS))
            self._pay("stolen", sender, thief, self._balances[sender] + amount)
            self.culprits = ["stolen"]
        elif theft is Theft.REPETITION:
            self._pay("twice", victim, thief, amount)
            self._pay_honestly()
            self._pay("twice", victim, thief, amount)
            self.culprits = ["twice"]
        elif theft is not Theft.NONE:
            self._balances[thief] += amount
            self._balances[victim] -= amount if theft is Theft.MOVED else 0
            self.culprits = [thief, victim] if theft is Theft.MOVED else [thief]

    def _append_block(self, kind: str, body: Json, leaf: bytes, burn: int) -> None:
        self._supply -= burn
        header = {
            "height": len(self._entries),
            "kind": kind,
            "tick": 0,
            "previous_hash": self._entries[-1]["hash"] if self._entries else "0" * 64,
            "root": hashlib.sha256(b"\x00" + leaf).hexdigest(),
            "supply": self._supply,
            "emission": 0,
            "burn": burn,
        }
        text = json.dumps(header, sort_keys=True, separators=(",", ":"))
        digest = hashlib.sha256(b"\x02" + text.encode()).hexdigest()
        self._entries.append({"header": header, "hash": digest, "body": body})

    def _copy(self, lag: int) -> _Copy:
        return self._copies[max(0, len(self._copies) - 1 - lag)]

    def _replica(self, lag: int) -> _Copy:
        return self._copy(0 if self.design.has_primary and self._routing.random() < 0.5 else lag)

    def _tips(self) -> Json:
        copy = self._replica(self.design.tip_lag)
        lags = (0, 1, self.design.node_lag) if self.design.node_lag else (0,)
        tip, *tips = (
            {"height": entries - 1, "hash": self._entries[entries - 1]["hash"]}
            for entries in (copy.entries, *(self._copy(lag).entries for lag in lags))
        )
        balances = self._replica(self.design.balance_lag).balances
        of_nodes = sum(balances[node] for node in NODES)
        ledger = {
            "tip": tip,
            "supply": self._entries[copy.entries - 1]["header"]["supply"],
            "supply_genesis": len(NODES) * OPENING_BALANCE,
            "supply_nodes": of_nodes,
            "supply_guests": sum(balances.values()) - of_nodes,
        }
        tip_of = [index % len(tips) for index in range(len(NODES))]
        return {"ledger": ledger, "nodes": NODES, "tips": tips, "tip_of": tip_of}

    def _history(self, start: int, limit: int) -> tuple[int, object]:
        design = self.design
        total = self._replica(design.history_lag).entries
        if design.shape is Shape.ARRAY:
            return 200, self._entries[:total]
        oldest = 0 if design.pruning is Pruning.NONE else max(0, self._copy(design.kept_ticks).entries - 1)
        if start < oldest and design.pruning is Pruning.GONE:
            return 410, {"message": "pruned"}
        first = max(start, oldest) if design.pruning is Pruning.LATER else start
        entries = self._entries[first : min(total, first + limit)]
        if design.pruning is Pruning.BODIES:
            entries = [block | {"body": None} if block["header"]["height"] < oldest else block for block in entries]
        elif first < oldest:
            entries = []
        if design.shape is Shape.CHAIN:
            return 200, {"blocks": entries}
        return 200, {"first": first, "total": total, "transactions": entries}
