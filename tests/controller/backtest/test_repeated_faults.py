"""A backtest states an incident once, and a pattern of incidents once."""

import json
import re

import numpy as np
import pytest

from controller.cli import main
from testbed.simulated.log_lines import ZERO_S, Request, log_text

DAY, HOUR = 86_400, 3600
MIDNIGHT_S = ZERO_S - ZERO_S % DAY


def traffic(times_s, server_of=lambda _at_s, turn: turn, is_failing=lambda *_: False, slower=lambda *_: 1):
    """Requests to four servers in turn; the functions get the second, and the turn or the server's number."""
    durations_ms = np.random.default_rng(1).lognormal(np.log(50), 0.3, len(times_s))
    requests = []
    for number, at_s in enumerate(times_s.tolist()):
        server = server_of(at_s, number % 4)
        status = 502 if is_failing(at_s, number % 4) else 200
        took_ms = round(durations_ms[number] * slower(at_s, server))
        client = f"198.51.100.{number * 7 % 250}"
        requests.append(
            Request(MIDNIGHT_S + at_s, "shop", f"10.0.0.{server}:80", status, took_ms, "GET", "/", client, number)
        )
    return requests


@pytest.fixture
def backtest(tmp_path, capsys):
    """Call it with requests or a table, for the text or the document."""

    def call(past, *options):
        path = tmp_path / ("metrics.csv" if isinstance(past, str) else "access.log")
        path.write_text(past if isinstance(past, str) else log_text("nginx", past), encoding="utf-8")
        assert main(["backtest", "--from", str(path), *options]) == 0
        output = capsys.readouterr().out
        return json.loads(output) if "json" in options else " ".join(output.split())

    return call


def replaced(at_s, turn):
    return int(at_s // 120) + turn


def with_reused_names(at_s, turn):
    return replaced(at_s, turn) % 5


@pytest.mark.parametrize(
    ("server_of", "expected"),
    [
        (replaced, "6 servers failed in their last 8 s;"),
        (with_reused_names, "5 servers failed in their last 8 s, 6 times"),
    ],
)
def test_servers_that_fail_as_they_leave_are_one_finding(backtest, server_of, expected):
    """It lists each time, and the last server counts although the log ends soon after it."""
    requests = traffic(np.arange(0, 750, 0.125), server_of, lambda at_s, turn: turn == 0 and at_s % 120 >= 112)
    (finding,) = backtest(requests, "--format", "json")["log"]["findings"]
    assert finding["text"].startswith(expected)
    assert (finding["pattern"], len(finding["parts"])) == ("leaving", 6)
    assert finding["bad"] == sum(request.status == 502 for request in requests)


def test_servers_that_stay_have_not_failed_in_their_last_seconds(backtest):
    """Each of them goes on answering after its fault."""
    requests = traffic(
        np.arange(0, 750, 0.125), is_failing=lambda at_s, turn: turn == at_s // 120 % 4 and at_s % 120 >= 112
    )
    text = backtest(requests)
    assert "It is a pattern: 4 servers failed for up to 8 s each, 6 times in" in text
    assert "IACE would have drained it after" in text


@pytest.mark.parametrize(
    ("starts_s", "expected"),
    [((100, 300), [(None, 2)]), ((100, 600), [(None, 0), (None, 0)])],
    ids=["a relapse", "two incidents"],
)
def test_a_fault_that_is_soon_back_is_the_same_incident(backtest, starts_s, expected):
    """That is the rule of messages and reports."""
    requests = traffic(
        np.arange(0, 750, 0.125),
        is_failing=lambda at_s, turn: turn == 2 and any(0 <= at_s - start < 15 for start in starts_s),
    )
    findings = backtest(requests, "--format", "json")["log"]["findings"]
    assert [(finding.get("pattern"), len(finding.get("parts", ()))) for finding in findings] == expected


@pytest.mark.parametrize(
    ("is_failing", "expected"),
    [(lambda at_s: at_s % 100 < 15, "it has failed 6 times in 9 min"), (lambda at_s: hash(at_s * 977) % 11 < 2, "%")],
    ids=["bursts", "steady"],
)
def test_each_burst_of_errors_is_counted(backtest, is_failing, expected):
    """The detector's fault spans their pauses. Errors that are spread evenly are one fault."""
    requests = traffic(
        np.arange(0, 700, 0.125), is_failing=lambda at_s, turn: turn == 2 and at_s >= 100 and is_failing(at_s)
    )
    (finding,) = backtest(requests, "--format", "json")["log"]["findings"]
    assert expected in finding["text"]


@pytest.mark.proof
def test_every_finding_has_at_least_a_line(backtest, monkeypatch):
    """Only the first ones have details."""
    monkeypatch.setattr("controller.backtest.logs.text.FINDINGS_SHOWN", 0)
    requests = traffic(np.arange(0, 750, 0.125), is_failing=lambda at_s, turn: turn == 2 and 100 <= at_s % 500 < 115)
    assert re.search(r"1 further finding: From .* 00:10:\d\dZ, a server, 10.0.0.2:80: ", backtest(requests))


def test_a_nightly_job_is_one_finding_in_the_given_zone(backtest):
    """The text has its figures, and what IACE would have done in one night."""
    times_s = np.concatenate([day * DAY + np.arange(HOUR / 2, 2 * HOUR, 1.0) for day in range(3)])
    requests = traffic(times_s, slower=lambda at_s, server: 8 if server == 3 and HOUR <= at_s % DAY < 1.5 * HOUR else 1)
    text = backtest(requests, "--as", "timezone=Etc/GMT-1")
    assert "It is a server, 10.0.0.3:80: it is slow every night from 02:00 to 02:30 UTC+01:00, 3 times" in text
    assert "median response time" in text
    assert "Also" not in text


@pytest.mark.parametrize(("added", "change"), [(4, "; its servers were replaced just before"), (0, "")])
def test_a_slow_release_has_its_milliseconds_and_its_change(backtest, added, change):
    """No server has a fault, since each is like the peers that run beside it."""
    requests = traffic(
        np.arange(0, 800, 0.125),
        lambda at_s, turn: turn + added * (at_s >= 400),
        slower=lambda at_s, _: 1 + 3 * (at_s >= 400),
    )
    log = backtest(requests, "--format", "json")["log"]
    assert [finding["text"] for finding in log["findings"]] == [
        f"requests took 200 ms instead of the usual 50 ms{change}"
    ]
    assert not any(server["has_fault"] for server in log["servers"])


@pytest.mark.proof
def test_a_backtest_on_metrics_counts_incidents_and_finds_their_pattern(backtest):
    """The drains within one night are one incident."""
    dice = np.random.default_rng(1)
    rows = ["time,node,error_ratio"]
    for at_s in (day * DAY + second for day in range(3) for second in range(HOUR, 4 * HOUR, 60)):
        is_job = 2 * HOUR <= at_s % DAY <= 2.5 * HOUR
        rows += [f"{MIDNIGHT_S + at_s},web{n},{dice.uniform(0, 0.002) + 0.5 * (is_job and n == 3):g}" for n in range(8)]
    text = backtest("\n".join(rows) + "\n", "--as", "timezone=UTC")
    assert "every night from 02:0" in text
    assert "web3 [3 incidents, isolated " in text
