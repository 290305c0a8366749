"""Determines the role of each column of a table by its name and first rows.

    time,node,metric,value          one value a row; other names for these columns are known
    time,node,cpu,latency,...       one row a node and time, a column for each metric
    Time,"{instance=""web-1""}",... one row a time, a column for each series, as Grafana joins them

Where later rows contradict the first ones, the table is read again.
"""

import re
from collections import Counter
from collections.abc import Sequence
from functools import lru_cache

from controller.recordings import notation
from controller.recordings.notation import FORMATS, WORDS, Hints, is_moment, is_number, plain_name, seconds_in
from controller.recordings.series_names import NODE_LABELS, OTHER_LABELS, STATUS, TABLE, TITLE, VALUE, names_metric
from metrics.errors import BadDataError

UNNAMED = "?"  # the name of each column of a table without a header
SAMPLE_ROWS = 2000
NAMES_MAX = 1000  # in the first rows of a column; one with more may have an id for each row
CODES_MAX = 50  # different numbers in a column of status codes or the like; "response" with more has durations
SHARE_MIN = 0.9  # of the cells of a column that show its content, as some may be damaged
SECONDS_MAX = 4e9  # 2096: larger numbers in a column without a name are no times

_METRIC_NAME = re.compile(r"[a-zA-Z_:][a-zA-Z0-9_:]*")
_TIME = re.compile(
    rf"[#_@ ]*(?:{'|'.join(WORDS['columns']['time'])})"
    r"(?:[ _]?[(\[]?(?:utc|gmt|local|s|sec|seconds|ms|us|µs|ns|unix|epoch|iso)[)\]]?)*"
    r"(?: per (?:\d+ )?(?:second|minute|hour|day)s?)?"
)
_OF_INFLUX = frozenset({"", "result", "table", "_start", "_stop"})  # say how it was queried, not what was measured
_OF_SPLUNK = frozenset({"", "_span", "_spandays"})
_TEXT_NAMES = frozenset({*NODE_LABELS, TITLE, TABLE, "quantile", "percentile", "le"})  # even if they have numbers
_ALWAYS_METRIC = ("metric", "_field")  # even if the metrics are numbered
_CLOCK_DIGITS = re.compile(r"\d{1,2}|\d{4}|\d{6}")

Column = Sequence[str]


class NoTableError(BadDataError):
    """Rows have no times, or neither a header nor their contents show what their columns are."""


class Layout:
    """The roles of the columns, by their index, in a table with this header and these first rows.

    Raises BadDataError if no column has times or numbers, or the table is ambiguous.
    """

    def __init__(self, header: Sequence[str], rows: Sequence[Sequence[str]], hints: Hints) -> None:
        self.columns = columns = [[row[index].strip() for row in rows[:SAMPLE_ROWS]] for index in range(len(header))]
        self.names = names = _names_by_content(header, columns) if UNNAMED in header else header
        lower = [name.lower() for name in names]
        self.time, self.time_form = _time_columns(lower, columns)  # its column, or those of its parts
        unused = _OF_INFLUX if "table" in lower else _OF_SPLUNK
        left = [i for i, name in enumerate(lower) if not (i in self.time or name in unused or is_time_name(name))]
        value, metric, unit = (
            next((index for index in left if lower[index] in usual and names[index] not in hints.texts), None)
            for usual in map(WORDS["columns"].get, ("value", "metric", "unit"))
        )
        self.unit = None if value is None else unit
        self.values = [
            index for index in left if index != self.unit and not _is_text(columns[index], names[index], hints)
        ]
        self.named_by = metric  # may name what a row measures, which decides its unit
        self.metric = None  # names the metric, in a table with one value a row
        if value is not None and metric is not None and (metric not in self.values or lower[metric] in _ALWAYS_METRIC):
            self.values, self.metric = [value], metric
        self.labels = sorted(set(left) - {*self.values, self.metric, self.unit})
        texts = [index for index in self.labels if names[index] not in {TITLE, TABLE}]
        servers = [
            index for index in texts if lower[index] in NODE_LABELS or lower[index] == (hints.node or "").lower()
        ]
        self.mergeable = [*self.time, *(servers or texts[: len(texts) == 1])]  # where a spreadsheet may merge cells
        ids = [index for index in texts if servers and index not in servers and len(set(columns[index])) > NAMES_MAX]
        self.labels = [index for index in self.labels if index not in ids]
        if not self.values:
            listed = f"{names[self.time[0]]} and {', '.join(names[index] for index in texts)}"
            remedy = "if each row is an event, count the rows of each server and minute, and save those"
            raise BadDataError(f"no column but {listed} has numbers: {remedy}")
        doubled, count = Counter(names[index] for index in self.values).most_common(1)[0]
        if count > 1:
            raise BadDataError(f"two columns are called {doubled!r}: its first line must be distinct names")


@lru_cache(1 << 12)
def is_time_name(name: str) -> bool:
    """Whether a column of this name holds times."""
    return _TIME.fullmatch(" ".join(plain_name(name).strip('"').lower().split())) is not None


def _names_by_content(header: Sequence[str], columns: Sequence[Column]) -> list[str]:
    """The names of the columns of a table without a header, as VictoriaMetrics exports it.

    One column must be of times and one of numbers. Of the others the one with the most names has the nodes, and the
    first whose names Prometheus would take for metrics has the metric.
    """
    names = list(header)
    for index in (index for index, name in enumerate(header) if name == UNNAMED):
        cells = [cell for cell in columns[index] if cell.lower() not in notation.MISSING]
        if not any(map(is_time_name, header)) and _has_times(cells):
            names[index] = "time"
        elif len(set(cells)) > 1 and all(map(STATUS.fullmatch, cells)):
            names[index] = "status"
        elif sum(map(is_number, cells)) > SHARE_MIN * len(cells):
            names[index] = VALUE
    if sum(map(is_time_name, names)) != 1 or names.count(VALUE) != 1:
        raise NoTableError
    texts = {index: set(filter(None, columns[index])) for index, name in enumerate(names) if name == UNNAMED}
    metrics = [index for index, cells in texts.items() if cells and all(map(_METRIC_NAME.fullmatch, cells))]
    candidates = {index: cells for index, cells in texts.items() if index not in metrics and cells} or texts
    if TITLE in header:  # which may name the node
        candidates = {index: cells for index, cells in candidates.items() if not all(map(names_metric, cells))}
    node = max(candidates, key=lambda index: len(candidates[index]), default=None)
    metric = next((index for index in metrics if index != node), None)
    for index in texts:
        names[index] = "instance" if index == node else "metric" if index == metric else f"label {index + 1}"
    return names


def _has_times(column: Column) -> bool:
    """Whether nearly all cells of a column without a name are times."""
    is_time = [is_moment(cell) and seconds_in(cell) < SECONDS_MAX for cell in column[:100] if re.search(r"\d", cell)]
    return sum(is_time) > SHARE_MIN * len(is_time)


def _time_columns(names: Sequence[str], columns: Sequence[Column]) -> tuple[list[int], str]:
    """The column of the time, or those of its parts, and the form that joins them."""
    cells = [next(filter(None, column), "") for column in columns]
    for parts, form in FORMATS["times"]["columns"].items():
        indices = [names.index(part) for part in parts.split() if part in names]
        if len(indices) == form.count("{}") and is_moment(form.format(*(cells[index] for index in indices))):
            return indices, form
    times = [index for index, name in enumerate(names) if is_time_name(name)]
    times = times or [index for index, column in enumerate(columns) if _has_times(column[:1]) and _has_times(column)]
    if not times:
        raise NoTableError
    days = [index for index in times if _is_day(cells[index])]
    clocks = [index for index, cell in enumerate(cells) if notation.is_clock(cell)]
    clocks = clocks or [index for index in times if days and index != days[0] and _CLOCK_DIGITS.fullmatch(cells[index])]
    days = days or [index for index, cell in enumerate(cells) if _is_day(cell)]
    complete = [index for index in times if index not in clocks and index not in days]
    if days and clocks and not complete:
        return [days[0], clocks[0]], "{} {}"
    return [min(complete or times, key=lambda index: names[index] not in {"time", "_time"})], "{}"


def _is_day(cell: str) -> bool:
    """Whether a cell is a date without a time of day."""
    return re.search(r"\d[:T]\d|\d{9}", cell) is None and is_moment(cell)


def _is_text(column: Column, name: str, hints: Hints) -> bool:
    """Whether a column holds names and not numbers; a status such as 503 is a name."""
    lower = name.lower()
    hinted = {hint.lower() for hint in (hints.node, hints.service) if hint}
    if lower in _TEXT_NAMES or lower in hinted or name in hints.texts:
        return True
    cells = [cell for cell in column if cell.lower() not in notation.MISSING]
    if not cells:
        return lower in WORDS["columns"]["metric"] or OTHER_LABELS.fullmatch(name) is not None
    is_code = [cell.removesuffix(".0").isalnum() for cell in cells]  # pandas writes 200.0 if a cell is empty
    if OTHER_LABELS.fullmatch(name) and sum(is_code) > SHARE_MIN * len(cells) and len(set(cells)) <= CODES_MAX:
        return True
    return sum(map(is_number, cells)) < len(cells) / 2
