"""IACE's image, built from the Dockerfile and run by Podman with the settings of docker-compose.yml."""

import json
import time

import pytest
from compose_stack import built_stack

from testbed.real.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def stack(need_programs):
    """All services but InfluxDB and Grafana, each healthy by its own check."""
    need_programs("podman", "runc", "catatonit")
    with built_stack() as stack:
        stack.up("prometheus")
        stack.up("release")
        yield stack


def wait_for_series(stack, query):
    """Wait until the stack's Prometheus has a result."""

    def result():
        time.sleep(1.0)  # each query starts several processes
        return stack.podman("exec", "prometheus", "promtool", "query", "instant", "http://prometheus:9090", query)

    until(lambda: "=>" in result())


def status(stack):
    return json.loads(stack.podman("exec", "controller", "iace", "status", "--format", "json"))


def test_prometheus_sees_the_controller_watch_the_cluster(stack):
    """It scrapes with the token that it was handed, and the controller measures all nodes of the other container."""
    wait_for_series(stack, 'sum(iace_nodes{instance="127.0.0.1:8470"}) == 50 and on () iace_plant_up == 1')


def test_the_controller_has_no_privileges(stack):
    """It has its own user, no capabilities and no pip, and cannot change its program."""
    process = stack.podman("exec", "controller", "cat", "/proc/1/status").splitlines()
    assert {"Uid:" + "\t10001" * 4, "CapBnd:\t" + "0" * 16, "NoNewPrivs:\t1"} <= set(process)
    assert "pip" not in stack.podman("exec", "controller", "ls", "/usr/local/bin", "/opt/iace/bin").split()
    with pytest.raises(AssertionError, match="Read-only file system"):
        stack.podman("exec", "controller", "touch", "/opt/iace/changed")


def test_the_offered_command_makes_a_node_fail(stack):
    """It waits until the controller governs. That isolates the node, and Prometheus has the alert."""
    assert "node-0007 fails" in stack.podman("exec", "qecs", "python", "/etc/iace/fail_node.py")
    wait_for_series(stack, 'ALERTS{alertname="IaceNodeIsolated",node="node-0007"}')


def test_a_new_container_continues_the_journal(stack):
    """The old one ends cleanly within its grace period, although InfluxDB is away, and the token stays valid."""
    wait_for_series(stack, "iace_epoch > 0")
    epoch = status(stack)["epoch"]
    assert stack.down("controller") == 143  # 137 if it had to be killed
    stack.up("controller")
    wait_for_series(stack, f"iace_epoch > {epoch}")
    journal = stack.podman("exec", "controller", "iace", "journal", "show")
    assert "(exit code 143)" in journal


def test_governing_continues_when_the_cluster_is_replaced_too(stack):
    """A second `make stack` does that. The controller then isolates the next bad node."""
    stack.down("controller")
    stack.down("qecs")
    stack.up("controller")
    stack.podman("exec", "qecs", "python", "/etc/iace/fail_node.py", "node-0031")
    wait_for_series(stack, 'ALERTS{alertname="IaceNodeIsolated",node="node-0031"}')


def test_the_stack_turns_from_the_demo_to_another_cluster(stack):
    """The controller governs at the new address, the demo's history is kept, and Prometheus' token stays valid."""
    wait_for_series(stack, "iace_epoch > 0")
    epoch = status(stack)["epoch"]
    stack.down("controller")
    stack.up("controller", "--env=IACE_PLANT__URL=http://127.0.0.1:8600")
    wait_for_series(stack, f"iace_epoch > {epoch} and on () iace_plant_up == 1")
    assert "govern-until-" in stack.podman("exec", "controller", "ls", ".iace")
