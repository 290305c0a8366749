"""Reads the dashboards' files, and runs their queries against a real Prometheus and InfluxDB, as Grafana would.

Series are named by their legends, and tables have the same columns as in Grafana. An unknown variable is an error,
rather than a query without results.
"""

import json
import math
import re
from dataclasses import dataclass, replace
from urllib.parse import urlencode
from urllib.request import urlopen

import promql_parser
from repository import ROOT

FILES = sorted((ROOT / "grafana" / "dashboards").glob("*.json"))
BOARDS = [json.loads(path.read_text(encoding="utf-8")) for path in FILES]
SCRAPE_INTERVAL_S = 2.0  # as prometheus/prometheus.yml has it, and the provisioned data source says
POINTS_MAX = 400
TIMEOUT_S = 30.0

_VARIABLE = re.compile(r"\$(?:\{(\w+)(?::\w+)?\}|(\w+))")
_SPECIAL = re.compile(r"([\\$^*{}\[\]'+?.()|])")


def annotations(board):
    """The queries of a board's annotations."""
    return [annotation["target"] for annotation in board["annotations"].get("list", ())]


def is_prometheus(target):
    """Whether a query is for Prometheus, and not for InfluxDB."""
    return target["datasource"]["type"] == "prometheus"


def query_of(target):
    """The text of a query, with Grafana's variables."""
    return target["expr" if is_prometheus(target) else "query"]


def legend_of(target):
    """The template for the names of a query's series; "" for Grafana's default."""
    return target.get("legendFormat" if is_prometheus(target) else "alias", "")


def is_table(target):
    """Whether a query returns rows instead of series."""
    return target.get("format" if is_prometheus(target) else "resultFormat") == "table"


def builtins(start_s, end_s):
    """Grafana's own variables for a time range. Two points are at least a scrape interval apart."""
    step_s = max(SCRAPE_INTERVAL_S, round((end_s - start_s) / POINTS_MAX))
    return {
        "__interval": f"{step_s:.0f}s",
        "__rate_interval": f"{max(step_s + SCRAPE_INTERVAL_S, 4 * SCRAPE_INTERVAL_S):.0f}s",
        "__range": f"{end_s - start_s:.0f}s",
        "timeFilter": f"time >= {start_s * 1000:.0f}ms AND time <= {end_s * 1000:.0f}ms",
    }


def filled(text, values):
    """Substitute the variables in `text`; "${name:text}" takes the displayed value. Unknown ones are a KeyError."""
    return _VARIABLE.sub(lambda match: values.get(match[0], "") or values[match[1] or match[2]], text)


def selectors(query):
    """Return each vector selector of a PromQL query that contains Grafana's variables; ValueError if it is invalid."""
    variables = dict.fromkeys(("job", "instance", "plant", "service", "cluster", "node"), ".+")
    nodes = []
    promql_parser.walk(promql_parser.parse(filled(query, {**builtins(0.0, 3600.0), **variables})), nodes.append)
    return [node for node in nodes if isinstance(node, promql_parser.VectorSelector)]


def thresholds(properties):
    """The value and the colour of each threshold, ascending; the first has no value."""
    steps = properties.get("thresholds", {}).get("steps", ())
    return tuple((-math.inf if step["value"] is None else float(step["value"]), step["color"]) for step in steps)


def colour_of(tile, value):
    """The colour of a tile with this value; without a value or its mapping, Grafana takes the lowest threshold."""
    defaults = tile["fieldConfig"]["defaults"]
    for mapping in defaults.get("mappings", ()):
        if mapping["type"] == "special" and value is None:
            return mapping["options"]["result"]["color"]
        if mapping["type"] == "value" and value is not None and f"{value:g}" in mapping["options"]:
            return mapping["options"][f"{value:g}"]["color"]
    return [colour for least, colour in thresholds(defaults) if least <= (-math.inf if value is None else value)][-1]


def overrides(panel, name):
    """The properties that a panel sets for the series or column `name` alone."""
    properties = {}
    for override in panel["fieldConfig"]["overrides"]:
        matcher = override["matcher"]["options"]
        if re.fullmatch(matcher[1:-1] if matcher.startswith("/") else re.escape(matcher), name):
            properties |= {item["id"]: item["value"] for item in override["properties"]}
    return properties


@dataclass(frozen=True)
class Servers:
    """The servers to query.

    Attributes:
        prometheus, influxdb: their addresses.
        database: the one with the telemetry.
        values: the dashboards' variables, as Grafana would substitute them.
    """

    prometheus: str
    influxdb: str
    database: str
    values: dict

    def results(self, target, time_range):
        """All values of one query, whatever its form."""
        if is_table(target) or target.get("instant"):
            return self.rows(target, time_range)
        return [value for _, _, values in self.series(target, time_range) for value in values if value is not None]

    def tile(self, panel, time_range):
        """The value that a tile shows: the last one that its query returns; None if there is none."""
        (target,) = panel["targets"]
        values = self.results(target, time_range)
        if target.get("instant"):
            values = [row["Value"] for row in values]
        return values[-1] if values else None

    def series(self, target, time_range):
        """The series of one query, each as its name in the legend, Unix times, and values with None for a gap."""
        start_s, end_s = time_range
        values = {**builtins(start_s, end_s), **self.values}
        query, legend = filled(query_of(target), values), legend_of(target)
        if is_prometheus(target):
            step = values["__interval"]
            answer = self._prometheus("query_range", query=query, start=start_s, end=end_s, step=step)["result"]
            pattern, scale = r"\{\{\s*(\w+)\s*\}\}", 1.0
        else:
            answer, pattern, scale = self._influxdb(query), r"\$tag_(\w+)", 1000.0
        for series in answer:
            labels = series.get("metric") or series.get("tags", {})
            name = re.sub(pattern, lambda match, labels=labels: labels.get(match[1], ""), legend)
            times, values = zip(*series["values"], strict=True)
            yield name, [time / scale for time in times], [_number(value) for value in values]

    def rows(self, target, time_range):
        """The rows of one query; the column "Value" has the value of a metric."""
        query = filled(query_of(target), {**builtins(*time_range), **self.values})
        if is_prometheus(target):
            samples = self._prometheus("query", query=query, time=time_range[1])["result"]
            return [{**sample["metric"], "Value": _number(sample["value"][1])} for sample in samples]
        return [
            dict(zip(series["columns"], row, strict=True))
            for series in self._influxdb(query)
            for row in series["values"]
        ]

    def choosing(self, board, time_range):
        """Return these servers with "All" selected: every existing value, unless the dashboard defines "All"."""
        values = dict(self.values)
        for variable in board["templating"]["list"]:
            if variable["type"] == "query" and variable.get("includeAll") and not variable.get("allValue"):
                escaped = (_SPECIAL.sub(r"\\\\\1", value) for value in self.choices(variable, time_range))
                values[variable["name"]] = f"({'|'.join(escaped)})"
        return replace(self, values=values)

    def choices(self, variable, time_range):
        """Return the options of a dashboard variable in the time range."""
        if variable["datasource"]["type"] == "influxdb":
            tag_values = self._influxdb(filled(variable["query"], self.values))
            return [row[1] for series in tag_values for row in series["values"]]
        series, _, label = variable["definition"].removeprefix("label_values(").removesuffix(")").rpartition(", ")
        selected = filled(series if "{" in series else f"{series}{{}}", self.values)
        return self._prometheus(
            f"label/{label}/values", start=time_range[0], end=time_range[1], **{"match[]": selected}
        )

    def _prometheus(self, route, **arguments):
        return _get(f"{self.prometheus}/api/v1/{route}", arguments)["data"]

    def _influxdb(self, query):
        (answer,) = _get(f"{self.influxdb}/query", {"q": query, "db": self.database, "epoch": "ms"})["results"]
        assert "error" not in answer, f"{query}: {answer}"
        return answer.get("series", [])


def _get(url, arguments):
    with urlopen(f"{url}?{urlencode(arguments)}", timeout=TIMEOUT_S) as answer:
        return json.load(answer)


def _number(value):
    """A value of Prometheus, which are texts, or of InfluxDB; None for NaN."""
    try:
        return None if math.isnan(number := float(value)) else number
    except (TypeError, ValueError):
        return value
