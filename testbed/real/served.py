"""Base class of the tests' small servers: serves in a separate thread until the end of `with`."""

import http.server
import json
import selectors
import socket
import socketserver
import threading
import urllib.parse
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Self


class Served:
    """`with` starts the server in a thread, and ends both."""

    def __init__(self, server: socketserver.BaseServer) -> None:
        self._server = server
        self._thread = threading.Thread(target=self._serve)

    def __enter__(self) -> Self:
        self._stop_reader, self._stop_writer = socket.socketpair()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_writer.close()
        self._thread.join()
        self._server.server_close()

    def _serve(self) -> None:
        """Sleep until a connection or the end comes. `serve_forever` would poll, in each of dozens of servers."""
        self._server.timeout = 0
        with self._stop_reader, selectors.PollSelector() as selector:
            for source in (self._server, self._stop_reader):
                selector.register(source, selectors.EVENT_READ)
            while all(key.fileobj is self._server for key, _ in selector.select()):
                self._server.handle_request()


class ServedHttp(Served):
    """Answers with `handler`, each request in a separate thread and without logging; `at` is a loopback address.

    Attributes:
        address: host and port.
        url: the same as a URL, without a trailing slash.
    """

    def __init__(
        self, handler: type[http.server.BaseHTTPRequestHandler], at: tuple[str, int] = ("127.0.0.1", 0)
    ) -> None:
        quiet = type("Quiet", (handler,), {"log_message": lambda *_: None})
        server = http.server.ThreadingHTTPServer(at, quiet)
        server.daemon_threads = True  # an open connection does not delay the end
        super().__init__(server)
        self.address = f"{at[0]}:{server.server_port}"
        self.url = f"http://{self.address}"


@contextmanager
def served_qecs(nodes=10, *, clusters=None, seed=3, interval_s=1.0, allow_faults=True, live=False, patient=False):
    """A server with `.url` and `.host`; it ticks by `host.tick()` alone unless it is `live`.

    A `patient` one ticks whenever a controller asks for new ticks, and so waits for a controller that is slow. It
    therefore announces no rate, which phase I would compare with the speed of the machine.
    """
    # Flask takes a while to import; only tests that serve should pay for it.
    from flask import request  # noqa: PLC0415

    from controller.runtime.http_server import StrictServer  # noqa: PLC0415
    from qecs.cluster import Cluster  # noqa: PLC0415
    from qecs.host import ClusterHost  # noqa: PLC0415
    from qecs.routes import create_app  # noqa: PLC0415

    host = ClusterHost(Cluster(nodes, clusters=clusters, seed=seed), interval_s=interval_s, allow_faults=allow_faults)
    host.tick()
    app = create_app(host)
    if patient:

        @app.before_request
        def tick():
            if request.path == "/observations":
                host.tick()

        @app.after_request
        def announce_no_rate(answer):
            if request.path == "/capabilities" and answer.status_code == 200:
                answer.set_data(json.dumps({**answer.json, "interval_s": 0.0}))
            return answer

    server = StrictServer(app, address="127.0.0.1", port=0)
    thread = threading.Thread(target=server.run)
    thread.start()
    if live:
        host.start()
    try:
        yield SimpleNamespace(host=host, url=f"http://127.0.0.1:{server.port}")
    finally:
        host.stop()
        server.stop()
        thread.join()


class AnswersServer(ServedHttp):
    """Answers every request at `url` with `status`, `headers` and `body`; `with` starts it.

    Attributes:
        body: bytes, or an object that is sent as JSON.
        asked: path and form data of each request.
    """

    def __init__(self):
        self.status, self.headers, self.body, self.asked = 200, {"Content-Type": "application/json"}, {}, []
        server = self

        class Handler(http.server.BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self):
                form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
                server.asked.append((self.path, dict(urllib.parse.parse_qsl(form)), dict(self.headers)))
                body = server.body if isinstance(server.body, bytes) else json.dumps(server.body).encode()
                self.send_response(server.status)
                for name, value in server.headers.items():
                    self.send_header(name, value)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def do_GET(self):
                self.do_POST()

        super().__init__(Handler)
