"""Each configuration that the last release has shipped or shown still acts on a plain fault, in virtual time.

The settings choose the evidence and the policy as they do in the daemon. The balancer, the servers and the repair
programs are simulated, and Prometheus is the test's own, so nothing connects to an address in a configuration.
A setup for a program has no servers to drain, so a real daemon governs it, with stand-ins for its commands.
"""

import json
import shlex
import time
import tomllib
from contextlib import ExitStack, closing
from functools import partial

import numpy as np
import pytest

from controller import cli
from controller.cluster.plants.embedded import EmbeddedPlant
from controller.commands.plant_options import overrides
from controller.config import loader
from controller.config.policies import assessor, governor_settings
from controller.fleet.factory import make_evidence
from controller.readers.logs.follower import Follower
from controller.runtime.clock import SteadyClock, VirtualClock
from controller.sources.detection import by_log, combined
from controller.sources.live_log.lines import LiveLog, LiveLogs
from state.action import Readiness
from state.governor_inputs import ProgramEnded
from state.machine.event import EventKind
from state.nodes.guards.guards import Guard
from testbed.real.real_servers import need
from testbed.real.waiting import until
from testbed.real.writable_prometheus import WritablePrometheus, encode_scrape
from testbed.repository import RELEASED
from testbed.simulated.governed_queues import BY_COUNTERS, GovernedQueues
from testbed.simulated.logging_servers import START_S, LoggingServers
from testbed.simulated.loop_stage import DEADLINE_S, LoopStage
from testbed.simulated.queueing_servers import BUCKETS_S, Fault, Service
from testbed.simulated.scraped_service import FROM_S, ScrapingPrometheus
from testbed.simulated.simulated_programs import SimulatedPrograms

pytestmark = [pytest.mark.process, pytest.mark.proof]

(SETUPS_FILE,) = RELEASED.glob("*/setups.json")
PLACES = {text: place for place, text in json.loads(SETUPS_FILE.read_bytes()).items()}  # by the text of each setup
SIGNALS = {
    "errors": {"bad": 'http_requests_total{code=~"5.."}', "of": "http_requests_total"},
    "slow": {"histogram": "http_request_duration_seconds"},
}
PODS = {"kind": "kubernetes", "services": "labelled", "isolate": "replace"}
BAD = "web1"
PROGRAMS = {text: place for text, place in PLACES.items() if "[kpi." in text}
PROGRAM_SERIES = {  # the series that the query of each KPI reads, and the query's factor
    "queue_ms": ({"__name__": "haproxy_backend_queue_time_average_seconds", "proxy": "app"}, 1000),
    "lag_s": ({"__name__": "queue_oldest_message_seconds", "queue": "mail"}, 1),
}
MAXCONN_SERIES = {"__name__": "haproxy_server_limit_sessions"}
PARAMETER_VALUE = 8
HEALTHY_TICKS = 30
RECIPE = """
[plant]
kind = "program"
mode = "approve"

{excerpt}
get.query = "max(haproxy_server_limit_sessions)"
"""  # what the README's excerpt leaves to the recipe for HAProxy


def merged(tables, over):
    nested = {name: merged(tables.get(name, {}), value) for name, value in over.items() if isinstance(value, dict)}
    return tables | over | nested


def settings_of(text):
    """The settings of a command or a file. An excerpt gets what its page takes for granted."""
    if text.startswith("iace "):
        return overrides(cli._parser().parse_args(shlex.split(text)[1:]))
    settings = tomllib.loads(text)
    if "plant" in settings:
        return settings
    fleet = settings.get("fleet", {})
    if not fleet:
        return merged(BY_COUNTERS, settings)
    context = {"actuator": PODS} if "signals" in fleet else {"signals": SIGNALS}
    if "signals" not in fleet and "kind" not in fleet.get("actuator", {}):
        context["actuator"] = {"kind": "haproxy", "sockets": ["/none"], "backends": "all"}
    return merged({"plant": {"kind": "fleet", "url": "http://prometheus.invalid"}, "fleet": context}, settings)


def has_only_error_counters(text):
    return "[fleet.signals.errors]" in text and list(tomllib.loads(text)["fleet"]["signals"]) == ["errors"]


class Exporters(ScrapingPrometheus):
    """Scrapes each server's own metrics, and those of Istio and Envoy."""

    def _samples(self):
        for server in self._servers.servers:
            address = f"{server.name}:80"
            target = dict.fromkeys(("job", "namespace", "service"), "shop") | {"instance": address, "pod": server.name}
            target |= {"zone": "a", "reporter": "destination", "envoy_endpoint_address": address}
            for name, labels, value in exported(server):
                yield {"__name__": name, **target, **labels}, value


def exported(server):
    within = np.cumsum(server.by_bucket).tolist()
    for status, count in (("200", within[-1] - server.errors), ("500", server.errors)):
        yield "http_requests_total", {"code": status}, count
        yield "istio_requests_total", {"response_code": status}, count
    yield "envoy_cluster_endpoint_rq_total", {}, within[-1]
    yield "envoy_cluster_endpoint_rq_error", {}, server.errors
    yield "instance:cpu_busy:ratio", {}, 0.05
    for name, unit in (("http_request_duration_seconds", 1), ("istio_request_duration_milliseconds", 1000)):
        yield f"{name}_count", {}, within[-1]
        yield f"{name}_sum", {}, unit * server.took_s
        for bound, count in zip((*(str(unit * bound_s) for bound_s in BUCKETS_S), "+Inf"), within, strict=True):
            yield f"{name}_bucket", {"le": bound}, count


class AccessLog(Follower):
    name = "the log"

    def __init__(self, servers):
        self._servers = servers

    def read(self):
        lines, self._servers.lines = self._servers.lines, []
        return self._servers.deliver(lines)

    def close(self):
        pass


@pytest.fixture
def govern(monkeypatch, tmp_path):
    """Call it with a fleet's configuration for twenty quiet servers, one of which fails a share of requests."""

    def evidence_of(config, servers):
        fleet = config.fleet
        if config.plant.url:
            need("prometheus")
            client = Exporters(stack.enter_context(WritablePrometheus(tmp_path)), servers, "shop", FROM_S)
            monkeypatch.setattr(type(fleet.metrics_sources[0]), "make_client", lambda *_: client)
            for at_s in range(15, 121, 15):
                servers.advance_to(at_s)
                client.now_s(0.0)
        for source in fleet.sources:
            monkeypatch.setattr(type(source), "make_counters", lambda *_: servers)
        servers.read((), servers.now_s, 0.0)  # a first reading of counters has no earlier requests
        monkeypatch.setattr(SteadyClock, "now_s", lambda _: FROM_S + servers.now_s)
        monkeypatch.setattr(by_log, "open_logs", lambda *_, **__: LiveLogs([LiveLog(AccessLog(servers))]))
        monkeypatch.setattr(by_log, "LogEvidence", partial(by_log.LogEvidence, wall_s=lambda: START_S + servers.now_s))
        monkeypatch.setattr(
            combined, "CombinedEvidence", partial(combined.CombinedEvidence, monotonic_s=lambda: servers.now_s)
        )
        return make_evidence(config, None), config

    def governed(config, failing):
        has_weights = config.fleet.actuator.kind not in ("kubernetes", "command")
        service = Service(servers=20, load=0.05, rate=5.0, work="steady", has_weights=has_weights)
        stage = stack.enter_context(
            closing(GovernedQueues(service, partial(evidence_of, config), simulate=LoggingServers))
        )
        stage.governor.configure(governor_settings(config, dry_run=False, daemon=True, repairs=True))
        stage.use_programs(
            SimulatedPrograms(
                lambda: stage.servers.now_s,
                lambda program: ProgramEnded(program.key, 0, 1.0),
                lambda _: Readiness.ANSWERS,
            )
        )
        stage.run(stage.servers.now_s + 20.0)
        stage.servers.suffer(Fault(errors=failing), BAD)
        return stage

    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield governed


def isolated_in_cluster(config):
    """The nodes that are isolated once one node of the reference cluster is slow."""
    clock = VirtualClock()
    plant = EmbeddedPlant(config.plant.nodes, config.plant.clusters, 0, clock=clock)
    plant.connect(DEADLINE_S)
    settings = governor_settings(config, dry_run=False, daemon=True)
    with closing(LoopStage(plant, settings, partial(assessor, config), clock.monotonic_s)) as stage:
        stage.tick(40)
        plant.inject({"id": "slow", "kind": "slow", "magnitude": 0.3, "nodes": ["node-0003"]}, key="slow", epoch=1)
        stage.until(EventKind.ISOLATION_INTENDED, 100)
        return stage.isolated()


def cases():
    for text, place in PLACES.items():
        if text in PROGRAMS:
            continue
        yield pytest.param(text, 0.7, id=place)
        if has_only_error_counters(text):
            yield pytest.param(text, 1.0, id=f"{place}-only-errors")


@pytest.mark.parametrize(("text", "failing"), list(cases()))
def test_a_released_setup_acts_on_a_plain_fault(govern, text, failing):
    """It drains the bad server alone, and runs its repair program if it has one. One that only observes reports it."""
    config = loader.load(None, settings_of(text), {})
    if config.plant.kind != "fleet":
        assert isolated_in_cluster(config) == ["node-0003"]
        return
    stage = govern(config, failing)
    if "*" in config.services and config.services["*"].mode == "observe":
        stage.tick(15)
        assert (BAD, Guard.OBSERVE_ONLY) in {(refusal.subject, refusal.guard) for refusal in stage.refusals}
        assert stage.isolated() == []
        return
    stage.until(EventKind.ISOLATION_INTENDED, 15)
    assert [server.name for server in stage.servers.servers if server.drained] == [BAD]
    if config.repair.command:
        program = stage.until(EventKind.REPAIR_PROGRAM_INTENDED, 30).data
        assert (program["node"], program["program"]) == (BAD, config.repair.command[0])


@pytest.mark.parametrize("text", PROGRAMS, ids=PROGRAMS.values())
def test_a_released_setup_for_a_program_proposes_a_search(text, start_iace, tmp_path):
    """Once a declared KPI breaks its limit, the daemon asks for approval to search the declared parameters."""
    need("prometheus")
    settings = tomllib.loads(text)
    ((name, kpi),) = settings["kpi"].items()
    labels, kpi_per_unit = PROGRAM_SERIES[name]
    value = kpi["healthy"] / 2 / kpi_per_unit
    scraped_at = time.time() - 120  # IACE takes the length of its ticks from earlier samples
    (tmp_path / "iace.toml").write_text(text if "plant" in settings else RECIPE.format(excerpt=text))
    for command in ("kubectl", "socat"):
        (tmp_path / command).write_text(f"#!/bin/sh\necho {PARAMETER_VALUE}\n")
        (tmp_path / command).chmod(0o755)

    def scrape():
        nonlocal scraped_at
        while scraped_at + 1 <= time.time():
            scraped_at += 1
            prometheus.write(encode_scrape([(labels, value), (MAXCONN_SERIES, PARAMETER_VALUE)], scraped_at))

    def searches():
        assert daemon.poll() is None, (tmp_path / "stderr").read_text()
        scrape()
        proposals = [json.loads(file.read_text()) for file in tmp_path.glob("data/govern/proposals/*.json")]
        return [proposal for proposal in proposals if proposal["carried_out_by"] == "trial"]

    def ticks():
        status = start_iace("status", "--format", "json", "--data-dir", tmp_path / "data").finish()
        return json.loads(status.out or "{}").get("tick", 0)

    (tmp_path / "prometheus").mkdir()
    with WritablePrometheus(tmp_path / "prometheus") as prometheus:
        scrape()
        environment = {
            "IACE_PLANT__URL": f"http://127.0.0.1:{prometheus.port}",
            "IACE_API__PORT": "0",
            "IACE_SCHEDULE__REPORT_S": "1",
            "PATH": str(tmp_path),
        }
        daemon = start_iace("govern", "--data-dir", "data", cwd=tmp_path, env=environment)
        until(lambda: searches() or ticks() > HEALTHY_TICKS)
        assert searches() == []
        value *= 4
        assert until(searches)[0]["change"]["parameters"].keys() == settings["parameters"].keys()
