"""Recognises the format of a recording by its content, never by its name, and reads it.

Most files are tables: CSV with any separator, as IACE, InfluxDB, Grafana and spreadsheets write it. Records of other
formats are read as the table that the same tool would have written. Rows are processed in batches, column by column,
since a long recording has millions. An unreadable cell is skipped alone; a row without a time, or with too many or too
few fields, is skipped completely.
"""

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, compress, dropwhile, islice, takewhile
from typing import IO

import numpy as np

from controller.plants.recorded import headings, json_reader, layout, notation
from controller.plants.recorded.layout import cells_of, is_remark, is_time_name, labelled_series, labels_in
from controller.plants.recorded.notation import Hints, ReadAgainError, Times, factor_of, time_within
from controller.plants.recorded.samples import Floats, Intake, Integers, Series
from controller.plants.recorded.series_names import NODE_LABELS, TOTALS
from controller.system.text import NotTextError, OtherEncodingError, TextInput
from metrics.errors import BadDataError

HEAD_LINES, HEAD_MAX = 100, 10_000  # so many lines show the format, by so many characters each


def read(
    file: IO[bytes], source: str, hints: Hints, *, progress: Callable[[int], None] = lambda _bytes: None
) -> Intake:
    """Read a file or a pipe, called `source`, from its beginning to its end; `progress` is given the bytes read.

    Raises BadDataError if its format is unknown or ambiguous, and
    StoreFailedError if a long recording cannot be sorted on the disk.
    """
    while True:
        try:
            return _read(file, hints, progress)
        except ReadAgainError as again:
            hints = again.hints
            file.seek(0)
        except OtherEncodingError as error:
            raise BadDataError(f"{source} {error}, or name its encoding, such as --as encoding=cp1252") from error
        except NotTextError as error:
            raise BadDataError(f"{source} {error}") from error
        except BadDataError as error:
            raise BadDataError(f"{source}: {error}") from error


def _read(file: IO[bytes], hints: Hints, progress: Callable[[int], None]) -> Intake:
    intake = Intake()
    text = TextInput(file, hints.encoding, progress=progress)
    blocks = text.blocks()
    head = "".join(islice(blocks, 2))
    blocks = chain([head], blocks)
    if layout.JSON.match(head):
        _read_records(json_reader.read(blocks, intake, hints), intake, hints)
        return intake
    first_lines, lines = _beginning(headings.rewritten((texts for _, texts in text.lines_of(blocks)), head))
    if below := headings.first_heading(first_lines):
        first_lines, lines = _beginning(headings.as_column(lines, *below, intake, hints))
    read_lines = next((read for matches, read in _LINE_FORMATS if matches(first_lines)), None)
    if read_lines is not None:
        numbered = enumerate(map(str.strip, chain.from_iterable(lines)), start=1)
        _read_records(read_lines(line for line in numbered if line[1]), intake, hints)
    elif below and layout.JSON.match(below[1]):
        _read_records(json_reader.read(("\n".join([*texts, ""]) for texts in lines), intake, hints), intake, hints)
    else:
        _read_tables(_table_rows(lines, intake, hints), intake, hints)
    return intake


def _beginning(lines: Iterator[list[str]]) -> tuple[list[str], Iterator[list[str]]]:
    """The beginnings of the first lines with any text, and all lines again."""
    first = next(lines, [])
    filled = (text.strip()[:HEAD_MAX] for text in first if text.strip())
    return list(islice(filled, HEAD_LINES)), chain([first], lines)


# Reads repeated answers of HAProxy's `show stat`, each saved with its time.
#
# The time is in columns before HAProxy's, or in a line before each answer. The sums of a whole proxy (FRONTEND,
# BACKEND) are left out, and of the many columns only the requests, their errors and their duration are read.

_TIMELESS = (
    "is the answer to `show stat` without readable times: save one before each, e.g. `date -Is; iace haproxy "
    "/run/haproxy/admin.sock 'show stat'`"
)
_SERVER = "2"  # HAProxy's type of a row about a server


def _is_haproxy(texts: Sequence[str]) -> bool:
    """Whether lines are those of `show stat`."""
    return any(map(_is_header, texts[: layout.HEADER_WITHIN]))


def _haproxy_records(lines: Iterator[tuple[int, str]]) -> Iterator[tuple[int, dict[str, str] | str]]:
    """The values of each server at each time; raises BadDataError if a row has no time."""
    separator, columns, first, times = ",", [""][:0], 0, [0][:0]
    for number, line in lines:
        text = line if "," in line else re.sub(r" {2,}", ",", line)  # as `column` aligns it
        if _is_header(text):
            separator = max(layout.SEPARATORS, key=text.count)
            columns = [name.strip(" #").lower() for name in cells_of(text, separator)]
            first = next(index for index, name in enumerate(columns) if "pxname" in name)
            times = [i for i, name in enumerate(columns) if i < first or is_time_name(name) or name[:1].isdigit()]
            continue
        cells = list(map(str.strip, cells_of(text, separator)))
        if len(cells) < len(columns) / 2 or not columns:
            continue
        fields = dict(zip(columns, cells, strict=False))
        # The time may be in the same cell: "2026-03-03T08:00:00Z shop" or "stats-20260303-0800.csv:shop".
        proxy = cells[first] if columns[first] == "pxname" else re.split("[ :]", cells[first])[-1]
        before = cells[first].removesuffix(proxy).strip(" :#")
        time = " ".join([*(cells[index] for index in times if index < len(cells)), before]).strip()
        if not time:
            raise BadDataError(_TIMELESS)
        is_sum = fields.get("svname", "").lower() in {"", "frontend", "backend"}
        if not is_sum and fields.get("type", _SERVER) in {_SERVER, ""}:
            unanswered = sum(int(fields[name]) for name in ("econ", "eresp") if fields.get(name, "").isdecimal())
            response_ms = fields.get("rtime", "")
            record = {"time": time_within(time), "pxname": proxy, "svname": fields["svname"]}
            record["requests_total"] = fields.get("req_tot") or fields.get("stot", "")
            record |= {"errors_total": fields.get("hrsp_5xx", ""), "unanswered_errors_total": str(unanswered)}
            record["response_seconds"] = str(int(response_ms) / 1000) if response_ms.isdecimal() else ""
            yield number, record


def _is_header(text: str) -> bool:
    return re.search(r"pxname(?: {2,}|\W*[,;\t]\W*)svname", text, re.IGNORECASE) is not None


# Reads the text that Prometheus' tools print: a series with its labels, and values with their times.
#
#     cpu{instance="web-1:9100"} =>                      `promtool query range`, which has "31.55 @[1766000010]" below
#     cpu{instance="web-1:9100"} 31.55 1766000010000     `promtool tsdb dump`, `/federate`, exports in OpenMetrics

_LINE = re.compile(r'([^\s{"]*(?:\s*\{(?:[^"}]|"(?:[^"\\]|\\.)*")*\})?)\s*(?:=>)?\s*(.*)')
_POINT = re.compile(r"(\S+) (?:@\[)?([\d.e+]+)\]?(?: #.*)?")
_VALUE = re.compile(r"[-+]?[\d.]+(?:[eE][-+]?\d+)?|NaN|[-+]?Inf")


def _is_exposition(texts: Sequence[str]) -> bool:
    """Whether the first line of data is one of a series with its labels."""
    first = next((text for text in texts if not text.startswith("#")), "")
    line = _LINE.fullmatch(first)
    if line is None or not ("{" in line[1] or "=>" in first):
        return False
    if _VALUE.fullmatch(line[2]):
        raise BadDataError("has values without times: ask Prometheus for `query_range`, not for /metrics or `query`")
    return first.endswith("=>") or _POINT.fullmatch(line[2]) is not None


def _exposition_records(lines: Iterator[tuple[int, str]]) -> Iterator[tuple[int, dict[str, str] | str]]:
    """The record in each line, or its error."""
    labels: dict[str, str] = {}
    for number, text in lines:
        point = _POINT.fullmatch(text)
        if point is None and not text.startswith("#"):
            line = _LINE.fullmatch(text)
            if line is None or not line[1]:
                yield number, f"not a series: {text[:40]!r}"
                continue
            series = layout.labelled_series(line[1])
            labels = {"metric": series.field, **dict(series.labels)}
            point = _POINT.fullmatch(line[2])
        if point is not None:
            yield number, {"time": point[2], "value": point[1], **labels}


# Reads lines of key=value, as many programs log them: `time=2026-03-03T08:00:00Z node=web-1 errors=0.69`.

_KEY = r"(?<![\w.@/-])([\w.@/-]+)\s*MARK"
_PAIR_VALUE = r"""(?:"((?:[^"\\]|\\.)*)"|'([^']*)'|(.*?))(?=[\s,;|]+[\w.@/-]+\s*MARK|[\s,;|]*$)"""
_PAIRS = [re.compile(rf"{_KEY}\s*{_PAIR_VALUE}".replace("MARK", mark)) for mark in ("=", r":\s")]
_DATE = re.compile(r"\[?(\d[\d:.,/+ -]{6,}(?:T[\d:.,+-]+)?Z?)")
_SYSLOG_HOST = re.compile(  # "web-1 nginx[812]: ", or a name with a number alone
    r"\]?\s*([\w.-]+)(?:\s+[\w./-]+(?:\[\d+\])?:\s+(?:.*\s)?|(?<=\d):?\s+)"
)


def _pairs_in(line: str) -> dict[str, str]:
    """The pairs of a line; a date before the first one is its time."""
    occurrences = next((occurrences for pair in _PAIRS if len(occurrences := list(pair.finditer(line))) > 1), [])
    pairs = {match[1]: match[2] or match[3] or match[4] or "" for match in occurrences}
    before = line[: occurrences[0].start()] if occurrences else ""
    if not any(map(is_time_name, pairs)) and (date := _DATE.match(before)):
        pairs["time"] = date[1].strip()
        if (host := _SYSLOG_HOST.fullmatch(before[date.end() :])) and pairs.keys().isdisjoint(NODE_LABELS):
            pairs["host"] = host[1]
    return pairs


def _is_key_values(texts: Sequence[str]) -> bool:
    """Whether most lines are pairs of keys and values, one of which is the time."""
    return 2 * sum(any(map(is_time_name, _pairs_in(text))) for text in texts[:40]) > len(texts[:40])


def _key_value_records(lines: Iterator[tuple[int, str]]) -> Iterator[tuple[int, dict[str, str] | str]]:
    """The pairs of each line, or its error."""
    for number, text in lines:
        yield number, _pairs_in(text) or f"no key=value: {text[:40]!r}"


# Formats with a record in each line: what recognises them by their first lines, and what reads them.
_LINE_FORMATS = (
    (_is_exposition, _exposition_records),
    (_is_haproxy, _haproxy_records),
    (_is_key_values, _key_value_records),
)


# Cuts the text of a table into rows of fields, from its header on.
#
# A field in quotes may have line breaks. An unclosed quote would include the rest of the file, so only its own line is
# skipped, and reported.

RECORD_LINES_MAX = 20  # a field with more line breaks is a quote that is never closed

Rows = list[list[str]]
Batch = tuple[Sequence[int], Rows]  # rows with the numbers of their lines


def _table_rows(blocks: Iterator[list[str]], intake: Intake, hints: Hints) -> Iterator[Batch]:
    """The rows of a table whose lines come in `blocks`; the first row of all is the header.

    Raises BadDataError where there is no table.
    """
    csv.field_size_limit(1 << 30)  # the length of lines is limited already
    blocks = _with_tabs(blocks)
    first = next(blocks)
    header, begin, separator = layout.table_begin(first, hints)
    batches = _batches(chain([first[begin:]], blocks), 1 + begin, separator, len(header), intake)
    numbers, rows = next(batches)
    names = header
    if layout.has_times_as_columns([header, *rows[:1]]):
        times = [index for index, name in enumerate(header) if layout.kind_of([name]) == "time"]
        names = ["time", *(name or "node" for index, name in enumerate(header) if index not in times), "value"]
        batches = (_row_for_each_time(header, times, *batch) for batch in chain([(numbers, rows)], batches))
        numbers, rows = next(batches)
    yield [0, *numbers], [names, *rows]
    yield from batches


def _row_for_each_time(header: Sequence[str], times: Sequence[int], numbers: Sequence[int], rows: Rows) -> Batch:
    """The rows of a table that has a column for each time, with a row for each of its values."""
    names = [index for index in range(len(header)) if index not in times]
    complete = [(number, row) for number, row in zip(numbers, rows, strict=True) if len(row) == len(header)]
    return [number for number, _ in complete for _ in times], [
        [header[index], *(row[name] for name in names), row[index]] for _, row in complete for index in times
    ]


def _with_tabs(blocks: Iterator[list[str]]) -> Iterator[list[str]]:
    """The lines of a table, with tabs between columns that were aligned by spaces."""
    first = next(blocks, [])
    blocks = chain([first], blocks)
    sample = [text.strip() for text in first[: layout.SAMPLE_ROWS] if text.strip()]
    if not sample or any(mark in "".join(sample[: layout.HEADER_WITHIN]) for mark in layout.SEPARATORS):
        return blocks
    by_word, by_gap = ([len(re.split(gap, text)) for text in sample] for gap in (r"\s+", r"\s{2,}"))
    # A time may have a space in it, so that rows have one field more than the header.
    is_regular = set(by_word[1:]) <= {by_word[0], by_word[0] + 1}
    spaces = re.compile(r"\s+" if is_regular or set(by_gap) == {1} else r"\s{2,}")
    return ([spaces.sub("\t", text.strip()) for text in texts] for texts in blocks)


def _batches(blocks: Iterator[list[str]], number: int, separator: str, width: int, intake: Intake) -> Iterator[Batch]:
    """The rows in lines of which the first has this number."""
    texts: list[str] = []
    for block in chain(blocks, [None]):
        texts += block or []
        numbers, rows, rest = _rows_in(number, texts, separator, width, intake, is_last=block is None)
        yield numbers, rows
        number += len(texts) - len(rest)
        texts = rest


def _rows_in(
    first: int, texts: list[str], separator: str, width: int, intake: Intake, *, is_last: bool
) -> tuple[Sequence[int], Rows, list[str]]:
    """The rows in some lines, each with the number of its first line, and the lines of an incomplete last one."""
    rows = list(csv.reader([*texts, ""], delimiter=separator, skipinitialspace=True))
    if len(rows) > len(texts):  # no quote is open at the end of a line
        return range(first, first + len(texts)), rows[:-1], []
    numbers: list[int] = []
    rows = []
    index = 0
    while index < len(texts):
        ahead = texts[index : index + RECORD_LINES_MAX]
        reader = csv.reader(map("{}\n".format, [*ahead, ""]), delimiter=separator, skipinitialspace=True, strict=True)
        row: list[str] = []
        with suppress(csv.Error):
            row = next(reader)
        if reader.line_num > len(ahead) < RECORD_LINES_MAX and not is_last:
            break  # it continues in the next block
        if reader.line_num > 1 and len(row) != width:
            intake.lose("quote", first + index, "a quote is not closed", max(1, width - 2))
            index += 1
            continue
        numbers.append(first + index)
        rows.append(row or cells_of(texts[index], separator))  # which reads a quote within a cell as it is
        index += reader.line_num
    return numbers, rows, texts[index:]


FENCE = "```"  # around a table copied from a chat or a README
RECORDS_MAX = 20_000  # are read as one table
_CODE = re.compile(r"^(\d{3})\.0$")  # 200.0
_TAG_COLUMNS = frozenset({"tags", "group", "groups", "scope"})
_HOUR = re.compile(r"^(\d\d?)$")  # in a column of times of day without minutes
GROUPS_MAX = 20_000  # combinations of labels, from which on a column may have an id for each row


def _read_tables(batches: Iterable[Batch], intake: Intake, hints: Hints) -> None:
    """Read tables that come in batches of rows; the first row of all is a header, and others may follow.

    Raises BadDataError if there is no clear header or a table is ambiguous, and
    ReadAgainError if the first rows were misread.
    """
    table: _Table | None = None
    for numbers, rows in batches:
        header = 0 if table is None else table.take(numbers, rows)
        while header is not None:
            if table is not None:
                table.finish()
            numbers, rows, names = numbers[header + 1 :], rows[header + 1 :], rows[header]  # noqa: PLW2901 - the rest
            sample = takewhile(lambda row: not is_remark(row), dropwhile(is_remark, rows))
            sample = takewhile(lambda row: not _is_other_header(row, names), islice(sample, 2 * layout.SAMPLE_ROWS))  # noqa: B023 - used right away
            table = _Table(names, list(sample), intake, hints)
            header = table.take(numbers, rows)
    if table is not None:
        table.finish()


def _read_records(records: Iterator[tuple[int, Mapping[str, object] | str]], intake: Intake, hints: Hints) -> None:
    """Read records with a time, each with its line's number, as tables; errors as for `_read_tables`.

    A text is the reason why a line has no record.
    """
    while part := list(islice(records, RECORDS_MAX)):
        for number, reason in part:
            if isinstance(reason, str):
                intake.lose("record", number, reason, 1)
        usable = [(number, record) for number, record in part if not isinstance(record, str)]
        header = list(dict.fromkeys(key for _, record in usable for key in record))
        rows = [["" if cell is None else str(cell) for cell in map(record.get, header)] for _, record in usable]
        if rows:
            _read_tables([([0, *(number for number, _ in usable)], [header, *rows])], intake, hints)


def _is_other_header(row: Sequence[str], header: Sequence[str]) -> bool:
    """Whether a row begins a table with other columns, or with the same in another order."""
    names = [cell for cell in row if cell]
    is_header = len(names) > 1 and not any(map(notation.is_number, names[-1:])) and any(map(is_time_name, names))
    return is_header and names != [cell for cell in header if cell] and not any(map(notation.is_moment, names))


class _Table:
    """One table with one header, of which some rows are known."""

    def __init__(self, header: Sequence[str], rows: Rows, intake: Intake, hints: Hints) -> None:
        self._header = list(header)
        self._layout = layout.laid_out(header, rows, intake, hints)
        self._intake = intake
        self._hints = hints
        self._marks = notation.Marks()
        self._unreadable: Counter[int] = Counter()  # cells of a column that are no numbers, less those that are
        self._numbers = notation.Numbers(self._layout.decimal)
        self._times = Times(hints, is_serial=self._layout.is_serial)
        self._groups: dict[str | tuple[str, ...], int] = {}
        self._series: list[list[int]] = []  # for each group the number of each column's series
        self._units: dict[str | None, str] = {}  # of each metric, if a column has them
        servers = [index for index in self._layout.labels if self._layout.names[index].lower() in NODE_LABELS]
        self._mergeable = [*self._layout.time, *(servers or self._layout.labels[: len(self._layout.labels) == 1])]
        self._merged: dict[int, str] = {}  # the latest text of each column with merged cells
        self._keys = [
            index for index in (self._layout.metric, self._layout.unit, *self._layout.labels) if index is not None
        ]

    def take(self, numbers: Sequence[int], rows: Rows) -> int | None:
        """Take rows up to the header of another table; returns its index, None if there is none."""
        width = len(self._layout.names)
        end = None
        if set(map(len, rows)) != {width}:
            end = next((index for index, row in enumerate(rows) if _is_other_header(row, self._header)), None)
            rows = [self._of_width(width, number, row) for number, row in zip(numbers, rows[:end], strict=False)]
        if not rows:
            return end
        columns: list[Sequence[str]] = list(zip(*rows, strict=True))
        for index in self._mergeable:
            columns[index] = self._filled(index, columns[index])
        cells = self._time_cells(columns)
        at_s = self._times.column(cells)
        for index in np.flatnonzero(np.isnan(at_s)).tolist():
            row = rows[index]
            if _is_other_header(row, self._header):
                end = index
                break
            is_repeated = set(row) <= {*self._header, ""}  # the same header again, as in joined files
            if any(cell.strip() for cell in row) and not is_repeated and not is_remark(row):
                self._lose_row(numbers[index], cells[index].strip())
        has_time = np.isfinite(at_s[:end])
        usable = np.flatnonzero(has_time)
        if 0 < usable.size < len(rows):
            columns = [list(compress(column, has_time.tolist())) for column in columns]
        if usable.size:
            self._add(at_s[usable], np.array(numbers, dtype=np.int64)[usable], columns)
        return end

    def finish(self) -> None:
        """End the table; errors as for `_read_tables`."""
        names = {self._layout.names[index] for index, excess in self._unreadable.items() if excess > 0}
        if self._layout.metric is None and not names <= self._hints.texts and len(names) < len(self._layout.values):
            raise ReadAgainError(replace(self._hints, texts=self._hints.texts | names))
        self._times.finish(self._intake)
        if self._hints.decimal is None and (decimal := self._marks.decimal(is_final=True)) != self._layout.decimal:
            raise ReadAgainError(replace(self._hints, decimal="comma" if decimal == "," else "point"))

    def _lose_row(self, number: int, time: str) -> None:
        """Record a row without a time, such as one with totals, which are no loss of values."""
        if TOTALS.fullmatch(time.rpartition(" ")[2]):
            self._intake.lose("total", number, "totals", 0)
        else:
            reason = f"not a time: {time[:40]!r}{notation.why_no_time(time)}"
            self._intake.lose("time", number, reason, len(self._layout.values))

    def _of_width(self, width: int, number: int, row: list[str]) -> list[str]:
        """A row with a field for each column, all empty where it had others; empty fields at its end do not count."""
        while len(row) > width and not row[-1].strip():
            row = row[:-1]
        if len(row) == width or set(row) <= {*self._header, ""} or is_remark(row):
            return (row + [""] * width)[:width]
        if any(cell.strip() for cell in row) and not row[0].startswith(FENCE):
            reason = f"{len(row)} fields instead of {width}"
            self._intake.lose("fields", number, reason, len(self._layout.values))
        return [""] * width

    def _time_cells(self, columns: Sequence[Sequence[str]]) -> Sequence[str]:
        """The times, with the date from its column if it has a separate one."""
        days, *clocks = (columns[index] for index in self._layout.time)
        if not clocks:
            return days
        complete = [_HOUR.sub(r"\1:00", clock.strip()) for clock in clocks[0]]
        return [f"{day.strip()} {clock}" for day, clock in zip(days, complete, strict=True)]

    def _add(self, at_s: Floats, lines: Integers, columns: Sequence[Sequence[str]]) -> None:
        """Add the cells of rows that have a time."""
        series = self._series_of(columns)
        values = np.stack([self._values(index, columns, lines) for index in self._layout.values], axis=1)
        unnamed = np.flatnonzero(series[:, 0] < 0)
        if unnamed.size:
            self._intake.lose("unnamed", int(lines[unnamed[0]]), "no metric is named", unnamed.size, rows=unnamed.size)
        usable = np.isfinite(values) & (series >= 0)
        self._intake.rows += int(np.count_nonzero(usable.any(axis=1)))
        row, _ = np.nonzero(usable)
        self._intake.add(at_s[row], series[usable], values[usable], lines[row])

    def _series_of(self, columns: Sequence[Sequence[str]]) -> Integers:
        """int64[rows, columns of numbers], the number of each cell's series; -1 where no metric is named."""
        keys: Sequence[str | tuple[str, ...]] = columns[self._keys[0]] if len(self._keys) == 1 else ()  # the usual case
        keys = keys or list(zip(*(columns[index] for index in self._keys), strict=True)) or [()] * len(columns[0])
        new = [key for key in dict.fromkeys(keys) if key not in self._groups]
        if len(self._groups) + len(new) > GROUPS_MAX and self._ignore_ids(columns):
            return self._series_of(columns)
        for key in new:
            self._groups[key] = len(self._series)
            self._series.append(self._series_numbers((key,) if isinstance(key, str) else key))
        group = np.fromiter(map(self._groups.__getitem__, keys), np.int64, len(keys))
        return np.array(self._series, dtype=np.int64)[group]

    def _ignore_ids(self, columns: Sequence[Sequence[str]]) -> bool:
        """Leave out columns that have another text in nearly every row, such as an id; whether there are any."""
        names, labels = self._layout.names, self._layout.labels
        ids = [index for index in labels if 2 * len(set(columns[index])) > len(columns[index])]
        ids = [index for index in ids if names[index].lower() not in NODE_LABELS]
        if not ids or len(ids) == len(labels):
            return False
        self._intake.ignored |= {names[index] for index in ids}
        self._keys = [index for index in self._keys if index not in ids]
        self._groups = {}
        return True

    def _series_numbers(self, key: tuple[str, ...]) -> list[int]:
        """The number of the series of each column, for rows with these texts."""
        names = (_CODE.sub(r"\1", notation.plain_name(cell)) for cell in key)
        cells = dict(zip(self._keys, names, strict=True))
        name = None if self._layout.metric is None else cells.pop(self._layout.metric)
        if self._layout.unit is not None:
            _, unit = factor_of(cells.pop(self._layout.unit))
            if self._units.setdefault(name, unit) != unit:  # it is a label, such as the service that systemd runs
                column = self._layout.names[self._layout.unit]
                raise ReadAgainError(replace(self._hints, texts=self._hints.texts | {column}))
        labels: tuple[tuple[str, str], ...] = ()
        for index, cell in cells.items():
            column = self._layout.names[index]
            # InfluxDB 1 and Datadog write all labels together: `host=web-1,region=eu` and `host:web-1,env:prod`.
            pairs = labels_in(cell) if column.lower() in _TAG_COLUMNS else ()
            pairs = pairs or (((column, cell),) if cell else ())
            labels += tuple(pair for pair in pairs if pair[0] not in self._intake.ignored)
        numbers = []
        for series in self._layout.values.values():
            metric = Series(None, series.field) if name is None else labelled_series(name)
            node = series.node or (None if self._layout.labels or metric.labels else series.node)
            item = Series(node, metric.field, labels + series.labels + metric.labels)
            numbers.append(self._intake.number_of(item) if metric.field else -1)
        return numbers

    def _values(self, index: int, columns: Sequence[Sequence[str]], lines: Integers) -> Floats:
        """The numbers of a column; other cells and infinite numbers are recorded as losses."""
        cells = columns[index]
        units = [] if self._layout.unit is None else columns[self._layout.unit]
        self._marks.learn(list(map("{} {}".format, cells, units)) or cells)
        metric = self._layout.metric
        names = [self._layout.names[index]] * len(cells) if metric is None else columns[metric]
        values = self._numbers.column(names, cells)
        if units:
            values *= [factor_of(unit.strip())[0] for unit in units]
        unreadable = self._numbers.unreadable
        lost = np.isinf(values)
        if not unreadable.isdisjoint(cells):
            lost |= np.fromiter(map(unreadable.__contains__, cells), np.bool_, len(cells))
        for row in np.flatnonzero(lost).tolist():
            problem = "is infinite" if np.isinf(values[row]) else f"is not a number: {cells[row].strip()[:40]!r}"
            kind = f"{problem[:8]} {names[row]}"
            self._intake.lose(kind, int(lines[row]), f"{names[row]} {problem}", 1, rows=0)
        self._unreadable[index] += int(np.count_nonzero(np.isnan(values) & lost)) - int(np.isfinite(values).sum())
        return values

    def _filled(self, index: int, cells: Sequence[str]) -> Sequence[str]:
        """Cells of which most are empty, as a spreadsheet has those below a merged one, with the text above them."""
        if index not in self._merged and 2 * cells.count("") <= len(cells):
            return cells
        above = self._merged.get(index, "")
        result = [above := cell or above for cell in cells]
        self._merged[index] = above
        return result
