"""Each recipe heals its real program with a real Prometheus, judged by the clients' records.

As root, IACE has the account and the restrictions of the shipped unit, and the program has another account.
Scrapes are 2 s apart here, and windows 8 s long. `benchmarks/bench_recipes.py` has the usual 15 s and a minute.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path
from urllib.request import urlopen

import pytest

from controller.readers.prometheus.query_parts import QueryParts
from state.exit_codes import ExitCode
from testbed.real.control_plane import GROUP, shared_plane
from testbed.real.real_servers import binary, need
from testbed.real.waiting import until
from testbed.recipes.cache import Cache
from testbed.recipes.pool import Pool
from testbed.recipes.stack import PROGRAM_ACCOUNT, RECIPES
from testbed.recipes.web import PATIENCE_S, Proxy, Workers
from testbed.repository import ROOT

pytestmark = [pytest.mark.proof, pytest.mark.timeout(1200)]

SCRAPE_S = 2
IS_ROOT = os.geteuid() == 0


class WorkersInFile(Workers):
    """IACE changes gunicorn's file, which belongs to gunicorn's account and which its group may write."""

    def monitor(self, scrape_s):
        super().monitor(scrape_s)
        if self.under_unit:
            os.chown(self.settings, PROGRAM_ACCOUNT, PROGRAM_ACCOUNT)
        self.settings.chmod(0o664)
        reload = [str(Path(sys.executable).with_name("gunicornc")), "-s", str(self.control_socket), "-c", "reload"]
        setter = (
            f'set.file = "{self.settings}" # ReadWritePaths={self.directory}\n'
            f'set.line = "workers = {{value}}"\nset.reload = {json.dumps(reload)}\n'
        )
        file = self.state / "iace.toml"
        file.write_text(re.sub(r"get\.command.*\nset\.command.*\n", setter, file.read_text()))


class CacheWithoutUnit(Cache):
    """For commands that need files of the test's own account."""

    def __init__(self, directory, **_):
        super().__init__(directory)


@pytest.fixture
def stack(request):
    if missing := request.param.missing_programs():
        pytest.skip(f"needs {', '.join(missing)}")
    if IS_ROOT:
        need("unshare", "setpriv", "systemd-analyze")
    # No other account may enter pytest's own folders.
    with tempfile.TemporaryDirectory() as folder, request.param(Path(folder), under_unit=IS_ROOT) as stack:
        stack.monitor(SCRAPE_S)
        until(lambda: stack.iace("doctor").returncode == 0, lambda: stack.iace("doctor").stdout)
        yield stack


@pytest.mark.parametrize("path", sorted(RECIPES.glob("*.toml")), ids=lambda path: path.stem)
def test_a_recipe_asks_first_and_reads_only_its_instance(path):
    recipe = tomllib.loads(path.read_text())
    readers = [*recipe["kpi"].values(), *(parameter["get"] for parameter in recipe["parameters"].values())]
    queries = filter(None, [recipe["plant"].get("load"), *(reader.get("query") for reader in readers)])
    selectors = [str(selector) for query in queries for selector in QueryParts.of(query).selectors]
    assert selectors
    assert [selector for selector in selectors if 'instance="' not in selector] == []
    assert recipe["plant"]["mode"] == "approve"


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


@pytest.mark.parametrize("stack", [Cache, Proxy, Workers, WorkersInFile, Pool], indirect=True)
def test_a_crash_leaves_no_unverified_value(stack):
    """That holds for a command, for a value that only a query shows, and for a file."""
    daemon = stack.govern()
    name = {Cache: "maxmemory=20MB", Proxy: "maxconn=20", Pool: "default_pool_size=9"}.get(type(stack), "workers=6")
    until(lambda: "GOVERNING" in daemon.output(), daemon.output)
    stack.iace("proposals", "try", name, "--no-wait", "--reason", "test")
    until(lambda: stack.value() > stack.owners_value, daemon.output)
    daemon.kill()
    until(lambda: stack.value() == stack.owners_value, lambda: stack.iace("status").stdout)


@pytest.mark.parametrize("stack", [Workers], indirect=True)
def test_the_timers_unit_rolls_back_a_trial(stack):
    """It does so before the background process would, which a reboot ends too."""
    daemon = stack.govern()
    until(lambda: "GOVERNING" in daemon.output(), daemon.output)
    stack.iace("proposals", "try", "workers=6", "--no-wait", "--reason", "test")
    until(lambda: stack.value() == 6, daemon.output)
    daemon.kill()
    released = stack.iace("release", "--before", "90s", "--config", "iace.toml", unit="iace-release")
    assert (released.returncode, "is rolled back" in released.stdout) == (0, True), released.stdout + released.stderr
    until(lambda: stack.value() == stack.owners_value, lambda: released.stdout)


@pytest.mark.parametrize("key", ["KillMode", "MemoryMax", "TasksMax", "LimitNOFILE"])
def test_a_rollback_has_the_conditions_of_a_step(key):
    """A program that a restart script has started survives the end of either unit, and fits into both."""
    units = [(ROOT / "deploy" / f"{name}.service").read_text() for name in ("iace", "iace-release")]
    step, rollback = (re.findall(rf"^{key}=(.*)", unit, re.MULTILINE) for unit in units)
    assert step == rollback != []


@pytest.mark.parametrize("stack", [Cache], indirect=True)
@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru"])
def test_a_redis_that_would_refuse_writes_is_left_alone(stack, policy):
    """That holds if the policy changes while IACE runs. The doctor names the remedy."""
    daemon = stack.govern()
    until(lambda: "GOVERNING" in daemon.output(), daemon.output)
    stack.set_value(64)
    stack.ask("config", "set", "maxmemory-policy", policy)
    assert "allkeys-lru" in " ".join(stack.iace("doctor").stdout.split())
    assert stack.iace("proposals", "try", "maxmemory=4MB", "--reason", "test").returncode != 0
    assert stack.value() == 64
    assert "errorstat_OOM" not in stack.ask("info", "errorstats")


@pytest.mark.parametrize("stack", [Cache], indirect=True)
def test_refused_writes_break_a_limit(stack):
    """Before the first refusal, that KPI has a value too."""
    assert "failed_share" not in re.findall(r"Warning: (\w+)", stack.iace("doctor").stdout)
    stack.ask("flushall")
    stack.begin_trouble()
    stack.ask("config", "set", "min-replicas-to-write", "1")
    until(lambda: "Warning: failed_share" in stack.iace("doctor").stdout, lambda: stack.iace("doctor").stdout)


@pytest.mark.parametrize("stack", [Workers], indirect=True)
def test_gunicorn_survives_steps_during_a_half_copied_release(stack):
    """The new workers answer, also after the old ones have gone."""
    daemon = stack.govern()
    until(lambda: "GOVERNING" in daemon.output(), daemon.output)
    stack.application.write_text("import not_copied_yet\n")
    stack.settings.write_text("workers = (")
    began_s = time.time()
    stack.iace("proposals", "try", "workers=12", "--no-wait", "--reason", "test")
    until(lambda: stack.value() == 12, daemon.output)
    daemon.stop()
    until(lambda: stack.value() == stack.owners_value, daemon.output)
    ended_s = time.time()
    time.sleep(PATIENCE_S + 5.0)
    stack.server.check()
    assert stack.failures(began_s, ended_s + 5.0) == 0


@pytest.mark.parametrize("stack", [Workers], indirect=True)
def test_gunicorn_without_preload_is_left_alone(stack):
    """A new worker would import the code on disk. The doctor names the remedy."""
    stack.server.stop()
    stack.start_gunicorn(preload=False)
    assert "--preload" in stack.iace("doctor").stdout
    with pytest.raises(subprocess.CalledProcessError):
        stack.set_value(6)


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
@pytest.mark.parametrize("stack", [CacheWithoutUnit], indirect=True)
def test_kubectl_scales_a_deployment_as_the_manual_shows(stack):
    plane = shared_plane()
    scope = ["--namespace", plane.namespace("scaled")]
    plane.kubectl(*scope, "create", "deployment", "consumer", "--image=consumer", "--replicas=2")
    kubectl = [binary("kubectl"), "--kubeconfig", str(plane.kubeconfig), *scope]
    read = ["get", "deployment/consumer", "-o", "jsonpath={.spec.replicas}"]
    with (stack.state / "iace.toml").open("a") as file:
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
