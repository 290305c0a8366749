"""The alerting configuration is current, valid and documented, and notifies the right receivers."""

import re
import shutil
import subprocess
import threading
import wsgiref.simple_server
from importlib import import_module
from pathlib import Path

import pytest
import yaml
from night import at_night
from prometheus_client import make_wsgi_app

from controller.cli import main
from controller.views.alerting.alerts import Reader, Severity, by_name
from metrics.export.exporter import EXPORTED, KPI_METRICS, Exporter
from metrics.export.snapshot import Durations, ExportSnapshot, ProblemSample
from metrics.kpi import EVERY_KPI, OWN_KPI, Side
from state.problems.controller_conditions import CHECKS
from state.problems.problem import SubjectKind
from testbed.grafana.dashboards import selectors
from testbed.real import real_servers
from testbed.real.downloads import stack_prometheus
from testbed.real.waiting import until
from testbed.repository import ROOT

PROMETHEUS = ROOT / "prometheus"
RUNBOOKS = ROOT / "docs" / "runbooks"
ALERTS = by_name()


def rules(name):
    """The rules of a file in prometheus/rules, by their names."""
    document = yaml.safe_load((PROMETHEUS / "rules" / name).read_text(encoding="utf-8"))
    return [rule for group in document["groups"] for rule in group["rules"]]


RULES = {rule["alert"]: rule for rule in rules("alerts.yml") if "alert" in rule}
(HELD,) = [rule for rule in rules("alerts.yml") if "record" in rule]
RECORDINGS = [*rules("recording.yml"), HELD]
OF_PROBLEMS = [name for name, rule in RULES.items() if HELD["record"] in rule["expr"]]
LINK = re.compile(r"\]\(([^)\s]+)\)")
SECTIONS = ["Meaning", "Impact", "Diagnosis", "Mitigation"]
OWN_COMMAND = '{{ or $labels.command "iace status" }}'


def run(*command, directory=ROOT):
    result = subprocess.run(command, capture_output=True, text=True, check=False, cwd=directory)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_each_alert_has_its_rule():
    """Prometheus reports the same alerts as `iace status`, with the same severity and summary."""
    assert len(rules("alerts.yml")) == len([*RULES, HELD])
    described = {name: (alert.severity, alert.summary, alert.kpi) for name, alert in ALERTS.items()}
    labels = {name: rule["labels"] for name, rule in RULES.items()}
    for name in ("IaceKpiUnhealthy", "IaceKpiCritical"):  # an owner's KPIs share them, and keep their own label
        labels[name] = {"kpi": "kpi"} | labels[name]
    assert described == {
        name: (labels[name]["severity"], rule["annotations"]["summary"], labels[name].get("kpi", ""))
        for name, rule in RULES.items()
    }
    for name, rule in RULES.items():
        assert rule["annotations"]["command"] in (
            f"iace explain {name}",
            OWN_COMMAND,
            "iace status",
        )
        assert re.fullmatch(rf"http://.+/runbooks/{name}\.md", rule["annotations"]["runbook_url"])


def test_the_rules_can_be_copied_with_another_address(tmp_path):
    """Both files are written to the directory, with a custom address of the runbooks."""
    address = "https://wiki.example/iace/"
    assert main(["alert-rules", str(tmp_path), "--runbooks", address]) == 0
    assert {path.name for path in tmp_path.iterdir()} == {"alerts.yml", "recording.yml"}
    document = yaml.safe_load((tmp_path / "alerts.yml").read_text())
    urls = {
        rule["annotations"]["runbook_url"] for group in document["groups"] for rule in group["rules"] if "alert" in rule
    }
    assert urls == {f"https://wiki.example/iace/{name}.md" for name in ALERTS}


def test_every_limit_of_the_catalogue_has_its_alert():
    """A warning for each healthy limit, a critical alert for each critical one, and none for a KPI without limit."""
    expected = set()
    for kpi in (*EVERY_KPI.values(), OWN_KPI):
        if kpi.limit is not None:
            expected.add((kpi.name, "warning"))
            if kpi.limit.critical is not None:
                expected.add((kpi.name, "critical"))
    assert {(alert.kpi, alert.severity.value) for alert in ALERTS.values() if alert.kpi} == expected
    assert {kpi.name for kpi in EVERY_KPI.values() if kpi.limit} <= set(KPI_METRICS)


def test_no_threshold_of_a_kpi_is_written_into_an_expression():
    """Limits are compared as exported, so expressions contain no numbers of the catalogue."""
    numbers = {
        number
        for rule in (*RECORDINGS, *RULES.values())
        for number in re.findall(r"(?<![\w.])\d+\.\d+(?![\w.])", rule["expr"])
    }
    assert numbers == {"0.5", "0.05", "2.5"}  # shares of a window, of the ticks, and counts: none is a KPI's


@pytest.mark.parametrize("rule", [*RECORDINGS, *RULES.values()], ids=lambda rule: rule.get("record") or rule["alert"])
def test_rules_use_metrics_and_labels_that_exist(rule):
    """Each name is exported or recorded, and each label belongs to the metric or to the scrape."""
    labels = {metric.name: set(metric.labels) for metric in EXPORTED}
    labels["up"] = set()
    recorded = {"kpi", "level", "severity", "plant", "alert"}
    names = {recording["record"] for recording in RECORDINGS}
    used_selectors = selectors(rule["expr"])
    assert used_selectors
    for selector in used_selectors:
        used = {matcher.name for matcher in selector.matchers.matchers} - {"job"}
        assert used <= (recorded if selector.name in names else labels[selector.name])


def test_alerts_use_only_the_daemons_metrics():
    """Old metrics at a Pushgateway do not show the current state of a plant."""
    for name, rule in RULES.items():
        jobs = {str(m.op) + m.value for s in selectors(rule["expr"]) for m in s.matchers.matchers if m.name == "job"}
        is_run = rule["labels"]["scope"] == "run"
        assert jobs == ({"MatchOp.NotEqualiace"} if is_run else {"MatchOp.Equaliace"}), name


# Prometheus' and Alertmanager's own tools


def test_promtool_accepts_rules_and_configuration(need_programs):
    """Rules and configuration pass promtool's checks and lints."""
    need_programs("promtool")
    for name in ("alerts", "recording"):
        run("promtool", "check", "rules", "--lint-fatal", f"prometheus/rules/{name}.yml")
    assert "2 rule files found" in run("promtool", "check", "config", "--lint-fatal", "prometheus/prometheus.yml")


def test_the_targets_of_compose_replace_the_local_ones(need_programs, tmp_path):
    """The folder that the stack mounts over targets/ has the same files, and Prometheus takes them."""
    need_programs("promtool")
    shutil.copytree(PROMETHEUS, tmp_path / "prometheus", dirs_exist_ok=True)
    shutil.copytree(PROMETHEUS / "compose-targets", tmp_path / "prometheus" / "targets", dirs_exist_ok=True)
    names = [{path.name for path in (PROMETHEUS / folder).iterdir()} for folder in ("targets", "compose-targets")]
    assert names[0] == names[1]
    run("promtool", "check", "config", "--lint-fatal", str(tmp_path / "prometheus" / "prometheus.yml"))


def test_amtool_accepts_the_configuration(need_programs):
    """Alertmanager's configuration passes amtool."""
    need_programs("amtool")
    assert "4 receivers" in run("amtool", "check-config", "prometheus/alertmanager.yml")


@pytest.mark.parametrize("severity", [*Severity, None])
def test_alerts_go_to_the_receiver_of_their_severity(severity, need_programs):
    """The severity decides, whatever other labels an alert has; one of other rules, without it, is a warning."""
    need_programs("amtool")
    labels = [f"severity={severity}"] * bool(severity) + ["alertname=IaceX", "job=iace", "instance=one:8470"]
    routed = run("amtool", "config", "routes", "test", "--config.file=prometheus/alertmanager.yml", *labels)
    assert routed.strip() == (severity or Severity.WARNING).value


def test_inhibitions_use_existing_alerts_and_scopes():
    """Alertmanager would ignore a misspelt name silently."""
    text = (PROMETHEUS / "alertmanager.yml").read_text(encoding="utf-8")
    assert set(re.findall(r"Iace\w+", text.partition("inhibit_rules")[2])) <= set(ALERTS)
    assert set(re.findall(r'scope="(\w+)"', text)) <= {rule["labels"]["scope"] for rule in RULES.values()}


@pytest.fixture(scope="module")
def alertmanager(need_programs, tmp_path_factory):
    """A running Alertmanager with the committed configuration."""
    need_programs("prometheus-alertmanager")
    with real_servers.Alertmanager(tmp_path_factory.mktemp("alertmanager"), PROMETHEUS / "alertmanager.yml") as server:
        yield server


def of_rule(name, **labels):
    """The labels of one of IACE's alerts, as Prometheus sends them."""
    return {key: value for key, value in ({"alertname": name} | RULES[name]["labels"] | labels).items() if value}


INHIBITED = [
    ("IaceControllerAbsent", {"instance": ""}, "IaceNodeIsolated", {"node": "n1"}),
    ("IacePlantDown", {}, "IaceObservationStale", {}),
    ("IacePlantDown", {}, "IaceCoherenceUnhealthy", {}),
    ("IacePlantDown", {}, "IaceNobodyJudged", {}),
    ("IacePlantDown", {"plant": "east"}, "IaceErrorRatioUnhealthy", {"instance": "", "plant": "east"}),
    ("IacePlantDown", {}, "IaceAnomaly", {"kpi": "supply"}),
    ("IaceCoherenceCritical", {}, "IaceCoherenceUnhealthy", {}),
    ("IaceCoherenceCritical", {}, "IaceAnomalyCritical", {"kpi": "coherence"}),
    ("IaceRsiUnhealthy", {}, "IaceAnomaly", {"kpi": "rsi"}),
    ("IaceCoherenceCritical", {}, "IaceRsiUnhealthy", {}),
    ("IaceHealingExhausted", {}, "IaceHealingFailed", {}),
    ("IaceIsolationBlocked", {"instance": ""}, "IaceCoherenceCritical", {}),
    ("IaceRollbackFailed", {}, "IaceHealingFailed", {}),
    ("IaceNoLeader", {"instance": ""}, "IaceLeadershipLost", {}),
]
LEFT_ALONE = [
    ("IaceControllerAbsent", {"instance": "", "plant": "east"}, "IaceNodeIsolated", {"node": "n1", "plant": "west"}),
    ("IacePlantDown", {}, "IacePlantDown", {"instance": "other:8470"}),
    ("IacePlantDown", {}, "IaceObservationStale", {"instance": "other:8470"}),
    ("IacePlantDown", {"plant": "east"}, "IaceErrorRatioUnhealthy", {"instance": "", "plant": "west"}),
    ("IacePlantDown", {"plant": "east"}, "IaceOutage", {"instance": "", "plant": "east"}),
    ("IacePlantDown", {}, "IaceSafeMode", {}),
    ("IaceErrorRatioCritical", {"service": "shop"}, "IaceErrorRatioUnhealthy", {"service": "api"}),
    ("IacePlantDown", {}, "IaceStoreBacklog", {"store": "influxdb"}),
    ("IaceCoherenceCritical", {}, "IaceGasCritical", {}),
    ("IaceCoherenceCritical", {}, "IaceNodeIsolated", {"node": "n1"}),
    ("IaceControllerAbsent", {"instance": ""}, "IaceRunFailed", {"job": "iace_run", "plant": "embedded"}),
    ("IaceStorm", {}, "IaceIsolationBlocked", {"guard": "quorum"}),
]


@pytest.mark.process
@pytest.mark.parametrize(
    ("source", "target", "inhibited"),
    [((a, b), (c, d), True) for a, b, c, d in INHIBITED] + [((a, b), (c, d), False) for a, b, c, d in LEFT_ALONE],
    ids=lambda value: value[0] if isinstance(value, tuple) else "",
)
def test_a_cause_inhibits_only_its_consequences(source, target, inhibited, alertmanager, request):
    """Alertmanager inhibits the consequences of a cause at the same controller, and no other alerts."""
    # An alert without instance applies to its whole job, so each case has its own job.
    labels = {"job": f"iace-{request.node.name}", "instance": "one:8470"}
    child = of_rule(target[0], **labels | target[1])
    # Alertmanager processes alerts in order: once it mutes the last one, it has processed them all.
    other_labels = {"job": f"apart-{request.node.name}", "instance": "one:8470"}
    last = of_rule("IaceObservationStale", **other_labels)
    alertmanager.alert(of_rule(source[0], **labels | source[1]), child, of_rule("IacePlantDown", **other_labels), last)
    until(lambda: alertmanager.state(last) == "suppressed")
    assert (alertmanager.state(child) == "suppressed") is inhibited


@pytest.mark.process
def test_the_drift_of_a_cluster_is_one_notification(need_programs, tmp_path):
    """All its critical alerts reach the pager together, and its warnings reach nobody."""
    need_programs("prometheus-alertmanager")
    drift = [name for name, rule in RULES.items() if rule["labels"].get("incident") == "cluster"]
    with (
        real_servers.Webhook() as webhook,
        real_servers.Alertmanager(tmp_path, PROMETHEUS / "alertmanager.yml", webhook.url) as alertmanager,
    ):
        alerts = [of_rule(name, job="iace", instance="one:8470") for name in drift]
        alertmanager.alert(*alerts)
        until(lambda: webhook.received)
        passing = {alert["alertname"] for alert in alerts if alertmanager.state(alert) != "suppressed"}
    ((path, notification),) = webhook.received
    critical = {name for name in drift if ALERTS[name].severity is Severity.CRITICAL}
    assert {"IaceCoherenceCritical", "IaceGasCritical", "IaceHealingExhausted"} <= critical
    assert (path, {alert["labels"]["alertname"] for alert in notification["alerts"]}) == ("/critical", critical)
    assert passing == critical


def test_prometheus_pages_for_what_the_daemon_pages_for():
    """Only those alerts are Prometheus' own that a controller cannot send about itself."""
    critical = {name: alert for name, alert in ALERTS.items() if alert.severity is Severity.CRITICAL}
    unsent = {name for name, alert in critical.items() if alert.subject is SubjectKind.CONTROLLER} - CHECKS.keys()
    assert unsent == {"IaceControllerAbsent", "IaceNoLeader", "IaceTwoLeaders"}


# Runbooks


def test_every_alert_has_a_runbook(monkeypatch):
    """Pages and alerts refer to each other, and the index has them all, by reader and severity."""
    assert {path.stem for path in RUNBOOKS.iterdir()} - {"README"} == set(ALERTS)
    index = (RUNBOOKS / "README.md").read_text(encoding="utf-8")
    monkeypatch.syspath_prepend(ROOT / "tools")
    assert import_module("runbook_index").with_table(index, ALERTS.values()) == index, "run: make docs"
    alerts = sorted(ALERTS.values(), key=lambda alert: list(Severity).index(alert.severity))
    assert all(alert.readers for alert in alerts)
    for reader, section in zip(Reader, index.split("\n## ")[1:], strict=True):
        assert section.startswith(f"{reader}\n")
        rows = re.findall(r"^\| \[(\w+)\]\((\w+)\.md\) \| (\w+) \| (.+?) \|$", section, re.MULTILINE)
        own = [alert for alert in alerts if reader in alert.readers]
        assert rows == [(alert.name, alert.name, alert.severity.value, alert.summary) for alert in own]
    assert ALERTS["IaceCoherenceCritical"].readers == (Reader.QECS,)
    assert ALERTS["IaceErrorRatioCritical"].readers == (Reader.SERVERS,)


@pytest.mark.parametrize("name", ALERTS)
def test_a_runbook_has_all_sections(name):
    """It has four sections in order, each with content, a command or query for the diagnosis, and valid links."""
    text = (RUNBOOKS / f"{name}.md").read_text(encoding="utf-8")
    assert text.startswith(f"# {name}\n")
    assert re.findall(r"^## (.+)$", text, re.MULTILINE) == SECTIONS
    bodies = [body.strip() for body in re.split(r"^## .+$", text, flags=re.MULTILINE)[1:]]
    assert all(len(body.split()) >= 10 for body in bodies)
    command = RULES[name]["annotations"]["command"].replace(OWN_COMMAND, "iace explain n17")
    assert re.search(r"^(?:iace|promtool|curl|df) .*", bodies[2], re.MULTILINE)[0].split("#")[0].strip() == command
    for link in LINK.findall(text):
        assert "://" in link or (RUNBOOKS / link.partition("#")[0]).resolve().exists(), link


def test_texts_have_the_limits_of_the_catalogue():
    """The first default in the page of a KPI's alert, and that in Prometheus' text, are the limit in the catalogue."""
    for name, alert in ALERTS.items():
        if alert.kpi in EVERY_KPI:
            text = (RUNBOOKS / f"{name}.md").read_text(encoding="utf-8")
            limit = EVERY_KPI[alert.kpi].limit
            default = limit.critical if alert.severity is Severity.CRITICAL else limit.healthy
            assert float(re.search(r"limit\s\(([\d.]+)\s", text)[1]) == default
            assert name in OF_PROBLEMS or f"}}: {default:g} " in RULES[name]["annotations"]["description"]


@pytest.mark.parametrize("name", ALERTS)
def test_queries_in_runbooks_are_valid(name):
    """Each PromQL example can be parsed and uses existing metrics."""
    names = {metric.name for metric in EXPORTED} | {rule["record"] for rule in RECORDINGS}
    names |= {"up", "push_time_seconds", "ALERTS"}
    names |= {
        f"{metric.name}_{part}"
        for metric in EXPORTED
        if metric.type == "histogram"
        for part in ("bucket", "count", "sum")
    }
    text = (RUNBOOKS / f"{name}.md").read_text(encoding="utf-8")
    for block in re.findall(r"```promql\n(.*?)```", text, re.DOTALL):
        for query in block.strip().splitlines():
            assert {selector.name for selector in selectors(query.split(" # ")[0])} <= names


# The whole way


class SilentHandler(wsgiref.simple_server.WSGIRequestHandler):
    """Logs no requests."""

    def log_message(self, *_):
        pass


@pytest.fixture
def exposed():
    """The address of an exporter that shows one isolated node."""
    exporter = Exporter()
    none = Durations((1.0,), (0, 0), 0.0)
    problem = ProblemSample("IaceNodeIsolated", "n1", "", "n|1", 'n1 is "out"\n{{ as text }}', "Repair n1")
    exporter.publish(ExportSnapshot("GOVERNING", ("GOVERNING",), none, none, problems=(problem,), leader=True))
    server = wsgiref.simple_server.make_server("127.0.0.1", 0, make_wsgi_app(exporter), handler_class=SilentHandler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    yield f"127.0.0.1:{server.server_port}"
    server.shutdown()
    server.server_close()
    thread.join()


@pytest.mark.process
def test_an_isolation_reaches_the_webhook(exposed, need_programs, tmp_path):
    """It passes Prometheus and Alertmanager, with the committed files, and reaches the receiver of warnings."""
    need_programs("prometheus", "prometheus-alertmanager")
    with (
        real_servers.Webhook() as webhook,
        real_servers.Alertmanager(tmp_path / "am", PROMETHEUS / "alertmanager.yml", webhook.url) as alertmanager,
        real_servers.Prometheus(
            tmp_path / "prometheus", PROMETHEUS, {"iace": exposed, "alertmanager": f"127.0.0.1:{alertmanager.port}"}
        ),
    ):
        until(lambda: webhook.alerts("IaceNodeIsolated", "/warning"))
    (alert,) = webhook.alerts("IaceNodeIsolated", "/warning")[:1]
    assert alert["status"] == "firing"
    assert alert["labels"] == {
        "alertname": "IaceNodeIsolated",
        "severity": "warning",
        "scope": "controller",
        "job": "iace",
        "node": "n|1",
        "about": "n1",
    }
    assert alert["annotations"] == {
        "summary": "A server is out of service.",
        "description": 'n1 is "out"\n{{ as text }}',
        "to_do": "Repair n1",
        "command": "iace explain 'n|1'",
        "runbook_url": f"http://{exposed}/runbooks/IaceNodeIsolated.md",
    }
    assert {notified["labels"]["alertname"] for path, n in webhook.received for notified in n["alerts"]} == {
        "IaceNodeIsolated"
    }


# Each alert fires in its own situations only, as promtool evaluates the committed rules.


ONE = {"job": "iace", "instance": "one:8470"}


def own_kpi_cases(level):
    """An owner's KPI is judged by its margin, and the same margin of a QECS cluster's KPI raises no second alert."""

    def series(kpi):
        return {
            f'iace_kpi_value{{kpi="{kpi}"}}': "9x90",
            f'iace_kpi_margin{{kpi="{kpi}",level="{level}"}}': "0x30 -1x60",
        }

    text = f"wait_ms is 9 at one:8470 and was outside its {level} limit for most of the last minute."
    labels = {**ONE, "kpi": "wait_ms"}
    return [
        {"situation": "lasting", "series": series("wait_ms"), "at": ["2m10s"], "text": text, "labels": labels},
        {"situation": "not-own", "series": series("gas"), "at": ["2m10s"]},
    ]


def kpi_cases(name, level):
    """A KPI that is outside its limit persistently, or for 20 s of each 50. A value at the limit is within it."""
    if name == OWN_KPI.name:
        return own_kpi_cases(level)
    kpi, metric = EVERY_KPI[name], KPI_METRICS[name]
    good = getattr(kpi.limit, level)
    bad = float(f"{good * (0.95 if kpi.limit.side is Side.AT_LEAST else 1.05):.3g}")
    limits = {"healthy": kpi.limit.healthy, "critical": kpi.limit.critical}
    series = {f'iace_kpi_limit{{kpi="{name}",level="{key}"}}': f"{value}x300" for key, value in limits.items() if value}
    unit = "" if kpi.unit == "1" else f" {kpi.unit}"
    text = (
        f"{name} is {bad}{unit} at one:8470 and was {'below' if bad < good else 'above'} its {level} limit for most of "
        f'the last minute. The limit is the current one there, iace_kpi_limit{{kpi="{name}",level="{level}"}}: '
        f"{limits[level]:g}{unit} unless configured otherwise."
    )
    swinging = " ".join(f"{good}x14 {bad}x9" for _ in range(4))
    return [
        {"situation": "lasting", "series": {metric: f"{good}x30 {bad}x60", **series}, "at": ["2m10s"], "text": text},
        {
            "situation": "now-and-then",
            "series": {metric: swinging, **series},
            "at": ["50s", "1m40s", "2m", "3m10s"],
        },
    ]


CASES = yaml.safe_load(Path(__file__).with_name("alert_cases.yml").read_text(encoding="utf-8"))
for kpi_alert in (alert for alert in ALERTS.values() if alert.subject is SubjectKind.KPI):
    limit_level = "critical" if kpi_alert.severity is Severity.CRITICAL else "healthy"
    CASES.setdefault(kpi_alert.name, []).extend(kpi_cases(kpi_alert.kpi, limit_level))


def problem_cases(alert):
    """A problem that a controller reports, until it says that the problem has ended."""
    own = f'alert="{alert}",about="a/1",node="a/1",service="a",description="It fails",to_do="Repair it"'
    own += ',command="iace explain a/1"'
    problem, standby = f"iace_problem{{{own}}}", 'job="iace",instance="two:8470"'
    firing = {"labels": {"job": "iace", "about": "a/1", "node": "a/1", "service": "a"}, "text": "It fails"}
    killed = {problem: "1x5 stale", "iace_problems_open": "1x5 stale", "up": "1x5 0x500"}
    taken_over = {f"iace_problem{{{standby},{own}}}": "_x4 1x30", f"iace_problems_open{{{standby}}}": "_x4 1x30"}
    return [
        {"situation": "killed", "series": killed, "at": ["4s", "14s", "15m"], **firing},
        {"situation": "taken over", "series": killed | taken_over, "at": ["1m"], "host": "two:8470", **firing},
        {"situation": "ended", "series": killed | {"iace_problems_open": "1x5 0x30"}, "at": ["12s", "1m"]},
        {"situation": "ended meanwhile", "series": killed | {"iace_problems_open": "1x5 stale _x9 0x9"}, "at": ["40s"]},
        {"situation": "uninstalled", "series": killed | {"up": "1x5 stale"}, "at": ["11m"]},
    ]


CASES |= {alert: problem_cases(alert) for alert in OF_PROBLEMS}


def full_name(series):
    """A series with the labels of the first controller, unless it has others."""
    name, _, labels = series.partition("{")
    if labels.startswith("job="):
        return series
    ours = ",".join(f'{label}="{value}"' for label, value in ONE.items())
    return f"{name}{{{ours},{labels}" if labels else f"{name}{{{ours}}}"


def as_test(alert, case):
    """The case as promtool's test."""
    rule, expected = RULES[alert], []
    if "text" in case:
        labels = case.get("labels", {})
        labels = labels if "job" in labels else ONE | labels
        command = rule["annotations"]["command"].replace(OWN_COMMAND, "iace explain a/1")
        has_target = any(series.partition("{")[0] == "up" for series in case["series"])
        is_of_job = "instance" not in labels or rule["labels"]["scope"] == "run"
        host = case.get("host") or (
            labels["instance"] if not is_of_job else ONE["instance"] if has_target else "127.0.0.1:8470"
        )
        annotations = rule["annotations"] | {"description": case["text"], "command": command}
        annotations |= {"runbook_url": f"http://{host}/runbooks/{alert}.md"}
        annotations |= {"to_do": "Repair it"} if alert in OF_PROBLEMS else {}
        own = {name: value for name, value in rule["labels"].items() if value}
        expected = [{"exp_labels": labels | own, "exp_annotations": annotations}]
    inputs = [{"series": full_name(series), "values": values} for series, values in case["series"].items()]
    results = [{"eval_time": at, "alertname": alert, "exp_alerts": expected} for at in case["at"]]
    return {"interval": "2s", "name": case["situation"], "input_series": inputs, "alert_rule_test": results}


def run_promtool(folder, rule_files, tests, interval="2s"):
    document = {"rule_files": rule_files, "evaluation_interval": interval, "tests": tests}
    (folder / "cases.yml").write_text(yaml.safe_dump(document), encoding="utf-8")
    run(stack_prometheus("promtool"), "test", "rules", str(folder / "cases.yml"))


def repeats_another(alert):
    """Whether an earlier rule has the same cases, and differs only in its name, summary and labels."""

    def shape(name):
        rule = RULES[name]
        return str(rule | {"labels": {}, "annotations": rule["annotations"] | {"summary": ""}}).replace(name, "")

    return alert in OF_PROBLEMS and shape(alert) in map(shape, OF_PROBLEMS[: OF_PROBLEMS.index(alert)])


@pytest.mark.parametrize("alert", [at_night(name) if repeats_another(name) else name for name in RULES])
def test_each_case_has_the_expected_alert(alert, tmp_path, need_programs):
    """In each case the alert fires with its labels and description, or does not fire."""
    need_programs("promtool")
    # The rule alone, taken from the committed file: promtool would evaluate all the others every time.
    own = [HELD] * (alert in OF_PROBLEMS) + [RULES[alert]]
    (tmp_path / "rule.yml").write_text(yaml.safe_dump({"groups": [{"name": "one", "rules": own}]}))
    uses_recordings = any(rule["record"] in RULES[alert]["expr"] for rule in RECORDINGS if rule is not HELD)
    recordings = [str(PROMETHEUS / "rules" / "recording.yml")] * uses_recordings
    run_promtool(tmp_path, [*recordings, "rule.yml"], [as_test(alert, case) for case in CASES[alert]])


def test_a_plant_that_is_down_is_reported_with_a_scrape_a_minute(tmp_path, need_programs):
    """The alert fires although no scrape is within the 30 s before an evaluation."""
    need_programs("promtool")
    text = "one:8470 has got no measurements for 30 seconds, or keeps losing them."
    series = {"iace_plant_up": "_x10 " + "0 _x29 " * 6}
    down = {"situation": "a-scrape-a-minute", "series": series, "at": ["5m"], "text": text}
    files = [str(PROMETHEUS / "rules" / "recording.yml"), str(PROMETHEUS / "rules" / "alerts.yml")]
    run_promtool(tmp_path, files, [as_test("IacePlantDown", down)], interval="1m")


def test_every_alert_has_positive_and_negative_cases():
    """No alert goes untested, on either side."""
    assert CASES.keys() == RULES.keys()
    for cases in CASES.values():
        assert {"text" in case for case in cases} == {True, False}
