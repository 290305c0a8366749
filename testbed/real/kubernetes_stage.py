"""Three pods at the fake API server, for tests that inspect or change its objects.

`STAGES` has those of `test_balancer_contract.py`: the fake server and a real control plane.
"""

from contextlib import ExitStack
from pathlib import Path
from typing import Self

import pytest

from controller.balancers.kubernetes.api import KubernetesApi
from controller.balancers.kubernetes.credentials import Credentials, read_kubeconfig
from controller.balancers.kubernetes.drain import Kubernetes
from testbed.real.cluster_stage import ClusterStage
from testbed.real.control_plane import GROUP, shared_plane
from testbed.real.kubernetes_server import EVERYTHING, LABEL, NAMESPACE, SELECTOR, KubernetesServer


class StandIn(ClusterStage):
    """At the fake API server."""

    def __init__(self, _directory: Path) -> None:
        self._server = KubernetesServer()
        self._server.rights[""] = EVERYTHING
        super().__init__(Credentials(self._server.url, "the test"))

    def __enter__(self) -> Self:
        self._stack.enter_context(self._server)
        return super().__enter__()


class RealPlane(ClusterStage):
    """At a real control plane."""

    def __init__(self, _directory: Path) -> None:
        super().__init__(read_kubeconfig([shared_plane().kubeconfig], None))


STAGES = [StandIn, pytest.param(RealPlane, marks=[pytest.mark.proof, pytest.mark.xdist_group(GROUP)])]


class KubernetesStage:
    """Pods behind one Service; `with` starts and ends the server, and closes every actuator."""

    nodes = ("web-a", "web-b", "web-c")

    def __init__(self) -> None:
        self.server = KubernetesServer(*self.nodes)
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self._stack.enter_context(self.server)
        return self

    def __exit__(self, *exit_: object) -> None:
        self._stack.__exit__(*exit_)

    def actuator(
        self,
        token: str = "admin",  # noqa: S107 - no secret
        url: str | None = None,
        *,
        selector: str | None = SELECTOR,
        replace: bool = False,
    ) -> Kubernetes:
        """Create the actuator of the user with that token."""
        actuator = Kubernetes(self.api(token, url), selector, LABEL, replace=replace)
        self._stack.callback(actuator.close)
        return actuator

    def opted_in(self, *, replace: bool = False) -> Kubernetes:
        """Create the actuator for all Services that opt in."""
        return self.actuator(selector=None, replace=replace)

    def api(self, token: str, url: str | None = None) -> KubernetesApi:
        """The server, for the user with that token."""
        return KubernetesApi(Credentials(url or self.server.url, "the test", token=token), NAMESPACE)

    def label(self, node: str) -> str | None:
        """The value of the label that says whether a pod may serve."""
        return self.server.pods[node]["metadata"]["labels"].get(LABEL)
