"""After the end of a controller, a small process readmits the servers that are still drained."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest
from server_records import with_isolations

from controller.balancers.kind import Mark
from controller.config import loader as configuration
from controller.fleet.readmission import ReadmissionProcess
from controller.runtime.readmission_process import RELEASED, Undo, return_times
from state.journal.records import DurableState, NodeRecord
from state.machine.state_machine import PhaseMachine
from testbed.real.background_processes import end, find
from testbed.real.haproxy_stage import BACKEND, HAProxyStage
from testbed.real.waiting import until

pytestmark = pytest.mark.process

# A load balancer that keeps the state of each server in a file. While there is a file "away" it does not answer.
BALANCER = """
import sys
from pathlib import Path
servers = Path(sys.argv[1])
if (servers / "away").exists():
    sys.exit(3)
if sys.argv[2] == "nodes":
    for server in sorted(servers.glob("web*")):
        print(server.name, server.read_text())
else:
    (servers / sys.argv[3]).write_text("in" if sys.argv[2] == "restore" else f"isolated {sys.argv[4]}")
"""

# A controller that has drained web1, and web2 for an operator.
CONTROLLER = """
import sys, time
from pathlib import Path
sys.path.insert(0, sys.argv[1])
from test_readmission_process import started
process = started(Path.cwd(), limit_s=float(sys.argv[2]))
print("ready", flush=True)
time.sleep(600)
"""


@pytest.fixture(autouse=True)
def no_process_remains():
    """Each test starts without the processes that other tests have left behind their killed controllers."""
    end()
    until(lambda: not find())
    yield
    end()


def configured(directory):
    """A configuration with this balancer, whose servers are all in service."""
    servers = directory / "servers"
    servers.mkdir(exist_ok=True)
    (directory / "balancer.py").write_text(BALANCER)
    command = [sys.executable, "-S", str(directory / "balancer.py"), str(servers)]
    fleet = {"actuator": {"kind": "command", "command": command}, "signals": {"load": {"value": "load"}}}
    return configuration.load(None, {"plant": {"kind": "fleet", "url": "http://127.0.0.1:9"}, "fleet": fleet})


def drained(limit_s):
    """The state of a controller that has isolated web1."""
    state = DurableState(PhaseMachine(daemon=True))
    state.nodes["web1"] = NodeRecord(0.0, until_s=limit_s)
    with_isolations(state)
    return state


def started(directory, limit_s):
    """The process of a controller that has isolated web1, with this many seconds left."""
    config = configured(directory)
    (directory / "servers" / "web1").write_text("isolated")
    (directory / "servers" / "web2").write_text("held")
    process = ReadmissionProcess(config, directory / "balancer.json", command="iace release --all", holder="us")
    process.update(drained(limit_s), now_s=0.0)
    return process


def server(directory, name="web1"):
    return (directory / "servers" / name).read_text()


@pytest.mark.parametrize("of_group", [False, True])
def test_a_killed_controller_leaves_no_server_drained(tmp_path, of_group):
    """After `kill -9`, also of the process group, its server returns at the time limit; others' drains stay."""
    arguments = [sys.executable, "-c", CONTROLLER, str(Path(__file__).parent), "2"]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(
        arguments, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, start_new_session=True
    ) as controller:
        assert controller.stdout.readline() == b"ready\n"
        assert server(tmp_path) == "isolated"
        (os.killpg if of_group else os.kill)(controller.pid, signal.SIGKILL)
    until(lambda: server(tmp_path) == "in")
    assert server(tmp_path, "web2") == "held"
    until(lambda: not find())


def test_nothing_waits_after_an_end_without_drained_servers(tmp_path):
    """The process ends with its controller, and changes nothing."""
    process = started(tmp_path, limit_s=600.0)
    until(find)
    process.update(DurableState(PhaseMachine(daemon=True)), now_s=0.0)
    process.close()
    until(lambda: not find())
    assert server(tmp_path) == "isolated"


def test_a_balancer_that_does_not_answer_is_asked_again(tmp_path):
    """The server returns as soon as its balancer answers."""
    process = started(tmp_path, limit_s=0.0)
    away = tmp_path / "servers" / "away"
    away.touch()
    process.close()
    time.sleep(1.0)  # for a first attempt; without one, the test passes as well
    assert server(tmp_path) == "isolated"
    away.unlink()
    until(lambda: server(tmp_path) == "in")


def test_the_next_controller_takes_over(tmp_path):
    """The process ends without a change as soon as another controller governs with the same data directory."""
    first = started(tmp_path, limit_s=600.0)
    (waiting,) = until(find)
    first.close()
    second = started(tmp_path, limit_s=600.0)
    until(lambda: waiting not in find())
    assert server(tmp_path) == "isolated"
    second.update(DurableState(PhaseMachine(daemon=True)), now_s=0.0)
    second.close()
    until(lambda: not find())


def test_the_process_ends_after_a_release(tmp_path):
    """It does not wait for the time limit, even if the data directory is removed right after `iace release`."""
    process = started(tmp_path, limit_s=600.0)
    file = tmp_path / "balancer.json"
    os.utime(file, (0, 0))
    process.close()
    until(lambda: file.stat().st_mtime)  # the process has noticed the end
    file.write_bytes(RELEASED)
    file.unlink()
    until(lambda: not find())


def test_the_lock_of_the_ending_controller_is_not_that_of_a_successor(tmp_path):
    """On a busy machine, the process can notice the end before that lock is gone."""
    process, file = started(tmp_path, limit_s=0.0), tmp_path / "balancer.json"
    os.utime(file, (0, 0))
    process._abandon()
    until(lambda: file.stat().st_mtime > 0)
    time.sleep(0.1)
    process.close()
    until(lambda: server(tmp_path) == "in")


def test_a_dead_process_is_replaced(tmp_path):
    """The new one knows which servers are drained."""
    process = started(tmp_path, limit_s=0.0)
    (first,) = until(find)
    os.kill(first, signal.SIGKILL)
    os.waitid(os.P_PID, first, os.WEXITED | os.WNOWAIT)  # it loses its command line before it has ended
    process.ensure_running()
    assert until(find) != {first}
    process.close()
    until(lambda: server(tmp_path) == "in")


def test_servers_return_soon_after_the_end():
    """A long back-off ends with the controller, but an operator's time limit is kept."""
    left = {
        "patience_s": 300.0,
        "isolated": {"web1": 1100.0, "web2": 4600.0},
        "isolated_by_operators": {"web3": 8200.0},
        "on_probation": ["web4"],
    }
    assert return_times(json.loads(json.dumps(left)), 1000.0) == {
        "web1": 1100.0,
        "web2": 1300.0,
        "web3": 8200.0,
        "web4": 1300.0,
    }


class Left:
    """The work of the process, on a clock of the test's, for a controller that has isolated web1 until much later."""

    def __init__(self, directory):
        self.process = started(directory, limit_s=600.0)
        self.file = directory / "balancer.json"
        self.ended_s = time.time()
        self.undo = Undo({**self.process._message(), "file": str(self.file)}, self.ended_s)

    def ends_within(self, seconds):
        while self.undo.returns and self.undo.next_s <= self.ended_s + seconds:
            self.undo.step(self.undo.next_s)
        return not self.undo.returns


@pytest.mark.parametrize("state", ["in", "held", "gone"])
def test_the_process_ends_once_nothing_is_left_to_readmit(tmp_path, state):
    """An operator has readmitted the server, has taken it over, or has removed it."""
    left = Left(tmp_path)
    assert not left.ends_within(30)
    web1 = tmp_path / "servers" / "web1"
    web1.unlink() if state == "gone" else web1.write_text(state)
    assert left.ends_within(50)
    assert state == "gone" or server(tmp_path) == state


def test_a_drain_that_lands_after_the_end_is_not_forgotten(tmp_path):
    """One look at a server in service does not end the process."""
    left = Left(tmp_path)
    (tmp_path / "servers" / "web1").write_text("in")
    assert not left.ends_within(10)
    (tmp_path / "servers" / "web1").write_text("isolated")
    assert not left.ends_within(50)
    assert server(tmp_path) == "isolated"


@pytest.mark.parametrize(("is_removed", "is_away"), [(True, True), (True, False), (False, True)])
def test_it_ends_early_only_without_both_its_data_and_its_balancer(tmp_path, is_removed, is_away):
    """Otherwise the readmission is still due."""
    left = Left(tmp_path)
    if is_removed:
        left.file.unlink()
    if is_away:
        (tmp_path / "servers" / "away").touch()
    assert left.ends_within(40) == (is_removed and is_away)


@pytest.mark.parametrize(("event", "ends_s"), [("nothing", 300), ("readmitted", 20), ("restarted", 20), ("gone", 310)])
def test_the_process_follows_what_happens_at_haproxy(tmp_path, need_programs, event, ends_s):
    """A drain that HAProxy still has is undone at its time; the process ends sooner if there is none."""
    need_programs("haproxy")
    with HAProxyStage(tmp_path) as stage, closing(stage.actuator()) as actuator:
        (balancer,), node = stage.balancers, stage.nodes[0]
        fleet = {"actuator": {"kind": "haproxy", "sockets": [str(balancer.socket)], "backend": BACKEND}}
        config = configuration.load(None, {"plant": {"kind": "fleet"}, "fleet": fleet})
        actuator.isolate(node, Mark("us/1", 0, time.time() + 600.0), 10.0)
        state = DurableState(PhaseMachine(daemon=True))
        state.nodes[node] = NodeRecord(0.0, until_s=600.0)
        with_isolations(state)
        process = ReadmissionProcess(config, tmp_path / "balancer.json", command="iace release --all", holder="us")
        process.update(state, now_s=0.0)
        if event == "readmitted":
            stage.enable_manually(node)
        elif event == "restarted":
            stage.restart()
        elif event == "gone":
            balancer.stop()
        ended_s = now_s = time.time() - ends_s  # so that the last step is due now
        undo = Undo({**process._message(), "file": str(tmp_path / "balancer.json")}, ended_s)
        while undo.returns and now_s < ended_s + 400:
            now_s = undo.next_s
            undo.step(now_s)
        assert now_s - ended_s == pytest.approx(ends_s, abs=1.0)
        if event != "gone":
            assert (stage.serves(node), dict(actuator.marks(10.0))) == (True, {})
