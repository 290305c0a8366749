"""Defines what the check of a guard returns."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Figures:
    """The value that a guard has checked, and its limit, for the guard's text.

    Attributes:
        observed, limit, servers, detail: as in `Refusal`.
        reported_as: another guard whose text fits this case; None for the text of the guard that has checked.
    """

    observed: float
    limit: float
    servers: int = 0
    reported_as: str | None = None
    detail: str = ""


Objection = Figures | bool | None  # what a check returns: figures or True to refuse, None or False to agree
