"""Three web servers behind a real nginx, Debian's or conda-forge's, as a stage of `test_balancer_contract.py`."""

import itertools
import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Self
from unittest import mock

import pytest

from controller.balancers.nginx import NginxKind, reload
from controller.balancers.nginx.drain import Nginx
from controller.balancers.nginx.master import Master, Process
from metrics.errors import PlantUnavailableError
from testbed.real import real_servers
from testbed.real.haproxy_server import WebServer, gets_requests
from testbed.real.waiting import until

_CONDA = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "iace-ci" / "programs"
PROGRAMS = {"debian": Path("/usr/sbin/nginx"), "conda-forge": _CONDA / "sbin" / "nginx"}
LOG_FORMAT = '$remote_addr [$msec] "$request" $status $request_time "$proxy_host" "$upstream_addr" "$upstream_status" "$upstream_response_time"'  # noqa: E501 - one format
MAIN = """\
{main}
daemon off;
worker_processes {workers};
pid nginx.pid;
error_log error.log;
events {{ worker_connections 1024; }}
http {{
  log_format timed '{log_format}';
  access_log access.log timed;
  client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
  uwsgi_temp_path uwsgi; scgi_temp_path scgi;
  include conf.d/*.conf;
  server {{
    listen 127.0.0.1:{port};
    location = /ready {{ access_log off; return 200; }}
    location / {{ proxy_pass http://shop; }}
  }}
}}
"""


class NginxServer(real_servers.Daemon):
    """An nginx with the main file `config`, whose requests go to the upstream `shop` in the file `upstreams`.

    Tests may change both files before they start it. All of its paths are in its own directory.
    """

    def __init__(self, directory: Path, upstreams: str, *, build: str = "debian", workers: int = 1) -> None:
        super().__init__("nginx", directory, "/ready")
        self.program = real_servers.binary(str(PROGRAMS[build]))
        self.config, self.upstreams = directory / "etc" / "nginx.conf", directory / "etc" / "conf.d" / "shop.conf"
        self.upstreams.parent.mkdir(parents=True)
        self.upstreams.write_bytes(upstreams.encode(errors="surrogateescape"))
        user = "user root root;" if os.geteuid() == 0 else ""  # its own user could not enter a private directory
        self.config.write_text(MAIN.format(main=user, workers=workers, log_format=LOG_FORMAT, port=self.port))

    def command(self) -> list[str]:
        return [self.program, "-p", str(self.directory), "-c", str(self.config), "-e", "error.log"]

    @property
    def pid(self) -> int:
        """That of its master."""
        return self._process.pid

    def workers(self) -> set[int]:
        """The processes that accept connections."""
        pids = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()
        children = filter(None, (Process.read(int(pid)) for pid in pids))
        return {child.pid for child in children if child.title == "nginx: worker process"}

    def reload(self) -> None:
        """Reload it as an operator would, and wait until only new workers accept connections."""
        before = self.workers()
        os.kill(self.pid, signal.SIGHUP)
        until(lambda: (workers := self.workers()) and workers.isdisjoint(before))

    def edit(self, pattern: str, replacement: str, file: Path | None = None) -> None:
        """Change the file with the upstreams or another one, without a reload."""
        file = file or self.upstreams
        file.write_text(re.sub(pattern, replacement, file.read_text()))

    def kind(self, **settings: object) -> NginxKind:
        """IACE's settings for it."""
        return NginxKind(nginx_conf=self.config, **settings)


class NginxStage:
    """`with` starts and ends all of it."""

    keeps_marks = True
    build = "debian"

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self.web = {web.address: web for web in (self._stack.enter_context(WebServer()) for _ in range(3))}
        self.nodes = tuple(self.web)
        lines = "".join(f"  server {node} max_fails=0; # rack 4\n" for node in self.nodes)
        self.nginx = NginxServer(self._directory / "nginx", f"upstream shop {{\n{lines}}}\n", build=self.build)
        self._stack.enter_context(self.nginx)
        self.users_url = f"{self.nginx.url}/"
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def kind(self) -> NginxKind:
        return self.nginx.kind(upstream="shop", reloads_max=1000)

    def actuator(self) -> Nginx:
        return self.kind().make_actuator()

    def keeper(self):
        return self.kind().make_lease_keeper()

    def serves(self, node: str) -> bool:
        return gets_requests(self.web[node], sum(self.weights()), self.users_url)  # they take turns

    def stored(self) -> str:
        return self.nginx.upstreams.read_text()

    def reload(self) -> None:
        self.nginx.reload()

    def restart(self) -> None:
        self.nginx.stop()
        self.nginx.start()

    @contextmanager
    def unfinished_edit(self) -> Iterator[None]:
        self.nginx.edit(r"\Z", "unfinished", self.nginx.config)
        yield
        self.nginx.edit(r"unfinished\Z", "", self.nginx.config)

    def weights(self) -> list[int]:
        lines = self.stored().splitlines()[1:-1]
        return [int([*re.findall(r" weight=(\d+)", line.partition(";")[0]), 1][0]) for line in lines]

    def weigh_manually(self, node: str, weight: int) -> None:
        self.nginx.edit(rf"({node} max_fails=0)[^;]*", rf"\g<1> weight={weight}")
        self.reload()

    def drain_manually(self, node: str) -> None:
        self.nginx.edit(rf"{node} .*", f"{node} down max_fails=0; # new disks")
        self.reload()

    def enable_manually(self, node: str) -> None:
        self.nginx.edit(rf"({node}[^;]*) down", r"\g<1>")
        self.reload()

    def forbidden(self) -> Nginx:
        @contextmanager
        def unwritable() -> Iterator[None]:
            obstacle = self.nginx.upstreams.with_name(".shop.conf.iace")  # where the new file would go
            obstacle.mkdir()
            try:
                yield
            finally:
                obstacle.rmdir()

        self.actuator().complete(frozenset(), 60.0)  # records the files, as the obstacle changes their folder
        return _During(self.actuator(), unwritable)

    def away(self) -> Nginx:
        return NginxServer(self._directory / "stopped", self.stored()).kind(upstream="shop").make_actuator()

    def hanging(self) -> Nginx:
        @contextmanager
        def suspended() -> Iterator[None]:
            os.kill(self.nginx.pid, signal.SIGSTOP)
            try:
                until(lambda: Process.read(self.nginx.pid).state == "T")
                yield
            finally:
                os.kill(self.nginx.pid, signal.SIGCONT)

        return _During(self.actuator(), suspended)

    def cut(self, requests: int) -> Nginx:
        """The controller is killed after it has written the file, tested it, or sent the signal."""
        steps = itertools.count()

        def then_killed(function: Callable) -> Callable:
            def call(*arguments: object) -> object:
                result = function(*arguments)
                if next(steps) == requests:
                    raise _Killed
                return result

            return call

        @contextmanager
        def killed() -> Iterator[None]:
            with ExitStack() as patches:
                for owner, name in ((reload, "replace_files"), (Master, "test"), (Master, "reload")):
                    patches.enter_context(mock.patch.object(owner, name, then_killed(getattr(owner, name))))
                try:
                    yield
                except _Killed:
                    raise PlantUnavailableError("killed") from None

        return _During(self.actuator(), killed)


class NewerNginxStage(NginxStage):
    build = "conda-forge"


class _Killed(BaseException):
    """No handler of the product sees it."""


class _During:
    """An actuator each of whose calls happens within a context."""

    def __init__(self, actuator: Nginx, context: Callable[[], AbstractContextManager]) -> None:
        self._actuator, self._context = actuator, context

    def __getattr__(self, name: str) -> Callable:
        def call(*arguments: object) -> object:
            with self._context():
                return getattr(self._actuator, name)(*arguments)

        return call


STAGES = [
    pytest.param(stage, marks=pytest.mark.proof, id=f"nginx-{stage.build}") for stage in (NginxStage, NewerNginxStage)
]
