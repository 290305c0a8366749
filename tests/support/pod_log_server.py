"""A fake Kubernetes API server that also has the route of pods' logs, with the parameters of the kubelet."""

import threading
import time
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime
from urllib.parse import parse_qsl, urlsplit

from testbed.real.kubernetes_server import EVERYTHING, KubernetesServer

INGRESS = {"app": "ingress"}


class PodLogServer(KubernetesServer):
    """`write` adds lines to the log of a pod.

    Attributes:
        followed: the pod and the query of each request for a log.
        may_read_logs: whether the caller has that right.
    """

    def __init__(self, *pods):
        super().__init__(*pods)
        self.followed, self.may_read_logs = [], True
        self._logs = defaultdict(list)  # the time in ns and the text of each line
        self._grown, self._connections = threading.Condition(), 0

    def write(self, pod, lines, at_ns=None):
        """Append lines, all with the same time."""
        with self._grown:
            self._logs[pod] += [(at_ns or time.time_ns(), line) for line in lines]
            self._grown.notify_all()

    def break_connections(self):
        """Cut off all open logs in the middle of a line."""
        with self._grown:
            self._connections += 1
            self._grown.notify_all()

    def __exit__(self, *details):
        self.break_connections()
        super().__exit__(*details)

    def _rights(self, _request):
        return EVERYTHING

    def _handle(self, request):
        url = urlsplit(request.path)
        if not url.path.endswith("/log"):
            super()._handle(request)
        elif self.may_read_logs:
            with suppress(OSError):
                self._follow(request, url.path.split("/")[-2], dict(parse_qsl(url.query)))
        else:
            body = b'{"kind": "Status", "message": "cannot get resource \\"pods/log\\""}'
            request.send_response(403)
            request.send_header("Content-Length", str(len(body)))
            request.end_headers()
            request.wfile.write(body)

    def _follow(self, request, pod, query):
        request.close_connection, log = True, self._logs[pod]
        since_ns = int(datetime.fromisoformat(query["sinceTime"]).timestamp()) * 10**9 if "sinceTime" in query else 0
        with self._grown:
            sent, connections = max(0, len(log) - int(query["tailLines"])), self._connections
            self.followed.append((pod, query))
        request.send_response(200)
        request.send_header("Transfer-Encoding", "chunked")
        request.end_headers()
        while True:
            with self._grown:
                self._grown.wait_for(lambda sent=sent: len(log) > sent or connections != self._connections)
                lines, sent, is_broken = log[sent:], len(log), connections != self._connections
            text = "".join(f"{_written(at_ns)} {line}\n" for at_ns, line in lines if at_ns >= since_ns).encode()
            if is_broken:
                request.wfile.write(b"400\r\n2026-01-01T00:00:00.0Z cut o")
                return
            if text:
                request.wfile.write(b"%x\r\n%b\r\n" % (len(text), text))


def _written(at_ns):
    second = datetime.fromtimestamp(at_ns // 10**9, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    return f"{second}.{at_ns % 10**9:09d}".rstrip("0").removesuffix(".") + "Z"
