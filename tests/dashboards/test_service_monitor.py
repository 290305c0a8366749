"""Rules and panels work with the labels that the Prometheus Operator gives to the targets of the ServiceMonitor.

A real Prometheus scrapes a pair of controllers from the manifests, and one from the Helm release of the manual.
"""

import json
import re
import shutil
import time
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler

import pytest
import yaml
from prometheus_client import generate_latest

from metrics.export.exporter import Exporter
from metrics.export.snapshot import Durations, ExportSnapshot, NodeSample, ProblemSample, ServiceSample
from testbed.grafana.dashboards import BOARDS, builtins, filled, is_prometheus, panels_of, query_of
from testbed.real.real_servers import Prometheus
from testbed.real.served import ServedHttp
from testbed.real.waiting import until
from testbed.repository import ROOT

pytestmark = pytest.mark.process

(ENDPOINT,) = yaml.safe_load((ROOT / "deploy/kubernetes/service-monitor.yaml").read_text())["spec"]["endpoints"]
PODS = {"iace-a": ("shop", "iace"), "iace-b": ("shop", "iace"), "governor-a": ("governor", "governor")}
PLANTS = ("governor/governor", "shop/iace")
PROBLEMS = {"web": "IaceErrorRatioCritical", "api": "IaceErrorRatioUnhealthy"}


class Controller(ServedHttp):
    """Serves the metrics of a leader with two services that fail, or of a standby."""

    def __init__(self, *, leads):
        self._exporter = exporter = Exporter()
        self.show(leads=leads)

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200)
                self.send_header("Content-Type", "text/plain; version=0.0.4")
                self.end_headers()
                self.wfile.write(generate_latest(exporter))

        super().__init__(Handler)

    def show(self, *, leads):
        services = PROBLEMS if leads else {}
        shares = {"shares": {"errors": (0.5, 0.0)}, "without": {("error_ratio", "errors"): 0.0}}
        none = Durations((1.0,), (0, 0), 0.0)
        snapshot = ExportSnapshot(
            *("GOVERNING", ("GOVERNING",), none, none),
            leader=leads,
            build={"version": "1", "python": "3"},
            services=tuple(ServiceSample(name, 3, bad=1, shares={"error_ratio": 0.2}) for name in services),
            node_samples=tuple(
                NodeSample(f"{name}/s1", name, 1.0, isolated=False, service=name, **shares) for name in services
            ),
            problems=tuple(ProblemSample(PROBLEMS[name], name, name, "", "It fails", "Look") for name in services),
            problems_open=len(services) if leads else None,
        )
        self._exporter.publish(snapshot)


def scrape_job(controllers):
    """The job that the Operator makes of the endpoint. It applies the endpoint's relabelings after its own."""
    targets = []
    for pod, (namespace, service) in PODS.items():
        labels = {"job": service, "namespace": namespace, "service": service, "pod": pod}
        targets.append({"targets": [controllers[pod].address], "labels": labels | {"container": "iace"}})
    relabelings = [
        {re.sub("([A-Z])", r"_\1", key).lower(): value for key, value in relabeling.items()}
        for relabeling in ENDPOINT["relabelings"]
    ]
    return {
        "job_name": "serviceMonitor/shop/iace/0",
        "scrape_interval": ENDPOINT["interval"],
        "static_configs": targets,
        "relabel_configs": relabelings,
    }


@pytest.fixture
def controllers():
    with ExitStack() as stack:
        yield {pod: stack.enter_context(Controller(leads=pod.endswith("-a"))) for pod in PODS}


@pytest.fixture
def prometheus(controllers, need_programs, tmp_path):
    """It has scraped all controllers, and has evaluated each group of rules since."""
    need_programs("prometheus")
    config = shutil.copytree(ROOT / "prometheus", tmp_path / "config")
    settings = {"global": {"evaluation_interval": "1s"}, "rule_files": ["rules/*.yml"]}
    (config / "prometheus.yml").write_text(json.dumps(settings | {"scrape_configs": [scrape_job(controllers)]}))
    with Prometheus(tmp_path / "prometheus", config, {}) as server:
        until(lambda: len(server.query("iace_leader")) == len(PODS))
        evaluate_rules(server)
        yield server


def rule_groups(prometheus):
    return json.loads(prometheus.get("/api/v1/rules"))["data"]["groups"]


def evaluate_rules(prometheus):
    """Wait for three evaluations of each group: one may be under way, and a rule may read another group's series."""
    for _ in range(3):
        earlier = {group["lastEvaluation"] for group in rule_groups(prometheus)}
        until(lambda earlier=earlier: earlier.isdisjoint(group["lastEvaluation"] for group in rule_groups(prometheus)))


def alerts(prometheus):
    """The labels of all alerts, including those that have not lasted long enough to fire."""
    active = json.loads(prometheus.get("/api/v1/alerts"))["data"]["alerts"]
    return sorted((alert["labels"] for alert in active), key=str)


def test_each_problem_has_its_alert_and_there_is_no_other(prometheus):
    """No controller counts as absent, and the leaders of two namespaces are not two leaders of one system."""
    assert {rule["health"] for group in rule_groups(prometheus) for rule in group["rules"]} == {"ok"}
    assert sorted((labels["plant"], labels.get("service"), labels["alertname"]) for labels in alerts(prometheus)) == [
        (plant, service, alert) for plant in PLANTS for service, alert in sorted(PROBLEMS.items())
    ]


def test_every_panel_has_an_answer_and_services_stay_apart(prometheus):
    """A query that finds two series for one would fail."""
    now_s = time.time()
    variables = dict.fromkeys(("job", "instance", "plant", "service", "server", "cluster", "node", "kpi"), ".*")
    variables |= builtins(now_s - 60.0, now_s, 2)
    answers = {
        (board["uid"], panel["title"], target["refId"]): prometheus.query(filled(query_of(target), variables))
        for board in BOARDS
        for panel in panels_of(board)
        for target in filter(is_prometheus, panel.get("targets", ()))
    }
    rows = [
        (series["metric"]["plant"], series["metric"]["service"]) for series in answers["iace-fleet", "Services", "A"]
    ]
    assert sorted(rows) == [(plant, service) for plant in PLANTS for service in sorted(PROBLEMS)]
    worst = [answer for (uid, title, _), answer in answers.items() if (uid, title) == ("iace-fleet", "Worst servers")]
    assert {frozenset(series["metric"]["node"] for series in answer) for answer in worst} == {
        frozenset({"api/s1", "web/s1"})
    }


def test_the_alerts_stay_the_same_when_another_pod_takes_over(prometheus, controllers):
    """Otherwise a pager would close each incident, and open a new one."""

    def of_problems():
        return [labels for labels in alerts(prometheus) if labels["alertname"] in PROBLEMS.values()]

    before = of_problems()
    controllers["iace-a"].show(leads=False)
    controllers["iace-b"].show(leads=True)
    addresses = {controllers[pod].address for pod in ("iace-b", "governor-a")}
    until(lambda: {series["metric"]["instance"] for series in prometheus.query("iace_problem")} == addresses)
    evaluate_rules(prometheus)
    assert of_problems() == before != []
