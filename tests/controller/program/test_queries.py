"""A query gives one number, or says why it has none; with a real Prometheus."""

import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler

import pytest

from controller.config.settings import PlantSettings
from controller.program.queries import Queries
from testbed.real.child_process import find_program
from testbed.real.served import ServedHttp
from testbed.real.waiting import until
from testbed.recipes.stack import Stack

pytestmark = [pytest.mark.proof, pytest.mark.skipif(not find_program("prometheus"), reason="needs Prometheus")]


class Exporter(Stack):
    """A target with a few series, of which one has stopped."""

    recipe = "redis"
    program_up = 1

    def start(self):
        stack, self.is_troubled = self, True
        stopped_ms = round(1000 * time.time())

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                text = f'wait{{pod="a"}} 3\nwait{{pod="b"}} 5\nzero 0\nold 1 {stopped_ms}\ncount_total {time.time()}\n'
                text += f'requests_total{{app="shop",code="200"}} {time.time()}\n'
                text += f"shop_up {stack.program_up}\n"
                text += f"crashes_total {time.time()}\n" if stack.is_troubled else ""
                self.send_response(200)
                self.send_header("Content-Type", "text/plain; version=0.0.4")
                self.end_headers()
                self.wfile.write(text.encode())

        self._target = self.enter_context(ServedHttp(Handler))

    def export(self):
        return int(self._target.address.rpartition(":")[2])

    def addresses(self):
        return {}


@pytest.fixture(scope="module")
def queries(tmp_path_factory):
    with Exporter(tmp_path_factory.mktemp("queries")) as stack:
        stack.monitor(2)
        queries = Queries(PlantSettings(url=stack.prometheus_url))

        def has_interval():
            queries.find_intervals(["wait"], time.monotonic() + 30)
            return queries.interval_s("wait")

        until(has_interval)
        stack.is_troubled = False  # as after a restart
        until(lambda: read(queries, "crashes_total").problem)
        yield queries
        queries.prometheus.close()


def read(queries, query, ahead_s=0.0):
    ends_s = time.monotonic() + 30
    return queries.read([query], queries.prometheus.now_s(ends_s) + ahead_s, ends_s)[query]


def test_it_finds_the_interval_and_the_window(queries):
    assert (queries.window_s("max(wait)"), queries.window_s("avg(avg_over_time(wait[1m]))")) == (2.0, 60.0)


@pytest.mark.parametrize(
    ("query", "value"),
    [
        ("max(wait)", 5),
        ("scalar(min(wait))", 3),
        ("1 / zero", 1e15),
        ('sum(errors{job="redis"}) or vector(0)', 0),
        ("sum(crashes_total) or vector(0)", 0),
        ("absent(errors)", 1),
        ('sum(rate(requests_total{code=~"5.."}[10s])) / sum(rate(requests_total[10s]))', 0),
        ('increase(requests_total{app="shop",code="503"}[10s])', 0),
        ("sum(rate(crashes_total[1s]))", 0),
        ("rate(crashes_total[1s]) / rate(count_total[10s])", 0),
    ],
)
def test_a_query_gives_its_number(queries, query, value):
    reading = read(queries, query)
    assert (reading.value, reading.problem) == (value, "")


@pytest.mark.parametrize(
    ("query", "cause"),
    [
        ("wait", "has 2 series, which differ in pod"),
        ("max(wiat)", "Prometheus has nothing for wiat"),
        ("max(wait) / max(missing)", "Prometheus has nothing for missing"),
        ("sum(wiat) or vector(0)", "Prometheus has nothing for wiat"),
        ('sum(errors{job="dead"}) or vector(0)', "Prometheus has nothing for errors"),
        ('sum(rate(requests_total{app="dead",code="503"}[10s])) or vector(0)', "Prometheus has nothing for"),
        ('sum(rate(requests_total{status="503"}[10s])) / sum(rate(requests_total[10s]))', "nothing for requests_total"),
        ("sum(rate(crahses_total[10s]))", "Prometheus has nothing for crahses_total"),
        ("wait > 100", "check its comparisons"),
        ("rate(count_total[1s])", "its range is too short for a scrape every 2 s"),
        ("zero / zero", "is NaN"),
        ("max(wait", "unclosed left parenthesis"),
        ("wait[1m]", "no number"),
    ],
)
def test_a_query_without_one_number_names_the_cause(queries, query, cause):
    assert cause in read(queries, query).problem


def test_a_sample_that_prometheus_only_repeats_is_stale(queries):
    assert "is stale: the latest sample of old" in read(queries, "old", ahead_s=60.0).problem


@pytest.mark.parametrize(
    ("query", "ahead_s", "is_blind"), [("wait", 0, True), ("max(wait", 0, True), ("zero", 60, True), ("wiat", 0, False)]
)
def test_a_fault_of_the_monitoring_says_nothing_of_the_program(queries, query, ahead_s, is_blind):
    """That is a query which fails or has two series, and a Prometheus that has scraped nothing lately."""
    reading = read(queries, query, ahead_s)
    assert (bool(reading.problem), reading.is_blind) == (True, is_blind)


def test_an_offset_makes_no_sample_stale(queries):
    assert read(queries, "max(wait offset 1m)", ahead_s=60.0).value == 5


def test_the_doctor_learns_which_metrics_a_zero_may_stand_for(queries):
    ends_s = time.monotonic() + 30
    query = "(sum(rate(crahses_total[1m])) or sum(rate(crashes_total[1m])) or sum(wiat{job='redis'})) / max(wait)"
    unseen = queries.unseen_selectors(query, queries.prometheus.now_s(ends_s), ends_s)
    assert {selector.name: "wait" in metrics for selector, metrics in unseen.items()} == {
        "crahses_total": False,
        "wiat": True,
    }


def test_a_dead_program_behind_its_exporter_has_no_zeros(tmp_path):
    """The exporter is up, and says that its program is not."""
    with Exporter(tmp_path) as stack:
        stack.monitor(1)
        with closing((queries := Queries(PlantSettings(url=stack.prometheus_url))).prometheus):
            until(lambda: not read(queries, "crashes_total").problem)
            stack.is_troubled, stack.program_up = False, 0
            until(lambda: read(queries, "crashes_total").problem)
            for query in ("sum(rate(crashes_total[1s]))", "(max(crashes_total) or vector(0)) / max(wait)"):
                assert "nothing for crashes_total" in read(queries, query).problem
