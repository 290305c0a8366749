"""`iace run` governs a plant once, and ends with an exit code."""

import argparse
import gc
import json
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from controller.commands import parser as cli
from controller.commands.plant_options import add_governing_options, add_plant_options, configured, release_command
from metrics.errors import IaceError
from metrics.shell_text import shell_command

if TYPE_CHECKING:
    from controller.config.settings import Config

AGAIN = "--report=reports-again"  # so that the report of a run that is repeated can be compared with this one's
# What the repeated run does without: it acts, and has its own files.
_ONLY_HERE = {"command", "dry_run", "data_dir", "report", "textfile", "pushgateway", "format", "verbose"}
_ONLY_HERE |= {"fail_on_isolation"}
# Settings of [plant] and [schedule] that have other names than their flags.
_KEYS = {"plant": "kind", "source": "recording", "reading": "recording_as"}
_KEYS |= {"interval": "interval_s", "deadline": "deadline_s"}

_EXIT_CODES = """exit codes:
  0               success
  10, 20, 30, 40  a check failed
  50              outside limits, such as too many errors
  51              a bad server is still in service
  60              safe mode
  61              inconclusive
  65              bad data
  69              no connection
  70              internal error
  74              store failed
  75              not leader
  77              not permitted
  78              configuration invalid
  130, 143        stopped by a signal"""


def add_commands(commands: cli.Commands) -> None:
    """Add `iace run`."""
    run = cli.add_command(commands, "run", _run)
    run.epilog = f"{run.epilog}\n\n{_EXIT_CODES}".lstrip()
    qecs = add_plant_options(run)
    cli.add_argument(run, "--ticks N", "number of measurements until the run ends (default 300)")
    text = "inject the faults of a scenario: a shipped one, or your own file"
    cli.add_argument(qecs, "--scenario NAME|FILE", text).completer = _scenarios  # type: ignore[attr-defined] # argcomplete
    cli.add_argument(
        run, "--fail-on-isolation", "a dry run that also exits with 51 if a bad server has recovered by the end"
    )
    take_over = "if another IACE governs these servers, replace it; without this flag, the run only observes"
    cli.add_argument(run, "--take-over", take_over)
    cli.add_argument(run, "--deadline SECONDS", "stop without a result after this time")
    cli.add_argument(run, "--textfile FILE", "write the final metrics to FILE (.prom)", type=cli.unless_empty(Path))
    cli.add_argument(run, "--pushgateway URL", "push the final metrics to a Pushgateway", type=cli.unless_empty(str))
    cli.add_argument(qecs, "--only-ledger", "audit the ledger alone, and end as soon as there is a verdict")
    add_governing_options(run, qecs)
    cli.add_options(run, "--format")
    remove_report_if_refused(run)


def _scenarios(prefix: str, **_context: object) -> list[str]:
    """The completions of --scenario."""
    import glob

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


def _run(options: argparse.Namespace) -> int:
    """Govern for some minutes, write a report, and end with an exit code.

    Take a QECS cluster through phases I to IV: check it, isolate its gravity wells, heal its parameters, and write
    proposals and a report. Without --url or a configuration, it is the embedded, simulated cluster. With a load
    balancer, compare its servers with their peers for five minutes, and isolate bad ones unless it is a dry run.

    Examples:
      iace run --scenario byzantine-node              # isolates a faulty node
      iace run --scenario cluster-fault; echo $?      # 51: a limit prevented that
      iace run --url http://127.0.0.1:8600            # a real QECS cluster
      iace run --url http://127.0.0.1:8600 --only-ledger
      iace run --dry-run --haproxy /run/haproxy/admin.sock
      iace run --dry-run --config iace.toml --ticks 60 --format json
      iace run --plant replay --from recorded.csv
    """
    from controller.runtime.log import set_up_log
    from controller.runtime.signals import end_at_sigterm

    end_at_sigterm()  # before the imports, and until the run takes its signals itself
    gc.set_threshold(cli.GARBAGE_OBJECTS)
    from controller.loop.lifecycle.plant_connection import Job
    from controller.loop.run import execute
    from controller.loop.system_kind import system_of
    from controller.views.report.progress import RunConsole
    from controller.views.report.report_files import remove_old
    from controller.views.telemetry.final_metrics import FinalMetrics

    remove_old(options.report)  # a pipeline would take it for this run's if the configuration is wrong
    config = configured(options).load()
    set_up_log(config.log.level, config.log.format)
    scenario = None
    if options.scenario is not None:
        from controller.cluster.plants.embedded import load_scenario

        scenario = load_scenario(options.scenario)
    real_time = not system_of(config).is_virtual
    job = Job(
        config,
        scenario,
        options.data_dir,
        options.report,
        options.dry_run or options.fail_on_isolation or (options.only_ledger and not config.plant.allow_probes),
        FinalMetrics(options.textfile, options.pushgateway),
        _again(options, config),
        options.take_over,
        release_command(options),
        options.only_ledger,
    )
    with RunConsole(config.catalogue(), system=config.plant.kind, real_time=real_time) as console:
        finished = execute(job, console, fail_on_isolation=options.fail_on_isolation)
    options.code = finished.outcome.code
    if options.format == "json":
        json.dump(finished.document, sys.stdout, indent=2, allow_nan=False)
        sys.stdout.write("\n")
    elif not (sys.stdout.isatty() and sys.stderr.isatty()):  # for scripts; a person has just read the summary
        sys.stdout.write(f"{finished.outcome.verdict} exit {int(options.code)} {options.code.name}\n")
    return int(options.code)


def _again(options: argparse.Namespace, config: Config) -> str:
    """The command that repeats this run to carry out a proposal; it is journaled with the proposal.

    It has the settings that a flag can set, also where they came from a variable.
    """
    run_only_fields = {"deadline_s", "allow_probes", "allow_fault_injection"}
    plant = config.plant.model_dump(exclude=run_only_fields, exclude_defaults=True)
    settings = plant | config.schedule.model_dump(exclude_defaults=True)
    arguments = ["iace", "run"]
    for name, flag_value in vars(options).items():
        flag, value = f"--{name.replace('_', '-')}", settings.get(_KEYS.get(name, name), flag_value)
        flag = {"source": "--from", "reading": "--as"}.get(name, flag)
        for argument in () if name in _ONLY_HERE else value if isinstance(value, list | tuple) else [value]:
            if argument is not None and argument is not False:
                arguments += [flag] if argument is True else [flag, str(argument)]
    return shell_command(*arguments, AGAIN)
