"""Starts the cluster in new network and process namespaces, so that nothing reaches this machine or is left behind."""

import asyncio
import json
import os
import pickle
import subprocess
import sys
import threading
import time
import traceback
import urllib.request
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from controller.views.api.tokens import OWNER_FILE
from state.journal.journal import Journal
from state.machine.event import Event
from testbed.audit.record import Result
from testbed.real import control_plane
from testbed.real.real_servers import binary
from testbed.real.serving_cluster.kubelet import ADDRESS, Kubelet, RunningPod
from testbed.real.serving_cluster.traffic import GATEWAY_PORT, POD_PORT, send_requests
from testbed.real.waiting import until
from testbed.repository import ROOT

PROGRAMS = (*control_plane.PROGRAMS, "kube-scheduler", "helm", "traefik", "prometheus", "unshare", "ip")
NAMESPACE = "shop"
LIVES_S = 1800.0
NODES = 4  # of each application
_GROUPS = {"Deployment": "apps", "StatefulSet": "apps", "Ingress": "networking.k8s.io", "PodDisruptionBudget": "policy"}


def run_in_cluster[T](trial: Callable[[Cluster], T], directory: Path) -> T:
    """Call a function with a new cluster in another process, and return its result. This needs root."""
    file = directory / "trial.pickle"
    file.write_bytes(pickle.dumps(trial))
    command = [binary("unshare"), "--net", "--pid", "--kill-child", "--mount-proc", sys.executable, "-c"]
    command += [f"from {__name__} import _run_trial; _run_trial()", file]
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, env=environment, stderr=subprocess.PIPE, text=True, timeout=LIVES_S, check=False)
    assert done.returncode == 0, done.stderr
    return pickle.loads(file.read_bytes())  # noqa: S301 - written by the process above


def _run_trial() -> None:
    """Run as the first process of the namespaces, whose end also ends all others."""
    assert os.getpid() == 1
    file = Path(sys.argv[1])
    try:
        subprocess.run([binary("ip"), "link", "set", "lo", "up"], check=True)
        subprocess.run([binary("ip"), "address", "add", f"{ADDRESS[0]}/12", "dev", "lo"], check=True)
        trial = pickle.loads(file.read_bytes())  # noqa: S301 - written by `run_in_cluster`
        file.write_bytes(pickle.dumps(trial(Cluster(file.parent))))
    except Exception:  # noqa: BLE001 - shown by the caller
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


class Cluster:
    """A cluster with the namespace `shop`, and a volume for IACE."""

    def __init__(self, directory: Path) -> None:
        self.plane = control_plane.ControlPlane(directory, has_scheduler=True).__enter__()
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self.kubelet = Kubelet(self.plane, self._loop)
        self._add_node("system", pool="")
        volume = {"capacity": {"storage": "2Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
        self.plane.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": "data"}, "spec": volume})
        self.plane.namespace(NAMESPACE)
        self.plane.namespace("edge")
        self.run(
            "kubectl",
            "create",
            "clusterrolebinding",
            "edge",
            "--clusterrole=cluster-admin",
            "--serviceaccount=edge:default",
        )

    def run(self, program: str, *arguments: str) -> str:
        """Run kubectl or helm as an administrator in the root of the repository, and return its output."""
        environment = {**os.environ, "KUBECONFIG": str(self.plane.kubeconfig)}
        command = [binary(program), *arguments]
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def apply(self, kind: str, name: str, spec: Any, namespace: str = NAMESPACE) -> None:
        """Create or update an object."""
        version = f"{_GROUPS[kind]}/v1" if kind in _GROUPS else "v1"
        resource = f"{kind.lower()}{'es' if kind.endswith('s') else 's'}"
        path = f"/{'apis' if kind in _GROUPS else 'api'}/{version}/namespaces/{namespace}/{resource}/{name}"
        document = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.plane.call("PATCH", f"{path}?fieldManager=test", document, kind="application/apply-patch+yaml")

    def start_traefik(self, *arguments: str) -> None:
        """Start the gateway, or restart it with other arguments."""
        labels = {"app.kubernetes.io/name": "traefik"}
        usual = ["--global.checknewversion=false", "--providers.kubernetesingress=true", "--log.level=INFO"]
        usual.append(f"--entrypoints.web.address=127.0.0.1:{GATEWAY_PORT}")
        container = {"name": "traefik", "image": "traefik:3", "args": [*usual, *arguments]}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
        spec = {"selector": {"matchLabels": labels}, "strategy": {"type": "Recreate"}, "template": template}
        self.apply("Deployment", "traefik", spec, "edge")

    def start_prometheus(self) -> str:
        """Start a Prometheus with a job for each application, and return its URL."""
        targets = self.plane.directory / "targets" / "pods.json"
        targets.parent.mkdir()
        threading.Thread(target=self._keep_targets, args=[targets], daemon=True).start()
        job = {"job_name": "pods", "file_sd_configs": [{"files": [str(targets)]}]}
        file = self.plane.directory / "prometheus.yml"
        file.write_text(json.dumps({"global": {"scrape_interval": "5s"}, "scrape_configs": [job]}))
        command = [binary("prometheus"), "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
        command.append("--web.listen-address=127.0.0.1:9090")
        subprocess.Popen(command, cwd=file.parent, stderr=subprocess.DEVNULL)
        return "http://127.0.0.1:9090"

    def add_application(self, name: str, replicas: int, kind: str = "Deployment") -> None:
        """Start pods on nodes of their own, with a Service and an Ingress. They declare a port that they do not use."""
        for number in range(NODES):
            self._add_node(f"{name}-node-{number}", pool=name)
        labels = {"app": name} | ({"iace.dev/serving": "yes"} if kind == "StatefulSet" else {})
        container = {"name": "web", "image": "web:1", "ports": [{"containerPort": 9100}]}
        container["resources"] = {"requests": {"cpu": "250m", "memory": "512Mi"}}
        pod = {"containers": [container], "nodeSelector": {"pool": name}, "tolerations": [{"key": "pool"}]}
        spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}}
        spec |= {"template": {"metadata": {"labels": labels}, "spec": pod}}
        self.apply(kind, name, spec | ({"podManagementPolicy": "Parallel"} if kind == "StatefulSet" else {}))
        self.apply("Service", name, {"selector": labels, "ports": [{"port": 80, "targetPort": POD_PORT}]})
        path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}}
        self.apply("Ingress", name, {"rules": [{"host": name, "http": {"paths": [path]}}]})

    def start_users(self, application: str, rate: float, seed: int) -> list[Result]:
        """Send so many requests a second from now on; returns the growing list of their results."""
        results: list[Result] = []
        asyncio.run_coroutine_threadsafe(send_requests(application, rate, seed, results), self._loop)
        return results

    def pods(self, application: str) -> list[RunningPod]:
        """The present and the deleted pods, the oldest first."""
        return [pod for pod in self.kubelet.pods.values() if pod.name.startswith(f"{application}-")]

    def iace(self, *arguments: str) -> str:
        """Run a command as `kubectl exec` would in IACE's pod, and return its output."""
        return self.kubelet.start_program("iace", list(arguments)).communicate()[0].decode()

    def state(self) -> Any:
        """IACE's status; empty while it does not answer."""
        try:
            (file,) = (self.plane.directory / "iace" / "data").rglob(OWNER_FILE)
            owner = json.loads(file.read_text())
            url = f"http://127.0.0.1:{owner['port']}/api/control/state"
            request = urllib.request.Request(url, headers={"Authorization": f"Bearer {owner['token']}"})
            with urllib.request.urlopen(request, timeout=60) as answer:
                return json.load(answer)["data"]
        except OSError, ValueError:
            return {}

    def events(self) -> list[Event]:
        """Those in IACE's journal."""
        (file,) = (self.plane.directory / "iace" / "data").rglob("journal.db")
        with closing(Journal(file, read_only=True)) as journal:
            return [entry.event for entry in journal.entries()]

    def until[T](self, reached: Callable[[], T]) -> T:
        """Wait for a condition; a failure shows the end of IACE's log."""
        log = self.plane.directory / "iace" / "log"

        def after_a_pause() -> T:  # each look costs the servers processor time
            time.sleep(1.0)
            return reached()

        return until(after_a_pause, lambda: log.read_text()[-5000:] if log.exists() else "IACE has not started", 180.0)

    def _keep_targets(self, file: Path) -> None:
        """List the applications' pods for Prometheus."""
        while True:
            labels = {
                pod.ip: {"job": pod.labels["app"], "namespace": NAMESPACE, "pod": pod.name}
                for pod in self.kubelet.pods.values()
                if pod.namespace == NAMESPACE and not pod.is_deleted.is_set()
            }
            new = file.with_suffix(".new")
            new.write_text(json.dumps([{"targets": [f"{ip}:{POD_PORT}"], "labels": labels[ip]} for ip in labels]))
            new.replace(file)
            time.sleep(2.0)

    def _add_node(self, name: str, pool: str) -> None:
        size = {"cpu": "16", "memory": "64Gi", "pods": "110"}
        status = {"capacity": size, "allocatable": size, "conditions": [{"type": "Ready", "status": "True"}]}
        status["addresses"] = [{"type": "InternalIP", "address": ADDRESS[0]}]
        status["daemonEndpoints"] = {"kubeletEndpoint": {"Port": ADDRESS[1]}}
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, "pool": pool}}
        spec = {"taints": [{"key": "pool", "effect": "NoSchedule"}] if pool else []}
        self.plane.call("POST", "/api/v1/nodes", {"metadata": metadata, "spec": spec, "status": status})
