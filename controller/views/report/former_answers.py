"""Reads the answer to a refused command as earlier releases stored and sent it: a sentence, without its figures.

That sentence is a frozen format. Today's journals and daemons have the refusal as data beside it.
"""

import re
from typing import Any

_FORBIDDEN = re.compile(
    r"guard (?P<guard>\w+) forbids it"
    r"(: (?P<observed>[\d.e+-]+), limit (?P<limit>[\d.e+-]+)( of (?P<servers>\d+) nodes)?|: (?P<advice>.+))?"
)


def former_refusal(answer: str) -> dict[str, Any] | None:
    """The refusal in an old answer: `guard`, and its figures or `advice` if it has them; None if no guard refused."""
    match = _FORBIDDEN.match(answer)
    if match is None:
        return None
    if match["limit"] is None:
        return {"guard": match["guard"], "advice": match["advice"]}
    figures = {"observed": float(match["observed"]), "limit": float(match["limit"])}
    return {"guard": match["guard"], **figures, "servers": int(match["servers"] or 0)}
