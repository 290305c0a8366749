"""Runs `iace` in a process of its own, with its standard error in the file `stderr` of its directory.

Importing its code takes longer than most commands. So a process is forked from one that has imported it already, unless
the test is about the start: it asks for a new interpreter, or sets what Python reads when it starts.
"""

import atexit
import gc
import json
import multiprocessing
import os
import subprocess
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from types import SimpleNamespace

_FORKS = multiprocessing.get_context("forkserver")
_FORKS.set_forkserver_preload(
    [
        "controller.cli",
        "controller.backtest.backtest",
        "controller.cluster.plants.embedded",
        "controller.cluster.plants.http",
        "controller.loop.daemon_process",
        "controller.loop.run",
        "controller.cluster.phases.field_security",
        "controller.cluster.phases.transaction_security",
        "controller.views.api.routes",
        "controller.views.report.plots",
        "metrics.cluster_assessor",
        "qecs.routes",
        "state.healing.governance",
    ]
)


def start(arguments, cwd, env=None, *, new_interpreter=False, **options):
    """Start `iace` in `cwd`. `env` has changes of the environment, where None removes; `options` are for `Popen`."""
    cwd.mkdir(exist_ok=True)
    (cwd / "stderr").write_bytes(b"")
    arguments, env = [str(argument) for argument in arguments], env or {}
    if new_interpreter or options or not all(name.startswith("IACE_") for name in env):
        return _NewInterpreter(arguments, cwd, _environment(env), **options)
    return _Fork(arguments, cwd, _environment(env))


def exported_events(cwd, *options):
    """The events that `iace journal export` prints in `cwd`."""
    export = start(["journal", "export", *options], cwd).finish()
    assert export.code == 0, export.err
    return [json.loads(line) for line in export.out.splitlines()]


def _environment(changes):
    """The environment without IACE's settings, with warnings as errors, and with these changes."""
    plain = {name: value for name, value in os.environ.items() if not name.startswith("IACE_")}
    environment = {**plain, "PYTHONWARNINGS": "error", "COLUMNS": "200", **changes}
    return {name: value for name, value in environment.items() if value is not None}


def _results(cwd, code, out):
    path = cwd / "reports" / "report.json"
    report = json.loads(path.read_text()) if path.exists() else None
    return SimpleNamespace(code=code, out=out, err=(cwd / "stderr").read_text(), report=report, cwd=cwd)


class _NewInterpreter(subprocess.Popen):
    def __init__(self, arguments, cwd, environment, stdout=subprocess.PIPE, **options):
        self.cwd = cwd
        with (cwd / "stderr").open("wb") as stderr:
            streams = {"stdin": subprocess.DEVNULL, "stdout": stdout, "stderr": stderr, "text": True}
            command = [sys.executable, "-m", "controller", *arguments]
            super().__init__(command, cwd=cwd, env=environment, **streams, **options)

    def finish(self, timeout=600):
        """Wait for its end, and return `code`, `out`, `err`, `report` (or None) and `cwd`."""
        out, _ = self.communicate(timeout=timeout)
        return _results(self.cwd, self.returncode, out)


class _Fork:
    """Has the methods of `Popen` that tests use."""

    def __init__(self, arguments, cwd, environment):
        reader, writer = _FORKS.Pipe(duplex=False)
        with reader, writer:
            self._process = _FORKS.Process(target=_run, args=(arguments, cwd, environment, writer, os.nice(0)))
            self._process.start()
            self.stdout = os.fdopen(os.dup(reader.fileno()), encoding="utf-8")
        self.cwd = cwd
        self.pid = self._process.pid
        self.kill = self._process.kill
        self.terminate = self._process.terminate

    def poll(self):
        return self._process.exitcode

    def send_signal(self, number):
        if self.poll() is None:
            os.kill(self.pid, number)

    def wait(self, timeout=None):
        self._process.join(timeout)
        assert self.poll() is not None, f"iace has not ended within {timeout} s"
        return self.poll()

    def finish(self, timeout=600):
        """Wait for its end, and return `code`, `out`, `err`, `report` (or None) and `cwd`."""
        with ThreadPoolExecutor(1) as thread:
            out = thread.submit(self.stdout.read)
            try:
                return _results(self.cwd, self.wait(timeout), out.result())
            finally:
                self.kill()
                wait([out])
                self.stdout.close()


def _run(arguments, cwd, environment, stdout, niceness):
    """Become `iace`, in the forked process."""
    from controller.cli import main  # noqa: PLC0415 - it is loaded already

    gc.freeze()
    os.chdir(cwd)
    os.nice(max(niceness - os.nice(0), 0))
    os.environ.clear()
    os.environ.update(environment)
    with stdout, Path("stderr").open("wb") as stderr:
        os.dup2(stdout.fileno(), 1)
        os.dup2(stderr.fileno(), 2)
    sys.stdout = os.fdopen(1, "w", encoding="utf-8", closefd=False)
    sys.argv = ["iace", *arguments]
    warnings.simplefilter("error")
    try:
        sys.exit(main())
    finally:
        atexit._run_exitfuncs()  # multiprocessing skips them
