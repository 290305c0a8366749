"""Builds Grafana's dashboards from their sources in `dashboards/`; `make docs` writes them to `grafana/dashboards/`.

A source has a `title`, its question in `about`, `variables` and `marks` from `shared.toml`, and its panels in order.
Each panel takes the highest free place, and those after a row are inside that closed row. Never give a panel's `id` to
another one, because users' links name it. A panel's further keys:

    type, title, about, size    its kind in Grafana, its texts, and [width, height]; or `shared` names such a panel
    queries                     each a text, or [text, legend]; or `kpi` names one that is drawn with its limits
    unit, decimals, empty       how values are shown, and the text without any
    steps, values               colours by thresholds, as [colour, value, colour]; texts and colours by value
    style, colours, dashed      of a chart: "bars", "stacked" or "steps"; those of its lines, by name or /pattern/
    columns                     of a table; a column has its `field`, its `name`, and may have a `width` or an `age`
    sort, order                 the column, or else the hidden label, by which a table is sorted
    link, runbooks, has_marks   where a click leads; the alerts that it explains; whether annotations cross it

Queries leave out the dashboard's selection, which is added to every metric, and may use the abbreviations of `_SHORT`.
"""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from controller.views.alerting.alerts import by_name
from metrics.export.exporter import EXPORTED
from metrics.kpi import KPI_LABELS
from state.exit_codes import ExitCode
from state.machine.event import Phase

Json = dict[str, Any]

SOURCES = Path(__file__).with_name("dashboards")
NAMES = sorted(path.stem for path in SOURCES.glob("*.toml") if path.stem != "shared")
GRID_WIDTH = 24
AGE_WIDTH = 150
BARS_MAX = 120
GREY = "#8e8e8e"
# Only Prometheus can know of these, so they are no rows of `iace_status`.
CONTROLLER_ALERTS = ("IaceControllerAbsent", "IaceControllerRestarting", "IaceTwoLeaders", "IaceNoLeader")

_SHARED = tomllib.loads((SOURCES / "shared.toml").read_text(encoding="utf-8"))
_SHORT = {
    r"EVENTS\((.+)\)": r'SELECT "kind"::tag, "text" FROM "iace_event" OF_PLANT AND "kind" =~ /^(\1)$/ '
    "ORDER BY time DESC LIMIT 200",
    "OF_PLANT": 'WHERE $timeFilter AND "plant" =~ /^${plant_name:regex}$/',
    # A bar is the difference between two samples, since `increase` extrapolates.
    r"NEW\((\w+)\)": r"clamp_min(last_over_time(\1[$__interval]) - "
    r"(last_over_time(\1[5m] offset $__interval) or 0 * \1), 0)",
    "IS_CURRENT": "and on (job, instance) iace_measuring == 1",
    "IS_OF_RUN": "and on (job, instance, plant) iace_last_run_exit_code",
    "OF_CONTROLLERS": 'ALERTS_FOR_STATE{plant=~"$plant",alertname=~"Iace('
    + "|".join(name.removeprefix("Iace") for name in CONTROLLER_ALERTS)
    + ')"} < time() - 30',
}
_METRIC = re.compile(r'(?<!["\w])(iace_\w+|up|push_time_seconds)\b(?:\{([^}]*)\})?')
_OF_SERVICES = {metric.name for metric in EXPORTED if "service" in metric.labels}
_ALSO_OF_PLANT = {"iace_status", "iace_verdict", "iace_action"}  # their rows without a service concern all
_UNDECIDED = {ExitCode.ISOLATION_BLOCKED, ExitCode.SAFE_MODE, ExitCode.INCONCLUSIVE}
_EXIT_COLOURS = {ExitCode.COHERENT_LOCK: "green", ExitCode.INTERRUPTED: GREY, ExitCode.TERMINATED: GREY}
_VALUES: Mapping[str, Mapping[str, Any]] = _SHARED["values"] | {
    "phases": {str(phase.number): [phase.value, _SHARED["phase_colours"][phase.value]] for phase in Phase}
    | {"1000": ["in service", "green"], "1001": ["out", "light-red"]},
    "exit codes": {
        str(int(code)): [f"{int(code)} {code.name}", "orange" if code in _UNDECIDED else _EXIT_COLOURS.get(code, "red")]
        for code in ExitCode
    },
    "summaries": {name: by_name()[name].summary.removesuffix(".") for name in CONTROLLER_ALERTS},
    # Only the first clause, because a row is as high as the value before its mapping.
    "remedies": {name: re.split(r"[;.:] ", by_name()[name].to_do)[0] for name in CONTROLLER_ALERTS},
    "KPIs": KPI_LABELS,
}


def text(name: str, _present: str = "") -> str:
    """The file of a dashboard, whatever its present text is."""
    board = _Board(tomllib.loads((SOURCES / f"{name}.toml").read_text(encoding="utf-8"))).document(name)
    return json.dumps(board, sort_keys=True, indent=1, ensure_ascii=False) + "\n"


class _Board:
    """One dashboard's source."""

    def __init__(self, source: Json) -> None:
        self._source = source
        self._variables = {key.split()[-1]: _SHARED["variables"][key] for key in (*source["variables"], "runbooks")}
        self._specs = [_with_kpi(_SHARED["panels"].get(spec.get("shared"), {}) | spec) for spec in source["panel"]]

    def document(self, name: str) -> Json:
        source = self._source
        others = {"type": "dashboards", "title": "Other dashboards", "tags": ["iace"], "icon": "", "tooltip": ""}
        return {
            "uid": f"iace-{name}",
            "title": source["title"],
            "description": source["about"],
            "tags": ["iace"],
            "editable": False,
            "graphTooltip": 1,
            "schemaVersion": 42,
            "refresh": source.get("refresh", "10s"),
            "time": {"from": f"now-{source.get('range', '1h')}", "to": "now"},
            "timezone": "browser",
            "links": [others | {"asDropdown": True, "includeVars": True, "keepTime": True, "targetBlank": False}],
            "templating": {"list": [_variable(key, spec) for key, spec in self._variables.items()]},
            "annotations": {"list": [self._mark(mark) for mark in source.get("marks", ())]},
            "panels": self._laid_out(),
        }

    def _laid_out(self) -> list[Json]:
        top: list[Json] = []
        current = top
        heights = [0] * GRID_WIDTH
        for spec in self._specs:
            if spec["type"] == "row":
                y = max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in top)
                current = []
                top.append(spec | {"collapsed": True, "panels": current, "gridPos": {"x": 0, "y": y, "w": 24, "h": 1}})
                heights = [y + 1] * GRID_WIDTH
                continue
            width, height = spec["size"]
            y, x = min((max(heights[x : x + width]), x) for x in range(GRID_WIDTH - width + 1))
            heights[x : x + width] = [y + height] * width
            current.append(self._panel(spec) | {"gridPos": {"x": x, "y": y, "w": width, "h": height}})
        return top

    def _panel(self, spec: Json) -> Json:
        targets = [
            self._target(query, spec["type"]) | {"refId": key}
            for key, query in zip("ABCDEF", spec["queries"], strict=False)
        ]
        defaults = {"unit": "none", "noValue": spec.get("empty", "Nothing is measured yet")} | _field(spec)
        panel = {"id": spec["id"], "type": spec["type"], "title": spec["title"], "description": spec["about"]}
        panel |= {"datasource": targets[0]["datasource"], "targets": targets}
        panel |= {"fieldConfig": {"defaults": defaults, "overrides": []}}
        panel |= {key: spec[key] for key in ("interval", "repeat") if key in spec}
        if "runbooks" in spec:
            panel["links"] = [_runbook(name) for name in spec["runbooks"]]
        _KINDS[spec["type"]](panel, spec)
        return panel

    def _target(self, query: str | Sequence[str], kind: str) -> Json:
        query, legend = (query, "{{plant}}") if isinstance(query, str) else query
        for pattern, expansion in _SHORT.items():
            query = re.sub(pattern, expansion, query)
        if query.startswith("SELECT"):
            target = {"query": query, "rawQuery": True, "resultFormat": "table" if kind == "table" else "time_series"}
            return target | {"datasource": _source("influxdb")} | ({} if kind == "table" else {"alias": legend})
        is_instant = kind in ("stat", "table")
        target = {"expr": _METRIC.sub(self._selected, query), "instant": is_instant, "range": not is_instant}
        shape = {"format": "table"} if kind == "table" else {"legendFormat": legend}
        return target | shape | {"datasource": _source("prometheus")}

    def _selected(self, match: re.Match[str]) -> str:
        """A metric with the dashboard's selection."""
        name, labels = match.groups()
        matchers = [f'{label}=~"${label}"' for label in ("job", "instance", "plant") if label in self._variables]
        if "service" in self._variables and name in _OF_SERVICES:
            matchers.append('service=~"$service|"' if name in _ALSO_OF_PLANT else 'service=~"$service"')
        return f"{name}{{{','.join(filter(None, (*matchers, labels)))}}}"

    def _mark(self, name: str) -> Json:
        spec = _SHARED["marks"][name]
        target = self._target(spec["query"], "annotation" if "title" in spec else "table")
        target |= {"refId": "Anno", "limit": 100, "matchAny": False, "tags": [], "type": "tags"}
        ids = [panel["id"] for panel in self._specs if panel.get("has_marks")]
        mark = {"name": name, "enable": True, "iconColor": spec["colour"], "filter": {"exclude": False, "ids": ids}}
        mark |= {"datasource": target["datasource"], "target": target}
        if "title" in spec:
            return mark | {"titleFormat": spec["title"]}
        target |= {"fromAnnotations": True, "queryType": "tags", "textColumn": "text", "tagsColumn": "kind"}
        return mark


def _with_kpi(spec: Json) -> Json:
    """The source of a panel, with the queries and colours of a KPI if it names one."""
    if (kpi := spec.get("kpi")) is None:
        return spec
    queries = [[f'iace_kpi_value{{kpi=~"{kpi}"}}', "{{plant}}"]]
    queries += [[f'max(iace_kpi_limit{{kpi=~"{kpi}",level="healthy"}})', "limit"]]
    runbooks = [alert.name for alert in by_name().values() if alert.kpi == kpi]
    chart = {"queries": queries, "colours": {"/./": "green", "limit": "red"}, "dashed": ["limit"]}
    chart |= {"from_zero": False, "has_marks": True, "empty": "This system does not publish it"}
    return chart | ({"runbooks": runbooks} if runbooks else {}) | spec


def _field(spec: Json, value: str = "${__field.labels.LABEL:percentencode}") -> Json:
    """The settings that panels and columns have in common; `value` is the name on which a user has clicked."""
    settings = {key: spec[key] for key in ("unit", "decimals") if key in spec}
    if steps := spec.get("steps"):
        pairs = zip([None, *steps[1::2]], steps[::2], strict=True)
        settings["thresholds"] = {"mode": "absolute", "steps": [{"value": at, "color": colour} for at, colour in pairs]}
    if values := spec.get("values"):
        results = (_VALUES[values] if isinstance(values, str) else values).items()
        options = {
            key: {"text": shown} if isinstance(shown, str) else dict(zip(("text", "color"), shown, strict=True))
            for key, shown in results
        }
        settings["mappings"] = [{"type": "value", "options": options}]
    if spec.get("link") == "runbook":
        settings["links"] = [
            {"title": "Meaning and remedy", "url": "${runbooks}/${__value.raw}.md", "targetBlank": True}
        ]
        settings["mappings"] = [{"type": "regex", "options": {"pattern": "Iace.+", "result": {"text": "runbook"}}}]
    elif name := spec.get("link"):
        link = _SHARED["links"][name]
        selection = "&".join(f"${{{key}:queryparam}}" for key in ("prometheus_datasource", "job", "instance", "plant"))
        selection += f"&var-{name}={value.replace('LABEL', link['label'])}"
        url = f"/d/iace-{link['dashboard']}?${{__url_time_range}}&{selection}"
        settings["links"] = [
            {"title": f"Show this {name}", "url": url + (f"&viewPanel={link['panel']}" if "panel" in link else "")}
        ]
    return settings


def _stat(panel: Json, spec: Json) -> None:
    defaults = panel["fieldConfig"]["defaults"]
    defaults.setdefault("thresholds", _field({"steps": [GREY]})["thresholds"])
    missing = {"match": "null", "result": {"text": defaults["noValue"], "color": GREY}}
    defaults["mappings"] = [*defaults.get("mappings", ()), {"type": "special", "options": missing}]
    defaults["color"] = {"mode": "thresholds"}
    panel["options"] = {"colorMode": "background", "graphMode": "none", "justifyMode": "auto", "orientation": "auto"}
    panel["options"] |= {"textMode": "name" if spec.get("shows_name") else "auto", "wideLayout": True}
    panel["options"] |= {"reduceOptions": {"calcs": ["lastNotNull"], "fields": "", "values": False}}
    panel["options"] |= {"showPercentChange": False, "percentChangeColorMode": "standard"}


def _chart(panel: Json, spec: Json) -> None:
    style = spec.get("style")
    custom: Json = {"drawStyle": "bars" if style == "bars" else "line", "lineWidth": 2, "showPoints": "never"}
    custom |= {"axisSoftMin": 0} if spec.get("from_zero", True) else {}
    custom |= {"lineInterpolation": "stepAfter"} if style == "steps" else {}
    custom |= {"thresholdsStyle": {"mode": "area"}} if "steps" in spec else {}
    if style in ("bars", "stacked"):
        custom |= {"stacking": {"group": "A", "mode": "normal"}, "fillOpacity": 60, "lineWidth": 0}
    if style == "bars":
        panel["maxDataPoints"] = BARS_MAX
    if "repeat" in spec:
        panel |= {"repeatDirection": "h", "maxPerRow": 4}
    panel["fieldConfig"]["defaults"] |= {"custom": custom, "color": {"mode": "palette-classic"}}
    dashes = {"custom.lineStyle": {"dash": [6, 6], "fill": "dash"}, "custom.lineWidth": 1}
    colours = spec.get("colours", {}).items()
    panel["fieldConfig"]["overrides"] = [
        *(_override(name, {"color": {"mode": "fixed", "fixedColor": colour}}) for name, colour in colours),
        *(_override(name, dashes) for name in spec.get("dashed", ())),
    ]
    panel["options"] = {"legend": _legend(), "tooltip": {"mode": "multi", "sort": "desc"}}


def _table(panel: Json, spec: Json) -> None:
    columns = {
        f"Value #{column['field']}" if len(column["field"]) == 1 else column["field"]: column
        for column in spec["columns"]
    }
    names = {field: column["name"] for field, column in columns.items()}
    order = {field: index for index, field in enumerate(columns)}
    panel["transformations"] = [
        {"id": "merge", "options": {}},
        {"id": "filterFieldsByName", "options": {"include": {"names": list(columns)}}},
        {"id": "organize", "options": {"excludeByName": {}, "indexByName": order, "renameByName": names}},
    ]
    if label := spec.get("order"):
        panel["transformations"].insert(1, {"id": "sortBy", "options": {"sort": [{"field": label}]}})
    # The text for an empty table must not stand in empty cells.
    overrides = [_override("/.*/", {"noValue": " "})]
    panel["fieldConfig"]["overrides"] = overrides + [
        _override(names[field], dict(_column(field, column))) for field, column in columns.items()
    ]
    panel["fieldConfig"]["defaults"]["custom"] = {"align": "auto", "inspect": False, "minWidth": 70}
    panel["options"] = {"cellHeight": "sm", "frameIndex": 0, "showHeader": True}
    if sort := spec.get("sort"):
        panel["options"]["sortBy"] = [{"displayName": sort.removeprefix("-"), "desc": sort.startswith("-")}]


def _column(field: str, column: Json) -> Iterator[tuple[str, object]]:
    settings = _field(column, "${__value.raw:percentencode}")
    results = [result for mapping in settings.get("mappings", ()) for result in mapping["options"].values()]
    if "steps" in column or any(
        isinstance(result, dict) and result.get("color", "text") != "text" for result in results
    ):
        yield "custom.cellOptions", {"type": "color-background", "mode": "basic"}
        settings = _field({"steps": ["transparent"]}) | settings
    if column.get("age"):
        yield from {"unit": "dateTimeFromNow", "custom.width": AGE_WIDTH, "custom.align": "left"}.items()
    elif "width" in column:
        yield "custom.width", column["width"]
    elif not field.startswith("Value"):
        yield from {"unit": "string", "custom.wrapText": True}.items()
    yield from settings.items()


def _timeline(panel: Json, spec: Json) -> None:
    # With the colour mode `thresholds`, Grafana would ignore the mappings.
    colour = {"mode": "fixed", "fixedColor": GREY}
    panel["fieldConfig"]["defaults"] |= {"color": colour, "custom": {"fillOpacity": 85, "lineWidth": 0}}
    panel["options"] = {"alignValue": "left", "mergeValues": True, "perPage": 20, "rowHeight": 0.85}
    panel["options"] |= {"showValue": "auto", "tooltip": {"mode": "single", "sort": "asc"}}
    panel["options"]["legend"] = _legend(showLegend=spec["size"][1] > 4)  # noqa: PLR2004 - a lower one has no room


def _heat_map(panel: Json, _spec: Json) -> None:
    colour = {"mode": "scheme", "scheme": "RdYlGn", "steps": 64, "min": 0, "max": 3, "reverse": False}
    panel["options"] = {"calculate": False, "cellGap": 0, "color": colour | {"exponent": 0, "fill": ""}}
    panel["options"] |= {"filterValues": {"le": 1e-09}, "legend": {"show": True}, "showValue": "auto", "yAxis": {}}
    panel["options"] |= {"exemplars": {"color": "purple"}, "tooltip": {"mode": "single"}}


_KINDS = {"stat": _stat, "timeseries": _chart, "table": _table, "state-timeline": _timeline, "heatmap": _heat_map}


def _legend(**options: object) -> Json:
    return {"calcs": [], "displayMode": "list", "placement": "bottom", "showLegend": True, **options}


def _override(name: str, properties: Json) -> Json:
    matcher = {"id": "byRegexp" if name.startswith("/") else "byName", "options": name}
    return {"matcher": matcher, "properties": [{"id": key, "value": value} for key, value in properties.items()]}


def _runbook(alert: str) -> Json:
    link = {"type": "link", "title": f"Runbook: {alert}", "url": f"${{runbooks}}/{alert}.md", "targetBlank": True}
    return link | {
        "asDropdown": False,
        "icon": "doc",
        "includeVars": False,
        "keepTime": False,
        "tags": [],
        "tooltip": "",
    }


def _source(kind: str) -> Json:
    return {"type": kind, "uid": f"${{{kind}_datasource}}"}


def _variable(name: str, spec: Json) -> Json:
    variable = {"name": name, **spec}
    if "type" in spec:
        return variable
    if "all" in variable:
        variable["allValue"] = variable.pop("all")
    if variable.setdefault("includeAll", True):
        variable["current"] = {"selected": True, "text": "All", "value": "$__all"}
    query = {"query": spec["query"], "refId": "PrometheusVariableQueryEditor-VariableQuery"}
    return {
        "type": "query",
        "datasource": _source("prometheus"),
        "multi": True,
        "refresh": 2,
        "sort": 7,
        **variable,
        "query": query,
    }
