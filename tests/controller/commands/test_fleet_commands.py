"""`iace doctor` and `iace backtest` on servers behind a real HAProxy that a real Prometheus watches."""

import contextlib
import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from controller.cli import main
from controller.commands import doctor as doctor_module
from controller.commands.preparation import CHECKS
from testbed.real.envoy_stage import EnvoyStage
from testbed.real.fleet_nodes import Fleets
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.proof]

# Nodes stay isolated for about as long as they fail; otherwise the cost would depend on the time of the test.
ISOLATION = "[isolation]"
FEW = (
    f"{ISOLATION}\nquorum = 1\nevidence_nodes_min = 3\nfraction_max = 0.6\ncluster_fraction_max = 0.6\n"
    "backoff_base_s = 20\n"
)
# The gauge shows that the peers have room. An estimate would depend on the times at which a busy machine scrapes.
ROOM = """[fleet.load]\ngauge = 'in_flight{job="shop"}'\nlimit = 10\n"""


@pytest.fixture(scope="module")
def fleets(tmp_path_factory):
    """The fleets, after two nodes of the shop have failed for a while."""
    with contextlib.ExitStack() as stack:
        running = Fleets(tmp_path_factory.mktemp("f"), stack)
        for node in running.shop[1:3]:
            node.failing_scrapes = 18  # not longer than the back-off, or they would be isolated again
        until(lambda: not any(node.failing_scrapes for node in running.shop))
        yield running


@pytest.fixture
def configured(fleets, tmp_path, monkeypatch, capsys):
    """Writes an iace.toml of what `iace init` proposes, with changes."""
    monkeypatch.chdir(tmp_path)

    def write(*arguments, name="iace.toml", more="", **changes):
        fleets.await_scrapes()
        assert main(["init", "--prometheus", fleets.prometheus.url, *arguments]) == 0
        text = capsys.readouterr().out
        for old, new in changes.values():
            assert old in text
            text = text.replace(old, new)
        if more.startswith(ISOLATION):
            text = text.partition(ISOLATION)[0]  # these budgets instead of the proposed ones
        (tmp_path / name).write_text(text + more, encoding="utf-8")

    return write


@pytest.fixture
def doctor(fleets, capsys):
    """What the fleet's checks find, by name: standing, text and remedy."""

    def run():
        fleets.await_scrapes()
        skipped = [word for name in CHECKS if "." not in name for word in ("--skip", name)]
        code = main(["doctor", "--format", "json", *skipped])
        results = {result["name"]: result for result in json.loads(capsys.readouterr().out)}
        ill = [result for result in results.values() if result["standing"] == "finding"]
        assert code == int(bool(ill))
        assert all(result["mend"] for result in ill)
        return {name.removeprefix("fleet."): (result["standing"], result["text"]) for name, result in results.items()}

    return run


def test_every_check_can_be_skipped():
    """The names that --skip takes are those of the checks, in their order."""
    assert tuple(doctor_module.CHECKS) == CHECKS


def test_without_a_balancer_its_checks_are_skipped(configured, doctor):
    """The configuration from `iace init` passes all checks, and missing optional settings are no problem."""
    configured()
    results = doctor()
    assert {results[name][0] for name in ("balancer", "reload", "servers", "groups")} == {"skipped"}
    assert {results[name][0] for name in ("prometheus", "selectors", "signals", "traffic", "quiet")} == {"ok"}
    assert results["selectors"][1] == "errors, slow: all match, scraped every 1 s"


def test_what_the_balancer_lacks_is_told(fleets, configured, doctor):
    """A level too low, drains that a reload forgets, and servers and nodes that cannot be joined, each by name."""
    configured("--haproxy", fleets.balancer.socket, level=(fleets.balancer.socket, fleets.balancer.readers))
    results = doctor()
    assert results["balancer"][0] == "finding"
    assert "it needs `level admin`" in results["balancer"][1]
    assert results["reload"] == ("ok", "if a reload forgets a drain, IACE repeats it at its next measurement")
    assert results["servers"][0] == "finding"
    assert f"{fleets.shop[4].address} is not a server of" in results["servers"][1]
    assert results["groups"] == ("ok", "1 group of 5 servers: one server of each may be isolated")


def test_missing_response_times_are_advice(fleets, configured, capsys, monkeypatch):
    """Without the balancer's counters, only a histogram shows an overload. The exit code stays 0."""

    def has_advice():
        assert main(["doctor", *(word for name in CHECKS if name != "fleet.load" for word in ("--skip", name))]) == 0
        return "docs/capacity.md#what-iace-needs" in capsys.readouterr().out

    configured("--haproxy", fleets.balancer.socket)
    assert not has_advice()
    monkeypatch.setenv("IACE_FLEET__ACTUATOR__COUNTERS", "false")
    assert not has_advice()
    config = Path("iace.toml")
    config.write_text(re.sub(r"(?ms)^\[fleet.signals.slow\].*?(?=^\[|\Z)", "", config.read_text()))
    assert has_advice()


def test_a_selector_that_matches_nothing_stops_what_builds_on_it(configured, doctor):
    """The problem is reported once, and the checks that need Prometheus refer to it."""
    configured(wrong=('http_requests_total{job="shop"}', 'http_requests_totals{job="shop"}'))
    results = doctor()
    assert 'http_requests_totals{job="shop"} has matched no series' in results["selectors"][1]
    assert results["traffic"] == ("skipped", "needs fleet.selectors, which did not pass")


def test_a_past_in_which_many_would_have_gone_is_a_finding(configured, doctor):
    """Two of five nodes are too many to be equals: they are named with the reason."""
    configured(more=FEW)
    standing, text = doctor()["quiet"]
    assert standing == "finding"
    assert "2 of 5 servers would have been isolated" in text
    assert "requests answered with an error, peers 0 %" in text


def test_a_prometheus_that_is_away_is_told_once(configured, doctor, monkeypatch):
    """Everything else about the fleet is skipped, with the reason."""
    configured()
    monkeypatch.setenv("IACE_PLANT__URL", "http://127.0.0.1:1")
    results = doctor()
    assert results["prometheus"][0] == "finding"
    assert {standing for name, (standing, _) in results.items() if name != "prometheus"} == {"skipped"}


def test_the_envoy_of_a_running_daemon_is_checked_without_a_flag(tmp_path):
    """The daemon names only its address, which could also be that of a Prometheus."""
    with EnvoyStage(tmp_path) as stage:
        client = SimpleNamespace(get=lambda *_: {"data": {"system": "fleet", "plant": stage.envoy.url}})
        assert doctor_module.governed_plant(client)["fleet"]["actuator"]({})["admin"] == (stage.envoy.url,)


def test_commands_reach_haproxy_without_socat(tmp_path, capsys):
    """The answer is printed, and a refusal ends with 1."""
    with HAProxyServer(tmp_path, {"shop": {"s1": "127.0.0.1:8001"}}) as haproxy:
        commands = ("disable server shop/s1", "show stat", "enable server shop/s9", "nonsense")
        assert [main(["haproxy", haproxy.socket, command]) for command in commands] == [0, 0, 1, 1]
    output = capsys.readouterr()
    assert ",MAINT," in output.out
    assert "No such server" in output.err


def test_the_past_is_judged_and_compared(fleets, configured, capsys, tmp_path):
    """A configuration that waits longer is worse, and one that isolates no server is compared by the same measure."""
    configured(more=FEW + ROOM)
    configured(name="careful.toml", more=f"{FEW}confirm_ticks = 8\n{ROOM}")
    assert main(["backtest", "--from", "prometheus", "--last", "1h", "--against", "careful.toml"]) == 1
    output = capsys.readouterr().out
    assert "2 servers would have been isolated" in output
    for node in fleets.shop[1:3]:
        assert f"    {node.address} [" in output
    assert "careful.toml (against) is worse" in output
    configured(name="blind.toml", more=FEW + ROOM, blind=("\n[fleet]\n", "\n[fleet]\nbad_min = 1000000\n"))
    arguments = ["--from", "prometheus", "--last", "1h", "--against", "blind.toml", "--format", "json", "--report", "r"]
    assert main(["backtest", *arguments]) == 1
    document = json.loads(capsys.readouterr().out)
    assert document == json.loads((tmp_path / "r" / "backtest.json").read_text())
    assert [outcome["totals"]["isolations"] for outcome in document["configurations"]] == [2, 0]
    assert document["comparison"]["verdict"] == "worse"


def test_a_backtest_needs_a_fleet(tmp_path, monkeypatch, capsys):
    """Without one it says how to get one, and a checkpoint is for recordings."""
    monkeypatch.chdir(tmp_path)
    assert main(["backtest", "--from", "prometheus"]) == 78
    problem = capsys.readouterr().err
    assert 'expected "fleet", got "embedded"' in problem
    assert "--haproxy SOCKET" in problem
    assert "iace init --prometheus URL" in problem
    assert main(["backtest", "--from", "prometheus", "--report", "r", "--resume"]) == 2
    assert "--resume works with recordings only" in capsys.readouterr().err


def test_one_command_compares_rules_on_a_prometheus(fleets, tmp_path, monkeypatch, capsys):
    """It needs no configuration, and finds the periods of the two failing servers."""
    monkeypatch.chdir(tmp_path)
    fleets.await_scrapes()
    arguments = ["--prometheus", fleets.prometheus.url, "--against", "rules", "--html", "report.html"]
    assert main(["backtest", *arguments, "--format", "json"]) == 0
    periods = json.loads(capsys.readouterr().out)["against"]["bad_periods"]
    assert {period["node"] for period in periods if period["failed"]} == {node.address for node in fleets.shop[1:3]}
    assert fleets.shop[1].address in (tmp_path / "report.html").read_text(encoding="utf-8")
