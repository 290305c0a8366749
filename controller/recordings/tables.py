"""Reads the samples in the rows of tables.

Rows are processed in batches, column by column, since a long recording has millions. An unreadable cell is skipped
alone; a row without a time is skipped completely.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import compress, islice, pairwise, repeat

import numpy as np

from controller.recordings import notation
from controller.recordings.excerpts import quoted
from controller.recordings.layout import Layout, NoTableError, is_time_name
from controller.recordings.notation import Hints, ReadAgainError, Times, factor_of, is_moment, time_within
from controller.recordings.samples import Floats, Intake, Integers, Series, TooLargeError
from controller.recordings.series_names import TABLE, TOTALS, labelled_series, labels_in
from metrics.errors import BadDataError

Row = list[str]
Line = tuple[int, Row]  # with its number
Columns = Sequence[Sequence[str]]

BATCH_ROWS, BATCH_CELLS = 2048, 200_000  # at most; longer batches keep the garbage collector busy
RECORDS_MAX = 20_000  # are read as one table
RECORD_CELLS_MAX = 20_000_000  # of such a table, if nearly all of them are empty
COLUMNS_MAX = 20_000
HEADERS_MAX = 20_000  # different ones in a file
TIME_ABOVE = "@time"  # the column for a time that stands above the rows
DETAIL_COLUMNS = 4  # a time, a title, a key and its value

_CODE = re.compile(r"^(\d{3})\.0$")  # 200.0
_TAG_COLUMNS = frozenset({"tags", "group", "groups", "scope", "dimensions"})


class Tables:
    """The tables of one file, by their headers; `intake` collects their samples."""

    def __init__(self, hints: Hints) -> None:
        self.intake = Intake()
        self._hints = hints
        self._waiting: dict[tuple[str, ...], list[Line]] = defaultdict(list)
        self._tables: dict[tuple[str, ...], _Table] = {}

    def add(self, header: Row, lines: Sequence[Line]) -> None:
        """Add rows that have a cell for each column; errors as for `finish`."""
        _check_width(header)
        if max(len(self._waiting), len(self._tables)) > HEADERS_MAX:
            raise BadDataError(f"it has more than {HEADERS_MAX:,} different headers: export one table")
        waiting = self._waiting[tuple(header)]
        waiting += lines
        if len(waiting) >= min(BATCH_ROWS, BATCH_CELLS // len(header)):
            self._take(header, self._waiting.pop(tuple(header)))

    def read_records(self, records: Iterator[tuple[int, Mapping[str, object]]]) -> None:
        """Read all records of a file, each with its line's number; errors as for `finish`."""
        while part := list(islice(records, RECORDS_MAX)):
            header = list(dict.fromkeys(key for _, record in part for key in record))
            _check_width(header)
            if len(header) * len(part) > max(RECORD_CELLS_MAX, 10 * sum(len(record) for _, record in part)):
                problem = f"its records have {len(header):,} different keys, and each has only a few of them"
                raise BadDataError(f"{problem}: give all records the same keys, such as time, node and errors")
            rows = (["" if cell is None else str(cell) for cell in map(record.get, header)] for _, record in part)
            self.add(list(map(notation.plain_name, header)), list(zip((line for line, _ in part), rows, strict=True)))
        self.finish()

    def finish(self) -> None:
        """Read the remaining rows. A table without times or numbers, such as a summary, is left out beside others.

        Raises BadDataError if no table can be read or one is ambiguous, and ReadAgainError if rows were misread.
        """
        for header, lines in sorted(self._waiting.items(), key=lambda table: -len(table[1])):
            is_single = len(header) <= DETAIL_COLUMNS and len({row[0] for _, row in lines}) == 1
            if is_single and header[0] == TIME_ABOVE and self._tables and header not in self._tables:
                continue  # details of an export below its time, such as "Period,60"
            try:
                self._take(list(header), lines)
            except BadDataError as error:
                if not self._tables or isinstance(error, TooLargeError):
                    raise
                reason = "a table without times or names" if isinstance(error, NoTableError) else str(error)
                self.intake.lose(reason, lines[0][0] if lines else 0, reason, len(lines), rows=len(lines))
        for table in self._tables.values():
            table.finish()

    def _take(self, header: Row, lines: Sequence[Line]) -> None:
        for names, rows in _plain_tables(header, lines):
            if tuple(names) not in self._tables:
                layout = Layout(names, [row for _, row in rows], self._hints)
                self._tables[tuple(names)] = _Table(layout, self.intake, self._hints)
            if rows:
                self._tables[tuple(names)].take(rows)


def _check_width(header: Row) -> None:
    if len(header) > COLUMNS_MAX:
        raise BadDataError(f"{len(header):,} columns are too many: a table may have {COLUMNS_MAX:,}")


def has_times_as_columns(header: Row) -> bool:
    """Whether the last three names are times, as in a table with a row for each server."""
    times = list(filter(None, header))[1:][-3:]
    return len(times) == 3 and all(map(is_moment, times)) and not is_moment(header[0])  # noqa: PLR2004 - three


def _plain_tables(header: Row, lines: Sequence[Line]) -> Iterator[tuple[Row, Sequence[Line]]]:
    """A table as one or several that have a row for each time."""
    repeated = [name for name, count in Counter(header).items() if name and count > 1]
    begins = [index for index, name in enumerate(header) if name in repeated[:1]]
    parts = list(pairwise([*begins, len(header)]))
    if {"pxname", "svname"} <= set(map(str.lower, header)):
        yield [*_HAPROXY, *HAPROXY_STATUSES], _haproxy_rows([name.lower() for name in header], lines)
    elif has_times_as_columns(header) and not any(map(is_time_name, header)):
        is_name = [not is_moment(name) for name in header]
        times = [index for index, name in enumerate(header) if is_moment(name)]
        rows = [(number, [header[at], *compress(row, is_name), row[at]]) for number, row in lines for at in times]
        yield ["time", *(name or "node" for name in compress(header, is_name)), "value"], rows
    elif any(map(is_time_name, repeated)) and all(end - begin > 1 for begin, end in parts):  # side by side
        for count, (begin, end) in enumerate(parts, start=1):
            filled = [(number, row) for number, row in lines if any(row[begin:end])]
            rows = [(number, [*row[: begins[0]], *row[begin:end], str(count)]) for number, row in filled]
            yield [*header[: begins[0]], *header[begin:end], TABLE], rows
    else:
        yield header, lines


_HAPROXY = ("time", "pxname", "svname", "requests_total", "errors_total", "unanswered_errors_total", "response_seconds")
HAPROXY_STATUSES = ("status_3xx_total", "status_4xx_total")  # for `iace canary`
_SERVER = "2"  # HAProxy's type of a row about a server
_COUNT = re.compile(r"\d{1,20}")


def _haproxy_rows(header: Row, lines: Sequence[Line]) -> list[Line]:
    """The requests, errors and durations in answers to `show stat`, without the sums of a whole proxy."""
    is_time = list(map(is_time_name, header))
    rows = []
    for number, row in lines:
        fields = defaultdict(str, zip(header, map(str.strip, row), strict=True))
        if fields["svname"].lower() not in {"", "frontend", "backend"} and fields["type"] in {_SERVER, ""}:
            unanswered = sum(int(fields[name]) for name in ("econ", "eresp") if _COUNT.fullmatch(fields[name]))
            response_s = str(int(fields["rtime"]) / 1000) if _COUNT.fullmatch(fields["rtime"]) else ""
            names = [time_within(" ".join(compress(row, is_time)).strip()), fields["pxname"], fields["svname"]]
            values = [fields["req_tot"] or fields["stot"], fields["hrsp_5xx"], str(unanswered), response_s]
            rows.append((number, [*names, *values, fields["hrsp_3xx"], fields["hrsp_4xx"]]))
    return rows


class _Table:
    """One table with one header."""

    def __init__(self, layout: Layout, intake: Intake, hints: Hints) -> None:
        self._layout = layout
        self._intake = intake
        self._hints = hints
        intake.columns.update(layout.names)
        self._unreadable: Counter[str] = Counter()  # cells of a column that are no numbers, less those that are
        first = [cell for index in layout.values for cell in self._with_units(index, layout.columns)]
        self._numbers = notation.Numbers(hints, first)
        is_serial = len(layout.time) == 1 and notation.is_serial(layout.columns[layout.time[0]])
        if is_serial:
            intake.note("times are taken for the days of a spreadsheet, since 1899-12-30")
        if any(not name and any(layout.columns[i]) for i, name in enumerate(layout.names) if i not in layout.time):
            intake.note("a column has no name and is left out")
        self._times = Times(hints, is_serial=is_serial)
        self._places: dict[tuple[str, ...], int] = {}  # the row of `_series` for each combination of texts
        self._series: Integers = np.zeros((0, len(layout.values)), np.int64)  # of each column of numbers
        self._keys = [index for index in (layout.metric, layout.unit, *layout.labels) if index is not None]
        self._units: dict[str | None, str] = {}  # of each metric, if a column has them
        self._merged: dict[int, str] = {}  # the latest text of each column with merged cells

    def take(self, lines: Sequence[Line]) -> None:
        """Add the samples of some rows."""
        columns: list[Sequence[str]] = list(zip(*(row for _, row in lines), strict=True))
        numbers = np.array([number for number, _ in lines], np.int64)
        for index in self._layout.mergeable:
            columns[index] = self._filled(index, columns[index])
        cells, *more = (columns[index] for index in self._layout.time)
        if more:
            cells = [self._layout.time_form.format(*map(str.strip, parts)) for parts in zip(cells, *more, strict=True)]
        at_s = self._times.column(cells)
        has_time = np.isfinite(at_s)
        for index in np.flatnonzero(~has_time).tolist():
            self._lose_row(int(numbers[index]), cells[index].strip())
        if not has_time.all():
            columns = [list(compress(column, has_time.tolist())) for column in columns]
        if has_time.any():
            self._add(at_s[has_time], numbers[has_time], columns)

    def finish(self) -> None:
        """Raise ReadAgainError if the whole table shows that its first rows were misread."""
        self._numbers.finish()
        names = {name for name, excess in self._unreadable.items() if excess > 0}
        if self._layout.metric is None and not names <= self._hints.texts and len(names) < len(self._layout.values):
            raise ReadAgainError(replace(self._hints, texts=self._hints.texts | names))
        self._times.finish(self._intake)

    def _lose_row(self, number: int, time: str) -> None:
        """Record a row without a time, such as one with totals, which are no loss of values."""
        if TOTALS.fullmatch(time.rpartition(" ")[2]):
            self._intake.lose("total", number, "totals", 0)
        else:
            reason = f"not a time: {quoted(time, 40)}{notation.why_no_time(time)}"
            self._intake.lose("time", number, reason, len(self._layout.values))

    def _add(self, at_s: Floats, lines: Integers, columns: Columns) -> None:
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
        is_unread = np.isinf(values) & (series >= 0)
        self._intake.add_unread(at_s[np.nonzero(is_unread)[0]], series[is_unread])

    def _series_of(self, columns: Columns) -> Integers:
        """int64[rows, columns of numbers], the number of each cell's series; -1 where no metric is named."""
        keys = list(zip(*(columns[index] for index in self._keys), strict=True)) or [()] * len(columns[0])
        if not all(map(self._places.__contains__, keys)):
            new = [key for key in dict.fromkeys(keys) if key not in self._places]
            numbers = [self._series_numbers(key) for key in new]
            self._places |= {key: row for row, key in enumerate(new, len(self._places))}
            self._series = np.concatenate([self._series, np.array(numbers, np.int64)])
        return self._series[np.fromiter(map(self._places.__getitem__, keys), np.int64, len(keys))]

    def _series_numbers(self, key: tuple[str, ...]) -> list[int]:
        """The number of the series of each column, for rows with these texts."""
        layout = self._layout
        texts = [text.removesuffix(".0") if _CODE.match(text) else text for text in map(notation.plain_name, key)]
        cells = dict(zip(self._keys, texts, strict=True))
        name = None if layout.metric is None else cells.pop(layout.metric)
        if layout.unit is not None:
            _, unit = factor_of(cells.pop(layout.unit))
            if self._units.setdefault(name, unit) != unit:  # it is a label, such as the service that systemd runs
                raise ReadAgainError(replace(self._hints, texts=self._hints.texts | {layout.names[layout.unit]}))
        labels: tuple[tuple[str, str], ...] = ()
        for column, cell in ((layout.names[index], cell) for index, cell in cells.items() if cell):
            # InfluxDB 1 and Datadog write all labels together: `host=web-1,region=eu` and `host:web-1,env:prod`.
            labels += (labels_in(cell) if column.lower() in _TAG_COLUMNS else ()) or ((column, cell),)
        metrics = (labelled_series(layout.names[index] if name is None else name) for index in layout.values)
        return [
            self._intake.number_of(Series(field, labels + metric_labels)) if field else -1
            for field, metric_labels in metrics
        ]

    def _values(self, index: int, columns: Columns, lines: Integers) -> Floats:
        """The numbers of a column; other cells and infinite numbers are recorded as losses."""
        layout, cells, column = self._layout, columns[index], self._layout.names[index]
        self._numbers.learn(self._with_units(index, columns))
        metrics = repeat("") if layout.named_by is None else columns[layout.named_by]
        values = self._numbers.column(zip(repeat(column), metrics, strict=False), cells)
        if layout.unit is not None:
            values *= [factor_of(unit.strip())[0] for unit in columns[layout.unit]]
        lost = np.flatnonzero(np.isinf(values)).tolist()
        for row in lost:
            name = column if layout.metric is None else columns[layout.metric][row].strip()
            is_infinite = notation.is_number(cells[row]) and re.search("inf|∞", cells[row].lower()) is not None
            problem = "is infinite" if is_infinite else f"is not a number: {quoted(cells[row].strip(), 40)}"
            kind = f"infinite {name}" if is_infinite else f"unreadable {name}"
            self._intake.lose(kind, int(lines[row]), f"{name} {problem}", 1, rows=0)
            self._unreadable[column] += not is_infinite
        self._unreadable[column] -= int(np.isfinite(values).sum())
        return values

    def _with_units(self, index: int, columns: Columns) -> Sequence[str]:
        unit = self._layout.unit
        return columns[index] if unit is None else list(map("{} {}".format, columns[index], columns[unit], strict=True))

    def _filled(self, index: int, cells: Sequence[str]) -> Sequence[str]:
        """Cells of which most are empty, as a spreadsheet has those below a merged one, with the text above them."""
        if index not in self._merged and 2 * cells.count("") <= len(cells):
            return cells
        above = self._merged.get(index, "")
        result = [above := cell or above for cell in cells]
        self._merged[index] = above
        return result
