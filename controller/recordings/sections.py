"""Finds the tables in the rows of a file.

A file alternates between lines of text and rows of data. The text applies to the rows below it:

    Thu Dec  3 08:00:00 UTC 2026      a time, as `date` and `watch` print it, for rows without their own
    Errors                            a title; also `==> web-1.csv <==`, as `tail` joins files
    time,web-1,web-2                  a header, perhaps of several lines

The time and the title become columns. Rows with the same header are one table, wherever they are in the file.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import chain, groupby, islice
from operator import itemgetter

from controller.recordings.excerpts import quoted
from controller.recordings.layout import UNNAMED, NoTableError, is_time_name
from controller.recordings.notation import is_moment, is_number, plain_name, seconds_in, time_within
from controller.recordings.series_names import NODE_LABELS, TABLE, TITLE, names_metric
from controller.recordings.tables import TIME_ABOVE, Line, Row, Tables, has_times_as_columns
from metrics.errors import BadDataError

HEADER_WITHIN = 40  # lines; titles and export details above a table are shorter
HEADER_LINES_MAX = 4
TEXT_LINES_MAX = 2000  # before the first row of data
SKIPPED_LINES_MAX = 10_000  # of text in a row, after the first row of data
BATCH_ROWS = 64
HEADING_MAX = 200  # characters

_CLOCK = re.compile(r"\d[:_ T-]?[0-5]\d")
_FILE = re.compile(r"[=-]{2,}>? (.+?)(?:\.rrd)?(?:\.[a-z]\w{1,3})? <?[=-]{2,}")
_AROUND = ' \t"#*=<>:[]-'
# Rules of Markdown and databases, which also count rows, and the fence around a table from a chat.
_RULE = re.compile(r"[\s|+:=\u2500-\u257f-]*(?:---|\u2500{3}|$)[\s|+:=\u2500-\u257f-]*|\(?\d+ rows?\b.*|```\w*|┌.*")
_COMMENT = re.compile(r"==|---|#(?!#*$|[\w/]+[!?]$|N/?[A-Z]$)")  # "#REF!" and "#######" are cells of a spreadsheet
_NODE_NAMES = frozenset({*NODE_LABELS, "name"})


def read(lines: Iterator[Line], tables: Tables, header: str) -> None:
    """Read all tables; `header` names the columns if the file does not.

    Raises NoTableError if there is none, and the errors of `Tables.finish`.
    """
    section = _Section(tables, header)
    above: list[Line] = []
    for is_data, group in groupby(_classified(lines, header), key=itemgetter(0)):
        rows = map(itemgetter(1), group)
        if not is_data:
            above = list(islice(rows, SKIPPED_LINES_MAX if section.ends else TEXT_LINES_MAX))
            if len(above) == TEXT_LINES_MAX and not section.ends:
                raise NoTableError
            if len(above) == SKIPPED_LINES_MAX:
                raise without_data(above[0][0])
        while batch := list(islice(rows, BATCH_ROWS)):
            section.add(above, batch)
            above = []
    if section.ends:
        section.skip(above)
    else:  # an empty table, or none
        tables.add(next((_names(row) for _, row in above if names_time(row)), [UNNAMED]), [])
    tables.finish()


def without_data(number: int) -> BadDataError:
    """The error for too many lines of text, from the line with this number on."""
    return BadDataError(f"from line {number} on, {SKIPPED_LINES_MAX:,} lines in a row have no data: remove them")


def names_time(row: Row) -> bool:
    """Whether a row is a header with a column of times."""
    return len(row) > 1 and any(map(is_time_name, row)) and not any(map(is_moment, row))


def heading_in(text: str) -> dict[str, str]:
    """The time or the name of a file in a line of text, under the name of its column; empty if it has neither."""
    time = time_within(" ".join(text[:HEADING_MAX].split()).strip(_AROUND))
    if _CLOCK.search(time) and is_moment(time):
        return {"time": time}
    file = _FILE.fullmatch(text.strip())
    return {TITLE: file[1]} if file else {}


def _classified(lines: Iterator[Line], header: str) -> Iterator[tuple[bool, Line]]:
    """Each line that is not empty or a rule, and whether it has data: a number, with a time in it or above it."""
    head = list(islice(lines, HEADER_WITHIN))
    has_begun = any(map(is_time_name, header.split(",")))
    awaits_header = not header and any(names_time(row) for _, row in head)
    width, second_name = -1, ""  # of the latest table with its own times
    rules = 0
    for line in chain(head, lines):
        number, row = line
        is_regular = len(row) == width and row[1] != second_name and (row[-1] or any(row[1:]))
        if is_regular and (row[0][:1].isdigit() or (row[0][:1] != "#" and any(map(is_moment, row)))):
            rules = 0
            yield True, line
            continue
        if _RULE.fullmatch(text := _text(row)):
            if (rules := rules + bool(text)) > SKIPPED_LINES_MAX:  # blank lines have a limit of their own
                raise without_data(number - SKIPPED_LINES_MAX)
            continue
        rules = 0
        moments = [cell for cell in row if is_moment(time_within(cell))]
        has_number = any(is_number(cell.strip()) for cell in row if cell not in moments)
        if len(moments) == 1 and not has_number and len(row) > 2 and _is_header(row):  # noqa: PLR2004 - a time, a server and a value
            row = ["time" if cell in moments else cell for cell in row]  # a script wrote it before the header, too
        if not header and names_time(row):
            is_data, has_begun, awaits_header = False, True, False
            width, second_name = len(row), row[1]
        elif awaits_header or _is_comment(row) or (has_times_as_columns(row) and not has_begun):
            is_data, has_begun = False, has_begun or bool(moments)
        else:
            has_begun |= bool(moments)
            is_data = has_begun and (has_number or sum(map(is_number, moments)) > 1) and sum(map(bool, row)) > 1
            width = len(row) if is_data and any(map(_is_written_time, row)) else width
        yield is_data, (number, row)


class _Section:
    """What the text above says about the rows that follow."""

    def __init__(self, tables: Tables, header: str) -> None:
        self._tables = tables
        self._header = header.split(",") if header else []
        self._is_given = bool(header)
        self._columns = {TIME_ABOVE: "", TITLE: "", TABLE: ""}  # that are put before each row, if they are not empty
        self.ends: list[Row] = []  # the first and the latest row below the header

    def add(self, above: Sequence[Line], batch: Sequence[Line]) -> None:
        """Add rows of data to their table; `above` has the lines of text since the previous ones."""
        first = batch[0][1]
        if above or not self.ends:
            self._begin(above, first)
        self.ends = [(self.ends or [first])[0], batch[-1][1]]
        columns = {"metric" if text.endswith("}") else name: text for name, text in self._columns.items() if text}
        if columns or any(len(row) != len(self._header) for _, row in batch):
            before = list(columns.values())
            batch = [(number, before + cells) for number, row in batch if (cells := self._fitted(number, row))]
        self._tables.add([*columns, *self._header], batch)

    def skip(self, lines: Sequence[Line]) -> None:
        """Report lines of text within a table."""
        for number, row in lines:
            if (
                not _is_comment(row)
                and not names_time(row)
                and not (self._columns[TIME_ABOVE] and heading_in(_text(row)))
            ):
                self._tables.intake.lose("text", number, f"no row of the table: {quoted(_text(row), 40)}", 1)

    def _begin(self, above: Sequence[Line], first: Row) -> None:
        """Take the header, the title and the time of the rows from `first` on."""
        headings = [heading_in(_text(row)) for _, row in above]
        rows = [row for (_, row), heading in zip(above, headings, strict=True) if not heading or _is_header(row)]
        header = None if self._is_given else self._header_in(rows, first)
        titles = [heading[TITLE] for heading in headings if TITLE in heading]
        if header is not None:
            self._header = _joined(header, [row for row in rows if row is not header], len(first))
            self._count_table(first)
        elif not self._header or (self._header[0] == UNNAMED and len(self._header) != len(first) and len(above) > 1):
            self._header = [UNNAMED] * len(first)
        elif self.ends and not titles and self._header[0] != UNNAMED:
            self.skip(above)
        has_times = names_time(self._header) or has_times_as_columns(self._header) or any(map(_is_written_time, first))
        times = [self._columns[TIME_ABOVE], *(heading["time"] for heading in headings if "time" in heading)]
        self._columns[TIME_ABOVE] = "" if has_times else times[-1]
        if titles:
            self._columns[TITLE] = titles[-1]
        elif not self._columns[TIME_ABOVE] and (header is not None or self._header[0] == UNNAMED):
            self._columns[TITLE] = _title_in(rows if header is None else rows[: rows.index(header)], header)

    def _header_in(self, rows: Sequence[Row], first: Row) -> Row | None:
        """The last line that names the time, or else that has a name for each cell of the first row."""

        def rank(row: Row) -> tuple[bool, ...]:
            fits = len(row) == len(first) and sum(map(bool, row)) > 1
            is_near = abs(len(row) - len(first)) <= 1
            return is_near and names_time(row), _names(row) == self._header, fits and _is_header(row), fits

        header = max(reversed(rows), key=lambda row: (*rank(row), names_time(row)), default=None)
        if header is None or names_time(header) or any(rank(header)[:-1]):
            return header
        # Within a table, a line with other words is a message or a damaged row.
        is_expected = not self._header or not set(self._header).isdisjoint(filter(None, _names(header)))
        return header if is_expected and rank(header)[-1] and not _is_comment(header) else None

    def _count_table(self, first: Row) -> None:
        """Begin another table if the times begin again below a header, as they do for another metric."""
        *ends, begin = (next(map(seconds_in, filter(is_moment, row)), 0.0) for row in (*self.ends, first))
        if ends and not self._columns[TIME_ABOVE] and min(ends) < max(ends) >= begin:
            self._columns[TABLE] = str(int(self._columns[TABLE] or 1) + 1)
        self.ends = []

    def _fitted(self, number: int, row: Row) -> Row:
        """A row with a cell for each column; an empty one if it has others, which is reported."""
        width = len(self._header)
        if len(row) >= width and not "".join(row[width:]).strip():
            return row[:width]
        for index in (index for index, name in enumerate(self._header) if len(row) == width + 1 and is_time_name(name)):
            time = " ".join(row[index : index + 2])  # it has the separator in it: 08:00:00,137
            if _is_written_time(time):
                return [*row[:index], time, *row[index + 2 :]]
        self._tables.intake.lose("fields", number, f"{len(row)} fields instead of {width}", max(1, width - 2))
        return []


def _joined(header: Row, other_rows: Sequence[Row], width: int) -> list[str]:
    """The names of the columns, with those in the other lines if they are not unique: "web-1" above "errors"."""
    names = _names(header)
    while len(names) > width and not names[-1]:
        names.pop()
    if len(set(names)) == len(names) or (any(names[1:]) and len(set(filter(None, names))) == sum(map(bool, names))):
        return names
    for row in map(_names, reversed(other_rows[-HEADER_LINES_MAX:])):
        is_title = 2 * sum(map(bool, row)) <= len(row)  # or has merged cells
        if len(row) != len(header) or (is_title and len(set(names)) == len(names)):
            break
        group = ""
        groups = [group := cell or group for cell in row]  # a merged cell is empty but for its first column
        names = [
            name if is_time_name(name) or name.lower() in NODE_LABELS or not name + cell else f"{group} {name}".strip()
            for cell, group, name in zip(row, groups, names, strict=False)
        ]
    return names


def _title_in(rows: Sequence[Row], header: Row | None) -> str:
    """The line above a table or its first cell, if it names the server or the metric; else the last line."""
    texts = [_text(row).strip(_AROUND) for row in rows[-HEADER_WITHIN:]]
    for key, _, name in (text.partition(" ") for text in texts):
        if key.lower().rstrip(":") in NODE_LABELS and key.lower() != "label" and name:
            return name
    corner = _names(header or [])[:1]
    numbered = [text for text in texts if re.fullmatch(r"\S*\d\S*", text)]
    return next(filter(names_metric, [*reversed(texts), *corner]), ["", *texts, *numbered][-1])


def _names(row: Row) -> list[str]:
    return [plain_name(cell).lstrip("# ") for cell in row]


def _text(row: Row) -> str:
    return " ".join(filter(None, map(str.strip, row)))


def _is_comment(row: Row) -> bool:
    return _COMMENT.match(row[0].strip()) is not None


def _is_header(row: Row) -> bool:
    """Whether a line of text names a column of times or of servers, or has times as columns."""
    names_node = len(row) > 1 and not _NODE_NAMES.isdisjoint(name.lower() for name in _names(row))
    return names_node or names_time(row) or has_times_as_columns(row)


def _is_written_time(cell: str) -> bool:
    """Whether a cell is a time, and no number that could also count bytes."""
    return is_moment(cell) and not is_number(cell)
