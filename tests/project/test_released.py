"""Data stored by earlier releases can be opened completely, and the last one's interfaces still exist."""

import gzip
import hashlib
import json
import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from unittest import mock

import jsonschema
import numpy as np
import pytest

from controller.balancers.settings import KINDS
from controller.cli import main
from controller.cluster.ledger.ledger_audit import LedgerAuditor
from controller.config.loader import load
from controller.replay.incidents.incident import read_incident
from controller.runtime.format_version import read_document
from controller.runtime.readmission_process import FILE_VERSION
from controller.sources.usual_store import UsualStore
from controller.views.alerting.stored_notices import NOTIFY_NOTE, read_notices
from controller.views.api.tokens import FILE, Role, TokenFile, TokenStatus
from metrics.anomaly.detector import StreamingDetector
from metrics.haru.autoregression import HarmonicAutoregression
from metrics.store.activity_store import ActivityStore
from metrics.store.spool import Outbox
from metrics.store.sqlite import SqliteStore
from qecs.chain import Ledger
from state.journal.journal import SCHEMA_VERSION, Journal, recover
from state.journal.records import NodeStatus
from state.journal.repair_records import RepairStage
from state.machine.event import Event, EventKind
from state.machine.server_machine import Stage
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.nginx_stage import NginxServer
from testbed.real.waiting import until
from testbed.repository import RELEASED, ROOT, SHARED, unpack

RELEASES = (
    "6d8effc",
    "b90c078",
    "344d1468",
    "f4ce911f",
    "75d583df",
    "471ceaa2",
    "c1f7cb0b",
    "bcb7b26a",
    "86561589",
    "90002b9a",
    "09ab010d",
    "c5828a2b",
)
NGINX, HAPROXY = "75d583df/nginx", "75d583df/haproxy"  # that release has a folder for each balancer
REPAIRS, CLUSTER = "471ceaa2/haproxy", "471ceaa2/qecs"
COOKIES, TRIALS, STEERED = "c1f7cb0b/haproxy", "c1f7cb0b/qecs", "c1f7cb0b/steered"
STAGES = "bcb7b26a/haproxy"
THREE_ROUTES = "bcb7b26a/three"
DRIFT = "bcb7b26a/drift"
RELAPSES, UPGRADED = "86561589/haproxy", "86561589/upgraded"
SEARCH, OVERDRAFT = "86561589/search", "86561589/failed"
PROBLEMS, UNDONE = "90002b9a/haproxy", "90002b9a/cluster"
OWN_KPIS, THEFT, OUTAGE = "09ab010d/own", "09ab010d/ledger", "09ab010d/haproxy"
PROGRAM, ASSETS, SPARED = "c5828a2b/program", "c5828a2b/ledger", "c5828a2b/haproxy"
DAEMONS = {
    "6d8effc": "6d8effc/govern-data",
    **{release: f"{release}/fleet-data" for release in RELEASES[1:4]},
    NGINX: f"{NGINX}/nginx-data",
    HAPROXY: f"{HAPROXY}/haproxy-data",
    REPAIRS: f"{REPAIRS}/haproxy-data",
    CLUSTER: f"{CLUSTER}/qecs-data",
    COOKIES: f"{COOKIES}/haproxy-data",
    TRIALS: f"{TRIALS}/qecs-data",
    STAGES: f"{STAGES}/haproxy-data",
    THREE_ROUTES: f"{THREE_ROUTES}/three-data",
    RELAPSES: f"{RELAPSES}/haproxy-data",
    UPGRADED: f"{UPGRADED}/upgraded-data",
    SEARCH: f"{SEARCH}/search-data",
    OVERDRAFT: f"{OVERDRAFT}/failed-data",
    PROBLEMS: f"{PROBLEMS}/haproxy-data",
    UNDONE: f"{UNDONE}/cluster-data",
    OWN_KPIS: f"{OWN_KPIS}/own-data",
    THEFT: f"{THEFT}/ledger-data",
    OUTAGE: f"{OUTAGE}/haproxy-data",
    PROGRAM: f"{PROGRAM}/program-data",
    ASSETS: f"{ASSETS}/ledger-data",
    SPARED: f"{SPARED}/haproxy-data",
}
DRAINED, LOWERED = "web/127.0.0.1:38757", "pair/127.0.0.1:39787"  # at that nginx


class Samples:
    """A folder with what each release stored. A release is unpacked when a test first asks for a path in it."""

    def __init__(self, directory):
        self._directory = directory

    def __truediv__(self, path):
        release = path.partition("/")[0]
        if not (self._directory / release).exists():
            unpack(RELEASED / release / "data.tar.gz", self._directory / release)
        return self._directory / path


@pytest.fixture
def stored(tmp_path):
    """The samples, which the test may write to."""
    return Samples(tmp_path)


def state_of(stored, release):
    with closing(Journal(stored / DAEMONS[release] / "govern" / "journal.db")) as journal:
        return recover(journal, daemon=True).state


def test_every_sample_is_tested():
    """A new sample needs its cases here."""
    assert {path.parent.name for path in RELEASED.glob("*/data.tar.gz")} == set(RELEASES)


def test_only_the_last_release_has_more_than_its_data():
    """A new release replaces the files that describe the interfaces of the one before."""
    files = {(path.parent.name, path.name) for path in RELEASED.glob("*/*") if path.name != "data.tar.gz"}
    assert files == {(RELEASES[-1], name) for name in ("surface.json", "behaviour.json", "setups.json", "chart.tgz")}


def test_every_new_sample_is_in_the_repository():
    """Samples arrive beside the checkout, if at all; copy their files to tests/data/released."""
    for path in (SHARED / "released").glob("*/*"):
        if path.name == "data.tar.gz" or (path.parent.name, path.name) == (RELEASES[-1], "surface.json"):
            copy = RELEASED / path.parent.name / path.name
            assert copy.is_file(), f"copy {path} to {copy}"
            assert copy.read_bytes() == path.read_bytes()


@pytest.mark.parametrize("release", RELEASES)
def test_the_samples_have_no_paths_of_a_workplace(stored, release):
    """They are published with the source."""
    for path in (*(stored / release).rglob("*"), *(RELEASED / release).glob("*.json")):
        if path.is_file():
            content = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
            assert re.search(rb"/(?:home|root|tmp|work)/", content) is None, path


@pytest.mark.parametrize(
    ("journal", "events", "tip"),
    [
        ("6d8effc/data/runs/1", 27, "90f9fdcff196697de7739771894bb05642936b8ade5ecc7ba8884033aec099c9"),
        ("6d8effc/data/runs/2", 53, "7708b3e267c13aebc684292611ea7b2820a15ff8e28f6ad10832d094d8010588"),
        ("6d8effc/govern-data/govern", 20, "b7e7866086076ca8d88066b2ad671ad64430836757521e29d833b1e10ae53e74"),
        ("b90c078/fleet-data/govern", 19, "aeb5bf00018232ac4e27657c94682d2a5dae26d2763983ed3e378fb6f64ce841"),
        ("344d1468/fleet-data/govern", 23, "55d47b5357061121b7b9de2931e18d7947fb3dd3925e2ff31a0898f0bdb50e6f"),
        ("f4ce911f/fleet-data/govern", 41, "489b5ec478f005310c6baf75c18beb48499470d66668db140d5b7de5e537c1c5"),
        (f"{DAEMONS[NGINX]}/govern", 20, "6208dd73d6f7aad757f625d945228065701f3690b4b9064e16c5c04a7cf0424b"),
        (f"{DAEMONS[HAPROXY]}/govern", 28, "1334cfba104c9b950b12784a6d92f49266588f5c763ac7e205546a2231b3e9ec"),
        (f"{DAEMONS[REPAIRS]}/govern", 76, "e8d4bc497b2e11b87f716e533611151d315fef28e401930ad4153e375293c7f0"),
        (f"{DAEMONS[CLUSTER]}/govern", 9, "aa0d23696830d0ccfdd5ddc2034be7360c06d03bc76ba2de818dcb7569c85c5d"),
        (f"{DAEMONS[COOKIES]}/govern", 73, "bd420708a03b24c91b23ca311726a62f2b709feb6fac76850b8e9387e712c1ca"),
        (f"{DAEMONS[TRIALS]}/govern", 20, "471c909366513c170c5e0ed775c2cb6878529fbe34bc3640ddd9d3e6793aa9af"),
        (f"{STEERED}/steered-data/runs/1", 34, "0d1ffed261ee27b9ca286902a6651f1477251e3c6e5911d80ae71a87098e2216"),
        (f"{DAEMONS[STAGES]}/govern", 140, "f640f5b92ae2b603d93c6c58b40080c61f357819458abeca7d43fb6c93794e13"),
        (f"{DAEMONS[THREE_ROUTES]}/govern", 8, "da3352c952399743a56ef033d7c10f558242f9f49ffa651911016adc95ec85bf"),
        (f"{DRIFT}/drift-data/runs/1", 22, "c7dba92eabe72b0ea24ebc937bb0aed1a6a92789c8c1ea9de5dc69bad728a85e"),
        (f"{DAEMONS[RELAPSES]}/govern", 83, "76b75a83fa0e2dd7c94320741591763d4f6bd122d4c1af1b5d5651fb139569bd"),
        (f"{DAEMONS[UPGRADED]}/govern", 97, "0ac35bc0fcd99855f7909e3bb9bb79a3c608fc1375b4509c55aab8d6d80b6e9e"),
        (f"{DAEMONS[SEARCH]}/govern", 29, "79a7ed3e555e3e967161552ab2065c45d7bc29a3a56f51f176a28002b092fad8"),
        (f"{DAEMONS[OVERDRAFT]}/govern", 6, "e874fd76dd943ede1b15434d962fa5e3a1be7154bda64278783761e709dcca20"),
        (f"{DAEMONS[PROBLEMS]}/govern", 100, "acf8ce07cef7fec32903f6fef6810ee9db9cdd35895663f00628166d55f42327"),
        (f"{DAEMONS[UNDONE]}/govern", 79, "ace1c090c23fdf7dd8461c4f40331aae4796d6178d7d201588ca31e1353ca771"),
        (f"{DAEMONS[OWN_KPIS]}/govern", 78, "7a530e7cbf902c0d5a06e7469028958f91327830a4635f35d0225d08a780ca70"),
        (f"{DAEMONS[THEFT]}/govern", 6, "3a37d2670caae6d38b1b01cc0bc9b4c520e5750da60436367a02d40bbcbcce4e"),
        (f"{DAEMONS[OUTAGE]}/govern", 18, "783766e679e1d2f858abe0eaee5f690364036389d6db373d1dce17ac63d5c788"),
        (f"{DAEMONS[PROGRAM]}/govern", 56, "ee2e39711839b35b612259b7c146a541a17534c8f4fc1713db87c554bb3c570f"),
        (f"{DAEMONS[ASSETS]}/govern", 13, "bb68ff9416b3b17e066955c2bda7ddac11ed3540f2e11bdefc8fdb529f5a4bdb"),
        (f"{DAEMONS[SPARED]}/govern", 12, "fd7a4a6a61fb43fc1423d297846a02ac59c5bfbfac9bbc60022ea43049552c43"),
    ],
)
def test_a_journal_is_whole(stored, journal, events, tip):
    """Every event is there, in an unbroken chain that ends in the hash that was noted then."""
    with closing(Journal(stored / journal / "journal.db")) as opened:
        assert len(list(opened.entries())) == events
        assert opened.tip.hash == tip


@pytest.mark.parametrize("release", RELEASES[:4])
def test_a_journal_gets_the_new_number_with_its_first_new_event(stored, release):
    """Until then the release that wrote it can still use it; afterwards it refuses it, and misreads nothing."""
    with closing(Journal(stored / DAEMONS[release] / "govern" / "journal.db")) as journal:
        before = list(journal.entries())
        assert journal.noted("schema_version") == "1"
        journal.append([Event(EventKind.STOPPED, before[-1].event.at_s, {})], epoch=9, wall_time="")
        assert journal.noted("schema_version") == str(SCHEMA_VERSION) != "1"
        assert list(journal.entries())[:-1] == before


@pytest.mark.parametrize(
    ("release", "isolated", "exempt"),
    [
        ("b90c078", {"svc0001-s1": "policy", "svc0002-s4": "ops"}, "svc0000-s2"),
        ("344d1468", {"web/web3": "policy", "api/app4": "policy"}, "web/web1"),
        ("f4ce911f", {"web/web3": "policy", "pair/two": "policy"}, "web/web1"),
        (NGINX, {DRAINED: "policy", LOWERED: "policy"}, "web/127.0.0.1:38263"),
    ],
)
def test_a_fleets_daemon_knows_its_isolations_and_exemptions(stored, release, isolated, exempt):
    """The same servers are out, for the same actors, and the operator's veto holds."""
    state = state_of(stored, release)
    assert {node: own.by for node, own in state.nodes.items() if state.is_isolated(node)} == isolated
    assert (state.exemptions[exempt].kind, state.exemptions[exempt].owner) == ("veto", "ops")


def test_a_daemon_goes_on_with_what_its_operators_had_decided(stored):
    """Vetoes, pauses, deployments, lower weights, probations and requests for approval of earlier releases hold."""
    first, third, fourth = (state_of(stored, release) for release in ("6d8effc", "344d1468", "f4ce911f"))
    assert first.exemptions["node-0003"].kind == "veto"
    assert first.pause is not None
    assert third.services["api"].deployment.by == fourth.services["api"].deployment.by == "ops"
    assert fourth.nodes["pair/two"].weight_share == 0.04
    assert fourth.status_of("web/web6") is NodeStatus.PROBATION
    assert list(fourth.requests) == ["api/app4"]
    at_nginx, at_haproxy = state_of(stored, NGINX), state_of(stored, HAPROXY)
    assert at_nginx.nodes[LOWERED].weight_share == 0.12
    assert list(at_nginx.requests) == ["api/127.0.0.1:44227"]
    assert at_haproxy.status_of("web/web6") is NodeStatus.PROBATION


@pytest.mark.parametrize(
    ("store", "kpi", "count", "first"),
    [
        ("6d8effc/data/runs/1", "coherence", 512, 0.9566585686544264),
        ("6d8effc/govern-data/govern", "coherence", 1352, None),
        ("b90c078/fleet-data/govern", "error_ratio", 95, 0.0018027045414551024),
        ("344d1468/fleet-data/govern", "error_ratio", 94, None),
        ("f4ce911f/fleet-data/govern", "error_ratio", 129, None),
        (f"{DAEMONS[NGINX]}/govern", "error_ratio", 89, None),
        (f"{DAEMONS[REPAIRS]}/govern", "error_ratio", 105, None),
        (f"{DAEMONS[CLUSTER]}/govern", "gas", 350, None),
        (f"{DAEMONS[COOKIES]}/govern", "error_ratio", 142, None),
        (f"{DAEMONS[TRIALS]}/govern", "gas", 396, None),
        (f"{DAEMONS[STAGES]}/govern", "error_ratio", 199, None),
        (f"{DAEMONS[THREE_ROUTES]}/govern", "gas", 140, None),
        (f"{DAEMONS[RELAPSES]}/govern", "error_ratio", 314, None),
        (f"{DAEMONS[SEARCH]}/govern", "gas", 547, None),
        (f"{DAEMONS[PROBLEMS]}/govern", "error_ratio", 539, None),
        (f"{DAEMONS[UNDONE]}/govern", "gas", 1068, None),
        (f"{DAEMONS[OWN_KPIS]}/govern", "wait_ms", 1932, 22.044),
        (f"{DAEMONS[OWN_KPIS]}/govern", "hit_share", 1932, 0.898),
        (f"{DAEMONS[THEFT]}/govern", "gas", 293, None),
        (f"{DAEMONS[OUTAGE]}/govern", "error_ratio", 335, None),
        (f"{DAEMONS[PROGRAM]}/govern", "hit_share", 389, 0.897),
        (f"{DAEMONS[PROGRAM]}/govern", "wait_ms", 381, 23.223),
        (f"{DAEMONS[ASSETS]}/govern", "gas", 389, 0.9686),
        (f"{DAEMONS[SPARED]}/govern", "error_ratio", 180, None),
    ],
)
def test_telemetry_is_whole(stored, store, kpi, count, first):
    """Every stored value of a KPI is returned unchanged."""
    with closing(SqliteStore(stored / store / "telemetry.db")) as opened:
        samples = opened.range(f"kpi.{kpi}", 0, 2**62)
    assert len(samples) == count
    assert first is None or samples[0].value == first


@pytest.mark.parametrize(
    ("release", "servers"), [("344d1468", 10), ("f4ce911f", 14), (NGINX, 14), (HAPROXY, 8), (REPAIRS, 15)]
)
def test_the_recorded_counters_are_whole(stored, release, servers):
    """Every server is there with its requests, except the one that a person has taken out of nginx."""
    activities = list(ActivityStore(stored / DAEMONS[release] / "servers.db", np.inf).read(0.0, 2e9))
    assert len(activities) > 60
    assert {len(activity.servers) for activity in activities} == {servers}
    counted = sum(np.nansum(activity.counts, axis=0) for activity in activities)
    idle = [server for server, count in zip(activities[0].servers, counted, strict=True) if not count]
    assert idle == (["web/127.0.0.1:39123"] if release == NGINX else [])


def test_waiting_points_reach_influxdb(stored):
    """The queue of an earlier release is sent completely."""
    sent = []
    with closing(Outbox(stored / DAEMONS["b90c078"] / "influxdb", lambda lines: sent.extend(lines) or ())):
        until(lambda: len(sent) >= 304)
    assert len(sent) == 304


@pytest.mark.parametrize(
    "release", [*RELEASES[:4], NGINX, REPAIRS, COOKIES, STAGES, RELAPSES, PROBLEMS, OUTAGE, SPARED]
)
def test_a_token_is_still_an_operators(stored, release):
    """Tokens remain valid after an upgrade."""
    token = (stored / release / "ops.token").read_text(encoding="utf-8").strip()
    token_record, token_state = TokenFile(stored / DAEMONS[release] / FILE).find(token)
    assert (token_record.role, token_state) == (Role.OPERATOR, TokenStatus.VALID)


def test_the_balancer_of_an_ended_daemon_is_known(stored):
    """`iace status` and `iace release` find it in balancer.json."""
    document = read_document(stored / DAEMONS["f4ce911f"] / "govern" / "balancer.json", FILE_VERSION)
    assert list(KINDS[document["kind"]].model_validate_json(document["settings"]).sockets) == [
        "/proc/self/cwd/admin.sock"
    ]


@pytest.mark.proof
@pytest.mark.parametrize(("release", "raised"), [("f4ce911f", 50), (HAPROXY, 20)])
def test_lowered_weights_are_restored_from_the_saved_notes(release, raised, stored, tmp_path_factory, need_programs):
    """At a HAProxy that has lost IACE's variables, `iace release --all` brings back the original weights."""
    need_programs("haproxy")
    data_dir, backends = stored / DAEMONS[release], {"pair": {"one": "127.0.0.1:1", "two": "127.0.0.1:1"}}
    with HAProxyServer(tmp_path_factory.mktemp("h"), backends) as haproxy:
        haproxy.ask(f"set server pair/one weight {raised}")
        name = hashlib.sha256(haproxy.socket.encode()).hexdigest()[:12]
        (data_dir / "weights-77692834eea7.json").rename(data_dir / f"weights-{name}.json")
        (data_dir / "govern" / "balancer.json").unlink()  # it names another HAProxy
        assert main(["release", "--all", "--haproxy", haproxy.socket, "--data-dir", str(data_dir)]) == 0
        assert [haproxy.ask(f"get weight pair/{server}") for server in ("one", "two")] == ["1 (initial 1)"] * 2


@pytest.mark.proof
@pytest.mark.parametrize("is_configured", [True, False])
def test_the_marks_in_the_files_of_nginx_are_released(is_configured, stored, tmp_path_factory):
    """`iace release --all` leaves the file as it was, with a person's own drain; the data directory is enough."""
    sample, data_dir = stored / NGINX, stored / DAEMONS[NGINX]
    nginx = NginxServer(tmp_path_factory.mktemp("n"), (sample / "upstreams.conf").read_text())
    nginx.edit("http://shop", "http://web", nginx.config)
    shutil.copytree(sample / ".iace-nginx", nginx.config.with_name(".iace-nginx"))
    locks = nginx.config.parent.glob(".iace-nginx/*.json")
    for file in (sample / "iace.toml", data_dir / "govern" / "balancer.json", *locks):
        file.write_text(file.read_text().replace("/srv/shop", str(nginx.config.parent)))
    configuration = ["--config", str(sample / "iace.toml")] if is_configured else []
    with nginx:
        assert main(["release", "--all", *configuration, "--data-dir", str(data_dir)]) == 0
    assert nginx.upstreams.read_bytes() == (sample / "upstreams.conf.before").read_bytes()


def test_saved_models_are_restored(stored):
    """The forecaster continues its sine and its constant, and the detector has its learned state."""
    forecaster, detector = HarmonicAutoregression(series=2, inputs=1), StreamingDetector(series=2)
    with np.load(stored / "75d583df/forecaster.npz") as arrays:
        forecaster.restore(dict(arrays))
    assert forecaster.forecast(5).mean == pytest.approx([0.95, 5.0], abs=0.05)
    with np.load(stored / "75d583df/detector.npz") as arrays:
        detector.restore(dict(arrays))
        assert np.array_equal(detector.state()["rows"], arrays["rows"])


def test_a_ledger_goes_on_from_its_last_block(stored, tmp_path):
    """The chain of a reference cluster is opened whole, and takes new blocks."""
    shutil.copytree(stored / "6d8effc" / "ledger" / "ledger", tmp_path / "ledger")
    with closing(Ledger.recover(tmp_path / "ledger")) as ledger:
        assert ledger.tip.height == 1512
        assert ledger.tip.hash == "c4163cf6d3e6f973c8961da01ff8a30d43a66178be841815fa05ff0f3b1c587d"


@pytest.mark.parametrize(
    ("schema", "pattern", "releases"),
    [
        ("report", "report.json", RELEASES),
        ("proposal", "proposals/*.json", ("6d8effc", "c1f7cb0b", "bcb7b26a")),
        ("canary", "canary.json", RELEASES[3:4]),
        ("backtest", "backtest.json", RELEASES[3:5]),
    ],
)
def test_reports_fit_the_published_schemas(stored, schema, pattern, releases):
    """A program that reads reports by the schema reads those of earlier releases, too."""
    validator = jsonschema.Draft202012Validator(json.loads((ROOT / "docs" / f"{schema}.schema.json").read_text()))
    for release in releases:
        documents = list((stored / release).glob(f"**/*report*/{pattern}"))
        assert documents
        for document in documents:
            validator.validate(json.loads(document.read_text(encoding="utf-8")))


@pytest.mark.parametrize(("report", "run"), [("report", "1"), ("report2", "2")])
def test_proposals_are_still_proven_by_their_journal(stored, report, run, capsys):
    """`iace proposals verify` proves where a proposal of an earlier release comes from."""
    for proposal in (stored / "6d8effc" / report / "proposals").glob("*.json"):
        assert (
            main(["proposals", "verify", str(proposal), "--data-dir", str(stored / "6d8effc/data"), "--run", run]) == 0
        )
        assert "chain whole" in capsys.readouterr().out


@pytest.mark.parametrize("release", [*DAEMONS, DRIFT])
def test_a_configuration_is_read_without_a_complaint(stored, release, monkeypatch):
    """iace.toml needs no change after an upgrade."""
    monkeypatch.chdir(stored / release)
    load(stored / release / "iace.toml")


# What the last release offered and this one does not, with its name in the changelog's upgrade step.
WITHDRAWN = {}


@pytest.mark.proof
@pytest.mark.process
def test_nothing_that_was_offered_is_gone(tmp_path):
    """All commands, flags, settings, routes with their fields, and metrics of the last release exist, but for those."""
    command = [
        sys.executable,
        ROOT / "tests/support/surface.py",
        Path(sys.executable).parent,
        "--against",
        RELEASED / RELEASES[-1] / "surface.json",
    ]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=800)
    lines = [line.rpartition(": ")[2] for line in result.stdout.splitlines()]
    assert lines == (list(WITHDRAWN) or ["everything is still there"]), result.stderr
    assert [name for name in WITHDRAWN.values() if f"`{name}`" not in (ROOT / "CHANGELOG.md").read_text()] == []


@pytest.mark.parametrize("release", ["344d1468", "f4ce911f"])
def test_an_old_drain_is_explained_and_saved(stored, release, capsys, tmp_path):
    """Its event has no finding, and its counts are the stored counters."""
    data_dir, file = stored / DAEMONS[release], tmp_path / "incident.json"
    with closing(Journal(data_dir / "govern" / "journal.db", read_only=True)) as journal:
        entries = [entry for entry in journal.entries() if entry.event.kind == "ISOLATION_INTENDED"]
    drain = next(entry for entry in entries if entry.event.data["node"] == "web/web3")
    options = ["--data-dir", str(data_dir), "--format", "json", "--save", str(file)]
    with mock.patch("time.time", return_value=4e9):
        assert main(["explain", "web/web3", "--at", drain.wall_time, *options]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert (answer["event"]["seq"], answer["finding"], answer["saved"]["was_recorded"]) == (drain.seq, None, False)
    assert answer["decision"] == "drain"
    assert answer["saved"]["replayed"]["at_s"] == pytest.approx(drain.event.at_s, abs=3)  # it had other tests


@pytest.mark.parametrize(("server", "at", "decision"), [(DRAINED, "17", "drain"), (LOWERED, "27", "lower_weight")])
def test_a_recorded_incident_is_explained_and_saved(stored, server, at, decision, capsys, tmp_path):
    """Its counts come from the recorded incident, without servers.db."""
    data_dir, file = stored / DAEMONS[NGINX], tmp_path / "incident.json"
    (data_dir / "servers.db").unlink()
    options = ["--data-dir", str(data_dir), "--format", "json", "--save", str(file)]
    with mock.patch("time.time", return_value=4e9):
        assert main(["explain", server, "--at", f"2026-12-30T03:36:{at}Z", *options]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert (answer["decision"], answer["saved"]["was_recorded"]) == (decision, True)
    assert answer.keys() >= json.loads((stored / NGINX / "explain.json").read_text()).keys()
    assert read_incident(file).server == server


def test_a_saved_incident_is_read(stored):
    """It has its server, its decision and its counts."""
    incident = read_incident(stored / NGINX / "incident.json.gz")
    assert (incident.server, incident.expected.decision) == (DRAINED, "drain")
    assert len(incident.ticks) >= 38


def test_a_log_in_the_format_that_was_recommended_is_judged(stored, capsys):
    """All lines are read, the answer is the same, and its fields stay."""
    released = json.loads((stored / NGINX / "log-report/backtest.json").read_text())["log"]
    assert main(["backtest", "--from", str(stored / NGINX / "access.log.gz"), "--format", "json"]) == 0
    log = json.loads(capsys.readouterr().out)["log"]
    assert log.keys() >= released.keys()
    assert (log["lines"], log["answer"]) == (released["lines"], "server")


def test_a_daemon_knows_how_far_each_repair_has_come(stored):
    """One has helped, one has no step left, and the program of the third was running when the daemon stopped."""
    state = state_of(stored, REPAIRS)
    assert state.repairs["web/web3"].stage is RepairStage.HELPED
    assert state.repairs["api/api2"].is_exhausted
    assert state.repairs["cart/cart4"].stage is RepairStage.RUNNING
    assert set(state.out_of_service()) == {"api/api2", "cart/cart4"}


def test_past_repairs_are_explained_and_reported(stored, capsys, monkeypatch):
    """The explanation has a program's output, the page has all three servers, and a proposal is proven."""
    monkeypatch.chdir(stored / REPAIRS)
    data_dir = ["--data-dir", "haproxy-data"]
    with mock.patch("time.time", return_value=1_798_780_000.0):  # half an hour after the daemon's end
        assert main(["explain", "api/api2", "--at", "2027-01-01T04:35:49Z", *data_dir]) == 0
        assert main(["report", "--html", "page.html", *data_dir]) == 0
    assert "no space left on device" in capsys.readouterr().out
    page = Path("page.html").read_text(encoding="utf-8")
    assert set(re.findall(r"to repair (\w+/\w+)", page)) == {"web/web3", "api/api2", "cart/cart4"}
    assert main(["proposals", "verify", "haproxy-data/govern/proposals/p-125aafcdd095.json", *data_dir]) == 0


def test_a_cluster_keeps_its_healing_and_its_audit(stored):
    """The healed coupling is remembered, and the audit continues a ledger that is whole."""
    assert state_of(stored, CLUSTER).tuned["lambda2"].healed == pytest.approx(0.7048, abs=1e-4)
    with closing(Journal(stored / DAEMONS[CLUSTER] / "govern" / "journal.db")) as journal:
        auditor = LedgerAuditor(journal.noted("ledger_audit"))
    with closing(Ledger.recover(stored / CLUSTER / "ledger" / "ledger")) as ledger:
        assert 0 < auditor.height <= ledger.tip.height == 472
    assert auditor.damage == {}


def test_a_daemon_knows_the_repairs_of_hosts(stored):
    """One repair has helped, and the program of another was running when the daemon stopped."""
    state = state_of(stored, COOKIES)
    assert state.repairs["web/web3"].stage is RepairStage.HELPED
    assert state.repairs["web/web5"].stage is RepairStage.RUNNING
    assert set(state.out_of_service()) == {"shop/shop2", "cart/cart4", "web/web5", "api/api5"}


@pytest.mark.parametrize(("release", "at"), [(COOKIES, "2027-01-02T09:52:50Z"), (STAGES, "2027-01-03T13:12:50Z")])
def test_an_incident_of_the_second_format_is_explained_and_saved(stored, release, at, capsys, tmp_path):
    """It needs no servers.db, and the answer keeps its fields."""
    data_dir, file = stored / DAEMONS[release], tmp_path / "incident.json"
    (data_dir / "servers.db").unlink()
    options = ["--data-dir", str(data_dir), "--format", "json", "--save", str(file)]
    with mock.patch("time.time", return_value=4e9):
        assert main(["explain", "shop/shop2", "--at", at, *options]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert answer["saved"]["was_recorded"]
    assert answer.keys() >= json.loads((stored / COOKIES / "explain.json").read_text()).keys()
    assert read_incident(file).server == "shop/shop2"


def test_a_steered_cluster_keeps_its_trials_proposals_and_ledger(stored):
    """The raised limit is remembered, the journal proves both proposals, and the chain is whole."""
    assert state_of(stored, TRIALS).tuned["action_cost_limit"].healed == pytest.approx(0.11, abs=0.005)
    options = ["--data-dir", str(stored / STEERED / "steered-data"), "--run", "1"]
    proposals = (stored / STEERED / "steered-report" / "proposals").glob("*.json")
    assert [main(["proposals", "verify", str(proposal), *options]) for proposal in proposals] == [0, 0]
    with closing(Ledger.recover(stored / TRIALS / "ledger" / "ledger")) as ledger:
        assert ledger.tip.height == 414


def test_a_daemon_knows_the_stage_of_each_server(stored):
    """It also knows why each has returned, the figures from before each drain, and which program has worked."""
    state = state_of(stored, STAGES)
    stages = {
        "cart/cart4": Stage.DRAINED,
        "editor/editor4": Stage.DRAINED,
        "pair/pair2": Stage.REDUCED,
        "web/web5": Stage.HELD,
    }
    assert {server: state.stage_of(server) for server in stages} == stages
    assert state.nodes["pair/pair2"].weight_share == pytest.approx(0.06, abs=0.005)
    for server, cause in {"shop/shop2": "needed", "api/api1": "time_limit", "api/api5": "operator"}.items():
        assert (state.stage_of(server), state.stage_record(server).cause) == (Stage.PROBATION, cause)
    assert state.nodes["cart/cart4"].baseline.symptom
    assert state.nodes["editor/editor4"].baseline.symptom
    assert state.proven_programs == {"a397514b"}


def test_proposals_about_forecasts_are_proven(stored):
    """That holds for the one of a daemon, and for the one of a run."""
    data_dir = stored / DAEMONS[THREE_ROUTES]
    of_daemon = data_dir / "govern/proposals/p-400680967072.json"
    assert main(["proposals", "verify", str(of_daemon), "--data-dir", str(data_dir)]) == 0
    of_run = stored / DRIFT / "drift-report/proposals/p-a82d7af85535.json"
    assert (
        main(["proposals", "verify", str(of_run), "--data-dir", str(stored / DRIFT / "drift-data"), "--run", "1"]) == 0
    )


def test_a_daemon_knows_the_relapses_of_a_drained_server(stored):
    """Failed probations belong to one offence, and a server that was flapping before an upgrade no longer is."""
    state, upgraded = state_of(stored, RELAPSES), state_of(stored, UPGRADED)
    server = state.nodes["web/web3"]
    assert (state.stage_of("web/web3"), server.offences, server.relapses) == (Stage.DRAINED, 1, 3)
    assert upgraded.stage_of("web/web3") is Stage.DRAINED
    assert not upgraded.nodes["web/web3"].flapping


@pytest.mark.parametrize(
    ("release", "at"),
    [
        (RELAPSES, "2027-01-04T12:48:17Z"),
        (PROBLEMS, "2027-01-05T11:07:11Z"),
        (OUTAGE, "2027-01-08T14:24:47Z"),
        (SPARED, "2027-01-10T08:43:32Z"),
    ],
)
def test_an_incident_of_a_later_format_is_explained_and_saved(stored, release, at, capsys, tmp_path):
    """It needs no servers.db."""
    data_dir, file = stored / DAEMONS[release], tmp_path / "incident.json"
    (data_dir / "servers.db").unlink()
    options = ["--data-dir", str(data_dir), "--format", "json", "--save", str(file)]
    with mock.patch("time.time", return_value=4e9):
        assert main(["explain", "web/web3", "--at", at, *options]) == 0
    assert json.loads(capsys.readouterr().out)["saved"]["was_recorded"]
    assert read_incident(file).server == "web/web3"


@pytest.mark.parametrize(
    ("release", "count"),
    [(RELAPSES, 3), (SEARCH, 2), (PROBLEMS, 2), (UNDONE, 1), (OWN_KPIS, 6), (OUTAGE, 3), (PROGRAM, 2)],
)
def test_proposals_about_servers_and_searched_parameters_are_proven(stored, release, count):
    """The daemon's journal proves each of them, and the published schema accepts it."""
    data_dir = stored / DAEMONS[release]
    proposals = list((data_dir / "govern" / "proposals").glob("*.json"))
    for file in proposals:
        jsonschema.validate(json.loads(file.read_text()), json.loads((ROOT / "docs/proposal.schema.json").read_text()))
    assert [main(["proposals", "verify", str(file), "--data-dir", str(data_dir)]) for file in proposals] == [0] * count


def test_a_daemon_knows_its_open_problems_and_what_is_usual(stored):
    """It also knows the drain, the announced deployment and the slowness that an operator has accepted."""
    data_dir = stored / DAEMONS[PROBLEMS]
    state = state_of(stored, PROBLEMS)
    assert state.stage_of("web/web3") is Stage.DRAINED
    assert state.services["search"].deployment.by == "ops"
    with closing(Journal(data_dir / "govern" / "journal.db")) as journal:
        notices = read_notices(journal.noted(NOTIFY_NOTE)).notices
    assert {notice.condition.subject for notice in notices} == {"api", "web", "web/web3", "search"}
    memories = UsualStore(data_dir / "usual.db", "balancer").read()
    assert (round(memories["shop"].present.accepted_ms), round(memories["shop"].present.former_ms)) == (960, 68)
    assert memories["search"].rise.before_rate == pytest.approx(5.7, abs=0.05)


def test_a_cluster_remembers_a_harmful_setting_and_its_open_trial(stored):
    """The delay of its answers and its isolated node are known too."""
    state = state_of(stored, UNDONE)
    assert (state.healing.harmful["lambda1"], state.healing.harmful["lambda2"]) == (0.232, 0.234)
    assert (state.healing.delay_ticks, state.trial.number) == (30, 4)
    assert state.is_isolated("n3")


def test_a_daemon_knows_its_drain_and_the_usual_response_time(stored):
    """The service has no accepted slowness."""
    assert state_of(stored, SPARED).stage_of("web/web3") is Stage.DRAINED
    memories = UsualStore(stored / DAEMONS[SPARED] / "usual.db", "balancer").read()
    assert memories.keys() == {"web"}
    assert (round(memories["web"].present.calm_ms), memories["web"].present.accepted_ms) == (33, 0)
