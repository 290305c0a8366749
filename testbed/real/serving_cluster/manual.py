"""Follows the commands of docs/balancers/kubernetes.md in their order, and checks what the page says of each.

The cluster has no containers. So the image is not built, and `kubectl exec` starts its command beside IACE's process.
"""

import shlex
from collections import Counter

import pytest

from state.machine.event import EventKind
from testbed.real.serving_cluster.cluster import Cluster
from testbed.real.serving_cluster.traffic import Fault
from testbed.repository import DOCS


class _Page:
    """The page's commands for Helm and kubectl."""

    def __init__(self, cluster: Cluster) -> None:
        text = (DOCS / "balancers" / "kubernetes.md").read_text(encoding="utf-8").partition("Without Helm:")[0]
        self.lines = [line for line in text.splitlines() if line.startswith(("helm ", "kubectl "))]
        self._cluster = cluster

    def run_next(self, expected: str, node: str = "") -> str:
        line = self.lines.pop(0).replace("$IMAGE", "registry.test/iace:1").replace("NODE", node)
        assert expected in line, line
        arguments = shlex.split(line, comments=True)
        if arguments[1] != "exec":
            return self._cluster.run(*arguments)
        end = arguments.index("--")
        self._cluster.run("kubectl", "get", *arguments[2:end])
        return self._cluster.iace(*arguments[end + 2 :])


def follow(cluster: Cluster) -> dict[str, str]:
    """Install, allow evictions, cordon a bad node, change the source, and uninstall; returns what IACE printed."""
    page = _Page(cluster)

    def upgrade(expected: str) -> None:
        epoch = cluster.state()["epoch"]
        page.run_next(expected)
        cluster.until(lambda: (state := cluster.state()).get("epoch", 0) > epoch and state["phase"] == "GOVERNING")

    cluster.start_traefik()
    cluster.add_application("shop", 6)
    results = cluster.start_users("shop", 30.0, seed=0)
    page.run_next("helm install")
    cluster.until(lambda: cluster.state().get("phase") == "GOVERNING")  # so its pod is ready without any Service
    page.run_next("kubectl label")
    upgrade("evict=true")
    for namespace in ("governor", "edge"):
        path = f"/api/v1/namespaces/{namespace}/events?fieldSelector=reason=AccessLogUnusable"
        cluster.until(lambda path=path: "--accesslog=true" in str(cluster.plane.call("GET", path)))
    printed = {"doctor without a log": page.run_next("iace doctor")}
    assert "--accesslog=true" in printed["doctor without a log"], printed
    cluster.start_traefik("--accesslog=true")
    cluster.until(lambda: max(map(len, list(cluster.kubelet.logs.values()))) > 600)  # lines of the access log
    printed["doctor"] = cluster.iace("doctor", "--config", "/etc/iace/iace.toml")

    node, _ = Counter(pod.node for pod in cluster.pods("shop")).most_common(1)[0]

    def is_cordoned() -> bool:
        return cluster.plane.call("GET", f"/api/v1/nodes/{node}")["spec"].get("unschedulable", False)

    cluster.kubelet.faults[node] = Fault.ERRORS
    cluster.until(lambda: all(pod.is_deleted.is_set() for pod in cluster.pods("shop") if pod.node == node))
    printed["status"] = cluster.iace("status")
    assert not cluster.state()["approvals"]
    page.run_next("cordon=true")
    cluster.until(lambda: cluster.state().get("approvals"))
    printed["status with the permission"] = cluster.iace("status")
    assert not is_cordoned()
    printed["approve"] = page.run_next("iace approve", node)
    cluster.until(is_cordoned)

    epoch = cluster.state()["epoch"]
    with pytest.raises(AssertionError, match="pre-upgrade"):  # only IACE itself knows that this is no source
        cluster.run(*shlex.split(page.lines[0]), "--set=config.fleet.log.sources={udp:nowhere}")
    assert cluster.state()["epoch"] == epoch
    upgrade("ingress.selector")
    assert EventKind.HOST_FOUND_BAD in {event.kind for event in cluster.events()}
    printed["status with the cordon"] = cluster.iace("status")
    assert is_cordoned()
    assert not any(result.has_failed for result in results[-100:])

    page.run_next("helm uninstall")
    assert not is_cordoned()
    while page.lines:
        page.run_next("kubectl delete")
    assert "iace" not in cluster.run("kubectl", "get", "nodes,pods,leases", "--all-namespaces", "--show-labels")
    assert "governor" not in cluster.run("kubectl", "get", "clusterroles,validatingadmissionpolicies")
    return printed
