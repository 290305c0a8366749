"""Web servers with faults behind a real nginx, with clients and `iace govern --nginx`."""

import dataclasses
import json
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from testbed.real.child_process import ChildProcess
from testbed.real.fleet_governor import iace_environment
from testbed.real.fleet_servers import Fault
from testbed.real.nginx_stage import NginxServer
from testbed.real.real_servers import free_port
from testbed.real.waiting import until


class NginxFleet:
    """The upstream `shop` with servers s1, s2 and so on; `running` ends it, and nothing runs longer than `seconds`."""

    def __init__(
        self, directory: Path, running: ExitStack, *, build: str, servers: int, rate: float, seconds: float
    ) -> None:
        self.directory, self._running, self._port, self._seconds = directory, running, free_port(), seconds
        self._start("fleet_servers.py", f"--port={self._port}", f"shop={servers}")
        self.addresses = until(lambda: self._order({}))["shop"]
        lines = "".join(f"    server {address};\n" for address in self.addresses.values())
        self.nginx = NginxServer(directory / "nginx", f"upstream shop {{\n{lines}}}\n", build=build)
        running.enter_context(self.nginx)
        self.flags = [f"--nginx={self.nginx.config}"]  # none if an iace.toml names it
        self._start("fleet_load.py", f"--record={directory / 'load.txt'}", f"shop=127.0.0.1:{self.nginx.port}={rate}")

    def govern(self, name: str = "iace", settings: Mapping[str, object] | None = None) -> ChildProcess:
        """Start an IACE in a folder of this name, and wait until it governs."""
        command = [sys.executable, "-m", "controller", "govern", *self.flags, "--no-api"]
        environment = iace_environment(settings or {})
        output = self.directory / name / "output"
        iace = ChildProcess(
            command, output.parent, lambda: "GOVERNING" in output.read_text(), self._seconds, environment
        )
        self._running.callback(self.iace, "release", "--all", folder=name)
        self._running.callback(iace.stop)
        iace.start()
        return iace

    def iace(self, *arguments: str, folder: str = "") -> subprocess.CompletedProcess[str]:
        """Run another command for this nginx."""
        command = [sys.executable, "-m", "controller", *arguments, *self.flags]
        options = {"cwd": self.directory / folder, "env": iace_environment({}), "stdin": subprocess.DEVNULL}
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=self._seconds, **options)

    def suffer(self, server: str, fault: Fault) -> None:
        """Give a server this fault from now on."""
        self._order({"fleet": "shop", "server": server, "fault": dataclasses.asdict(fault)})

    def drained(self) -> list[str]:
        """The servers that are `down` in the file."""
        text = self.nginx.upstreams.read_text()
        lines = {line.split()[1].rstrip(";"): line for line in text.splitlines() if line.startswith("    server")}
        return [name for name, address in self.addresses.items() if " down" in lines[address]]

    def _order(self, order: Mapping[str, object]) -> dict[str, dict[str, str]]:
        try:
            with socket.create_connection(("127.0.0.1", self._port)) as connection, connection.makefile() as answers:
                connection.sendall(f"{json.dumps(order)}\n".encode())
                return json.loads(answers.readline())
        except ConnectionRefusedError:
            return {}

    def _start(self, program: str, *arguments: str) -> None:
        command = [sys.executable, Path(__file__).with_name(program), f"--seconds={self._seconds}", *arguments]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        self._running.callback(process.wait)
        self._running.callback(process.terminate)
