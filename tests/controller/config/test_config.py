"""Configuration: layers, problems, effective values and the generated reference."""

import tomllib

import pytest

from controller.balancers.settings import KINDS
from controller.config import reference
from controller.config.loader import Source, effective, fingerprint, load, values
from controller.config.policies import governor_settings
from controller.config.secrets import parse_headers, plant_headers, secret
from controller.config.service_texts import annotation_problem, service_settings
from controller.config.settings import Config, PlantSettings
from controller.runtime.settings_section import as_table
from metrics.errors import ConfigInvalidError
from metrics.kpi import CATALOGUE
from metrics.well_defaults import GRAVITY_CRITICAL
from state.nodes.isolation import IsolationPolicy, Mode
from state.qecs.declarations import ClusterPolicy
from testbed.repository import DOCS


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    """Ignore any iace.toml of the working directory."""
    monkeypatch.chdir(tmp_path)


def write(path, text):
    path.write_text(text, encoding="utf-8")
    return path


def problems(path=None, overrides=None, environ=None):
    with pytest.raises(ConfigInvalidError) as caught:
        load(path, overrides or {}, environ or {})
    return list(caught.value.problems)


def test_flags_override_variables_and_variables_the_file(tmp_path):
    """Each layer overrides single keys of the previous one."""
    path = write(tmp_path / "a.toml", "[plant]\nnodes = 10\nseed = 1\n[schedule]\nticks = 7\n")
    environ = {"IACE_PLANT__NODES": "20", "IACE_PLANT__SEED": "2"}
    config = load(path, {"plant": {"nodes": 30, "seed": None}}, environ)
    assert (config.plant.nodes, config.plant.seed, config.schedule.ticks) == (30, 2, 7)


def test_the_file_is_found_by_variable_or_in_the_working_directory(tmp_path):
    """IACE_CONFIG names the file, else it is iace.toml in the working directory."""
    write(tmp_path / "iace.toml", "[plant]\nseed = 3\n")
    other = write(tmp_path / "other.toml", "[plant]\nseed = 4\n")
    assert load(None, {}, {}).plant.seed == 3
    assert load(None, {}, {"IACE_CONFIG": str(other)}).plant.seed == 4
    assert load(None, {}, {"IACE_CONFIG": ""}).plant.seed == 3


def test_variables_are_read_by_the_type_of_their_setting():
    """Text becomes numbers, truth values and nested KPI limits; an empty variable counts as not set.

    Line ends, which come from files and secrets, do not count.
    """
    environ = {
        "IACE_PLANT__CLUSTERS": "4",
        "IACE_PLANT__PROBE_SENDER": "42\r",
        "IACE_PLANT__KIND": "http\n",
        "IACE_HEALING__ENABLED": "false",
        "IACE_KPI__COHERENCE__HEALTHY": "0.92",
        "IACE_PLANT__URL": "http://127.0.0.1:1\n",
        "IACE_PLANT__TOKEN_FILE": "\n",
        "IACE_TEST_ANYTHING": "x",
        "PATH": "/bin",
    }
    config = load(None, {}, environ)
    assert (config.plant.clusters, config.plant.probe_sender, config.healing.enabled) == (4, "42", False)
    assert config.catalogue()["coherence"].limit.healthy == 0.92
    assert (config.plant.kind, config.plant.url, config.plant.token_file) == ("http", "http://127.0.0.1:1", None)


@pytest.mark.parametrize("service", ["IACE", "IACE_API", "IACE_PLANT_2"])
def test_variables_of_a_kubernetes_service_are_ignored(service):
    """Those for a Service named iace or iace-… are ignored, and a misspelt setting is refused."""
    injected = {
        "SERVICE_HOST": "10.0.0.1",
        "SERVICE_PORT_HTTP_API": "8470",
        "PORT": "tcp://10.0.0.1:8470",
        "PORT_8470_TCP_PROTO": "tcp",
        "PORT_8470_TCP_ADDR": "10.0.0.1",
    }
    environ = {f"{service}_{name}": value for name, value in injected.items()}
    assert load(None, {}, environ) == Config()
    (problem,) = problems(environ={**environ, "IACE_API_PORT": "8471"})
    assert problem.startswith("IACE_API_PORT: no such setting; did you mean IACE_API__PORT?")


def test_all_problems_are_reported_together(tmp_path):
    """Invalid fields, unknown keys and variables are in one list, with path and source; then come violated rules."""
    path = write(
        tmp_path / "bad.toml",
        '[plant]\nkind = "http"\nnodes = "7"\nseed = true\n[isolation]\nquorom = 3\nfraction_max = nan\n'
        "[grafana]\nurl = 1\n",
    )
    source = f"(in {path})"
    assert problems(path, {"healing": {"step": 0.5}}, {"IACE_PLANT__NODE": "3", "IACE_SCHEDULE__TICKS": "abc"}) == [
        f"plant.nodes: should be a valid integer, not '7' {source}",
        f"plant.seed: should be a valid integer, not True {source}",
        "schedule.ticks: should be a valid integer, not 'abc' (from IACE_SCHEDULE__TICKS)",
        f"isolation.fraction_max: should be a finite number, not nan {source}",
        f"isolation.quorom: unknown key; did you mean quorum? {source}",
        "healing.step: should be greater than 1, not 0.5 (from the command line)",
        f"grafana: unknown key; there are {', '.join(Config.model_fields)} {source}",
        "IACE_PLANT__NODE: no such setting; did you mean IACE_PLANT__NODES?",
    ]
    write(path, '[plant]\nkind = "http"\n[isolation]\nreadmit_gravity = 2\n[kpi.nope]\nhealthy = 1\n')
    assert [text.partition(":")[0] for text in problems(path)] == ["plant.url", "isolation.readmit_gravity", "kpi.nope"]


INVALID = """
plant.nodes = 4 | plant.nodes: should be greater than or equal to 5, not 4
plant = {nodes = 9, clusters = 4} | plant.clusters: 4 is too many: 9 nodes are enough for 3 clusters
plant = {nodes = "x", clusters = 40} | plant.nodes: should be a valid integer
plant.kind = "replay" | plant.recording: is needed with plant.kind
plant = {kind = "http", url = "ftp://h"} | plant.url: it must begin with http:// or https://
plant = {kind = "http", url = "http://h:99999"} | plant.url: it is not a URL
plant = {kind = "http", url = "http://me:hunter2@h/"} | plant.url: it must not contain credentials
plant = {user = "a", token_file = "t"} | plant.user: cannot be sent together with plant.token_file
plant.password_file = "p" | plant.user: is needed with plant.password_file
plant.headers = {authorization = "hunter2"} | plant.headers: authorization must not be in the configuration
plant.headers = {a = "1\\nb: 2"} | plant.headers: 'a' is not a valid header
isolation.ttl_s = 10.0 | isolation.ttl_s: 10.0 must be above isolation.verify_s
isolation.evidence_nodes_min = 51 | isolation.evidence_nodes_min: 51 is more than the 50 nodes of the plant
kpi.coherence.healthy = 0.8 | kpi.coherence: critical (0.85) must not be above healthy (0.8)
bogus.a = 1 | bogus: unknown key; there are plant, fleet, schedule
api.tls_cert_file = "c" | api.tls_cert_file: api.tls_cert_file and api.tls_key_file must be set together
api.cors_origins = ["https://a.example/path"] | api.cors_origins: entry 1 is not an origin
influxdb.url = "http://me:hunter2@h:8086" | influxdb.url: it must not contain credentials
influxdb.base_time = "noon" | influxdb.base_time: 'noon' is not an ISO 8601 time
services.shop = "observe" | services.shop: should be a table, not 'observe'
services."a.b".mode = "x" | services.a.b.mode: should be 'observe', 'approve' or 'act', not 'x' (in
services."a.b".isolation.quorom = 2 | services.a.b.isolation.quorom: unknown key; did you mean
services.shop.isolation.confirm_ticks = 2 | services.shop.isolation.confirm_ticks: applies to all services: set it below
services.a.b.mode = "act" | services.a.b: unknown key; a name with dots needs quotes: [services."a
"""


@pytest.mark.parametrize("case", INVALID.strip().splitlines())
def test_an_invalid_setting_is_refused(tmp_path, case):
    """One invalid setting is one problem with the allowed values, and without a secret.

    A rule that would need the invalid value is not reported as well.
    """
    text, _, expected = case.partition(" | ")
    (problem,) = problems(write(tmp_path / "iace.toml", text))
    assert problem.startswith(expected)
    assert "hunter2" not in problem


@pytest.mark.parametrize("flags", [{}, {"url": "http://127.0.0.1:1"}])
def test_a_flag_does_not_hide_a_value_where_the_file_needs_a_table(tmp_path, flags):
    """The value is reported, and where it stands."""
    path = tmp_path / "iace.toml"
    path.write_text('plant = "fleet"\n')
    with pytest.raises(ConfigInvalidError) as refusal:
        load(path, {"plant": flags}, {})
    assert refusal.value.problems == (f"plant: should be a table, not 'fleet' (in {path})",)


def test_a_shared_journal_needs_a_shared_plant():
    """Controllers share no embedded plant; a fleet needs a name, and the address must not contain a password."""

    def problems_with(journal="host=db", **plant):
        reported = problems(overrides={"plant": plant, "journal": {"url": journal}})
        return next(text for text in reported if text.startswith("journal.url: "))

    assert "not embedded" in problems_with()
    assert "needs journal.name for a fleet" in problems_with(kind="fleet", url="http://prometheus:9090")
    secret = problems_with("host=db password=hunter2", kind="http", url="http://h")
    assert "password file" in secret
    assert "hunter2" not in secret


def test_an_unusable_file_has_its_own_message(tmp_path):
    """That applies to a missing file, a directory, invalid TOML (with its line) and binary data."""
    assert problems(tmp_path / "none.toml") == ["the file does not exist; to use the defaults, create an empty one"]
    assert problems(tmp_path) == ["cannot be read: Is a directory"]
    broken = write(tmp_path / "broken.toml", "[plant]\nnodes = = 3\n")
    assert problems(broken) == ["invalid TOML: Invalid value (at line 2, column 9)"]
    (tmp_path / "bytes.toml").write_bytes("[plant]\n# für alle\n".encode("cp1252"))
    message = "cannot be read: line 2 is not UTF-8 text (byte 0xfc): save the file as UTF-8"
    assert problems(tmp_path / "bytes.toml") == [message]
    assert problems(write(tmp_path / "huge.toml", "#" * 1_000_001))[0].startswith("expected at most 1000000 bytes")
    deep = write(tmp_path / "deep.toml", "a = " + "[" * 100_000)
    assert problems(deep) == ["it is nested too deeply: at most 100 levels are read"]


def test_an_unreadable_file_is_an_error(tmp_path):
    """Only without an iace.toml the defaults apply."""
    (tmp_path / "iace.toml").symlink_to("iace.toml")
    assert problems() == ["cannot be read: Too many levels of symbolic links"]


def test_a_deleted_file_is_an_error(tmp_path):
    """Once read, the configuration file is required; before that it may be created later."""
    file = tmp_path / "iace.toml"
    source = Source(None, {}, {})
    assert source.load() == Config()
    write(file, "[isolation]\nquorum = 4\n")
    assert source.load().isolation.quorum == 4
    file.unlink()
    with pytest.raises(ConfigInvalidError, match="does not exist; to use the defaults, create an empty one"):
        source.load()
    write(file, "")
    assert source.load() == Config()


def test_some_defaults_depend_on_the_kind_of_plant():
    """Probes, faults, corrections and preventive trials are allowed by default only on an embedded plant."""
    embedded = load(None, {}, {})
    remote = load(None, {"plant": {"kind": "http", "url": "http://127.0.0.1:8080"}}, {})
    explicit = load(None, {"plant": {"kind": "http", "url": "http://h", "allow_probes": True}}, {})
    for config, expected in ((embedded, True), (remote, False)):
        assert config.plant.allow_probes is expected
        assert config.plant.allow_fault_injection is expected
        assert config.auto_apply is expected
        assert config.preventive is expected
    assert explicit.plant.allow_probes
    assert not explicit.plant.allow_fault_injection


def test_effective_values_can_be_loaded_again(tmp_path):
    """`effective` prints TOML that gives the same decisions when it is loaded; unset values are comments."""
    config = load(None, {"plant": {"nodes": 9, "clusters": 3}, "kpi": {"rsi": {"healthy": 0.7}}}, {})
    text = effective(config)
    reloaded = load(write(tmp_path / "again.toml", text), {}, {})
    assert values(reloaded) == values(config)
    assert fingerprint(reloaded) == fingerprint(config)
    assert "# url is not set" in text
    assert tomllib.loads(text)["plant"]["allow_probes"] is True


def test_the_fingerprint_depends_only_on_settings_for_decisions():
    """Another limit changes it; another log level, address or token file does not."""
    base = fingerprint(load(None, {}, {}))
    assert len(base) == 64
    assert fingerprint(load(None, {"isolation": {"quorum": 4}}, {})) != base
    assert fingerprint(load(None, {"kpi": {"rsi": {"healthy": 0.7}}}, {})) != base
    assert fingerprint(load(None, {"log": {"level": "debug"}, "store": {"flush_ticks": 1}}, {})) == base
    assert fingerprint(load(None, {"plant": {"url": "http://h:1"}}, {})) == base
    assert fingerprint(load(None, {"api": {"port": 1}}, {"IACE_API": "http://h", "IACE_TOKEN": "x"})) == base
    assert fingerprint(load(None, {"plant": {"allow_probes": True}}, {})) == base


def test_the_token_comes_from_its_file(tmp_path):
    """A token file contains one token; a missing or empty file, or one with more text, is a problem."""
    path = write(tmp_path / "token", "s3cret\n")
    config = load(None, {"plant": {"token_file": str(path)}}, {})
    assert secret("plant.token_file", config.plant.token_file) == "s3cret"
    assert secret("plant.token_file", load(None, {}, {}).plant.token_file) is None
    assert "s3cret" not in effective(config)
    for text in ("", "two words", "a\x00b", "x" * 1_000_001):
        write(path, text)
        with pytest.raises(ConfigInvalidError, match="expected a file with one token and nothing else"):
            secret("plant.token_file", config.plant.token_file)
    path.unlink()
    with pytest.raises(ConfigInvalidError, match="No such file"):
        secret("plant.token_file", config.plant.token_file)


@pytest.mark.parametrize(
    ("raw", "token"),
    [
        (b'"s3cret"\n', "s3cret"),
        (b"\xef\xbb\xbfs3cret\r\n", "s3cret"),
        (b"IACE_TOKEN=s3cret\n", "s3cret"),
        (b"# of the plant\nexport TOKEN='s3cret'\n", "s3cret"),
        (b"Bearer s3cret\n", "s3cret"),
        (b"bXkgdG9rZW4=", "bXkgdG9rZW4="),
        (b"bXkgdG9rZQ==", "bXkgdG9rZQ=="),
        (b'"', '"'),
    ],
)
def test_a_token_file_may_have_quotes_and_a_name(tmp_path, raw, token):
    """Quotes, a byte-order mark or a name before the token do not belong to it, and what only looks so does."""
    (tmp_path / "token").write_bytes(raw)
    assert secret("plant.token_file", tmp_path / "token") == token


@pytest.mark.parametrize(
    "text",
    [
        "https://a.example,https://b.example",
        "https://a.example, https://b.example,",
        '["https://a.example", "https://b.example"]',
    ],
)
def test_a_list_can_be_given_by_a_variable(text):
    """Every setting that is a list accepts JSON, or commas."""
    expected = ("https://a.example", "https://b.example")
    assert load(None, {}, {"IACE_API__CORS_ORIGINS": text}).api.cors_origins == expected
    assert load(None, {}, {"IACE_FLEET__NODE": "host, port"}).fleet.node == ("host", "port")
    assert load(None, {}, {"IACE_FLEET__GROUP": "zone"}).fleet.group == ("zone",)
    with pytest.raises(ConfigInvalidError, match=r"api\.cors_origins: .*IACE_API__CORS_ORIGINS"):
        load(None, {}, {"IACE_API__CORS_ORIGINS": '["https://a.example"'})


def test_defaults_equal_those_of_the_policies():
    """Without file, variables and flags every setting has its default, which the policies share."""
    config = load(None, {}, {})
    assert config == Config()
    settings = governor_settings(config, dry_run=False, daemon=False)
    assert settings.isolation == IsolationPolicy()
    assert settings.healing == ClusterPolicy()
    assert config.gravity.critical == GRAVITY_CRITICAL
    assert config.catalogue() == dict(CATALOGUE)


def test_the_reference_page_is_current():
    """docs/configuration.md equals the output of controller/config/reference.py."""
    assert (DOCS / "configuration.md").read_text(encoding="utf-8") == reference.reference()
    for kind in KINDS:
        page = (DOCS / "balancers" / f"{kind}.md").read_text(encoding="utf-8")
        assert page == reference.with_settings(page, kind)


def test_every_setting_is_explained():
    """Every setting has a description, and every number a unit."""
    for section, field in Config.model_fields.items():
        if section == "kpi":
            continue
        model = as_table(field.annotation).model
        texts = reference.descriptions(model)
        for key, item in model.model_fields.items():
            assert texts[key].endswith("."), f"{section}.{key}"
            if item.annotation in (int, float) and key != "seed":
                assert item.json_schema_extra["unit"], f"{section}.{key}"


def test_a_service_can_have_separate_settings(tmp_path):
    """An exact name has priority over a pattern, a long pattern over a short one, and the rest is as common."""
    file = tmp_path / "iace.toml"
    file.write_text(
        '[isolation]\nquorum = 2\n[services."*"]\nmode = "observe"\n[services."pay-*"]\nisolation.fraction_max = 0.1\n'
        '[services.shop]\nmode = "approve"\nisolation.fraction_max = 0.2\n'
    )
    config = load(file)
    assert [config.isolation_of(name).fraction_max for name in ("pay-eu", "shop", "search")] == [0.1, 0.2, 0.3]
    assert [config.mode_of(name) for name in ("pay-eu", "shop", "search")] == ["observe", "approve", "observe"]
    assert config.isolation_of("shop").quorum == 2
    assert Config().mode_of("shop") == "act"
    file.write_text(effective(config))
    assert load(file).services == config.services


def test_budgets_fit_the_size_of_a_service():
    """By default one of three servers may be isolated; configured budgets are not changed."""
    own = governor_settings(Config(plant=PlantSettings(kind="fleet")), dry_run=False, daemon=True)
    policy = own.own_isolation
    assert [policy("shop", nodes).quorum for nodes in (3, 4, 5, 50)] == [2, 2, 3, 3]
    assert [policy("shop", nodes).evidence_nodes_min for nodes in (3, 4, 5, 50)] == [3, 3, 4, 5]
    assert all(policy("", nodes) == policy("shop", nodes) for nodes in range(1, 8))


@pytest.mark.parametrize(("counters", "interval_s"), [("true", 1.0), ("false", 15.0)])
def test_a_balancers_counters_are_read_every_second(tmp_path, counters, interval_s):
    """The interval of Prometheus' scrapes, which `iace init` used to write, does not slow them down."""
    fleet = 'kind = "fleet"\nurl = "http://127.0.0.1:9"\n[schedule]\ninterval_s = 15\n'
    fleet += '[fleet.signals.load]\nvalue = "load"'
    balancer = f'[fleet.actuator]\nkind = "haproxy"\nsockets = ["/run/a.sock"]\nbackend = "shop"\ncounters = {counters}'
    assert configured(tmp_path, f"{fleet}\n{balancer}").schedule.interval_s == interval_s


def configured(tmp_path, text):
    return load(write(tmp_path / "iace.toml", f"[plant]\n{text}"), {}, {})


def test_a_renewed_password_is_used(tmp_path):
    """The password is read again from its file, without the last line end."""
    password = tmp_path / "password"
    password.write_text("old secret:ü\n")
    headers = plant_headers(configured(tmp_path, f'user = "iace"\npassword_file = "{password}"').plant)
    assert headers() == {"Authorization": "Basic aWFjZTpvbGQgc2VjcmV0OsO8"}
    password.write_text("new")
    assert headers() == {"Authorization": "Basic aWFjZTpuZXc="}


def test_a_tenant_header_is_sent_with_a_token(tmp_path):
    """Headers are sent as configured, by file or variable, and `iace config show` prints them."""
    token = tmp_path / "token"
    token.write_text("s3cret\n")
    config = configured(tmp_path, f'headers = {{"X-Scope-OrgID" = "shop"}}\ntoken_file = "{token}"')
    assert plant_headers(config.plant)() == {"X-Scope-OrgID": "shop", "Authorization": "Bearer s3cret"}
    (tmp_path / "shown.toml").write_text(effective(config))
    assert load(tmp_path / "shown.toml", {}, {}).plant.headers == config.plant.headers
    by_variable = load(tmp_path / "shown.toml", {}, {"IACE_PLANT__HEADERS": '{"X-Other": "1"}'})
    assert by_variable.plant.headers == {"X-Scope-OrgID": "shop", "X-Other": "1"}
    assert parse_headers(["X-Scope-OrgID: shop", "X-Url:http://a"]) == {
        "X-Scope-OrgID": "shop",
        "X-Url": "http://a",
    }


def test_a_password_file_must_have_one_password(tmp_path):
    """Empty, longer and missing files are reported at the start."""
    plant = configured(tmp_path, f'user = "iace"\npassword_file = "{tmp_path / "p"}"').plant
    for content in (None, "", "a\nb\n"):
        if content is not None:
            (tmp_path / "p").write_text(content)
        with pytest.raises(ConfigInvalidError, match=r"plant\.password_file"):
            plant_headers(plant)


def test_texts_become_settings():
    """Numbers and words are read as in the configuration file, and every problem is reported by its name there."""
    texts = {"mode": "observe", "isolation.fraction_max": "0.2", "isolation.quorum": "2"}
    settings = service_settings(texts, "shop")
    assert (settings.mode, settings.isolation.fraction_max, settings.isolation.quorum) == ("observe", 0.2, 2)
    assert settings.isolation.burst is None
    with pytest.raises(ConfigInvalidError) as wrong:
        service_settings({"mode": "sleep", "isolation.fraction": "0.2"}, "the Service shop")
    assert [problem.partition(":")[0] for problem in wrong.value.problems] == ["mode", "isolation.fraction"]


@pytest.mark.parametrize(
    "texts",
    [
        {"isolation": "0.2", "isolation.quorum": "2"},
        {"isolation.quorum": "2", "isolation": "0.2"},
        {"fleet.bad_min": "9"},
        {"mode": "[" * 5000},
        {"isolation.quorum": "9" * 5000},
    ],
    ids=["value and table", "table and value", "not per Service", "nested", "huge"],
)
def test_impossible_annotations_affect_only_their_service(texts):
    """It is observed, with a message, and the others are governed."""
    config = Config.model_validate({"plant": {"kind": "fleet"}})
    own = governor_settings(config, dry_run=False, daemon=True, at_balancer=lambda: {"shop": texts}).own_isolation
    assert (own("shop", 10).mode, own("api", 10).mode) == (Mode.OBSERVE, Mode.ACT)
    assert annotation_problem("shop", texts).startswith("shop is only observed")
    assert annotation_problem("shop", {"mode": "act"}) == ""


def test_changed_annotations_apply_immediately():
    """They have priority over the service's table, and with an invalid one IACE only observes the service."""
    texts = {"shop": {"isolation.fraction_max": "0.2"}}
    config = Config.model_validate(
        {"plant": {"kind": "fleet"}, "services": {"shop": {"mode": "approve", "isolation": {"quorum": 2}}}}
    )
    own = governor_settings(config, dry_run=False, daemon=True, at_balancer=lambda: texts).own_isolation
    policy = own("shop", 10)
    assert (policy.mode, policy.quorum, policy.fraction_max) == (Mode.APPROVE, 2, 0.2)
    texts["shop"] = {"mode": "act", "isolation.fraction_max": "0.5"}
    assert (own("shop", 10).mode, own("shop", 10).fraction_max) == (Mode.ACT, 0.5)
    texts["shop"] = {"mode": "atc"}
    assert own("shop", 10).mode is Mode.OBSERVE
    assert own("api", 10).mode is Mode.ACT
