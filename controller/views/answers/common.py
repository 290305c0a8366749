"""Defines the fields and examples that several answers have."""

from typing import Annotated, NotRequired, TypedDict

AT = "2026-01-31T12:00:00.000+00:00"
LATER = "2026-01-31T12:15:00.000+00:00"
NODE = "node-0007"
CLUSTER = "cluster-01"
SERVICE = "shop"
SERVER = "shop/web-3"
BAD = "errors: 30 % of requests answered with an error, peers 0.4 %"

NOT_JUDGED = "Faults that none of its signals shows, with the signal that would; else null."
OUTDATED = "Why there are no current measurements; null while there are."
WEIGHT_SHARE = "The share of its usual requests that it gets"
SYSTEM = "The governed system: fleet, program, or QECS with its version; empty until it was reached."


class NoteFields(TypedDict):
    """A remark about a server or service, with advice."""

    text: Annotated[str, "The remark.", "its health check fails"]
    to_do: Annotated[str, "What the operator should do.", f"Start {SERVER}"]


class AccountFields(TypedDict):
    """What some requests got."""

    window_s: Annotated[float, "The time in which they were counted.", 15.0]
    good: Annotated[int, "Requests that were answered.", 570]
    bad: Annotated[int, "Requests that failed.", 30]
    slow: NotRequired[Annotated[int | None, "Requests that were slow; null if no signal shows that.", 12]]
    waiting: Annotated[int | None, "Requests without an answer yet; null if the source cannot see them.", 2]
    blind_spot: Annotated[
        str | None,
        "Why users may have met more failures: servers_only, silent_server, late_answers or reloads; else null.",
        None,
    ]
