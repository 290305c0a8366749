"""The settings of a fleet, and the selectors in them."""

import pytest

from controller.config.changes import changed, fixed
from controller.config.loader import effective, fingerprint, load
from controller.config.settings import Config, PlantSettings
from controller.readers.prometheus.promql import parse_selector, quoted
from controller.readers.prometheus.signal_kinds import make_signal
from controller.sources.settings import FleetSettings
from metrics.errors import ConfigInvalidError

FLEET = """
[plant]
kind = "fleet"
url = "http://127.0.0.1:9090"

[fleet]
group = ["proxy"]

[fleet.signals.errors]
bad = 'haproxy_server_http_responses_total{proxy="shop",code="5xx"}'
of = 'haproxy_server_http_responses_total{proxy="shop"}'

[fleet.signals.slow]
histogram = 'http_request_duration_seconds{job="shop"}'

[fleet.signals.waiting]
value = 'http_requests_in_flight{job="shop"}'

[fleet.actuator]
kind = "haproxy"
sockets = ["/run/haproxy/admin.sock"]
backend = "shop"
"""


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    """Ignore any iace.toml of the working directory."""
    monkeypatch.chdir(tmp_path)


def read(tmp_path, text, environ=None):
    path = tmp_path / "fleet.toml"
    path.write_text(text, encoding="utf-8")
    return load(path, {}, environ or {})


def test_a_service_can_have_separate_limits(tmp_path):
    """The common tables apply to the rest, and signals keep their selectors."""
    own = "[services.search]\nfleet.bad_min = 50.0\nfleet.signals.slow.slower_by_s = 0.3\n"
    config = read(tmp_path, f"{FLEET}{own}[services.'s*']\nfleet.signals.errors.worse_by = 0.1\n")
    search, shop, other = map(config.fleet_of, ("search", "shop", "other"))
    assert (search.bad_min, search.signals["slow"].slower_by_s, search.signals["errors"].worse_by) == (50, 0.3, 0.1)
    assert (shop.bad_min, shop.signals["slow"].slower_by_s, shop.signals["errors"].worse_by) == (5, None, 0.1)
    assert other == config.fleet
    assert search.signals["slow"].histogram == config.fleet.signals["slow"].histogram
    assert read(tmp_path, effective(config)).services == config.services


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("fleet.signals.slwo.worse_by = 0.1", "services.search.fleet.signals.slwo"),
        ("fleet.signals.errors.worse_by = 2.0", "services.search.fleet.signals.errors.worse_by"),
        ("fleet.signals.errors.of = 'r'", "services.search.fleet.signals.errors.of"),
        ("isolation.ttl_s = 5.0", "services.search.isolation.ttl_s: 5.0 must be above isolation.verify_s"),
        ("isolation.backoff_max_s = 5.0", "services.search.isolation.backoff_max_s: 5.0 must be at least"),
    ],
)
def test_impossible_settings_of_a_service_are_refused(tmp_path, setting, expected):
    """With a misspelt signal, for example, the common limits would silently apply."""
    with pytest.raises(ConfigInvalidError) as caught:
        read(tmp_path, f"{FLEET}[services.search]\n{setting}\n")
    (problem,) = caught.value.problems
    assert problem.startswith(expected)


def test_a_fleet_has_more_time_to_connect():
    """Connecting to thousands of servers takes longer; a configured time has priority."""
    fleet = {"kind": "fleet", "url": "http://127.0.0.1:9090"}
    plants = [PlantSettings.model_validate(plant) for plant in ({}, fleet, fleet | {"connect_s": 7.0})]
    assert [plant.connect_s for plant in plants] == [5.0, 30.0, 7.0]


def test_limits_of_a_service_need_a_restart():
    """They are fixed when the plant is created; a service's other settings may change, or be removed, immediately."""
    without, observed, limited = (
        Config.model_validate({"services": {"search": table} if table else {}})
        for table in ({}, {"mode": "observe"}, {"mode": "observe", "fleet": {"bad_min": 9.0}})
    )
    for before, after in ((without, limited), (limited, without)):
        assert [path for path in changed(before, after) if fixed(path)] == ["services.search.fleet.bad_min"]
    assert changed(observed, without) == changed(without, observed) == ("services.search.mode",)
    assert not fixed("services.search.mode")


@pytest.mark.parametrize(
    ("settings", "labels"),
    [
        pytest.param({}, (), id="a single service"),
        pytest.param({"group": ["service", "version"]}, ("service",), id="a group that names services"),
        pytest.param({"group": ["zone", "app", "version"]}, ("zone", "app"), id="services by zone"),
        pytest.param({"group": ["version"]}, (), id="groups of one service"),
        pytest.param({"service": ["team"], "group": ["app"]}, ("team",), id="as configured"),
    ],
)
def test_group_labels_can_separate_services(settings, labels):
    """A configuration with `fleet.group = ["service"]` has services without a change."""
    assert FleetSettings.model_validate(settings).service_labels == labels


def test_a_fleet_needs_a_url_signals_and_an_actuator(tmp_path):
    """The configuration for a HAProxy with its own exporter is valid, with defaults for everything else."""
    config = read(tmp_path, FLEET)
    assert (config.plant.kind, config.fleet.group, config.fleet.node) == ("fleet", ("proxy",), ())
    assert [make_signal(name, signal).worse_by for name, signal in config.fleet.signals.items()] == [0.02, 0.1, 5.0]
    assert config.fleet.actuator.sockets == ("/run/haproxy/admin.sock",)
    assert (config.fleet.bad_min, config.fleet.quiet_check_s) == (5.0, 3600.0)
    assert not config.plant.allow_probes
    assert fingerprint(read(tmp_path, effective(config))) == fingerprint(config)


def test_variables_can_set_nested_settings(tmp_path):
    """A setting of a signal or of the actuator can come from the environment."""
    environ = {
        "IACE_FLEET__ACTUATOR__KIND": "none",
        "IACE_FLEET__SIGNALS__SLOW__WORSE_BY": "0.2",
        "IACE_FLEET__BAD_MIN": "7",
    }
    config = read(tmp_path, FLEET, environ)
    assert (config.fleet.actuator.kind, config.fleet.signals["slow"].worse_by, config.fleet.bad_min) == ("none", 0.2, 7)


POD_SETTINGS = 'namespace = "shop"; selector = "app=shop'
HAPROXY = 'kind = "haproxy"\nsockets = ["/run/haproxy/admin.sock"]\nbackend = "shop"'
# A text above, what replaces it, and the only problem that this causes.
INVALID = """
url = "http://127.0.0.1:9090" | | plant.url: is needed with plant.kind = "fleet", e.g. http://127.0.0.1
"proxy"] | "a b"] | fleet.group: 'a b' is not a label name
"proxy"] | "proxy", "proxy"] | fleet.group: contains a label twice
"proxy"] | 1] | fleet.group.0: should be a valid string, not 1
group = | groups = | fleet.groups: unknown key; did you mean group?
kind = "haproxy" | kind = "iis" | fleet.actuator.kind: should be 'none', 'command', 'envoy'
histogram = | histgram = | fleet.signals.slow.histgram: unknown key; did you mean histogram?
backend = "shop" | | fleet.actuator.backend: needs the name of the backend
sockets = ["/run/haproxy/admin.sock"] | | fleet.actuator.sockets: needs the path of a `stats socket`
signals.slow | signals."a b" | fleet.signals.a b: invalid name: expected letters
value = | times = 2; # | fleet.signals.waiting: has no selector, expected `bad` and `of`
value = | histogram = 'x'; value = | fleet.signals.waiting: has `histogram` and `value`, expected `bad`
histogram = | of = | fleet.signals.slow.bad: is needed with `of`
histogram = | worse_by = 1.0; histogram = | fleet.signals.slow.worse_by: expected a share of requests below 1, got 1.0
'http_request_duration_seconds{ | '{ | fleet.signals.slow.histogram: must begin with the histogram's name
'http_requests_in_flight{ | 'rate(x{ | fleet.signals.waiting.value: expected the end at character 5
HAPROXY | selector = "app=shop" | fleet.actuator.namespace: needs the namespace
HAPROXY | namespace = "shop" | fleet.actuator.selector: needs the labels of the pods
HAPROXY | PODS,iace.dev/serving=yes" | fleet.actuator.selector: must not select by iace.dev/serving
HAPROXY | PODS"; label = "a b" | fleet.actuator.label: 'a b' is not a label of Kubernetes
HAPROXY | PODS"; server = "http://h:1"; context = "prod" | fleet.actuator.server: excludes kubeconfig and context
"""


@pytest.mark.parametrize("case", INVALID.strip().splitlines())
def test_an_invalid_setting_of_a_fleet_is_refused(tmp_path, case):
    """It is one problem with its path and the remedy."""
    old, new, expected = (text.strip() for text in case.split("|"))
    if old == "HAPROXY":
        old, new = HAPROXY, f'kind = "kubernetes"; {new.replace("PODS", POD_SETTINGS)}'
    assert old in FLEET
    with pytest.raises(ConfigInvalidError) as caught:
        read(tmp_path, FLEET.replace(old, new.replace("; ", "\n"), 1))
    (problem,) = caught.value.problems
    assert problem.startswith(expected)


def test_a_fleet_needs_signals(tmp_path):
    """Without signals no server can be assessed; for other systems the section may be empty."""
    with pytest.raises(ConfigInvalidError, match=r"add \[fleet.signals.errors\] with `bad` and `of`"):
        read(tmp_path, '[plant]\nkind = "fleet"\nurl = "http://h:9090"\n')
    assert read(tmp_path, "[fleet]\n").fleet.signals == {}


@pytest.mark.parametrize(
    "text",
    [
        '{job="shop"}',
        'up{job="shop",instance!~"a.*",zone=""}',
        "up{job='it\\'s',path=`C:\\`}",
        'up{path="a}b,c[5m](\\")#"}',
        '{"http.requests","service.name"="shop"}',
    ],
)
def test_a_selector_is_not_changed(text):
    """Names, matchers and quoted texts stay as configured."""
    assert str(parse_selector(text)) == text


def test_blanks_and_a_last_comma_are_removed_from_a_selector():
    """PromQL ignores them."""
    assert str(parse_selector(' up { job = "shop" , }\n')) == 'up{job="shop"}'


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{}",
        "up offset 5m",
        'up{job="a"b"}',
        "up{job=shop}",
        'up{job="a" zone="b"}',
        'up{job="a\nb"}',
        'up{job="a"} # why',
        "up, up",
    ],
)
def test_only_a_single_selector_is_accepted(text):
    """Functions, ranges, modifiers, operators, comments and open quotes are refused with an example."""
    with pytest.raises(ValueError, match="write the selector alone, such as"):
        parse_selector(text)


def test_a_query_with_a_function_is_refused():
    """The message says that IACE adds the rate itself."""
    for text in ("rate(up[5m])", "up[5m]", "sum by (job) (up)"):
        with pytest.raises(ValueError, match="IACE adds rates, sums and windows itself"):
            parse_selector(text)


def test_a_condition_can_be_added_to_a_selector():
    """Another metric's suffix and one more label go where they belong, whatever the text holds."""
    selector = parse_selector('lat{job="a}"}').suffixed("_bucket").where("le", "=", 'a"\\\n')
    assert str(selector) == 'lat_bucket{job="a}",le="a\\"\\\\\\n"}'
    assert str(parse_selector('{"http.lat"}').suffixed("_count")) == '{"http.lat_count"}'
    assert quoted('a"b') == '"a\\"b"'
