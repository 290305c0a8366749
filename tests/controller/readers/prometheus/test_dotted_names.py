"""Prometheus 3 keeps the dots in OpenTelemetry's names of metrics and labels."""

import json
import time

import numpy as np
import pytest

from controller import cli
from controller.readers.prometheus.promql import parse_selector
from testbed.real.downloads import stack_prometheus
from testbed.real.writable_prometheus import WritablePrometheus, encode_series

NAME = "http.server.request.duration_seconds"


@pytest.mark.parametrize("text", ['{"a.b","c.d"="1",e="2"}', '{\'a.b\', `c.d`="1", "e"="2"}'])
def test_a_quoted_name_gets_its_suffix_within_the_quotes(text):
    assert str(parse_selector(text).suffixed("_sum")) == '{"a.b_sum","c.d"="1",e="2"}'


def histograms(times_s):
    """Six servers, of which the first has failed three requests in ten for five minutes."""
    for server in range(6):
        failed = 30.0 * (server == 0) * (times_s > times_s[-1] - 300)
        for status, counts in (("200", np.cumsum(100.0 - failed)), ("500", np.cumsum(failed))):
            labels = {"job": "shop", "instance": f"web{server}:80", "http.response.status_code": status}
            labels["http.route"] = "/cart"
            yield encode_series({"__name__": f"{NAME}_count", **labels}, times_s, counts)
            yield encode_series({"__name__": f"{NAME}_sum", **labels}, times_s, 0.04 * counts)
            for bound in ("0.05", "0.25", "1.0", "+Inf"):
                yield encode_series({"__name__": f"{NAME}_bucket", "le": bound, **labels}, times_s, counts)


@pytest.mark.proof
def test_init_finds_them_and_a_backtest_reads_them(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    prometheus = WritablePrometheus(tmp_path, str(stack_prometheus()))
    prometheus.start()
    try:
        prometheus.write(b"".join(histograms(time.time() // 1 - np.arange(3600.0, -1.0, -5.0))))
        assert cli.main(["init", "--prometheus", prometheus.url]) == 0
        (tmp_path / "iace.toml").write_text(settings := capsys.readouterr().out)
        assert f'histogram = \'{{"{NAME}"' in settings
        cli.main(["backtest", "--last", "20m", "--format", "json"])
    finally:
        prometheus.stop()
    (outcome,) = json.loads(capsys.readouterr().out)["configurations"]
    assert list(outcome["out_s"]) == ["web0:80"]
