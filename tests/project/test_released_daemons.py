"""Commands and daemons continue where release 09ab010d stopped, at the systems that its sample contains.

Each system is the sample's `server.py`, which also keeps IACE's messages in `messages.jsonl`. IACE refuses a
journal that belongs to another address, so each test keeps the sample's ports, in a network namespace of its own.
"""

import json
import os
import re
import socket
import subprocess
import sys
import time
import tomllib
import urllib.request
from contextlib import ExitStack, chdir
from datetime import UTC, datetime
from pathlib import Path

import pytest

from testbed.real.child_process import ChildProcess, answers
from testbed.real.real_servers import binary
from testbed.real.relays import ask_socket
from testbed.real.waiting import PATIENCE_S, until
from testbed.repository import RELEASED, unpack

pytestmark = [pytest.mark.process, pytest.mark.proof]

UPGRADED_AT = datetime(2027, 1, 8, 14, 31, tzinfo=UTC)  # a minute after the sample's end, before its drain expires
LIFETIME_S = 900
END_WAIT_S = 10  # the smallest `problems.end_wait_s`
RECOVERY_MAX_S = 400  # an audit of the ledger, or a probation, comes before the end of a problem
BEFORE_TRIAL = {"pool_size": 9, "cache_mb": 80.5}
SITECUSTOMIZE = """
import time

real_time, real_time_ns, real_gettime = time.time, time.time_ns, time.clock_gettime
time.time = lambda: real_time() + {shift_s}
time.time_ns = lambda: real_time_ns() + {shift_s} * 10**9
time.clock_gettime = lambda clock: real_gettime(clock) + {shift_s} * (clock == time.CLOCK_BOOTTIME)
"""


class Sample:
    """One folder of the sample. IACE runs in it with a clock that starts at `UPGRADED_AT`."""

    def __init__(self, folder, start_iace, stack):
        self.folder = folder
        self._start_iace = start_iace
        self._stack = stack
        self._data_dir = ("--data-dir", folder / f"{folder.name}-data")
        self._api = f"http://127.0.0.1:{tomllib.loads((folder / 'iace.toml').read_text())['api']['port']}"
        self._environment = {"PYTHONPATH": str(folder.parent), "IACE_PROBLEMS__END_WAIT_S": str(END_WAIT_S)}
        self._released_messages = len(self._read_messages())
        shift_s = round(UPGRADED_AT.timestamp() - time.time())
        (folder.parent / "sitecustomize.py").write_text(SITECUSTOMIZE.format(shift_s=shift_s))
        for file in folder.glob("*/govern/*.json"):
            file.write_text(re.sub(r"/srv/\w+", str(folder), file.read_text()))

    def start_system(self, port):
        """Start `server.py`, and wait until it listens on `port`."""
        self._start([sys.executable, "server.py"], lambda: is_listening(port))

    def start_haproxy(self):
        """Start HAProxy with the state that it had at the end."""
        config = self.folder / "haproxy.cfg"
        loading = " server-state-file haproxy.state\ndefaults\n load-server-state-from-file global\n"
        config.write_text(config.read_text().replace("defaults\n", loading))
        self._start([binary("haproxy"), "-db", "-f", config.name], lambda: is_listening(25600))

    def weight(self, server):
        """The weight of a server at HAProxy."""
        with chdir(self.folder):  # the whole path may be too long for a socket
            return int(ask_socket("admin.sock", f"get weight {server}\n".encode()).split()[0])

    def start_daemon(self):
        """Start `iace govern`, and wait until it governs."""
        daemon = self._start_iace("govern", *self._data_dir, cwd=self.folder, env=self._environment)
        log = (self.folder / "stderr").rename(self.folder / "daemon.log")  # each command replaces `stderr`

        def is_ready():
            assert daemon.poll() is None, log.read_text()
            return answers(f"{self._api}/readyz")

        until(is_ready)

    def run(self, *arguments):
        """Run a command to its end."""
        return self._start_iace(*arguments, *self._data_dir, cwd=self.folder, env=self._environment).finish()

    def query(self, *arguments):
        """The output of a command in the format JSON."""
        return json.loads(self.run(*arguments, "--format", "json").out)

    def get(self, path):
        """The daemon's answer at a route of its API, for the operator's token."""
        token = (self.folder / "ops.token").read_text().strip()
        return get(self._api + path, {"Authorization": f"Bearer {token}"})

    def read(self, name):
        """The content of a JSON file in the folder."""
        return json.loads((self.folder / name).read_text())

    def messages(self):
        """The status and the alert of each message since the upgrade."""
        return [(message["status"], message["alert"]) for message in self._read_messages()[self._released_messages :]]

    def expect_no_message(self):
        """Assert that the daemon sends nothing for longer than it needs to end a problem that it has lost."""
        time.sleep(END_WAIT_S + 5)
        assert self.messages() == []

    def expect_ends(self, *alerts):
        """Wait for the end of each alert, and assert that no other message was sent since the upgrade."""
        until(lambda: len(self.messages()) >= len(alerts), self.messages, RECOVERY_MAX_S)
        assert sorted(self.messages()) == sorted(("resolved", alert) for alert in alerts)

    def _read_messages(self):
        return [json.loads(line) for line in (self.folder / "messages.jsonl").read_text().split("\n")[:-1]]

    def _start(self, command, is_ready):
        process = ChildProcess(command, self.folder, is_ready, LIFETIME_S)
        self._stack.callback(process.stop)
        process.start()


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def get(url, headers=None):
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers or {}), timeout=PATIENCE_S) as response:
        return json.load(response)


@pytest.fixture(autouse=True)
def private_network():
    """Gives the test's thread, and the processes that it starts, a network with nothing but a loopback interface."""
    ip = binary("ip")
    if os.geteuid() != 0:
        pytest.skip("a network namespace needs root")
    with Path("/proc/thread-self/ns/net").open("rb") as previous:
        os.unshare(os.CLONE_NEWNET)
        try:
            subprocess.run([ip, "link", "set", "lo", "up"], check=True)
            yield
        finally:
            os.setns(previous, os.CLONE_NEWNET)


@pytest.fixture
def open_sample(start_iace, tmp_path):
    """Call it with the name of a folder for its `Sample`."""
    unpack(RELEASED / "09ab010d" / "data.tar.gz", tmp_path)
    with ExitStack() as stack:
        yield lambda name: Sample(tmp_path / name, start_iace, stack)


def test_an_open_trial_is_rolled_back_without_a_daemon(open_sample):
    """`iace status` names its values, and `iace release --all` restores the earlier ones."""
    sample = open_sample("own")
    sample.start_system(25701)
    assert "pool_size 6 → 9, cache_mb 120 → 80.5" in sample.run("status").err
    assert sample.read("system.json")["parameters"] == {"pool_size": 6, "cache_mb": 120}
    assert sample.run("release", "--all").code == 0
    assert sample.read("system.json")["parameters"] == BEFORE_TRIAL


def test_a_daemon_continues_trials_proposals_and_a_page(open_sample):
    """It rolls the open trial back, knows the owner's values and all verdicts, and ends the page without a repeat."""
    sample = open_sample("own")
    sample.start_system(25701)
    sample.start_daemon()
    until(lambda: sample.read("system.json")["parameters"] == BEFORE_TRIAL)
    until(lambda: "pool_size = 9 # set by IACE, yours was 5" in sample.run("status").out)
    usual = {parameter["name"]: parameter["usual"] for parameter in sample.query("status")["tunables"]}
    assert usual == {"pool_size": 5, "cache_mb": None}
    proposals = {proposal["id"]: proposal for proposal in sample.query("proposals", "list")}
    statuses = {
        "p-5a8a050e77ee": "rolled_back",
        "p-cceecb6acb16": "verified",
        "p-d8b0ee4f2cdf": "proposed",
        "p-ceaf27f04fc7": "proposed",
    }
    assert {name: proposals[name]["status"] for name in statuses} == statuses
    assert sample.query("proposals", "show", "p-5a8a050e77ee")["outcome"] == sample.read("proposal.json")["outcome"]
    sample.expect_no_message()
    assert sample.run("proposals", "try", "cache_mb=160").code == 0
    sample.expect_ends("IaceHealingExhausted")


def test_a_daemon_continues_the_audit_of_a_damaged_ledger(open_sample):
    """It names the missing amount at once, repeats no message, and sends the end after the refund."""
    sample = open_sample("ledger")
    sample.start_system(25801)
    sample.start_daemon()
    problems = {problem["alert"]: problem["what"] for problem in sample.query("status")["problems"]}
    assert re.search(r"carol holds .* 12\.34 less than its history gives", problems["IaceLedgerDamaged"])
    sample.expect_no_message()
    get("http://127.0.0.1:25801/refund")
    sample.expect_ends("IaceLedgerDamaged")


def test_a_drain_is_released_without_a_daemon(open_sample):
    """`iace release --all` finds the former weight in the saved notes, since HAProxy has lost IACE's variables."""
    sample = open_sample("haproxy")
    sample.start_system(25602)
    sample.start_haproxy()
    assert sample.weight("web/web3") == 0
    assert sample.run("release", "--all").code == 0
    assert sample.weight("web/web3") == 100


def test_a_daemon_continues_a_drain_and_an_outage(open_sample):
    """It keeps the drain, knows the failed health check, repeats no message, and sends both ends after the repair."""
    sample = open_sample("haproxy")
    sample.start_system(25602)
    sample.start_haproxy()
    sample.start_daemon()
    sample.expect_no_message()
    services = {service["service"]: service for service in sample.get("/api/services")["services"]}
    assert ("failed_check", ["api/api2"]) in [
        (change["kind"], change["servers"]) for change in services["api"]["changes"]
    ]
    assert services["web"]["out"] == 1
    assert sample.weight("web/web3") == 0
    (sample.folder / "failing").write_text("")
    assert sample.run("restore", "web/web3", "--reason", "repaired", "--token-file", "ops.token").code == 0
    sample.expect_ends("IaceOutage", "IaceNodeIsolated")
