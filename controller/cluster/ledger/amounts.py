"""Reads and prints amounts of tokens without rounding them."""

import reprlib
import sys
from contextlib import suppress
from decimal import Context, Decimal, InvalidOperation
from fractions import Fraction

from controller.runtime.ledger_values import MAIN_ASSET, split_key
from controller.runtime.plant import Tokens

DIGITS = 40  # that an amount may have before its point, and that count after it
UNIT: int = 10**DIGITS  # the audit computes with whole numbers, in which this is one token
UNLIMITED: int = UNIT**4  # more than any sum of amounts
FLOAT_STEPS: int = 2 ** (sys.float_info.mant_dig - 1)  # a binary float is exact to one part in so many
_EXACT = Context(prec=4 * DIGITS)


def exact(value: object) -> Tokens:
    """The amount in a JSON number or in a text of digits. Raises `ValueError` for anything else."""
    return value if type(value) is int and abs(value) < UNIT else tokens(to_units(value))


def to_units(value: object) -> int:
    """The amount in a JSON number or in a text of digits, in units. Raises `ValueError` for anything else."""
    if type(value) is int and abs(value) < UNIT:
        return value * UNIT
    if isinstance(value, Decimal | float | str):
        with suppress(InvalidOperation):
            number = value if isinstance(value, Decimal) else Decimal(str(value))
            if number.is_finite() and number.adjusted() < DIGITS:
                return round(number.scaleb(DIGITS, _EXACT))
    raise ValueError(f"should be a number with at most {DIGITS} digits before its point")


def units(amount: Tokens) -> int:
    """An amount as a whole number, in which `UNIT` is one token."""
    return amount * UNIT if isinstance(amount, int) else amount.numerator * UNIT // amount.denominator


def tokens(amount_units: int) -> Tokens:
    """The amount that `units` has converted."""
    whole, rest = divmod(amount_units, UNIT)
    return Fraction(amount_units, UNIT) if rest else whole


def printed(amount_units: int) -> str:
    """An amount in units as tokens, with all of its decimals."""
    return f"{Decimal(amount_units).scaleb(-DIGITS, _EXACT).normalize(_EXACT):f}"


def is_rounded(amount_units: int) -> bool:
    """Whether this is how a binary float is printed, so that a ledger may have rounded it."""
    return to_units(min(max(amount_units / UNIT, -UNIT / 2), UNIT / 2)) == amount_units


def named(name: str) -> str:
    """The name of an account or a transaction, safe to print on a terminal."""
    return name if name.isprintable() and 0 < len(name) <= 200 else reprlib.repr(name)  # noqa: PLR2004 - a long line


def account_named(key: str) -> str:
    """The name of an account and its asset, from their `account_key`."""
    account, asset = split_key(key)
    return named(account) if asset == MAIN_ASSET else f"{named(account)} ({named(asset)})"
