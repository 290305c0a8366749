"""Three web servers behind a real Traefik, as a stage of `test_balancer_contract.py`."""

import http.server
import json
import re
import shutil
import socket
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partialmethod
from pathlib import Path
from typing import Self

import pytest

from controller.balancers.traefik import TraefikKind
from controller.balancers.traefik.drain import Traefik
from testbed.real import real_servers
from testbed.real.haproxy_server import WebServer, gets_requests
from testbed.real.served import ServedHttp
from testbed.real.waiting import until

SERVICE = "shop"
FILE = """\
http:
  routers:
    shop: {{rule: PathPrefix(`/`), service: shop, entryPoints: [web]}}
  services:
    shop:
      loadBalancer:
        healthCheck: {{path: /health, interval: 500ms}}
        servers:
{servers}"""


class TraefikServer(real_servers.Daemon):
    """A Traefik that watches `file`, with its API at `url`, and clients' requests at `front`."""

    def __init__(self, directory: Path) -> None:
        super().__init__("traefik", directory, "/api/version")
        self.file = directory / "shop.yml"
        self._front = real_servers.free_port()
        self.front = f"http://127.0.0.1:{self._front}"

    def command(self) -> list[str]:
        return [
            real_servers.binary("traefik"),
            f"--entryPoints.traefik.address=127.0.0.1:{self.port}",
            f"--entryPoints.web.address=127.0.0.1:{self._front}",
            "--api.insecure=true",
            f"--providers.file.filename={self.file}",
            "--providers.providersThrottleDuration=10ms",
            "--global.checkNewVersion=false",
            "--global.sendAnonymousUsage=false",
        ]

    def weights(self) -> dict[str, int]:
        """The weight of each server that Traefik has loaded, by its URL."""
        servers = self._service().get("loadBalancer", {}).get("servers") or ()
        return {server["url"]: server.get("weight", 1) for server in servers}

    def status(self) -> dict[str, str]:
        """Whether each server is "UP" or "DOWN", by its URL."""
        return self._service().get("serverStatus") or {}

    def _service(self) -> dict:
        with suppress(urllib.error.HTTPError):  # before it has loaded the file
            return json.loads(self.get(f"/api/http/services/{SERVICE}@file"))
        return {}


class TraefikStage:
    """`with` starts and ends all of it."""

    keeps_marks = True

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self._web = {web.address: web for web in (self._stack.enter_context(WebServer()) for _ in range(3))}
        self.nodes = tuple(self._web)
        self.traefik = TraefikServer(self._directory / "traefik")
        listed = (f"          - url: http://{node}\n" for node in self.nodes)
        self.traefik.file.write_text(FILE.format(servers="".join(listed)))
        self._stack.enter_context(self.traefik)
        until(self.traefik.weights)
        self.users_url = self.traefik.front
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def actuator(self) -> Traefik:
        return self._at(self.traefik.url)

    def serves(self, node: str) -> bool:
        return gets_requests(self._web[node], 2 * len(self.nodes), self.traefik.front)  # they take turns

    def set_healthy(self, node: str, *, healthy: bool) -> None:
        """Let the node pass or fail its health check, and wait until Traefik has noticed if the node is in its list."""
        self._web[node].set_healthy(healthy=healthy)
        url = f"http://{node}"
        until(lambda: self.traefik.status().get(url) in {None, "UP" if healthy else "DOWN"})

    delay_return = partialmethod(set_healthy, healthy=False)
    end_delay = partialmethod(set_healthy, healthy=True)

    def reload(self) -> None:
        """Change another part of the file."""
        self._edit(r"\A", "# reloaded\ntls: {options: {default: {minVersion: VersionTLS12}}}\n")
        until(lambda: "default" in self.traefik.get("/api/rawdata"))

    def stored(self) -> str:
        return self.traefik.file.read_text()

    def kind(self) -> TraefikKind:
        return TraefikKind(api=self.traefik.url, file=self.traefik.file, service=SERVICE)

    @contextmanager
    def unfinished_edit(self) -> Iterator[None]:
        """Save a file that is no YAML yet."""
        self._edit(r"\Z", "unfinished")
        yield
        self._edit(r"unfinished\Z", "")

    def restart(self) -> None:
        self.traefik.stop()
        self.traefik.start()
        until(self.traefik.weights)

    def weights(self) -> list[int]:
        weights = self.traefik.weights()
        return [weights.get(f"http://{node}", 0) for node in self.nodes]

    def weigh_manually(self, node: str, weight: int) -> None:
        """Change the number, and leave any comment behind it."""
        url = f"http://{node}"
        self._edit(rf"( +- url: {url}\n)(?: +weight: \d+(.*)\n)?", rf"\g<1>            weight: {weight}\g<2>\n")
        until(lambda: self.traefik.weights().get(url) == weight)

    def drain_manually(self, node: str) -> None:
        """Set the weight to 0; a server that IACE has commented out stays so, without its mark."""
        url = f"http://{node}"
        self._edit(rf"( +- url: {url}\n)( +weight:.*\n)?", r"\g<1>            weight: 0  # new disks\n")
        self._edit(rf" +# iace/.*\n( +#\|- url: {url}\n)", r"\g<1>")
        until(lambda: not self.traefik.weights().get(url))

    def enable_manually(self, node: str) -> None:
        url = f"http://{node}"
        self._edit(rf"( +)(?:#\|)?(- url: {url}\n)( +weight:.*\n)?", r"\g<1>\g<2>")
        until(lambda: self.traefik.weights().get(url) == 1)

    def make_sticky(self) -> None:
        """Let clients stay with their server, by a cookie."""
        self._edit(r"( +)servers:", r"\1sticky: {cookie: {}}\n\g<0>")

    def forbidden(self) -> Traefik:
        folder = self._directory / "forbidden"
        (folder / f".{self.traefik.file.name}.iace").mkdir(parents=True, exist_ok=True)  # where the new file would go
        return self._at(self.traefik.url, shutil.copy(self.traefik.file, folder))

    def away(self) -> Traefik:
        return self._at(f"http://127.0.0.1:{real_servers.free_port()}")

    def hanging(self) -> Traefik:
        listening = self._stack.enter_context(socket.socket())
        listening.bind(("127.0.0.1", 0))
        listening.listen()  # the kernel accepts connections and requests, but no process reads them
        return self._at(f"http://127.0.0.1:{listening.getsockname()[1]}")

    def cut(self, requests: int) -> Traefik:
        traefik, left = self.traefik, iter(range(requests))

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if next(left, None) is not None:
                    body = traefik.get(self.path).encode()
                    self.send_response(200)
                    self.send_header("Content-Length", str(len(body)))
                    self.end_headers()
                    self.wfile.write(body)

        return self._at(self._stack.enter_context(ServedHttp(Handler)).url)

    def _at(self, url: str, file: str | Path | None = None) -> Traefik:
        balancer = Traefik(url, Path(file or self.traefik.file), SERVICE)
        self._stack.callback(balancer.close)
        return balancer

    def _edit(self, pattern: str, replacement: str) -> None:
        """Change the file as editors do, since Traefik would load a file that is half written."""
        new = self.traefik.file.with_suffix(".new")
        new.write_text(re.sub(pattern, replacement, self.traefik.file.read_text()))
        new.replace(self.traefik.file)


STAGES = [pytest.param(TraefikStage, marks=pytest.mark.proof)]
