"""The content and formats of a scrape, and the push and text file for runs."""

import errno
import http.server
import math
import os
import socket
import stat
import subprocess
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_text

from controller.views.telemetry.final_metrics import FinalMetrics
from metrics.errors import StoreFailedError
from metrics.export.exporter import Exporter, gateway_name
from metrics.export.snapshot import (
    ActionRow,
    Durations,
    ExportSnapshot,
    NodeSample,
    ProblemSample,
    RepeatedChecks,
    SearchSample,
    ServiceSample,
    StatusRow,
    Urgency,
)
from metrics.kpi import CATALOGUE
from metrics.limit_forecast import LimitForecast
from metrics.store.writer import StoreAccounts
from testbed.real import real_servers
from testbed.real.served import ServedHttp
from testbed.repository import ROOT

OPENMETRICS = "application/openmetrics-text;version=1.0.0,text/plain;version=0.0.4;q=0.5,*/*;q=0.1"
NASTY = 'a"b\\c\nd,e=f{g} \N{GREEK SMALL LETTER LAMDA}'

# Name, type and labels of every metric. Dashboards and alerts of users depend on them, so that none may change.
CONTRACT = (ROOT / "tests" / "data" / "metrics.txt").read_text(encoding="utf-8").splitlines()


def full_snapshot(**changes):
    """A snapshot in which everything is known."""
    return replace(
        ExportSnapshot(
            state="GOVERNING",
            state_number=4,
            states=("IDLE", "GOVERNING", "SAFE_MODE"),
            plant_requests=Durations((0.1, 1.0), (3, 2, 1), 4.5),
            ticks=Durations((0.1, 1.0), (0, 4, 0), 1.25),
            phase_results={"PHASE_I": 1, "PHASE_II": 0, "PHASE_III": -1},
            phase_durations_s={"PHASE_I": 89.0},
            kpis={**dict.fromkeys(CATALOGUE, 0.5), "supply": 24_634_139.0},
            kpi_signs={"coherence": 1.0},
            kpi_limits={("coherence", "healthy"): 0.9, ("coherence", "critical"): 0.85},
            scores={"coherence": 1.5},
            kpi_settling={"rsi": True},
            checks=RepeatedChecks(
                ("ledger.chain",), {"ledger.fork": "another chain"}, 120, 49, {"field.gating": "off"}
            ),
            forecasts=(LimitForecast("gas", 0.96, 0.95, 240, 240.0),),
            parameters={"lambda1": 0.3},
            parameter_units={("lambda1", ""): 1.0},
            searches=(SearchSample("gas", "lambda1 = 0.3", "watching the limits", ""),),
            emission_tokens=12.0,
            burned_tokens=34.0,
            transactions={"committed": 100.0, "shed": 2.0},
            nodes={"healthy": 4, "isolated": 1},
            node_samples=(
                NodeSample("n1", "c1", 1.75, isolated=True, by="policy", reason="slow", out_s=90.0, repairing=1.0),
                NodeSample(
                    NASTY,
                    "c2",
                    0.25,
                    isolated=False,
                    weight_share=0.1,
                    shares={"slow": (0.98, 0.004), "errors": (0.0, math.nan)},
                    without={("slow_ratio", "slow"): 0.003, ("error_ratio", "errors"): math.nan},
                ),
            ),
            services=(
                ServiceSample(
                    NASTY,
                    8,
                    out=1,
                    shares={"error_ratio": 0.01, "slow_ratio": 0.02},
                    requests_per_s=50.0,
                    response_s=0.04,
                    usual_s=0.03,
                ),
            ),
            statuses=(StatusRow("IaceNodeIsolated", "shop", NASTY, "Repair n1", Urgency.TODAY, 1_700_000_100.0, "00"),),
            actions=(ActionRow("helped", "shop", NASTY, 1_700_000_200.0),),
            problems=(ProblemSample("IaceNodeIsolated", "n1", "shop", "n1", NASTY, "Repair n1"),),
            problems_open=1,
            isolations={"coherence": 2},
            restorations=1,
            blocked={"quorum": 3},
            wells_blocked={"quorum": 1},
            isolations_refused={"minute_rate": 4},
            kept_in=(("c1", "quorum", "n3"), ("c2", "budget_cluster", "")),
            signal_shares={("slow_ratio", "slow"): 0.125},
            anomalies={("coherence", "warning"): 4},
            trials={("lambda1", "kept"): 5},
            trials_ended={"kept": 3},
            repairs={("1", "helped"): 2},
            repair_failed=1,
            proposals={"proposed": 6},
            storm=True,
            safe_mode=True,
            leader=True,
            epoch=7,
            plant_up=True,
            received_s=100.0,
            tick_interval_s=1.0,
            tick_lag_s=0.002,
            ticks_missed={"tick": 8},
            stores={
                "sqlite": StoreAccounts(produced=30, written=20, rejected=4, dropped=1, buffered=5, refused={"type": 3})
            },
            journal_events=9,
            journal_failures=1,
            started_s=1_700_000_000.0,
            exit_code=51,
            plant="http://qecs:8600",
            build={"version": "2.0.0", "python": "3.11"},
        ),
        **changes,
    )


def shown(exporter):
    """Sample name and labels to value, as a scraper of the text format reads them."""
    families = parse_text(exporter.scrape().body.decode())
    return {(s.name, *sorted(s.labels.items())): s.value for family in families for s in family.samples}


@pytest.fixture
def exporter():
    """An exporter with a full snapshot, 2.5 s after its observation was received."""
    full_exporter = Exporter(lambda: 102.5)
    full_exporter.publish(full_snapshot())
    return full_exporter


def test_every_name_of_the_contract_is_exposed_with_its_type_and_labels(exporter):
    """A scrape has exactly the metrics of the contract, with their types and labels."""
    exposed = []
    for family in parse_text(exporter.scrape().body.decode()):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = sorted({label for sample in family.samples for label in sample.labels})
        exposed.append(f"{name} {family.type} {','.join(labels)}".rstrip())
    assert sorted(exposed) == CONTRACT


def test_values_arrive_unchanged(exporter):
    """What the snapshot says is what a scraper reads."""
    values = shown(exporter)
    assert (values["iace_state", ("state", "GOVERNING")], values["iace_state", ("state", "IDLE")]) == (1.0, 0.0)
    assert values["iace_phase_result", ("phase", "PHASE_III")] == -1.0
    assert values[("iace_supply_tokens",)] == 24_634_139.0
    assert values["iace_transactions_total", ("result", "shed")] == 2.0
    assert values["iace_node_gravity", ("cluster", "c2"), ("node", NASTY)] == 0.25
    assert values["iace_node_isolated", ("cluster", "c1"), ("node", "n1")] == 1.0
    assert values["iace_kpi_limit", ("kpi", "coherence"), ("level", "critical")] == 0.85
    assert values["iace_healing_trials_total", ("outcome", "kept"), ("parameter", "lambda1")] == 5.0
    assert values["iace_trials_total", ("outcome", "kept")] == 3.0
    assert values["iace_node_out_seconds", ("cluster", "c1"), ("node", "n1")] == 90.0
    assert values["iace_kept_in_service", ("cluster", "c2"), ("guard", "budget_cluster"), ("node", "")] == 1.0
    assert values["iace_signal_bad_ratio", ("kpi", "slow_ratio"), ("signal", "slow")] == 0.125
    without = {key: value for key, value in values.items() if key[0] == "iace_signal_bad_without_node_ratio"}
    assert {dict(key[1:])["signal"]: value for key, value in without.items()} == {"slow": 0.003}
    assert values["iace_store_points_total", ("outcome", "rejected"), ("store", "sqlite")] == 4.0
    assert values["iace_store_refused_points_total", ("reason", "type"), ("store", "sqlite")] == 3.0
    assert values["iace_store_buffered_points", ("store", "sqlite")] == 5.0
    assert values[("iace_last_run_exit_code",)] == 51.0
    buckets = [values["iace_plant_request_seconds_bucket", ("le", bound)] for bound in ("0.1", "1.0", "+Inf")]
    assert buckets == [3.0, 5.0, 6.0]  # cumulated
    assert values[("iace_plant_request_seconds_count",)] == 6.0
    assert values[("iace_plant_request_seconds_sum",)] == 4.5
    assert values["iace_build_info", ("python", "3.11"), ("version", "2.0.0")] == 1.0


def test_age_is_that_of_the_scrape(exporter):
    """The observation grows older between scrapes, though nothing is published."""
    assert shown(exporter)[("iace_observation_age_seconds",)] == 2.5
    exporter._clock = lambda: 160.0
    assert shown(exporter)[("iace_observation_age_seconds",)] == 60.0


def test_what_is_not_known_is_absent():
    """Unknown values have no sample, instead of an invented one; before the first snapshot there is nothing."""
    exporter, nan = Exporter(), float("nan")
    assert (exporter.scrape().body, exporter.scrape(OPENMETRICS).body) == (b"", b"# EOF\n")
    node = NodeSample("n1", "c1", nan, isolated=False)
    unknown = dict.fromkeys(("plant_up", "received_s", "tick_interval_s", "tick_lag_s", "exit_code"))
    exporter.publish(full_snapshot(kpis={"coherence": nan}, scores={"gas": nan}, node_samples=(node,), **unknown))
    names = {name for name, *_ in shown(exporter)}
    absent = (
        "coherence_ratio gas_ratio anomaly_score node_gravity plant_up observation_age_seconds tick_interval_seconds "
        "tick_lag_seconds last_run_exit_code"
    )
    assert names.isdisjoint(f"iace_{name}" for name in absent.split())
    assert "iace_node_isolated" in names


def test_openmetrics_is_well_formed(exporter):
    """The strict OpenMetrics parser takes the scrape, and finds the family of each metric."""
    node = NodeSample("half a \ud800 pair", "c3", math.inf, isolated=True, by="others", shares={"slow": (0.5, 0.1)})
    exporter.publish(full_snapshot(node_samples=(*full_snapshot().node_samples, node)))
    families = list(parse_openmetrics(exporter.scrape(OPENMETRICS).body.decode()))
    assert len(families) == len(CONTRACT)
    assert {family.type for family in families} == {"gauge", "counter", "histogram", "info"}


def test_promtool_has_nothing_to_say(exporter):
    """Prometheus' own linter takes the scrape without a remark."""
    result = subprocess.run(
        [real_servers.binary("promtool"), "check", "metrics"],
        input=exporter.scrape().body,
        capture_output=True,
        check=False,
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, b"", b"")


def write(path):
    """Check the text file of a run, and write it."""
    final = FinalMetrics(textfile=path)
    final.require_possible()
    final.write(full_snapshot(), lambda: 102.5)


def test_textfile_is_the_scrape_and_can_be_read_by_others(exporter, tmp_path):
    """The file holds the text format, replaces an older one, is readable by the collector, and is all that is left."""
    path = tmp_path / "iace.prom"
    path.write_text("iace_old 1\n")
    FinalMetrics(textfile=path).require_possible()
    assert path.read_text() == "iace_old 1\n"
    write(path)
    assert path.read_bytes() == exporter.scrape().body
    assert stat.S_IMODE(path.stat().st_mode) & 0o444 == 0o444
    assert [entry.name for entry in tmp_path.iterdir()] == ["iace.prom"]


def test_textfile_that_cannot_be_written_leaves_the_old_one(tmp_path, monkeypatch):
    """On a full disk the old file is unchanged, no other file remains, and the error has the remedy."""
    path = tmp_path / "iace.prom"
    path.write_text("iace_old 1\n")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(StoreFailedError, match=r"iace\.prom: No space left on device: .* --textfile"):
        write(path)
    assert path.read_text() == "iace_old 1\n"
    assert [entry.name for entry in tmp_path.iterdir()] == ["iace.prom"]


def test_textfile_into_nowhere_is_found_out_beforehand(tmp_path):
    """A missing directory, or a directory with the file's name, is reported in advance."""
    (tmp_path / "folder.prom").mkdir()
    for path in (tmp_path / "nowhere" / "iace.prom", tmp_path / "folder.prom"):
        with pytest.raises(StoreFailedError, match="name another with --textfile"):
            FinalMetrics(textfile=path).require_possible()


class Gateway(http.server.BaseHTTPRequestHandler):
    """Takes a push and answers with `status`."""

    def do_PUT(self):
        self.pushed.append((self.path, self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(self.status)
        self.end_headers()


@pytest.fixture
def gateway():
    """A small server at `url` whose `handler` stores what is `pushed` and answers with `status`."""
    handler = type("Handler", (Gateway,), {"pushed": [], "status": 200})
    with ServedHttp(handler) as server:
        yield SimpleNamespace(url=server.url, handler=handler)


def push(url, plant="embedded"):
    """The error message of a push to this address, None without one."""
    return FinalMetrics(pushgateway=url).push(full_snapshot(), lambda: 102.5, plant)


def test_a_push_puts_the_scrape_under_its_group(exporter, gateway):
    """The whole scrape goes by PUT under job and group, odd characters and all."""
    assert push(gateway.url, "http://127.0.0.1:8080") is None
    [(path, body)] = gateway.handler.pushed
    assert path == "/metrics/job/iace_run/plant@base64/aHR0cDovLzEyNy4wLjAuMTo4MDgw"
    assert body == exporter.scrape().body


def test_a_push_that_fails_is_reported(gateway):
    """An answer that is no success, and no answer, are reported with the address and the reason."""
    gateway.handler.status = 400
    assert f"Pushgateway at {gateway.url} did not accept the metrics: HTTP Error 400" in push(gateway.url)
    assert "nothing listens there" in push(f"http://127.0.0.1:{real_servers.free_port()}")


def test_a_push_has_a_deadline(monkeypatch):
    """A gateway that takes the request and never answers is left."""
    monkeypatch.setattr("metrics.export.exporter.PUSH_DEADLINE_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert "did not accept the metrics" in push(f"http://127.0.0.1:{server.getsockname()[1]}")


@pytest.mark.parametrize("url", ["localhost:9091", "ftp://host", "http://", "http://u:secret@host", "http://host/?a=b"])
def test_addresses_that_cannot_be_used_are_refused(url):
    """A gateway needs scheme and host, and nothing that must not be printed."""
    with pytest.raises(ValueError, match="must") as refused:
        gateway_name(url)
    assert "secret" not in str(refused.value)


@pytest.mark.process
def test_a_real_pushgateway_takes_it(tmp_path):
    """The Pushgateway itself accepts the push, and shows it with the group's labels."""
    with real_servers.Pushgateway(tmp_path) as server:
        assert push(server.url) is None
        text = server.metrics()
    assert 'iace_last_run_exit_code{instance="",job="iace_run",plant="embedded"} 51\n' in text
    assert 'push_failure_time_seconds{instance="",job="iace_run",plant="embedded"} 0\n' in text
