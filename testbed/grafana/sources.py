"""Runs a dashboard's queries at a real Prometheus and InfluxDB, and makes data frames as Grafana's data sources do."""

import json
import math
import re
from dataclasses import dataclass
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

from testbed.grafana.dashboards import (
    SCRAPE_INTERVAL_S,
    builtins,
    filled,
    is_prometheus,
    is_table,
    legend_of,
    query_of,
    step_of,
)

TIMEOUT_S = 120.0


@dataclass(frozen=True)
class Sources:
    """The addresses of both servers, and the database with the telemetry."""

    prometheus: str
    influxdb: str
    database: str

    def frames(self, panel, variables, time_range):
        """Return the frames of all queries of a panel; `variables` are as for `filled`."""
        step_s = step_of(panel, *time_range)
        variables = builtins(*time_range, step_s) | variables
        frames = []
        for target in panel["targets"]:
            query = filled(query_of(target), variables, for_promql=is_prometheus(target))
            if not is_prometheus(target):
                made = [_influx_frame(series, target) for series in self._influxdb(query)]
            elif is_table(target):
                value_name = f"Value #{target['refId']}" if panel["targets"][1:] else "Value"
                made = [_table(self._prometheus("query", query=query, time=time_range[1])["result"], value_name)]
            else:
                made = self._series(query, target, time_range, step_s)
            frames += [{"refId": target["refId"], "fields": fields} for fields in made]
        return frames

    def options(self, variable, variables, time_range):
        """Return the text of each value that a variable with a query offers, in their order."""
        query = filled(variable["query"]["query"], builtins(*time_range, SCRAPE_INTERVAL_S) | variables)
        if labelled := re.fullmatch(r"label_values\((.+), (\w+)\)", query):
            arguments = {"start": time_range[0], "end": time_range[1], "match[]": labelled[1]}
            return {value: value for value in self._prometheus(f"label/{labelled[2]}/values", **arguments)}
        # "Prometheus template variables": each series is a line, from which the pattern takes a value and its text.
        answer = self._prometheus("query", query=query.removeprefix("query_result"), time=time_range[1])
        lines = (
            ", ".join(f'{name}="{text}"' for name, text in series["metric"].items()) for series in answer["result"]
        )
        pattern = re.compile(variable["regex"][1:-1].replace("(?<", "(?P<"))
        texts = {match["value"]: match.groupdict().get("text", match["value"]) for match in map(pattern.search, lines)}
        return dict(sorted(texts.items(), key=lambda item: item[1].lower())) if variable["sort"] else texts

    def _series(self, query, target, time_range, step_s):
        """Yield the fields of each series. A range is aligned to its steps, and a step without a sample is null."""
        if target.get("instant"):
            times_s = [time_range[1]]
        else:
            times_s = range(time_range[0] // step_s * step_s, time_range[1] + 1, step_s)
        answer = self._prometheus("query_range", query=query, start=times_s[0], end=times_s[-1], step=step_s)
        for series in answer["result"]:
            samples = dict(series["values"])
            values = [_number(samples.get(at_s, "NaN")) for at_s in times_s]
            yield _series([1000 * at_s for at_s in times_s], values, series["metric"], target)

    def _prometheus(self, route, **arguments):
        return _get(f"{self.prometheus}/api/v1/{route}", arguments)["data"]

    def _influxdb(self, query):
        (answer,) = _get(f"{self.influxdb}/query", {"q": query, "db": self.database, "epoch": "ms"})["results"]
        assert "error" not in answer, f"{query}: {answer}"
        return answer.get("series", [])


def with_labels(template, labels):
    """Fill in the labels of a legend or an annotation, in the notation of either data source."""
    return re.sub(r"\{\{(\w+)\}\}|\$tag_(\w+)", lambda match: labels.get(match[1] or match[2], ""), template)


def _field(name, values):
    if name.lower() == "time":
        return {"name": "Time", "type": "time", "values": values}
    is_text = any(isinstance(value, str) for value in values)
    return {"name": name, "type": "string" if is_text else "number", "values": values}


def _series(times_ms, values, labels, target):
    config = {"displayNameFromDS": with_labels(legend_of(target).replace("__auto", ""), labels)}
    return [_field("Time", times_ms), _field("Value", values) | {"labels": labels, "config": config}]


def _table(samples, value_name):
    labels = sorted({label for sample in samples for label in sample["metric"]})
    return [
        _field("Time", [1000 * sample["value"][0] for sample in samples]),
        *(_field(label, [sample["metric"].get(label, "") for sample in samples]) for label in labels),
        _field(value_name, [_number(sample["value"][1]) for sample in samples]),
    ]


def _influx_frame(series, target):
    columns = list(zip(*series["values"], strict=True))
    if is_table(target):
        return list(map(_field, series["columns"], columns, strict=True))
    return _series(*columns, series.get("tags", {}), target)


def _get(url, arguments):
    try:
        with urlopen(f"{url}?{urlencode(arguments)}", timeout=TIMEOUT_S) as answer:
            return json.load(answer)
    except HTTPError as error:
        raise AssertionError(f"{arguments}: {error.read()}") from None


def _number(text):
    return float(text) if math.isfinite(float(text)) else None
