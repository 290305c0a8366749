"""Declares what the API says about the usual response time of a service."""

from typing import Annotated, NotRequired, TypedDict


class NewNormalFields(TypedDict):
    """Lasting slowness that has been accepted."""

    since_s: Annotated[float, "When it was accepted, as Unix time.", 1767794520.0]
    by: Annotated[str, "The person who has accepted it, or `expiry` if it had lasted for a day.", "ann"]
    text: Annotated[str, "The same in words.", "400 ms is its new normal, instead of 40 ms: ann has accepted that"]


class UsualFields(TypedDict):
    """What is usual for a service."""

    usual_ms: NotRequired[Annotated[float, "With a problem: what a typical server took in the minutes before.", 40.0]]
    new_normal: NotRequired[
        Annotated[NewNormalFields | None, "Slowness that was accepted within the last day; null if that has ended."]
    ]
