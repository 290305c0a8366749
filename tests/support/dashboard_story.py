"""The story that the dashboards must tell: two real daemons in virtual time, and some runs of a pipeline.

One daemon governs the reference cluster, the other three simulated services. Each step waits for its effect, and notes
the moment under a name. Telemetry goes to InfluxDB through the normal sink, and the exporter is scraped as it runs.
"""

import io
import math
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from problem_stage import ProblemClock

from controller.cluster.plants.embedded import load_scenario
from controller.config.loader import load
from controller.fleet.plant import FleetPlant
from controller.loop.lifecycle import plant_connection
from controller.loop.run import Job, execute
from controller.runtime.clock import SteadyClock, SystemClock
from controller.sources.detection.by_counters import BalancerEvidence
from controller.sources.services import Services
from controller.views.report.event_text import receipt_text
from controller.views.report.progress import RunConsole
from controller.views.telemetry.final_metrics import FinalMetrics
from metrics.export.exporter import Exporter
from metrics.export.snapshot import SearchSample
from metrics.limit_forecast import LimitForecast
from state.healing import Activity
from state.machine.event import EventKind, Phase
from testbed.real.governing import Governing
from testbed.real.waiting import until
from testbed.simulated.loop_stage import DEADLINE_S
from testbed.simulated.queueing_estate import Estate
from testbed.simulated.queueing_servers import HEALTHY, Service, SimulatedHAProxy

BASE = datetime(2026, 3, 2, 8, 0, tzinfo=UTC)
START_S = int(BASE.timestamp())
SCRAPE_S = 2
DATABASE = "iace"
BAD_NODE, BAD_SERVER, HELD_SERVER, REDUCED_SERVER = "node-0017", "web/web3", "web/web6", "api/web1"
PIPELINE = ("healthy", "ledger-fork", "healthy")
RUNS_EVERY_S = 100
SEARCH = SearchSample(
    "gas", "lambda1 0.3", Activity.WATCHING.value, receipt_text({"steps": 4, "cost": (0.0, 0.1), "gain": (0.6, 0.9)})
)


class Story(Governing):
    """A daemon of which each tick is a second.

    Attributes:
        plant_label: the operator's word for the governed system.
        scrapes: the exporter's text by Unix time.
        moments: Unix times by name.
        events: those of the journal.
    """

    plant_label = ""

    def __init__(self, directory, influx):
        self.scrapes = {}
        self.moments = {}
        self.events = []
        self._now_s = 0
        self._influx = {"url": influx.url, "bucket": DATABASE, "base_time": BASE.isoformat(), "linger_s": 0.2}
        self._exporter = Exporter(lambda: self._now_s)
        directory.mkdir()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SystemClock, "monotonic_s", lambda _: float(self._now_s))
            patch.setattr(SystemClock, "wall", lambda _: (BASE + timedelta(seconds=self._now_s)).isoformat())
            patch.setattr(SteadyClock, "now_s", lambda _: float(START_S + self._now_s))
            patch.setattr(plant_connection, "make_lease_keeper", lambda *_: None)  # a lease ends in real time
            patch.setattr(plant_connection, "CHECK_TURN_S", math.inf)  # so does the turn of a check
            self._problem_clock = ProblemClock(patch, START_S)
            self.prepare(patch)
            super().__init__(directory)
            connection = self.daemon.connection
            self._scheduled_tick = connection.meter.scheduled(lambda: Governing.ticks(self, 1), 1.0, connection.clock)
            try:
                self.until(lambda: self.phase is Phase.GOVERNING)
                self.note("calm", after_s=90)
                self.tell()
                self._go_blind()
            finally:
                connection.close()
                self.die()
                self.lease.__exit__(None, None, None)
        influx.deliver(directory, DATABASE)
        self.moments["dead"] = START_S + self._now_s + 60

    def prepare(self, patch):
        """Set up the governed system, before the daemon starts."""

    def tell(self):
        """Let things happen."""
        raise NotImplementedError

    def ticks(self, count):
        for _ in range(count):
            self._now_s += 1
            self._problem_clock.now_s = START_S + self._now_s
            self.advance()
            self._scheduled_tick()
            self._run_other_jobs()
            self.events += [entry.event for entry in self.journal.entries(len(self.events) + 1)]
            self._scrape(received_s=self._now_s)

    def advance(self):
        """Let a second pass at the governed system."""

    def count(self, kind):
        """Return the number of events of a kind so far."""
        return sum(event.kind is kind for event in self.events)

    def until_event(self, kind):
        """Tick until the next event of a kind."""
        before = self.count(kind)
        self.until(lambda: self.count(kind) > before)

    def note(self, moment, after_s=0):
        """Give a name to the time after some more ticks."""
        self.ticks(after_s)
        self.moments[moment] = START_S + self._now_s

    def _run_other_jobs(self):
        """Do what the daemon's other threads do in real time, and let the stores catch up."""
        if self._now_s % 4 == 0:
            self.daemon.notifier.update(START_S + self._now_s)
        if self._now_s % 60 == 0:
            self.daemon.flush()
            until(lambda: not any(store.buffered for store in self.daemon.connection.sinks.accounts().values()))

    def _go_blind(self):
        """The plant stops ticking, and then answering. The exporter still has its last values."""
        received_s = self._now_s
        for moment, plant_up in (("stalled", True), ("plant down", False)):
            for _ in range(20):
                self._now_s += 1
                self._scrape(received_s=received_s, plant_up=plant_up)
            self.note(moment)

    def _scrape(self, **changes):
        if self._now_s % SCRAPE_S == 0:
            disk = {"disk_free_bytes": 50e9}  # or a filling disk of this machine would raise an alert
            self._exporter.publish(replace(self.daemon.metrics(), **disk, **changes))
            self.scrapes[START_S + self._now_s] = self._exporter.scrape().body.decode()


class ClusterStory(Story):
    """A bad node, a bad cluster, a drift that is healed, a forked ledger, and faulty sensors."""

    plant_label = "chain"
    _forecasts = ()
    _searches = ()

    def load(self):
        return load(None, {"plant": {"nodes": 24, "clusters": 3, "seed": 0}, "influxdb": self._influx})

    def tell(self):
        self._suffer("byzantine", nodes=[BAD_NODE], magnitude=2.0, duration_ticks=90)
        self.until(lambda: BAD_NODE in self.plant.isolated())
        self.note("isolated")
        self.note("node out", after_s=30)
        self.until(lambda: self.node(BAD_NODE)["status"] == "healthy")
        self._forecasts = (LimitForecast("gas", 0.96, 0.95, 240, 240.0),)  # a real one needs ten minutes of drift
        self._searches = (SEARCH,)  # the model heals this cluster without one
        self.note("node back", after_s=20)
        self._forecasts = self._searches = ()
        self._suffer("cluster", cluster="cluster-01", magnitude=0.25, duration_ticks=60)
        self.until_event(EventKind.ISOLATION_BLOCKED)
        self.ticks(80)
        self.until(lambda: self.phase is Phase.GOVERNING)
        self._suffer("drift", channels={"omega": 0.15}, ramp_ticks=60)
        self.until_event(EventKind.TRIAL_KEPT)
        self.note("healed", after_s=10)
        self._suffer("fork", count=1, magnitude=3)
        self.until(lambda: "iace_ledger_damaged 1" in self.scrapes[max(self.scrapes)])
        self.note("forked", after_s=20)
        self._suffer("sensor-noise", magnitude=0.8)
        self.until(lambda: self.phase is Phase.SAFE_MODE)
        self.note("safe mode", after_s=20)

    def _scrape(self, **changes):
        if self._forecasts:
            changes |= {"forecasts": self._forecasts, "searches": self._searches}
        super()._scrape(**changes)

    def _suffer(self, kind, **fault):
        self.inject({"id": kind, "kind": kind, **fault})


class _Servers(Estate):
    """They have no addresses, so that IACE connects to none."""

    name = "/run/haproxy/admin.sock"
    reports_open_requests = True

    def nodes(self, *_):
        return [replace(member, address=None, open_requests=0) for member in super().nodes()]


class FleetStory(Story):
    """In `web` a server is drained and repaired, and a person drains another. Then `api` fails; `pay` stays healthy."""

    plant_label = "shop"

    def prepare(self, patch):
        quiet = Service(workers=8, load=0.05, rate=10.0, work="steady", fault_s=(0.0, 0.0), length_s=1200.0)
        sizes = {"api": 2, "pay": 4, "web": 6}
        services = {name: SimulatedHAProxy(replace(quiet, servers=size)) for name, size in sizes.items()}
        self._servers = _Servers(services, has_cheap_weights=True)
        patch.setattr(plant_connection, "make_plant", self._make_plant)
        patch.setattr("controller.fleet.readmission.ReadmissionProcess", lambda *_, **__: None)

    def load(self):
        # The program ends when the story has cured the server.
        wait = f"import os, time\nfor _ in range(6000): os.path.exists({str(self._cured)!r}) or time.sleep(0.02)"
        settings = {
            "plant": {"kind": "fleet"},
            "fleet": {
                "actuator": {"kind": "haproxy", "sockets": [str(self.directory / "none")], "backends": "all"},
                "quiet_check_s": 0,
            },
            "repair": {"command": ["python3", "-c", wait]},
        }
        return load(None, settings | {"influxdb": self._influx})

    def advance(self):
        self._servers.advance_to(float(self._now_s))

    def tell(self):
        web, api = self._servers.services["web"], self._servers.services["api"]
        web.suffer("30 % errors", "web3")
        self.until(lambda: web.named["web3"].drained)
        self.note("drained")
        self.until_event(EventKind.REPAIR_PROGRAM_INTENDED)
        self.note("repairing", after_s=20)
        web.suffer(HEALTHY, "web3")
        self._cured.touch()
        until(self._has_program_ended)
        self.until(lambda: self.count(EventKind.REPAIR_JUDGED) and self.node(BAD_SERVER)["status"] == "healthy")
        self.until(lambda: not self.daemon.metrics().problems)
        self.note("repaired", after_s=10)
        web.named["web6"].held = True
        api.suffer("30 % errors", "web1")
        self.until(lambda: self.node(REDUCED_SERVER)["status"] == "reduced")
        self.note("reduced", after_s=10)
        api.suffer("only errors", "web1", "web2")
        self.note("outage", after_s=60)

    @property
    def _cured(self):
        return self.directory / "cured"

    def _has_program_ended(self):
        time.sleep(1.0)  # it runs in real time, and its time limit must not pass sooner
        self.ticks(1)
        return self.count(EventKind.REPAIR_PROGRAM_ENDED)

    def _make_plant(self, config, *_, **__):
        evidence = BalancerEvidence(self._servers, Services(config.fleet), now_s=lambda: self._now_s + 0.5)
        return FleetPlant(evidence, config.fleet, self._servers, deadline_s=DEADLINE_S, monotonic_s=lambda: self._now_s)


def pipeline_scrapes(directory):
    """Return what a Pushgateway shows during the runs of `PIPELINE`, by Unix time."""
    directory.mkdir()
    config = load(None, {"plant": {"nodes": 15, "clusters": 3, "seed": 0}, "schedule": {"ticks": 100}})
    scrapes = {}
    for number, name in enumerate(PIPELINE):
        textfile = directory / f"{name}.prom"
        if not textfile.exists():  # the same run again would push the same
            folders = directory / name, directory / "report"
            job = Job(config, load_scenario(name), *folders, dry_run=False, last_scrape=FinalMetrics(textfile))
            with RunConsole(config.catalogue(), stream=io.StringIO()) as console:
                execute(job, console)
        pushed_s = START_S + number * RUNS_EVERY_S
        text = f"{textfile.read_text()}push_time_seconds {pushed_s}\n"
        scrapes |= dict.fromkeys(range(pushed_s, pushed_s + RUNS_EVERY_S, SCRAPE_S), text)
    return scrapes
