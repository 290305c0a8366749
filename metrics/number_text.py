"""Formats numbers and times for display, the same in every sentence, table and plot."""

from metrics.time_text import date_time

UNIX_FROM_S = 1e9  # a plant whose time begins at 0 reaches this after thirty years


def quantity(value: float) -> str:
    """Format with four significant digits, and never fewer than those before the point."""
    return f"{value:.0f}" if abs(value) >= 1000 else f"{value:.4g}"  # noqa: PLR2004 - four digits from there on


def counted(count: int, noun: str) -> str:
    """Format how many there are of something: "1 node", "3 nodes"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def moment(at_s: float) -> str:
    """Format a plant time: "402 s", or date and time if the plant uses Unix time."""
    return f"{quantity(at_s)} s" if at_s < UNIX_FROM_S else date_time(at_s)


def percent(share: float) -> str:
    """Format a share as a percentage: 98 %, 5.2 %, 0 %."""
    percent = max(100.0 * share, 0.0)  # rounding may make a difference of sums negative
    if 1e-9 < percent < 0.05:  # noqa: PLR2004 - more than a rounding error, but would be shown as 0
        return "under 0.1 %"
    digits = 0 if 10.0 <= percent <= 99.0 else 1  # noqa: PLR2004 - two digits are enough, but 99.6 must not read 100
    return f"{percent:.{digits}f}".removesuffix(".0") + " %"


def response_time_text(time_ms: float | None, calm_ms: float | None) -> str:
    """A service's response time, such as "requests take 352 ms, and took 48 ms before"; "" if that is unknown."""
    if time_ms is None:
        return ""
    before = "" if calm_ms is None else f", and took {_milliseconds(calm_ms)} before"
    return f"requests take {_milliseconds(time_ms)}{before}"


def _milliseconds(time_ms: float) -> str:
    return f"{time_ms:.1f} ms" if time_ms < 1.0 else f"{time_ms:,.0f} ms"
