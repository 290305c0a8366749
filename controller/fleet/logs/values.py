"""Converts the times, durations and statuses of a log, a column at a time."""

import math
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, tzinfo

import numpy as np
from numpy.typing import NDArray

from controller.fleet.logs.spans import (
    COLON,
    DASH,
    SPACE,
    WORD,
    ZERO,
    Cache,
    Converter,
    Flags,
    Floats,
    Indices,
    Spans,
    combined,
)
from controller.fleet.request_labels import Answer, answer_of

NO_STATUS, BAD_STATUS = 0, -1
MS_IN_UNIT = {"ns": 1e-6, "us": 1e-3, "µs": 1e-3, "μs": 1e-3, "ms": 1.0, "s": 1e3}
DURATION_MS_MAX = 366 * 86_400_000
EARLIEST_S, LATEST_S = 9e8, 4.2e9  # from 1998 to 2103

_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_COMMON_LOG_TIME = re.compile(r"(\d\d)/([A-Za-z]{3})/(\d{4}):([\d:.]+) ?(.*)")
_ISO_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ,;\t]\d\d:\d\d")
_DURATION = re.compile(r"(?:(\d{1,6})m(?=\d))?(\d+(?:[.,]\d+)?(?:[eE][-+]?\d+)?) ?([nuµμm]?s)?")
_STATUS = re.compile(r"([1-9]\d\d)(?:[.,]0+| [A-Za-z].*)?|([1-5])xx")
_STATUS_OF_ANSWER = {Answer.SUCCESS: 200, Answer.REDIRECT: 302, Answer.REJECTION: 400, Answer.ERROR: 500}
# How a stamp begins, the length of the part that changes once in a minute or so, and where the seconds follow.
_STAMPS = (
    (re.compile(rb"\d\d/\w{3}/\d{4}:"), 17, 18),
    (re.compile(rb"\d{4}-\d\d-\d\d[T ,;\t]"), 16, 17),
    (re.compile(rb"\d{10}(?:\.\d+)?\Z"), 8, 8),
)


def status_in(text: str) -> int:
    """The status of HTTP that a text stands for; NO_STATUS if it says that there is none, else BAD_STATUS."""
    text = text.strip()
    if match := _STATUS.fullmatch(text):
        return int(match[1] or f"{match[2]}00")
    if text in {"", "-", "-1", "0", "000", "009", "null"}:
        return NO_STATUS
    answer = answer_of({"status": text.lower().replace("timeout", "error")}) if text[0].isalpha() else None
    return BAD_STATUS if answer is None else _STATUS_OF_ANSWER[answer]


def time_in(text: str, zone: tzinfo | None) -> float:
    """The Unix time of a stamp in one of the notations of logs, else NaN; `zone` is for stamps without one."""
    text = text.strip(" []")
    with suppress(ValueError, OverflowError, OSError):
        if match := _COMMON_LOG_TIME.fullmatch(text):
            text = f"{match[3]}-{_MONTHS.index(match[2].lower()) + 1:02}-{match[1]}T{match[4]}{match[5]}"
        if not _ISO_TIME.match(text):
            return float(_unix_times(np.array([float(text)]))[0])
        moment = datetime.fromisoformat(text)
        return (moment if moment.tzinfo else moment.replace(tzinfo=zone)).timestamp()
    return math.nan


def _unix_times(numbers: Floats) -> Floats:
    """Seconds, from seconds, milliseconds, microseconds or nanoseconds; NaN for numbers that are none of these."""
    for _ in range(3):
        numbers = np.where(numbers > LATEST_S, numbers / 1000, numbers)
    return np.where((numbers > EARLIEST_S) & (numbers < LATEST_S), numbers, np.nan)


def _plain_numbers(spans: Spans) -> Floats:
    """Raises ValueError unless all are numbers."""
    padded = spans.padded()
    with np.errstate(over="ignore"):
        return padded.view(f"S{padded.shape[1]}")[:, 0].astype(np.float64)


def _decimals(spans: Spans) -> Floats:
    """The numbers that have up to 16 digits on each side of their point; NaN for all others."""
    width, whole = 2 * WORD, spans.before(b".", 2 * WORD)
    kept = np.tri(width + 1, width, -1, np.uint8)
    numbers = np.where((whole.lengths > 0) & (whole.lengths <= width), 0.0, np.nan)
    parts = [(whole.ends - width, kept[:, ::-1].copy(), whole.lengths, width - 1)]
    if (decimals := spans.after(whole)).lengths.any():
        numbers[decimals.lengths > width] = np.nan  # an exponent may follow
        parts.append((decimals.starts, kept, decimals.lengths, -1))
    for starts, masks, lengths, power in parts:
        digits = (spans.text.windows(starts, width) - np.uint8(ZERO)) * masks.take(lengths, axis=0, mode="clip")
        numbers += np.einsum("ij,j->i", digits, 10.0 ** np.arange(power, power - width, -1))
        numbers[np.packbits(digits.ravel() > 9).view(np.uint16) > 0] = np.nan  # noqa: PLR2004 - digits
    return numbers


class Times:
    """Converts stamps to Unix times, NaN for none.

    Args:
        zone: of stamps without one; None for that of this machine.
        other_time: converts a stamp in a notation that logs do not have, as tables may; it may count from 0.
    """

    def __init__(self, zone: tzinfo | None, other_time: Callable[[str], float] | None = None) -> None:
        self._zone = zone
        self._other_time = other_time
        self._minutes = Cache(np.float64)
        self._whole = Converter(self.time, np.float64)

    def time(self, text: str) -> float:
        """One stamp."""
        time_s = time_in(text, self._zone)
        if math.isnan(time_s) and self._other_time is not None:
            time_s = self._other_time(text)
            return time_s if 0 <= time_s < LATEST_S else math.nan
        return time_s if EARLIEST_S < time_s < LATEST_S else math.nan

    def __call__(self, stamps: Spans) -> Floats:
        """All stamps."""
        sample = stamps.raw(len(stamps) // 2)
        for pattern, head_length, seconds_at in _STAMPS:
            if pattern.match(sample):
                times_s = self._by_minute(stamps, head_length, seconds_at)
                if (others := np.flatnonzero(~((times_s > EARLIEST_S) & (times_s < LATEST_S)))).size:
                    times_s[others] = self._whole(stamps.take(others))
                return times_s
        if sample[:1].isdigit() and sample.replace(b".", b"", 1).isdigit():
            with suppress(ValueError):
                numbers = _decimals(stamps) if len(sample) <= 2 * WORD else _plain_numbers(stamps)
                if self._other_time is not None and (numbers < EARLIEST_S).all():
                    return numbers
                if not np.isnan(times_s := _unix_times(numbers)).any():
                    return times_s
        return self._whole(stamps)

    def _by_minute(self, stamps: Spans, head_length: int, seconds_at: int) -> Floats:
        """Python converts each minute once, and numpy adds the seconds and milliseconds."""
        text, starts = stamps.text, stamps.starts
        is_number = head_length == seconds_at

        def digit(offset: int) -> NDArray[np.uint8]:
            return text.bytes[seconds_at + offset :].take(starts) - np.uint8(ZERO)

        zones = Spans(text, stamps.ends if is_number else stamps.ends - _zone_lengths(stamps), stamps.ends)
        tens, ones, last = digit(0), digit(1), text.bytes.take(zones.starts - 1)
        extra = zones.starts - starts - (seconds_at + 2) - (last == SPACE)  # the point and the decimals
        is_valid = (tens < 10) & (ones < 10) & (_is_digit(last) | (last == SPACE))  # noqa: PLR2004 - digits
        if not is_number:
            is_valid &= text.bytes[head_length:].take(starts) == COLON
        seconds = (tens * np.uint8(10) + ones).astype(np.float64)
        if extra.any():
            is_valid &= (extra == 0) | ((extra > 0) & (text.bytes[seconds_at + 2 :].take(starts) == ord(".")))
            for place in (1, 2, 3):
                seconds += digit(2 + place) * (extra > place) * 10.0**-place

        heads = Spans(text, starts, starts + head_length)

        def minutes(rows: Indices) -> list[float]:
            pairs = zip(heads.take(rows).strings(), zones.take(rows).strings(), strict=True)
            return [time_in(head + ("00" if is_number else f":00{zone}"), self._zone) for head, zone in pairs]

        hashes = combined(heads.hashes(), zones.hashes()) if zones.lengths.any() else heads.hashes()
        return np.where(is_valid, self._minutes.values(hashes, minutes) + seconds, np.nan)


def _is_digit(characters: NDArray[np.uint8]) -> Flags:
    return characters - np.uint8(ZERO) < 10  # noqa: PLR2004 - digits


def _zone_lengths(stamps: Spans) -> NDArray[np.uint8]:
    """The length of the Z, +01, +0100 or +01:00 at the end of each stamp, 0 without."""
    before = stamps.ends - 6
    lengths = (stamps.text.bytes[5:].take(before) == ord("Z")).astype(np.uint8)
    for length in (3, 5, 6):
        sign = stamps.text.bytes[6 - length :].take(before)
        lengths[(sign == ord("+")) | (sign == DASH)] = length
    return np.asarray(lengths)


def duration_ms(text: str, unit: str = "ms") -> float:
    """The milliseconds of one duration, else NaN; `unit` is that of a number without its own."""
    match = _DURATION.fullmatch(text.strip(" +"))
    if match is None:
        return math.nan
    return int(match[1] or 0) * 60_000 + float(match[2].replace(",", ".")) * MS_IN_UNIT[match[3] or unit]


class Durations:
    """Converts durations to milliseconds, NaN for none; `unit` is that of numbers without their own."""

    def __init__(self, unit: str) -> None:
        self._unit = unit
        self._cache = Cache(np.float64)

    def __call__(self, spans: Spans) -> Floats:
        """All durations."""
        if spans.lengths.max(initial=0) >= WORD - 1:  # so exact that few occur twice
            durations_ms = _decimals(spans) * MS_IN_UNIT[self._unit]
            others = np.flatnonzero(~(durations_ms < DURATION_MS_MAX))
            durations_ms[others] = self._remembered(spans.take(others))
            return durations_ms
        return self._remembered(spans)

    def _remembered(self, spans: Spans) -> Floats:
        return self._cache.values(spans.hashes(), lambda rows: self._convert(spans.take(rows)))

    def _convert(self, spans: Spans) -> Floats:
        durations_ms = np.full(len(spans), np.nan)
        rows = np.flatnonzero(~spans.is_missing())
        try:
            durations_ms[rows] = np.clip(_plain_numbers(spans.take(rows)), -1, 1e30) * MS_IN_UNIT[self._unit]
        except ValueError:
            durations_ms[rows] = [duration_ms(text, self._unit) for text in spans.take(rows).strings()]
        return np.where((durations_ms >= 0) & (durations_ms < DURATION_MS_MAX), durations_ms, np.nan)
