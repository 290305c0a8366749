"""The HTTP plant with servers that offer little, send wrong or invalid answers, or hang."""

import json
import math
import shutil
import socket
import ssl
import subprocess
import threading
import time
from contextlib import ExitStack, closing, contextmanager
from unittest.mock import Mock

import numpy as np
import pytest

from controller.cluster.plants.http import STALLED_S, HttpPlant
from controller.runtime import endpoint
from metrics.errors import (
    ConfigInvalidError,
    NotPermittedError,
    PlantError,
    PlantRefusedError,
    PlantUnavailableError,
    UnsupportedError,
)
from metrics.observation import Capability
from metrics.parameters import Parameters
from qecs import routes
from testbed.real.served import served_qecs

SHORT_S = 0.3
PATIENCE_S = 60.0  # generous, because the machine may be busy; only a call that never ends exceeds it


@pytest.fixture
def make_plant():
    """HttpPlant, closed when the test is over."""
    with ExitStack() as stack:
        yield lambda url, **options: stack.enter_context(closing(HttpPlant(url, **options)))


@pytest.fixture
def connected(make_plant):
    """A plant that is connected to a server."""

    def connect(server):
        plant = make_plant(server.url, deadline_s=PATIENCE_S)
        plant.connect(PATIENCE_S)
        return plant

    return connect


def test_a_v15_server_is_recognised(start_fake_qecs, make_plant):
    """Without /capabilities but with the routes of v1.5, a server takes commits and can do nothing else."""
    plant = make_plant(start_fake_qecs().url)
    info = plant.connect(PATIENCE_S)
    assert info.capabilities == {Capability.COMMIT}
    assert (info.system, info.seed, info.real_time) == ("qecs 1.5 (figures only)", None, True)


def test_a_v15_server_is_observed_by_its_figures(start_fake_qecs, connected):
    """Metrics from both routes have the catalogue's names; a new timestamp is a new tick; there are no nodes."""
    plant = connected(start_fake_qecs())
    observations = [*plant.observe(PATIENCE_S), *plant.observe(PATIENCE_S)]
    assert [item.tick for item in observations] == [0, 1]
    assert [item.plant_time_s for item in observations] == [0.0, 1.0]
    kpis = observations[0].kpis
    assert kpis["coherence"] == pytest.approx(0.962, abs=0.003)
    assert kpis["action_cost"] == 0.025
    assert set(kpis) == {"coherence", "gas", "rsi", "lambda_opt", "delta_lambda", "action_cost", "delta_entropy"}
    assert (
        observations[0].topology,
        observations[0].signals,
        observations[0].parameters,
        observations[0].safe_mode,
    ) == (None, None, None, False)


def test_missing_v15_capabilities_are_unsupported(start_fake_qecs, connected):
    """Each missing capability raises UnsupportedError without a request."""
    server = start_fake_qecs()
    plant = connected(server)
    requests_before = len(server.requests)
    key = {"key": "k", "epoch": 1}
    for call in (
        plant.isolated,
        plant.parameters,
        lambda: plant.blocks(0, 1),
        lambda: plant.balance("a"),
        lambda: plant.isolate("node-0000", ttl_s=1.0, **key),
        lambda: plant.restore("node-0000", **key),
        lambda: plant.apply(Parameters(), **key),
        lambda: plant.inject({}, **key),
        lambda: plant.clear("f", **key),
    ):
        with pytest.raises(UnsupportedError, match="the plant does not offer"):
            call()
    assert len(server.requests) == requests_before
    with pytest.raises(UnsupportedError, match="the plant does not offer"):
        plant.ledger()  # this one asks again, since an audit that has begun must find its routes once they are back
    assert plant.epoch_seen(PATIENCE_S) == 0


def test_commits_at_a_v15_server_are_answered(start_fake_qecs, connected):
    """Approval, overdraft, replay, conflict and a malformed transaction get their answers."""
    server = start_fake_qecs()
    plant = connected(server)
    good = {"id": "t1", "sender": "a", "receiver": "b", "amount": 1000}
    first = plant.commit(good)
    assert first.approved
    assert plant.commit(good) == first
    conflict = plant.commit({**good, "amount": 7})
    assert (conflict.http_status, conflict.approved) == (409, False)
    overdraft = plant.commit({**good, "id": "t2", "amount": 10**9})
    assert (overdraft.http_status, overdraft.reason) == (400, "insufficient funds: a has 999000")
    assert plant.commit({**good, "id": "t3", "amount": -1}).http_status == 400
    assert server.balance("b") == 1_000_990


@pytest.mark.parametrize(
    ("vice", "approved"), [("approves_everything", [True, True, True]), ("rejects_everything", [False, False, False])]
)
def test_wrong_answers_to_commits_are_returned(start_fake_qecs, vice, approved, connected):
    """The plant returns the server's answer unchanged; the checks evaluate it."""
    plant = connected(start_fake_qecs(vice))
    amounts = (10, 10**12, -5)
    answers = [plant.commit({"id": f"t{n}", "sender": "a", "receiver": "b", "amount": n}) for n in amounts]
    assert [answer.approved for answer in answers] == approved


def test_a_transaction_that_json_cannot_represent_is_not_sent(start_fake_qecs, connected):
    """NaN cannot be written as JSON, so the server gets no request."""
    server = start_fake_qecs()
    plant = connected(server)
    with pytest.raises(PlantRefusedError, match="cannot be written as JSON"):
        plant.commit({"id": "t", "sender": "a", "receiver": "b", "amount": math.nan})
    assert ("POST", "/ledger/commit") not in server.requests


@pytest.mark.parametrize("vice", ["nan_kpis", "null_kpis", "string_kpis", "bool_kpis"])
def test_values_that_are_not_numbers_are_unknown(start_fake_qecs, vice, connected):
    """NaN, null, text and true are unknown values."""
    server = start_fake_qecs()
    plant = connected(server)
    server.turn(vice)
    (observation,) = plant.observe(PATIENCE_S)
    assert math.isnan(observation.kpis["coherence"])
    assert math.isnan(observation.kpis["gas"])


def test_only_a_later_time_is_a_new_observation(start_fake_qecs, connected):
    """A repeated or earlier time gives no new observation; a missing time is an error."""
    server = start_fake_qecs()
    plant = connected(server)
    assert len(plant.observe(PATIENCE_S)) == 1
    server.turn("frozen_time")
    assert plant.observe(PATIENCE_S) == ()
    server.turn()
    assert [item.tick for item in plant.observe(PATIENCE_S)] == [1]
    server.turn("no_time")
    with pytest.raises(PlantUnavailableError, match="timestamp is missing"):
        plant.observe(PATIENCE_S)
    server.turn("backward_time")
    assert [*plant.observe(PATIENCE_S), *plant.observe(PATIENCE_S), *plant.observe(PATIENCE_S)] == []


@pytest.mark.parametrize(
    ("vice", "message"),
    [
        ("garbage", "expected JSON"),
        ("wrong_shape", r"expected a JSON object, but \[1, 2, 3\] came"),
        ("duplicate_keys", "a key occurs twice"),
        ("deep_nesting", "expected JSON"),
        ("not_http", "not HTTP"),
        ("server_errors", "got HTTP 500 with the message: out of cheese"),
        ("redirects", "a redirect to http://127.0.0.1:.*/elsewhere, which is not followed"),
        ("truncated_body", "broke off before its end"),
        ("huge_length", "1099511627776 bytes long"),
        ("endless_body", "longer than the 67108864 bytes"),
    ],
)
def test_an_unintelligible_answer_is_an_error(start_fake_qecs, vice, message, connected):
    """If an answer cannot be understood, the effect is unknown, for reads and commits alike."""
    server = start_fake_qecs()
    plant = connected(server)
    server.turn(vice)
    with pytest.raises(PlantUnavailableError, match=message):
        plant.observe(PATIENCE_S)
    with pytest.raises(PlantUnavailableError, match=message):
        plant.connect(PATIENCE_S)
    if vice != "endless_body":
        with pytest.raises(PlantUnavailableError, match=message):
            plant.commit({"id": "t", "sender": "a", "receiver": "b", "amount": 1})
    server.turn()
    assert len(plant.observe(PATIENCE_S)) == 1


@pytest.mark.parametrize("vice", ["hangs", "drips_headers", "drips_body"])
def test_the_deadline_is_total(start_fake_qecs, vice, make_plant):
    """If a server hangs, or sends a byte now and then, a call still ends by its deadline."""
    server = start_fake_qecs()
    plant = make_plant(server.url, deadline_s=SHORT_S)
    plant.connect(PATIENCE_S)
    server.turn(vice)
    began_s = time.monotonic()
    with pytest.raises(PlantUnavailableError, match=r"expected an answer within 0\.\d+ s, but it was not complete"):
        plant.observe(SHORT_S)
    with pytest.raises(PlantUnavailableError, match="not complete"):
        plant.commit({"id": "t", "sender": "a", "receiver": "b", "amount": 1})
    assert time.monotonic() - began_s < PATIENCE_S
    server.turn()
    assert len(plant.observe(PATIENCE_S)) == 1


def test_a_server_that_reads_nothing_is_limited_by_the_deadline(make_plant):
    """If the system accepts a connection that no server handles, the call ends by its deadline, too."""
    with socket.create_server(("127.0.0.1", 0)) as deaf:
        plant = make_plant(f"http://127.0.0.1:{deaf.getsockname()[1]}")
        with pytest.raises(PlantUnavailableError, match="not complete"):
            plant.connect(SHORT_S)


def test_a_closed_port_and_an_unknown_host_have_different_errors(make_plant):
    """Both messages say how to correct the problem."""
    with socket.create_server(("127.0.0.1", 0)) as dying:
        port = dying.getsockname()[1]
    with pytest.raises(PlantUnavailableError, match="nothing listens there; start the server or correct the URL"):
        make_plant(f"http://127.0.0.1:{port}").connect(PATIENCE_S)
    with pytest.raises(PlantUnavailableError, match="cannot be resolved"):
        make_plant("http://no-such-host.invalid:80").connect(PATIENCE_S)


def test_a_hanging_resolver_is_limited_by_the_deadline(monkeypatch, make_plant):
    """The system's resolver has no deadline, but the call still ends by its own."""
    released = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: released.wait(PATIENCE_S) and [])
    with pytest.raises(PlantUnavailableError, match="not complete"):
        make_plant("http://plant.example:80").connect(SHORT_S)
    released.set()


def test_a_call_that_waits_for_another_ends_by_its_deadline(start_fake_qecs, connected):
    """Calls use the connection one after the other, and the waiting time counts."""
    server = start_fake_qecs()
    plant = connected(server)
    server.turn("hangs")

    def hold():
        with pytest.raises(PlantUnavailableError):
            plant.observe(PATIENCE_S)

    holder = threading.Thread(target=hold)
    requests_before = len(server.requests)
    holder.start()
    while len(server.requests) == requests_before:
        time.sleep(0.01)
    with pytest.raises(PlantUnavailableError, match="another request held the connection"):
        plant.observe(SHORT_S)
    server.stopping.set()
    holder.join()


def test_a_server_that_closes_idle_connections_is_reached_again(start_fake_qecs, connected):
    """A kept connection that the server closed meanwhile is replaced, for reads and for commits."""
    server = start_fake_qecs("closes_unasked")
    plant = connected(server)
    for number in range(5):
        assert len(plant.observe(PATIENCE_S)) == 1
        assert plant.commit({"id": f"t{number}", "sender": "a", "receiver": "b", "amount": 100}).approved
    assert server.balance("a") == 999_500


def test_another_web_server_is_not_a_plant(start_fake_qecs, make_plant):
    """A server without any of the routes is refused."""
    server = start_fake_qecs()
    with pytest.raises(PlantUnavailableError, match="expected a QECS server"):
        make_plant(f"{server.url}/elsewhere").connect(PATIENCE_S)


def test_capabilities_need_a_connection(start_fake_qecs, make_plant):
    """Reading them before connecting is an error."""
    with pytest.raises(PlantUnavailableError, match="connect first"):
        _ = make_plant(start_fake_qecs().url).info


def test_a_refused_token_is_a_matter_of_permission_at_the_connection_and_a_refusal_later(
    start_fake_qecs, connected, make_plant
):
    """At the start it ends the run with 77; in a run it refuses a single call."""
    server = start_fake_qecs()
    plant = connected(server)
    server.turn("unauthorized")
    with pytest.raises(PlantRefusedError, match=r"who are you\? \(HTTP 401\)"):
        plant.commit({"id": "t", "sender": "a", "receiver": "b", "amount": 1})
    with pytest.raises(NotPermittedError, match="configure a token") as caught:
        make_plant(server.url, token="s3cret-token").connect(PATIENCE_S)  # noqa: S106 - made up
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("token", ["", "two words", "line\nbreak", "schlüssel"])
def test_an_invalid_token_is_refused_without_printing_it(token, make_plant):
    """The refusal comes before any request, and the message does not contain the token."""
    with pytest.raises(ConfigInvalidError) as caught:
        make_plant("http://127.0.0.1:1", token=token)
    assert not token or token not in str(caught.value)


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("", "must begin with http:// or https://"),
        ("127.0.0.1:8080", "must begin with http:// or https://"),
        ("ftp://host/", "must begin with http:// or https://"),
        ("http://", "must contain a host"),
        ("http://host:0", "port 0"),
        ("http://host:99999", "is not a URL"),
        ("http://host:eighty", "is not a URL"),
        ("http://[::1", "is not a URL"),
        ("http://me:secret@host", "must not contain credentials"),
        ("http://host/path?query", "without \\? or #"),
        ("http://ho st/", "without blanks"),
        ("http://host/\n", "without blanks"),
    ],
)
def test_a_url_that_cannot_be_used_is_explained(url, message, make_plant):
    """The message names each problem of the URL before any request."""
    with pytest.raises(ConfigInvalidError, match=message) as caught:
        make_plant(url)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("url", "plain"),
    [
        ("http://host", "http://host:80"),
        ("https://h/qecs/", "https://h:443/qecs"),
        ("http://[::1]:81/", "http://[::1]:81"),
    ],
)
def test_valid_urls_are_accepted(url, plain):
    """Default ports, IPv6 addresses and path prefixes are supported."""
    assert endpoint.parse_endpoint(url).url == plain


def test_a_late_call_returns_every_tick(start_qecs, connected):
    """All ticks since the last call arrive together, oldest first; without a new one there is none."""
    server = start_qecs()
    plant = connected(server)
    assert [item.tick for item in plant.observe(PATIENCE_S)] == [1]
    for _ in range(7):
        server.host.tick()
    assert [item.tick for item in plant.observe(PATIENCE_S)] == [2, 3, 4, 5, 6, 7, 8]
    assert plant.observe(PATIENCE_S) == []


def test_a_live_server_is_followed_without_a_gap(start_qecs, connected):
    """Polling a server that runs in real time returns every tick once."""
    plant = connected(start_qecs(interval_s=0.01, live=True))
    ticks = []
    while len(ticks) < 40:
        ticks += [item.tick for item in plant.observe(PATIENCE_S)]
    assert ticks == list(range(ticks[0], ticks[0] + len(ticks)))
    state = plant.ledger()
    assert set(state.node_tips.values()) == {state.tip}


def test_disabled_faults_are_unsupported(start_qecs, connected):
    """A server without faults refuses them before anything is sent."""
    plant = connected(start_qecs(allow_faults=False))
    assert plant.info.capabilities == set(Capability) - {Capability.FAULTS}
    with pytest.raises(UnsupportedError, match="does not offer faults"):
        plant.inject({"id": "f", "kind": "silent", "count": 1}, key="k", epoch=1)


def good_answers():
    """The routes of a minimal server that claims capabilities, as JSON values; tests spoil them."""
    constants = {"nodes": ["a", "b", "c"], "clusters": ["x"], "cluster_of": [0, 0, 0]}
    floats = ("phase", "participation", "arrivals", "commits", "retries", "shed", "invalid", "queue", "balance")
    tick = {
        "tick": 5,
        "plant_time_s": 5.0,
        "kpis": {"coherence": 0.96, "gas": None},
        "safe_mode": False,
        "parameters": Parameters().as_dict(),
        "signals": {**{name: [0.5, 1, None] for name in floats}, "active": [True, True, False]},
    }
    return {
        "/capabilities": {
            "system": "qecs",
            "version": "9",
            "capabilities": ["nodes", "isolate", "parameters", "ledger", "commit", "faults", "levitate"],
            "interval_s": 1.0,
            "seed": None,
            "nodes": 3,
        },
        "/nodes": {**constants, **tick},
        "/observations": {**constants, "latest_tick": 5, "observations": [tick]},
    }


class Canned:
    """A server that answers GET with what `answers` holds for the path (or returns), and everything else with 404."""

    def __init__(self, fake):
        self.answers = good_answers()
        self.url = fake.url
        fake.get = self.get

    def get(self, path):
        answer = self.answers.get(path.partition("?")[0])
        if answer is None:
            return 404, {"status": "error", "message": "not found"}
        return 200, answer() if callable(answer) else answer


@pytest.fixture
def canned(start_fake_qecs):
    return Canned(start_fake_qecs())


def test_a_minimal_server_is_supported(canned, connected):
    """Unknown capabilities and fields are ignored, integers are numbers, and null is unknown."""
    canned.answers["/observations"]["extra"] = {"deep": [1]}
    plant = connected(canned)
    assert plant.info.capabilities == set(Capability)
    (observation,) = plant.observe(PATIENCE_S)
    assert np.array_equal(observation.signals.phase, [0.5, 1.0, math.nan], equal_nan=True)
    assert (observation.signals.active.tolist(), observation.kpis["coherence"]) == ([True, True, False], 0.96)
    assert math.isnan(observation.kpis["gas"])


@pytest.mark.parametrize("value", ["0.5", True, [1], {}, 10**400])
def test_an_invalid_signal_is_unknown(canned, value, connected):
    """An invalid value makes only this node's signal unknown."""
    canned.answers["/observations"]["observations"][0]["signals"]["phase"] = [0.5, value, -1]
    (observation,) = connected(canned).observe(PATIENCE_S)
    assert np.array_equal(observation.signals.phase, [0.5, math.nan, -1.0], equal_nan=True)


def test_an_infinite_signal_is_unknown(canned, monkeypatch, connected):
    """A number outside the range of floats is NaN."""
    dumps = json.dumps
    monkeypatch.setattr(json, "dumps", lambda value: dumps(value).replace('"INF"', "1e999"))
    canned.answers["/observations"]["observations"][0]["signals"]["queue"] = [0.5, "INF", 3]
    (observation,) = connected(canned).observe(PATIENCE_S)
    assert np.array_equal(observation.signals.queue, [0.5, math.nan, 3.0], equal_nan=True)


TICK_SPOILERS = {
    "a tick below zero": {"tick": -1},
    "a tick above the limit": {"tick": 2**60},
    "a tick that is a fraction": {"tick": 5.5},
    "a tick that is text": {"tick": "5"},
    "time that is unknown": {"plant_time_s": None},
    "time below zero": {"plant_time_s": -1.0},
    "a time that overflows nanoseconds": {"plant_time_s": 1e10},
    "a safe mode that is a number": {"safe_mode": 0},
    "figures that are a list": {"kpis": []},
    "too many figures": {"kpis": {f"k{n}": 0 for n in range(2000)}},
    "too many parameters": {"parameters": {f"p{n}": 0 for n in range(2000)}},
    "signals that are missing": {"signals": {}},
    "an old tick": {"tick": 4},
}


@pytest.mark.parametrize("name", TICK_SPOILERS)
def test_an_inconsistent_observation_is_refused(canned, name, connected):
    """An invalid tick is refused completely, and the next valid tick is used."""
    plant = connected(canned)
    canned.answers["/observations"]["observations"][0].update(TICK_SPOILERS[name])
    with pytest.raises(PlantUnavailableError, match="expected"):
        plant.observe(PATIENCE_S)
    canned.answers = good_answers()
    assert [item.tick for item in plant.observe(PATIENCE_S)] == [5]


@pytest.mark.parametrize(
    ("signal", "values"),
    [
        ("phase", [0.1, 0.2]),
        ("phase", [0.1, 0.2, 0.3, 0.4]),
        ("phase", "0.1"),
        ("active", [True, True, 1]),
        ("active", [True, True, None]),
        ("active", [True]),
    ],
)
def test_a_signal_of_another_length_is_refused(canned, signal, values, connected):
    """Columns are never cut or extended, and the active nodes are never guessed."""
    canned.answers["/observations"]["observations"][0]["signals"][signal] = values
    plant = connected(canned)
    with pytest.raises(PlantUnavailableError, match=rf"signals\.{signal}\S* should "):
        plant.observe(PATIENCE_S)


@pytest.mark.parametrize(
    "change",
    [
        {"nodes": []},
        {"nodes": ["a", "b"]},
        {"nodes": ["a", "b", "b"]},
        {"cluster_of": [0, 0, 1]},
        {"observations": [{}] * 600},
        {"observations": [7]},
    ],
)
def test_an_answer_that_contradicts_its_nodes_is_refused(canned, change, connected):
    """Columns are never assigned to nodes by guessing."""
    plant = connected(canned)
    canned.answers["/observations"].update(change)
    with pytest.raises(PlantUnavailableError, match="expected"):
        plant.observe(PATIENCE_S)


def ticks_of(names, *ticks, time_s=0.0, clusters=("x",), cluster_of=None):
    """An answer with observations of the nodes `names`, at these ticks."""
    template = good_answers()["/observations"]["observations"][0]
    signals = {name: [0.5] * len(names) for name in template["signals"]} | {"active": [True] * len(names)}
    entries = [{**template, "tick": tick, "plant_time_s": tick + time_s, "signals": signals} for tick in ticks]
    return {
        "nodes": list(names),
        "clusters": list(clusters),
        "cluster_of": cluster_of or [0] * len(names),
        "latest_tick": max(ticks, default=0),
        "observations": entries,
    }


def test_nodes_may_join_leave_and_change_clusters(canned, connected):
    """Each observation has the current nodes; the topology object changes only with them."""
    plant = connected(canned)
    topologies = []
    for tick, names, cluster_of in (
        (5, "abc", [0, 0, 0]),
        (6, "ab", [0, 0]),
        (7, "abd", [0, 0, 0]),
        (8, "abd", [0, 1, 0]),
        (9, "abd", [0, 1, 0]),
    ):
        canned.answers["/observations"] = ticks_of(names, tick, clusters=("x", "y"), cluster_of=cluster_of)
        (observation,) = plant.observe(PATIENCE_S)
        topologies.append(observation.topology)
        assert (observation.tick, len(observation.signals.phase)) == (tick, len(names))
        assert ("".join(observation.topology.nodes), observation.topology.cluster_of.tolist()) == (names, cluster_of)
    assert topologies[3] is topologies[4]


def test_ticks_of_earlier_nodes_are_skipped(canned, connected):
    """Ticks that do not match the new nodes are skipped, as the old names are no longer available."""
    plant = connected(canned)
    changed = ticks_of("ab", 5, 6, 7)
    changed["observations"][0] = ticks_of("abc", 5)["observations"][0]
    canned.answers["/observations"] = changed
    assert [item.tick for item in plant.observe(PATIENCE_S)] == [6, 7]


def test_a_restarted_tick_counter_is_followed(canned, connected):
    """After a restart the plant's ticks start at 1 again, and ours continue; a single late answer is no restart."""
    plant = connected(canned)
    ticks = []
    for latest, expected in ((5, [5]), (6, [6]), (3, []), (7, [7]), (1, []), (1, []), (2, [2]), (4, [3, 4])):
        canned.answers["/observations"] = ticks_of("abc", *expected) | {"latest_tick": latest}
        ticks += [item.tick for item in plant.observe(PATIENCE_S)]
    assert ticks == [5, 6, 7, 8, 9, 10]


def test_a_changed_plant_clock_does_not_matter(canned, connected):
    """New ticks are recognised by their number, not by the clock."""
    plant = connected(canned)
    for tick, time_s in ((5, 7200.0), (6, 7200.0), (7, 0.0), (8, 86400.0)):
        canned.answers["/observations"] = ticks_of("abc", tick, time_s=time_s)
        assert [(item.tick, item.plant_time_s) for item in plant.observe(PATIENCE_S)] == [(tick, tick + time_s)]


@pytest.mark.parametrize(
    ("route", "change"),
    [
        ("/nodes", {"nodes": []}),
        ("/nodes", {"nodes": ["a", "a", "b"]}),
        ("/nodes", {"nodes": ["a", "", "b"]}),
        ("/nodes", {"nodes": ["a", 7, "b"]}),
        ("/nodes", {"cluster_of": [0, 0]}),
        ("/nodes", {"cluster_of": [0, 0, 1]}),
        ("/nodes", {"cluster_of": [0, 0, -1]}),
        ("/nodes", {"cluster_of": [0, 0, True]}),
        ("/nodes", {"cluster_of": None}),
        ("/nodes", {"tick": 0}),
        ("/capabilities", {"capabilities": "nodes"}),
        ("/capabilities", {"capabilities": ["nodes", 3]}),
        ("/capabilities", {"nodes": 0}),
        ("/capabilities", {"nodes": 10**7}),
        ("/capabilities", {"interval_s": -1}),
        ("/capabilities", {"interval_s": None}),
        ("/capabilities", {"seed": "3"}),
        ("/capabilities", {"system": None}),
    ],
)
def test_impossible_nodes_are_refused_when_connecting(canned, route, change, make_plant):
    """Duplicate names, missing clusters and invalid capabilities are errors."""
    canned.answers[route].update(change)
    with pytest.raises(PlantUnavailableError, match="expected"):
        make_plant(canned.url).connect(PATIENCE_S)


def test_a_capability_whose_route_is_missing_is_unsupported(canned, connected):
    """The message says that the server lists a capability without providing its route."""
    plant = connected(canned)
    key = {"key": "k", "epoch": 1}
    for call in (
        plant.isolated,
        plant.parameters,
        plant.ledger,
        lambda: plant.blocks(0, 10),
        lambda: plant.isolate("a", ttl_s=9.0, **key),
        lambda: plant.apply(Parameters(), **key),
    ):
        with pytest.raises(UnsupportedError, match="has no route"):
            call()
    for call in (lambda: plant.balance("a"), lambda: plant.inject({}, **key)):
        with pytest.raises(PlantError):
            call()


def test_a_server_without_trials_gets_plain_parameters(start_qecs, monkeypatch, connected):
    """Without the trials capability, the client sends neither the trial field nor the trial route."""

    def capabilities(host):
        return {**routes.capabilities(host), "capabilities": ["nodes", "isolate", "parameters"]}

    monkeypatch.setitem(routes._READS, "/capabilities", capabilities)
    server = start_qecs(6)
    server.host.keep_trial = Mock(side_effect=AssertionError)
    plant = connected(server)
    plant.apply(Parameters(lambda1=0.5), key="a", epoch=1, trial=True)
    plant.keep_trial(key="b", epoch=1)
    server.host.hold({"holder": "a", "name": "iace run", "epoch": 1, "ttl_s": 0.0})
    assert plant.parameters() == Parameters(lambda1=0.5)


def test_a_server_without_nodes_is_observed_by_cluster_metrics(canned, connected):
    """Without nodes there is no isolation, whatever the server claims."""
    canned.answers["/capabilities"]["capabilities"] = ["isolate", "commit"]
    canned.answers["/field/curvature_metrics"] = {"timestamp": 1.5, "cs": 0.97}
    canned.answers["/system/status"] = {}
    plant = connected(canned)
    assert plant.info.capabilities == {Capability.COMMIT}
    (observation,) = plant.observe(PATIENCE_S)
    assert (observation.kpis, observation.topology) == ({"coherence": 0.97}, None)


def test_a_v15_server_whose_clock_is_set_back_is_followed(canned, connected):
    """Without ticks there are only timestamps: two observations distinguish a clock that was set from a late answer."""
    del canned.answers["/capabilities"]
    canned.answers["/system/status"] = {}
    ticks = []
    plant = None
    for stamp in (9000.0, 9001.0, 1800.0, 1801.0, 1802.0):
        canned.answers["/field/curvature_metrics"] = {"timestamp": stamp, "cs": 0.97}
        plant = plant or connected(canned)
        ticks += [(item.tick, item.plant_time_s) for item in plant.observe(PATIENCE_S)]
    assert ticks == [(0, 0.0), (1, 1.0), (2, 1.0), (3, 2.0)]


def test_node_tips_without_a_ledger_are_refused(canned, connected):
    """Node tips can only be compared with a ledger of the same tick, so an answer without it is an error."""
    canned.answers["/ledger/tips"] = {"tips": [], "nodes": [], "tip_of": []}
    plant = connected(canned)
    with pytest.raises(PlantUnavailableError, match="ledger is missing"):
        plant.ledger()


@contextmanager
def tls_server(folder, answer):
    """A server for one connection at a time, with a self-signed certificate for 127.0.0.1."""
    key, certificate = folder / "key.pem", folder / "certificate.pem"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=127.0.0.1"
    files = ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate]
    subprocess.run([*command.split(), *files], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    stopping = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(0.05)

        def serve():
            while not stopping.is_set():
                try:
                    plain, _ = listener.accept()
                except TimeoutError:
                    continue
                plain.settimeout(PATIENCE_S)
                try:
                    with context.wrap_socket(plain, server_side=True) as secured:
                        secured.recv(65536)
                        answer(secured, stopping)
                except OSError:
                    plain.close()

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield f"https://127.0.0.1:{listener.getsockname()[1]}", certificate
        finally:
            stopping.set()
            thread.join()


needs_openssl = pytest.mark.skipif(shutil.which("openssl") is None, reason="makes certificates with openssl")


@needs_openssl
def test_the_deadline_is_total_over_tls(tmp_path, monkeypatch, make_plant):
    """A server that sends a byte now and then does not extend the deadline."""

    def drip(connection, stopping):
        connection.sendall(b"HTTP/1.1 200 OK\r\nX-Slow: ")
        while not stopping.wait(0.02):
            connection.sendall(b"z")

    with tls_server(tmp_path, drip) as (url, certificate):
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        began_s = time.monotonic()
        with pytest.raises(PlantUnavailableError, match="not complete"):
            make_plant(url).connect(SHORT_S)
        assert time.monotonic() - began_s < PATIENCE_S


def test_a_server_that_has_stopped_ticking_is_not_connected_again(make_plant):
    """Its last tick would look current after each new connection; the next tick makes it available."""
    clock = Mock(return_value=0.0)
    with served_qecs() as server:
        plant = make_plant(server.url, monotonic_s=clock)
        for _ in range(2):
            plant.connect(PATIENCE_S)
            assert len(plant.observe(PATIENCE_S)) == 1
            clock.return_value += 0.6 * STALLED_S
        with pytest.raises(PlantUnavailableError, match="has stopped ticking"):
            plant.connect(PATIENCE_S)
        server.host.tick()
        plant.connect(PATIENCE_S)
        plant.close()
