"""Our parsers of outside data, each with valid samples and the errors by which it may refuse any other text.

Seeded tests damage the samples (tests/project/test_parsers.py). A fuzzer can call `PARSERS[name].survives` as well.
"""

import json
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from controller.balancers import command
from controller.balancers.backends import GovernedBackends
from controller.balancers.envoy.admin import Admin
from controller.balancers.envoy.drain import EndpointsFile
from controller.balancers.haproxy import servers, stats
from controller.balancers.kind import Mark, Weight, WeightNote
from controller.balancers.nginx.access_logs import choose_logs
from controller.balancers.nginx.disk import Disk
from controller.balancers.nginx.upstreams import Edit
from controller.balancers.traefik.drain import ServiceFile
from controller.cluster.plants import wire
from controller.cluster.plants.embedded import load_scenario
from controller.config import loader
from controller.readers.prometheus.prometheus_client import FORMAT_ERRORS, Span, read_data, read_table
from controller.readers.prometheus.promql import parse_selector
from controller.recordings import notation
from controller.recordings.plant import load
from controller.recordings.request_logs import find_logs
from controller.runtime import documents
from controller.runtime.endpoint import parse_endpoint, parse_webhook
from controller.runtime.http_client import Answer
from metrics import time_text
from metrics.errors import BadDataError, ConfigInvalidError, PlantError
from metrics.server_choice import Chooser
from testbed.simulated import log_lines

ALL = GovernedBackends(patterns=("all",))
PART = "\n---\n"  # between the answers to several requests


@dataclass(frozen=True)
class Parser:
    """`read` takes a text, and a folder for files."""

    read: Callable[[str, Path], object]
    refusals: tuple[type[Exception], ...]
    samples: tuple[str, ...]

    def survives(self, text, folder):
        """Read any text; only an error that callers do not expect is raised."""
        with suppress(*self.refusals):
            self.read(text, folder)


def of_text(read):
    return lambda text, _folder: read(text)


def of_file(name, read):
    def call(text, folder):
        (folder / name).write_text(text, encoding="utf-8")
        return read(folder / name)

    return call


def recording(path):
    result = load(path)
    assert np.isfinite(result.times_s).all()
    assert (np.diff(result.times_s) > 0).all()
    assert result.values.shape == (len(result.times_s), len(result.nodes), len(result.metrics))
    assert not np.isinf(result.values).any()
    assert 0 < result.share <= 1


def access_log(path):
    logs = find_logs([path])
    for block in logs.blocks() if logs else ():
        assert np.isfinite(block.end_s).all()
        assert not (np.isinf(block.duration_ms) | (block.duration_ms < 0)).any()
        assert block.server.max() < len(logs.names.servers)
        assert all(block.proof(row).isprintable() for row in range(len(block)))


def cells(text):
    at_s = notation.Times().column(text.split("\n"))
    assert not np.isinf(at_s).any()
    for decimal in ("point", "comma"):
        notation.Numbers(notation.Hints(decimal=decimal)).column(["latency"] * len(at_s), text.split("\n"))


def moment(text):
    assert math.isfinite(time_text.unix_time(text, 1_766_000_000.0))


def duration(text):
    assert 0 < time_text.duration_s(text) < math.inf


def selector(text):
    parsed = parse_selector(text)
    assert parse_selector(str(parsed)) == parsed


def marks(text):
    note = WeightNote.read(text)
    for mark in filter(None, (Mark.read(text), note and note.mark)):
        assert Mark.read(mark.text).key == mark.key


def haproxy_socket(text):
    return SimpleNamespace(ask=lambda *_: text)


def envoy(text):
    clusters, statistics, dump = [*text.split(PART), "", ""][:3]
    answers = {
        "/clusters": clusters,
        "/stats/prometheus": statistics,
        "/config_dump?resource=static_clusters": dump,
        "/config_dump?mask": '{"configs": [{}]}',
        "/": "{}",
    }

    def request(_method, route, **_options):
        return Answer(200, {}, next(body for start, body in answers.items() if route.startswith(start)).encode())

    admin = Admin("http://127.0.0.1:1")
    admin._transport = SimpleNamespace(request=request)
    hosts = admin.hosts(math.inf)
    return hosts, admin.durations(hosts, math.inf), admin.totals(math.inf)


def prometheus(text):
    data = read_data(Answer(200, {}, text.encode()), "a query", "http://127.0.0.1:1")
    return read_table(data, Span(1766000000, 15, 2 if '"values"' in text else 1))


POINTS = [[1766000000, "0.5"], [1766000015, "1.5"]]
RANGE = {"resultType": "matrix", "result": [{"metric": {"instance": f"web-{n}"}, "values": POINTS} for n in (1, 2)]}
INSTANT = {"resultType": "vector", "result": [{"metric": {"instance": "web-1"}, "value": POINTS[0]}]}
RANGE_TEXT, INSTANT_TEXT = (
    json.dumps({"status": "success", "data": data}, separators=(",", ":")) for data in (RANGE, INSTANT)
)
TABLES = (
    "time,node,requests,errors\n1766000000,web-1,100,1\n1766000000,web-2,90,0\n1766000060,web-1,95,2\n",
    'Errors\nZeit;web-1;web-2\n03.12.26 08:00;0,5;"1.200,5"\n03.12.26 08:01;950 ms;1m2s\n',
    "Thu Dec  3 08:00:00 UTC 2026\nNAME  CPU  MEMORY\nweb-1  950m  1.9Gi\nweb-2  12m  950Mi\n",
    "time,service,host,metric,value,unit\n2026-12-03T08:00Z,api,a1,latency,3,ms\n2026-12-03T08:01Z,api,a1,latency,1,s\n",
    "2026-12-03 08:00:00 host=web-1 errors=1 status=200\n2026-12-03 08:01:00 host=web-2 errors=2 status=503\n",
    'cpu{instance="web-1"} 31.5 1766000010000\ncpu{instance="web-2"} 30 1766000010000\n',
    "2026-12-03T08:00:00Z\n# pxname,svname,stot,econ,hrsp_5xx,rtime,type\nshop,web1,10,0,1,25,2\n",
    "node,2026-12-03 08:00,2026-12-03 08:01,2026-12-03 08:02\nweb-1,1,2,3\nweb-2,2,3,4\n",
)
RECORDS = (
    RANGE_TEXT,
    '{"time": 1766000000, "host": {"name": "web-1"}, "errors": 1, "error": ""}\n',
    '{"results": [{"series": [{"tags": {"host": "a"}, "columns": ["time", "cpu"], "values": [[1, 1], [2, 1]]}]}]}',
    '{"buckets": [{"key": "web-1", "minutes": {"buckets": [{"key": 1766000000000, "errors": {"value": 0.5}}]}}]}',
    '{"meta": {"start": 1766000000, "step": 60, "legend": ["web-1", "web-2"]}, "data": [[1, 2], [3, 4], [5, 6]]}',
    '[{"Label": "web-1", "Timestamps": [1766000000, 1766000060], "Values": [0.5, 1]}]',
)
SHOW_STAT = (
    "# pxname,svname,type,mode,status,weight,stot,lbtot,hrsp_5xx,scur,rtime,lastsess,econ,algo,qmax,\n"
    "shop,web1,2,http,UP,1,10,10,1,0,25,1,0,,0,\ndb,db1,2,tcp,DRAIN,1,4,4,,0,,-1,0,,0,\n"
    "shop,BACKEND,1,http,UP,1,10,10,1,0,25,1,0,roundrobin,0,\n"
)
SERVERS_STATE = (
    "1\n# be_id be_name srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight "
    "srv_time_since_last_change srv_check_result srv_agent_state srv_fqdn srv_port\n"
    "3 shop web1 ::1 2 0 1 1 9 3 0 - 80\n"
)
HOST = {"rq_total": 9, "cx_connect_fail": 0, "rq_success": 8, "rq_error": 1, "rq_active": 0, "priority": 0}
HOST |= {"health_flags": "healthy", "hostname": "", "zone": "a", "region": ""}
ENVOY = PART.join(
    [
        "".join(f"shop::10.0.0.1:80::{name}::{value}\n" for name, value in HOST.items()),
        'envoy_cluster_upstream_rq_xx{envoy_response_code_class="5",envoy_cluster_name="shop"} 1\n',
        '{"configs": [{"cluster": {"name": "shop", "common_lb_config": {"healthy_panic_threshold": {"value": 9}}}}]}',
    ]
)
MARK = "iace/2026-12-22T08:15:00Z/3/govern/isolate-7"
ENDPOINTS = """resources:
- cluster_name: shop
  endpoints:
  - lb_endpoints:
    - endpoint: &a {address: {socket_address: {address: 10.0.0.1, port_value: 80}}}
      health_status: DRAINING
      load_balancing_weight: 2
"""
SERVICES = f"""http:
  services:
    shop:
      loadBalancer:
        servers:
          - url: http://10.0.0.1:80
            weight: 2
          # {MARK}
          #|- url: http://10.0.0.2:80
"""
SCENARIO = """description = "A drift."
[[fault]]
kind = "drift"
phase = "GOVERNING"
after_ticks = 5
ramp_ticks = 60
channels = {omega = 0.15}
"""
CONFIGURATION = """[plant]
kind = "fleet"
url = "http://127.0.0.1:1"
[fleet.signals.errors]
bad = 'requests_total{code=~"5.."}'
of = "requests_total"
[fleet.actuator]
kind = "haproxy"
sockets = ["/nowhere/admin.sock"]
backends = "all"
[services.shop.isolation]
fraction_max = 0.2
[kpi.error_ratio]
healthy = 0.01
"""
TIMES_AND_NUMBERS = (
    "2026-12-03T08:00:00+01:00\n03/Dec/2026:08:00:00 +0000\nThu Dec  3 08:00:00 CET 2026\n261203_0800\n1,766,000,010",
    "1.234,5 ms\n1m34.2s\n−5 %\n1.9Gi\n950m\n1,2E+03",
)
_REQUESTS = list(log_lines.traffic(2))
ACCESS_LOGS = (
    *(log_lines.log_text(name, _REQUESTS) for name in ("nginx_pairs", "nginx_ltsv", "istio", "caddy", "alb", "table")),
    log_lines.log_text("haproxy_captures", _REQUESTS, "Docker, cut"),
    log_lines.log_text("istio_json", _REQUESTS, "CRI, cut"),
    f"{log_lines.combined(_REQUESTS[0])} 89 1.005 [shop] [] 10.0.0.1:80, [::1]:80 0, 9 1.000, 0.005 504, 200 0a1b\n",
)
DOCUMENT = (documents.DocumentError,)

NGINX = f"""http {{
  log_format own escape=json '$msec "$status"' $upstream_addr;
  map $uri $wanted {{ /health 0; }}
  access_log a.log own buffer=1k flush=1s if=$wanted;
  upstream shop {{ ip_hash; server a:1 weight=2; server "[::1]" down; # {MARK} # iace-weight 1/1
  }}
  server {{ location / {{ proxy_pass http://shop; rewrite_by_lua_block {{ a = "}}" }} }} }}
}}"""


def nginx(path):
    disk = Disk(path)
    choose_logs(disk.configuration, disk.upstreams.by_name, path.parent, "access.log")
    disk.upstreams.edited({("shop", "a:1"): Edit(sets_state=True, mark=Mark("a", 1), weight=Weight(1))})


PARSERS = {
    "tables": Parser(of_file("recording", recording), (BadDataError,), TABLES),
    "records": Parser(of_file("recording", recording), (BadDataError,), RECORDS),
    "access logs": Parser(of_file("access.log", access_log), (BadDataError,), ACCESS_LOGS),
    "cells": Parser(of_text(cells), (), TIMES_AND_NUMBERS),
    "moments": Parser(of_text(moment), (ValueError,), ("2026-01-31 12:00:00+01:00 (3 min ago)", "12:00Z", "in 5 min")),
    "durations": Parser(of_text(duration), (ValueError,), ("1h30m", "2 d 1.5 min")),
    "selectors": Parser(of_text(selector), (ValueError,), ('up{job="a\\"", code=~`5..`}', "{'a.b', c!='d',}")),
    "urls": Parser(of_text(parse_endpoint), (ConfigInvalidError,), ("https://[::1]:9090/prefix",)),
    "webhooks": Parser(of_text(parse_webhook), (ConfigInvalidError,), ("https://user:word@localhost/hook?a=b",)),
    "marks": Parser(of_text(marks), (), (MARK, f"100/5/0.1/{MARK}")),
    "command": Parser(
        of_text(lambda text: command._parse(text, Chooser.NOTHING)),
        (ValueError,),
        (f"web1 isolated 10.0.0.1:80 {MARK} weight=2 note=1/2",),
    ),
    "haproxy counters": Parser(
        of_text(lambda text: stats.parse(text, 0.0, ALL)),
        (PlantError,),
        (f"Version: 3.3.1\nNbthread: 4\nPid: 7\n\n{SHOW_STAT}",),
    ),
    "haproxy statistics": Parser(
        of_text(lambda text: servers.read_statistics(haproxy_socket(text), 0.0)), (PlantError,), (SHOW_STAT,)
    ),
    "haproxy backends": Parser(
        of_text(lambda text: servers.read_backends(haproxy_socket(text), 0.0)), (PlantError,), (SHOW_STAT,)
    ),
    "haproxy servers": Parser(
        of_text(lambda text: servers.read_servers(ALL, text, 0.0)), (ValueError, KeyError), (SERVERS_STATE,)
    ),
    "envoy answers": Parser(of_text(envoy), (PlantError,), (ENVOY,)),
    "envoy file": Parser(of_file("endpoints.yaml", EndpointsFile), (ValueError,), (ENDPOINTS,)),
    "traefik file": Parser(of_file("shop.yml", lambda path: ServiceFile(path, "shop")), (ValueError,), (SERVICES,)),
    "nginx file": Parser(of_file("nginx.conf", nginx), (ValueError, OSError), (NGINX,)),
    "prometheus": Parser(of_text(prometheus), (PlantError, *FORMAT_ERRORS), (RANGE_TEXT, INSTANT_TEXT)),
    "qecs": Parser(of_text(lambda text: wire.parse_object(text.encode(), "a server")), (PlantError,), ('{"a": NaN}',)),
    "scenarios": Parser(of_file("own.toml", lambda path: load_scenario(str(path))), (BadDataError,), (SCENARIO,)),
    "configuration": Parser(
        of_file("iace.toml", lambda path: loader.load(path, environ={})), (ConfigInvalidError,), (CONFIGURATION,)
    ),
    "json": Parser(of_text(documents.load_json), DOCUMENT, (RANGE_TEXT,)),
    "toml": Parser(of_text(documents.load_toml), DOCUMENT, (CONFIGURATION,)),
    "yaml": Parser(
        of_text(documents.load_yaml), DOCUMENT, (ENDPOINTS, "a: &a {b: 2026-12-03}\nc: {<<: *a, d: !!int 1}")
    ),
}
