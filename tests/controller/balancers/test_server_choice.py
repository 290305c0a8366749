"""What each driver reports about the choice of a server. Drivers decide nothing."""

import json
from contextlib import closing
from copy import deepcopy
from types import SimpleNamespace
from urllib.request import urlopen

import pytest
import yaml

from controller.balancers.envoy.choice import cluster_choices
from controller.balancers.haproxy import choice as haproxy
from controller.balancers.haproxy.config_file import backend_settings
from controller.balancers.haproxy.servers import BackendStatistics
from controller.balancers.nginx.upstreams import Upstreams
from controller.balancers.traefik import choice as traefik
from controller.balancers.traefik.drain import Traefik
from controller.cli import main
from controller.commands.preparation import CHECKS
from controller.readers.nginx_config import parse_configuration
from metrics.server_choice import Chooser
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.real_servers import free_port
from testbed.real.traefik_stage import TraefikServer
from testbed.real.waiting import until

NOTHING, CLIENT, UNKNOWN, KEY, CONTENT, PINNED, _ = Chooser
LOCATION = "location / { proxy_pass http://shop; }"


@pytest.mark.parametrize(
    ("method", "more", "chooser"),
    [
        ("least_conn;", "", NOTHING),
        ("hash $request_id;", "", NOTHING),
        ("ip_hash;", "", CLIENT),
        ("hash $binary_remote_addr$host consistent;", "", CLIENT),
        ("hash $http_x_forwarded_for;", "", CLIENT),
        ("hash $arg_room consistent;", "", KEY),
        ("hash ${request_uri};", "", KEY),
        ("hash $http_authorization;", "", KEY),
        ("hash $set_by_a_module;", "", KEY),
        ("hash $who;", 'map $cookie_id $who { "" $request_id; default $cookie_id; }', CLIENT),
        ("hash $who;", "map $http_x_real_ip $who { ~^(?<first>[0-9.]+) $first; default $remote_addr; }", CLIENT),
        ("hash $who;", "map $a $who { default $a; } map $uri $a { ~/doc/(.+) $1; default $remote_addr; }", KEY),
        ("hash $who;", "map $who $who { default $who; }", KEY),
        ("hash $who;", "server { location ~ /r/(.+) { set $who $1; } }", KEY),
        ("hash $who;", "server { set $who $remote_addr; }", CLIENT),
        ("hash $who;", "server { set $who $remote_addr; auth_request_set $who $upstream_http_x_tenant; }", KEY),
        ("hash $who;", "server { set $who $remote_addr; location ~ ^/r/(?<who>.+) { } }", KEY),
        ("hash $who;", "server { set $who $remote_addr; access_by_lua_file room.lua; }", KEY),
        ("zone shop 64k; random two least_conn; keepalive 8; keepalive_timeout 5s;", "", NOTHING),
        ("balancer_by_lua_block { pick() }", f"proxy_next_upstream http_404; server {{ {LOCATION} }}", UNKNOWN),
        ("jump_hash $uri;", "", UNKNOWN),
        ("sticky cookie route;", "", CLIENT),
        ("sticky learn create=$upstream_http_x_room lookup=$arg_room zone=a:1m;", "", KEY),
        ("", f"server {{ proxy_next_upstream error http_404; {LOCATION} }}", CONTENT),
        ("ip_hash;", f"proxy_next_upstream http_404; server {{ {LOCATION} }}", CONTENT),
        ("", "server { proxy_next_upstream http_404; location / { proxy_pass http://$pool; } }", CONTENT),
        ("", "server { proxy_next_upstream http_404; location / { proxy_pass http://other; } }", NOTHING),
        ("", f"proxy_next_upstream http_404; server {{ proxy_next_upstream http_503; {LOCATION} }}", NOTHING),
    ],
)
def test_nginx(method, more, chooser):
    """Variables are followed to their sources, and the innermost `proxy_next_upstream` counts."""
    configuration = parse_configuration(f"http {{ upstream shop {{ {method} server a; }} {more} }}")
    choice = Upstreams(configuration).by_name["shop"].choice
    assert (choice.chooser, choice.is_presumed) == (chooser, chooser is CONTENT)


@pytest.mark.parametrize(
    ("config", "chooser"),
    [
        ("backend shop|balance leastconn|retry-on all-retryable-errors", NOTHING),
        ("defaults|balance uri|backend shop|balance roundrobin", NOTHING),
        ("defaults|balance uri depth 2|backend shop", KEY),
        ("backend shop|balance source", CLIENT),
        ("backend shop|balance hdr(X-Forwarded-For)", CLIENT),
        ("backend shop|balance hdr(Host)", KEY),
        ("backend shop|balance url_param doc check_post", KEY),
        ("backend shop|balance hash req.cook(id)", CLIENT),
        ("backend shop|cookie id insert", CLIENT),
        ("backend shop|cookie id insert|stick on path,field(3,/)", KEY),
        ("backend shop|stick on req.hdr(x-room),lower table rooms", KEY),
        ("backend shop|stick store-response res.cook(visit)|stick match url_param(visit)", CLIENT),
        ("frontend a|http-request set-var(txn.who) src,ipmask(24)|backend shop|stick on var(txn.who)", CLIENT),
        ("frontend a|http-request set-var(txn.who) urlp(room)|backend shop|stick on var(txn.who)", KEY),
        (
            "backend shop|http-request set-var(txn.a) src|http-request set-var-fmt(txn.a) %[path]|stick on var(txn.a)",
            KEY,
        ),
        ("global|lua-load a.lua|backend shop|http-request set-var(txn.a) src|stick on var(txn.a)", KEY),
        ('backend shop|retry-on "${RETRY[*]}"', UNKNOWN),
        ('backend shop|"${MORE[*]}"', UNKNOWN),
        ('backend shop|server a "${HOST}:80"|timeout server "$TIMEOUT"', NOTHING),
        ("backend shop|.if defined(A)|retry-on 404|.else|retry-on none|.endif", CONTENT),
        (".if defined(A)|backend shop|stick on path|.else|backend shop|.endif", KEY),
        (".if defined(A)|defaults|retry-on 404|.else|defaults|.endif|backend shop", CONTENT),
        ("backend shop|use-server %[urlp(shard)] if TRUE", KEY),
        ("backend shop|retry-on conn-failure 404", CONTENT),
    ],
)
def test_haproxy(config, chooser):
    """The tightest of a backend's rules counts."""
    lines = config.split("|")
    assert haproxy.configured_choice(backend_settings(lines)["shop"], haproxy.variables_in(lines)).chooser is chooser


@pytest.mark.parametrize(
    ("config", "algorithm", "chooser"),
    [
        ('backend shop|balance "${METHOD}"', "uri", KEY),
        ('backend shop|balance "${METHOD}"', "hdr", KEY),
        ('backend shop|balance "${METHOD}"', "source", CLIENT),
        ('backend shop|balance "${METHOD}"', "leastconn", NOTHING),
        ('backend shop|balance "${METHOD}"', "unknown", NOTHING),
        ("backend shop|balance random(2)", "unknown", NOTHING),
        ("backend shop|balance newer", "unknown", UNKNOWN),
        ("backend shop", "newer", UNKNOWN),
        ("backend shop|.if defined(A)|balance uri|.else|balance roundrobin|.endif", "uri", KEY),
        ("backend shop|.if defined(A)|balance roundrobin|.else|balance uri|.endif", "roundrobin", NOTHING),
        ("backend shop|.if defined(A)|balance hdr(x-room)|.else|balance hdr(x-real-ip)|.endif", "hdr", KEY),
        ("defaults|balance uri|backend shop|balance roundrobin", "uri", KEY),
    ],
)
def test_haproxys_socket_says_which_method_is_in_force(config, algorithm, chooser):
    """The file adds its arguments."""
    assert haproxy.configured_choice(backend_settings(config.split("|"))["shop"], {}, algorithm).chooser is chooser


@pytest.mark.parametrize(
    ("config", "is_consistent"),
    [
        ("backend shop|.if defined(A)|hash-type consistent|.endif", False),
        ("backend shop|hash-type consistent|.if defined(A)|hash-type map-based|.endif", False),
        ('backend shop|hash-type "${TYPE}"', False),
        ("backend shop|.if defined(A)|hash-type map-based|.endif|hash-type consistent", True),
    ],
)
def test_haproxys_hash_is_consistent_only_if_every_branch_says_so(config, is_consistent):
    """Otherwise a drain may move the keys of all servers."""
    assert haproxy.is_consistent(backend_settings(config.split("|"))["shop"]) is is_consistent


@pytest.mark.parametrize(("retried", "chooser"), [((900, 5, 0), NOTHING), ((400, 300, 0), UNKNOWN)])
def test_haproxy_without_its_configuration_is_unknown_if_most_servers_pass_requests_on(retried, chooser):
    """The retries of a single server are a sign of its fault."""
    servers = [SimpleNamespace(requests=1000, retried=count) for count in retried]
    backend = BackendStatistics("roundrobin", has_cookie=False, refused=0)
    assert haproxy.shown_choice(backend, servers, ()).chooser is chooser


ROOM = {"hash_policy": [{"header": {"header_name": "x-room"}}]}
ADDRESS = {"hash_policy": [{"connection_properties": {"source_ip": True}}]}
RING = {"lb_policy": "RING_HASH"}
RETRY = {"retry_policy": {"retry_on": "retriable-status-codes", "retriable_status_codes": [404]}}


def policy(name, **settings):
    extension = {"@type": f"type.googleapis.com/envoy.extensions.load_balancing_policies.{name}.v3.Policy", **settings}
    return {"load_balancing_policy": {"policies": [{"typed_extension_config": {"typed_config": extension}}]}}


def around(child):
    return policy("wrr_locality", endpoint_picking_policy=child["load_balancing_policy"])


@pytest.mark.parametrize(
    ("cluster", "action", "chooser"),
    [
        ({}, ROOM, NOTHING),
        (around(policy("least_request")), {"retry_policy": {"retry_on": "5xx"}}, NOTHING),
        (RING, {"hash_policy": [*ROOM["hash_policy"], {"cookie": {"name": "id"}}]}, KEY),
        (RING, {"hash_policy": [{"query_parameter": {"name": "doc"}}]}, KEY),
        (RING, ADDRESS, CLIENT),
        (RING, {}, UNKNOWN),
        ({**RING, "typed_extension_protocol_options": {"http": ROOM}}, ADDRESS, KEY),
        (policy("maglev", consistent_hashing_lb_config=ROOM), ADDRESS, KEY),
        (around(policy("ring_hash")), ROOM, KEY),
        (policy("override_host"), {}, UNKNOWN),
        ({"lb_policy": "CLUSTER_PROVIDED"}, {}, UNKNOWN),
        ({}, RETRY, CONTENT),
        ({}, {**RETRY, "cluster": "other"}, NOTHING),
        ({}, {**RETRY, "cluster": None, "cluster_header": "x-cluster"}, CONTENT),
        ({"typed_extension_protocol_options": {"http": RETRY}}, {}, CONTENT),
        ({}, {"retry_policy": {"retry_on": "retriable-headers"}}, UNKNOWN),
    ],
)
def test_envoy(cluster, action, chooser):
    """A hash that no route explains, as behind a TCP proxy, is unknown. A cluster's own policies count too."""
    routes = [{"virtual_hosts": [{"routes": [{"redirect": {}}, {"route": {"cluster": "shop", **action}}]}]}]
    assert cluster_choices([{"name": "shop", **cluster}], routes, [])["shop"].chooser is chooser


SESSION = {"session_state": {"name": "envoy.http.stateful_session.cookie"}}
STRICT = {**SESSION, "strict": True}


@pytest.mark.parametrize("is_inline", [False, True])
@pytest.mark.parametrize(
    ("entry", "at_route", "chooser"),
    [
        ({"typed_config": {}}, None, NOTHING),
        ({"typed_config": SESSION}, None, CLIENT),
        ({"typed_config": STRICT}, None, PINNED),
        ({"typed_config": STRICT}, {"disabled": True}, NOTHING),
        ({"typed_config": STRICT}, {"stateful_session": SESSION}, CLIENT),
        ({"typed_config": STRICT, "disabled": True}, None, NOTHING),
        ({"typed_config": {}, "disabled": True}, {"stateful_session": STRICT}, PINNED),
        ({"config_discovery": {"type_urls": ["envoy.v3.StatefulSession"]}}, None, UNKNOWN),
        ({"typed_config": {"inline_code": "handle:setUpstreamOverrideHost(host, true)"}}, None, UNKNOWN),
    ],
)
def test_envoys_filters(entry, at_route, chooser, is_inline):
    """A filter concerns only the clusters of its own listener's routes."""
    route = {"route": {"cluster": "shop"}, "typed_per_filter_config": {"session": at_route} if at_route else {}}
    routes = [
        {"name": "front", "virtual_hosts": [{"routes": [route]}]},
        {"name": "back", "virtual_hosts": [{"routes": [{"route": {"cluster": "other"}}]}]},
    ]
    manager = {"route_config": routes[0]} if is_inline else {"rds": {"route_config_name": "front"}}
    listener = {"filter_chains": [{"typed_config": {**manager, "http_filters": [{"name": "session", **entry}]}}]}
    choices = cluster_choices([{"name": "shop"}, {"name": "other"}], routes, [listener])
    assert (choices["shop"].chooser, choices["other"].chooser) == (chooser, NOTHING)


@pytest.mark.parametrize(
    ("balancer", "chooser"),
    [({}, NOTHING), ({"strategy": "p2c"}, NOTHING), ({"sticky": {}}, CLIENT), ({"strategy": "newer"}, UNKNOWN)],
)
def test_traefik(balancer, chooser):
    """Only the strategies that IACE knows are free."""
    assert traefik.balancer_choice(balancer).chooser is chooser


@pytest.mark.process
@pytest.mark.parametrize(
    ("statuses", "service", "chooser"),
    [("500-599", "shop", NOTHING), ("404", "shop", CONTENT), ("400-499", "all", CONTENT), ("404", "other", NOTHING)],
)
def test_traefiks_retries(tmp_path, statuses, service, chooser):
    """A real Traefik shows them, also in a chain and in front of a weighted service."""
    server = TraefikServer(tmp_path)
    servers = {"loadBalancer": {"servers": [{"url": f"http://127.0.0.1:{free_port()}"}]}}
    http = {
        "routers": {"front": {"rule": "PathPrefix(`/`)", "service": service, "middlewares": ["usual"]}},
        "middlewares": {"usual": {"chain": {"middlewares": ["again"]}}, "again": {"retry": {"attempts": 3}}},
        "services": {
            "shop": servers,
            "other": deepcopy(servers),
            "all": {"weighted": {"services": [{"name": "shop"}]}},
        },
    }
    http["middlewares"]["again"]["retry"]["status"] = [statuses]
    server.file.write_text(yaml.safe_dump({"http": http}))
    with server, closing(Traefik(server.url, server.file, "shop")) as driver:
        until(lambda: "shop@file" in urlopen(f"{server.url}/api/rawdata").read().decode())
        assert [member.choice.chooser for member in driver.nodes(frozenset(), 60.0)] == [chooser]


@pytest.mark.process
@pytest.mark.parametrize(("service", "has_fallback"), [("shop", True), ("spare", False)])
def test_traefiks_fallback(tmp_path, service, has_fallback):
    """A real Traefik shows which service a `failover` backs up."""
    server = TraefikServer(tmp_path)
    servers = {"servers": [{"url": f"http://127.0.0.1:{free_port()}"}]}
    http = {
        "routers": {"front": {"rule": "PathPrefix(`/`)", "service": "both"}},
        "services": {
            "shop": {"loadBalancer": {**servers, "healthCheck": {"path": "/health"}}},
            "spare": {"loadBalancer": deepcopy(servers)},
            "both": {"failover": {"service": "shop", "fallback": "spare"}},
        },
    }
    server.file.write_text(yaml.safe_dump({"http": http}))
    with server:
        until(lambda: "both@file" in urlopen(f"{server.url}/api/rawdata").read().decode())
        assert traefik.has_fallback(json.load(urlopen(f"{server.url}/api/rawdata")), service) == has_fallback


@pytest.mark.process
def test_doctor_says_what_it_found_in_each_service(tmp_path, monkeypatch, capsys):
    """It needs no Prometheus, and a service in which IACE holds back is advice, not a problem."""
    monkeypatch.chdir(tmp_path)
    server = f"127.0.0.1:{free_port()}"
    backends = {"shop": {"web1": server}, "chat": {"web1": f"{server}\nbalance hdr(X-Room)\nhash-type consistent"}}
    skipped = [word for name in CHECKS if name not in ("fleet.balancer", "fleet.choice") for word in ("--skip", name)]
    api = f"http://127.0.0.1:{free_port()}"
    with HAProxyServer(tmp_path / "h", backends) as balancer:
        assert main(["doctor", "--format", "json", "--api", api, "--haproxy", balancer.socket, *skipped]) == 0
    result = next(result for result in json.loads(capsys.readouterr().out) if result["name"] == "fleet.choice")
    assert result["standing"] == "ok"
    assert "shop: IACE sees nothing that binds a request to a server; IACE isolates" in str(result)
    assert "chat: a key in the request chooses the server (`balance hdr(X-Room)`); IACE reports" in result["mend"]
