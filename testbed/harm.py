"""Says when users are worse off with IACE than without it."""

TOLERATED_SHARE = 0.02
TOLERATED_MIN_S = 0.005
DEVIATIONS = 3.0
RERUNS = 8  # without IACE, which show the part of chance


def tolerated_s(unaided_s: float, chance_s: float = 0.0) -> float:
    """The difference from the cost without IACE that is neither gain nor harm.

    Queues depend on chance. `chance_s` is the standard deviation of the cost in `RERUNS` runs without IACE.
    """
    return max(TOLERATED_SHARE * unaided_s, TOLERATED_MIN_S) + DEVIATIONS * chance_s
