"""Fills a real Prometheus and InfluxDB with the story of `dashboard_story.py`, and opens dashboards on them.

The story runs in virtual time, so Prometheus gets its scrapes by remote write. It then evaluates the expressions of the
shipped rules over that past; only the waiting times of alerts are applied here.
"""

import json
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
import yaml
from dashboard_story import DATABASE, SCRAPE_S, START_S, ClusterStory, FleetStory, pipeline_scrapes
from prometheus_client.parser import text_string_to_metric_families

from testbed.grafana.dashboards import BOARDS
from testbed.grafana.sources import Sources
from testbed.grafana.view import View, grafana_library
from testbed.real.downloads import stack_prometheus
from testbed.real.real_servers import InfluxServer
from testbed.real.writable_prometheus import WritablePrometheus, encode_series
from testbed.repository import ROOT

STALE = np.uint64(0x7FF0000000000002)  # the bits of the value with which Prometheus ends a series
# Before the story, the cluster's controller is scraped without a label `plant`, and without rules.
UNLABELLED_S = START_S - 60
_SECONDS = {"s": 1, "m": 60, "h": 3600}


@dataclass(frozen=True)
class Stage:
    """The stories, and what shows them."""

    cluster: ClusterStory
    fleet: FleetStory
    sources: Sources
    display: object

    def open(self, name, end_s, start_s=START_S, **chosen):
        """Open a dashboard by the name of its file."""
        (board,) = [board for board in BOARDS if board["uid"] == f"iace-{name}"]
        return View(self.display, self.sources, board, (start_s, end_s), chosen)

    def at(self, story, moment, name, **chosen):
        """Open a dashboard at a moment of a story, with its plant chosen."""
        return self.open(name, story.moments[moment], plant=story.plant_label, **chosen)


@contextmanager
def staged(directory):
    """Both servers running, and filled."""
    with (
        InfluxServer(directory / "influx") as influx,
        WritablePrometheus(directory / "prometheus", stack_prometheus()) as prometheus,
    ):
        influx.create(DATABASE)
        cluster, fleet = ClusterStory(directory / "cluster", influx), FleetStory(directory / "fleet", influx)
        times_s = range(START_S + SCRAPE_S, max(cluster.moments["dead"], fleet.moments["dead"]) + SCRAPE_S, SCRAPE_S)
        calm = cluster.scrapes[cluster.moments["calm"] // SCRAPE_S * SCRAPE_S]
        _write_scrapes(prometheus, {UNLABELLED_S: f"{calm}up 1"}, job="iace", instance="chain:8470")
        for story in (cluster, fleet):
            scrapes = dict.fromkeys(times_s, "up 0") | {at_s: f"{text}up 1" for at_s, text in story.scrapes.items()}
            plant = story.plant_label
            _write_scrapes(prometheus, scrapes, job="iace", instance=f"{plant}:8470", plant=plant)
        _write_scrapes(prometheus, dict.fromkeys(times_s, "up 0"), job="node", instance="unrelated:9100")
        _apply_rules(prometheus, times_s)
        _write_scrapes(prometheus, pipeline_scrapes(directory / "pipeline"), job="iace_run", plant="embedded")
        other_push = dict.fromkeys(times_s, f"push_time_seconds {START_S}")
        _write_scrapes(prometheus, other_push, job="backup")
        with grafana_library() as display:
            yield Stage(cluster, fleet, Sources(prometheus.url, influx.url, DATABASE), display)


def _write_scrapes(prometheus, scrapes, **target):
    """Write texts of an exporter, by Unix time, with the labels of their target."""
    values = defaultdict(dict)
    for at_s, text in scrapes.items():
        for line in text.splitlines():
            if not line.startswith("#"):
                series, _, value = line.rpartition(" ")
                values[series][at_s] = float(value)
    encoded = []
    for series, samples in values.items():
        (sample,) = next(iter(text_string_to_metric_families(f"{series} 0"))).samples
        labels = {f"exported_{name}" if name in target else name: text for name, text in sample.labels.items()}
        encoded.append(_encoded(sample.name, labels | target, samples))
    prometheus.write(b"".join(encoded))


def _encoded(name, labels, samples):
    """Encode values by Unix time. As after a scrape, the series ends wherever the next value is missing."""
    times_s = sorted({*samples, *(at_s + SCRAPE_S for at_s in samples)})
    values = np.array([float(samples.get(at_s, 0.0)) for at_s in times_s])
    values.view(np.uint64)[[at_s not in samples for at_s in times_s]] = STALE
    return encode_series({label: text for label, text in labels.items() if text} | {"__name__": name}, times_s, values)


def _apply_rules(prometheus, times_s):
    """Write the series of the recording rules, and ALERTS and ALERTS_FOR_STATE."""
    files = (ROOT / "prometheus" / "rules" / name for name in ("recording.yml", "alerts.yml"))
    groups = [group for file in files for group in yaml.safe_load(file.read_text(encoding="utf-8"))["groups"]]
    time_range = {"start": times_s[0], "end": times_s[-1], "step": SCRAPE_S}
    for rule in (rule for group in groups for rule in group["rules"]):
        answer = json.loads(prometheus.get("/api/v1/query_range", query=rule["expr"], **time_range))
        results = defaultdict(dict)
        for series in answer["data"]["result"]:
            results[frozenset((series["metric"] | rule.get("labels", {})).items())].update(series["values"])
        for labels, samples in results.items():
            if "record" in rule:
                prometheus.write(_encoded(rule["record"], dict(labels), samples))
                continue
            alert = dict(labels, alertname=rule["alert"])
            states = list(_states(times_s, samples, _seconds(rule["for"]), _seconds(rule["keep_firing_for"])))
            prometheus.write(_encoded("ALERTS_FOR_STATE", alert, {at_s: begun_s for at_s, begun_s, _ in states}))
            if firing := {at_s: 1 for at_s, _, fires in states if fires}:
                prometheus.write(_encoded("ALERTS", alert | {"alertstate": "firing"}, firing))


def _states(times, active_times, after_s, hold_s):
    """Yield each time at which the alert is active, with the time since which it is and whether it fires."""
    begun_s, last_s, fires = None, None, False
    for at_s in times:
        if at_s in active_times:
            begun_s, last_s = at_s if begun_s is None else begun_s, at_s
            fires = fires or at_s - begun_s >= after_s
        elif begun_s is not None and not (fires and at_s - last_s < hold_s):
            begun_s, fires = None, False
        if begun_s is not None:
            yield at_s, begun_s, fires


def _seconds(text):
    return int(text[:-1]) * _SECONDS[text[-1]]
