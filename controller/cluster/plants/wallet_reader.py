"""Reads `GET /wallets` in the background, since a large answer takes longer than a tick may wait."""

import threading
import time
from concurrent.futures import Future
from contextlib import closing, suppress
from decimal import Decimal
from itertools import batched
from typing import Any

from controller.cluster.ledger.amounts import to_units
from controller.cluster.plants import contract, wire
from controller.cluster.plants.client import Client
from controller.cluster.plants.listed_ledger import asset_named
from controller.runtime.ledger_values import MAIN_ASSET, Wallets, account_key
from controller.runtime.strict_json import unique_keys
from metrics.errors import PlantRefusedError

BALANCES_MAX = 600_000  # so many fit into 1 GiB of memory
TIMEOUT_S = 30.0  # for the answer, unless the plant's calls may take longer
_PLAIN_FIELDS = frozenset({"balance"})
_BALANCE_FIELDS = frozenset({"balance", "flx_balance", "balances"})


class WalletReader:
    """The balances of one server. `client` is used for nothing else."""

    def __init__(self, client: Client, timeout_s: float) -> None:
        self._client = client
        self._timeout_s = max(timeout_s, TIMEOUT_S)

    def start(self, *, with_openings: bool) -> Future[Wallets]:
        """Begin to read them. The result raises `PlantError` without a valid answer."""
        future = Future[Wallets]()

        def read() -> None:
            try:
                future.set_result(self.read(with_openings=with_openings))
            except BaseException as error:  # noqa: BLE001 - raised again by `future`
                future.set_exception(error)

        # An executor would make a process that stops wait for a route that hangs.
        threading.Thread(target=read, name="iace-wallets", daemon=True).start()
        return future

    def read(self, *, with_openings: bool) -> Wallets:
        """Read them now; raises `PlantError` without a valid answer."""
        source = f"{contract.WALLETS} at {self._client.url}"
        parser = _WalletParser(with_openings=with_openings)
        values = wire.parse_object(self._body(), source, Decimal, parser.parse)
        _require_within_limit(len(values))
        balances: dict[str, int] = {}
        openings: dict[str, int] = {}
        for name, wallet in values.items():
            if not isinstance(wallet, _Amounts):
                wire.read(contract.Wallets, {name: wallet}, source)  # names the wrong field
                raise wire.InvalidAnswerError(source, [wire.excerpt(f"{name}.balance is missing")])
            for asset, balance, opening in batched(wallet, 3, strict=True):
                balances[account_key(name, asset)] = balance
                if opening is not None:
                    openings[account_key(name, asset)] = opening
        _require_within_limit(len(balances))
        return Wallets(balances, openings, parser.names_assets)

    def _body(self) -> bytes:
        # A server with a single thread could not answer the other connection while this one stays open.
        with closing(self._client.transport):
            body = self._client.body(contract.WALLETS, time.monotonic() + self._timeout_s)
        _require_within_limit(sum(map(body.count, (b'"balance"', b'"flx_balance"', b'"balances"'))))  # before parsing
        return body


class _Amounts(tuple[Any, ...]):
    """A wallet: for each of its assets, the name, the balance and the opening balance follow each other."""

    __slots__ = ()


class _WalletParser:
    """Shrinks each wallet while the answer is parsed. As `contract.Wallet`, all of them would take 1 GB."""

    def __init__(self, *, with_openings: bool) -> None:
        self.names_assets = False
        self._with_openings = with_openings

    def parse(self, pairs: list[tuple[str, Any]]) -> dict[str, Any] | _Amounts:
        """A JSON object as a wallet, or as it is if it is no valid one."""
        fields = unique_keys(pairs)
        with suppress(ValueError, AttributeError):
            if fields.keys() == _PLAIN_FIELDS:  # as most are, and this takes half the time
                return _Amounts((MAIN_ASSET, to_units(fields["balance"]), None))
            if not _BALANCE_FIELDS.isdisjoint(fields):
                return self._amounts(fields)
        return fields

    def _amounts(self, fields: dict[str, Any]) -> _Amounts:
        balances = {
            asset_named(contract.QECS_BALANCES[name]): fields[name] for name in fields.keys() & contract.QECS_BALANCES
        }
        if "balances" in fields:
            balances |= {asset_named(asset): amount for asset, amount in fields["balances"].items()}
        names_assets = bool(balances)
        if "balance" in fields:
            balances[MAIN_ASSET] = fields["balance"]
        openings = {}
        if self._with_openings:
            openings = {asset_named(asset): amount for asset, amount in fields.get("opening_balances", {}).items()}
            openings.setdefault(MAIN_ASSET, fields.get("opening_balance"))
            # An account may have spent all that it had of an asset.
            balances |= {asset: 0 for asset, amount in openings.items() if asset not in balances and amount is not None}
        amounts: list[object] = []
        for asset, balance in balances.items():
            opening = openings.get(asset)
            amounts += asset, to_units(balance), None if opening is None else to_units(opening)
        self.names_assets |= names_assets
        return _Amounts(amounts)


def _require_within_limit(balances: int) -> None:
    if balances > BALANCES_MAX:
        problem = f"it has {balances:,} balances, and IACE audits at most {BALANCES_MAX:,}: split the ledger"
        raise PlantRefusedError(str(contract.WALLETS), problem, by="IACE")
