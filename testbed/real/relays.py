"""A relay between a controller and HAProxy's socket, so that a test can act just before or after a command.

    with SocketRelay(tmp_path / "relay.sock", stack.socket) as relay:
        relay.before["weight 0"] = controller.kill

The relay listens at the first path. A planned call is made once, at the next command that contains the given text:
`before` HAProxy gets the command, which is then lost, or `after` HAProxy has carried it out, whose answer is then lost.
"""

import http.client
import json as jsonlib
import socket
import socketserver
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlencode

from testbed.real.real_servers import free_port
from testbed.real.served import Served

TIMEOUT_S = 30.0


class SocketRelay(Served):
    """A relay from one UNIX socket to another, for one command a connection; `with` opens and closes it.

    Args:
        path: where it listens; it has at most 107 bytes.
        target: HAProxy's socket.

    Attributes:
        path: as given.
        before, after: words of a command to what happens then.
        commands: all commands so far.
    """

    def __init__(self, path: Path, target: str) -> None:
        self.path = str(path)
        self.before: dict[str, Callable[[], None]] = {}
        self.after: dict[str, Callable[[], None]] = {}
        self.commands: list[str] = []
        relay = self

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                command = self.rfile.readline()
                relay.commands.append(command.decode())
                if _happens(relay.before, command):
                    return
                answer = ask_socket(target, command)
                if not _happens(relay.after, command):
                    self.wfile.write(answer)

        server = socketserver.ThreadingUnixStreamServer(self.path, Handler)
        server.handle_error = lambda *_: None  # a controller that was killed does not listen any more
        super().__init__(server)


def _happens(planned: dict[str, Callable[[], None]], command: bytes) -> bool:
    """Make the call that is planned for this command, and return whether there was one."""
    pattern = next((pattern for pattern in planned if pattern.encode() in command), None)
    if pattern is None:
        return False
    planned.pop(pattern)()
    return True


def ask_socket(target: str, command: bytes) -> bytes:
    """Send one command to a UNIX socket, and return the answer."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT_S)
        connection.connect(target)
        connection.sendall(command)
        return b"".join(iter(lambda: connection.recv(65536), b""))


class TcpRelay:
    """Relays connections on `port` to another port while `with` is entered.

    `cut` closes all connections and refuses new ones; `hold` accepts connections but delivers nothing, like a proxy
    whose network drops packets; `heal` ends both.
    """

    def __init__(self, target_port):
        self.port, self._target = free_port(), target_port
        self._open, self._pairs = threading.Event(), []
        self._refusing = self._stopped = False
        self._open.set()

    def __enter__(self):
        self._server = socket.create_server(("127.0.0.1", self.port))
        self._thread = threading.Thread(target=self._accept)
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stopped = True
        self._open.set()
        with suppress(OSError):
            socket.create_connection(("127.0.0.1", self.port), timeout=1).close()
        self._thread.join()
        self._server.close()
        self._end_all()

    def cut(self):
        self._refusing = True
        self._end_all()

    def hold(self):
        self._open.clear()

    def heal(self):
        self._refusing = False
        self._open.set()

    def _accept(self):
        while not self._stopped:
            client, _ = self._server.accept()
            try:
                if self._refusing or self._stopped:
                    raise ConnectionRefusedError
                server = socket.create_connection(("127.0.0.1", self._target), timeout=5)
            except OSError:
                client.close()
                continue
            server.settimeout(None)
            self._pairs.append((client, server))
            for source, sink in ((client, server), (server, client)):
                threading.Thread(target=self._pass_on, args=(source, sink), daemon=True).start()

    def _pass_on(self, source, sink):
        with suppress(OSError):
            while data := source.recv(65536):
                self._open.wait()
                sink.sendall(data)
        for end in (source, sink):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def _end_all(self):
        pairs, self._pairs = self._pairs, []
        for end in (end for pair in pairs for end in pair):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()


WAIT_S = 60.0


class SocketClient:
    """Sends requests to `server`, a running `ApiServer`, each over a new connection."""

    def __init__(self, server):
        self._server = server._server

    def get(self, path, **options):
        return self.open(path, method="GET", **options)

    def head(self, path, **options):
        return self.open(path, method="HEAD", **options)

    def post(self, path, **options):
        return self.open(path, method="POST", **options)

    def delete(self, path, **options):
        return self.open(path, method="DELETE", **options)

    def options(self, path, **options):
        return self.open(path, method="OPTIONS", **options)

    def open(self, path, *, method, json=None, data=None, content_type=None, headers=None, peer=None):
        """Send a request and return the answer; `peer` is the client address that the server sees."""
        if json is not None:
            data, content_type = jsonlib.dumps(json).encode(), "application/json"
        elif isinstance(data, dict):
            data, content_type = urlencode(data).encode(), "application/x-www-form-urlencoded"
        typed = {"Content-Type": content_type} if content_type else {}
        self._server.fix_addr = lambda address: address if peer is None else (peer, address[1])
        connection = http.client.HTTPConnection("127.0.0.1", self._server.port, timeout=WAIT_S)
        try:
            connection.request(method, path, body=data, headers={**typed, **(headers or {})})
            response = connection.getresponse()
            return answered(path, response, response.read())
        finally:
            connection.close()


def answered(path, response, body):
    """The answer, with the attributes of Flask's own client."""
    content_type = response.headers.get("Content-Type", "")
    return SimpleNamespace(
        path=path,
        status_code=response.status,
        headers=response.headers,
        data=body,
        text=body.decode(),
        content_type=content_type,
        mimetype=content_type.partition(";")[0],
        get_json=lambda: jsonlib.loads(body),
    )
