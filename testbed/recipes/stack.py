"""Defines what the stacks of all recipes share: their processes, their Prometheus, and their daemon."""

import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean
from typing import ClassVar, Self

from testbed.real.child_process import ChildProcess, answers, find_program
from testbed.real.real_servers import free_port
from testbed.real.unit_sandbox import ACCOUNT, read_settings, sandbox_command
from testbed.repository import ROOT

RECIPES = ROOT / "examples" / "recipes"
PROGRAM_ACCOUNT = ACCOUNT + 1  # its user and group id
_PROGRAM_UNIT = f"User={PROGRAM_ACCOUNT}\nUMask=0022\nProtectHome=yes\nPrivateTmp=yes\nSystemCallFilter=@system-service"
IACE = str(Path(sys.executable).with_name("iace"))
LIFE_S = 3 * 3600
WINDOW_SCRAPES = 4
JUDGED_S = 10.0  # the length of the times over which the clients' records are judged


class Stack(ExitStack):
    """One program with its clients, which run inside `with`. Times are Unix times.

    Args:
        directory: for the files of all processes.
        under_unit: runs IACE with the account and the restrictions of the shipped unit, and the program as another
            account. This needs root.

    Attributes:
        state: IACE's working directory, with its `iace.toml`.
        recipe: the name of its file.
        programs: those that must be installed.
        owners_value: of its parameter; it suits the load before the trouble.
        fixed_values: among which the best one for the trouble is.
        is_troubled: set it to begin the trouble.
    """

    recipe: ClassVar[str]
    programs: ClassVar[tuple[str, ...]]
    owners_value: ClassVar[int]
    fixed_values: ClassVar[tuple[int, ...]]

    def __init__(self, directory: Path, *, under_unit: bool = False) -> None:
        super().__init__()
        self.directory = directory
        self.state = directory / "iace"
        self.state.mkdir(0o750, parents=True, exist_ok=True)
        self.under_unit = under_unit
        if under_unit:
            directory.chmod(0o755)
            os.chown(self.state, ACCOUNT, ACCOUNT)
        self.is_troubled = False
        self._has_ended = threading.Event()

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def start(self) -> None:
        """Start the program with the owner's value, and its clients."""
        raise NotImplementedError

    def export(self) -> int:
        """Start what publishes its metrics, and return that port."""
        raise NotImplementedError

    def addresses(self) -> Mapping[str, str]:
        """What replaces the addresses and paths in the recipe."""
        raise NotImplementedError

    def value(self) -> int:
        """The parameter, as the program itself shows it."""
        raise NotImplementedError

    def set_value(self, value: int) -> None:
        raise NotImplementedError

    def excess(self, from_s: float, until_s: float) -> float:
        """By how much the clients' requests in this time miss the recipe's limits, as the sum of shares of them."""
        raise NotImplementedError

    @classmethod
    def missing_programs(cls) -> list[str]:
        return [name for name in ("prometheus", *cls.programs) if not find_program(name)]

    def begin_trouble(self) -> None:
        self.is_troubled = True

    def violation(self, from_s: float, until_s: float) -> float:
        """The mean excess over short times, so that a good time does not hide a bad one."""
        starts_s = (from_s + JUDGED_S * number for number in range(max(1, int((until_s - from_s) / JUDGED_S))))
        return fmean(self.excess(start_s, min(start_s + JUDGED_S, until_s)) for start_s in starts_s)

    def monitor(self, scrape_s: int) -> None:
        """Start a Prometheus, and write the recipe to `iace.toml`, in the mode `act` and with shorter windows."""
        port, config, target = free_port(), self.directory / "prometheus.yml", f"127.0.0.1:{self.export()}"
        job = f"{{job_name: {self.recipe}, static_configs: [{{targets: ['{target}']}}]}}"
        config.write_text(f"global: {{scrape_interval: {scrape_s}s}}\nscrape_configs: [{job}]\n")
        flags = [f"--config.file={config}", f"--web.listen-address=127.0.0.1:{port}", "--storage.tsdb.path=data"]
        command = ["prometheus", *flags]
        self.prometheus_url = f"http://127.0.0.1:{port}"
        self.prometheus = self.run("prometheus", command, lambda: answers(f"{self.prometheus_url}/-/ready"))
        self.api_port = free_port()
        text = (RECIPES / f"{self.recipe}.toml").read_text().replace('"approve"', '"act"')
        text = re.sub(r'instance="[^"]*"', f'instance="{target}"', text)
        for old, new in {":9090": f":{port}", "[1m]": f"[{WINDOW_SCRAPES * scrape_s}s]", **self.addresses()}.items():
            text = text.replace(old, new)
        (self.state / "iace.toml").write_text(f"{text}\n[api]\nport = {self.api_port}\n")

    def govern(self) -> ChildProcess:
        """Start a daemon."""
        url = f"http://127.0.0.1:{self.api_port}/livez"
        return self.run(self.state.name, [*self._sandbox("iace"), IACE, "govern"], lambda: answers(url))

    def iace(self, *arguments: str, unit: str = "iace") -> subprocess.CompletedProcess[str]:
        """Run a command of IACE beside the daemon."""
        command = [*self._sandbox(unit), IACE, *arguments]
        return subprocess.run(command, cwd=self.state, capture_output=True, text=True, timeout=900, check=False)

    def _sandbox(self, unit: str) -> list[str]:
        """The words that run a command under a shipped unit, with only what the recipe's comments add to it."""
        if not self.under_unit:
            return []
        recipe = (self.state / "iace.toml").read_text()
        settings = read_settings((ROOT / "deploy" / f"{unit}.service").read_text())
        settings["ReadWritePaths"] = [str(self.state), *re.findall(r"ReadWritePaths=(\S+)", recipe)]
        settings["SupplementaryGroups"] = [str(PROGRAM_ACCOUNT)] if "SupplementaryGroups=" in recipe else []
        return sandbox_command(settings, [ROOT, self.directory])

    def run(self, name: str, command: Sequence[object], ready: Callable[[], bool]) -> ChildProcess:
        """Start a program in a folder of this name, until the stack ends."""
        program, *arguments = map(str, command)
        process = ChildProcess([find_program(program) or program, *arguments], self.directory / name, ready, LIFE_S)
        self.callback(process.stop)
        process.start()
        return process

    def run_governed(self, command: Sequence[object], ready: Callable[[], bool]) -> ChildProcess:
        """Start the recipe's program in a folder of the recipe's name, which belongs to the program's account."""
        if self.under_unit:
            folder = self.directory / self.recipe
            folder.mkdir(exist_ok=True)
            os.chown(folder, PROGRAM_ACCOUNT, PROGRAM_ACCOUNT)
            settings = read_settings(_PROGRAM_UNIT, f"ReadWritePaths={folder}")
            program, *arguments = map(str, command)
            command = [*sandbox_command(settings, [ROOT, self.directory]), find_program(program), *arguments]
        return self.run(self.recipe, command, ready)

    def run_mtail(self, program: str, log: Path) -> int:
        """Publish the metrics that a program of mtail reads from a log, and return that port."""
        port, file = free_port(), self.directory / "log.mtail"
        file.write_text(program)
        flags = [f"--progs={file}", f"--logs={log}", "--logtostderr", "--address=127.0.0.1", f"--port={port}"]
        self.run("mtail", ["mtail", *flags], lambda: answers(f"http://127.0.0.1:{port}/metrics"))
        return port

    def repeat(self, work: Callable[[], float]) -> None:
        """Call `work` in a thread until the stack ends; it returns the time until its next call."""

        def loop() -> None:
            while not self._has_ended.wait(work()):
                pass

        thread = threading.Thread(target=loop, daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(self._has_ended.set)


def share_over(value: float, limit: float) -> float:
    return max(0.0, value / limit - 1.0)
