"""Servers of a recording that do the same work are compared with each other, as those of a live fleet are."""

import io
import json

import numpy as np
import pytest

from controller.backtest.recorded_signals import Meaning, meaning_of
from controller.cli import main

ROWS, SERVERS, BAD, FROM = 80, 8, "web-4", 40
START_S = 1_772_524_800  # 2026-03-03 08:00:00Z


@pytest.fixture
def backtest(tmp_path, capsys):
    """Call it with the text of a recording and options, for the report in JSON."""

    def call(text, *options):
        path = tmp_path / "recorded.csv"
        path.write_text(text, encoding="utf-8")
        assert main(["backtest", "--from", str(path), "--format", "json", *options]) == 0
        return json.loads(capsys.readouterr().out)

    return call


def isolated(report):
    """The servers that would have been isolated."""
    decisions = report["configurations"][0]["decisions"]
    return {decision["subject"] for decision in decisions if decision["kind"] == "ISOLATION_INTENDED"}


def table(**metrics):
    """A recording of web-1 to web-8, a row a minute, from float64[rows, servers] for each metric."""
    lines = [",".join(["time", "node", *metrics])]
    for row, server in np.ndindex(next(iter(metrics.values())).shape):
        cells = ["" if np.isnan(values[row, server]) else f"{values[row, server]:g}" for values in metrics.values()]
        lines.append(",".join([str(START_S + 60 * row), f"web-{server + 1}", *cells]))
    return "\n".join(lines) + "\n"


def usual(mean, spread=0.1, seed=1):
    """Values of healthy servers."""
    return np.random.default_rng(seed).normal(mean, spread * mean, (ROWS, SERVERS))


def counted(*rates):
    """Whole numbers of events, by chance, with a server for each rate."""
    return np.random.default_rng(1).poisson(rates, (ROWS, len(rates))).astype(float)


def changed(values, server=3, rows=slice(FROM, None), *, plus=0.0, times=1.0):
    """The values with those of a server changed; web-4 from half of the time on by default."""
    values[rows, server] = values[rows, server] * times + plus
    return values


def restarted():
    """Each server in turn is slow for two rows, which is too short to be confirmed."""
    latency = usual(80.0, spread=0.05)
    for server in range(SERVERS):
        changed(latency, server, slice(20 + 6 * server, 22 + 6 * server), times=4.0)
    return latency


def histogram(slower):
    """The counters of a histogram; two servers have twice the requests, seconds and requests in each bucket."""
    requests = usual(300.0, spread=0.05) * [1, 1, 1, 1, 1, 1, 2, 2]
    seconds = changed(requests * usual(0.1, spread=0.03, seed=2), times=slower)
    parts = {"latency_count": requests, "latency_sum": seconds, "latency_bucket": requests / 2}
    return {name: np.cumsum(values, axis=0) for name, values in parts.items()}


def renamed_on_one_server():
    """Two names of a metric, one of which only web-4 has."""
    is_fourth = np.arange(SERVERS) == 3
    return {
        name: np.where(is_fourth == own, np.nan, usual(0.5)) for name, own in (("errors", True), ("app_errors", False))
    }


def without_half_of_the_servers(errors):
    errors[30:, 4:] = np.nan
    return errors


FAILED = {errors: changed(np.zeros((ROWS, SERVERS)), plus=errors) for errors in (1.0, 30.0)}
REQUESTS = usual(300.0) * [1, 1, 1, 1, 1, 1, 1, 2]


@pytest.mark.proof
@pytest.mark.parametrize(
    "metrics",
    [
        pytest.param(
            {"errors": changed(counted(*[0.1] * SERVERS), times=0.0, plus=3.0)},
            id="far more errors",
        ),
        pytest.param({"requests": REQUESTS, "errors": FAILED[30.0]}, id="10 % of requests fail"),
        pytest.param({"count": REQUESTS, "errors": FAILED[30.0]}, id="10 % of the counted requests fail"),
        *(
            pytest.param({"requests": usual(300.0), name: changed(usual(0.002), times=0.0, plus=0.2)}, id=name)
            for name in ("error_ratio", "error_rate", "errors %")  # which are not divided by the requests
        ),
        pytest.param(histogram(5.0), id="a larger mean of a histogram"),
        pytest.param({"errors": without_half_of_the_servers(changed(usual(0.5), plus=30.0))}, id="others are removed"),
    ],
)
def test_a_bad_server_is_isolated(backtest, metrics):
    """Only the server that differs clearly from the others is isolated."""
    assert isolated(backtest(table(**metrics))) == {BAD}


@pytest.mark.proof
@pytest.mark.parametrize(
    "metrics",
    [
        *(
            # One server may have some errors by chance while the others have none.
            pytest.param({"errors": counted(*[rate] * 24)}, id=f"{rate} errors a minute")
            for rate in (0.02, 0.1, 1.0)
        ),
        # It may have more requests, so 1.5 times the others' errors must be exceeded by more than chance.
        pytest.param({"errors": counted(*[18, 18, 20, 26, 20, 22, 18, 20] * 3)}, id="a third more errors"),
        pytest.param({"latency": changed(usual(0.1, 0.03), slice(None), times=1.5)}, id="all get slower"),
        pytest.param({"requests": REQUESTS, "errors": FAILED[1.0]}, id="0.3 % of requests fail"),
        pytest.param({"count": REQUESTS, "errors": FAILED[1.0]}, id="0.3 % of the counted requests fail"),
        pytest.param(histogram(1.0), id="the same mean of a histogram"),
        *(
            pytest.param({name: changed(usual(20.0), rows=slice(None), times=4.0)}, id=name)
            for name in ("cpu_idle", "connections_free", "queue_capacity")
        ),
        pytest.param(renamed_on_one_server(), id="a metric of a single server"),
        pytest.param({"latency": restarted()}, id="a rolling restart"),
    ],
)
def test_chance_and_shared_changes_isolate_no_server(backtest, metrics):
    """Healthy servers differ by chance, by their share of the requests, and during a restart."""
    assert isolated(backtest(table(**metrics))) == set()


def test_a_failing_server_never_counts_as_recovered(backtest):
    """It is isolated again after each return."""
    report = backtest(table(errors_per_second=changed(usual(0.5), plus=30.0)))
    assert isolated(report) == {BAD}
    assert "NODE_READMITTED" not in {decision["kind"] for decision in report["configurations"][0]["decisions"]}
    assert report["recording"]["evidence"] == "peers"


@pytest.mark.parametrize(("options", "expected"), [((), set()), (("--as", "worse=memory"), {BAD})])
def test_memory_is_compared_only_if_worse_names_it(backtest, options, expected):
    """The name does not say whether more memory is worse, so only `--as worse=` makes it a signal."""
    memory = changed(usual(8e9, spread=0.01), times=2.0)
    assert isolated(backtest(table(memory=memory), *options)) == expected


def test_missing_data_is_reported(backtest):
    """A server without errors at the end is unknown, as its CPU alone does not show its health; a gap has its times."""
    errors = changed(usual(0.5), times=np.nan)
    report = backtest(table(cpu=usual(30.0), errors=errors))
    assert [server["node"] for server in report["configurations"][0]["unseen"]] == [BAD]
    errors = changed(usual(0.5), rows=slice(30, 60), times=np.nan)
    notes = backtest(table(errors=errors))["recording"]["notes"]
    assert notes == ["no data of web-4 from 2026-03-03 08:29:00Z to 2026-03-03 09:00:00Z"]


@pytest.mark.parametrize(
    ("meaning", "metrics"),
    [
        (Meaning.ERRORS, "http_errors_per_second hrsp_5xx HTTPCode_Target_5XX_Count Błędy HTTPエラー数"),
        (Meaning.SLOWNESS, "responseTime request_duration_seconds Время_ответа"),
        (Meaning.BUSY, "cpu %user node_cpu_seconds usage_system"),
        (Meaning.REQUESTS, "http_requests_total Peticiones"),
        (Meaning.UNNAMED, "value"),
        (Meaning.UNKNOWN, "uptime_seconds memory cpu_cores timeout_ms"),
    ],
)
def test_metric_names_show_whether_higher_is_worse(meaning, metrics):
    """An unknown name gives no signal."""
    assert [meaning_of(metric) for metric in metrics.split()] == [meaning] * len(metrics.split())


@pytest.mark.parametrize(
    ("metric", "signals"),
    [("errors", ["errors"]), ("uptime", []), ("requests{code=5xx}", ["requests that failed"])],
)
def test_the_report_lists_the_compared_signals(backtest, metric, signals):
    """Without any signal there is no verdict on a server."""
    assert backtest(table(**{metric: usual(5.0)}))["recording"]["compared_by"] == signals


MINUTES, BROKEN_FROM = 60, 30
SERVICES = {"shop": 6, "search": 4}  # servers of each service
RESPONSE_MS = {"shop": 20.0, "search": 900.0}
BAD_SERVER = ("shop", 4)

COLUMNS = {  # header and row of each form; servers are numbered anew in each service
    "HAProxy": (
        "time,# pxname,svname,stot,hrsp_5xx,type,rtime",
        "{at_s},{service},web-{number},{requests},{errors},2,{ms}",
    ),
    "column of a balancer": ("time,upstream,server,latency_ms", "{at_s},{service},web-{number},{ms}"),
    "column of a service": ("time,service,node,latency_ms", "{at_s},{service},{service}-{number},{ms}"),
    "job": ("time,job,instance,latency_ms", "{at_s},{service},{service}-{number}:9100,{ms}"),
}


def recording(form, bad):
    """One row a minute and server, in which the server `bad` gets slow."""
    random = np.random.default_rng(1)
    header, row = COLUMNS[form]
    rows = [header]
    for minute in range(MINUTES):
        for service, count in SERVICES.items():
            for number in range(1, count + 1):
                is_broken = (service, number) == bad and minute >= BROKEN_FROM
                values = {"ms": round(RESPONSE_MS[service] * random.normal(8 if is_broken else 1, 0.05))}
                values |= {"requests": 600 * minute, "errors": minute, "at_s": START_S + 60 * minute}
                rows.append(row.format(service=service, number=number, **values))
    return "\n".join(rows)


@pytest.mark.parametrize("form", COLUMNS)
@pytest.mark.parametrize("bad", [BAD_SERVER, None])
def test_servers_are_compared_within_their_service(backtest, form, bad):
    """A slower service does not make its servers bad, and a bad server is reported with its full name."""
    name = "web-4" if "web-" in COLUMNS[form][1] else "shop-4"
    assert isolated(backtest(recording(form, bad))) == ({f"shop/{name}"} if bad else set())


def test_service_names_are_case_insensitive(backtest):
    """A server whose service is written in other letters is compared with the same peers."""
    text = recording("column of a service", BAD_SERVER).replace(",shop,shop-1", ",Shop,shop-1")
    assert backtest(text)["recording"]["names"] == "search/search-1 … search/search-4; shop/shop-1 … shop/shop-6"


def test_the_summary_names_the_servers_of_each_service(backtest):
    """The summary shows which servers were compared with each other."""
    names = backtest(recording("HAProxy", None))["recording"]["names"]
    assert names == "search/web-1 … search/web-4; shop/web-1 … shop/web-6"


def test_the_only_server_of_a_service_is_not_compared(backtest):
    """The report lists it, and does not say that it has no data."""
    rows = [f"{START_S + 60 * minute},mail,mail-1,5000" for minute in range(MINUTES)]
    report = backtest("\n".join([recording("column of a service", BAD_SERVER), *rows]))
    assert isolated(report) == {"shop/shop-4"}
    assert report["configurations"][0]["unseen"] == []
    assert report["recording"]["notes"] == ["not compared, as the only server of its service: mail/mail-1"]


def test_services_on_the_same_servers_are_kept_apart(backtest):
    """The same name in two services is two servers, as it is in two backends."""
    rows = [
        f"{START_S + 60 * minute},{service},web-{number},{9 if number == 3 and minute > BROKEN_FROM else minute % 2}"
        for minute in range(MINUTES)
        for service in SERVICES
        for number in range(1, 7)
    ]
    assert isolated(backtest("\n".join(["time,service,node,errors", *rows]))) == {"search/web-3", "shop/web-3"}


@pytest.mark.parametrize(
    ("written", "second_row"),
    [("over a second", False), ("900,12", False), ("950", True)],
    ids=["text", "cut", "twice"],
)
def test_values_that_were_not_used_allow_no_verdict(tmp_path, capsys, written, second_row):
    """The values that cannot be read, or that come second for their time, may be those of a bad server."""
    rows = ["time,node,latency"]
    for row, number in np.ndindex(ROWS, SERVERS):
        start, is_bad = f"{START_S + 60 * row},web-{number + 1}", number == 3 and row >= FROM
        rows += [f"{start},{100 + row % 7}"] * (second_row or not is_bad) + [f"{start},{written}"] * is_bad
    (tmp_path / "recorded.csv").write_text("\n".join(rows))
    assert main(["backtest", "--from", str(tmp_path / "recorded.csv"), "--fail-on-isolation"]) == 61
    output = capsys.readouterr().out
    assert "whether a server would have been isolated is not known" in output
    assert "no verdict on web-4" in output


@pytest.mark.parametrize("bad", [None, ("shop", 4), ("search", 2)])
def test_names_separate_servers_with_different_work(backtest, bad):
    """Without a column for the service, servers are compared with those of the same name and usual values."""
    rows = [line.split(",") for line in recording("column of a service", bad).splitlines()]
    report = backtest("\n".join(",".join([row[0], *row[2:]]) for row in rows))
    assert isolated(report) == ({f"{bad[0]}-{bad[1]}"} if bad else set())
    names = "search-1 … search-4; shop-1 … shop-6"
    assert report["recording"]["notes"] == [f"compared in groups, as their names and usual values differ: {names}"]


def test_two_servers_are_not_isolated(backtest):
    """A third server is needed to see which of them differs, and the report says so."""
    rows = [
        f"{START_S + 60 * minute},mail,mail-{number},{40 * number}" for minute in range(MINUTES) for number in (1, 9)
    ]
    report = backtest("\n".join([recording("column of a service", None), *rows]))
    assert isolated(report) == set()
    assert any("do not show which of them is at fault" in note for note in report["recording"]["notes"])


def test_times_without_seconds_give_no_verdict(tmp_path, capsys):
    """Most rows repeat a minute: the output explains it and has the exit code instead of "no node isolated"."""
    path = tmp_path / "recorded.csv"
    rows = [f"2026-03-03 08:{second // 60:02},web-{n},{n}" for second in range(0, 600, 15) for n in range(4)]
    path.write_text("\n".join(["time,node,errors", *(f"{row}.{at}" for at, row in enumerate(rows))]))
    assert main(["backtest", "--from", str(path)]) == 61
    output = capsys.readouterr().out
    assert "no verdict: only 25 % of the recording could be used" in output
    assert "120 rows repeat a minute" in output
    assert "whether a server would have been isolated is not known" in output


def test_standard_input_gives_the_same_as_a_file(tmp_path, monkeypatch, capsys):
    """A recording may come from a pipe, and `--at` accepts the notation of its times."""
    path = tmp_path / "recorded.csv"
    path.write_text(recording("job", BAD_SERVER))
    outputs = []
    for source in (str(path), "-"):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(path.read_bytes()))))
        assert main(["backtest", "--from", source, "--at", "2026-03-03T08:40:00Z"]) == 0
        outputs.append(capsys.readouterr().out.partition(": ")[2])  # the first words name the source
    assert outputs[0] == outputs[1]
    assert "suspects at 2026-03-03 08:40:00Z:\n  1. shop/shop-4" in outputs[0]


def two_kinds(others, times):
    """Values of healthy servers, of which the last ones always have a multiple of the others'."""
    return changed(usual(80.0, spread=0.05), slice(SERVERS - others, None), slice(None), times=times)


@pytest.mark.parametrize("bad", [None, 3])
@pytest.mark.parametrize(
    "metrics",
    [
        pytest.param({"latency": (2, 5.0)}, id="two on a level of their own"),
        pytest.param({"latency": (4, 2.0)}, id="half of them"),
        pytest.param({"latency": (1, 10.0), "wait_duration": (1, 0.1)}, id="one is slower here and faster there"),
    ],
)
def test_two_kinds_of_servers_are_compared_separately(backtest, metrics, bad):
    """Servers that differ from beginning to end are no fault, and a bad one is still found among its own kind."""
    values = {name: two_kinds(*kind) for name, kind in metrics.items()}
    if bad:
        changed(values["latency"], bad, times=2.0)
    report = backtest(table(**values))
    assert isolated(report) == ({BAD} if bad else set())
    assert any("compared in groups, as their usual values differ" in note for note in report["recording"]["notes"])


@pytest.mark.parametrize(("servers", "rows"), [([3], slice(None)), ([3, 5], slice(15, None))])
def test_bad_servers_are_no_kind_of_their_own(backtest, servers, rows):
    """Neither are a single server that is always slow, nor two that become slow early. Only these two are drained."""
    latency = usual(80.0, spread=0.05)
    for server in servers:
        changed(latency, server, rows, times=5.0)
    report, bad = backtest(table(latency=latency)), {f"web-{server + 1}" for server in servers}
    reported = {period["node"] for period in report["configurations"][0]["tolerated"]}
    assert (isolated(report), reported) == ((bad, set()) if rows.start else (set(), bad))
