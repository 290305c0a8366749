"""Users' rules are read as their programs read them, or left out by name, and apply only to their own services."""

import json
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, strategies as st

from controller.backtest.rules.coverage import own_rules
from controller.backtest.rules.files import parse_rules
from controller.backtest.rules.formats.found import target_of
from controller.backtest.rules.models import (
    Combination,
    HealthCheck,
    MaxFails,
    MinimumTraffic,
    OutlierDetection,
    Target,
    Threshold,
)
from controller.backtest.rules.traffic import Traffic
from metrics.errors import ConfigInvalidError

PAGE = HealthCheck(Target.PAGE, 2.0, 2.0, 3, 2, 2.0)
ENDPOINT, PORT, NOTHING = (replace(PAGE, target=own) for own in (Target.ENDPOINT, Target.PORT, Target.NOTHING))
OBSERVE = "observe layer7 error-limit 5 on-error mark-down"
CHECKS = "backend checks\n option httpchk GET /\n"
UPSTREAM = "upstream shop { server a:1 max_fails=3 fail_timeout=30; server b:1 max_fails=3 fail_timeout=30s; }\n"
LOCATION = "location / { proxy_pass http://shop; }"
NGINX_T = f"""nginx: configuration file /etc/nginx/nginx.conf test is successful
# configuration file /etc/nginx/nginx.conf:
http {{ include sites/*; proxy_read_timeout 5; }}
# configuration file /etc/nginx/sites/shop:
{UPSTREAM} server {{ include retry.conf; {LOCATION} }}
# configuration file /etc/nginx/retry.conf:
proxy_next_upstream error http_503;
"""
APPLIED = json.dumps({"spec": {"trafficPolicy": {"outlierDetection": {"consecutive5xxErrors": 99}}}})
KUBECTL_GET = f"""apiVersion: v1
items:
- metadata:
    annotations:
      kubectl.kubernetes.io/last-applied-configuration: |
        {APPLIED}
  spec: {{host: shop, trafficPolicy: {{outlierDetection: {{consecutive5xxErrors: 3}}}}}}
"""


def rule_in(text):
    return parse_rules(text, "file").rules[-1].rule


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        (
            f"defaults\n default-server inter 3s\nbackend a\n option httpchk /healthz\n server s h:1 check {OBSERVE}",
            HealthCheck(Target.ENDPOINT, 3.0, 3.0, 3, 2, 3.0, 5, 1),
        ),
        ("listen a\n server s h:1 observe layer7", NOTHING),
        (
            "defaults d\n option httpchk\ndefaults\nbackend a from d\n server s h:1 check observe layer7 fastinter 500",
            HealthCheck(Target.PAGE, 2.0, 2.0, 3, 2, 0.5, 10, 3),
        ),
        (
            'setenv A 5s\nbackend a\n server-template s 9 h check inter "$A" fall "${B-4}"\n server b h backup',
            HealthCheck(Target.PORT, 5.0, 5.0, 4, 2, 5.0),
        ),
        ("kind: ConfigMap\ndata:\n  haproxy.cfg: |\n    backend a\n      server s h:1 check", PORT),
        (f"backend a\n server s h:1\n default-server check {OBSERVE}", NOTHING),
        ("backend a\n server s h:1 check\n option httpchk HEAD / HTTP/1.1\\r\\nHost:\\ status", PAGE),
        ("backend a\n server s h:1 check\n option httpchk\n timeout check 500", replace(PAGE, timeout_s=0.5)),
        ("backend a\n server s h:1 check port 8008\n option httpchk", ENDPOINT),
        ("backend a\n server s h:1 check port 1\n option httpchk", PAGE),
        ("backend a\n server s h:1 check addr g\n option httpchk", ENDPOINT),
        ("backend a\n option httpchk\n http-check connect port 9\n server s h:1 check", ENDPOINT),
        ("backend a\n option httpchk\n http-check send meth GET uri /ready\n server s h:1 check", ENDPOINT),
        ("defaults\n option httpchk\nbackend a\n option tcp-check\n server s h:1 check", PORT),
        (f"{CHECKS} server s h:1 check {OBSERVE}\nbackend a\n server s h:1 track checks/s", PAGE),
        (f"{CHECKS} server s h:9 check\nbackend a\n server s h:1 track checks/s", ENDPOINT),
        (UPSTREAM, MaxFails(3, 30.0)),
        ("upstream shop { server 10.0.0.1:80; }", MaxFails(0)),
        (f"{UPSTREAM} server {{ {LOCATION} proxy_next_upstream error http_500; }}", MaxFails(3, 30.0, (500,))),
        (
            f"{UPSTREAM} proxy_next_upstream http_500; server {{ proxy_next_upstream off; {LOCATION} }}",
            MaxFails(3, 30.0),
        ),
        (f"{UPSTREAM} server {{ {LOCATION} }} server {{ proxy_next_upstream http_500; }}", MaxFails(3, 30.0)),
        (f"{UPSTREAM} proxy_next_upstream http_500; proxy_next_upstream_tries 1;", MaxFails(3, 30.0)),
        (
            f'{UPSTREAM} server {{ return 200 "}} #"; grpc_next_upstream http_502; grpc_pass grpc://shop; }}',
            MaxFails(3, 30.0, (502,)),
        ),
        (NGINX_T, MaxFails(3, 30.0, (503,), 5.0)),
        (f"kind: ConfigMap\ndata:\n  nginx.conf: |\n    {UPSTREAM}", MaxFails(3, 30.0)),
        ('{"clusters": [{"name": "a", "outlierDetection": {"interval": "1m"}}]}', OutlierDetection(interval_s=60.0)),
        (
            "```yaml\noutlier_detection: {enforcing_failure_percentage: 100, enforcing_consecutive_5xx: 0}\n```",
            OutlierDetection(consecutive_5xx=0, failure_percentage_threshold=85),
        ),
        (
            "kind: Service\n---\ntrafficPolicy: {outlierDetection: {consecutive5xxErrors: 7, baseEjectionTime: 15m}}",
            OutlierDetection(7, 0, base_ejection_time_s=900.0, max_ejection_time_s=900.0),
        ),
        (
            "a: !vault x\noutlier_detection: {max_ejection_percent: {value: 5}}",
            OutlierDetection(max_ejection_percent=5),
        ),
        (KUBECTL_GET, OutlierDetection(3, 0)),
        ("readinessProbe: {httpGet: {path: /ready}, periodSeconds: 5}", HealthCheck(Target.ENDPOINT, 5, 1, 3, 1, 5)),
        (
            "containers: [readinessProbe: {tcpSocket: {}}, livenessProbe: {httpGet: {path: /}}]",
            HealthCheck(Target.PAGE, 10, 1, 3, 1, 10),
        ),
        (
            "- readinessProbe: {exec: {}}\n- {kind: ReplicaSet, spec: {replicas: 0, readinessProbe: {tcpSocket: {}}}}",
            HealthCheck(Target.ENDPOINT, 10, 1, 3, 1, 10),
        ),
    ],
)
def test_files_are_read_as_their_programs_read_them(text, rule):
    """Defaults, inherited settings, the order of lines and units are those of each program."""
    assert rule_in(text) == rule
    assert len({own.rule for own in parse_rules(text, "file").rules if "checks" not in own.names}) == 1


def test_a_health_endpoint_is_known_by_whole_words():
    """Pages that only contain such a word do real work."""
    endpoints = "/healthz /actuator/health/db /is-alive /api/ping?full=1 /status.php /_up /healthCheck /-/ready/"
    pages = "/ /checkout /check-out /shipping /delivery /live-stream /reading-list /healthcare /status/orders /?check=1"
    assert {target_of(path) for path in endpoints.split()} == {Target.ENDPOINT}
    assert {target_of(path) for path in pages.split()} == {Target.PAGE}


def rate(matchers="", metric="http_requests_total", by="instance", window="2m", function="rate"):
    return f"sum by ({by}) ({function}({metric}{{{matchers}}}[{window}]))"


def share(matchers="", errors='code=~"5.."', **options):
    return f"{rate(','.join(filter(None, [errors, matchers])), **options)} / {rate(matchers, **options)}"


def alert(expression, *more, **fields):
    return json.dumps({"groups": [{"rules": [{"alert": "A", "expr": expression, **fields}, *more]}]})


BAD, GOOD, ALL = rate('code=~"5.."'), rate('code!~"5.."'), rate()
RAW_BAD, RAW_ALL = 'rate(http_requests_total{code=~"5.."}[2m])', "rate(http_requests_total[2m])"
P75 = f"histogram_quantile(0.75, {rate(metric='http_duration_milliseconds_bucket', by='le, pod')})"
FAST = rate('le="0.5"', "http_duration_seconds_bucket") + " / " + rate(metric="http_duration_seconds_count")
TENTH, SLOW = Threshold(0.1, 120.0), Threshold(0.25, 120.0, slower_than_s=0.5)
OF_SERVICE = replace(TENTH, per_server=False)


@pytest.mark.parametrize(
    ("expression", "rule"),
    [
        (f"{share()} > 0.1", TENTH),
        (f"{share()} > (1 * (1-0.9))", TENTH),
        (f"{share()} > (1 - 0.999) * 1e2  # 100 budgets", TENTH),
        (f"10 < 100 * {share()}", TENTH),
        (f"{BAD} > 0.1 * {ALL}", TENTH),
        (f"{GOOD} / {ALL} < 0.9", TENTH),
        (f"1 - {GOOD} / {ALL} > 0.1", TENTH),
        (f"{BAD} / ({BAD} + {GOOD}) > 0.1", TENTH),
        (f"{BAD} / {GOOD} > 1 / 9", TENTH),
        (f"({BAD} or vector(0)) / ({ALL} > 0) > 0.1", TENTH),
        (f"{BAD} / clamp_min({ALL}, 1e-9) > 0.1", TENTH),
        (f"max({share()}) > 0.1", TENTH),
        (f"{rate(metric='http_errors_total')} / {ALL} > 0.1", TENTH),
        (share(errors='grpc_code!="OK"', metric="grpc_server_handled_total") + " > 0.1", TENTH),
        (f"{share(by='job')} > .1", OF_SERVICE),
        (f"{share(by='')} > .1", replace(OF_SERVICE, per_service=False)),
        (f"{share(metric='traefik_service_requests_total', by='instance, service')} > .1", OF_SERVICE),
        (f"{share(metric='nginx_http_requests_total')} > .1", replace(OF_SERVICE, per_service=False)),
        (f"{share(metric='haproxy_server_http_responses_total', by='server')} > .1", TENTH),
        (
            share('reporter="source"', metric="istio_requests_total", by="pod, destination_service") + " > .1",
            OF_SERVICE,
        ),
        (f"{RAW_BAD} / {RAW_ALL} > 0.1", Threshold(0.0, 120.0)),  # each status is divided by itself
        (f"{BAD} * 60 > 120", Threshold(2.0, 120.0, is_share=False)),
        (rate('code=~"5.."', function="increase") + " >= 60", Threshold(0.5, 120.0, is_share=False, inclusive=True)),
        (f"{P75} > 500", SLOW),
        (f"{P75} / 1000 > 0.5", SLOW),
        (f"{FAST} < 0.75", SLOW),
        ('http_seconds{quantile="0.5"} > 2', Threshold(0.5, 300.0, slower_than_s=2.0)),
        (f"{ALL} > 1 and {share()} > 0.1", Combination(((MinimumTraffic(1.0, 120.0), TENTH),))),
        (
            f"{share()} > 0.1 and {share(window='1h')} > 0.1 or {share()} > 0.5",
            Combination(((TENTH, Threshold(0.1, 3600.0)), (Threshold(0.5, 120.0),))),
        ),
    ],
)
def test_an_alert_is_read_by_its_meaning(expression, rule):
    """Every way to write a limit gives the same rule, for the servers that its labels distinguish."""
    assert rule_in(alert(expression, **{"for": "5m"})) == replace(rule, for_s=300.0)


def test_recording_rules_are_chosen_by_their_labels():
    """Generators of objectives give all services' rules one name; other matchers reach the recorded series."""
    records = [
        {"record": "slo:ratio", "expr": share(window=window), "labels": {"slo": name}}
        for name, window in (("a", "1h"), ("b", "2m"))
    ]
    assert rule_in(alert('max(slo:ratio{slo="b"} > (100 * 0.001)) without (window)', *records)) == TENTH
    by_code = {"record": "a:rate", "expr": rate(by="instance, code")}
    assert (
        rule_in(alert('sum by (instance) (a:rate{code=~"5.."}) / sum by (instance) (a:rate) > 0.1', by_code)) == TENTH
    )


@pytest.mark.parametrize(
    ("expression", "reason"),
    [
        (f"{share()} > 5", "not an upper limit"),
        (f"{share()} < 0.1", "not an upper limit"),
        (f"{share()} > 0.1 unless {ALL} < 1", "`unless`"),
        (f"{share()} > 0.1 and on () hour() > 8", "`hour`"),
        (f"{share()} > bool 0.1", "`bool`"),
        (f"avg({share()}) > 0.1", "`avg`"),
        (f"min_over_time(({share()})[5m:]) > 0.1", "`min_over_time`"),
        (f"{BAD} > 2 * sum by (instance) (rate(http_requests_total[2m] offset 1d))", "`offset`"),
        (f"{BAD} / {rate(window='1h')} > 0.1", "different windows"),
        (f"{BAD} / {rate(by='job')} > 0.1", "different labels"),
        (f"{BAD} / " + rate('job="a"') + " > 0.1", "different servers"),
        (share('handler="/pay"') + " > 0.1", 'only the requests with handler="/pay"'),
        (share(errors='code=~"4.."') + " > 0.1", "neither the failed"),
        (share(errors='code="503"') + " > 0.1", "neither the failed"),
        (share('job=~"(a+)+b"') + " > 0.1", "too complex"),
        (f"{share(metric='http_client_requests_total')} > 0.1", "answers of servers"),
        (f"{rate(metric='http_seconds_sum')} / {rate(metric='http_seconds_count')} > 1", "mean duration"),
        (f"histogram_quantile(0.9, {rate(metric='http_duration_bucket', by='le')}) > 1", "no unit"),
        ("job:http_errors:ratio > 0.1", "not in this file"),
        (f"{ALL} > 100", "all requests"),
        (f"{share()} > 1 / 0", "division by zero"),
        (f"{share()} > $limit", "not valid PromQL"),
        ("(" * 1000 + "1" + ")" * 1000, "operators"),
    ],
)
def test_an_alert_that_is_not_understood_completely_is_named(expression, reason):
    """No part of it is replayed, and the other alerts of the file are."""
    file = parse_rules(
        alert(expression, {"alert": "B", "expr": f"{share()} > 0.1"}, {"alert": "C", "expr": "up == 0"}), "file"
    )
    assert ([own.names[0] for own in file.rules], file.other_alerts) == (["B"], ["C"])
    (left_out,) = file.left_out
    assert left_out.reason.startswith("A: ")
    assert reason in left_out.reason


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("backend a\n server s h:1 track other/s", "not in this file"),
        ("backend a\n server s h:1 track t\n server t h:1 track s", "track each other"),
        ("backend a\n.if defined(A)\n option httpchk\n.endif\n server s h:1 check", "`.if`"),
        ("backend a from base\n server s h:1", "`defaults base`"),
        ('backend a\n option httpchk GET "$PAGE"\n server s h:1 check', "variable"),
        ("upstream a { server b max_fails=$N; }", "max_fails: expected a whole number"),
        ("upstream a { server b;", "braces"),
        ("# configuration file /a/b:\ninclude b;\nserver {}", "include each other"),
        ("outlier_detection: {enforcing_success_rate: 50}", "only 0 and 100"),
        ("{host: a, subsets: [trafficPolicy: {outlierDetection: {interval: 1s}}]}", "only in `subsets`"),
    ],
)
def test_a_rule_that_is_not_understood_is_refused_with_the_reason(text, reason):
    """Nothing is replayed in its place."""
    with pytest.raises(ConfigInvalidError, match=reason):
        parse_rules(text, "file")


def coverage(text, services):
    """The servers that the file's rules get in a past with two servers of each service, and the notes."""
    nodes = [f"{service}-{number}".replace("all", "web") for service in services for number in (1, 2)]
    counts, own = np.ones((len(nodes), 2), np.float32), [service for service in services for _ in (1, 2)]
    traffic = Traffic(nodes, own, np.arange(3.0), counts, counts, counts, np.zeros(len(nodes)), counts < 0)
    rows, notes = own_rules(traffic, parse_rules(text, "file"))
    return [[nodes[at] for at in servers] for row in rows for _, servers in row.parts], "\n".join(notes)


LOGIN = "- {name: login, outlier_detection: {max_ejection_percent: 50}}\n"
SHOP = [["shop-1", "shop-2"]]


@pytest.mark.parametrize(
    ("text", "services", "servers", "note"),
    [
        (LOGIN, ["shop"], [], "is for login, and this history has shop"),
        (LOGIN, ["shop", "login"], [["login-1", "login-2"]], "no rule that is replayed for shop"),
        (LOGIN, ["all"], [["web-1", "web-2"]], "taken to be those of login"),
        (f"{LOGIN}- {{name: other, type: EDS}}", ["all"], [], "is for login, other"),
        (f"{LOGIN}- {{name: web, type: EDS}}", ["all"], [], "only for login"),
        ("{metadata: {name: shop}, spec: {host: login, trafficPolicy: {outlierDetection: {}}}}", ["shop"], [], "login"),
        ("{host: '*.local', trafficPolicy: {outlierDetection: {}}}", ["shop"], SHOP, ""),
        ("{metadata: {name: login}, spec: {containers: [readinessProbe: {exec: {}}]}}", ["shop"], [], "login"),
        ("backend a\n server shop-1 h:1\n server shop-2 h:2 check", ["shop"], [["shop-1"], ["shop-2"]], "different"),
        (alert(share('job="login"') + " > 0.1"), ["shop"], [], 'job="login"'),
        (alert(share('job=~"sh.+"') + " > 0.1"), ["shop", "api"], SHOP, "does not select api"),
        (alert(share('job!="api"') + " > 0.1"), ["shop", "api"], SHOP, "does not select api"),
        (alert(share('instance="shop-2"') + " > 0.1"), ["shop"], [["shop-2"]], "read from http_requests_total"),
        (alert(share('env="prod"') + " > 0.1"), ["shop"], SHOP, 'assumed to have env="prod"'),
        (alert(share(metric="apiserver_request_total") + " > 0.1"), ["shop"], [], "apiserver"),
    ],
)
def test_a_rule_applies_only_to_the_servers_that_it_covers(text, services, servers, note):
    """A past without names borrows a file's only rule, and a note says so."""
    covered, notes = coverage(text, services)
    assert covered == servers
    assert note in notes


def test_the_parser_of_promql_is_loaded_only_for_alerts():
    """Other files, and all other commands, do not wait for it."""
    program = (
        "import sys, controller.commands.backtest, controller.backtest.rules.files as files;"
        "files.parse_rules('backend a\\n server s h:1', 'file');"
        "sys.exit('promql_parser' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@given(st.integers(1, 999), st.lists(st.tuples(st.sampled_from("+-*/"), st.integers(1, 50)), max_size=4), st.booleans())
def test_the_same_arithmetic_on_both_sides_changes_no_limit(thousandths, steps, is_mirrored):
    """The limit is that of the plain alert."""
    sides = [share(), str(thousandths / 1000)]
    for symbol, number in steps:
        sides = [f"({side}) {symbol} {number}" for side in sides]
    expression = " < ".join(reversed(sides)) if is_mirrored else " > ".join(sides)
    assert rule_in(alert(expression)).limit == pytest.approx(thousandths / 1000)


@given(st.lists(st.tuples(st.sampled_from(["default-server", "server", "own"]), st.integers(1, 9)), max_size=8))
def test_a_server_of_haproxy_has_the_settings_of_the_lines_above_it(lines):
    """Its own settings go before those of the latest `default-server`."""
    text, usual, expected = "backend a\n server first h:1 check\n", 3, {"first": 3}
    for number, (kind, fall) in enumerate(lines):
        if kind == "default-server":
            text, usual = f"{text}\tdefault-server fall {fall} # fall 99\n", fall
        else:
            text += f" server s{number} h{number}:1 check {f'fall {fall}' if kind == 'own' else ''}\n"
            expected[f"s{number}"] = fall if kind == "own" else usual
    (found,) = parse_rules(text, "file").rules
    assert {name: found.by_server.get(name, found.rule).fall for name in expected} == expected


@given(st.lists(st.sampled_from([None, *MaxFails.STATUSES]), min_size=3, max_size=3), st.randoms())
def test_the_innermost_setting_of_nginx_applies_wherever_it_stands(codes, random):
    """The order in a block, line breaks and comments change nothing."""
    text = "proxy_pass http://shop ;"
    for code, block in zip(codes, ("location /", "server", "http"), strict=True):
        parts = [text, f"proxy_next_upstream error http_{code} ;" if code else "", UPSTREAM if block == "http" else ""]
        text = f"{block} {{ {' '.join(random.sample(parts, 3))} }}"
    text = text.replace(" ;", random.choice([";", "\r\n;", "; # } proxy_next_upstream off;\n"]))
    assert rule_in(text).statuses == tuple(filter(None, codes))[:1]


WORDS = {
    "haproxy": "backend listen defaults from server server-template default-server check track a/s a s h:1 1-3 port "
    'inter fall option httpchk no timeout http-check send uri observe layer7 on-error setenv $a .if 0 ² 5s " # \n \n',
    "nginx": 'upstream a server location / { } ; max_fails=1 fail_timeout= backup include proxy_pass http://a " # \n',
    "yaml": "outlier_detection: trafficPolicy: containers: readinessProbe: httpGet: name: host: type: subsets: "
    "interval: alert: expr: record: labels: for: metadata: { } [ ] , 1 1s a null \n",
}


@pytest.mark.parametrize("kind", WORDS)
@given(data=st.data())
def test_any_text_gives_rules_or_a_refusal(kind, data):
    """No other error leaves the readers, and each rule can be put in words."""
    start = {"haproxy": "backend a\n", "nginx": "upstream a { server b; }", "yaml": ""}[kind]
    text = start + " ".join(data.draw(st.lists(st.sampled_from(WORDS[kind].split(" ")), max_size=30)))
    with suppress(ConfigInvalidError):
        assert all(str(own.rule) for own in parse_rules(text, "file").rules)


EXPRESSIONS = st.recursive(
    st.sampled_from([BAD, GOOD, ALL, RAW_BAD, P75, FAST, share(), "0", "0.5", "100", "Inf", "NaN", "a:b", "vector(0)"]),
    lambda inner: st.one_of(
        st.builds(
            "({}) {} ({})".format, inner, st.sampled_from(["+", "-", "*", "/", "^", ">", "<=", "and", "or"]), inner
        ),
        st.builds("{}({})".format, st.sampled_from(["sum", "max", "-", "scalar"]), inner),
    ),
    max_leaves=6,
)


@given(EXPRESSIONS, EXPRESSIONS)
def test_any_expression_gives_a_possible_limit_or_a_refusal(expression, recorded):
    """A share is between 0 and 1, also with recording rules that use themselves."""
    with suppress(ConfigInvalidError):
        rule = rule_in(alert(f"({expression}) > 0.1", {"record": "a:b", "expr": recorded}))
        for limit in [rule] if isinstance(rule, Threshold) else [own for part in rule.alternatives for own in part]:
            assert isinstance(limit, MinimumTraffic) or 0 <= limit.limit <= (1 if limit.is_share else 1e300)


def rules_of_main_file(folder, include):
    main = folder / "nginx.conf"
    main.write_text(f"user www-data;\nevents {{\n}}\nhttp {{\n\tproxy_read_timeout 5;\n\tinclude {include};\n}}\n")
    return parse_rules(main.read_text(), str(main))


@pytest.mark.parametrize("include", ["sites/*", "{}/sites/*", "sites/shop"])
def test_the_included_files_of_nginx_are_read(tmp_path, include):
    """Debian's main file has neither an upstream nor a server."""
    (tmp_path / "sites").mkdir()
    (tmp_path / "sites/shop").write_text(f"{UPSTREAM} server {{ include retry.conf; include none; {LOCATION} }}")
    (tmp_path / "retry.conf").write_text("proxy_next_upstream error http_503;")
    (found,) = rules_of_main_file(tmp_path, include.format(tmp_path)).rules
    assert found.rule == MaxFails(3, 30.0, (503,), 5.0)


@pytest.mark.parametrize("include", ["sites/*", "shop.conf", "nginx.conf"])
def test_included_files_that_cannot_be_read_are_named(tmp_path, include):
    """The remedy for a copy from another machine is `nginx -T`."""
    with pytest.raises(ConfigInvalidError, match=rf"cannot read \S*{include[:5]}.*nginx -T"):
        rules_of_main_file(tmp_path, include)
