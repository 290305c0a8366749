"""Formats times, ages and durations for display, and parses the results.

Times of day are in UTC and say so, since readers may be in other time zones. If "now" matters it is an argument. Plant
seconds are no times of day: callers first add the Unix time of the plant's start.
"""

import math
import re
from datetime import datetime, timedelta

MINUTE_S, HOUR_S, DAY_S = 60.0, 3600.0, 86_400.0
COARSE_FROM = 10  # an age of so many units is displayed without the smaller ones

_EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 - all times here are in UTC
_CALENDAR_CYCLE_MS = 146_097 * 86_400_000  # 400 years
_UNITS = ((DAY_S, "d"), (HOUR_S, "h"), (MINUTE_S, "min"), (1.0, "s"))
_UNIT_S = {"ms": 0.001, "s": 1.0, "m": MINUTE_S, "min": MINUTE_S, "h": HOUR_S, "d": DAY_S, "w": 7 * DAY_S}
_PART = r"(\d{1,50}(?:\.\d+)?) ?(ms|s|min|m|h|d|w)"
_DURATION = re.compile(rf"{_PART}(?: ?{_PART})*")
_AGE = re.compile(r"\s*\((?:now|in [^()]+|[^()]+ ago)\)$")
_SECONDS = re.compile(r"-?\d{1,12}(?:\.\d{1,12})?")
_MOMENT = re.compile(
    r"(?P<date>\d{4}-\d{2}-\d{2})?(?:(?:^|[T ])(?P<time>\d{2}:\d{2}(?::\d{2}(?:\.\d{1,9})?)?)"
    r" ?(?:Z|UTC|(?P<sign>[+-])(?P<hours>\d{2}):?(?P<minutes>\d{2}))?)?",
    re.IGNORECASE,
)


def date_time(unix_s: float) -> str:
    """A moment: "2026-01-31 12:00:00Z". Seconds are cut and not rounded, so that nothing is dated later than it was."""
    try:
        return f"{_iso_text(math.floor(unix_s) * 1000, 'seconds')}Z".replace("T", " ")
    except OverflowError, ValueError:  # a plant's clock may show anything
        return f"{unix_s:g} s"


def month_of(unix_s: float) -> int:
    """The month of a moment in UTC, from 1 to 12."""
    return (_EPOCH + timedelta(seconds=unix_s)).month


def time_of_day(unix_s: float, now_s: float) -> str:
    """A recent moment in a sentence: "12:44 UTC", with its date unless that is the one of `now_s`."""
    day, _, time = date_time(unix_s).partition(" ")
    if not time.endswith("Z"):
        return date_time(unix_s)
    return f"{time[:5]} UTC" if unix_s // DAY_S == now_s // DAY_S else f"{day} {time[:5]} UTC"


def iso_time(unix_s: float) -> str:
    """Format a Unix time for programs: "2026-01-31T12:00:00.000+00:00".

    Raises:
        ValueError, OverflowError: the clock shows no moment.
    """
    return f"{_iso_text(round(unix_s * 1e6) // 1000, 'milliseconds')}+00:00"


def _iso_text(unix_ms: int, precision: str) -> str:
    """Unlike `datetime`, it also formats the years beyond 9999 that a wrong clock may show."""
    if abs(unix_ms) >= 2**63:
        raise OverflowError(unix_ms)
    cycles, within_ms = divmod(unix_ms, _CALENDAR_CYCLE_MS)
    moment = _EPOCH + timedelta(milliseconds=within_ms)
    return f"{moment.year + 400 * cycles:04}{moment.isoformat(timespec=precision)[4:]}"


def duration(seconds: float) -> str:
    """A length of time: "45 s", "30 min", "1 h 30 min", "2 d"; whole seconds from ten seconds on."""
    if not math.isfinite(seconds) or abs(seconds) < 10:  # noqa: PLR2004 - the docstring says so
        return f"{seconds:.2g} s"
    left, parts = round(abs(seconds)), []
    for unit_s, name in _UNITS:
        count, left = divmod(left, round(unit_s))
        if count:
            parts.append(f"{count} {name}")
    return ("-" if seconds < 0 else "") + " ".join(parts)


def age(unix_s: float, now_s: float) -> str:
    """How long ago a moment was, or how far ahead it is: "3 min 20 s ago", "in 25 min", "now"."""
    away_s = abs(now_s - unix_s)
    finest_s = next((unit_s for unit_s, _ in _UNITS if away_s >= COARSE_FROM * unit_s), 1.0)
    away_s = round(away_s / finest_s) * finest_s
    if away_s == 0:
        return "now"
    return f"{duration(away_s)} ago" if unix_s < now_s else f"in {duration(away_s)}"


def date_time_and_age(unix_s: float, now_s: float) -> str:
    """A moment with its age: "2026-01-31 12:00:00Z (3 min 20 s ago)"."""
    return f"{date_time(unix_s)} ({age(unix_s, now_s)})"


def duration_s(text: str) -> float:
    """Seconds in "90s", "15m", "24h", "1h30m" and in what `duration` writes.

    Raises:
        ValueError: it is no such thing, or zero.
    """
    if not _DURATION.fullmatch(text):
        raise ValueError(f"{text!r} is not a duration: write it like 90s, 15m, 24h or 1h30m")
    seconds = sum(float(number) * _UNIT_S[unit] for number, unit in re.findall(_PART, text))
    if seconds <= 0:
        raise ValueError(f"{text!r} is not a duration above 0")
    return seconds


def without_age(text: str) -> str:
    """A moment without the age behind it, as `date_time_and_age` writes it."""
    return _AGE.sub("", text.strip())


def is_time_of_day(text: str) -> bool:
    """Whether a text is a time of day without a date, "12:00:00Z"."""
    match = _MOMENT.fullmatch(text.strip())
    return match is not None and bool(match["time"]) and not match["date"]


def unix_time(text: str, now_s: float | None = None) -> float:
    """Unix time of a moment as this module writes it, of ISO 8601 (UTC where it names no zone), or of Unix seconds.

    With `now_s` it also parses an age ("3 min ago", "in 25 min", "now"), and a time of day alone ("12:00:00Z"),
    which is the latest up to `now_s`.

    Raises:
        ValueError: it has another format.
    """
    written = without_age(text)
    try:
        if _SECONDS.fullmatch(written):
            return float(written)
        if now_s is not None:
            if written == "now":
                return now_s
            if written.startswith("in "):
                return now_s + duration_s(written.removeprefix("in "))
            if written.endswith(" ago"):
                return now_s - duration_s(written.removesuffix(" ago"))
        return _read(written, now_s)
    except ValueError, OverflowError:
        raise ValueError(f"{text[:40]!r} is not a time: write it like 2026-01-31T12:00:00Z") from None


def _read(written: str, now_s: float | None) -> float:
    match = _MOMENT.fullmatch(written)
    if match is None or not (match["date"] or (match["time"] and now_s is not None)):
        raise ValueError(written)
    date = match["date"] or date_time(now_s or 0.0)[:10]
    at_s = (datetime.fromisoformat(f"{date}T{match['time'] or '00:00'}") - _EPOCH).total_seconds()
    if match["sign"]:
        east_s = int(match["hours"]) * HOUR_S + int(match["minutes"]) * MINUTE_S
        at_s += east_s if match["sign"] == "-" else -east_s
    if match["date"] or now_s is None:
        return at_s
    return at_s - DAY_S * math.ceil((at_s - now_s) / DAY_S)
