"""Finds the terms of QECS, such as HARU or gravity well, by any of their spellings; `terms.toml` defines them."""

import re
import tomllib
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

PARAMETER_SYMBOLS = {"lambda1": "HARU λ1", "lambda2": "HARU λ2", "alpha": "CAF α", "action_cost_limit": "I_eff limit"}


@dataclass(frozen=True, slots=True)
class Term:
    """A term, and what belongs to its explanation."""

    name: str
    meaning: str
    spellings: Sequence[str] = ()
    kpis: Sequence[str] = ()
    parameters: Sequence[str] = ()
    facts: Sequence[str] = ()
    healed_kpis: Sequence[str] = ()  # a trial for one of these concerns it, whatever that changes
    about: str = ""  # which actions of IACE concern it; "" if none does
    for_fleets: bool = False  # whether it applies to servers behind a load balancer too


def find(spelling: str) -> Term | None:
    """The term that is spelt so, if there is one.

    >>> find("Gravity-Wells").name, find("λ₁").name, find("ieff").name, find("web-1")
    ('gravity well', 'λ', 'I_eff', None)
    """
    return _by_spelling().get(_normalised(spelling))


@cache
def terms() -> Mapping[str, Term]:
    """All terms by name."""
    tables = tomllib.loads(Path(__file__).with_name("terms.toml").read_text(encoding="utf-8"))
    return {name: Term(name, **table) for name, table in tables.items()}


@cache
def _by_spelling() -> Mapping[str, Term]:
    return {_normalised(spelling): term for term in terms().values() for spelling in (term.name, *term.spellings)}


def _normalised(spelling: str) -> str:
    return re.sub(r"[\s_-]+", "", unicodedata.normalize("NFKC", spelling).casefold())
