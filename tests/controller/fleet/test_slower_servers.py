"""Slowness that only the mean durations in Prometheus show: all requests here take less than 50 ms."""

import numpy as np
import pytest
from real_servers import need
from virtual_fleet import RecordedFleet, Work, isolated

from controller.fleet.sources.prometheus import quiet_services

pytestmark = [pytest.mark.process, pytest.mark.proof]

QUICK_S, FAULT_S = 0.004, 900
CONFIG = """
[plant]
kind = "fleet"
url = "{url}"
[schedule]
interval_s = 15
[fleet]
group = ["job"]
[fleet.signals.slow]
histogram = 'http_request_duration_seconds{{job!=""}}'
[services.tolerant]
fleet.signals.slow.slower_by_s = 0.05
"""


@pytest.mark.parametrize("is_large", [False, True])
def test_only_slowness_without_an_explanation_is_a_fault(is_large, tmp_path, capsys, monkeypatch):
    """Each service has a server that takes three times as long as its peers, for another reason.

    The result is the same if less is read of quiet services, as in a large fleet.
    """
    monkeypatch.setattr(quiet_services, "NODES_MIN", 1 if is_large else 1000)
    need("prometheus", "promtool")
    fleet = RecordedFleet(tmp_path, span_s=6000.0, has_sums=True)
    lately, item = fleet.ago_s < FAULT_S, {"route": "/item"}
    usual, slower = Work(60, QUICK_S, **item), Work(60, np.where(lately, 3, 1) * QUICK_S, **item)
    reports = {"median_s": 5 * QUICK_S, "route": "/report"}
    services = {  # the work of its first server, and of the others
        "faulty": ([slower], [usual]),
        "tolerant": ([slower], [usual]),
        "restarted": ([slower], [usual]),
        "older": ([Work(60, 3 * QUICK_S, **item)], [usual]),
        "worse": ([Work(60, np.where(lately, 6, 2) * QUICK_S / 2, **item)], [Work(60, QUICK_S / 2, **item)]),
        "released": ([usual], [Work(60, QUICK_S / np.where(lately, 3, 1), **item)]),
        "routes": ([usual, Work(np.where(lately, 150, 5), **reports)], [usual, Work(5, **reports)]),
    }
    for service, (first, others) in services.items():
        fleet.server(f"{service}-0", *first, job=service, starts_ago_s=[FAULT_S - 15] * (service == "restarted"))
        for number in range(1, 5):
            fleet.server(f"{service}-{number}", *others, job=service)
    with fleet.serve() as prometheus:
        (tmp_path / "iace.toml").write_text(CONFIG.format(url=prometheus.url), encoding="utf-8")
        found = isolated(tmp_path / "iace.toml", capsys, last="30m")
    assert {name.split("/")[-1] for name in found} == {"faulty-0", "worse-0"}
    assert all("slow: response time 13 ms, peers " in reason for reason in found.values())
