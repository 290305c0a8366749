"""The files of a real daemon behind a real HAProxy fit the schemas in docs/."""

import json
import time
from contextlib import ExitStack

import jsonschema
import pytest

from controller.cli import main
from testbed.real.fleet_governor import iace_govern
from testbed.real.haproxy_server import HAProxyServer, WebServer, gets_requests
from testbed.repository import DOCS

pytestmark = pytest.mark.process

LIMIT_S = 300


def validated(file, schema):
    document = json.loads(file.read_text(encoding="utf-8"))
    jsonschema.validate(document, json.loads((DOCS / f"{schema}.schema.json").read_text(encoding="utf-8")))
    return document


def test_the_report_and_the_proposals_fit_after_a_drain_and_a_lower_weight(tmp_path):
    """Two of six servers fail. The limits allow one drain, so the other server gets a lower weight."""
    with ExitStack() as stack:
        webs = [stack.enter_context(WebServer()) for _ in range(6)]
        servers = {f"s{number}": web.address for number, web in enumerate(webs)}
        haproxy = stack.enter_context(HAProxyServer(tmp_path / "haproxy", {"shop": servers}))
        config = tmp_path / "iace.toml"
        actuator = f'kind = "haproxy"\nsockets = ["{haproxy.socket}"]\nbackend = "shop"\n'
        config.write_text(f'[plant]\nkind = "fleet"\n[fleet.actuator]\n{actuator}', encoding="utf-8")
        iace = iace_govern(config, LIMIT_S, {}, ready="/livez")
        stack.callback(iace.stop)
        iace.start(LIMIT_S)
        end_time = time.monotonic() + LIMIT_S

        def send_requests_until(condition):
            while not condition():
                assert time.monotonic() < end_time, iace.output()
                gets_requests(webs[0], 12, haproxy.fronts["shop"])
                time.sleep(0.1)

        send_requests_until(lambda: "GOVERNING" in iace.output())
        webs[0].status = webs[1].status = 500
        send_requests_until(lambda: " is isolated" in iace.output() and "% of its requests" in iace.output())
        assert main(["proposals", "new", "--data-dir", str(tmp_path / "iace" / "data")]) == 0
        send_requests_until(lambda: any((tmp_path / "iace").rglob("proposals/*.json")))
        iace.stop()
    (report,) = (validated(file, "report") for file in (tmp_path / "iace").rglob("report.json"))
    proposals = [validated(file, "proposal") for file in (tmp_path / "iace").rglob("proposals/*.json")]
    assert {"weight_share" in step for step in report["isolations"]} == {True, False}
    assert any("weight_share" in step for proposal in proposals for step in proposal["seen"]["isolations"])
