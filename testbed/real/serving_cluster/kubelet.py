"""Stands in for the kubelets of all nodes: runs each scheduled pod by the name of its image, and serves its log."""

import asyncio
import http.server
import itertools
import json
import os
import ssl
import subprocess
import sys
import threading
import time
import urllib.request
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from testbed.real.control_plane import ApiError, ControlPlane
from testbed.real.real_servers import binary
from testbed.real.serving_cluster.traffic import Fault, PodServer

ADDRESS = ("10.240.0.1", 10250)
START_S = 5.0  # until a server is ready
STOP_S = 4.0  # for which it still answers after its deletion, as with a preStop hook


@dataclass
class RunningPod:
    """A pod that was scheduled.

    Attributes:
        document: its latest version.
        lost_labels: those that it has lacked at any time.
    """

    document: Any
    ip: str
    lost_labels: set[str] = field(default_factory=set)
    is_deleted: threading.Event = field(default_factory=threading.Event)

    @property
    def name(self) -> str:
        return self.document["metadata"]["name"]

    @property
    def namespace(self) -> str:
        return self.document["metadata"]["namespace"]

    @property
    def node(self) -> str:
        return self.document["spec"]["nodeName"]

    @property
    def labels(self) -> dict[str, str]:
        return self.document["metadata"]["labels"]

    @property
    def path(self) -> str:
        return f"/api/v1/namespaces/{self.namespace}/pods/{self.name}"


class Kubelet:
    """Runs until its process ends.

    Attributes:
        pods: all that were ever scheduled, by uid.
        faults: by the name of a pod or a node.
        logs: the time and text of each line, by pod.
    """

    def __init__(self, plane: ControlPlane, loop: asyncio.AbstractEventLoop) -> None:
        self.pods: dict[str, RunningPod] = {}
        self.faults: dict[str, Fault] = {}
        self.logs = defaultdict[str, list[tuple[datetime, bytes]]](list)
        self._plane = plane
        self._loop = loop
        self._addresses = (f"10.244.{number // 200}.{number % 200 + 2}" for number in itertools.count())
        for work in (self._watch, self._serve_logs):
            threading.Thread(target=work, daemon=True).start()

    def start_program(self, program: str, arguments: list[str], directory: Path | None = None) -> subprocess.Popen:
        """Start "iace" or "traefik" with the files and the account of its latest pod."""
        home = self._plane.directory / program
        command = [sys.executable, "-m", "controller"] if program == "iace" else [binary(program)]
        command += [argument.replace("/etc/iace", str(home)) for argument in arguments]
        environment = {"PATH": os.environ["PATH"], "HOME": str(home), "KUBECONFIG": str(home / "kubeconfig")}
        environment |= {"PYTHONUNBUFFERED": "1", "COLUMNS": "500"}
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(command, cwd=directory or home / "data", env=environment, **output)

    def _watch(self) -> None:
        headers = {"Authorization": f"Bearer {self._plane.token}"}
        url = f"{self._plane.url}/api/v1/pods?watch=true&resourceVersion=0"
        trust = ssl.create_default_context(cafile=self._plane.authority)
        while True:  # the server may end a watch with an error
            with (
                suppress(OSError),
                urllib.request.urlopen(urllib.request.Request(url, headers=headers), context=trust) as lines,
            ):
                for document in (json.loads(line)["object"] for line in lines):
                    if document.get("spec", {}).get("nodeName"):
                        self._update(document)
            time.sleep(1.0)

    def _update(self, document: Any) -> None:
        metadata = document["metadata"]
        pod = self.pods.get(metadata["uid"])
        if pod is None:
            pod = RunningPod(document, next(self._addresses))
            self.pods = {**self.pods, metadata["uid"]: pod}
            threading.Thread(target=self._run, args=[pod], daemon=True).start()
        pod.lost_labels |= pod.labels.keys() - metadata["labels"].keys()
        pod.document = document
        if "deletionTimestamp" in metadata:
            pod.is_deleted.set()

    def _run(self, pod: RunningPod) -> None:
        program = pod.document["spec"]["containers"][0]["image"].rpartition("/")[2].partition(":")[0]
        with suppress(ApiError):  # its account or its ConfigMap was deleted
            if program in ("iace", "traefik"):
                self._run_program(pod, program)
            else:
                self._run_server(pod)
        pod.is_deleted.wait()
        with suppress(ApiError):
            self._plane.call("DELETE", pod.path, {"gracePeriodSeconds": 0})

    def _run_server(self, pod: RunningPod) -> None:
        server = PodServer(pod.ip, lambda: self.faults.get(pod.name) or self.faults.get(pod.node))
        serving = asyncio.run_coroutine_threadsafe(server.run(), self._loop)
        self._report(pod, is_ready=False)
        if not pod.is_deleted.wait(START_S):
            self._report(pod, is_ready=True)
        pod.is_deleted.wait()
        time.sleep(STOP_S)
        serving.cancel()

    def _run_program(self, pod: RunningPod, program: str) -> None:
        spec = pod.document["spec"]
        home = self._plane.directory / program
        (home / "data").mkdir(parents=True, exist_ok=True)
        new = home / pod.name
        self._plane.write_kubeconfig(new, self._plane.account_token(pod.namespace, spec["serviceAccountName"]))
        new.replace(home / "kubeconfig")
        for config in filter(None, (volume.get("configMap") for volume in spec["volumes"])):
            files = self._plane.call("GET", f"/api/v1/namespaces/{pod.namespace}/configmaps/{config['name']}")["data"]
            for name, text in files.items():
                new.write_text(text)
                new.replace(home / name)
        is_job = spec["restartPolicy"] == "Never"
        process = self.start_program(program, spec["containers"][0]["args"], home if is_job else None)
        threading.Thread(target=self._keep_log, args=[pod, process, home / "log"], daemon=True).start()
        self._report(pod, is_ready=True)
        if not is_job:
            pod.is_deleted.wait()
            process.terminate()
        self._report(pod, is_ready=False, phase="Failed" if process.wait() else "Succeeded")

    def _keep_log(self, pod: RunningPod, process: subprocess.Popen, copy: Path) -> None:
        with copy.open("ab", buffering=0) as file:
            for line in process.stdout:
                self.logs[pod.name].append((datetime.now(UTC), line))
                file.write(line)

    def _report(self, pod: RunningPod, *, is_ready: bool, phase: str = "Running") -> None:
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": f"{datetime.now(UTC):%FT%TZ}"}
        status = {"phase": phase, "podIP": pod.ip, "podIPs": [{"ip": pod.ip}], "conditions": [ready]}
        self._plane.call("PATCH", f"{pod.path}/status", {"status": status}, kind="application/merge-patch+json")

    def _serve_logs(self) -> None:
        logs = self.logs

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                url = urlsplit(self.path)
                query = dict(parse_qsl(url.query))
                lines = logs[url.path.split("/")[3]]
                since = datetime.fromisoformat(query.get("sinceTime", "2000-01-01T00:00:00Z"))
                position = max(0, len(lines) - int(query["tailLines"]))
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")
                with suppress(OSError):
                    while True:
                        new = lines[position:]
                        position += len(new)
                        self.wfile.write(
                            b"".join(f"{at:%FT%T.%fZ} ".encode() + text for at, text in new if at >= since)
                        )
                        time.sleep(0.2)

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self._plane.authority, self._plane.authority.with_suffix(".key"))
        server = http.server.ThreadingHTTPServer(ADDRESS, Handler)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.serve_forever()
