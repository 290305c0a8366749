"""A daemon that governs many services in virtual time, with stand-ins for Prometheus and the balancer's program.

Every server gets requests at a constant rate. The stand-in for Prometheus answers in its format, so the daemon does the
same work as with a real one. It evaluates aggregations of one selector; any other query has an empty answer.
"""

import ast
import json
import math
import re
from collections import defaultdict
from urllib.parse import parse_qs

from problem_stage import ProblemClock

from controller.config import loader
from controller.readers.prometheus.promql import parse_selector
from controller.runtime import processes
from controller.runtime.http_client import Answer, Transport
from state.exit_codes import ExitCode
from testbed.real.governing import Governing

SCRAPE_S = 5
START_S = 1_800_000_000.0  # a multiple of ten minutes
BUCKETS = {"0.1": 0.9, "0.25": 0.99, "1": 1.0, "+Inf": 1.0}  # share of requests within each bound, s

_GROUPED = re.compile(r"(?:sum|max|count) by \(([^)]*)\) \(+(?:(\w+)\()?(\w+(?:\{.*?\})?)(?:\[(\d+)(m?)s\])?")
_SAMPLES = re.compile(r"(\w+\{.*\})\[(\d+)s\]")


class SteadyEstate(Governing):
    """Services of ten servers each, which one exporter reports.

    Attributes:
        queries: all that were sent.
        received: the bytes of all answers.
    """

    def __init__(self, directory, monkeypatch, services):
        self.names = [f"s{service:04}-{server}" for service in range(services) for server in range(10)]
        self.now_s, self.queries, self.received = START_S, [], 0
        self._states = dict.fromkeys(self.names, "in")
        self.fail(())
        monkeypatch.setattr(Transport, "request", lambda _, *_route, body, **_options: self._answer(body))
        monkeypatch.setattr(processes, "run_program", lambda command, *_: self._balance(*command[1:]))
        monkeypatch.setattr("controller.loop.daemon.METRICS_EVERY_S", 0.0)  # which is real time
        self._problem_clock = ProblemClock(monkeypatch, START_S)
        super().__init__(directory)

    def load(self):
        signals = {
            "errors": {"bad": 'http_requests_total{code=~"5.."}', "of": "http_requests_total"},
            "slow": {"histogram": "http_request_duration_seconds"},
        }
        actuator = {"kind": "command", "command": ["/nonexistent/balancer"], "choice": "nothing"}
        plant = {"kind": "fleet", "url": "http://prometheus.invalid", "deadline_s": 60, "unavailable_s": 600}
        fleet = {"node": ["node"], "service": ["service"], "signals": signals, "actuator": actuator}
        return loader.load(None, {"plant": plant, "fleet": fleet})

    def fail(self, names):
        """Let these servers answer 30 % errors in all windows."""
        self._failing, self._results = frozenset(names), {}

    def run(self, seconds):
        """Do what the daemon's scheduler and notifier do in this time."""
        for _ in range(seconds):
            self.now_s += 1.0
            self._problem_clock.now_s = self.now_s
            self.ticks(1)
            if self.now_s % 3 == 0:
                self.daemon.notifier.update(self.now_s)

    def close(self):
        """Stop the daemon."""
        self.daemon.stop(ExitCode.TERMINATED, "the test is over")
        self.journal.close()
        self.lease.__exit__(None, None, None)

    def _balance(self, verb, server="", mark=""):
        if verb != "nodes":
            self._states[server] = f"isolated {mark}" if verb == "isolate" else "in"
        return processes.Ended(0, "\n".join(map(" ".join, self._states.items())), "")

    def _answer(self, body):
        form = parse_qs(body.decode())
        (query,) = form["query"]
        if query == "time()":
            data = f'"scalar","result":[{self.now_s},"{self.now_s}"]'
        elif "step" in form:
            data = '"matrix","result":[]'
        else:
            if query not in self._results:
                self._results[query] = json.dumps(self._evaluate(query), separators=(",", ":"))
            data = f'"vector","result":{self._results[query]}'
        answer = f'{{"status":"success","data":{{"resultType":{data}}}}}'.encode()
        self.queries.append(query)
        self.received += len(answer)
        return Answer(200, {}, answer)

    def _evaluate(self, query):
        if match := _SAMPLES.fullmatch(query):
            samples = [[START_S - ago_s, "1"] for ago_s in range(int(match[2]), 0, -SCRAPE_S)]
            return [{"metric": labels, "values": samples} for labels, _ in self._matching(match[1])]
        if not (match := _GROUPED.match(query)):
            return []
        names, sums = sorted(match[1].split(",")), defaultdict(float)
        for labels, value in self._matching(match[3]):
            group = tuple((name, labels[name]) for name in names if name in labels)
            sums[group] += value * int(match[4]) / (1000 if match[5] else 1) if match[2] == "increase" else value
        return [{"metric": dict(group), "value": [START_S, repr(value)]} for group, value in sums.items()]

    def _matching(self, text):
        """The labels of each series that a selector matches, with its increase in a second or its value."""
        selector, tests = parse_selector(text), []
        for matcher in selector.matchers:
            value = ast.literal_eval(matcher.value)
            pattern = re.compile(value if "~" in matcher.operator else re.escape(value))
            tests.append((matcher.label, pattern, matcher.operator[0] == "="))
        for number, name in enumerate(self.names):
            for own, value in _series(selector.name, 20.0 + math.sin(number), 0.3 if name in self._failing else 0.001):
                labels = {"job": "estate", "instance": "exporter:9100", "node": name, "service": name[:5], **own}
                if all(bool(pattern.fullmatch(labels.get(label, ""))) is wanted for label, pattern, wanted in tests):
                    yield labels, value


def _series(metric, rate, errors):
    """The series of a metric of one server: their own labels, and their increase in a second or their value."""
    match metric.removeprefix("http_request_duration_seconds"):
        case "http_requests_total":
            return [({"code": "200"}, rate * (1.0 - errors)), ({"code": "500"}, rate * errors)]
        case "_bucket":
            return [({"le": bound}, rate * share) for bound, share in BUCKETS.items()]
        case "_count":
            return [({}, rate)]
        case "_sum":
            return [({}, rate * 0.05)]
        case "process_start_time_seconds":
            return [({}, START_S - 86_400.0)]
    return []
