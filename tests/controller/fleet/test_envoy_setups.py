"""IACE reads a real Envoy correctly in its less common configurations, or says what it cannot do there."""

import http.server
import time
import urllib.request
from contextlib import closing

import numpy as np
import pytest
from envoy_stage import CLUSTER, TYPES, EnvoyServer, EnvoyStage, endpoints, file_cluster
from served import ServedHttp
from waiting import until

from controller.fleet.balancers.envoy import EnvoyKind, admin
from metrics.observation import Count

pytestmark = pytest.mark.proof

DEADLINE_S = 60.0


def ends_s():
    return time.monotonic() + DEADLINE_S


def test_statistics_are_found_under_any_name(tmp_path):
    """Dots, other signs and `alt_stat_name` change the names of metrics; shared statistics are left out."""
    stage = EnvoyStage(tmp_path, 1, zones=True)
    separate = {"shop.prod": {}, "out:80.zone.a": {}, "api": {"alt_stat_name": "other.name"}}
    shared = {name: {"alt_stat_name": "both"} for name in ("one", "two")}
    for name, settings in (separate | shared).items():
        cluster = file_cluster(name, stage.envoy.file, **settings)
        cluster["eds_cluster_config"]["service_name"] = CLUSTER
        stage.envoy.clusters.insert(0, cluster)
    with stage, closing(admin.Admin(stage.envoy.url)) as reader:
        for name in separate | shared:
            urllib.request.urlopen(f"{stage.users_url}/{name}").close()

        def answers():
            return {key[0]: count for key, (count, _) in reader.durations(reader.hosts(ends_s()), ends_s()).items()}

        until(lambda: answers() == dict.fromkeys(separate, 1.0))
        totals = reader.totals(ends_s())
        assert {name: totals[name, "", "2xx"] for name in separate} == dict.fromkeys(separate, 1)
        assert "times in one, two are estimated" in EnvoyKind(admin=stage.envoy.url).check_counters(DEADLINE_S)


def test_doctor_names_histograms_that_are_turned_off(tmp_path):
    """Without them the response times are estimated, although each server has its zone."""
    stage = EnvoyStage(tmp_path, zones=True)
    stage.envoy.bootstrap = {"stats_config": {"stats_matcher": {"exclusion_list": {"patterns": [{"suffix": "_time"}]}}}}
    with stage:
        urllib.request.urlopen(stage.users_url).close()
        assert "times in shop are estimated, because Envoy publishes no" in stage.kind().check_counters(DEADLINE_S)


class GrpcHandler(http.server.BaseHTTPRequestHandler):
    """Answers with HTTP 200, and with the gRPC status in the path as a trailer."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        head = "HTTP/1.1 200 OK\r\nContent-Type: application/grpc\r\nTransfer-Encoding: chunked\r\n\r\n"
        self.wfile.write(f"{head}1\r\nx\r\n0\r\ngrpc-status: {self.path[1:]}\r\n\r\n".encode())


def test_grpc_statuses_of_server_faults_are_errors(tmp_path, monkeypatch):
    """These are the six statuses on the page; those for mistakes of clients are successes."""
    monkeypatch.setattr(admin, "IDLE_S", DEADLINE_S)  # for a busy machine
    name = "extensions.upstreams.http.v3.HttpProtocolOptions"
    options = {"@type": f"{TYPES}.{name}", "explicit_http_config": {"http_protocol_options": {"enable_trailers": True}}}
    envoy, errors = EnvoyServer(tmp_path, typed_extension_protocol_options={f"envoy.{name}": options}), []
    with ServedHttp(GrpcHandler) as server:
        envoy.save(endpoints([server.address]))
        with envoy, closing(EnvoyKind(admin=envoy.url, cluster=CLUSTER).make_counters()) as counters:
            counters.read([server.address], 0.0, ends_s())
            for status in range(17):
                request = urllib.request.Request(
                    f"{envoy.front}/{status}", headers={"Content-Type": "application/grpc"}
                )
                with urllib.request.urlopen(request) as answer:
                    answer.read()
                errors.append(counters.read([server.address], status + 1.0, ends_s()).counts[Count.ERRORS, 0])
    assert np.flatnonzero(errors).tolist() == [2, 4, 12, 13, 14, 15]
