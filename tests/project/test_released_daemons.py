"""Commands and daemons continue where releases 09ab010d and c5828a2b stopped, at the systems in their samples.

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
import urllib.parse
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

V3, V4 = "09ab010d", "c5828a2b"
UPGRADED_AT = {  # about a minute after the sample's end, before its drain expires
    V3: datetime(2027, 1, 8, 14, 31, tzinfo=UTC),
    V4: datetime(2027, 1, 10, 8, 47, tzinfo=UTC),
}
DURING_WARNING = datetime(2027, 1, 10, 8, 42, tzinfo=UTC)  # the program's `IaceStepSilencedKpis` ends at 08:46:51
LIFETIME_S = 900
END_WAIT_S = 10  # the smallest `problems.end_wait_s`
RECOVERY_MAX_S = 400  # an audit of the ledger, or a probation, comes before the end of a problem
BEFORE_TRIAL = {"pool_size": 9, "cache_mb": 80.5}
BEFORE_BOTH_TRIALS = {"cache_size": "144MB", "workers": 4, "batch": "large"}
PROGRAM_URL, LEDGER_URL = "http://127.0.0.1:26001", "http://127.0.0.1:26101"
SCRAPES_REQUIRED = 10
SITECUSTOMIZE = """
import time

real_time, real_time_ns, real_gettime = time.time, time.time_ns, time.clock_gettime
time.time = lambda: real_time() + {shift_s}
time.time_ns = lambda: real_time_ns() + {shift_s} * 10**9
time.clock_gettime = lambda clock: real_gettime(clock) + {shift_s} * (clock == time.CLOCK_BOOTTIME)
"""


class Sample:
    """One folder of a sample. IACE runs in it with a clock that starts at `upgraded_at`."""

    def __init__(self, folder, upgraded_at, start_iace, stack):
        self.folder = folder
        self._start_iace = start_iace
        self._stack = stack
        self._data_dir = ("--data-dir", folder / f"{folder.name}-data")
        self._api = f"http://127.0.0.1:{tomllib.loads((folder / 'iace.toml').read_text())['api']['port']}"
        self._environment = {"PYTHONPATH": str(folder.parent), "IACE_PROBLEMS__END_WAIT_S": str(END_WAIT_S)}
        self._released_messages = len(self._read_messages())
        shift_s = round(upgraded_at.timestamp() - time.time())
        (folder.parent / "sitecustomize.py").write_text(SITECUSTOMIZE.format(shift_s=shift_s))
        for file in (folder / "iace.toml", *folder.glob("*/govern/*.json")):
            file.write_text(re.sub(r"/srv/\w+", str(folder), file.read_text()))

    def start_system(self, port):
        """Start `server.py`, and wait until it listens on `port`."""
        self._start([sys.executable, "server.py"], lambda: is_listening(port))

    def start_prometheus(self):
        """Start Prometheus by the command in the first line of `prometheus.yml`, and wait for its first scrapes."""
        _, program, *options = (self.folder / "prometheus.yml").read_text().splitlines()[0].split()
        url = tomllib.loads((self.folder / "iace.toml").read_text())["plant"]["url"]
        self._start([binary(program), *options], lambda: answers(f"{url}/-/ready"))
        query = urllib.parse.urlencode({"query": f"sum_over_time(up[1h]) >= {SCRAPES_REQUIRED}"})
        until(lambda: get(f"{url}/api/v1/query?{query}")["data"]["result"])

    def start_haproxy(self, port):
        """Start HAProxy with the state that it had at the end, and wait until it listens on `port`."""
        config = self.folder / "haproxy.cfg"
        loading = " server-state-file haproxy.state\ndefaults\n load-server-state-from-file global\n"
        config.write_text(config.read_text().replace("defaults\n", loading))
        self._start([binary("haproxy"), "-db", "-f", config.name], lambda: is_listening(port))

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
        """The daemon's answer at a route of its API, for the operator's token if the sample has one."""
        file = self.folder / "ops.token"
        return get(self._api + path, {"Authorization": f"Bearer {file.read_text().strip()}"} if file.exists() else {})

    def events(self, after):
        """The journal's events after this sequence number."""
        return [json.loads(line) for line in self.run("journal", "export").out.splitlines()[after:]]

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
        messages = self._read_messages()
        assert list(changed_fields(messages[0], messages[-1])) == []

    def expect_released_fields(self, *names):
        """Assert that the status, the problems and the answers at these further routes keep their fields."""
        assert list(changed_fields(self.read("status.json"), self.query("status"))) == []
        for name in ("problems", *names):
            assert list(changed_fields(self.read(f"{name}.json"), self.get(f"/api/{name}"), name)) == []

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


def changed_fields(released, current, path=""):
    """The paths of the fields that are gone or have another type. Null fits any type; a list is its first item."""
    match released, current:
        case (None, _) | (_, None) | (list(), []) | ([], list()):
            pass
        case dict(), dict():
            yield from (f"{path}.{name}" for name in released.keys() - current.keys())
            for name in released.keys() & current.keys():
                yield from changed_fields(released[name], current[name], f"{path}.{name}")
        case list(), list():
            yield from changed_fields(released[0], current[0], path)
        case _ if type(released) is not type(current) and {type(released), type(current)} != {int, float}:
            yield path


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
    """Call it with a release and the name of a folder for its `Sample`."""

    def open_folder(release, name, upgraded_at=None):
        unpack(RELEASED / release / "data.tar.gz", tmp_path)
        return Sample(tmp_path / name, upgraded_at or UPGRADED_AT[release], start_iace, stack)

    with ExitStack() as stack:
        yield open_folder


@pytest.fixture
def open_program(open_sample, need_programs):
    """Call it for the `Sample` of the two programs, which are running. The cache's data fit into 144MB again."""
    need_programs("curl")

    def open_folder(upgraded_at=None):
        sample = open_sample(V4, "program", upgraded_at)
        sample.start_system(26001)
        get(f"{PROGRAM_URL}/set?data_mb=200")
        return sample

    return open_folder


def roll_back_by_daemon(sample):
    """Start Prometheus and a daemon for the two programs, and wait until it has rolled both open trials back."""
    sample.start_prometheus()
    sample.start_daemon()
    until(lambda: sample.read("system.json")["parameters"] == BEFORE_BOTH_TRIALS, lambda: sample.read("system.json"))
    until(lambda: sample.query("status")["trial"] is None)


def test_an_open_trial_is_rolled_back_without_a_daemon(open_sample):
    """`iace status` names its values, and `iace release --all` restores the earlier ones."""
    sample = open_sample(V3, "own")
    sample.start_system(25701)
    assert "pool_size 6 → 9, cache_mb 120 → 80.5" in sample.run("status").err
    assert sample.read("system.json")["parameters"] == {"pool_size": 6, "cache_mb": 120}
    assert sample.run("release", "--all").code == 0
    assert sample.read("system.json")["parameters"] == BEFORE_TRIAL


def test_a_daemon_continues_trials_proposals_and_a_page(open_sample):
    """It rolls the open trial back, knows the owner's values and all verdicts, and ends the page without a repeat."""
    sample = open_sample(V3, "own")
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
    sample = open_sample(V3, "ledger")
    sample.start_system(25801)
    sample.start_daemon()
    problems = {problem["alert"]: problem["what"] for problem in sample.query("status")["problems"]}
    assert re.search(r"carol holds .* 12\.34 less than its history gives", problems["IaceLedgerDamaged"])
    sample.expect_no_message()
    get("http://127.0.0.1:25801/refund")
    sample.expect_ends("IaceLedgerDamaged")


@pytest.mark.parametrize(("release", "system_port", "haproxy_port"), [(V3, 25602, 25600), (V4, 26202, 26200)])
def test_a_drain_is_released_without_a_daemon(open_sample, release, system_port, haproxy_port):
    """`iace release --all` finds the former weight in the saved notes, since HAProxy has lost IACE's variables."""
    sample = open_sample(release, "haproxy")
    sample.start_system(system_port)
    sample.start_haproxy(haproxy_port)
    assert sample.weight("web/web3") == 0
    assert sample.run("release", "--all").code == 0
    assert sample.weight("web/web3") == 100


def test_a_daemon_continues_a_drain_and_an_outage(open_sample):
    """It keeps the drain, knows the failed health check, repeats no message, and sends both ends after the repair."""
    sample = open_sample(V3, "haproxy")
    sample.start_system(25602)
    sample.start_haproxy(25600)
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


def test_two_open_trials_of_programs_are_rolled_back_without_a_daemon(open_program):
    """`iace status` names their values, and `iace release --all` restores the earlier ones by command and by file."""
    sample = open_program()
    conf = sample.folder / "renderer.conf"
    during_trials = conf.read_text()
    assert "cache_size 208MB → 144MB, workers 5 → 4" in sample.run("status").err
    assert sample.read("system.json")["parameters"] == {"cache_size": "208MB", "workers": 5, "batch": "large"}
    assert sample.run("release", "--all").code == 0
    assert sample.read("system.json")["parameters"] == BEFORE_BOTH_TRIALS
    assert conf.read_text() == during_trials.replace("workers = 5", "workers = 4")


def test_a_daemon_rolls_back_two_open_trials_of_programs(open_program):
    """It knows the owner's values, the bound after a silencing step and all proposals, and repeats no message."""
    sample = open_program(DURING_WARNING)
    roll_back_by_daemon(sample)
    assert "workers = 4\n" in (sample.folder / "renderer.conf").read_text()
    until(lambda: "cache_size = 144MB # set by IACE, yours was 64MB" in sample.run("status").out)
    status = " ".join(sample.run("status").out.split())
    assert "batch = large # set by IACE, yours was small" in status
    assert "IACE now keeps workers at most 4" in status
    tunables = {tunable["name"]: (tunable["usual"], tunable["value"]) for tunable in sample.query("status")["tunables"]}
    assert tunables == {"cache_size": (64 * 2**20, 144 * 2**20), "workers": (None, 4), "batch": (1, 3)}
    proposals = {proposal["id"]: proposal["status"] for proposal in sample.query("proposals", "list")}
    statuses = {"p-ffebb7095e98": "rolled_back", "p-bdbf31374411": "proposed", "p-6d8396abf9b5": "expired"}
    assert {name: proposals[name] for name in statuses} == statuses
    sample.expect_released_fields()
    sample.expect_no_message()


def test_a_daemon_ends_the_warning_and_the_page_of_programs(open_program):
    """The warning ends when its time is over, and the page after an operator's trial has helped."""
    sample = open_program()
    roll_back_by_daemon(sample)
    sample.expect_ends("IaceStepSilencedKpis")
    assert sample.run("proposals", "try", "workers=5").code == 0
    sample.expect_ends("IaceStepSilencedKpis", "IaceHealingExhausted")


def test_a_daemon_remembers_the_remedy_of_a_program(open_program):
    """When the owner's value breaks the limit again, the first step goes to the value that has healed it."""
    sample = open_program()
    roll_back_by_daemon(sample)
    rolled_back = sample.query("status")["journal"]["seq"]
    subprocess.run(["./cachectl", "64MB"], cwd=sample.folder, check=True, capture_output=True)

    def steps():
        return [event["data"] for event in sample.events(rolled_back) if "cache_size" in event["data"].get("to", ())]

    step = until(steps, patience_s=RECOVERY_MAX_S)[0]
    assert (step["from"], step["to"]) == ({"cache_size": 64 * 2**20}, {"cache_size": 144 * 2**20})
    assert "these values have helped before" in step["reason"]
    until(lambda: sample.read("system.json")["parameters"]["cache_size"] == "144MB")


def test_a_daemon_continues_the_audit_of_a_ledger_with_three_assets(open_sample):
    """It names only the open finding, accepts a pending transaction that settles, and sends the end after a refund."""
    sample = open_sample(V4, "ledger")
    sample.start_system(26101)
    sample.start_daemon()
    (released,) = sample.read("status.json")["problems"]

    def findings():
        (problem,) = sample.query("status")["problems"]
        assert problem["alert"] == released["alert"]
        return problem["what"]

    assert re.search(r"carol \(GOLD\) holds \S+ tokens, which is 1\.234 less than its history gives", findings())
    assert "dave" not in findings()
    sample.expect_released_fields()
    get(f"{LEDGER_URL}/settle")
    sample.expect_no_message()
    get(f"{LEDGER_URL}/refund")
    sample.expect_ends("IaceLedgerDamaged")  # any further finding would keep the page open


def test_a_daemon_continues_a_drain_and_its_spared_requests(open_sample):
    """It discards no note, keeps the drain, repeats no message, and sends the end after the repair."""
    sample = open_sample(V4, "haproxy")
    sample.start_system(26202)
    sample.start_haproxy(26200)
    sample.start_daemon()
    sample.expect_no_message()
    assert "discard" not in (sample.folder / "daemon.log").read_text()
    assert [service["out"] for service in sample.get("/api/services")["services"]] == [1]
    assert sample.weight("web/web3") == 0
    sample.expect_released_fields("nodes", "services")
    (sample.folder / "failing").write_text("")
    assert sample.run("restore", "web/web3", "--reason", "repaired", "--token-file", "ops.token").code == 0
    sample.expect_ends("IaceNodeIsolated")
