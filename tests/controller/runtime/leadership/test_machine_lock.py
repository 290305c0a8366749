"""Of the controllers of one program on one machine, only one acts."""

import os
import signal
import subprocess
import sys
import uuid
from contextlib import ExitStack, closing

import pytest

from controller.runtime.leadership import machine_lock
from controller.runtime.leadership.machine_lock import MachineLocks, program_at
from controller.runtime.leadership.plant_lease import Identity, PlantHeldError, PlantLease
from testbed.real.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")

# A controller that says who has taken its lock; with a second argument it runs under that account.
HOLDER = """
import os, sys, time
from controller.runtime.leadership.machine_lock import MachineLock
lock = MachineLock(sys.argv[1], "the holder")
if sys.argv[2:]:
    os.setuid(int(sys.argv[2]))
assert lock.acquire() is None
print("ready", flush=True)
while (rival := lock.renew()) is None:
    time.sleep(0.05)
print(rival.name, flush=True)
"""


@pytest.fixture
def url():
    """An address that no other test has; nothing connects to it."""
    return f"http://127.0.0.1:8600/{uuid.uuid4().hex}"


@pytest.fixture
def lease(url):
    """Call it with a name for the lease of a controller."""
    with ExitStack() as stack:

        def make(name, **options):
            options |= {"monotonic_s": lambda: 0.0, "deadline_s": 1.0, "machine_lock": MachineLocks([url], name)}
            return stack.enter_context(closing(PlantLease(None, identity=Identity(name), name=name, **options)))

        yield make


@pytest.fixture
def holder(url):
    """Call it for another process that has the lock."""
    with ExitStack() as stack:

        def start(*account):
            command = [sys.executable, "-c", HOLDER, url, *account]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            assert process.stdout.readline() == "ready\n"
            return process

        yield start


@pytest.mark.parametrize(
    ("other", "is_same"),
    [
        ("http://localhost/", True),
        ("http://LOCALHOST.:80", True),
        ("http://[::1]", True),
        ("http://0.0.0.0", True),
        ("http://127.0.0.1:81", False),
        ("http://127.0.0.2", False),
        ("http://127.0.0.1/pool", False),
    ],
)
def test_spellings_of_one_address_share_a_lock(other, is_same):
    assert (program_at(other) == program_at("http://127.0.0.1")) == is_same


def test_the_second_controller_is_refused_until_the_first_has_stopped(lease):
    """It learns the name of the first, which keeps its lock across connections."""
    first, second = lease("first"), lease("second")
    first.take(1)
    first.take(2)
    with pytest.raises(PlantHeldError, match="first; stop it, or take over with --take-over"):
        second.take(1)
    first.renew()
    assert (first.refused_by, second.refused_by) == ("", "first")
    first.give_up()
    second.take(1)
    assert second.refused_by == ""


def test_a_takeover_stops_the_first_before_its_next_action(lease):
    first, second = lease("first"), lease("second", take_over=True)
    first.take(1)
    second.take(1)
    for call in (first.in_doubt, first.renew, lambda: first.take(2)):
        with pytest.raises(PlantHeldError, match="second"):
            call()
    second.renew()
    assert second.in_doubt() == ""


def test_another_account_is_told_why_it_cannot_take_over(lease, monkeypatch):
    first, second = lease("first"), lease("second", take_over=True)
    first.take(1)
    monkeypatch.setattr(os, "geteuid", lambda: 1001)
    monkeypatch.setattr(machine_lock, "_peer", lambda _: (7, 1002))
    with pytest.raises(PlantHeldError, match="first; stop it; --take-over works only from its own account, or as root"):
        second.take(1)
    first.renew()


@pytest.mark.process
@pytest.mark.parametrize("account", [(), ("65534",)], ids=["same account", "another account"])
def test_a_killed_controller_releases_the_lock(lease, holder, account):
    if account and os.geteuid():
        pytest.skip("only root can start a process under another account")
    process, waiting = holder(*account), lease("waiting")
    with pytest.raises(PlantHeldError, match="the holder"):
        waiting.take(1)
    process.kill()
    process.wait()
    waiting.take(1)


@pytest.mark.process
def test_a_hanging_controller_yields_only_to_a_takeover(lease, holder, monkeypatch):
    """So the successor of a shared journal governs, and the former leader stops when it wakes up."""
    process = holder()
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED)
    successor = lease("successor", take_over=True)
    with monkeypatch.context() as patch:
        patch.setattr(machine_lock, "ANSWER_S", 0.05)
        with pytest.raises(PlantHeldError, match=f"process {process.pid} on this machine, which does not answer"):
            lease("waiting").take(1)
        successor.take(1)
        successor.renew()
    process.send_signal(signal.SIGCONT)
    assert process.stdout.readline() == "successor\n"
    until(lambda: process.poll() is not None)
    successor.renew()
    with pytest.raises(PlantHeldError, match="successor"):
        lease("third").take(1)


def test_configurations_that_share_one_parameter_exclude_each_other(tmp_path):
    """The one that waits does not hold up a third one."""
    a, b, c = (f"{tmp_path}/{name}" for name in "abc")
    first, second, third = MachineLocks([b], "first"), MachineLocks([a, b, c], "second"), MachineLocks([a, c], "third")
    try:
        assert (first.acquire(), second.acquire().name, third.acquire()) == (None, "first", None)
    finally:
        for locks in (first, second, third):
            locks.release()
