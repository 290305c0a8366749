"""Encodes telemetry in the line protocol, so that InfluxDB and compatible servers read it back exactly.

`measurement,tag=value field=1.5,other=2i,text="words" 1700000000000000000`: names are escaped with a backslash,
numbers are floats unless they end in `i`, times are nanoseconds UTC. Tests with the real servers showed:

- No server can hold a name or tag value that ends in a backslash or breaks over a line. These characters, and `%`
  that marks them, are percent-encoded; `decode_name` gives the name back. All other text is written unchanged.
- A field named `time` vanishes without an error: such a series is written as one of `iace_series`.
- NaN and infinities cannot be written. They are left out and counted.

One point is one line with one value, so that our counts match the server's; InfluxDB itself joins the values of one
measurement, tag set and time into one row.

| series                | measurement       | tags                        | field       |
|---|---|---|---|
| `kpi.<name>`          | `iace_kpi`        | `plant`, `run`              | `<name>`    |
| `parameter.<name>`    | `iace_parameter`  | `plant`, `run`              | `<name>`    |
| `node.<id>.<signal>`  | `iace_node`       | `plant`, `cluster`, `node`  | `<signal>`  |
| any other             | `iace_series`     | `plant`, `run`, `series`    | `value`     |

Every figure is a float. Beside the figures there are events (`iace_event`: tags `plant`, `kind`, `state`; fields
`text`, `seq`), and whole nodes, one line each (`iace_node` with all signals and the text field `status`).
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping
from functools import cache, lru_cache
from typing import NamedTuple
from urllib.parse import unquote

import numpy as np
import orjson
from numpy.typing import ArrayLike

from metrics.store.rollups import Point

TIME_MIN_NS, TIME_MAX_NS = -(2**63) + 2, 2**63 - 2  # InfluxDB's range
KPI, NODE, PARAMETER, EVENT, OTHER = "iace_kpi", "iace_node", "iace_parameter", "iace_event", "iace_series"

_UNFIT = re.compile(r"[\x00-\x1f\x7f\\%\ud800-\udfff]")
_SPECIAL = re.compile(r"([,= ])")
_BY_PREFIX = {"kpi": KPI, "parameter": PARAMETER}
_PREFIXES = {measurement: prefix for prefix, measurement in _BY_PREFIX.items()}
_NO_FIELD = {"", "time"}
_SERIES_REMEMBERED = 1_000_000


def encode_name(text: str) -> str:
    """A name or tag value with the characters percent-encoded that servers cannot store."""

    def percent(match: re.Match[str]) -> str:
        return "".join(f"%{byte:02X}" for byte in match.group().encode("utf-8", "surrogatepass"))

    return _UNFIT.sub(percent, text)


def decode_name(stored: str) -> str:
    """The name that `encode_name` made `stored` from."""
    return unquote(stored, errors="surrogatepass") if "%" in stored else stored


def escaped(name: str) -> str:
    """A name or tag value as it is written in a line."""
    return _SPECIAL.sub(r"\\\1", encode_name(name))


def series_key(measurement: str, tags: Mapping[str, str]) -> str:
    """The beginning of a line, measurement and tags; sorted by name, which servers process fastest."""
    pairs = (f"{escaped(name)}={escaped(value)}" for name, value in sorted(tags.items()) if value)
    return ",".join([measurement, *pairs])


def text_value(text: str) -> str:
    """A text as the value of a field, quoted and escaped."""
    encodable = text.encode("utf-8", "replace").decode()  # lone surrogates are not
    return '"' + encodable.replace("\\", "\\\\").replace('"', '\\"') + '"'


class Place(NamedTuple):
    """Measurement, tag and field of a series, without the tags that all series of a plant or run share."""

    measurement: str
    tag: tuple[str, str] | None
    field: str


class Lines(NamedTuple):
    """Encoded points, and the number of points that could not be encoded."""

    lines: list[str]
    rejected: int


def place(series: str) -> Place:
    """Return the measurement, tag and field of a series."""
    prefix, _, rest = series.partition(".")
    if prefix in _BY_PREFIX and rest not in _NO_FIELD:
        return Place(_BY_PREFIX[prefix], None, rest)
    node, _, signal = rest.rpartition(".")
    if prefix == "node" and node and signal not in _NO_FIELD:
        return Place(NODE, ("node", node), signal)
    return Place(OTHER, ("series", series), "value")


def series_name(measurement: str, tag: str, field: str) -> str:
    """Return the name of a series (the inverse of `place`); `tag` is its tag's value, "" without one."""
    if measurement in _PREFIXES:
        return f"{_PREFIXES[measurement]}.{field}"
    return f"node.{tag}.{field}" if measurement == NODE else tag


class LineWriter:
    """Encodes telemetry as lines; for use by one thread.

    Args:
        plant: tag of all lines.
        run: tag of the series that concern the whole plant.
        cluster_of: the cluster of a node, "" where unknown; called once for each series of a node.
    """

    def __init__(self, plant: str, run: str, cluster_of: Callable[[str], str]) -> None:
        self._plant = plant
        self._run = run
        self._cluster_of = cluster_of
        self._of_series = lru_cache(_SERIES_REMEMBERED)(self._series_prefix)
        self._of_node = lru_cache(_SERIES_REMEMBERED)(self._node_prefix)

    def points(self, points: Iterable[Point]) -> Lines:
        """A line for each point; non-finite values and times outside InfluxDB's range are counted as rejected."""
        lines, rejected = [], 0
        for series, at_ns, value in points:
            if math.isfinite(value) and TIME_MIN_NS <= at_ns <= TIME_MAX_NS:
                lines.append(f"{self._of_series(series)}{float(value)!r} {at_ns}")
            else:
                rejected += 1
        return Lines(lines, rejected)

    def nodes(self, signals: Mapping[str, ArrayLike], nodes: Iterable[str], status: Iterable[str], at_ns: int) -> Lines:
        """A line for each node with all its signals and its status.

        Args:
            signals: for each signal ("gravity", ...) its values, in the order of `nodes`; may be NaN.
            nodes: ids.
            status: of each node.
            at_ns: nanoseconds UTC.

        Raises:
            ValueError: the lengths differ.
        """
        columns = [part for name, values in signals.items() for part in _column(escaped(name), values)]
        prefixes = [self._of_node(node, self._cluster_of(node)) for node in nodes]
        ending_of = cache(lambda state: f"status={text_value(state)} {at_ns}")
        return _in_time(list(map("".join, zip(prefixes, *columns, map(ending_of, status), strict=True))), at_ns)

    def event(self, *, kind: str, state: str, text: str, seq: int, at_ns: int) -> Lines:
        """The line of one event; `seq` is its number in the journal."""
        key = series_key(EVENT, {"plant": self._plant, "kind": kind, "state": state})
        return _in_time([f"{key} text={text_value(text)},seq={seq}i {at_ns}"], at_ns)

    def _node_prefix(self, node: str, cluster: str) -> str:
        """The beginning of the line of a whole node."""
        return series_key(NODE, {"plant": self._plant, "cluster": cluster, "node": node}) + " "

    def _series_prefix(self, series: str) -> str:
        """The beginning of the lines of a series."""
        measurement, tag, field = place(series)
        tags = {"plant": self._plant} | dict([tag] if tag else [])
        tags |= {"cluster": self._cluster_of(tags["node"])} if measurement == NODE else {"run": self._run}
        return f"{series_key(measurement, tags)} {escaped(field)}="


def _in_time(lines: list[str], at_ns: int) -> Lines:
    """Lines of this time, which are rejected outside InfluxDB's range."""
    return Lines(lines, 0) if TIME_MIN_NS <= at_ns <= TIME_MAX_NS else Lines([], len(lines))


def _column(key: str, values: ArrayLike) -> list[list[str]]:
    """The keys, numbers and commas of one field in many lines; all three are "" where the value is not finite."""
    floats = np.ascontiguousarray(values, np.float64)
    # orjson writes the shortest exact form of a float, as `repr` does, in a tenth of the time.
    numbers = orjson.dumps(floats, option=orjson.OPT_SERIALIZE_NUMPY)[1:-1].decode().split(",")[: floats.size]
    parts = [[f"{key}="] * floats.size, numbers, [","] * floats.size]
    for line in np.flatnonzero(~np.isfinite(floats)).tolist():
        for part in parts:
            part[line] = ""
    return parts
