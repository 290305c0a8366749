"""`iace init` and a backtest on recorded fleets, in which IACE must isolate the faulty servers only."""

import contextlib
import itertools
import math
import re
import sys
import tomllib
from statistics import NormalDist

import numpy as np
import pytest
from recorded_metrics import BUCKETS, RecordedFleet, Work, isolated, proposed

from controller.balancers.kind import Mark
from controller.cli import main
from controller.config.loader import load
from controller.fleet.factory import make_actuator
from controller.loop.plants.factory import make_plant
from testbed.real.control_plane import GROUP, shared_plane
from testbed.real.kubernetes_stage import RealPlane
from testbed.real.real_servers import need
from testbed.repository import ROOT

pytestmark = [pytest.mark.process, pytest.mark.proof]

SERVERS = tuple(f"web-{number}:8000" for number in range(8))


@pytest.fixture(scope="module", autouse=True)
def _programs():
    need("prometheus")


@pytest.fixture
def _peers_have_room(monkeypatch):
    """IACE would only report a bad server if its peers are busy, or in a small service without response times."""
    monkeypatch.setenv("IACE_ISOLATION__CHECKS_CAPACITY", "false")


@contextlib.contextmanager
def backtested(fleet, capsys):
    """The configuration that IACE proposes for a fleet, and the servers that it would have isolated."""
    with fleet.serve() as prometheus:
        config = proposed(prometheus.url, fleet.directory, capsys)
        yield config, isolated(config, capsys)


@pytest.mark.usefixtures("_peers_have_room")
def test_server_with_more_requests_to_slow_routes_is_not_isolated(tmp_path, capsys):
    """Servers are compared route by route, and only a server that is slower on the same routes is isolated."""
    fleet = RecordedFleet(tmp_path, span_s=1800)
    for number, name in enumerate(SERVERS):
        slow = fleet.ago_s < 600
        work = [
            Work(60 if number == 1 else 200, route="/cart", median_s=np.where(slow & (number == 3), 0.25, 0.02)),
            Work(200 if number == 1 else 20, route="/report", median_s=0.4),
        ]
        if number == 2:
            work.append(Work(80, route="/export", median_s=2.0))
        fleet.server(name, *work)
    with backtested(fleet, capsys) as (_, out):
        assert list(out) == [SERVERS[3]]
        assert "/cart" in out[SERVERS[3]]


@pytest.mark.parametrize(("since_s", "expected"), [(math.inf, [SERVERS[7]]), (1200, [])])
def test_quick_refusals_are_no_measure_of_speed(tmp_path, capsys, since_s, expected):
    """Most servers answer 404 at once, which makes no working one slow. If that is new, even a slow one is needed."""
    fleet = RecordedFleet(tmp_path, span_s=2400)
    for number, name in enumerate(SERVERS):
        is_broken = (fleet.ago_s < since_s) & (number < 5)
        median_s = np.where((fleet.ago_s < 600) & (number == 7), 1.0, 0.08)
        work = Work(np.where(is_broken, 0, 200), median_s), Work(np.where(is_broken, 200, 4), 0.002, code="404")
        fleet.server(name, *work)
    with backtested(fleet, capsys) as (_, out):
        assert list(out) == expected


@pytest.mark.usefixtures("_peers_have_room")
def test_wrong_answers_are_faults(tmp_path, capsys):
    """A server is isolated if other statuses replace its usual ones; not for one client, its job, or a release."""
    fleet = RecordedFleet(tmp_path, span_s=1800)
    lately, usual = fleet.ago_s < 500, {"200": 100, "404": 4}
    # For each service its usual answers, and the latest ones of the first servers.
    services = {
        "missing": (usual, [{"404": 104}]),
        "quiet": ({"200": 2, "404": 0.3}, [{"404": 2.3}]),
        "limited": (usual, [{"200": 50, "429": 54}]),
        "login": ({"302": 100}, [{"403": 100}]),
        "client": (usual, [{"200": 100, "404": 400}]),
        "cached": (usual, [{"200": 20, "304": 80}]),
        "release": (usual, [{"404": 104}] * 4),
        "scanner": (usual, [{"200": 100, "404": 400}] * 6),
        "always": (usual, []),
    }
    for service, (before, changed) in services.items():
        for number in range(6):
            own = {"200": 40, "301": 60} if (service, number) == ("always", 0) else before
            latest = changed[number] if number < len(changed) else own
            work = [Work(np.where(lately, latest.get(code, 0), own.get(code, 0)), code=code) for code in own | latest]
            fleet.server(f"{service}-{number}:80", *work, service=service, buckets=())
    with fleet.serve() as prometheus:
        config = tmp_path / "iace.toml"
        config.write_text(
            f'[plant]\nkind = "fleet"\nurl = "{prometheus.url}"\n[fleet]\nservice = ["service"]\n'
            "[fleet.signals.errors]\nbad = 'http_requests_total{code=~\"5..\"}'\nof = 'http_requests_total'\n"
        )
        out = isolated(config, capsys, "20m")
    assert {name.rpartition("/")[2] for name in out} == {f"{own}-0:80" for own in list(services)[:4]}
    assert all("unusual 3xx or 4xx" in reason for reason in out.values())


@pytest.mark.parametrize("cold_s", [120, 420])
def test_rolling_restart_with_cold_caches_is_normal(tmp_path, capsys, cold_s):
    """Slowness after a restart is normal, but a server that fails since its restart is isolated."""
    fleet = RecordedFleet(tmp_path, span_s=3000)
    for number, name in enumerate(SERVERS):
        since_s = 2100 - 180 * number
        up_s = since_s - fleet.ago_s
        cold = (up_s >= 0) & (up_s < cold_s)
        broken = (up_s >= 0) & (number == 5)
        fleet.server(
            name,
            Work(np.where(broken, 0, 200), np.where(cold, 0.3, 0.02)),
            Work(np.where(broken, 200, 0), 0.02, code="500"),
            starts_ago_s=[since_s],
        )
    with backtested(fleet, capsys) as (_, out):
        assert list(out) == [SERVERS[5]]


def test_older_hardware_and_a_nightly_job_are_not_faults(tmp_path, capsys):
    """IACE does not isolate a server that is always a third slower, or busy for half an hour."""
    fleet = RecordedFleet(tmp_path)
    for number, name in enumerate(SERVERS):
        busy = (fleet.ago_s < 3600) & (fleet.ago_s > 1800) & (number == 6)
        fleet.server(name, Work(300, 0.12 * (1.3 if number == 4 else np.where(busy, 1.25, 1.0))))
    with backtested(fleet, capsys) as (_, out):
        assert out == {}


def test_many_fast_404s_do_not_change_the_threshold(tmp_path, capsys):
    """After ten minutes with thousands of fast 404s, only the slow server is isolated."""
    fleet = RecordedFleet(tmp_path, span_s=3000)
    scan = (fleet.ago_s < 2100) & (fleet.ago_s > 1500)
    for number, name in enumerate(SERVERS):
        slow = (fleet.ago_s < 900) & (number == 7)
        fleet.server(name, Work(200, np.where(slow, 0.35, 0.15)), Work(np.where(scan, 4000, 0), 0.0005, code="404"))
    with backtested(fleet, capsys) as (_, out):
        assert list(out) == [SERVERS[7]]


def test_servers_behind_another_prometheus_keep_their_names(tmp_path, capsys):
    """Federated servers are named by `exported_instance`, because `instance` names the other Prometheus."""
    fleet = RecordedFleet(tmp_path, span_s=1800)
    for name in SERVERS:
        fleet.server("prometheus-eu:9090", Work(200), job="federate", exported_instance=name)
    with fleet.serve() as prometheus:
        config = tomllib.loads(proposed(prometheus.url, tmp_path, capsys).read_text())
    assert config["fleet"]["node"] == ["exported_instance"]


@pytest.mark.parametrize(
    ("codes", "bad"),
    [
        (("OK", "NotFound", "ResourceExhausted", "Aborted", "Internal"), "internal"),
        (("StatusCode.OK", "StatusCode.NOT_FOUND", "StatusCode.INTERNAL"), "StatusCode"),
    ],
)
def test_errors_of_grpc_are_recognised(tmp_path, capsys, codes, bad):
    """The gRPC status codes of Go and of Python are both recognised as errors."""
    fleet = RecordedFleet(tmp_path, span_s=1800)
    for name in SERVERS:
        for code in codes:
            labels = {"instance": name, "job": "cart", "grpc_method": "Add", "grpc_code": code}
            fleet.series("grpc_server_handled_total", labels, np.cumsum(np.full(len(fleet.times_s), 200.0)))
    with fleet.serve() as prometheus:
        config = tomllib.loads(proposed(prometheus.url, tmp_path, capsys).read_text())
    assert bad in config["fleet"]["signals"]["errors"]["bad"]


def late(fleet):
    for name in SERVERS:
        fleet.server(name, Work(200))


def slower_than_all_buckets(fleet):
    for name in SERVERS:
        fleet.server(name, Work(40, 30.0))


def several_processes(fleet):
    for name in SERVERS:
        counters = [np.cumsum(fleet.rng.poisson(50, len(fleet.times_s))) + start for start in (5e3, 4e4, 9e4)]
        process = fleet.rng.integers(0, 3, len(fleet.times_s))
        for code, part in (("200", 1.0), ("500", 0.001)):
            labels = {"instance": name, "job": "shop", "code": code}
            fleet.series("http_requests_total", labels, np.round(part * np.choose(process, counters)))


def one_hangs(fleet):
    """The last server has answered only its health checks for ten minutes."""
    for name in SERVERS:
        fleet.server(name, Work(np.where((fleet.ago_s < 600) & (name == SERVERS[-1]), 3, 200)))


@pytest.mark.parametrize(
    ("fill", "late_s", "expected"),
    [
        (late, 45.0, r"arrive \d+ s late"),
        (slower_than_all_buckets, 0.0, "add larger buckets"),
        (several_processes, 0.0, "worker processes"),
        (one_hangs, 0.0, f"{SERVERS[-1]}: hardly any request answered for .* it may hang"),
    ],
    ids=lambda value: getattr(value, "__name__", None),
)
def test_doctor_names_unusual_data(tmp_path, capsys, fill, late_s, expected):
    """`iace doctor` names late samples, and data that IACE cannot judge, with the remedy."""
    fleet = RecordedFleet(tmp_path, span_s=2400, late_s=late_s)
    fill(fleet)
    with fleet.serve() as prometheus:
        config = proposed(prometheus.url, tmp_path, capsys)
        main(["doctor", "--skip", "api", "--config", str(config), "--format", "json"])
    assert re.search(expected, capsys.readouterr().out)


@pytest.mark.parametrize(
    ("buckets", "usual_s", "slow_s"),
    [((0.02, 0.08, 0.32, 1.28), 0.03, 0.5), ((1.0, 5.0), 0.03, 2.0), ((1.0, 5.0), 0.4, 3.0)],
)
def test_servers_with_other_buckets_are_compared(tmp_path, capsys, buckets, usual_s, slow_s):
    """During an upgrade some servers have another histogram; only a slow one among them is isolated."""
    fleet = RecordedFleet(tmp_path, span_s=1800)
    for number, name in enumerate(SERVERS):
        median_s = np.where((fleet.ago_s < 600) & (number == 3), slow_s, usual_s)
        fleet.server(name, Work(200, median_s), buckets=buckets if number % 3 == 0 else BUCKETS)
    with backtested(fleet, capsys) as (_, out):
        assert list(out) == [SERVERS[3]]


def test_slow_route_with_one_request_a_second_is_found(tmp_path, capsys):
    """The route has a sixtieth of the server's requests, and the reason names it with its own figures."""
    fleet = RecordedFleet(tmp_path, span_s=1800)
    for number, name in enumerate(SERVERS):
        median_s = np.where((fleet.ago_s < 600) & (number == 3), 1.0, 0.02)
        fleet.server(name, Work(900, 0.02, route="/home"), Work(15, median_s, route="/buy"))
    with backtested(fleet, capsys) as (_, out):
        assert list(out) == [SERVERS[3]]
        assert re.search(r"on /buy \([\d.]+ %, peers", out[SERVERS[3]])


@pytest.mark.parametrize("route", ["method", "query"])
def test_gauge_of_an_idle_route_hides_no_slow_server(tmp_path, capsys, route):
    """A summary is NaN without requests, and slower on some routes: these are compared, whatever their label is."""
    fleet = RecordedFleet(tmp_path, span_s=1800)
    for number, name in enumerate(SERVERS):
        fleet.server(name, Work(200))
        labels = {"instance": name, "job": "shop", "quantile": "0.99"}
        search = np.where((fleet.ago_s < 600) & (number == 3), 2.0, 0.09)
        export = np.where(fleet.rng.random(len(search)) < 0.2, 0.4, np.nan)
        fleet.series("rpc_duration_seconds", {**labels, route: "Search"}, search)
        fleet.series("rpc_duration_seconds", {**labels, route: "Export"}, export)
    with fleet.serve() as prometheus:
        config = proposed(prometheus.url, tmp_path, capsys)
        with config.open("a", encoding="utf-8") as file:
            file.write("\n[fleet.signals.p99]\nvalue = 'rpc_duration_seconds'\nworse_by = 0.2\n")
        assert list(isolated(config, capsys)) == [SERVERS[3]]


def test_server_that_is_slower_by_design_is_watched(tmp_path, capsys):
    """A server that always takes four times as long stays in service, until it becomes slower than it usually is.

    So does one that has joined later, unless it is far slower than any machine would be.
    """
    fleet = RecordedFleet(tmp_path)
    for number, name in enumerate((*SERVERS, *(f"more-{name}" for name in SERVERS))):
        usual_s = np.where((fleet.ago_s < 900) & (number == 4), 0.8, 0.2)
        rate = np.where((fleet.ago_s > 4200) & (number in {5, 6}), 0, 300)
        fleet.server(name, Work(rate, {3: usual_s, 4: usual_s, 5: 1.5, 6: usual_s}.get(number, 0.05)))
    with backtested(fleet, capsys) as (_, out):
        assert set(out) == {SERVERS[4], SERVERS[5]}


GPUS = tuple(f"gpu-{number}:8000" for number in range(8))
HOT, STOPPED, LONG_ANSWERS, LONG_PROMPTS, SHORT_PROMPTS = GPUS[:5]
TOKEN_BUCKETS = (0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.5, 1.0)
# For each engine its histogram with a value for each request, and its other metrics with what they count.
ENGINES = {
    "vllm": (
        "vllm:request_time_per_output_token_seconds",
        (
            "vllm:generation_tokens_total tokens, vllm:num_requests_running running, vllm:prompt_tokens_total prompts, "
            "vllm:time_to_first_token_seconds_sum first_s, vllm:time_to_first_token_seconds_count requests"
        ),
    ),
    "sglang": (
        "",
        (
            "sglang:inter_token_latency_seconds_sum tokens_s, sglang:inter_token_latency_seconds_count tokens, "
            "sglang:num_running_reqs running, sglang:prompt_tokens_total prompts, "
            "sglang:time_to_first_token_seconds_sum first_s, sglang:time_to_first_token_seconds_count requests"
        ),
    ),
    "tgi": (
        "tgi_request_mean_time_per_token_duration",
        "tgi_request_count requests, tgi_batch_current_size running, tgi_batch_inference_success tokens",
    ),
    "llama.cpp": (
        "",
        (
            "llamacpp:tokens_predicted_total tokens, llamacpp:tokens_predicted_seconds_total tokens_s, "
            "llamacpp:requests_processing running, llamacpp:n_decode_total tokens"
        ),
    ),
    "triton": (
        "",
        (
            "nv_inference_request_success requests, nv_inference_compute_infer_duration_us tokens_s, "
            "nv_llm_output_token_len_sum tokens, nv_inference_pending_request_count running, "
            "nv_inference_exec_count requests"
        ),
    ),
}


def add_histogram(fleet, name, labels, requests, median, buckets):
    """Add a histogram of so many requests at each tick, with durations that spread around the median."""
    for bound in (*buckets, math.inf):
        shares = [NormalDist(math.log(own), 0.25).cdf(math.log(bound)) for own in median]
        le = str(bound).replace("inf", "+Inf")
        fleet.series(f"{name}_bucket", {**labels, "le": le}, np.cumsum(np.round(requests * shares)))
    fleet.series(f"{name}_count", labels, np.cumsum(requests))
    fleet.series(f"{name}_sum", labels, np.cumsum(requests * median))


def inference_fleet(directory, engine, late_s=0.0):
    """Servers with one or two requests a second and 8 ms for a token; two fail, and three get unusual requests."""
    fleet, (histogram, others) = RecordedFleet(directory, span_s=1800, late_s=late_s), ENGINES[engine]
    for name in GPUS:
        labels, rng = {"instance": name, "job": "llm", "model_name": "chat"}, fleet.rng
        requests = rng.poisson(22, len(fleet.ago_s)) * ((name != STOPPED) | (fleet.ago_s > 300))
        token_s = np.where((name == HOT) & (fleet.ago_s < 600), 0.024, 0.008) * rng.lognormal(0, 0.1, len(requests))
        tokens = requests * (900 if name == LONG_ANSWERS else 250) * rng.lognormal(0, 0.3, len(requests))
        prompts = requests * {LONG_PROMPTS: 8000, SHORT_PROMPTS: 50}.get(name, 1000)
        amounts = {"requests": requests, "tokens": tokens, "tokens_s": tokens * token_s, "prompts": prompts}
        amounts["first_s"] = 0.1 * requests + 0.0002 * prompts
        for metric, amount in map(str.split, others.split(", ")):
            values = np.full(len(requests), 5.0) if amount == "running" else np.cumsum(amounts[amount])
            fleet.series(metric, labels, values)
        if histogram:
            add_histogram(fleet, histogram, labels, requests, token_s, TOKEN_BUCKETS)
        add_histogram(fleet, "http_request_duration_seconds", labels, requests, token_s * tokens / 22 + 0.1, BUCKETS)
    return fleet


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.usefixtures("_peers_have_room")
def test_inference_servers_are_compared_by_their_tokens(tmp_path, capsys, engine):
    """A slow GPU and a stopped engine are isolated, but no server for the length of its answers or prompts."""
    with backtested(inference_fleet(tmp_path, engine), capsys) as (config, out):
        assert "http_request_duration" not in str(tomllib.loads(config.read_text()))
        assert list(out) == [HOT, STOPPED]
        assert out[STOPPED].startswith("stopped")


@pytest.mark.parametrize(("engine", "name"), [("vllm", "10.0.0.{number}:8000"), ("sglang", "{role}-{number}:8000")])
@pytest.mark.usefixtures("_peers_have_room")
def test_prefill_and_decode_servers_are_compared_with_their_own_kind(tmp_path, capsys, engine, name):
    """Their times or their names tell them apart, and only the decode server with a slow GPU is isolated."""
    fleet, (histogram, others) = RecordedFleet(tmp_path, span_s=1800), ENGINES[engine]
    for number, role in enumerate(["decode"] * 6 + ["prefill"] * 2):
        labels = {"instance": name.format(role=role, number=number), "job": "llm", "model_name": "chat"}
        requests, is_prefill = fleet.rng.poisson(22, len(fleet.ago_s)), role == "prefill"
        token_s = np.where((number == 0) & (fleet.ago_s < 600), 0.024, 1e-5 if is_prefill else 0.008)
        tokens = requests * (0 if is_prefill else 250)  # after the first one
        amounts = {"requests": requests, "tokens": tokens, "tokens_s": tokens * token_s, "prompts": 1000 * requests}
        amounts |= {"first_s": requests * (0.3 if is_prefill else 0.03), "running": 0 * requests}
        for metric, amount in map(str.split, others.split(", ")):
            fleet.series(metric, labels, np.cumsum(amounts[amount]))
        if histogram:
            add_histogram(fleet, histogram, labels, requests, token_s, TOKEN_BUCKETS)
    with backtested(fleet, capsys) as (_, out):
        assert list(out) == [name.format(role="decode", number=0)]


@pytest.mark.usefixtures("_peers_have_room")
def test_a_hung_engine_and_a_server_that_all_clients_leave_are_isolated(tmp_path, capsys):
    """VLLM servers have two engines each. One that idles is no fault, and abandoned requests are not counted."""
    fleet, (hung, crawling, half_idle) = RecordedFleet(tmp_path, span_s=1200), GPUS[:3]
    for name, engine in itertools.product(GPUS, "01"):
        labels = {"instance": name, "job": "llm", "model_name": "chat", "engine": engine}
        stops = (fleet.ago_s < 300) & (name in {hung, half_idle} and engine == "1")
        crawls = (fleet.ago_s < 600) & (name == crawling)
        requests = fleet.rng.poisson(22, len(stops)) * ~stops
        tokens, token_s = requests * np.where(crawls, 5, 250), np.where(crawls, 0.4, 0.008)
        fleet.series("vllm:num_requests_running", labels, np.where(stops & (name == half_idle), 0, 5))
        fleet.series("vllm:generation_tokens_total", labels, np.cumsum(tokens))
        fleet.series("vllm:inter_token_latency_seconds_count", labels, np.cumsum(tokens))
        fleet.series("vllm:inter_token_latency_seconds_sum", labels, np.cumsum(tokens * token_s))
        add_histogram(fleet, ENGINES["vllm"][0], labels, requests * ~crawls, token_s, TOKEN_BUCKETS)
    with backtested(fleet, capsys) as (_, out):
        assert {name: reason.partition(":")[0] for name, reason in out.items()} == {
            crawling: "token_time",
            hung: "stopped",
        }


def test_llama_cpp_that_stops_answering_its_metrics_is_reported(tmp_path, capsys):
    """Older builds do so when they are stuck. IACE names the server as without data, and the configuration says so."""
    fleet = RecordedFleet(tmp_path, span_s=1800, late_s=-300)
    for name in GPUS:
        labels, is_up = {"instance": name, "job": "llm"}, (name != STOPPED) | (fleet.ago_s > 900)
        tokens = np.cumsum(fleet.rng.poisson(5000, len(fleet.ago_s)))
        amounts = {"tokens": tokens, "tokens_s": 0.008 * tokens, "running": np.full(len(tokens), 5.0)}
        for metric, amount in map(str.split, ENGINES["llama.cpp"][1].split(", ")):
            fleet.series(metric, labels, np.where(is_up, amounts[amount], None))
        fleet.series("up", labels, 1.0 * is_up)
    with fleet.serve() as prometheus:
        config = proposed(prometheus.url, tmp_path, capsys)
        assert "September 2026" in config.read_text().replace("\n# ", " ")
        listing = "".join(f"{name} in\n" for name in GPUS)
        balancer = {"kind": "command", "command": [sys.executable, "-c", f"print({listing!r})"]}
        with contextlib.closing(make_plant(load(config, {"fleet": {"actuator": balancer}}, {}), None)) as plant:
            plant.connect(60.0)
            (missing,) = plant.observe(60.0)[-1].fleet.counts.missing_data
    assert (missing.nodes, "may hang" in missing.to_do) == ({STOPPED}, True)


def latest_notes(config):
    """What `iace explain` adds about each server."""
    with contextlib.closing(make_plant(load(config, environ={}), None)) as plant:
        plant.connect(60.0)
        return {node: note.text for node, note in plant.observe(60.0)[-1].fleet.servers.notes.items()}


def test_state_of_gpus_is_added_to_their_servers(tmp_path, capsys):
    """The metrics of DCGM's exporter belong to the server on the same host."""
    fleet = inference_fleet(tmp_path, "llama.cpp", late_s=-300)  # so that it is current on a slow machine too
    ticks = np.ones(len(fleet.ago_s))
    for host, degrees, throttled, xid in (("gpu-0", 91, 1000, 79), ("gpu-2", 64, 0, 0), ("other", 99, 0, 0)):
        labels = {"instance": f"{host}:9400", "job": "dcgm", "gpu": "0"}
        fleet.series("DCGM_FI_DEV_GPU_TEMP", labels, degrees * ticks)
        fleet.series("DCGM_FI_DEV_THERMAL_VIOLATION", labels, np.cumsum(throttled * ticks))
        fleet.series("DCGM_FI_DEV_XID_ERRORS", labels, xid * ticks)
    hot = "GPU 0: 91 °C, throttled by heat, latest Xid error 79"
    with fleet.serve() as prometheus:
        assert latest_notes(proposed(prometheus.url, tmp_path, capsys)) == {HOT: hot, LONG_ANSWERS: "GPU 0: 64 °C"}


ADDRESSES = tuple(f"10.0.0.{number}" for number in range(1, 7))
# The labels of each server, the counter of its requests with the label of the status, and its histogram with its unit.
USUAL_METRICS = {
    "apisix": (
        lambda host: {"instance": "gateway:9091", "node": host, "route": "shop", "type": "upstream"},
        ("apisix_http_status", "code"),
        ("apisix_http_latency", 1000),
    ),
    "apisix on one host": (
        lambda host: (
            {"instance": "gateway:9091", "node": "10.0.1.1", "upstream_addr": host, "route": "shop"}
            | {"type": "upstream"}
        ),
        ("apisix_http_status", "code"),
        ("apisix_http_latency", 1000),
    ),
    "opentelemetry for node.js": (
        lambda host: {"instance": host, "http_route": "/cart"},
        (None, "http_response_status_code"),
        ("http_server_request_duration", 1),
    ),
    "older opentelemetry for node.js": (
        lambda host: {"instance": host, "http_route": "/cart"},
        (None, "http_status_code"),
        ("http_server_duration", 1000),
    ),
    "gunicorn": (
        lambda host: {"instance": host},
        ("gunicorn_requests_total", "status"),
        ("gunicorn_request_duration_seconds", 1),
    ),
    "kong": (lambda host: {"instance": host}, ("kong_http_requests_total", "code"), ("kong_request_latency_ms", 1000)),
    "istio": (
        lambda host: {"instance": host, "reporter": "destination"},
        ("istio_requests_total", "response_code"),
        ("istio_request_duration_milliseconds", 1000),
    ),
}


def usual_fleet(directory, kind):
    """The first server fails for the last ten minutes, and the second one is slow for the last five."""
    fleet, (labels_of, (counter, status), (histogram, unit)) = (
        RecordedFleet(directory, span_s=1800),
        USUAL_METRICS[kind],
    )
    for number, host in enumerate(ADDRESSES):
        labels, requests = {"job": "shop", **labels_of(host)}, fleet.rng.poisson(200, len(fleet.ago_s))
        # It is back before the slow one is found, as only one of six may be out.
        failed = np.where((number == 0) & (fleet.ago_s > 900) & (fleet.ago_s < 1200), requests // 3, 0)
        median = unit * np.where((number == 1) & (fleet.ago_s < 300), 0.25, 0.02)
        buckets = [unit * bound for bound in BUCKETS]
        for code, answered in (("200", requests - failed), ("503", failed)):
            if counter is None:  # the histogram has the status
                add_histogram(fleet, histogram, {**labels, status: code}, answered, median, buckets)
            else:
                fleet.series(counter, {**labels, status: code}, np.cumsum(answered))
        if counter is not None:
            add_histogram(fleet, histogram, labels, requests, median, buckets)
    return fleet


@pytest.mark.parametrize("kind", USUAL_METRICS)
def test_usual_metrics_need_no_configuration(tmp_path, capsys, kind):
    """The proposed configuration finds a failing server and a slow one."""
    with backtested(usual_fleet(tmp_path, kind), capsys) as (config, out):
        assert list(out) == list(ADDRESSES[:2])
        assert ("extra_labels" in config.read_text()) == (kind == "apisix")  # whose label merges servers on one host


@pytest.mark.parametrize(
    ("counter", "http", "grpc"),
    [("istio_requests_total", "response_code", "grpc_response_status"), ("http_requests_total", "code", "grpc_status")],
)
@pytest.mark.usefixtures("_peers_have_room")
def test_failed_calls_of_grpc_count_beside_a_good_status_of_http(tmp_path, capsys, counter, http, grpc):
    """The proposed configuration finds a server that fails in either way."""
    fleet = RecordedFleet(tmp_path, span_s=1800)
    for number, host in enumerate(ADDRESSES):
        labels, requests = (
            {"job": "shop", "instance": host, "reporter": "destination"},
            fleet.rng.poisson(200, len(fleet.ago_s)),
        )
        errors = np.where((number == 0) & (fleet.ago_s > 900) & (fleet.ago_s < 1200), requests // 3, 0)
        failed = np.where((number == 1) & (fleet.ago_s < 300), requests, 0)
        for code, status, counts in (
            ("200", "0", requests - errors - failed),
            ("200", "14", failed),
            ("503", "1", errors),
        ):
            fleet.series(counter, {**labels, http: code, grpc: status}, np.cumsum(counts))
    with backtested(fleet, capsys) as (config, out):
        assert "gRPC" in config.read_text()
        assert list(out) == list(ADDRESSES[:2])


@pytest.mark.usefixtures("_peers_have_room")
def test_envoy_metrics_of_each_server_are_preferred(tmp_path, capsys):
    """They name a server that refuses all connections, which Envoy does not count as requests, and its ejection."""
    fleet = RecordedFleet(tmp_path, span_s=1800, late_s=-300)
    for proxy, (number, host) in itertools.product(("edge-1", "edge-2", "edge-3"), enumerate(ADDRESSES)):
        cluster = {"instance": proxy, "job": "envoy", "envoy_cluster_name": "httproute/shop/shop/rule/0"}
        labels, requests = {**cluster, "envoy_endpoint_address": f"{host}:80"}, fleet.rng.poisson(50, len(fleet.ago_s))
        refuses = (number == 0) & (fleet.ago_s < 600)
        fleet.series("envoy_cluster_endpoint_rq_total", labels, np.cumsum(requests * ~refuses))
        fleet.series("envoy_cluster_endpoint_rq_error", labels, np.cumsum(requests * refuses))
        fleet.series("envoy_cluster_endpoint_healthy", labels, 1.0 - (refuses & (proxy == "edge-1")))
        if number == 0:
            fleet.series("envoy_cluster_upstream_rq", {**cluster, "envoy_response_code": "200"}, np.cumsum(requests))
    with backtested(fleet, capsys) as (config, out):
        assert "preferred because the balancer counts for each server" in config.read_text()
        assert list(out) == ["10.0.0.1:80"]
        assert latest_notes(config) == {"10.0.0.1:80": "ejected or unhealthy at 1 of the mesh's proxies"}


@pytest.mark.xdist_group(GROUP)
@pytest.mark.parametrize("mesh", ["istio", "envoy"])
def test_bad_pod_in_a_mesh_leaves_its_service(tmp_path, capsys, monkeypatch, mesh):
    """The proposed signals and those of the page find the bad pod, and its isolation ends its endpoint."""
    monkeypatch.setenv("KUBECONFIG", str(shared_plane().kubeconfig))
    monkeypatch.setenv("IACE_ISOLATION__CHECKS_CAPACITY", str(mesh == "istio").lower())  # Envoy has no response times
    with RealPlane(tmp_path) as stage:
        fleet, namespace = RecordedFleet(tmp_path, span_s=1800), stage.forbidden_kind().namespace
        for pod in stage.actuator().nodes(frozenset(), 60.0):
            requests, is_bad = fleet.rng.poisson(200, len(fleet.ago_s)), (pod.name == "web-b") & (fleet.ago_s < 600)
            if mesh == "istio":
                own = {"job": "sidecars", "instance": pod.address, "pod": pod.name, "namespace": namespace}
                # As a client of something slow, another pod has long durations too.
                for reporter, is_slow in (
                    ("destination", is_bad),
                    ("source", np.full_like(is_bad, pod.name == "web-a")),
                ):
                    labels = {**own, "reporter": reporter, "response_code": "200"}
                    fleet.series("istio_requests_total", labels, np.cumsum(requests))
                    durations = requests, np.where(is_slow, 250.0, 20.0), [1000 * bound for bound in BUCKETS]
                    add_histogram(fleet, "istio_request_duration_milliseconds", labels, *durations)
            else:
                own = {"job": "gateway", "instance": "10.1.0.1:19001", "pod": "envoy-1", "namespace": "envoy-gateway"}
                labels = {**own, "envoy_cluster_name": "httproute/shop/rule/0", "envoy_endpoint_address": pod.address}
                fleet.series("envoy_cluster_endpoint_rq_total", labels, np.cumsum(requests))
                fleet.series("envoy_cluster_endpoint_rq_error", labels, np.cumsum(requests * is_bad // 3))
        with fleet.serve() as prometheus:
            assert main(["init", "--prometheus", prometheus.url, "--pods", f"{namespace}/app=shop"]) == 0
            text, config = capsys.readouterr().out, tmp_path / "iace.toml"
            on_page = re.findall(r"```toml\n(.*?)```", (ROOT / "docs" / "meshes.md").read_text("utf-8"), re.DOTALL)
            signals = text[text.index("[fleet]") : text.index("[fleet.actuator]")]
            for version in (text.replace(signals, on_page[mesh == "envoy"]), text):
                config.write_text(version, encoding="utf-8")
                assert list(isolated(config, capsys, last="20m")) == ["web-b"]
        with contextlib.closing(make_actuator(load(config, environ={}).fleet.actuator)) as actuator:
            actuator.isolate("web-b", Mark("govern/isolate-1", 1), 60.0)
        assert [stage.serves(pod) for pod in stage.nodes] == [True, False, True]
