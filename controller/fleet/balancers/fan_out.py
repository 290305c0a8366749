"""Asks several balancers that share the work, within one deadline."""

import time
from collections.abc import Callable, Collection
from typing import TypeVar

from metrics.errors import PlantUnavailableError

B = TypeVar("B")
T = TypeVar("T")


def ask_each(
    balancers: Collection[B], ask: Callable[[B, float], T], deadline: float, may_be_away: Callable[[B], bool]
) -> dict[B, T]:
    """What `ask` gives for each balancer that answers in time.

    `ask` gets a balancer and its deadline, monotonic time. The time is divided, so that a balancer that hangs leaves
    enough for the others and the caller. Raises `PlantUnavailableError` if one is away that may not be, or all are.
    """
    answers = {}
    away = None
    for number, balancer in enumerate(balancers):
        now_s = time.monotonic()
        share_s = (deadline - now_s) / (len(balancers) - number + (len(balancers) > 1))
        try:
            answers[balancer] = ask(balancer, now_s + share_s)
        except PlantUnavailableError as error:
            if not may_be_away(balancer):
                raise
            away = error
    if away is not None and not answers:
        raise away
    return answers
