"""Defines the settings by which the owner of a QECS cluster declares its ledger's rules."""

from typing import Annotated, Literal

from pydantic import Field

from controller.runtime.settings_section import Section, number

TOKENS_MAX = 10**12

_Limit = Annotated[int | float, Field(ge=0, lt=1e40)] | Literal["unlimited"]


class LedgerSettings(Section):
    """The [rules of a QECS ledger](qecs/governing.md#other-fees) for credit, minting, fees and burning.

    The audit and the probes follow them. Those from `fee_share` to `tick_emission_max` are for a chain. Links, roots
    and the conservation of supply are always checked.
    """

    credit_limits: dict[str, _Limit] = Field(default_factory=dict)
    """How far accounts may be negative, such as `{"shop/*" = 500, "bank:EUR" = "unlimited"}`. A key is a pattern for
    `ACCOUNT` or `ACCOUNT:ASSET`, and the first that matches counts. Other accounts have no credit."""
    mint_limits: dict[str, _Limit] | None = None
    """The accounts to which a list may mint, with patterns as in `credit_limits`, and the most that all accounts of a
    pattern may ever get of each asset. `{}` forbids minting. Not set: any minting passes, and the verdict says so."""

    fee_share: float = number(0.01, "1", ge=0, le=0.2)
    """Share of a transaction's amount that is its fee, rounded down."""
    fee_flat: int = number(0, "tokens", ge=0, le=TOKENS_MAX)
    """Fee of each transaction, in addition to `fee_share`."""
    burn_share: float = number(0.5, "1", ge=0, le=1)
    """Share of the fee that is burned, rounded down."""
    deducted: Literal["burned", "fee", "nothing"] = "burned"
    """What the receiver gets less than the amount: the `burned` tokens, the whole `fee`, or `nothing` because the
    sender pays the fee on top."""
    commit_emission_max: int = number(0, "tokens", ge=0)
    """The most that a commit block may mint."""
    tick_amount: int = number(1000, "tokens", ge=0, le=1_000_000)
    """What each commit in a tick block pays."""
    tick_burn: int = number(5, "tokens", ge=0, le=1_000_000)
    """What each commit in a tick block burns."""
    tick_emission_max: int | None = number(None, "tokens", ge=0)
    """The most that a tick block may mint. Not set: it must follow the CAF."""
    rules_from_height: int = number(0, "blocks", ge=0)
    """The first block that follows these rules, for a ledger that has had others. Overdrafts and repeated
    transactions before it do not count either."""
    unchecked: tuple[Literal["fees", "emission"], ...] = Field(default=(), strict=False)
    """The rules that these settings cannot express: `fees` with their burning, or `emission`. Their checks are skipped.
    """
