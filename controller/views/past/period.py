"""Parses the time that a user asks about. It is a period: "03:12" means that whole minute, and a date the whole day."""

import re
from dataclasses import dataclass

from metrics.time_text import DAY_S, MINUTE_S, date_time, duration, duration_s, unix_time

EXAMPLES = "03:12, 'yesterday 23:40', '2026-01-31 03:12+01:00', '2h ago', or +90s after the start of a simulated run"
_DAY = re.compile(r"(today|yesterday)\b ?", re.IGNORECASE)
_SHORT_HOUR = re.compile(r"(^|[ T])(\d:\d\d)")
_UNIT_WORD = re.compile(r"(?<=[\d ])(sec|second|min|minute|hour|day|week)s?\b")
_DATE = re.compile(r"\d{4}-\d\d-\d\d")
_WITH_SECONDS = re.compile(r"\d:\d\d:\d\d")
_YEAR_2000_S = 946_684_800.0  # a smaller number is a mistyped time, such as 0312, and not Unix time


@dataclass(frozen=True, slots=True)
class Period:
    """From `start_s` to before `end_s`: Unix time, or with `since_start` the plant's seconds."""

    start_s: float
    end_s: float
    since_start: bool = False

    def __str__(self) -> str:
        """Its start, for display."""
        return f"+{duration(self.start_s)}" if self.since_start else date_time(self.start_s)


def parse_period(text: str, now_s: float) -> Period:
    """The period that `text` names; UTC unless it has an offset. A time without a date is the latest before `now_s`.

    Raises:
        ValueError: it is no time.
    """
    try:
        return _parse(" ".join(text.split()), now_s)
    except ValueError, OverflowError:
        raise ValueError(f"expected a time such as {EXAMPLES}, got {text[:40]!r}") from None


def _parse(text: str, now_s: float) -> Period:
    if text.startswith("+"):
        start_s = duration_s(text[1:])
        return Period(start_s, start_s + 1.0, since_start=True)
    if day := _DAY.match(text):
        date = date_time(now_s - DAY_S if day[1].lower() == "yesterday" else now_s)[:10]
        text = f"{date} {text[day.end() :]}".strip()
    text = _UNIT_WORD.sub(lambda word: word[0][0], text)
    text = _SHORT_HOUR.sub(r"\g<1>0\2", text)
    if text[-1:] in set("smhdwn") and not text.startswith("in ") and text != "now":  # "2h" and "-2h" mean "2h ago"
        text = f"{text.removeprefix('-')} ago"
    start_s = unix_time(text, now_s)
    if start_s < _YEAR_2000_S:
        raise ValueError(text)
    if _DATE.fullmatch(text):
        return Period(start_s, start_s + DAY_S)
    is_minute = ":" in text and not _WITH_SECONDS.search(text)
    return Period(start_s, start_s + (MINUTE_S if is_minute else 1.0))
