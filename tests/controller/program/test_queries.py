"""A query gives one number, or says why it has none; with a real Prometheus."""

import time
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

    def start(self):
        stopped_ms = round(1000 * time.time())

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                text = f'wait{{pod="a"}} 3\nwait{{pod="b"}} 5\nzero 0\nold 1 {stopped_ms}\ncount_total {time.time()}\n'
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
        yield queries
        queries.prometheus.close()


def read(queries, query, ahead_s=0.0):
    ends_s = time.monotonic() + 30
    return queries.read([query], queries.prometheus.now_s(ends_s) + ahead_s, ends_s)[query]


def test_it_finds_the_interval_and_the_window(queries):
    assert (queries.window_s("max(wait)"), queries.window_s("avg(avg_over_time(wait[1m]))")) == (2.0, 60.0)


@pytest.mark.parametrize(
    ("query", "value"),
    [("max(wait)", 5), ("scalar(min(wait))", 3), ("1 / zero", 1e15), ("sum(errors) or vector(0)", 0)],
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
