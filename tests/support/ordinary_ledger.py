"""Simulates an honest ledger in a database, with all that such ledgers have, and lets a test rob it.

It has several assets, credit, fees, transactions with several legs, failed, pending and reversed ones, gaps in its ids,
and clients that commit in another order than they have begun.
"""

import random
from collections import defaultdict
from decimal import Decimal

from controller.cluster.ledger.ledger_audit import Acceptance, LedgerAuditor
from controller.config.ledger_settings import LedgerSettings
from testbed.cluster.ledger_runs import LedgerPlant

ASSETS = ("EUR", "GOLD")
OPENING = 1_000_000
CREDIT = 300
RULES = LedgerSettings(credit_limits={"tab/*": CREDIT}, mint_limits={"mint": 1_000_000})
THEFTS = ("overdraft", "repetition", "moved", "forged", "unbalanced", "minted", "skimmed")


class OrdinaryLedger:
    """Each tick is a second. A seed draws how busy it is, how it lists, and how its clients commit."""

    def __init__(self, seed, **design):
        draw = self.random = random.Random(f"ordinary ledger {seed}")
        drawn = {
            "owners": draw.choice((4, 10, 40)),
            "per_tick": draw.choice((0.2, 1, 6)),
            "clients": draw.choice((1, 6)),
            "locks_first": draw.random() < 0.5,  # whether one account's entries are in the order of their commits
            "waits_for_commits": draw.random() < 0.5,  # whether the list ends before the first open entry
            "has_pages": draw.random() < 0.5,
            "states_openings": draw.random() < 0.5,
            "balance_lag": draw.choice((0, 0, 5)),
            "earlier_ticks": draw.choice((0, 100)),
            "has_one_price": draw.random() < 0.25,
        }
        vars(self).update(drawn | design)
        self.names = [f"owner{number}" for number in range(self.owners)]
        self.openings = {(name, asset): OPENING for name in self.names for asset in ASSETS}
        self.balances = defaultdict(int, self.openings)
        self.entries = []
        self.tick = -self.earlier_ticks
        self.skimmed = None
        self._uncommitted = []  # each entry with its changes
        self._pending = []
        self._reversible = []
        self._next_id = 0
        self._copies = []
        while self.tick < 0:
            self.step()

    def step(self):
        """Advance by one tick."""
        self.tick += 1
        for _ in range(12):
            if self.random.random() < self.per_tick / 12:
                self._begin()
                while len(self._uncommitted) >= self.clients:
                    self._commit()
        for _ in range(len(self._uncommitted) // 2 + bool(self._uncommitted and self.tick % 3 == 0)):
            self._commit()
        if self._pending and self.random.random() < 0.1:
            entry, changes = self._pending.pop(self.random.randrange(len(self._pending)))
            entry["status"] = self.random.choice(("APPROVED", "APPROVED", "REJECTED"))
            self._book(changes if entry["status"] == "APPROVED" else ())
        if self.skimmed:
            self.balances[self.skimmed] -= 40
            self.balances["skimmer", self.skimmed[1]] += 40
        self._copies = [*self._copies[-self.balance_lag - 1 :], dict(self.balances)]

    def steal(self, theft):
        """Commit a theft, and return the names of which a finding must have one."""
        victim, thief = self.random.sample(self.names, 2)
        asset = self.random.choice(ASSETS)
        payment = {"id": "stolen", "sender": victim, "receiver": thief, "amount": 7, "asset": asset}
        if theft == "overdraft":
            self.execute(payment | {"sender": "tab/new", "amount": CREDIT + 1})
        elif theft == "repetition":
            self.execute(payment)
            self.execute(dict(payment))
        elif theft == "unbalanced":
            self.execute(payment | {"credited": 8})
        elif theft == "minted":
            self.execute(payment | {"sender": None})
            return [thief]
        elif theft == "skimmed":
            self.skimmed = (victim, asset)
            return [victim, "skimmer"]
        else:
            # An account that is busy in every answer shows no less than its commits in flight could explain.
            amount = 7 if self.owners > 10 or (self.clients == 1 and not self.has_one_price) else 50_000
            self.balances[thief, asset] += amount
            self.balances[victim, asset] -= amount if theft == "moved" else 0
            return [victim, thief]
        return ["stolen"]

    def execute(self, entry):
        """List a single payment, and book it at once."""
        self.entries.append(entry)
        self._book(_changes(entry))

    def answer(self, path, query):
        """The HTTP status and the JSON values for a GET."""
        if path == "/capabilities":
            return 200, {"capabilities": ["transactions"]}
        if path == "/wallets":
            wallets = {}
            copies = self._copies or [self.balances]
            balances = copies[max(0, len(copies) - 1 - self.balance_lag)] if self.balance_lag else self.balances
            for (name, asset), balance in balances.items():
                wallet = wallets.setdefault(name, {"balances": {}})
                wallet["balances"][asset] = balance
                if self.states_openings:
                    wallet.setdefault("opening_balances", {})[asset] = self.openings.get((name, asset), 0)
            return 200, wallets
        if path != "/transactions":
            return 200, {"timestamp": 1_800_000_000 + self.tick, "cs": 0.96}
        hidden = {id(entry) for entry, _ in self._uncommitted}
        listed = [entry for entry in self.entries if id(entry) not in hidden]
        if self.waits_for_commits and hidden:
            listed = listed[: next(number for number, entry in enumerate(self.entries) if id(entry) in hidden)]
        if not self.has_pages:
            return 200, listed
        first = query["from"]
        return 200, {"first": first, "total": len(listed), "transactions": listed[first : first + query["limit"]]}

    def _begin(self):
        draw = self.random
        locked = {name for _, changes in self._uncommitted for (name, _), _ in changes if self.locks_first}
        free = [name for name in self.names if name not in locked]
        if len(free) < 3:
            return
        first, second, third = draw.sample(free, 3)
        asset = draw.choice(ASSETS)
        amount = 25 if self.has_one_price else Decimal(draw.randint(1, 50_000)) / 100
        self._next_id += draw.choice((1, 1, 1, 5))
        entry = {"id": self._next_id, "sender": first, "receiver": second, "amount": amount, "asset": asset}
        kind = draw.choice(
            ("plain", "plain", "fee", "legs", "failed", "rejected", "pending", "reversal", "tab", "mint")
        )
        if kind == "fee":
            entry["debited"] = amount + 1
        elif kind == "legs":
            legs = [(first, asset, -amount - 2), (second, asset, amount), (third, asset, 2)]
            legs += [(second, "GOLD", -3), (first, "GOLD", 3)]
            entry = {
                "id": entry["id"],
                "postings": [dict(zip(("account", "asset", "amount"), leg, strict=True)) for leg in legs],
            }
        elif kind in {"failed", "rejected", "pending"}:
            entry |= {"status": kind.upper(), "fee": Decimal("0.25")}
        elif (
            kind == "reversal"
            and self._reversible
            and locked.isdisjoint(map(self._reversible[-1].get, ("sender", "receiver")))
        ):
            original = self._reversible.pop()
            original["status"] = "REVERSED"
            entry = original | {"amount": -original["amount"], "reverses": original["id"], "status": "APPROVED"}
        elif kind == "tab":
            entry |= {"sender": f"tab/{self._next_id}", "amount": min(amount, CREDIT)}
        elif kind == "mint":
            entry |= {"sender": None, "receiver": "mint"}
        self.entries.append(entry)
        self._uncommitted.append((entry, _changes(entry)))

    def _commit(self):
        entry, changes = self._uncommitted.pop(self.random.randrange(len(self._uncommitted)))
        if entry.get("status") == "PENDING":
            self._pending.append((entry, changes))
        else:
            self._book(changes)
        if entry.keys() == {"id", "sender", "receiver", "amount", "asset"} and entry["sender"] in self.names:
            self._reversible.append(entry)

    def _book(self, changes):
        for key, amount in changes:
            self.balances[key] += amount


def _changes(entry):
    if "postings" in entry:
        return [((leg["account"], leg["asset"]), leg["amount"]) for leg in entry["postings"]]
    sides = {"sender": -entry.get("debited", entry["amount"]), "receiver": entry.get("credited", entry["amount"])}
    if entry.get("status") == "FAILED":
        sides = {"sender": -entry["fee"]}
    elif entry.get("status") == "REJECTED":
        sides = {}
    return [((entry[side], entry["asset"]), amount) for side, amount in sides.items() if entry[side] is not None]


class Watched:
    """A ledger under audit, in rounds of ten ticks."""

    def __init__(self, ledger, rules=RULES):
        self.ledger = ledger
        self.rules = rules
        self.plant = LedgerPlant(ledger)
        self.auditor = LedgerAuditor(rules=rules)
        list(self.auditor.audit_all(self.plant, ledger.tick))

    def rounds(self, count=1):
        """All findings after so many rounds, as one text for each check."""
        for _ in range(count):
            for _ in range(10):
                self.ledger.step()
            list(self.auditor.audit_round(self.plant, self.ledger.tick))
        return {name: "; ".join(texts) for name, texts in self.auditor.damage.items()}

    def run_again(self):
        """Continue as the next process does: from the stored audit, with a look at the whole history."""
        self.auditor = LedgerAuditor(self.auditor.stored(), self.rules)
        list(self.auditor.audit_all(self.plant, self.ledger.tick))
        return self.rounds(0)

    def accept(self):
        """Accept the findings as an operator does."""
        self.auditor.accept(Acceptance("ann", "known", "2027-01-01T00:00:00Z", "", is_journaled=True))

    def result(self, name):
        """The latest result of a check."""
        return next(result for result in self.auditor.results if result.name == name)
