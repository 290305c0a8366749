"""The daemon of a fleet loads none of the code that only QECS clusters need."""

import json
import sys
from contextlib import ExitStack

import pytest

from testbed.real.child_process import ChildProcess
from testbed.real.fleet_governor import GOVERNS, iace_answers, iace_environment
from testbed.real.haproxy_server import HAProxyServer, WebServer, gets_requests

pytestmark = pytest.mark.process

ONLY_FOR_QECS = (
    "qecs",
    "metrics.gravity",
    "metrics.haru",
    "metrics.cluster_assessor",
    "state.healing.governance",
    "state.qecs.system",
    "controller.cluster.plants",
    "controller.proposals.next_trial",
    "controller.proposals.predicted_effects",
    "controller.simulation",
    "controller.cluster.phases.field_security",
    "controller.cluster.phases.transaction_security",
)
GOVERN = """
import json, sys
from pathlib import Path
from controller.cli import main
code = main(["govern", "--haproxy", sys.argv[1], "--data-dir", "data"])
Path("modules.json").write_text(json.dumps(sorted(sys.modules)))
raise SystemExit(code)
"""


def test_a_daemon_for_haproxy_loads_neither_the_reference_cluster_nor_forecasts_nor_healing(tmp_path):
    """It passes its phases, exports its metrics, and writes its report when it stops."""
    config = tmp_path / "unused.toml"  # the helpers find the daemon's folder by it
    with ExitStack() as stack:
        webs = [stack.enter_context(WebServer()) for _ in range(5)]
        servers = {f"s{number}": web.address for number, web in enumerate(webs, 1)}
        haproxy = stack.enter_context(HAProxyServer(tmp_path / "haproxy", {"shop": servers}))

        def governs():
            gets_requests(webs[0], 10, haproxy.fronts["shop"])
            return iace_answers(config, GOVERNS)

        command = [sys.executable, "-c", GOVERN, haproxy.socket]
        iace = ChildProcess(command, tmp_path / "iace", governs, 300, iace_environment({"api.port": 0}))
        stack.callback(iace.stop)
        iace.start(180)
        assert iace_answers(config, "/metrics")
        iace.stop()
    assert list((tmp_path / "iace").rglob("report.json")), iace.output()
    modules = json.loads((tmp_path / "iace" / "modules.json").read_text(encoding="utf-8"))
    assert "metrics.fleet.peers" in modules
    assert [name for name in modules if name.startswith(ONLY_FOR_QECS)] == []
