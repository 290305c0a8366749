"""Each recipe heals its real program with a real Prometheus, judged by the clients' records.

Scrapes are 2 s apart here, and windows 8 s long. `benchmarks/bench_recipes.py` has the usual 15 s and a minute.
"""

import json
import time
from urllib.request import urlopen

import pytest

from state.exit_codes import ExitCode
from testbed.real.control_plane import GROUP, shared_plane
from testbed.real.real_servers import binary
from testbed.real.waiting import until
from testbed.recipes.cache import Cache
from testbed.recipes.pool import Pool
from testbed.recipes.web import Proxy, Workers

pytestmark = [pytest.mark.proof, pytest.mark.timeout(1200)]

SCRAPE_S = 2


@pytest.fixture
def stack(request, tmp_path):
    if missing := request.param.missing_programs():
        pytest.skip(f"needs {', '.join(missing)}")
    with request.param(tmp_path) as stack:
        stack.monitor(SCRAPE_S)
        until(lambda: stack.iace("doctor").returncode == 0, lambda: stack.iace("doctor").stdout)
        yield stack


def latest_violation(stack):
    now_s = time.time()
    return stack.violation(now_s - 25.0, now_s - 5.0)


@pytest.mark.parametrize("stack", [Cache, Proxy, Workers, Pool], indirect=True)
def test_a_recipe_heals_its_program(stack):
    daemon = stack.govern()
    stack.begin_trouble()
    until(lambda: "trial 1:" in daemon.output(), daemon.output, patience_s=300.0)
    troubled = latest_violation(stack)
    until(lambda: latest_violation(stack) < 0.2 * troubled, daemon.output, patience_s=700.0)
    assert stack.value() > stack.owners_value
    until(lambda: "the search's" in stack.iace("status").stdout, daemon.output, patience_s=300.0)


@pytest.mark.parametrize("stack", [Cache, Proxy, Workers], indirect=True)
def test_a_crash_leaves_no_unverified_value(stack):
    """That holds for a command, for a value that only a query shows, and for a file."""
    daemon = stack.govern()
    name = {Cache: "maxmemory=20MB", Proxy: "maxconn=20", Workers: "workers=6"}[type(stack)]
    until(lambda: "GOVERNING" in daemon.output(), daemon.output)
    stack.iace("proposals", "try", name, "--no-wait", "--reason", "test")
    until(lambda: stack.value() > stack.owners_value, daemon.output)
    daemon.kill()
    until(lambda: stack.value() == stack.owners_value, lambda: stack.iace("status").stdout)


@pytest.mark.parametrize("stack", [Cache], indirect=True)
def test_a_dry_run_gates_by_the_kpis_and_changes_nothing(stack):
    assert stack.iace("run", "--dry-run", "--ticks", "5").returncode == ExitCode.COHERENT_LOCK
    stack.begin_trouble()
    assert stack.iace("run", "--dry-run", "--ticks", "5").returncode == 50
    assert "Warning: hit_ratio" in stack.iace("doctor").stdout
    stack.server.stop()
    assert stack.iace("run", "--dry-run", "--ticks", "5").returncode == 61


@pytest.mark.parametrize("stack", [Proxy], indirect=True)
def test_a_server_that_answers_nothing_breaks_a_limit(stack):
    """HAProxy's mean times stay at their last values then, which may be healthy."""
    stack.WORK_S = 600.0
    until(lambda: "Warning: failed_share" in stack.iace("doctor").stdout, lambda: stack.iace("doctor").stdout)


@pytest.mark.xdist_group(GROUP)
@pytest.mark.parametrize("stack", [Cache], indirect=True)
def test_kubectl_scales_a_deployment_as_the_manual_shows(stack):
    plane = shared_plane()
    scope = ["--namespace", plane.namespace("scaled")]
    plane.kubectl(*scope, "create", "deployment", "consumer", "--image=consumer", "--replicas=2")
    kubectl = [binary("kubectl"), "--kubeconfig", str(plane.kubeconfig), *scope]
    read = ["get", "deployment/consumer", "-o", "jsonpath={.spec.replicas}"]
    with (stack.directory / "iace.toml").open("a") as file:
        file.write(
            f"[parameters.replicas]\nmin = 2\nmax = 20\nwhole = true\nget.timeout_s = 30\nset.timeout_s = 30\n"
            f"get.command = {json.dumps([*kubectl, *read])}\n"
            f"set.command = {json.dumps([*kubectl, 'scale', 'deployment/consumer', '--replicas={value}'])}\n"
        )
    daemon = stack.govern()
    until(lambda: "GOVERNING" in daemon.output(), daemon.output)
    tried = stack.iace("proposals", "try", "replicas=3", "--reason", "test")
    assert (tried.returncode, plane.kubectl(*scope, *read)) == (0, "3"), tried.stdout + tried.stderr


def test_a_daemon_that_starts_before_the_first_scrape_follows_the_interval(tmp_path):
    """Until then its ticks are 15 s apart, which is no reason to report missing measurements."""
    if missing := Cache.missing_programs():
        pytest.skip(f"needs {', '.join(missing)}")
    with Cache(tmp_path) as stack:
        stack.monitor(SCRAPE_S)
        daemon = stack.govern()
        metrics = f"http://127.0.0.1:{stack.api_port}/metrics"
        until(lambda: b"iace_tick_interval_seconds 2.0" in urlopen(metrics).read(), daemon.output)
        assert "IaceObservationStale" not in daemon.output()
