"""Reads the configuration of a running HAProxy, such as whether it loads a state file.

HAProxy does not report its settings, so the files are read that the process's command line names. That works
on the balancer's own machine, for a user who may read the file.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path

_PROXIES = frozenset({"defaults", "backend", "listen", "frontend"})  # sections of a configuration
_STATE_FILE_TRAP = (
    "HAProxy takes the servers' ports from its state file, and silently ignores new ones in its configuration. Before "
    "a reload that changes a port, empty that file. IACE does not need `load-server-state-from-file`"
)


def state_file_warning(pid: str) -> str:
    """Warn of the state file of process `pid`; "" if it loads none, or if its configuration cannot be read."""
    try:
        return _STATE_FILE_TRAP if loads_state_file(read_config(pid)) else ""
    except (OSError, ValueError):
        return ""


def loads_state_file(config: Iterable[str]) -> bool:
    """Whether any backend loads a state file at HAProxy's start, by all lines of the configuration."""
    latest = ({line[0]: line[1:] for line in lines} for lines in backend_settings(config).values())
    return any(settings.get("load-server-state-from-file", ("none",)) != ("none",) for settings in latest)


def backend_settings(config: Iterable[str]) -> dict[str, list[tuple[str, ...]]]:
    """The words of each line of each backend, after those of its `defaults`, by all lines of the configuration."""
    sections: dict[tuple[str, str], list[tuple[str, ...]]] = {}  # by their kind and name
    defaults, lines = ("defaults", ""), list[tuple[str, ...]]()
    for line in config:
        keyword, *words = line.partition("#")[0].replace('"', "").split() or [""]
        if keyword in _PROXIES:
            name = "" if words[:1] in ([], ["from"]) else words[0]
            inherits = ("defaults", words[-1]) if words[-2:-1] == ["from"] else defaults
            is_new_default = keyword == "defaults" and "from" not in words
            lines = sections[keyword, name] = [] if is_new_default else [*sections.get(inherits, ())]
            defaults = (keyword, name) if keyword == "defaults" else defaults
        elif keyword:
            lines.append((keyword, *words))
    return {name: own for (kind, name), own in sections.items() if kind in ("backend", "listen")}


def read_config(pid: str) -> list[str]:
    """The lines of the configuration of a HAProxy on this machine; raises `OSError` or `ValueError` without them."""
    return [line for path in _config_files(pid) for line in path.read_text(errors="replace").splitlines()]


def _config_files(pid: str) -> Iterator[Path]:
    """The files that the process was started with, in the order in which it reads them."""
    process = Path("/proc") / pid
    arguments = (process / "cmdline").read_bytes().decode(errors="replace").split("\0")
    files = [after for word, after in pairwise(arguments) if word == "-f"]
    if "haproxy" not in arguments[0] or not files:
        raise ValueError(f"process {pid} of this machine is not HAProxy, or names no configuration")
    for name in files:
        path = (process / "cwd").readlink() / name
        yield from sorted(path.glob("*.cfg")) if path.is_dir() else [path]
