"""Reads the dashboards' files, and fills in their variables as Grafana does."""

import json
import math
import re

import promql_parser

from testbed.repository import ROOT

FILES = sorted((ROOT / "grafana" / "dashboards").glob("*.json"))
BOARDS = [json.loads(path.read_text(encoding="utf-8")) for path in FILES]
SCRAPE_INTERVAL_S = 2.0  # as prometheus/prometheus.yml has it, and the provisioned data source says
POINTS_MAX = 400
STEPS_S = (2, 5, 10, 15, 20, 30, 60, 120, 300, 600, 1800, 3600, 86400)  # to which Grafana rounds an interval

_VARIABLE = re.compile(r"\$(?:\{(\w+)(?::\w+)?\}|([A-Za-z_]\w*))")
_SPECIAL = re.compile(r"([\\$^*{}\[\]'+?.()|])")


def panels_of(board):
    """A board's panels without its rows, also those in closed rows."""
    return [panel for item in board["panels"] for panel in item.get("panels", [item])]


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


def step_of(panel, start_s, end_s):
    """The seconds between two points of a panel."""
    least_s = max(int(panel.get("interval", "0s").removesuffix("s")), SCRAPE_INTERVAL_S)
    wanted_s = (end_s - start_s) / panel.get("maxDataPoints", POINTS_MAX)
    return next(step_s for step_s in STEPS_S if step_s >= max(least_s, wanted_s))


def builtins(start_s, end_s, step_s):
    """Grafana's own variables for a time range."""
    return {
        "__interval": f"{step_s:.0f}s",
        "__rate_interval": f"{max(step_s + SCRAPE_INTERVAL_S, 4 * SCRAPE_INTERVAL_S):.0f}s",
        "__range": f"{end_s - start_s:.0f}s",
        "__range_s": f"{end_s - start_s:.0f}",
        "timeFilter": f"time >= {start_s * 1000:.0f}ms AND time <= {end_s * 1000:.0f}ms",
    }


def filled(text, variables, *, for_promql=True):
    """Substitute variables: a text as it is, a list of options as a regular expression. Unknown ones are a KeyError."""

    def replacement(match):
        value = variables[match[1] or match[2]]
        if isinstance(value, str):
            return value
        if for_promql:
            options = [_SPECIAL.sub(r"\\\\\1", option) for option in value]
        else:
            options = [_SPECIAL.sub(r"\\\1", option).replace("/", r"\/") for option in value]
        return options[0] if len(options) == 1 else f"({'|'.join(options)})"

    return _VARIABLE.sub(replacement, text)


def selectors(query):
    """Return each vector selector of a PromQL query that contains Grafana's variables; ValueError if it is invalid."""
    variables = dict.fromkeys(("job", "instance", "plant", "service", "server", "cluster", "node", "kpi"), ".+")
    nodes = []
    promql_parser.walk(promql_parser.parse(filled(query, {**builtins(0.0, 3600.0, 10), **variables})), nodes.append)
    return [node for node in nodes if isinstance(node, promql_parser.VectorSelector)]


def thresholds(properties):
    """The value and the colour of each threshold, ascending; the first has no value."""
    steps = properties.get("thresholds", {}).get("steps", ())
    return tuple((-math.inf if step["value"] is None else float(step["value"]), step["color"]) for step in steps)


def overrides(panel, name):
    """The properties that a panel sets for the series or column `name` alone."""
    properties = {}
    for override in panel["fieldConfig"]["overrides"]:
        matcher = override["matcher"]["options"]
        if re.fullmatch(matcher[1:-1] if matcher.startswith("/") else re.escape(matcher), name):
            properties |= {item["id"]: item["value"] for item in override["properties"]}
    return properties
