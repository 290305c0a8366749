"""What is particular to Envoy: its files of endpoints, panic mode, its counters, and the commands with `--envoy`."""

import json
import re
import socket
import time
import tomllib
import urllib.request
from collections import Counter
from contextlib import ExitStack, closing, suppress

import numpy as np
import pytest
import yaml

from controller.balancers import watched_file
from controller.balancers.envoy import EnvoyKind, admin, counters as envoy_counters
from controller.balancers.envoy.drain import EndpointsFile
from controller.balancers.kind import BalancerRefusedError, Mark, Weight, WeightNote
from controller.balancers.weights import Reductions
from controller.cli import main
from metrics.observation import Count
from testbed.real.envoy_stage import AT_ONCE, CLUSTER, EnvoyServer, EnvoyStage, endpoints, socket_address
from testbed.real.waiting import until
from testbed.repository import ROOT

DEADLINE_S = 60.0
MARK = Mark("govern/isolate-1", 3, 2_000_000_000.0)
NO_NODES = frozenset()
SERVERS = ("10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80")
OWN_FIELDS = {
    "health_status": "HEALTHY",
    "load_balancing_weight": 100,
    "metadata": {"filter_metadata": {"a": {"b": 1}}},
}
BY_HAND = """\
resources:  # für den Shop
- "@type": type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment
  clusterName: shop
  endpoints:
  - lbEndpoints:
    - {endpoint: {address: {socketAddress: {address: 10.0.0.1, portValue: 80}}}}  # old
    - # new
      endpoint:
        address: {socket_address: {address: 10.0.0.2, port_value: 80}}
      # as large as two
      loadBalancingWeight: 200  # since May
    - endpoint: {address: {socket_address: {address: 10.0.0.3, port_value: 80}}}"""
FILES = {
    "one-line.json": json.dumps(endpoints(SERVERS), separators=(",", ":")),
    "tabs.json": json.dumps(endpoints(SERVERS, load_balancing_weight=100), indent="\t").replace("\n", "\r\n"),
    "fields.json": json.dumps(endpoints(SERVERS, zones=True, **OWN_FIELDS), indent=2).replace('"HEALTHY"', '"UNKNOWN"'),
    "dumped.yaml": yaml.safe_dump(json.loads(json.dumps(endpoints(SERVERS, metadata={"filter_metadata": {"a": {}}})))),
    "by-hand.yml": BY_HAND,
}


def change(path, address, changed):
    """Change the entry of a server, and return it as the file has it then."""
    file = EndpointsFile(path)
    file.change({(CLUSTER, address): changed(file.entries(CLUSTER)[address])})
    return EndpointsFile(path).entries(CLUSTER)[address]


def on_trial(entry):
    """The entry in service, with the weight of a trial."""
    return entry.original().with_weight(Weight(6, WeightNote(entry.weight.value, 6, 0.1, MARK)))


def without_changes(entry):
    """The entry without IACE's drain and weight."""
    return entry.original().with_weight(Weight(entry.weight.original))


@pytest.mark.parametrize("name", FILES)
def test_file_is_the_same_after_an_isolation(tmp_path, name):
    """After an isolation, its renewal and a probation, the file has the same bytes, in every notation."""
    path = tmp_path / name
    path.write_bytes(FILES[name].encode())
    for step in (lambda own: own.drained(Mark("first", 1)), lambda own: own.drained(MARK)):
        assert all(change(path, address, step).is_isolated for address in SERVERS)
    for step in (on_trial, without_changes):
        assert not any(change(path, address, step).is_out for address in SERVERS)
    assert path.read_bytes() == FILES[name].encode()


@pytest.mark.parametrize("dump", [json.dumps, yaml.safe_dump])
@pytest.mark.parametrize("step", [lambda own: own.drained(MARK), on_trial])
def test_changes_of_others_are_kept(tmp_path, dump, step):
    """If a program rewrites the file with another weight and in another order, IACE removes only its own changes."""
    path = tmp_path / "shop.yaml"
    path.write_text(json.dumps(endpoints(SERVERS[:1], load_balancing_weight=100)))
    fields = change(path, SERVERS[0], step).fields
    path.write_text(dump(endpoints(SERVERS[:1], **{**fields, "load_balancing_weight": 7}), sort_keys=True))
    change(path, SERVERS[0], without_changes)
    assert yaml.safe_load(path.read_text()) == endpoints(SERVERS[:1], load_balancing_weight=7)


def test_edit_in_the_last_moment_is_kept(tmp_path, monkeypatch):
    """A file that is saved after IACE's last look at it is put back."""
    path, edited = tmp_path / "shop.json", json.dumps(endpoints(SERVERS[:2]))
    path.write_text(json.dumps(endpoints(SERVERS)))
    monkeypatch.setattr(EndpointsFile, "is_current", lambda _: path.write_text(edited))
    with pytest.raises(watched_file.FileChangedError):
        change(path, SERVERS[0], lambda own: own.drained(MARK))
    assert [own.read_text() for own in tmp_path.iterdir()] == [edited]


def test_change_that_would_affect_other_servers_is_refused(tmp_path):
    """Servers that share their metadata by a reference cannot be marked."""
    path, text = tmp_path / "shop.yaml", yaml.safe_dump(endpoints(SERVERS, **OWN_FIELDS))
    path.write_text(text)
    with pytest.raises(ValueError, match="without references"):
        change(path, SERVERS[0], lambda own: own.drained(MARK))
    assert path.read_text() == text


def members(actuator, *isolated):
    """The servers by their names, after what a controller does in each interval."""
    actuator.keep(frozenset(isolated), DEADLINE_S)
    return {member.name: member for member in actuator.nodes(frozenset(isolated), DEADLINE_S)}


def ask(url):
    """Send a request, whatever its answer."""
    with suppress(OSError):
        urllib.request.urlopen(url, timeout=DEADLINE_S).close()


@pytest.mark.proof
def test_a_lower_priority_is_a_backup_that_serves_once_the_others_are_gone(tmp_path):
    """The return of a drained server could take the requests from it."""
    with EnvoyStage(tmp_path, 3) as stage:
        (drained, peer, backup), actuator = stage.nodes, stage.actuator()
        document = endpoints(stage.nodes, zones=True)
        document["resources"][0]["endpoints"][2]["priority"] = 1
        stage.envoy.save(document)
        until(lambda: members(actuator)[backup].waiting and members(actuator)[backup].serving)
        actuator.isolate(drained, MARK, DEADLINE_S)
        stage.set_healthy(peer, healthy=False)
        listed = members(actuator, drained)
        assert (listed[drained].is_backed_up, listed[backup].is_backup, listed[backup].waiting) == (True, True, False)
        stage.set_healthy(backup, healthy=False)
        assert not members(actuator, drained)[drained].is_backed_up


@pytest.mark.proof
def test_isolation_never_causes_panic_mode(tmp_path):
    """An isolation that would leave less than half of the servers is refused, and ends if others fail later."""
    with EnvoyStage(tmp_path, 5, common_lb_config=AT_ONCE) as stage:
        (first, second, *others), actuator = stage.nodes, stage.actuator()
        actuator.isolate(first, MARK, DEADLINE_S)
        stage.set_healthy(others[0], healthy=False)
        assert "panic mode" in members(actuator, first)[second].drain_problem
        with pytest.raises(BalancerRefusedError, match="panic mode"):
            actuator.isolate(second, MARK, DEADLINE_S)
        assert members(actuator, first)[first].drained
        stage.set_healthy(others[1], healthy=False)
        assert members(actuator, first)[first].serving
        assert not stage.serves(others[0])
        assert "lb_healthy_panic: 0" in stage.envoy.get("/stats", filter="panic")


@pytest.mark.proof
def test_trial_of_an_earlier_release_is_continued_and_ended(tmp_path):
    """Its notes are read, and its end leaves the file as it was, except for a weight that an operator has set."""
    with EnvoyStage(tmp_path) as stage:
        stage.envoy.save(endpoints(stage.nodes, load_balancing_weight=100))
        node, reweighted, _ = stage.nodes
        stage.weigh_manually(reweighted, 7)
        before = stage.stored()
        notes = {"probation": Mark("probation", 0, time.time() + 900).text, "weight": 100, "part": 10}
        stage.weigh_manually(node, 10)
        for server in (node, reweighted):
            stage.envoy.edit(server, lambda entry: entry.update(metadata={"filter_metadata": {"iace": notes}}))
        actuator = stage.actuator()
        reductions = Reductions(actuator)
        actuator.complete(frozenset({node}), DEADLINE_S)
        reductions.keep({node}, DEADLINE_S)
        reductions.shown(DEADLINE_S)
        assert reductions.on_probation() == {node: 0.1}
        assert '"part"' not in stage.stored()
        reductions.keep(NO_NODES, DEADLINE_S)
        assert stage.stored() == before
        until(lambda: stage.weights() == [100, 7, 100])


@pytest.mark.proof
def test_edit_that_envoy_has_not_loaded_is_not_activated(tmp_path):
    """While the file has been changed in place, which Envoy does not notice, an isolation is refused."""
    with EnvoyStage(tmp_path) as stage:
        stage.envoy.file.write_text(json.dumps(endpoints(stage.nodes[:2])))
        with pytest.raises(BalancerRefusedError, match="has not loaded"):
            stage.actuator().isolate(stage.nodes[0], MARK, DEADLINE_S)
        assert all(map(stage.serves, stage.nodes))


@pytest.mark.proof
def test_ejection_by_envoy_is_named(tmp_path):
    """A server that Envoy's outlier detection has ejected does not serve, and is neither drained nor held."""
    with EnvoyStage(tmp_path, health_checks=[], outlier_detection={"max_ejection_percent": 50}) as stage:
        node, actuator = stage.nodes[0], stage.actuator()
        stage.web[node].status = 500
        until(lambda: ask(stage.users_url) or not members(actuator)[node].serving)
        member = members(actuator)[node]
        assert (member.admitted, member.held, member.drained, member.is_ejected) == (True, False, False, True)
        assert "outlier detection" in member.note.text


@pytest.mark.proof
def test_commands_need_only_the_admin_address(tmp_path, monkeypatch, capsys):
    """`iace init`, `doctor` and `release` find the clusters, and say which ones can only be watched."""
    monkeypatch.chdir(tmp_path)
    stage = EnvoyStage(tmp_path)
    assignment = {
        "cluster_name": "fixed",
        "endpoints": [{"lb_endpoints": [{"endpoint": socket_address("127.0.0.1:9")}]}],
    }
    stage.envoy.clusters.append({"name": "fixed", "load_assignment": assignment})
    with stage:
        before, flag = stage.stored(), ["--envoy", stage.envoy.url]
        main(["doctor", *flag, "--skip", "api", "--format", "json"])
        assert "can drain the servers of shop; fixed is only watched" in capsys.readouterr().out
        stage.actuator().isolate(stage.nodes[0], MARK, DEADLINE_S)
        assert main(["release", "--all", *flag]) == 0
        assert f"shop/{stage.nodes[0]} is readmitted" in capsys.readouterr().out
        assert stage.stored() == before
        assert main(["init", *flag]) == 0
        (tmp_path / "iace.toml").write_text(text := capsys.readouterr().out)
        actuator = {"kind": "envoy", "admin": [stage.envoy.url], "clusters": ["all", "!fixed"]}
        assert tomllib.loads(text)["fleet"]["actuator"] == actuator
        assert main(["config", "check"]) == 0


@pytest.mark.proof
def test_configuration_of_the_page_is_governed(tmp_path):
    """Envoy loads the cluster and the endpoints on the page, and IACE drains a server there."""
    page = (ROOT / "docs" / "balancers" / "envoy.md").read_text(encoding="utf-8")
    bootstrap, servers = re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)
    envoy = EnvoyServer(tmp_path)
    envoy.file = tmp_path / "shop.yaml"
    envoy.save(servers)  # no request is sent to them
    envoy.clusters = yaml.safe_load(bootstrap.replace("/etc/envoy", str(tmp_path)))["static_resources"]["clusters"]
    with envoy, closing(EnvoyKind(admin=envoy.url).make_actuator()) as actuator:
        actuator.isolate("shop/10.0.0.2:8080", MARK, DEADLINE_S)
        assert envoy.value("10.0.0.2:8080", "health_flags") == "/eds_status_draining"


@pytest.mark.proof
@pytest.mark.parametrize("zones", [False, True])
def test_counters_have_errors_and_durations(tmp_path, monkeypatch, zones):
    """Errors and refused connections are counted for their server, and a slow server has long durations."""
    monkeypatch.setattr(envoy_counters, "IDLE_S", DEADLINE_S)  # for a busy machine
    with EnvoyStage(tmp_path, zones=zones, health_checks=[]) as stage, ExitStack() as stack:
        unused = stack.enter_context(socket.socket())
        unused.bind(("127.0.0.1", 0))
        nodes = (*stage.nodes, f"127.0.0.1:{unused.getsockname()[1]}")
        stage.envoy.save(endpoints(nodes, zones=zones))
        until(lambda: nodes[3] in stage.envoy.get("/clusters"))
        counters, totals = stack.enter_context(closing(stage.kind().make_counters())), np.zeros((len(Count), 4))
        assert np.isnan(counters.read(nodes, 0.0, time.monotonic() + DEADLINE_S).counts).all()
        assert ("estimated" in counters.describe(DEADLINE_S)) != zones
        stage.web[nodes[0]].status = 429
        stage.web[nodes[1]].status, stage.web[nodes[2]].delay_s = 500, 1.5

        def has_slow_answers():
            for _ in nodes:
                ask(stage.users_url)
            totals[:] += counters.read(nodes, time.time(), time.monotonic() + DEADLINE_S).counts
            return totals[Count.TOOK_MS, 2] > 1000.0

        until(has_slow_answers)
        assert (totals[Count.STARTED] > 0).all()
        assert totals[Count.ERRORS].tolist() == (totals[Count.STARTED] * [0, 1, 0, 1]).tolist()
        assert totals[Count.NOT_CONNECTED].tolist() == (totals[Count.STARTED] * [0, 0, 0, 1]).tolist()
        assert totals[Count.REJECTED].tolist() == (totals[Count.STARTED] * [zones, 0, 0, 0]).tolist()
        assert totals[Count.SERVICE_REJECTED].sum() == (0 if zones else totals[Count.STARTED, 0])
        assert totals[Count.SERVICE_REQUESTS].sum() == totals[Count.STARTED].sum()
        assert totals[Count.SERVICE_FAILED].sum() == totals[Count.ERRORS].sum()


def test_requests_that_a_circuit_breaker_refuses_are_failures(tmp_path, monkeypatch):
    """Envoy counts them for no server."""
    monkeypatch.setattr(envoy_counters, "IDLE_S", DEADLINE_S)  # for a busy machine
    breaker = {"thresholds": [{"max_pending_requests": 0}]}
    stage = EnvoyStage(tmp_path, health_checks=[], circuit_breakers=breaker)
    with stage, closing(stage.kind().make_counters()) as counters:
        counters.read(stage.nodes, 0.0, time.monotonic() + DEADLINE_S)
        for _ in range(6):
            ask(stage.users_url)
        counts = counters.read(stage.nodes, 1.0, time.monotonic() + DEADLINE_S).counts
    assert counts[[Count.SERVICE_REQUESTS, Count.SERVICE_FAILED, Count.ERRORS]].sum(axis=1).tolist() == [6, 6, 0]


def test_the_time_of_a_failed_attempt_is_not_that_of_the_server_that_answers(monkeypatch):
    """One of two servers hangs, and Envoy's histogram of the other one includes the 3 s before each retry."""
    now_s, (healthy, hanging) = [0.0], ((CLUSTER, name) for name in SERVERS[:2])

    def hosts(envoy, _):
        envoy.clusters = {CLUSTER: admin.Cluster("", CLUSTER, 50.0, *[False] * 4)}
        second = round(now_s[0])
        return {
            healthy: admin.Host(NO_NODES, "", "", 0, 30 * second + 1, 0, 30 * second, 0, 1),
            hanging: admin.Host(NO_NODES, "", "", 0, second + 3, 0, 0, second, 3),
        }

    monkeypatch.setattr(admin.Admin, "hosts", hosts)
    monkeypatch.setattr(admin.Admin, "buckets", lambda *_: {})
    monkeypatch.setattr(admin.Admin, "totals", lambda *_: Counter({(CLUSTER, "", "retry"): round(now_s[0])}))
    monkeypatch.setattr(admin.Admin, "durations", lambda *_: {healthy: (30 * now_s[0], 4000 * now_s[0])})
    monkeypatch.setattr(envoy_counters, "time", type("Clock", (), {"monotonic": lambda: now_s[0]}))
    monkeypatch.setattr(envoy_counters, "SAMPLE_S", DEADLINE_S)
    with closing(EnvoyKind(cluster=CLUSTER).make_counters()) as counters:
        for now_s[0] in np.arange(1.0, 10.0).tolist():
            counts = counters.read(SERVERS[:2], now_s[0], time.monotonic() + DEADLINE_S).counts
    assert counts[Count.TOOK_MS, 0] == pytest.approx(1000.0)


@pytest.mark.parametrize(
    ("waiting", "streams", "seconds", "duration_ms"),
    [
        ((0, 0, 0), 0, 5, 0.0),
        ((2, 0, 0), 0, 5, 0.0),  # long requests by chance
        ((3, 0, 0), 0, 70, 200.0),  # no chance, as no other server has ever had one
        ((0, 0, 0), 8, 5, 0.0),  # WebSockets
        ((13, 0, 0), 0, 5, 1000.0),
        ((11, 10, 9), 0, 5, 1000.0),  # within chance, so all get their mean
        ((20, 20, 20), 0, 5, 2000.0),
    ],
)
def test_long_requests_are_not_taken_for_slowness(monkeypatch, waiting, streams, seconds, duration_ms):
    """At ten requests a second each waiting one adds 100 ms, but neither a few long ones nor open answers do."""
    now_s = [0.0]

    def hosts(envoy, _):
        envoy.clusters = {CLUSTER: admin.Cluster("", CLUSTER, 50.0, *[False] * 4)}
        ended = round(10 * now_s[0])
        return {
            (CLUSTER, name): admin.Host(NO_NODES, "", "", 0, ended + own + more, 0, ended + more, 0, own + more)
            for name, own, more in zip(SERVERS, waiting, (streams, 0, 0), strict=True)
        }

    monkeypatch.setattr(admin.Admin, "hosts", hosts)
    monkeypatch.setattr(admin.Admin, "buckets", lambda *_: {})
    monkeypatch.setattr(admin.Admin, "totals", lambda *_: Counter())
    monkeypatch.setattr(envoy_counters, "time", type("Clock", (), {"monotonic": lambda: now_s[0]}))
    monkeypatch.setattr(envoy_counters, "SAMPLE_S", DEADLINE_S)
    with closing(EnvoyKind(cluster=CLUSTER).make_counters()) as counters:
        for now_s[0] in np.arange(1.0, seconds + 1.0).tolist():
            counts = counters.read(SERVERS, now_s[0], time.monotonic() + DEADLINE_S).counts
    assert counts[Count.TOOK_MS, 0] / counts[Count.ANSWERED, 0] == pytest.approx(duration_ms)
    assert counts[Count.WAITING].tolist() == list(waiting)
