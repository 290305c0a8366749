"""`iace run` governs a plant once, `iace govern` until it is stopped, and `iace config` shows the configuration."""

from __future__ import annotations

import argparse
import atexit
import gc
import glob
import json
import math
import os
import re
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from controller.commands import parser as cli
from controller.fleet.balancer_flags import BALANCER_FLAGS
from controller.system.data_dir import DATA_DIR
from controller.system.processes import ReloadSignals, end_at_sigterm, set_up_log
from metrics.errors import IaceError
from metrics.shell_text import shell_command

if TYPE_CHECKING:
    from controller.config.loader import Source
    from controller.config.settings import Config

AGAIN = "--report=reports-again"  # so that the report of a run that is repeated can be compared with this one's
# What the repeated run does without: it acts, and has its own files.
_ONLY_HERE = {"command", "dry_run", "data_dir", "report", "textfile", "pushgateway", "format", "verbose"}
_ONLY_HERE |= {"fail_on_isolation"}
# Settings of [plant] and [schedule] that have other names than their flags.
_KEYS = {"plant": "kind", "source": "recording", "reading": "recording_as"}
_KEYS |= {"interval": "interval_s", "deadline": "deadline_s"}
HAPROXY_TIMEOUT_S = 10.0
_SILENT_COMMAND = re.compile(r"(enable|disable) |set weight |set server \S+ (state|weight) ")  # answers only errors
_REFUSALS = ("Unknown command", "Permission denied", "No such", "Can't find", "Require")


def add_commands(commands: cli.Commands) -> None:
    """Add the commands of this module."""
    govern = cli.add_command(commands, "govern", _govern)
    qecs = add_plant_options(govern)
    take_over = "if another IACE governs these servers, replace it now instead of waiting for its end"
    cli.add_argument(govern, "--take-over", take_over)
    cli.add_argument(govern, "--no-api", "do not serve the HTTP API")
    text = "send problems to this webhook, such as Slack's, or URL of Apprise, such as mailto://; see iace notify"
    cli.add_argument(govern, "--notify URL", text)
    _add_governing_options(govern, qecs)

    run = cli.add_command(commands, "run", _run)
    qecs = add_plant_options(run)
    cli.add_argument(run, "--ticks N", "number of measurements until the run ends (default 300)")
    text = "inject the faults of a scenario: a shipped one, or your own file"
    cli.add_argument(qecs, "--scenario NAME|FILE", text).completer = _scenarios  # type: ignore[attr-defined] # argcomplete
    cli.add_argument(run, "--fail-on-isolation", "a dry run that exits with 51 instead of 0 if it finds a bad server")
    take_over = "if another IACE governs these servers, replace it; without this flag, the run only observes"
    cli.add_argument(run, "--take-over", take_over)
    cli.add_argument(run, "--deadline SECONDS", "stop without a result after this time")
    cli.add_argument(run, "--textfile FILE", "write the final metrics to FILE (.prom)", type=cli.unless_empty(Path))
    cli.add_argument(run, "--pushgateway URL", "push the final metrics to a Pushgateway", type=cli.unless_empty(str))
    _add_governing_options(run, qecs)
    cli.add_options(run, "--format")
    remove_report_if_refused(run)

    actions = cli.add_group(commands, "config", "check or show the configuration")
    add_plant_options(cli.add_command(actions, "check", _check_config))
    add_plant_options(cli.add_command(actions, "show", _show_config))

    release = cli.add_command(commands, "release", _release)
    text = "minimum time since the time limit expired (default %(default)s)"
    cli.add_argument(release, "--after DURATION", text, dest="grace_s", default="5m")
    text = "readmit all servers that IACE has isolated, whatever their time limit"
    cli.add_argument(release, "--all", text, dest="grace_s", action="store_const", const=-math.inf)
    text = "readmit servers up to this long before their time limit expires, if no controller governs them"
    cli.add_argument(release, "--before DURATION", text, dest="grace_s", type=lambda text: -cli.duration(text))
    cli.add_argument(release, "--dry-run", "show what would be done, and change nothing")
    text = "first stop a running IACE, which would isolate the servers again; none can start for two minutes"
    cli.add_argument(release, "--take-over", text)
    cli.add_balancer_options(release, "the load balancer, such as {}; can be repeated", every_kind=True)
    text = "the program that controls the balancer, as in fleet.actuator.command: '/etc/iace/nginx.py /etc/nginx/shop'"
    cli.add_argument(release, "--program COMMAND", text)
    cli.add_options(release, "--config", "--data-dir")
    release.set_defaults(data_dir=None)

    haproxy = cli.add_command(commands, "haproxy", _haproxy)
    cli.add_argument(haproxy, "socket SOCKET", "HAProxy's `stats socket`, /path or host:port")
    cli.add_argument(haproxy, "request COMMAND", "a command of HAProxy's runtime API", type=cli.name, nargs="+")


def _scenarios(prefix: str, **_context: object) -> list[str]:
    """The completions of --scenario."""
    from controller.cluster.plants.embedded import scenario  # type: ignore[attr-defined] # only it may import qecs

    paths = glob.glob(f"{glob.escape(prefix)}*")  # noqa: PTH207 - Path would drop a "./" that was typed
    return [*scenario.shipped(), *(f"{path}/" if Path(path).is_dir() else path for path in paths)]


def remove_report_if_refused(parser: argparse.ArgumentParser, names: Sequence[str] = ()) -> None:
    """Let a wrong command line remove the last report, or its files `names`, which a pipeline would read."""
    parse = parser.parse_known_args

    def parse_or_remove(arguments: Sequence[str], namespace: argparse.Namespace | None) -> object:
        try:
            return parse(arguments, namespace)
        except SystemExit as end:
            if end.code and "_ARGCOMPLETE" not in os.environ:  # neither --help, nor a half-typed line
                from controller.views.report.report_files import FILES, remove_old

                lenient = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
                lenient.add_argument("--report", nargs="?", type=Path, default=parser.get_default("report"))
                with suppress(IaceError):
                    if directory := lenient.parse_known_args(arguments)[0].report:
                        remove_old(directory, names or FILES)
            raise

    parser.parse_known_args = parse_or_remove  # type: ignore[assignment, method-assign] # argparse has no hook


def _add_governing_options(parser: argparse.ArgumentParser, qecs: argparse._ArgumentGroup) -> None:
    cli.add_options(parser, "--dry-run")
    cli.add_options(qecs, "--allow-probes", "--allow-fault-injection")
    cli.add_options(parser, "--report", "--data-dir")
    parser.add_argument("-v", "--verbose", action="count", default=0, help="log more (-vv for everything)")


def add_plant_options(parser: argparse.ArgumentParser) -> argparse._ArgumentGroup:
    """Add the options that choose configuration and plant; returns the group of those that a fleet does not need."""
    qecs = parser.add_argument_group("options for QECS clusters and recordings")
    cli.add_argument(parser, "--config")
    text = "what to govern: a simulated cluster (the default without a load balancer), a real one, servers, a recording"
    cli.add_argument(qecs, "--plant {embedded,http,fleet,replay}", text)
    cli.add_argument(
        qecs, "--from", "recording to replay: a file as `iace backtest` reads it, a run's number, influxdb"
    )
    cli.add_argument(qecs, "--as")
    cli.add_argument(qecs, "--url URL", "address of a QECS cluster, or of Prometheus with --plant fleet")
    cli.add_argument(qecs, "--nodes N", "nodes of the simulated cluster (default 50)")
    cli.add_argument(qecs, "--clusters N", "groups of nodes in the simulated cluster (default by its size)")
    cli.add_argument(qecs, "--seed N", "seed of the simulated cluster (default 0)")
    cli.add_argument(parser, "--interval SECONDS", "time between two measurements (default 1)")
    cli.add_balancer_options(parser)
    add_log_option(parser)
    return qecs


def add_log_option(parser: argparse.ArgumentParser) -> None:
    """Add the flag that names an access log to follow."""
    text = """judge servers by the balancer's access log: a file or a quoted pattern, a syslog socket to listen on
    (unix:PATH, udp:HOST:PORT), or an ingress controller (pods:NAMESPACE/SELECTOR); may be repeated"""
    cli.add_argument(parser, "--log SOURCE", text, action="append")


def balancer_overrides(options: argparse.Namespace) -> dict[str, dict[str, object]]:
    """The settings for the flags that name balancers and their logs; empty if none was given."""
    fleet: dict[str, object] = {}
    for kind, addresses in cli.balancers_in(options).items():
        fleet.setdefault("actuator", partial(_actuator, kind, addresses))
    if sources := getattr(options, "log", None):
        fleet["log"] = {"sources": sources}
    return {"plant": {"kind": "fleet"}, "fleet": fleet} if fleet else {}


def _actuator(kind: str, addresses: Sequence[str], settings: Mapping[str, Any]) -> dict[str, object]:
    """The settings of the balancers at these addresses; `settings` are those of the configuration."""
    from controller.fleet.balancers.settings import KINDS

    configured = settings.get("fleet", {}).get("actuator", {})
    own = configured if configured.get("kind") == kind else {}
    return {"kind": kind, **KINDS[kind].govern_all(addresses, own)}


def balancer_flags(options: argparse.Namespace) -> list[str]:
    """The balancers on the command line, as its arguments."""
    arguments = []
    for kind, addresses in cli.balancers_in(options).items():
        for address in addresses:
            arguments += [BALANCER_FLAGS[kind].flag, address]
    return arguments


def overrides(options: argparse.Namespace) -> dict[str, dict[str, object]]:
    """The settings from the command line; None for flags that were not given."""
    balancer = balancer_overrides(options)
    usual_kind = "fleet" if balancer else "http" if options.url else "replay" if options.source else None
    flags = vars(options)  # not every command has all of them
    own = ("url", "nodes", "clusters", "seed", "allow_probes", "allow_fault_injection")
    return {
        **balancer,
        "plant": {
            "kind": options.plant or usual_kind,
            "recording": _recording(options),
            "recording_as": options.reading or None,
            **{name: flags.get(name) for name in own},
        },
        "schedule": {"interval_s": options.interval, "ticks": flags.get("ticks"), "deadline_s": flags.get("deadline")},
        "notify": {"url": flags.get("notify")},
        "log": {"level": (None, "info", "debug")[min(flags.get("verbose", 0), 2)]},
    }


def configured(options: argparse.Namespace) -> Source:
    """Where the configuration comes from, with what the command line sets."""
    from controller.config.loader import Source

    return Source(options.config, overrides(options), os.environ, governs=True)


def _recording(options: argparse.Namespace) -> str | None:
    """The recording to replay; a run's number becomes the path of its telemetry."""
    source: str | None = options.source
    if source is None or not source.isdecimal():
        return source
    from controller.recordings.plant import resolve_source

    return resolve_source(source, getattr(options, "data_dir", DATA_DIR))


def _run(options: argparse.Namespace) -> int:
    """Govern for some minutes, write a report, and end with an exit code.

    Take a QECS cluster through phases I to IV: check it, isolate its gravity wells, heal its parameters, and write
    proposals and a report. Without --url or a configuration, it is the embedded, simulated cluster. With a load
    balancer, compare its servers with their peers for five minutes, and isolate bad ones unless it is a dry run.

    Examples:
      iace run --scenario byzantine-node              # isolates a faulty node
      iace run --scenario cluster-fault; echo $?      # 51: a limit prevented that
      iace run --url http://127.0.0.1:8600            # a real QECS cluster
      iace run --dry-run --haproxy /run/haproxy/admin.sock
      iace run --dry-run --ticks 60 --format json     # the servers of iace.toml
      iace run --plant replay --from recorded.csv
    """
    end_at_sigterm()  # before the imports, and until the run takes its signals itself
    gc.set_threshold(cli.GARBAGE_OBJECTS)
    atexit.register(gc.freeze)  # or else Python searches all that the run leaves for garbage before the process ends
    from controller.loop.lifecycle.plant_connection import Job
    from controller.loop.lifecycle.run import execute
    from controller.views.report.progress import RunConsole
    from controller.views.report.report_files import remove_old
    from controller.views.telemetry.counters import FinalMetrics

    remove_old(options.report)  # a pipeline would take it for this run's if the configuration is wrong
    config = configured(options).load()
    set_up_log(config.log.level, config.log.format)
    scenario = None
    if options.scenario is not None:
        from controller.cluster.plants.embedded import load_scenario

        scenario = load_scenario(options.scenario)
    kind = config.plant.kind
    job = Job(
        config,
        scenario,
        options.data_dir,
        options.report,
        options.dry_run or options.fail_on_isolation,
        FinalMetrics(options.textfile, options.pushgateway),
        _again(options, config),
        options.take_over,
        _release_command(options),
    )
    with RunConsole(config.catalogue(), system=kind, real_time=kind in ("http", "fleet")) as console:
        finished = execute(job, console, fail_on_isolation=options.fail_on_isolation)
    options.code = finished.outcome.code
    if options.format == "json":
        json.dump(finished.document, sys.stdout, indent=2, allow_nan=False)
        sys.stdout.write("\n")
    elif kind != "fleet" or not sys.stdout.isatty():  # for scripts; the summary has said it in a fleet's terms
        sys.stdout.write(f"{finished.outcome.verdict} exit {int(options.code)} {options.code.name}\n")
    return int(options.code)


def _release(options: argparse.Namespace) -> int:
    """Readmit servers that IACE has isolated, after it has stopped.

    Readmit the servers that a stopped IACE has left isolated: all of them with --all, otherwise only those whose time
    limit has expired. Servers that an operator has drained stay drained. Name the load balancer with a flag, or in the
    configuration. While IACE runs, use `iace restore` instead.

    Examples:
      iace release --dry-run      # isolated servers, with their time limits
      iace release --all --haproxy /run/haproxy/admin.sock
    """
    from controller.commands.release import release

    return release(options)


def _haproxy(options: argparse.Namespace) -> int:
    """Send a command to HAProxy, and print its answer.

    Send a command to HAProxy's `stats socket`, as socat would. IACE treats the change like any other that you make at
    the load balancer: it does not undo it. The exit code is 1 if HAProxy refuses the command.

    Examples:
      iace haproxy /run/haproxy/admin.sock 'enable server shop/web5'
      iace haproxy /run/haproxy/admin.sock 'show servers state' >/var/lib/haproxy/state
    """
    from controller.fleet.balancers.haproxy.stats import StatsSocket

    socket = options.socket if ":" in options.socket or "@" in options.socket else str(Path(options.socket).absolute())
    command = " ".join(" ".join(options.request).split())
    answer = StatsSocket(socket).ask(command, time.monotonic() + HAPROXY_TIMEOUT_S)
    if answer and (_SILENT_COMMAND.match(command) or answer.startswith(_REFUSALS)):
        sys.stderr.write(f"iace: HAProxy refuses `{command}`: {answer.splitlines()[0].partition(', but')[0]}\n")
        return 1
    return cli.output(f"{answer}\n" if answer else "")


def _release_command(options: argparse.Namespace) -> str:
    """The command that readmits all servers that this one has drained, in any directory."""
    arguments = balancer_flags(options)
    if not arguments:
        file = configured(options).file
        arguments = ["--config", str(file.absolute())] if file.exists() else []
        arguments += ["--data-dir", str(options.data_dir.absolute())]
    return shell_command("iace", "release", "--all", *arguments)


def _again(options: argparse.Namespace, config: Config) -> str:
    """The command that repeats this run to carry out a proposal; it is journaled with the proposal.

    It has the settings that a flag can set, also where they came from a variable.
    """
    own = {"deadline_s", "allow_probes", "allow_fault_injection"}
    plant = config.plant.model_dump(exclude=own, exclude_defaults=True)
    settings = plant | config.schedule.model_dump(exclude_defaults=True)
    arguments = ["iace", "run"]
    for name, flag_value in vars(options).items():
        flag, value = f"--{name.replace('_', '-')}", settings.get(_KEYS.get(name, name), flag_value)
        flag = {"source": "--from", "reading": "--as"}.get(name, flag)
        for item in () if name in _ONLY_HERE else value if isinstance(value, list | tuple) else [value]:
            if item is not None and item is not False:
                arguments += [flag] if item is True else [flag, str(item)]
    return shell_command(*arguments, AGAIN)


def _check_config(options: argparse.Namespace) -> int:
    """Validate the configuration and list every problem."""
    from controller.views.alerting.delivery import check_url

    check_url(configured(options).load().notify)
    return cli.output("the configuration is valid\n")


def _show_config(options: argparse.Namespace) -> int:
    """Print the effective configuration."""
    from controller.config import loader as configuration

    return cli.output(configuration.effective(configured(options).load()))


def _govern(options: argparse.Namespace) -> int:
    """Isolate bad servers and readmit them after their recovery, until stopped.

    Check the measurements, then compare every server with its peers, isolate bad ones, and readmit them after their
    recovery. Serves the HTTP API and /metrics on port 8470, or on that in the variable IACE_API__PORT. After a stop or
    a crash it continues where it left off. Without a load balancer or a configuration, it governs a simulated cluster.

    Examples:
      iace govern --haproxy /run/haproxy/admin.sock    # every backend of this HAProxy
      iace govern --dry-run                            # the servers of iace.toml, without changing anything
      iace status; iace explain shop/web3              # ask it, from another terminal
      iace govern --nodes 50                           # a simulated QECS cluster
    """
    end_at_sigterm()  # before the imports, which take more than a second
    hangups = ReloadSignals()
    from controller.loop.lifecycle.daemon import GovernJob
    from controller.loop.lifecycle.daemon_process import govern
    from controller.views.alerting.delivery import check_url
    from controller.views.report.progress import RunConsole

    source = configured(options)
    config = source.load()
    check_url(config.notify)
    set_up_log(config.log.level, config.log.format)
    # The URL is a secret, and the command is journaled.
    words = [word.replace(options.notify, "URL") if options.notify else word for word in sys.argv[1:]]
    command = shell_command("iace", *words)
    with RunConsole(config.catalogue(), system=config.plant.kind, real_time=True) as console:
        job = GovernJob(
            config,
            None,
            options.data_dir,
            options.report,
            options.dry_run,
            load_config=source.load,
            reload_asked=hangups.take,
            api=not options.no_api,
            config_file=source.file,
            take_over=options.take_over,
            command=command,
            release_command=_release_command(options),
        )
        return int(govern(job, console))
