"""Reads the cells of recorded files: numbers and times as tools, spreadsheets and users write them.

A number with a unit of time, size or count is converted to seconds, bytes or ones, as tools change the unit from cell
to cell ("980 ms", "1.02 s", "1m34s"). Other units are left out, but all cells of a column must have the same.

A time is in seconds, ms, µs or ns since 1970, ISO 8601, a notation that spreadsheets and tools show, or in days of a
spreadsheet. Without a zone it is UTC, or in the zone that the caller names. Dates like 05/01/26 are collected first;
then the order of day, month and year is chosen that makes the recording shortest.
"""

import codecs
import math
import re
import tomllib
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from functools import cache, lru_cache, partial
from ipaddress import ip_network
from itertools import chain
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np

from controller.recordings.samples import Floats, Intake
from controller.runtime.local_time import LocalOrder
from metrics.errors import BadDataError

WORDS = tomllib.loads(Path(__file__).with_name("words.toml").read_text(encoding="utf-8"))
FORMATS = tomllib.loads(Path(__file__).with_name("formats.toml").read_text(encoding="utf-8"))


def _check_networks(text: str) -> None:
    for network in text.split(","):
        ip_network(network.strip(), strict=False)


def _hint(form: str, check: Callable[[str], object] = str, expected: str = "") -> Any:  # noqa: ANN401 - as `field`
    """A hint that users may give; words in lower case in its `form` are the only choices."""
    return field(default=None, metadata={"form": form, "check": check, "expected": expected})


@dataclass(frozen=True, slots=True)
class Hints:
    """The hints for reading a file; each is None by default.

    Most files need none; if one is required, the error names its key.
    """

    node: str | None = _hint("LABEL")  # the label or column that names the node
    columns: str | None = _hint("nodes|metrics")  # what the columns of a table without a column for the node are
    header: str | None = _hint("NAME,NAME,...")  # the names of the columns of a table without a header
    dates: str | None = _hint("day-first|month-first|year-first")  # the order in dates like 05/01/26
    date: str | None = _hint("YYYY-MM-DD", datetime.fromisoformat, "date; write it like 2026-12-03")  # of the first row
    timezone: str | None = _hint("ZONE", ZoneInfo, "time zone; write it like Europe/Berlin")  # else UTC
    decimal: str | None = _hint("comma|point")  # the mark in numbers like 1,234
    encoding: str | None = _hint("CODEPAGE", codecs.lookup, "encoding; write it like cp1252 or latin-1")
    compare: str | None = _hint("peers")  # if the servers do the same work, although they do not look alike
    totals: str | None = _hint("keep")  # if a server is called Total, All or Sum
    worse: str | None = _hint("METRIC")  # a metric of which higher is worse
    service: str | None = _hint("LABEL")  # the label or column that names the service or the version of a server
    format: str | None = _hint("NAME or TEMPLATE")  # of an access log
    nginx: str | None = _hint("FILE")  # the nginx.conf with the formats of an access log
    texts: frozenset[str] = frozenset()  # columns that hold names, which the first rows do not show
    proxies: str | None = _hint("NETWORK,...", _check_networks, "network; write it like 10.0.0.0/8")  # trusted in logs
    haproxy: str | None = _hint("FILE")  # the haproxy.cfg with the formats of an access log


NO_HINTS = Hints()


class ReadAgainError(Exception):
    """Later rows show that the first ones were misread: the file must be read again, with these `hints`."""

    def __init__(self, hints: Hints) -> None:
        super().__init__("read again")
        self.hints = hints


def parsed(options: Iterable[str]) -> Hints:
    """The hints in texts like "node=pod"; raises ValueError if a key is unknown, or its value cannot be one."""
    values: dict[str, Any] = {}
    hints = {hint.name: hint.metadata for hint in fields(Hints) if hint.metadata}
    for text in options:
        key, _, value = (part.strip() for part in text.partition("="))
        if key not in hints or not value:
            listed = "; ".join(f"{name}={hint['form']}" for name, hint in hints.items())
            raise ValueError(f"--as {text[:60]}: expected KEY=VALUE out of {listed}")
        choices = hints[key]["form"].split("|")
        if choices[0].islower() and value not in choices:
            raise ValueError(f"--as {text[:60]}: expected {key}={' or '.join(choices)}")
        try:
            hints[key]["check"](value)
        except LookupError, ValueError, OSError:  # ZoneInfoNotFoundError is a LookupError
            raise ValueError(f"--as {text[:60]}: no such {hints[key]['expected']}") from None
        values[key] = value
    return Hints(**values)


_COLOURS = re.compile(r"\x1b\[[\d;]*m|[\0\ufeff]")  # of a terminal, padding, and the marks of joined files
MEMO_MAX = 200_000


def plain_name(text: str) -> str:
    """A name without the marks of spreadsheets, terminals and Markdown, and with accents in one Unicode form."""
    return unicodedata.normalize("NFC", _COLOURS.sub("", text).strip(" \t\n`"))


NAN = math.nan
MISSING = frozenset(WORDS["missing"])
UNIT_MAX = 20  # characters
OPEN_MAX = 1000  # ambiguous numbers, after which further ones are not examined
_NUMBER = re.compile(r"([-+\u2212]?)\s?(\d(?:[\d.,'\u2019 \u00a0\u202f]*\d)?|[.,]\d+)((?:[eE][-+]?\d+)?)\s*(\D*)")
_GROUPS = re.compile(r"[1-9]\d{0,2}([.,'\u2019 \u00a0\u202f])(?:(?<=,)\d\d,)*\d{3}(?:\1\d{3})*")  # or 2,50,000
_COUNTS: Mapping[str, float] = WORDS["counts"]
_SECONDS = {name: float(seconds) for seconds, names in WORDS["units"].items() for name in names}
_SIZE = re.compile(
    r"(?P<prefix>kilo|mega|giga|tera|peta|[kmgtp])?(?P<binary>(?<=.)i)?(?:b|bytes?|bits?)(?:ps|/s|/sec|/second)?",
    re.IGNORECASE,
)
_DURATION_PART = re.compile(r"(\d++(?:[.,]\d++)?) ?([^\W\d_]++),? ?")
_DURATION = re.compile(rf"PT(?:{_DURATION_PART.pattern}){{1,3}}|(?:{_DURATION_PART.pattern}){{2,5}}")  # 1m34.2s, PT1.5S
_UNIT_IN_NAME = re.compile(r"(?<![^\W_])(?:[mµun]s|millis|milliseconds|s|sec|seconds)(?![^\W_])|(?<=[a-z])Ms\b")
TIME, MILLI_OR_MINUTES, NO_UNIT = "seconds", "m", ""  # what is left of a unit after the conversion
SECONDS_MAX = 100.0  # a usual duration without a unit that is longer is not in seconds


def factor_of(unit: str) -> tuple[float, str]:
    """The factor for a number with this unit, and the rest of the unit."""
    if seconds := _seconds_in_unit(unit):
        return seconds, ""
    if size := _SIZE.fullmatch(unit):
        power = "kmgtp".index(size["prefix"][0].lower()) + 1 if size["prefix"] else 0
        return (1024.0 if size["binary"] else 1000.0) ** power, ""
    count, rest = re.match(r"([^ /]*) ?(.*)", unit, re.DOTALL).groups()  # type: ignore[union-attr]  # "1.2K req/s", "1.2k/s"
    return (float(_COUNTS[count]), rest) if count in _COUNTS else (1.0, unit)


def _seconds_in_unit(unit: str) -> float:
    """0 if it is no unit of time."""
    return _SECONDS.get(unit.lower().removesuffix("."), 0.0)


def is_number(cell: str) -> bool:
    """Whether a cell is a number with any marks and unit; 10.0.0.1 and 5xx are not."""
    return "xx" not in cell and "_" not in cell and any(_number_in(cell, decimal) is not None for decimal in ".,")


class Numbers:
    """Reads columns of numbers. The decimal mark is that of the `first` cells, until `finish` decides by all."""

    def __init__(self, hints: Hints = NO_HINTS, first: Sequence[str] = ()) -> None:
        self._hints = hints
        self._decided: Counter[str] = Counter()  # numbers that only one mark explains
        self._open: list[tuple[str, str]] = []  # digits and unit of 1.250 and the like
        self._whole_units: set[str] = set()
        self._units: dict[Hashable, str] = {}  # of each metric, that of its first number with a unit
        self._plain: dict[Hashable, float] = {}  # the first number of each metric, if that has no unit
        self.learn(first)
        self._decimal = {"comma": ",", "point": "."}.get(hints.decimal or "") or self._mark() or "."
        self._known = lru_cache(MEMO_MAX)(self._number)

    def learn(self, cells: Sequence[str]) -> None:
        """Examine the marks in the numbers of a column."""
        joined = "\n".join(cells)
        if self._decided and ("," if self._decided["."] else ".") not in joined:
            return
        texts = dict.fromkeys(cells) if "." in joined or "," in joined else cells[:1]
        for number in filter(None, map(_NUMBER.fullmatch, map(str.strip, texts))):
            digits, unit = number[2], number[4].strip()
            marks = [mark for mark in ".," if _with_point(digits, mark) is not None]
            if len(marks) == 1 or (number[3] and (marks := [mark for mark in marks if mark in digits])):  # 1.250E+01
                self._decided[marks[0]] += 1
            elif "." not in digits and "," not in digits:
                self._whole_units.add(unit)
            elif marks and len(self._open) < OPEN_MAX:
                self._open.append((digits, unit))

    def column(self, names: Iterable[Hashable], cells: Sequence[str]) -> Floats:
        """The numbers in the cells of a column: NaN where one is missing, infinite for any other text.

        `names` has the metric of each cell; all numbers of a metric have one unit, that of the first.
        """
        plain: Iterable[str] = cells
        if self._decimal == ",":
            joined = "\n".join(cells)
            plain = () if "." in joined else joined.replace(",", ".").split("\n")
        names = iter(names)
        first = next(names, None)
        if self._units.get(first) not in {TIME, MILLI_OR_MINUTES}:  # beside which a plain number needs a conversion
            with suppress(ValueError):
                values = np.fromiter(map(float, plain), np.float64, len(cells))
                if first not in self._plain and (usual := values[values > 0.0]).size:
                    self._plain[first] = float(usual[0])
                return values
        return np.fromiter(map(self._known, cells, chain([first], names), strict=False), np.float64, len(cells))

    def finish(self) -> None:
        """Raise BadDataError if the decimal mark is ambiguous, and ReadAgainError if it is another one."""
        mark = self._decimal if self._hints.decimal else self._mark()
        unclear = [digits for digits, unit in self._open if unit in self._whole_units or "," in digits]
        if unclear and not mark:
            question = f"is {unclear[0]} about {re.split('[.,]', unclear[0])[0]} or in the thousands?"
            raise BadDataError(f"{question} Say --as decimal=comma or --as decimal=point")
        if mark not in {"", self._decimal}:
            raise ReadAgainError(replace(self._hints, decimal="comma" if mark == "," else "point"))

    def _mark(self) -> str:
        """The decimal mark; "" if no number shows it.

        Of whole numbers beside 1.250, a tool that leaves out the decimals of 2 would have written 1.25.
        """
        if self._decided:
            return self._decided.most_common(1)[0][0]
        grouped = (digits for digits, unit in self._open if unit in self._whole_units and digits.endswith("0"))
        return next(("." if "," in digits else "," for digits in grouped), "")

    def _number(self, cell: str, name: Hashable) -> float:
        if cell.strip().lower() in MISSING:
            return NAN
        number, unit = _number_in(cell, self._decimal) or (math.inf, None)
        if number == 0.0 or not math.isfinite(number):
            return number
        if unit in {None, NO_UNIT} and name not in self._units:
            self._plain.setdefault(name, number)
        if unit is not None and name not in self._units:
            self._units[name] = unit
        return number * self._factor(name, unit)

    def _factor(self, name: Hashable, unit: str | None) -> float:
        """The factor from this unit to that of the metric's first number; infinite if they do not fit together."""
        first = None if name in self._plain else self._units.get(name)
        if unit == first or (first is None and unit == NO_UNIT):
            return 1.0
        if {first, unit} <= {None, TIME}:  # "950" and "1.2 s"
            plain_s = _seconds_in_unit(unit_match[0]) if (unit_match := _UNIT_IN_NAME.search(_text_of(name))) else 0.0
            if not plain_s and self._plain.get(name, 0.0) >= SECONDS_MAX:
                return math.inf
            return (plain_s or 1.0) ** (1 if unit is None else -1)
        if MILLI_OR_MINUTES in {first, unit}:  # "52s" and "2m", or "950m" and "2" as Kubernetes counts cores
            other = first if unit == MILLI_OR_MINUTES else unit
            size = {TIME: 60.0, None: 0.001}.get(other)
            return math.inf if size is None else size ** (1 if unit == MILLI_OR_MINUTES else -1)
        return 1.0 if unit in {None, self._units.get(name)} else math.inf


def _text_of(name: Hashable) -> str:
    """The name of a metric, which a table gives as that of the column and that in the row."""
    return " ".join(map(str, name)) if isinstance(name, tuple) else str(name)


def _number_in(cell: str, decimal: str) -> tuple[float, str | None] | None:
    """The number in a cell and its unit, less what it was converted by; None if it is no number."""
    text = (cell if cell.isascii() else unicodedata.normalize("NFKC", cell).replace("∞", "inf")).strip()
    if decimal == "." or not re.search("[.,]", text):
        with suppress(ValueError):
            return float(text), None
    number = _NUMBER.fullmatch(text)
    if number is None and _DURATION.fullmatch(text):
        return _duration_in(text)
    digits = None if number is None else _with_point(number[2], decimal)
    if number is None or digits is None or len(number[4]) > UNIT_MAX:
        return None
    factor, unit = factor_of(number[4].strip())
    unit = TIME if _seconds_in_unit(number[4].strip()) else unit
    return (-1.0 if number[1] in {"-", "\u2212"} else 1.0) * float(digits + number[3]) * factor, unit


def _duration_in(text: str) -> tuple[float, str] | None:
    """The seconds in a duration of several parts, the largest first; None if it is none."""
    parts = _DURATION_PART.findall(text)
    sizes_s = [60.0 if unit.lower() == MILLI_OR_MINUTES else _seconds_in_unit(unit) for _, unit in parts]
    if not all(sizes_s) or sizes_s != sorted(set(sizes_s), reverse=True):
        return None
    return sum(float(digits.replace(",", ".")) * size for (digits, _), size in zip(parts, sizes_s, strict=True)), TIME


def _with_point(digits: str, decimal: str) -> str | None:
    """A number with a decimal point and no separators; None if these are misplaced for this decimal mark."""
    integer_part, _, fraction = digits.partition(decimal)
    if _GROUPS.fullmatch(integer_part):
        integer_part = re.sub(r"\D", "", integer_part)
    is_number = (integer_part or "0").isdecimal() and (fraction or "0").isdecimal()
    return f"{integer_part or 0}.{fraction or 0}" if is_number else None


NumericDate = tuple[int, int, int]

DAY_S = 86400.0
MOMENT_MIN, MOMENT_MAX = 8, 100  # characters of a date
SECONDS_MIN = 1e9  # 2001, from which a number may be a time
SERIAL_DAYS = (36526.0, 73051.0)  # 2000 to 2099, as spreadsheets count days
SERIAL_EPOCH_DAYS = 25569.0  # 1970-01-01
YEAR_MIN, YEAR_MAX = 2015, 2099  # of dates with two digits for the year
ORDERS = {"day-first": (2, 1, 0), "month-first": (2, 0, 1), "year-first": (0, 1, 2)}  # where year, month and day are
_UNITS = ((1e17, 1e9), (1e14, 1e6), (1e11, 1e3))  # from there on a number counts ns, µs, ms
_SECONDS_MAX = 1e11  # the year 5138
_NO_YEAR = datetime(1, 1, 1)  # noqa: DTZ001 - the default of a text without a year

# 03/12/26, 261203
_NUMERIC = re.compile(r"(?<![\d.:/-])(\d{1,2})([./-]|(?<=\d\d)(?=\d\d))(\d{1,2})\2(\d{4}|\d{2})(?!\d)")
_PLAIN = re.compile(r"1[0-8][\d.]*|\d{4}-\d\d-\d\d[T ]\d\d:\d\d[\d:.+Z-]*")  # needs no replacements
_WITHIN = re.compile(  # a time in the name of a file or in a message
    r"(?<!\d)(?:20\d\d([.-]?)\d\d\1\d\d[ T_-]*\d\d([:.h-]?)\d\d(\2\d\d)?(Z|[+-]\d\d:\d\d)?|1\d{9})(?!\d)"
)
_CLOCK = re.compile(r"\d{1,2}[:h]\d{2}(:\d{2})?([.,]\d+)?(\s*[ap]\.?m\.?|\s*Uhr)?", re.IGNORECASE)
_ZONE_NAME = re.compile(
    r"(.*\d(?:\s*[apAP][mM])?)(?<![+-]\d{4})(?<![+-]\d\d:\d\d)\s+(?!UTC|GMT|[AP]M)([A-Z]{3,5})(\s+\d{4})?", re.DOTALL
)
_ZONE_HOURS: Mapping[str, float] = WORDS["zones"]
_SHARED_NAMES = frozenset({"BST", "IST", "CST", "CDT", "PST"})  # which are used elsewhere, too


class Times:
    """Reads columns of times; `is_serial`: numbers are a spreadsheet's days.

    A date that can be read in two ways is read in one of them, until `finish` decides by all dates.
    """

    def __init__(self, hints: Hints = NO_HINTS, *, is_serial: bool = False) -> None:
        self._hints = hints
        self._zone: tzinfo = UTC if hints.timezone is None else ZoneInfo(hints.timezone)
        # The latest of the times of day without a date: less than half a day from the next one.
        self._latest = None if hints.date is None else datetime.fromisoformat(hints.date).replace(hour=12)
        self._is_serial = is_serial
        self._is_local = False  # a time without a zone was read
        self._shared_names: set[str] = set()  # of zones, as they were read
        self._dates: dict[NumericDate, date] = {}
        self._order = LocalOrder()

    def column(self, cells: Sequence[str]) -> Floats:
        """The times in a column, s since 1970, NaN for none."""
        is_in_order = self._zone is not UTC or self._latest is not None  # then the order of the rows decides
        read = self.time if is_in_order else cache(self.time)  # as nodes share their times
        return np.fromiter(map(read, cells), np.float64, len(cells))

    def time(self, cell: str) -> float:
        """One time, as for `column`."""
        text = cell.strip(" \t\n[]")
        if len(text) > 2 * MOMENT_MAX:  # with a remark, such as the full name of the zone
            return NAN
        for pattern, replacement in () if _PLAIN.fullmatch(text) else _replacements():
            text = pattern.sub(replacement, text)
        with suppress(ValueError):
            return self._from_number(float(text))
        zone = _ZONE_NAME.fullmatch(text)
        moment = self._moment(text if zone is None else zone[1] + (zone[3] or ""))
        return NAN if moment is None else self._timestamp(moment, None if zone is None else zone[2])

    def finish(self, intake: Intake) -> None:
        """Decide the order of day, month and year, and note for the user which order and zones were assumed.

        Raises ReadAgainError if dates were read in another order.
        """
        intake.is_local |= self._is_local
        for name in sorted(self._shared_names):
            intake.note(f"{name} is taken for UTC{_ZONE_HOURS[name]:+g} (--as timezone=ZONE names another place)")
        orders = _shortest(self._dates)
        dates = list(self._dates.values())
        if orders and dates not in orders.values():
            raise ReadAgainError(replace(self._hints, dates=next(iter(orders))))
        for order, (other, *_) in orders.items():
            if other != dates[0]:
                example = "/".join(f"{number:02}" for number in next(iter(self._dates)))
                intake.note(f"{example} is taken for {dates[0]} (--as dates={order} takes {other} instead)")

    def _moment(self, text: str) -> datetime | None:
        """A date with a time of day, None without a year."""
        if self._latest is not None and is_clock(text):
            return self._next_to_latest(text, self._latest)
        with suppress(ValueError):
            return datetime.fromisoformat(text)
        if numeric := _NUMERIC.search(text):
            day = self._numeric_date((int(numeric[1]), int(numeric[3]), int(numeric[4])), numeric[2])
            if day is None:
                return None
            text = f"{text[: numeric.start()]}{day}{text[numeric.end() :]}"
        moment = _moment_in(text)
        return None if moment is None or moment.year == _NO_YEAR.year else moment

    def _next_to_latest(self, clock: str, latest: datetime) -> datetime | None:
        """A time of day on the date that brings it nearest to the latest one."""
        moment = _moment_in(f"{latest:%Y-%m-%d} {clock}")
        if moment is not None:
            self._latest = moment = moment + timedelta(days=round((latest - moment) / timedelta(days=1)))
        return moment

    def _numeric_date(self, numbers: NumericDate, mark: str) -> date | None:
        """The date that three numbers give in the order chosen so far; None if they are no date."""
        order = self._hints.dates
        days = {name: dates[0] for name, dates in _shortest([numbers]).items() if order in {name, None}}
        if mark == "." and len(days) > 1:
            days.pop("month-first", None)  # points are written in countries where the day comes first
        day = max(days.values(), key=lambda day: (day <= datetime.now(UTC).date(), day), default=None)
        if day is not None and order is None and mark != ".":
            self._dates[numbers] = day
        return day

    def _from_number(self, number: float) -> float:
        if self._is_serial and abs(number) < SERIAL_DAYS[1]:
            at_s = round((number - SERIAL_EPOCH_DAYS) * DAY_S, 3)
            return self._timestamp(datetime(1970, 1, 1) + timedelta(seconds=at_s))  # noqa: DTZ001 - a local time
        at_s = next((number / unit for least, unit in _UNITS if abs(number) >= least), number)
        return at_s if abs(at_s) < _SECONDS_MAX else NAN

    def _timestamp(self, moment: datetime, zone_name: str | None = None) -> float:
        """Seconds since 1970; for the repeated hour in autumn, the order of the rows decides.

        The short name of a zone means the caller's zone if that has this name then. NaN if it is unknown.
        """
        if moment.tzinfo is not None:
            return moment.timestamp()
        first, second = (moment.replace(tzinfo=self._zone, fold=fold) for fold in (0, 1))
        if zone_name is not None:
            if (matching := next((time for time in (first, second) if time.tzname() == zone_name), None)) is not None:
                return matching.timestamp()
            self._shared_names |= _SHARED_NAMES & {zone_name}
            return moment.replace(tzinfo=UTC).timestamp() - 3600.0 * _ZONE_HOURS.get(zone_name, NAN)
        self._is_local = True
        return self._order.unix_s(first.timestamp(), max(second.timestamp() - first.timestamp(), 0.0))


@cache
def _date_parser() -> Callable[..., datetime]:
    import dateutil.parser  # noqa: PLC0415 - it is slow to import, and logs do not need it

    class Names(dateutil.parser.parserinfo):  # type: ignore[misc]  # dateutil has no types
        MONTHS = tuple(tuple(names.split()) for names in WORDS["dates"]["months"])

    return partial(dateutil.parser.parse, parserinfo=Names(), default=_NO_YEAR, tzinfos=_zone_of)


def _moment_in(text: str) -> datetime | None:
    """A time as dateutil reads it; in the year 1 without one."""
    with suppress(ValueError, ArithmeticError):
        return _date_parser()(text)
    return None


def _zone_of(name: str | None, offset_s: int | None) -> tzinfo | None:
    """The zone that a time names, None without one; ValueError if it is unknown, or its offset is a day or more."""
    if offset_s is None and name is None:
        return None
    return timezone(timedelta(hours=_ZONE_HOURS.get(name or "", 24) if offset_s is None else offset_s / 3600))


def _shortest(dates: Collection[NumericDate]) -> dict[str, list[date]]:
    """The dates in each possible order that makes their span shortest; orders with the same result count once."""
    readings: dict[str, list[date]] = {}
    for order, (year, month, day) in ORDERS.items():
        try:
            days = [date(numbers[year] % 2000 + 2000, numbers[month], numbers[day]) for numbers in dates]
        except ValueError:
            continue
        if days and YEAR_MIN <= min(days).year <= YEAR_MAX and days not in readings.values():
            readings[order] = days
    span = min((max(days) - min(days) for days in readings.values()), default=None)
    return {order: days for order, days in readings.items() if max(days) - min(days) == span}


def is_moment(value: object) -> bool:
    """Whether a value is a time of this century, in any zone."""
    text = str(value).strip()
    return MOMENT_MIN <= len(text) <= MOMENT_MAX and seconds_in(text) >= SECONDS_MIN


@lru_cache(1 << 14)
def seconds_in(text: str) -> float:
    """About the time in a text, whatever its zone; NaN if it is none."""
    return Times().time(_ZONE_NAME.sub(r"\1\3", text)) if re.search(r"\d", text) else NAN


@lru_cache(1 << 12)
def time_within(text: str) -> str:
    """The time in a text such as "stats-20261203-1400.csv"; the text itself if it has none."""
    match = None if is_moment(text) else re.search(FORMATS["times"]["within_line"], text) or _WITHIN.search(text)
    return text if match is None else match[0]


def is_clock(text: str) -> bool:
    """Whether a text is a time of day without a date."""
    return _CLOCK.fullmatch(text) is not None


def why_no_time(text: str) -> str:
    """The reason why a cell is no time, with the correction; "" if it is unknown."""
    problems = FORMATS["times"]["problems"].items() if len(text) <= MOMENT_MAX else ()
    return next((match.expand(problem) for pattern, problem in problems if (match := re.fullmatch(pattern, text))), "")


def is_serial(cells: Sequence[str]) -> bool:
    """Whether time cells hold a spreadsheet's day numbers: all in this century, and less than a day apart."""
    numbers = np.unique([number for number in Times().column(cells) if math.isfinite(number)])
    if not numbers.size or not SERIAL_DAYS[0] <= numbers[0] <= numbers[-1] < SERIAL_DAYS[1]:
        return False
    return bool(np.any(numbers % 1.0) and (numbers.size == 1 or np.median(np.diff(numbers)) < 0.5))  # noqa: PLR2004 - half a day


@cache
def _replacements() -> list[tuple[re.Pattern[str], str]]:
    """Compiled at their first use, since most files need none."""
    return [(re.compile(pattern), replacement) for pattern, replacement in FORMATS["times"]["replace"]]
