"""Converts the times, durations and statuses of a log, a column at a time."""

import math
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import partial

import numpy as np
from numpy.typing import NDArray

from controller.readers.logs.spans import (
    COLON,
    DASH,
    SPACE,
    WIDTH_MAX,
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
from controller.readers.prometheus.request_labels import Answer, answer_of
from controller.runtime.local_time import repeated_after_s
from metrics.fleet.requests.table import run_starts

NO_STATUS, BAD_STATUS = 0, -1
MS_IN_UNIT = {"ns": 1e-6, "us": 1e-3, "µs": 1e-3, "μs": 1e-3, "ms": 1.0, "s": 1e3}
DURATION_MS_MAX = 366 * 86_400_000
EARLIEST_S, LATEST_S = 9e8, 4.2e9  # from 1998 to 2103
SAMPLE_STAMPS = 8  # in a row, which show whether most stamps repeat the one before
THOUSANDS = re.compile(r"[1-9]\d{0,2}(?:,\d{3})+(?:\.\d+)?(?: ?[nuµμm]s)?")

_CHANGE_STEP_S = 900  # clocks change at a multiple of it
_OTHER_ZONE = timezone(timedelta(hours=1))
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_COMMON_LOG_TIME = re.compile(r"(\d\d)/([A-Za-z]{3})/(\d{4}):([\d:.]+) ?(.*)")
_ISO_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ,;\t]\d\d:\d\d")
_DURATION = re.compile(r"(?:(\d{1,6})m(?=\d))?(\d+(?:[.,]\d+)?(?:[eE][-+]?\d+)?) ?([nuµμm]?s)?")
_GROUP_MARK = re.compile(r"(?<=\d)[ '\u2019\u00a0\u202f](?=\d{3}(?!\d))")  # between thousands, in some countries
_POINT_THOUSANDS = re.compile(r"[1-9]\d{0,2}(?:(?:\.\d{3})+,\d+|(?:\.\d{3}){2,})")  # these points are no decimal ones
_STATUS = re.compile(r"([1-9]\d\d)(?:[.,]0+| [A-Za-z].*)?|([1-5])xx")
_STATUS_WITH_EXPONENT = re.compile(r"([1-9])(?:[.,](\d{1,2})0*)?[eE]\+?0*2")  # as a spreadsheet may write it: 5.03E+02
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
    if match := _STATUS_WITH_EXPONENT.fullmatch(text):
        return int(match[1] + (match[2] or "").ljust(2, "0"))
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
    width, integers = 2 * WORD, spans.before(b".")
    prefix_masks = np.tri(width + 1, width, -1, np.uint8)
    numbers = np.where((integers.lengths > 0) & (integers.lengths <= width), 0.0, np.nan)
    parts = [(integers.ends - width, prefix_masks[:, ::-1].copy(), integers.lengths, width - 1)]
    if (decimals := spans.after(integers)).lengths.any():
        numbers[decimals.lengths > width] = np.nan  # an exponent may follow
        parts.append((decimals.starts, prefix_masks, decimals.lengths, -1))
    for starts, masks, lengths, power in parts:
        digits = (spans.text.windows(starts, width) - np.uint8(ZERO)) * masks.take(lengths, axis=0, mode="clip")
        numbers += np.einsum("ij,j->i", digits, 10.0 ** np.arange(power, power - width, -1))
        numbers[np.packbits(digits.ravel() > 9).view(np.uint16) > 0] = np.nan  # noqa: PLR2004 - digits
    return numbers


def _short_numbers(spans: Spans) -> Floats:
    """The numbers of less than a word that have as many decimals as a sample; NaN for all others."""
    samples = (spans.raw(row) for row in (0, len(spans) // 2, -1) if len(spans))
    decimal_places = max((len(sample.partition(b".")[2]) for sample in samples), default=0)
    zeros = (b"." + b"0" * decimal_places if decimal_places else b"").rjust(WORD, b"0")
    # Each byte of a word becomes the value of a digit. The point becomes 0, and so do the bytes before the number.
    digits = spans.text.windows(spans.ends - WORD, WORD).view("<u8")[:, 0]
    digits ^= np.uint64(int.from_bytes(zeros, "little"))
    unused = ((WORD - spans.lengths) << 3).view(np.uint64)
    digits >>= unused
    digits <<= unused
    # Adding these sets the highest bit of a byte above 9, and of a point above 0.
    limits = int.from_bytes(zeros.replace(b"0", b"\x76").replace(b".", b"\x7f"), "little")
    is_other = ((digits + np.uint64(limits)) | digits) & np.uint64(0x8080_8080_8080_8080) != 0
    is_other |= spans.lengths <= decimal_places
    if decimal_places:
        integer_digits = digits & np.uint64((1 << 8 * (WORD - 1 - decimal_places)) - 1)
        digits += integer_digits * np.uint64(255)  # moves them into the place of the point
    for width, mask in ((1, 0x00FF_00FF_00FF_00FF), (2, 0x0000_FFFF_0000_FFFF), (4, 0xFFFF_FFFF)):
        digits *= np.uint64((10**width << 8 * width) + 1)  # joins neighbouring groups of so many digits
        digits >>= np.uint64(8 * width)
        digits &= np.uint64(mask)
    numbers = digits.view(np.int64) / 10.0**decimal_places
    numbers[is_other] = np.nan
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
        self._whole = Converter(partial(_time_s, zone, other_time), np.float64)  # a method would form a cycle

    def time(self, text: str) -> float:
        """One stamp."""
        return _time_s(self._zone, self._other_time, text)

    def __call__(self, stamps: Spans) -> Floats:
        """All stamps."""
        samples = [stamps.raw(row) for row in range(len(stamps) // 2, len(stamps))[:SAMPLE_STAMPS]]
        if 2 * len(set(samples)) <= len(samples) and stamps.lengths.max() <= WIDTH_MAX:  # whole seconds, in a busy log
            firsts = run_starts(*stamps.padded().view("<u8").T)
            return np.repeat(self._converted(stamps.take(firsts)), np.diff(firsts, append=len(stamps)))
        return self._converted(stamps)

    def repeats_s(self, stamps: Spans, times_s: Floats) -> Floats | None:
        """For each converted stamp, how much later it would be in the second pass of a repeated hour; None if all 0."""
        steps = (np.fmax(times_s, 0.0) / _CHANGE_STEP_S).astype(np.int64)
        repeats_s = None
        for step in set(steps[run_starts(steps)].tolist()):
            start_s = step * _CHANGE_STEP_S
            if EARLIEST_S < start_s < LATEST_S and (repeat_s := repeated_after_s(start_s, self._zone)):
                rows = np.flatnonzero(steps == step)
                (text,) = stamps.take(rows[:1]).strings()
                if time_in(text, UTC) > time_in(text, _OTHER_ZONE):  # it has no zone of its own
                    repeats_s = np.zeros(len(steps)) if repeats_s is None else repeats_s
                    repeats_s[rows] = repeat_s
        return repeats_s

    def _converted(self, stamps: Spans) -> Floats:
        sample = stamps.raw(len(stamps) // 2)
        for pattern, head_length, seconds_at in _STAMPS:
            if pattern.match(sample):
                times_s = self._by_minute(stamps, head_length, seconds_at)
                if (invalid_rows := np.flatnonzero(~((times_s > EARLIEST_S) & (times_s < LATEST_S)))).size:
                    times_s[invalid_rows] = self._whole(stamps.take(invalid_rows))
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
        is_number, characters = head_length == seconds_at, text.windows(starts, 4 * WORD)
        length = stamps.lengths.item(0)
        is_even = WORD <= length <= 4 * WORD and (stamps.lengths == length).all()
        ending = characters[:, length - WORD : length] if is_even else text.windows(stamps.ends - WORD, WORD)
        zone_lengths = np.zeros(len(stamps), np.uint8) if is_number else _zone_lengths(ending)
        # The last bytes before the zone, and the zone, each as a number.
        zone_shifts = (np.uint8(WORD) - zone_lengths).astype(np.uint64) << np.uint64(3)
        last = (ending.view("<u8")[:, 0] >> (zone_shifts - np.uint64(8))).astype(np.uint8)
        zone_words = ending.view("<u8")[:, 0] >> zone_shifts

        def digit(offset: int) -> NDArray[np.uint8]:
            return characters[:, seconds_at + offset] - np.uint8(ZERO)

        tens, ones = digit(0), digit(1)
        extra = stamps.lengths - (zone_lengths + np.uint8(seconds_at + 2) + (last == SPACE))  # the point and decimals
        is_valid = (tens < 10) & (ones < 10) & (_is_digit(last) | (last == SPACE))  # noqa: PLR2004 - digits
        if not is_number:
            is_valid &= characters[:, head_length] == COLON
        seconds = (tens * np.uint8(10) + ones).astype(np.float64)
        if extra.any():
            is_valid &= (extra == 0) | ((extra > 0) & (characters[:, seconds_at + 2] == ord(".")))
            for decimal_place in (1, 2, 3):
                seconds += (digit(2 + decimal_place) * (extra > decimal_place)).astype(
                    np.float64
                ) * 10.0**-decimal_place

        # Most lines have the minute of the line before.
        chunks = characters.view("<u8").T[: head_length // WORD]
        firsts = run_starts(zone_words, *chunks, *characters.T[len(chunks) * WORD : head_length])
        heads = Spans(text, starts[firsts], starts[firsts] + head_length)
        zones = Spans(text, stamps.ends[firsts] - zone_lengths[firsts], stamps.ends[firsts])

        def minutes(rows: Indices) -> list[float]:
            pairs = zip(heads.take(rows).strings(), zones.take(rows).strings(), strict=True)
            return [time_in(head + ("00" if is_number else f":00{zone}"), self._zone) for head, zone in pairs]

        minutes_s = self._minutes.values(combined(heads.hashes(), zones.hashes()), minutes)
        seconds += np.repeat(minutes_s, np.append(firsts[1:], len(stamps)) - firsts)
        seconds[~is_valid] = np.nan
        return seconds


def _time_s(zone: tzinfo | None, other_time: Callable[[str], float] | None, text: str) -> float:
    time_s = time_in(text, zone)
    if math.isnan(time_s) and other_time is not None:
        time_s = other_time(text)
        return time_s if 0 <= time_s < LATEST_S else math.nan
    return time_s if EARLIEST_S < time_s < LATEST_S else math.nan


def _is_digit(characters: NDArray[np.uint8]) -> Flags:
    return characters - np.uint8(ZERO) < 10  # noqa: PLR2004 - digits


def _zone_lengths(ending: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """The length of the Z, +01, +0100 or +01:00 at the end of each row, 0 without."""
    lengths = (ending[:, -1] == ord("Z")).astype(np.uint8)
    for length in (3, 5, 6):
        sign = ending[:, -length].copy()
        np.maximum(lengths, ((sign == ord("+")) | (sign == DASH)) * np.uint8(length), out=lengths)
    return np.asarray(lengths)


def duration_ms(text: str, unit: str = "ms") -> float:
    """The milliseconds of one duration, else NaN; `unit` is that of a number without its own."""
    text = _GROUP_MARK.sub("", text.strip(" +"))
    match = _DURATION.fullmatch(text.replace(".", "") if _POINT_THOUSANDS.fullmatch(text) else text)
    if match is None:
        return math.nan
    return int(match[1] or 0) * 60_000 + float(match[2].replace(",", ".")) * MS_IN_UNIT[match[3] or unit]


def without_thousands(text: str) -> str:
    """A number without the commas between its thousands; any other text as it is."""
    return text.replace(",", "") if THOUSANDS.fullmatch(text.strip()) else text


class Durations:
    """Converts durations to milliseconds, NaN for none.

    Args:
        unit: of numbers without their own.
        has_thousands: "1,234" is a whole number.
    """

    def __init__(self, unit: str, *, has_thousands: bool = False) -> None:
        self._unit = unit
        self._has_thousands = has_thousands
        self._cache = Cache(np.float64)

    def __call__(self, spans: Spans) -> Floats:
        """All durations."""
        if spans.lengths.max(initial=0) >= WORD - 1:
            durations_ms = _decimals(spans) * MS_IN_UNIT[self._unit]
        else:
            durations_ms = _short_numbers(spans) * MS_IN_UNIT[self._unit]
        (invalid_rows,) = (~(durations_ms < DURATION_MS_MAX)).nonzero()
        if invalid_rows.size:
            durations_ms[invalid_rows] = self._remembered(spans.take(invalid_rows))
        return durations_ms

    def _remembered(self, spans: Spans) -> Floats:
        return self._cache.values(spans.hashes(), lambda rows: self._convert(spans.take(rows)))

    def _convert(self, spans: Spans) -> Floats:
        durations_ms = np.full(len(spans), np.nan)
        rows = np.flatnonzero(~spans.is_missing())
        try:
            durations_ms[rows] = np.clip(_plain_numbers(spans.take(rows)), -1, 1e30) * MS_IN_UNIT[self._unit]
        except ValueError:
            texts = spans.take(rows).strings()
            texts = list(map(without_thousands, texts)) if self._has_thousands else texts
            durations_ms[rows] = [duration_ms(text, self._unit) for text in texts]
        return np.where((durations_ms >= 0) & (durations_ms < DURATION_MS_MAX), durations_ms, np.nan)
