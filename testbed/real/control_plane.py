"""A real Kubernetes control plane on loopback: etcd, the API server with RBAC, and the controllers.

    with ControlPlane(tmp_path) as plane:
        plane.kubectl("get", "namespaces")

There is no kubelet. `PodRunner` reports pods as running, sends them requests, and counts them: each Service with
the annotation `requests: "N"` gets N a second, spread over its ready endpoints. A pod answers as its annotations say:
`errors: "0.3"` is the share of errors. `/metrics/NAMESPACE/POD` has its counters. In a namespace of
`ControlPlane.stalled`, new pods do not start.
"""

import http.server
import itertools
import json
import secrets
import ssl
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Self

from controller.runtime.endpoint import parse_endpoint
from controller.runtime.http_client import NoAnswerError, Transport
from metrics.tls_trust import trust_context
from testbed.real.child_process import ChildProcess, answers
from testbed.real.real_servers import binary, free_port, need
from testbed.real.served import ServedHttp
from testbed.real.waiting import until

LIVES_S = 3600.0


class ApiError(Exception):
    """The API server has refused a request."""

    def __init__(self, status: int, message: str) -> None:
        self.status = status
        super().__init__(f"HTTP {status}: {message}")


class ControlPlane:
    """The servers; `with` starts and ends them.

    Attributes:
        url: of the API server.
        kubeconfig: that of an administrator.
        targets: a file for the pods' addresses, for Prometheus.
        unserved: how many requests to each Service have found no endpoint, by "namespace/name"; `PodRunner` counts.
        stalled: the namespaces in which `PodRunner` starts no pods.
    """

    def __init__(self, directory: Path, *, has_scheduler: bool = False) -> None:
        self._has_scheduler = has_scheduler
        self.directory = directory
        self.kubeconfig = directory / "admin.kubeconfig"
        self.targets = directory / "targets.json"
        self.unserved: dict[str, float] = {}
        self.stalled: set[str] = set()
        self.url = f"https://127.0.0.1:{free_port()}"
        self.token = secrets.token_hex(16)
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        directory, port = self.directory, self.url.rpartition(":")[2]
        directory.mkdir(parents=True, exist_ok=True)
        flags: dict[str, object]
        etcd, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        flags = {"data-dir": "data", "listen-client-urls": etcd, "advertise-client-urls": etcd}
        flags |= {"listen-peer-urls": peer, "initial-advertise-peer-urls": peer, "initial-cluster": f"default={peer}"}
        self._start("etcd", {**flags, "unsafe-no-fsync": "true"}, lambda: answers(f"{etcd}/health"))
        accounts = directory / "accounts.key"
        subprocess.run([binary("openssl"), "genrsa", "-out", accounts, "2048"], check=True, capture_output=True)
        (directory / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        flags = {
            "etcd-servers": etcd,
            "bind-address": "127.0.0.1",
            "secure-port": port,
            "cert-dir": "certificates",
            "advertise-address": "10.0.0.1",
            "endpoint-reconciler-type": "none",
            "authorization-mode": "RBAC",
            "token-auth-file": directory / "tokens.csv",
            "service-cluster-ip-range": "10.96.0.0/16",
            "service-account-issuer": "https://kubernetes.default.svc",
            "service-account-key-file": accounts,
            "service-account-signing-key-file": accounts,
            "kubelet-preferred-address-types": "InternalIP",
            "disable-admission-plugins": "TaintNodesByCondition",
        }
        self._start("kube-apiserver", flags, self._is_ready)
        self.write_kubeconfig(self.kubeconfig, self.token)
        flags = {
            "kubeconfig": self.kubeconfig,
            "bind-address": "127.0.0.1",
            "secure-port": free_port(),
            "leader-elect": "false",
            "service-account-private-key-file": accounts,
            "root-ca-file": self.authority,
            "controllers": "*,-node-lifecycle-controller,-node-ipam-controller",
        }
        self._start("kube-controller-manager", flags, lambda: True)
        if self._has_scheduler:
            flags = {"kubeconfig": self.kubeconfig, "secure-port": 0, "leader-elect": "false"}
            self._start("kube-scheduler", flags, lambda: True)
        self.call("POST", "/api/v1/nodes", {"metadata": {"name": "node-1"}})
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def authority(self) -> Path:
        """The certificate of the server's authority."""
        return self.directory / "kube-apiserver" / "certificates" / "apiserver.crt"

    def write_kubeconfig(self, file: Path, token: str) -> None:
        """Write a kubeconfig file with this token."""
        cluster = {"server": self.url, "certificate-authority": str(self.authority)}
        document = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        file.write_text(json.dumps(document))

    def call(
        self, method: str, path: str, document: Any = None, *, kind: str = "application/json", token: str | None = None
    ) -> Any:
        """Send a request and return the answer; raises `ApiError` if it is refused."""
        body = None if document is None else json.dumps(document).encode()
        headers = {"Authorization": f"Bearer {token or self.token}", "Content-Type": kind}
        try:
            answer = self._transport.request(
                method, path, deadline_s=30.0, body=body, repeatable=method == "GET", headers=headers
            )
        except NoAnswerError as error:
            raise ConnectionError(str(error)) from error
        if answer.status >= 300:
            raise ApiError(answer.status, answer.body.decode()[:500])
        return json.loads(answer.body)

    @cached_property
    def _transport(self) -> Transport:
        """It keeps its connections, since a handshake costs the server more than a request."""
        trust = trust_context(cafile=str(self.authority))
        return self._stack.enter_context(closing(Transport(parse_endpoint(self.url), trust=lambda: trust)))

    def kubectl(self, *arguments: str | Path, standard_input: str = "") -> str:
        """Run kubectl as an administrator, and return its output."""
        command = [binary("kubectl"), "--kubeconfig", self.kubeconfig, *arguments]
        done = subprocess.run(command, input=standard_input, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def namespace(self, name: str) -> str:
        """Create a namespace, and wait until pods can be created in it."""
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        until(lambda: self.call("GET", f"/api/v1/namespaces/{name}/serviceaccounts")["items"])
        return name

    def account_token(self, namespace: str, name: str = "iace") -> str:
        """A token of a service account."""
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{name}/token"
        return str(self.call("POST", path, {"spec": {"expirationSeconds": 3600}})["status"]["token"])

    def _start(self, program: str, flags: dict[str, object], ready: Callable[[], bool]) -> None:
        arguments = [f"--{name}={value}" for name, value in flags.items()]
        process = ChildProcess([binary(program), *arguments], self.directory / program, ready, LIVES_S)
        self._stack.callback(process.stop)
        process.start(120.0)

    def _is_ready(self) -> bool:
        """Whether all of its checks pass: the controller manager ends if it has to wait 10 s for that."""
        try:
            with suppress(json.JSONDecodeError):  # the answer is "ok"
                self.call("GET", "/readyz")
            return self.call("GET", "/api/v1/namespaces/default") is not None
        except OSError, ApiError, ssl.SSLError:
            return False


# Simulates the kubelets and the clients of a control plane.

STEP_S = 0.25
GROUP = "kubernetes"  # of tests that run one after the other, see `xdist_group`
PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
CONDITIONS = ("PodScheduled", "Initialized", "ContainersReady", "Ready")


_servers = ExitStack()


@cache
def shared_plane() -> ControlPlane:
    """The one control plane for all tests of the group `GROUP`, whose pods run; `proofs.py` ends it after the last.

    Without its programs the test is skipped, or in CI fails.
    """
    need(*PROGRAMS)
    directory = Path(_servers.enter_context(tempfile.TemporaryDirectory(prefix="iace-kubernetes-")))
    plane = _servers.enter_context(ControlPlane(directory))
    _servers.enter_context(PodRunner(plane, plane.targets))
    return plane


def stop_shared_plane() -> None:
    """End it, if it runs."""
    _servers.close()
    shared_plane.cache_clear()


class _Counters:
    """The counters of one pod."""

    def __init__(self) -> None:
        self.started_s, self.all, self.errors = time.time(), 0.0, 0.0

    def text(self) -> str:
        counts = {"200": int(self.all) - int(self.errors), "500": int(self.errors)}
        lines = [f'http_requests_total{{code="{code}"}} {count}' for code, count in counts.items()]
        return "\n".join([*lines, f"process_start_time_seconds {self.started_s}", ""])


class PodRunner:
    """Runs all pods of a control plane while `with` lasts; `targets` is a file for Prometheus' service discovery."""

    def __init__(self, plane: ControlPlane, targets: Path) -> None:
        self._plane = plane
        self._targets = targets
        self._pods: dict[tuple[str, str], _Counters] = {}
        self._numbers = itertools.count()
        self._ended = threading.Event()
        self._stack = ExitStack()
        runner = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                _, _, namespace, name = self.path.split("/")
                counters = runner._pods.get((namespace, name))
                body = counters.text().encode() if counters else b""
                self.send_response(200 if body else 404)
                self.send_header("Content-Type", "text/plain; version=0.0.4")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                with suppress(ConnectionError):
                    self.wfile.write(body)

        self._server = ServedHttp(Handler)

    def __enter__(self) -> Self:
        self._stack.enter_context(self._server)
        thread = threading.Thread(target=self._run, daemon=True)
        thread.start()
        self._stack.callback(thread.join)
        self._stack.callback(self._ended.set)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _run(self) -> None:
        last_s = time.monotonic()
        while not self._ended.wait(STEP_S):
            now_s = time.monotonic()
            with suppress(OSError, ApiError):  # another writer was faster; the next step retries
                self._step(min(now_s - last_s, 2.0))
            last_s = now_s

    def _step(self, passed_s: float) -> None:
        pods = {(pod["metadata"]["namespace"], pod["metadata"]["name"]): pod for pod in self._items("/api/v1/pods")}
        for key, pod in pods.items():
            with suppress(ApiError):
                self._run_pod(*key, pod)
        running = {key: counters for key, counters in self._pods.items() if key in pods}
        if running.keys() != self._pods.keys() or not self._targets.exists():
            self._pods = running
            self._write_targets()
        endpoints: dict[str, list[tuple[str, str]]] = {}
        for part in self._items("/apis/discovery.k8s.io/v1/endpointslices"):
            namespace, service = part["metadata"]["namespace"], part["metadata"]["labels"]["kubernetes.io/service-name"]
            ready = [end["targetRef"]["name"] for end in part["endpoints"] or () if end["conditions"]["ready"]]
            endpoints.setdefault(f"{namespace}/{service}", []).extend((namespace, name) for name in ready)
        for service in self._items("/api/v1/services"):
            metadata = service["metadata"]
            name, rate = f"{metadata['namespace']}/{metadata['name']}", metadata.get("annotations", {}).get("requests")
            serving = [key for key in endpoints.get(name, ()) if key in self._pods]
            requests = float(rate or 0) * passed_s
            if not serving:
                self._plane.unserved[name] = self._plane.unserved.get(name, 0.0) + requests
            for key in serving:
                share = float(pods[key]["metadata"].get("annotations", {}).get("errors", 0)) if key in pods else 0.0
                self._pods[key].all += requests / len(serving)
                self._pods[key].errors += share * requests / len(serving)

    def _run_pod(self, namespace: str, name: str, pod: Any) -> None:
        """Handle a pod like a kubelet: start it, report it as ready, and end it."""
        path = f"/api/v1/namespaces/{namespace}/pods/{name}"
        if "deletionTimestamp" in pod["metadata"]:
            self._plane.call("DELETE", path, {"gracePeriodSeconds": 0})
        elif namespace in self._plane.stalled:
            return
        elif (namespace, name) not in self._pods or "podIP" not in pod["status"]:  # a new one may have an old name
            if not pod["spec"].get("nodeName"):
                target = {"apiVersion": "v1", "kind": "Node", "name": "node-1"}
                self._plane.call("POST", f"{path}/binding", {"metadata": {"name": name}, "target": target})
            now = datetime.now(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
            number = next(self._numbers)
            address = f"10.244.{number // 250}.{number % 250 + 1}"
            conditions = [{"type": kind, "status": "True", "lastTransitionTime": now} for kind in CONDITIONS]
            status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": conditions}
            self._plane.call("PATCH", f"{path}/status", {"status": status}, kind="application/merge-patch+json")
            self._pods[namespace, name] = _Counters()
            self._write_targets()

    def _write_targets(self) -> None:
        document = [
            {
                "targets": [self._server.address],
                "labels": {"__metrics_path__": f"/metrics/{namespace}/{name}", "namespace": namespace, "pod": name}
                | {"instance": f"{namespace}-{name}"},
            }
            for namespace, name in sorted(self._pods)
        ]
        new = self._targets.with_suffix(".new")
        new.write_text(json.dumps(document))
        new.replace(self._targets)

    def _items(self, path: str) -> list[Any]:
        return list(self._plane.call("GET", path)["items"])
