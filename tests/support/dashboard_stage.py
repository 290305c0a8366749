"""Test data for the dashboards: a real Prometheus and InfluxDB with an eventful period of a governed plant.

The controller's `execute` governs the embedded plant in virtual time, which takes little real time. Its telemetry goes
to InfluxDB through the normal sink. Its exporter is scraped every two seconds of plant time, and Prometheus gets all
scrapes together, as blocks. Runs pushed by pipelines are added as a Pushgateway would expose them.
"""

import io
import itertools
import json
import re
import subprocess
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count, takewhile
from typing import ClassVar
from unittest import mock

import real_servers
import yaml
from dashboards import Servers, annotations
from repository import ROOT
from virtual_fleet import ServerFault, VirtualFleet

from controller.cluster.plants.embedded import PlannedFault, Scenario, load_scenario
from controller.config.loader import load
from controller.loop.lifecycle import plant_connection, run
from controller.loop.lifecycle.run import Job, execute
from controller.views.report.progress import RunConsole
from controller.views.telemetry.final_metrics import FinalMetrics
from metrics.export.exporter import Exporter
from metrics.export.snapshot import ProblemSample
from metrics.store.sqlite import BYTES_A_MIB, DiskSpace
from state.machine.event import Phase

BASE = datetime(2026, 3, 2, 8, 0, tzinfo=UTC)
SCRAPE_S = 2
CONTROLLER = "controller:8470"
LABELS = f'job="iace",instance="{CONTROLLER}"'
RUNS_EVERY_S = 300
NODES, CLUSTERS, TICKS = 24, 3, 760
DATABASE = "iace"

# A node works against its cluster and is cured; a whole cluster goes wrong, which no policy may isolate; the
# environment drifts, so that parameters are tried; and at the end one node has just been isolated.
STORY = Scenario(
    "story",
    tuple(
        PlannedFault("GOVERNING", after, {"id": f"fault-{number}", **fault})
        for number, (after, fault) in enumerate(
            [
                (40, {"kind": "byzantine", "nodes": ["node-0017"], "magnitude": 2.0, "duration_ticks": 90}),
                (280, {"kind": "cluster", "cluster": "cluster-01", "magnitude": 0.25, "duration_ticks": 60}),
                (400, {"kind": "drift", "channels": {"omega": 0.15}, "ramp_ticks": 60, "duration_ticks": 280}),
                (730, {"kind": "silent", "nodes": ["node-0004"]}),
            ]
        )
    ),
)

# In a fleet one server is slow, is restored too early and isolated again. A person drains another one, a third is not
# scraped for a while, and half of a group fails twice, which the guards do not isolate. In between, a limit leaves a
# server a part of its requests. At the end one server has just been isolated and that half of a group is failing.
FLEET_TICKS = 420
FAILING_TOGETHER = ["s9", "s10", "s11", "s12", "s13"]
FLEET_LABELS = 'job="iace",instance="fleet-controller:8470",plant="shop"'
FLEET = {
    "groups": ("shop/web", "shop/pay"),
    "services": True,
    "size": 8,
    "faults": (
        ServerFault(60, 130, "slow", ["s3"], share=0.98),
        ServerFault(150, 190, "silent", ["s6"]),
        ServerFault(230, 260, "errors", FAILING_TOGETHER, share=0.3),
        ServerFault(295, 330, "errors", ["s9", "s11"], share=0.9),
        ServerFault(310, 335, "errors", ["s10"], share=0.5),
        ServerFault(400, 1000, "errors", ["s5"], share=0.25),
        ServerFault(410, 1000, "errors", FAILING_TOGETHER, share=0.4),
    ),
    "held": (("s16", 200),),
}
# Repairs are only reported, so their counters exist and the stories stay as told.
REPAIR = {"command": ["true"], "mode": "observe"}
FLEET_SETTINGS = {
    "repair": REPAIR,
    "plant": {"kind": "fleet", "url": "http://127.0.0.1:9"},
    "fleet": {
        "group": ["proxy"],
        "signals": {
            "errors": {"bad": 'answers_total{code="5xx"}', "of": "answers_total"},
            "slow": {"histogram": "took_seconds"},
        },
        "quiet_check_s": 0,
    },
    "isolation": {"backoff_base_s": 30},
    "schedule": {"ticks": FLEET_TICKS},
}
# Controllers whose system does not answer, or no longer ticks.
BLIND = {
    "down:8470": {"iace_plant_up": 0, "iace_observation_age_seconds": 60},
    "stalled:8470": {"iace_observation_age_seconds": 60},
}
BLIND_S = BASE.timestamp() - 7200  # before all other data
PIPELINE = ("healthy", "cluster-fault", "ledger-fork", "healthy")


class Backfilled(real_servers.Prometheus):
    """Prometheus with the shipped configuration, over existing blocks; it scrapes nothing."""

    def __init__(self, directory):
        super().__init__(directory, ROOT / "prometheus", {})

    def command(self):
        # A scrape that lacks a series ends it. Blocks cannot say so, but values can be short-lived.
        lookback = f"--query.lookback-delta={EVALUATED_S + 1}s"
        return [*super().command(), "--storage.tsdb.retention.time=100y", lookback]

    def backfill(self, samples):
        """Create blocks from `samples`, lines of the exposition format with times in seconds."""
        path = self.directory / "samples.om"
        with path.open("w", encoding="utf-8") as file:
            file.writelines(f"{line}\n" for line in samples)
            file.write("# EOF\n")
        command = ["promtool", "tsdb", "create-blocks-from", "openmetrics", str(path), str(self.directory / "data")]
        subprocess.run(command, check=True, capture_output=True)
        path.unlink()


class Filmed(run._Run):
    """A run whose exporter is scraped every other second of plant time."""

    film: ClassVar[list] = []

    def _lifecycle(self, session, faults):
        inner, clock = super()._lifecycle(session, faults), self._connection.plant_clock
        scheduled = self._connection.meter.scheduled(lambda: None, 1.0, clock)
        exporter = Exporter(clock.monotonic_s)
        space = DiskSpace(self._job.data_dir, self._config.store.free_min_mib * BYTES_A_MIB)
        next(inner)
        while True:
            session_end = yield
            scheduled()
            governing = session.loop.governor.state.phase is not Phase.PHASE_IV  # in which a daemon never ends
            if governing and session_end.observation.tick % SCRAPE_S == 0:
                disk = {"disk_free_bytes": space.free_bytes, "disk_free_min_bytes": space.free_min_bytes}  # as a daemon
                metrics = self._connection.metrics(self._config, self._loop)
                out = [sample.node for sample in metrics.node_samples if sample.isolated]
                problems = tuple(ProblemSample("IaceNodeIsolated", node, "", node, "out", "repair") for node in out)
                exporter.publish(replace(metrics, problems=problems, **disk))
                self.film.append((session_end.observation.plant_time_s, exporter.scrape().body.decode()))
            try:
                inner.send(session_end)
            except StopIteration:
                return


def labelled(exposition, labels, at_s):
    """Add the target's labels and the time to the samples of a scrape, like Prometheus."""
    for line in exposition.splitlines():
        if line.startswith("#"):
            continue
        series, _, value = line.rpartition(" ")
        name, brace, own = series.partition("{")
        own = re.sub(r"(^|,)job=", r"\1exported_job=", own)  # what Prometheus makes of a label that the target has
        all_labels = f"{own[:-1]},{labels}" if brace else labels
        yield f"{name}{{{all_labels}}} {value} {at_s:.0f}"


def govern(directory, scenario, ticks, *, settings=None, nodes=NODES, clusters=CLUSTERS, textfile=None):
    """Run the controller over the embedded plant and return its result."""
    tables = {"plant": {"nodes": nodes, "clusters": clusters, "seed": 0}, "schedule": {"ticks": ticks}}
    return _govern(load(None, {**tables, **(settings or {})}), directory, scenario, textfile)


def with_weights(fleet, servers):
    """Let IACE lower the weights of these servers of a virtual fleet; their requests stay the same."""
    observe, restore, reduced = fleet.observe, fleet.restore, set()

    def observed(*_):
        weights = {"adjustable": frozenset(servers), "reduced": frozenset(reduced)}
        return [replace(own, fleet=own.fleet.with_servers(**weights)) for own in observe()]

    fleet.observe = observed
    fleet.reduce = lambda node, *_, **__: reduced.add(node)
    fleet.restore = lambda node, **_: reduced.remove(node) if node in reduced else restore(node)
    return fleet


def govern_fleet(directory):
    """Run the controller over a fleet in virtual time, and return its result."""

    def make_plant(_, clock, **_options):
        return with_weights(VirtualFleet(clock, **FLEET), ["s10"])

    with mock.patch.object(plant_connection, "make_plant", make_plant):
        return _govern(load(None, FLEET_SETTINGS), directory)


def _govern(config, directory, scenario=None, textfile=None):
    with RunConsole(config.catalogue(), system=config.plant.kind, stream=io.StringIO()) as console:
        last = FinalMetrics(textfile)
        job = Job(config, scenario, directory / "data", directory / "report", dry_run=False, last_scrape=last)
        return execute(job, console)


def story(directory, influx_url):
    """The lines for Prometheus of the eventful time, and its end; writes the data for InfluxDB."""
    Filmed.film = []
    settings = {"influxdb": {"url": influx_url, "bucket": DATABASE, "base_time": BASE.isoformat()}, "repair": REPAIR}
    with mock.patch.object(run, "_Run", Filmed):
        govern(directory, STORY, TICKS, settings=settings)
    return shown(LABELS, BASE.timestamp())


def fleet_story(directory, end_s):
    """The lines for Prometheus of a fleet's eventful time, which ends with the other one, and its begin."""
    Filmed.film = []
    with mock.patch.object(run, "_Run", Filmed):
        govern_fleet(directory)
    zero_s = end_s - Filmed.film[-1][0]
    return shown(FLEET_LABELS, zero_s)[0], zero_s + Filmed.film[0][0]


def shown(labels, zero_s):
    """The recorded scrapes as lines for Prometheus, and the latest time; `zero_s` is the Unix time at plant time 0."""
    lines = []
    for at_s, exposition in Filmed.film:
        lines += labelled(exposition, labels, zero_s + at_s)
        lines.append(f"up{{{labels}}} 1 {zero_s + at_s:.0f}")
    return lines, zero_s + Filmed.film[-1][0]


def first_governing_scrape():
    """The latest run's metrics before any of its faults."""
    return next(text for _, text in Filmed.film if 'iace_state{state="GOVERNING"} 1' in text)


def blind(last_scrapes, at_s):
    """The lines for Prometheus of controllers whose system is dead; they export the values of their last scrape."""
    for instance, changes in BLIND.items():
        samples = dict(line.rsplit(" ", 1) for text in last_scrapes for line in text.splitlines() if line[0] != "#")
        exposition = "\n".join(f"{series} {value}" for series, value in (samples | changes).items())
        yield from labelled(exposition, f'job="iace",instance="{instance}"', at_s)


def pushed(directory):
    """The lines for Prometheus from a Pushgateway during repeated pipeline runs, and the latest time."""
    directory.mkdir()
    start_s, lines = BASE.timestamp(), []
    for number, name in enumerate(PIPELINE):
        textfile = directory / f"{name}.prom"
        if not textfile.exists():  # the same run again would push the same
            govern(directory / name, load_scenario(name), 100, nodes=15, clusters=3, textfile=textfile)
        exposition, ended_s = textfile.read_text(), start_s + number * RUNS_EVERY_S
        labels = 'job="iace_run",plant="embedded"'
        for at_s in range(0, RUNS_EVERY_S, SCRAPE_S):
            lines += labelled(exposition, labels, ended_s + at_s)
            lines.append(f"push_time_seconds{{{labels}}} {ended_s:.0f} {ended_s + at_s:.0f}")
    return lines, start_s + len(PIPELINE) * RUNS_EVERY_S - SCRAPE_S


class Stage:
    """Both servers with the test data.

    Attributes:
        servers: the servers to query, with the selected values of the variables.
        live, fleet, runs: the time ranges of the governed cluster, the fleet and the pipelines' runs.
    """

    def __init__(self, servers, live, fleet, runs):
        self.servers, self.live, self.fleet, self.runs = servers, live, fleet, runs

    def when(self, board):
        """The time range for a board."""
        if board["uid"] == "iace-fleet":
            return self.fleet
        return self.live if annotations(board) else self.runs

    def servers_of(self, board):
        """The servers for a dashboard: the overview shows all controllers, the others that of the cluster."""
        values = dict(self.servers.values)
        if board["uid"] not in ("iace-overview", "iace-fleet"):
            values["instance"] = CONTROLLER
        return replace(self.servers, values=values).choosing(board, self.when(board))


@contextmanager
def staged(directory):
    """Both servers running, filled."""
    with ExitStack() as stack:
        influx = stack.enter_context(real_servers.InfluxServer(directory / "influx"))
        influx.create(DATABASE)
        live_lines, live_end_s = story(directory / "story", influx.url)
        influx.deliver(directory / "story" / "data", DATABASE)
        calm_scrapes = [first_governing_scrape()]
        fleet_lines, fleet_start_s = fleet_story(directory / "fleet", live_end_s)
        calm_scrapes.insert(0, first_governing_scrape())
        run_lines, runs_end_s = pushed(directory / "pipeline")
        prometheus = Backfilled(directory / "prometheus")
        prometheus.backfill(itertools.chain(blind(calm_scrapes, BLIND_S), live_lines, fleet_lines, run_lines))
        with prometheus:
            alert_lines = list(history(prometheus, BASE.timestamp(), live_end_s))
        prometheus.backfill(alert_lines)
        stack.enter_context(prometheus)
        values = {
            "job": ".+",
            "instance": ".+",
            "plant": ".*",
            "service": ".*",
            "cluster": ".*",
            "node": "(node-0017|node-0004|node-0012)",
            "signal": "gravity",
            "${signal:text}": "harm",
        }
        start_s = BASE.timestamp()
        yield Stage(
            Servers(prometheus.url, influx.url, DATABASE, values),
            (start_s + 120, live_end_s),
            (fleet_start_s, live_end_s),
            (start_s, runs_end_s),
        )


EVALUATED_S = 5
_SECONDS = {"s": 1, "m": 60, "h": 3600}


def history(prometheus, start_s, end_s):
    """Return the samples of ALERTS and ALERTS_FOR_STATE as lines of the exposition format with timestamps."""
    times = list(takewhile(lambda at_s: at_s <= end_s, count(start_s, EVALUATED_S)))
    text = (ROOT / "prometheus" / "rules" / "alerts.yml").read_text(encoding="utf-8")
    document = yaml.safe_load(text.replace("problem:iace_problem:held", "iace_problem"))  # the controller never dies
    rules = [rule for group in document["groups"] for rule in group["rules"] if "alert" in rule]
    for rule in (rule for rule in rules if ":iace" not in rule["expr"]):
        answer = prometheus.get("/api/v1/query_range", query=rule["expr"], start=start_s, end=end_s, step=EVALUATED_S)
        for series in json.loads(answer)["data"]["result"]:
            labels = series["metric"] | {"alertname": rule["alert"]} | rule["labels"]
            labels.pop("__name__", None)
            text = ",".join(f'{name}="{value}"' for name, value in labels.items() if value)
            active_times = {at_s for at_s, _ in series["values"]}
            after_s, hold_s = _seconds(rule["for"]), _seconds(rule["keep_firing_for"])
            for at_s, begun_s, fires in _states(times, active_times, after_s, hold_s):
                yield f"ALERTS_FOR_STATE{{{text}}} {begun_s:.0f} {at_s:.0f}"
                yield f'ALERTS{{{text},alertstate="{"firing" if fires else "pending"}"}} 1 {at_s:.0f}'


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
