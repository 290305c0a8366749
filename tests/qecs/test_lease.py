"""The lease with which one controller at a time holds the cluster, with a test clock."""

import pytest

from qecs.cluster import Cluster
from qecs.errors import HeldError, InvalidRequestError, StaleEpochError
from qecs.faults import Fault
from qecs.host import ClusterHost
from qecs.write_gate import WriteGate

DAEMON = {"holder": "a", "name": "iace govern on east-1", "epoch": 5, "ttl_s": 15.0}
RUN = {"holder": "b", "name": "iace run on ci", "epoch": 6, "ttl_s": 15.0}


class Held:
    """A gate that the daemon holds."""

    def __init__(self):
        self.now_s = 100.0
        self.gate = WriteGate(lambda: self.now_s)
        self.gate.hold(DAEMON)

    def write(self, epoch):
        return self.gate.once(f"key-{epoch}-{self.now_s}", epoch, None, lambda: {"done": epoch})


@pytest.fixture
def held():
    return Held()


def test_a_living_holder_keeps_others_out(held):
    """Neither a request for the lease nor a write under a higher epoch ends it, and the epoch does not change."""
    held.now_s += 14.9
    with pytest.raises(HeldError, match="iace govern on east-1 holds the cluster under epoch 5: stop it, or take over"):
        held.gate.hold(RUN)
    with pytest.raises(HeldError):
        held.write(6)
    assert held.gate.epoch == 5
    assert held.write(5) == {"done": 5}


def test_renewing_prolongs_the_lease(held):
    """The lease lasts for its full time after the latest renewal, by the cluster's clock."""
    held.now_s += 14.0
    held.gate.hold(DAEMON)
    held.now_s += 14.0
    with pytest.raises(HeldError):
        held.gate.hold(RUN)


def test_who_is_silent_for_too_long_is_succeeded(held):
    """After its time another controller gets the lease, and the former one is refused in any case."""
    held.now_s += 15.0
    assert held.gate.holder()["controller"] == {**DAEMON, "silent_s": 15.0, "holds": False}
    assert held.gate.hold(RUN)["controller"] == {**RUN, "silent_s": 0.0, "holds": True}
    with pytest.raises(HeldError):
        held.gate.hold(DAEMON)
    with pytest.raises(StaleEpochError):
        held.write(5)


def test_who_was_silent_and_not_succeeded_goes_on(held):
    """An expired lease can be renewed until another controller takes it."""
    held.now_s += 60.0
    assert held.gate.hold(DAEMON)["controller"]["holds"]


def test_taking_over_is_on_purpose(held):
    """With a higher epoch it ends another controller's lease immediately."""
    with pytest.raises(StaleEpochError, match="another controller's"):
        held.gate.hold({**RUN, "epoch": 5, "take_over": True})
    assert held.gate.hold({**RUN, "take_over": True})["controller"]["name"] == "iace run on ci"
    with pytest.raises(HeldError):
        held.gate.hold(DAEMON)


def test_who_knows_of_no_leases_is_fenced_by_epochs_alone():
    """Without any lease a higher epoch is enough, as ever."""
    gate = WriteGate()
    assert gate.holder() == {"controller": None}
    for epoch in (1, 7):
        gate.once(f"key-{epoch}", epoch, None, dict)
    with pytest.raises(StaleEpochError):
        gate.once("late", 6, None, dict)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"holder": ""}, "holder must be"),
        ({"name": "a\nb"}, "name must be"),
        ({"name": 7}, "name must be"),
        ({"epoch": -1}, "epoch must be"),
        ({"epoch": True}, "epoch must be"),
        ({"ttl_s": -1}, "ttl_s must be"),
        ({"ttl_s": 3601}, "ttl_s must be"),
        ({"ttl_s": True}, "ttl_s must be"),
        ({"take_over": 1}, "take_over must be"),
        ({"ttl": 5}, "unknown 'ttl'"),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, dict) else "",
)
def test_a_malformed_request_changes_nothing(held, change, problem):
    """The refusal names the invalid field."""
    with pytest.raises(InvalidRequestError, match=problem):
        held.gate.hold(DAEMON | change)
    assert held.gate.holder()["controller"]["holds"]


@pytest.mark.parametrize(("epoch", "silent_s", "active"), [(5, 14.0, True), (5, 15.0, False), (None, 15.0, True)])
def test_the_faults_of_a_dead_holder_end(held, epoch, silent_s, active):
    """The faults of a controller end with its lease, others only by request."""
    host = ClusterHost(Cluster(6, seed=3))
    host.gate = held.gate
    host.inject(Fault.from_dict({"id": "f", "kind": "slow"}), epoch)
    held.now_s += silent_s
    host.tick()
    assert bool(host.cluster.faults) is active
