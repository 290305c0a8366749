"""Pods in a separate namespace of any Kubernetes API server, also a real one, as a stage of the balancer contract.

IACE has exactly the permissions of deploy/kubernetes/role.yaml there. It reaches the server through a relay, which
impersonates its service account and can drop responses.
"""

import http.server
import itertools
import json
import secrets
import socket
import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Self
from urllib.parse import quote

import yaml

from controller.balancers.kubernetes import KubernetesKind
from controller.balancers.kubernetes.api import KubernetesApi
from controller.balancers.kubernetes.credentials import Credentials
from controller.balancers.kubernetes.drain import Kubernetes
from controller.balancers.kubernetes.lease import KubernetesLeaseKeeper
from controller.runtime.endpoint import parse_endpoint
from controller.runtime.http_client import Answer, Transport
from testbed.real.kubernetes_server import LABEL, SELECTOR, service
from testbed.real.real_servers import free_port
from testbed.real.served import ServedHttp
from testbed.real.waiting import until
from testbed.repository import ROOT

DEADLINE_S = 60.0
IMAGE = "registry.k8s.io/pause:3.10"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
LOOKING = [{"apiGroups": [""], "resources": ["pods", "services"], "verbs": ["list"]}]


@dataclass(slots=True)
class Door:
    """The server and token for requests below one path of the relay.

    Attributes:
        user: on whose behalf.
        answers_left: how many answers still arrive; None for all. One more request is carried out.
    """

    user: str
    answers_left: int | None = None


class ClusterStage:
    """Three pods behind one Service; `with` creates the namespace and deletes it.

    Args:
        credentials: of a user who may create namespaces and Roles, and impersonate other users.
    """

    keeps_marks = True
    nodes = ("web-a", "web-b", "web-c")

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._namespace = f"iace-test-{secrets.token_hex(4)}"
        self._stack = ExitStack()
        self._doors: dict[str, Door] = {}
        self._numbers = itertools.count()
        self._transport = Transport(parse_endpoint(credentials.server), trust=credentials.trust)

    def __enter__(self) -> Self:
        self._stack.callback(self._transport.close)
        self._create("/api/v1/namespaces", {"metadata": {"name": self._namespace}})
        self._stack.callback(self._call, "DELETE", f"/api/v1/namespaces/{self._namespace}")
        self._grant()
        pods = self._path("/api/v1", "pods")
        for name in self.nodes:
            until(lambda name=name: self._call("POST", pods, _pod(name)).status == 201)  # its account may take a moment
        self._create(self._path("/api/v1", "services"), service("shop", {"app": "shop", LABEL: "yes"}))
        until(lambda: all(map(self.serves, self.nodes)))
        self._relay = self._stack.enter_context(_relay(self._doors, self._hand_on))
        return self

    def __exit__(self, *exit_: object) -> None:
        self._stack.__exit__(*exit_)

    def actuator(self) -> Kubernetes:
        return self._at(Door(f"system:serviceaccount:{self._namespace}:iace"))

    def keeper(self) -> KubernetesLeaseKeeper:
        return KubernetesLeaseKeeper(self._api(Door(f"system:serviceaccount:{self._namespace}:iace")), SELECTOR)

    def serves(self, node: str) -> bool:
        def rerouted() -> list[set[str]]:
            endpoints = self._endpoints()
            return [endpoints] if endpoints == self._selected() else []

        (endpoints,) = until(rerouted)  # the cluster takes a while
        return node in endpoints

    def stored(self) -> list[Any]:
        """The labels and annotations of each pod."""
        pods = (pod["metadata"] for pod in self._items("/api/v1", "pods"))
        return [(pod["name"], pod["labels"], pod.get("annotations") or {}) for pod in pods]

    def bypass(self) -> None:
        """Let the Service ignore the label, as when a GitOps tool has reset its selector."""
        services = self._path("/api/v1", "services")
        self._call("DELETE", f"{services}/shop")
        self._create(services, service("shop", {"app": "shop"}))

    def replace(self, node: str) -> None:
        """Create another pod with the name of this one, as a StatefulSet does."""
        pods = self._path("/api/v1", "pods")
        self._call("DELETE", f"{pods}/{node}")
        until(lambda: self._call("POST", pods, _pod(node)).status == 201)

    def drain_manually(self, node: str) -> None:
        self._patch(node, {"labels": {LABEL: "maintenance"}})

    def enable_manually(self, node: str) -> None:
        self._patch(node, {"labels": {LABEL: "yes"}})

    def forbidden_kind(self) -> KubernetesKind:
        server = self._api(Door("iace-viewer")).url
        return KubernetesKind(namespace=self._namespace, selector=SELECTOR, server=server)

    def forbidden(self) -> Kubernetes:
        return self._at(Door("iace-viewer"))

    def away(self) -> Kubernetes:
        return self._at(f"http://127.0.0.1:{free_port()}")

    def hanging(self) -> Kubernetes:
        listening = self._stack.enter_context(socket.socket())
        listening.bind(("127.0.0.1", 0))
        listening.listen()  # the kernel accepts connections and requests, but no process reads them
        return self._at(f"http://127.0.0.1:{listening.getsockname()[1]}")

    def cut(self, requests: int) -> Kubernetes:
        return self._at(Door(f"system:serviceaccount:{self._namespace}:iace", requests))

    def _endpoints(self) -> set[str]:
        """The pods that get requests."""
        slices = self._items("/apis/discovery.k8s.io/v1", "endpointslices")
        endpoints = [endpoint for part in slices for endpoint in part["endpoints"] or ()]
        return {endpoint["targetRef"]["name"] for endpoint in endpoints if endpoint["conditions"]["ready"]}

    def _selected(self) -> set[str]:
        """The pods that should get requests: they are ready, and have the label that the Service selects."""
        return {
            pod["metadata"]["name"]
            for pod in self._items("/api/v1", "pods")
            if pod["metadata"]["labels"].get(LABEL) == "yes"
            and any(
                condition["type"] == "Ready" and condition["status"] == "True"
                for condition in pod["status"].get("conditions", ())
            )
        }

    def _items(self, group: str, resource: str) -> Any:
        return json.loads(self._call("GET", self._path(group, resource)).body)["items"]

    def _grant(self) -> None:
        """Create the role that IACE is deployed with, and one for a read-only user."""
        text = (ROOT / "deploy" / "kubernetes" / "role.yaml").read_text(encoding="utf-8")
        _, role, binding = yaml.safe_load_all(text)
        (account,) = binding["subjects"]
        viewer = {"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "iace-viewer"}
        reference = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "viewer"}
        for resource, document in (
            ("roles", role),
            ("rolebindings", {**binding, "subjects": [{**account, "namespace": self._namespace}]}),
            ("roles", {"metadata": {"name": "viewer"}, "rules": LOOKING}),
            ("rolebindings", {"metadata": {"name": "viewer"}, "roleRef": reference, "subjects": [viewer]}),
        ):
            self._create(self._path(RBAC, resource), document)

    def _at(self, door: Door | str) -> Kubernetes:
        return Kubernetes(self._api(door), SELECTOR, LABEL)

    def _api(self, door: Door | str) -> KubernetesApi:
        """The server behind a door, or at a URL."""
        url = door
        if isinstance(door, Door):
            name = f"door-{next(self._numbers)}"
            self._doors[name] = door
            url = f"{self._relay.url}/{name}"
        api = KubernetesApi(Credentials(url, "the test"), self._namespace)
        self._stack.callback(api.close)
        return api

    def _path(self, group: str, resource: str) -> str:
        return f"{group}/namespaces/{self._namespace}/{resource}"

    def _create(self, path: str, document: Any) -> None:
        answer = self._call("POST", path, document)
        assert answer.status == 201, answer.body

    def _patch(self, node: str, metadata: Any) -> None:
        path = f"{self._path('/api/v1', 'pods')}/{node}?fieldManager={quote('kubectl-label')}"
        answer = self._call("PATCH", path, {"metadata": metadata}, kind="application/merge-patch+json")
        assert answer.status == 200, answer.body

    def _call(self, method: str, path: str, document: Any = None, kind: str = "application/json") -> Answer:
        body = None if document is None else json.dumps(document).encode()
        return self._hand_on(method, path, body, {} if body is None else {"Content-Type": kind})

    def _hand_on(self, method: str, path: str, body: bytes | None, headers: dict[str, str]) -> Answer:
        token = self._credentials.bearer(time.monotonic() + DEADLINE_S)
        allowed = {} if token is None else {"Authorization": f"Bearer {token}"}
        return self._transport.request(
            method, path, deadline_s=DEADLINE_S, body=body, repeatable=method == "GET", headers={**allowed, **headers}
        )


def _pod(name: str) -> Any:
    container = {"name": "web", "image": IMAGE, "ports": [{"containerPort": 8080}]}
    spec = {"containers": [container], "terminationGracePeriodSeconds": 0, "automountServiceAccountToken": False}
    return {"metadata": {"name": name, "labels": {"app": "shop", LABEL: "yes"}}, "spec": spec}


def _relay(doors: dict[str, Door], hand_on: Any) -> ServedHttp:
    """Forward requests through the door that the first part of their path names."""

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            _, name, path = self.path.split("/", 2)
            body = self.rfile.read(int(self.headers.get("Content-Length") or 0)) or None
            door = doors[name]
            left = door.answers_left
            if left is not None:
                door.answers_left = left - 1
            if left is None or left >= 0:
                typed = {} if body is None else {"Content-Type": self.headers["Content-Type"]}
                answer = hand_on(self.command, f"/{path}", body, {**typed, "Impersonate-User": door.user})
            if left is not None and left <= 0:
                self.close_connection = True
                return
            self.send_response(answer.status)
            self.send_header("Content-Length", str(len(answer.body)))
            self.end_headers()
            self.wfile.write(answer.body)

        do_PATCH = do_POST = do_GET  # noqa: N815 - as the library calls them

    return ServedHttp(Handler)
