"""Checks for `iace doctor` that IACE can read, change and reload an nginx, and says which logs it reads there."""

import os
import time
from collections.abc import Iterator
from itertools import chain, count
from pathlib import Path

from controller.fleet.balancers.kind import MissingLogError
from controller.fleet.balancers.nginx.access_logs import LogChoice, choose_logs
from controller.fleet.balancers.nginx.drain import Nginx
from controller.fleet.balancers.nginx.loaded import State
from controller.fleet.balancers.nginx.upstreams import STREAM
from controller.fleet.logs.formats import NGINX_LOG_FORMAT
from controller.fleet.watched_file import check_writable
from controller.system.doctor_findings import CheckFailedError, listed, remedy, require
from metrics.errors import PlantError, PlantUnavailableError
from metrics.number_text import counted

_PAGE = "see docs/balancers/nginx.md"
_SLOW_TEST_S = 0.5


def check_access(nginx: Nginx, deadline_s: float) -> str:
    """What can be drained, with advice in further lines; `CheckFailedError` if nothing can. It changes no file."""
    with remedy(_PAGE, PlantError):
        state = nginx.read(deadline_s)
    for problem in (state.master.access_problem(), state.problem):
        if problem:
            text, _, to_do = problem.rpartition(": ")
            raise CheckFailedError(text, to_do)
    upstreams, config = nginx.upstreams(state), state.master.config
    require(
        upstreams and state.disk,
        f"{config} has no governed `upstream` block; it has {listed(state.upstreams) or 'none at all'}",
        "list the servers in such a block, name it in `proxy_pass`, and check fleet.actuator.upstreams",
    )
    _check_files(nginx, state)
    started_s = time.monotonic()
    with remedy(_PAGE, PlantError, OSError):
        reason = state.master.test(started_s + deadline_s)
    require(not reason, f"`{state.master.command('-t')}` fails: {reason}", state.master.test_remedy())
    took_s = time.monotonic() - started_s
    advice = [*_upstream_advice(nginx, state)]
    if took_s > _SLOW_TEST_S:
        advice.append(f"`nginx -t` takes {took_s:.1f} s: set plant.deadline_s to at least {4 * took_s + 1:.0f}")
    logs = logs_of(nginx, state)
    if logs.logs:  # otherwise the check of the log has the lines to add
        advice += logs.warnings
        unjudged = f", so IACE cannot judge {listed(logs.uncovered)}" if logs.uncovered else ""
        if logs.gaps:
            advice.append(
                f"some requests are in no log that IACE can use{unjudged} ({listed(logs.gaps, '; ')}): repeat the "
                f"`access_log` for {logs.logs[0].source} there"
            )
    servers = counted(sum(len(upstream.servers) for upstream in upstreams), "server")
    names = listed(upstream.name for upstream in upstreams)
    return "\n".join([f"nginx has loaded {config}, and IACE may change and reload it: {servers} in {names}", *advice])


def check_reload(nginx: Nginx, deadline_s: float) -> str:
    """What a reload does to drains and to clients."""
    with remedy(_PAGE, PlantError):
        state = nginx.read(deadline_s)
    lines = ["drained servers stay drained after a reload or restart, because nginx' configuration stores them"]
    directives = state.disk.configuration.directives if state.disk else ()
    if timeouts := [" ".join(item.arguments) for item in directives if item.name == "worker_shutdown_timeout"]:
        lines.append(
            f"each drain reloads nginx, and `worker_shutdown_timeout` ends WebSockets and downloads {timeouts[0]} later"
        )
    elif state.workers.old:
        lines.append(
            f"earlier reloads have left {counted(len(state.workers.old), 'old worker')} with open connections: "
            "`worker_shutdown_timeout` limits how long they stay"
        )
    return "\n".join(lines)


def logs_of(nginx: Nginx, state: State) -> LogChoice:
    """The logs of the governed upstreams; `PlantUnavailableError` if the configuration cannot be read."""
    if state.disk is None:
        raise PlantUnavailableError(f"the access logs of nginx are unknown: {state.problem}")
    names = {upstream.name for upstream in nginx.upstreams(state)}
    return choose_logs(state.disk.configuration, names, state.master.prefix, state.master.default_log)


def missing_log(choice: LogChoice, state: State) -> MissingLogError:
    """Why there is no log, and the lines that add one."""
    directives = state.disk.configuration.walk() if state.disk else ()
    files = [item.arguments[0] for item, _ in directives if item.name in ("access_log", "error_log") and item.arguments]
    usual = next((file for file in files if file.endswith(".log")), state.master.default_log)
    formats = state.disk.configuration.log_formats("http") if state.disk else {}
    # nginx refuses a second `log_format` of the same name.
    names = chain(["iace"], (f"iace{number}" for number in count(2)))
    name = next(own for own in names if own not in formats or formats[own].text == NGINX_LOG_FORMAT)
    lines = [f"access_log {(state.master.prefix / usual).with_name('iace.log')} {name};"]
    where = "this line to the `http` block, and to each `server` or `location` with an `access_log`, if it lacks it"
    if name not in formats:
        lines.insert(0, f"log_format {name} '{NGINX_LOG_FORMAT}';")
        where = (
            "these lines to the `http` block, before its `include` lines, and the second also to each `server` or "
            "`location` that has its own `access_log`"
        )
    return MissingLogError(
        str(state.master.config),
        f"no access log of nginx shows which server has answered ({listed(choice.gaps, '; ') or 'it has no `http`'})",
        f"add {where}. Then run `{state.master.command('-s', 'reload')}`",
        lines,
    )


def _check_files(nginx: Nginx, state: State) -> None:
    files = {
        file
        for upstream in nginx.upstreams(state)
        for server in upstream.servers
        for file in (state.disk.upstreams.files_of((upstream.name, server.address)) if state.disk else ())
    }
    to_do = "run IACE as the user of nginx' master process; under systemd, add the folder to `ReadWritePaths`"
    folder = state.master.config.resolve().parent
    require(os.access(folder, os.W_OK), f"IACE may not write to {folder}, where it keeps its lease", to_do)
    for file in map(Path, sorted(files)):
        with remedy(to_do, PlantError, OSError):
            check_writable(file)
        groups = {os.getegid(), *os.getgroups()}
        is_kept = os.geteuid() == 0 or file.stat().st_gid in groups
        require(is_kept, f"IACE could not keep the group of {file}", "add IACE's user to that group, or use `chgrp`")
        is_mounted = _is_mount_point(file.resolve())
        require(not is_mounted, f"{file} is mounted by itself, so it cannot be replaced", "mount its folder instead")


def _is_mount_point(path: Path) -> bool:
    return f" {path} " in Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace")


def _upstream_advice(nginx: Nginx, state: State) -> Iterator[str]:
    governed = nginx.upstreams(state)
    for upstream in governed:
        problems, weights = nginx.problems(upstream)
        yield from (f"{upstream.name} has servers that are only watched: {problem}" for problem in problems)
        if weights and not problems:
            yield f"IACE lowers no weights in {upstream.name}: {weights}"
    if streams := [name for name, own in state.upstreams.items() if name.startswith(STREAM) and own not in governed]:
        yield f"not governed, unless fleet.actuator.upstreams names them: {listed(streams)}"
