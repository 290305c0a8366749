"""Governs a fleet with IACE as an operator would, with a configuration file: continuously or in a single run."""

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from testbed.real.child_process import ChildProcess, answers

GOVERNS = "/readyz"


def iace_govern(
    config: Path, seconds: float, settings: Mapping[str, object] | None = None, *, ready: str = GOVERNS
) -> ChildProcess:
    """Return a process that is ready once IACE governs; journal and reports go to the folder `iace` beside the file.

    Args:
        config: the configuration file.
        seconds: its time limit.
        settings: further settings, such as {"isolation.backoff_base_s": 20}; they override the file.
        ready: a route of its API that succeeds once it is ready.
    """
    return ChildProcess(
        [sys.executable, "-m", "controller", "govern", "--config", str(config.absolute()), "--data-dir", "data"],
        config.parent / "iace",
        lambda: iace_answers(config, ready),
        seconds,
        iace_environment({"api.port": 0, **(settings or {})}),
    )


def iace_answers(config: Path, route: str) -> bool:
    """Whether a GET of this route of the API succeeds, for a process of `iace_govern`."""
    output = (config.parent / "iace" / "output").read_text(encoding="utf-8")
    urls = re.findall(r"the API answers at (\S+)", output)
    return bool(urls) and answers(f"{urls[-1]}{route}")


def iace_run(
    config: Path, seconds: float, settings: Mapping[str, object], *options: str
) -> subprocess.CompletedProcess[str]:
    """Run `iace run` and return its exit code, its report as JSON, and its output.

    It has a low priority, because several of them start together, and the web servers must stay fast meanwhile.

    Args:
        config: the configuration file; journal and reports go beside it.
        seconds: its time limit.
        settings: as for `iace_govern`.
        options: further options, such as "--dry-run".
    """
    return subprocess.run(
        [
            *("nice", sys.executable, "-m", "controller", "run"),
            *("--config", str(config.absolute()), "--format", "json", *options),
        ],
        cwd=config.parent,
        env=iace_environment(settings),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
    )


def iace_environment(settings: Mapping[str, object]) -> dict[str, str]:
    """The environment in which IACE has exactly these settings."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("IACE_")}
    return inherited | {f"IACE_{name.replace('.', '__').upper()}": str(value) for name, value in settings.items()}
