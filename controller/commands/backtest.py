"""Runs `iace backtest`: what configurations would have done in the past of a fleet, a recording or a log.

What only a fleet, a recording or an option needs is imported where it is used: the start is much of the time for a log.
"""

import argparse
import io
import math
import sys
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing, nullcontext, redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, cast

from controller.backtest import backtest
from controller.backtest.logs.document import document_of
from controller.backtest.logs.past import LogPast
from controller.backtest.logs.reading import read_log
from controller.backtest.logs.replay import LogReplay
from controller.backtest.logs.text import answer_lines, log_section, log_text
from controller.backtest.repeats import add_repetitions
from controller.commands import parser as cli
from controller.commands.logs import open_logs, selected_requests
from controller.commands.plant_options import balancer_overrides
from controller.commands.progress import progress_bar
from controller.config.files import may_be_configured
from controller.recordings.notation import Hints, Times, parsed
from controller.recordings.request_logs import HAPROXY_PLACES, NGINX_PLACES, files_near
from controller.recordings.samples import Intake
from controller.replay.cluster import replay_nodes
from controller.replay.moments import RequestedSuspects
from controller.replay.shadow_governor import is_worse, recorded_unix_time_s
from controller.runtime.data_dir import JOURNAL, TELEMETRY, has_journal
from controller.runtime.documents import DocumentError, load_toml
from controller.runtime.files import json_bytes, jsonable, write_atomically
from controller.runtime.optional_outputs import optional_output
from controller.runtime.terminal import wrapped
from controller.runtime.text import NotTextError
from controller.runtime.toml_text import toml_text
from controller.views.report.event_text import named, visible
from controller.views.report.plant_calendar import PlantCalendar, calendar_of
from metrics.errors import BadDataError, unwritable
from metrics.number_text import UNIX_FROM_S, moment
from metrics.observation import Observation
from metrics.time_text import duration_s, is_time_of_day, unix_time, without_age
from state.exit_codes import CheckResult, CheckStatus, ExitCode

if TYPE_CHECKING:
    from controller.backtest.documents import Backtest, BacktestFile, NamedOutcome, Results
    from controller.backtest.rules.files import RuleFile
    from controller.backtest.rules.traffic import Traffic, TrafficLog
    from controller.config.settings import Config
    from controller.fleet.plant import FleetPlant
    from controller.recordings.recording import Recording
    from controller.replay.outcome import Outcome, SuspectsAt
    from controller.views.report.rules_document import RuleComparison

SCHEMA_VERSION = 1
CHECKPOINT = "backtest.checkpoint.npz"
FILES = ("backtest.json", "backtest.txt", "backtest.md", "junit.xml")
LAST_S = 3600.0  # of a fleet's past, if no other time is requested
AHEAD_TICKS = 40
IN_FORCE = "in force"  # the name of the configuration, unless --config names a file


def run(options: argparse.Namespace) -> int:
    """Backtest the configurations that the command line names, and print the result; returns the exit code."""
    of_fleet = is_prometheus(options.source) and len(options.sources) <= 1
    _prepare_outputs(options)
    try:
        hints = parsed(options.reading)
        calendar = None if of_fleet else _calendar(options)
        at_s = [_moment_s(text_, hints.timezone, calendar) for text_ in options.at]
        logs = None if of_fleet or calendar is not None else open_logs(options, hints)
        _check_options(options, of_fleet=of_fleet, of_log=logs is not None)
    except ValueError as error:
        return cli.usage_error("backtest", error)
    needs_no_config = logs is not None and _is_only_text(options) and not _is_configured(options)
    configs, own_rules = ({}, None) if needs_no_config else _contestants(options)
    traffic_log = None if own_rules is None else _traffic_log()
    traffic = None if traffic_log is None else traffic_log.traffic
    try:
        if logs is not None:
            files = _balancer_files(options, hints, log=Path(options.source))
            replays = {name: LogReplay(config, files) for name, config in configs.items()}
            replays = replays or {IN_FORCE: LogReplay(None, files)}
            past = read_log(
                selected_requests(logs, options, hints),
                logs.names,
                [*replays.values()],
                for_rules=own_rules is not None,
            )
            times_s, only_text = _placed(at_s, past.last_s), _is_only_text(options)
            report = document_of(
                past, logs.counts, logs.source, replays, times_s, only_text=only_text, zone=hints.timezone
            )
            report["recording"]["notes"] = [*next(iter(replays.values())).notes, *report["recording"]["notes"]]
            traffic = partial(_traffic_of_log, past)
        elif of_fleet:
            report = _of_fleet(options, configs, _placed(at_s, time.time()), hints, traffic_log)
        else:
            report = _of_recording(options, configs, at_s, hints, calendar, traffic_log)
        add_repetitions(report, hints.timezone, recorded_unix_time_s if calendar is None else calendar.unix_s)
        outcomes = report["configurations"]
        comparison = backtest.compare(outcomes) if len(outcomes) > 1 else None
        document: Backtest = {"schema_version": SCHEMA_VERSION, **report, "comparison": comparison}
        plain = cast("BacktestFile", jsonable(document))
        plain["times"] = (calendar or PlantCalendar.of_recording()).times(plain)
        problem = _no_verdict(options, report)
        time_text = moment if calendar is None else calendar.text
        as_text = ""
        # Where nothing but the text is asked for, it is the result.
        with nullcontext() if _is_only_text(options) else optional_output("the summary"):
            as_text = backtest.text(plain, time_text) if logs is None else log_text(plain)
        if traffic is not None and own_rules is not None and problem is None:
            plain["against"], rules = _against_rules(options, report, traffic(), own_rules)
            as_text = rules if comparison is None and logs is None else f"{as_text}\n{rules}"
        checks = _checks(outcomes[0], problem) if options.report is not None or options.fail_on_isolation else []
        if options.report is not None:
            _write_report(options.report, plain, as_text, checks)
    except OSError as error:
        if options.report is None:
            raise
        raise unwritable(options.report, error, "--report") from error
    sys.stdout.write(json_bytes(plain).decode() if options.format == "json" else as_text if logs else wrapped(as_text))
    return _exit_code(options, outcomes, checks, problem)


def _no_verdict(options: argparse.Namespace, report: Results) -> str | None:
    """Why the backtest allows no verdict; None if it allows one."""
    if "log" in report:
        return report["log"]["no_verdict"]
    if options.fail_on_isolation and report["recording"].get("compared_by") == []:
        return "the recording has no metric by which servers can be judged"
    return backtest.no_verdict(report)


def _prepare_outputs(options: argparse.Namespace) -> None:
    if options.report is None and options.html is None:
        return
    from controller.runtime.own_files import require_replaceable
    from controller.views.report.report_files import remove_old, require_free, require_writable

    if options.report is not None:
        remove_old(options.report, FILES)  # a pipeline would take them for the result if this backtest fails
        require_free(options.report, FILES)
    if options.html is not None:
        require_writable(options.html.parent, "--html")  # now, since a page that fails later changes no exit code
        require_replaceable(options.html, "--html")


def _is_only_text(options: argparse.Namespace) -> bool:
    """Whether nothing but the text is asked for: no other output, comparison or exit code needs all decisions."""
    other_outputs = (options.report, options.html, options.against, options.fail_on_isolation)
    return options.format == "text" and not any(other_outputs)


def _is_configured(options: argparse.Namespace) -> bool:
    return options.config is not None or bool(balancer_overrides(options)) or may_be_configured()


def _balancer_files(options: argparse.Namespace, hints: Hints, log: Path | None = None) -> list[Path]:
    """The files that may configure the balancer: those that the user names, or else those near the `log`."""
    named_files = [Path(file) for file in (hints.haproxy, hints.nginx, options.against) if file]
    files = [path for path in named_files if path.is_file() and path.suffix != ".toml"]
    if files or log is None:
        return files
    return [*files_near(log, HAPROXY_PLACES)[:1], *files_near(log, NGINX_PLACES)[:1]]


def _traffic_log() -> TrafficLog:
    from controller.backtest.rules.traffic import TrafficLog

    return TrafficLog()


def _traffic_of_log(past: LogPast) -> Traffic:
    from controller.backtest.logs.traffic import traffic_of

    return traffic_of(past)


def _write_report(folder: Path, document: Backtest, as_text: str, checks: Sequence[CheckResult]) -> None:
    from controller.views.report.junit import junit_of_checks
    from controller.views.report.report_files import write_files, write_optional_files

    write_files(folder, {"backtest.json": json_bytes(document), "junit.xml": junit_of_checks("iace.backtest", checks)})
    (folder / CHECKPOINT).unlink(missing_ok=True)
    write_optional_files(
        folder, {"backtest.txt": as_text.encode, "backtest.md": lambda: _markdown(document, checks).encode()}
    )


def _markdown(document: Backtest, checks: Sequence[CheckResult]) -> str:
    from controller.views.report.run_summary import inline, markdown_table

    rows = [("server", "result", "why"), *((check.name, check.status, check.message) for check in checks)]
    answer = [f"{inline(line.strip())}\n" for line in answer_lines(document)] if "log" in document else []
    return "\n".join(["## Backtest", "", *answer, *markdown_table(rows), ""]).replace("report.json", FILES[0])


def _exit_code(
    options: argparse.Namespace, outcomes: Sequence[Outcome], checks: Sequence[CheckResult], problem: str | None
) -> int:
    """The exit code of a backtest. A bad server outranks the `problem`, which says why there is no other verdict."""
    statuses = {check.status for check in checks if options.fail_on_isolation}
    if CheckStatus.FAILED in statuses:
        return int(ExitCode.FINDING)
    if problem is not None:
        return int(ExitCode.INCONCLUSIVE)
    if len(outcomes) > 1 and is_worse(outcomes):
        return int(ExitCode.FINDING)
    if CheckStatus.INCONCLUSIVE in statuses:
        problems = [f"{check.name} ({check.message})" for check in checks if check.status is CheckStatus.INCONCLUSIVE]
        sys.stderr.write(f"no verdict on {visible(named(problems))}\n")
        return int(ExitCode.INCONCLUSIVE)
    return 0


def _contestants(options: argparse.Namespace) -> tuple[dict[str, Config], RuleFile | None]:
    """The configurations by name, and the user's own rules; None for these if no rules are compared."""
    from controller.config import loader as configuration

    overrides = balancer_overrides(options)
    other_configs, rules = _rivals(options, overrides) if options.against is not None or options.html else ({}, None)
    config = _proposed(options) if options.prometheus else configuration.load(options.config, overrides)
    return {str(options.config or IN_FORCE): config, **other_configs}, rules


def _rivals(
    options: argparse.Namespace, overrides: dict[str, dict[str, object]]
) -> tuple[dict[str, Config], RuleFile | None]:
    """The configuration or the rules of --against; --html alone compares the usual rules."""
    from controller.backtest.rules.files import RuleFile, parse_rules, read_text
    from controller.config import loader as configuration

    against = options.against
    rules, other_configs = RuleFile() if options.html else None, {}
    if against == Path("rules") and not against.is_file():
        rules = RuleFile()
    elif against is not None and against.suffix == ".toml":
        other_configs[f"{against} (against)"] = configuration.load(against, overrides)
    elif against is not None:
        text = read_text(against)
        if not _is_config(text, against):
            rules = parse_rules(text, str(against))
        else:  # a pipe cannot be read again
            config = configuration.load(against, overrides) if against.is_file() else _config_of(text)
            other_configs[f"{against} (against)"] = config
    return other_configs, rules


def _is_config(text: str, path: Path) -> bool:
    """Whether a file is a configuration of IACE, and not one with the rules of another program."""
    try:
        settings = load_toml(toml_text(text.encode()))
    except DocumentError, NotTextError:
        return False
    return bool(settings) or path.suffix not in (".cfg", ".json", ".yaml", ".yml")  # an empty file is valid TOML


def _proposed(options: argparse.Namespace) -> Config:
    """The configuration that `iace init` proposes for the same options."""
    from controller.commands import init

    with redirect_stdout(io.StringIO()) as text, redirect_stderr(io.StringIO()):
        init.propose(options)
    return _config_of(text.getvalue())


def _config_of(text: str) -> Config:
    from tempfile import TemporaryDirectory

    from controller.config import loader as configuration

    with TemporaryDirectory() as folder:
        return configuration.load(write_atomically(Path(folder, "iace.toml"), text.encode()))


def _against_rules(
    options: argparse.Namespace, report: Results, traffic: Traffic, own_rules: RuleFile
) -> tuple[RuleComparison, str]:
    """Compare the first configuration with other rules, and write the page; returns JSON values and the text."""
    from controller.backtest.rules.comparison import compare_rules  # it loads PromQL's parser
    from controller.views.report.report_files import write_file
    from controller.views.report.rules_page import rules_html, rules_text

    outcome, recording = report["configurations"][0], report["recording"]
    with progress_bar(1.0) as progress:
        lag_s = 0.0 if "log" in report else None  # the daemon reads a log as it is written
        comparison = compare_rules(traffic, outcome["decisions"], own_rules, progress, lag_s=lag_s)
    comparison["notes"] += backtest.data_problems(report)
    page = "add --html FILE"
    if options.html is not None:
        page = "the page is missing"
        with optional_output(options.html):
            preface = log_section(report) if "log" in report else None
            write_file(options.html, rules_html(comparison, recording["source"], preface).encode(), "--html")
            page = str(options.html)
    last_line = f"Timelines, settings and their risks: {page}. Every ejection: add --format json."
    return comparison, f"{rules_text(comparison, recording['source'])}{last_line}\n"


def _checks(outcome: Outcome, problem: str | None) -> list[CheckResult]:
    """A check for each server that is confirmed as bad or has no verdict; one for all others, or the `problem`."""
    from controller.replay.fleet import would_be_isolated

    bad = {node: f"would be isolated: {why}" for node, why in would_be_isolated(outcome).items()}
    for node, why in backtest.kept_in_service(outcome).items():
        bad.setdefault(node, f"bad, but would stay in service: {why}")
    no_verdict = {node: reason for node, reason in outcome["no_verdict"].items() if node not in bad}
    failed = [CheckResult(node, CheckStatus.FAILED, text) for node, text in bad.items()]
    unclear = [CheckResult(node, CheckStatus.INCONCLUSIVE, reason) for node, reason in no_verdict.items()]
    status = CheckStatus.PASSED if problem is None else CheckStatus.INCONCLUSIVE
    return [*failed, *unclear, CheckResult("other servers", status, problem or "none would be isolated")]


def _check_options(options: argparse.Namespace, *, of_fleet: bool, of_log: bool) -> None:
    """Raise a `ValueError` for options that do not fit together."""
    if options.resume and options.report is None:
        raise ValueError("--resume needs --report DIR, the directory that holds the checkpoint")
    if options.resume and of_fleet:
        raise ValueError("--resume works with recordings only; a backtest from prometheus always starts again")
    if options.resume and of_log:
        raise ValueError("--resume works with recordings only; a backtest of a log always starts again")
    if options.prometheus and (options.config or not of_fleet):
        raise ValueError("--prometheus URL takes the place of --config and --from: leave one of them out")
    if options.service and not (of_fleet or of_log):
        raise ValueError("--service works with --from prometheus only, or with a log: a recording has no services")


def is_prometheus(source: str) -> bool:
    """Whether `source` means the configured Prometheus and not a file named "prometheus"."""
    if source != "prometheus":
        return False
    from controller.recordings.plant import source_exists

    return not source_exists(source)


def _of_fleet(
    options: argparse.Namespace,
    configs: Mapping[str, Config],
    at_s: Sequence[float],
    hints: Hints,
    traffic: TrafficLog | None,
) -> Results:
    """Backtest the configurations on a fleet's past; returns the parts of a backtest's document.

    Configurations with the same fleet settings share one reading of the past. In all results, a server counts as bad if
    the first configuration finds it bad. Suspects are listed for the times of day `at_s`. `traffic` gets the
    requests that the first one reads.

    Raises:
        ConfigInvalidError: one of them governs no fleet.
        BadDataError: nothing is remembered.
        PlantError: Prometheus or the balancer does not answer, or not as expected.
    """
    from controller.backtest.balancing import Balancing
    from controller.fleet.factory import connected
    from controller.replay.fleet import BadNodes, FleetReplay, select_service, with_weights

    alike: dict[str, list[str]] = {}  # the names of configurations that observe the same fleet in the same way
    for name, config in configs.items():
        alike.setdefault(config.model_dump_json(include={"plant", "fleet"}), []).append(name)
    bad = BadNodes(next(iter(configs.values())).gravity.critical)
    balancing = Balancing(_balancer_files(options, hints))  # the plant itself asks a balancer that is configured
    to_s = time.time()
    from_s = to_s - (options.last or LAST_S)
    outcomes: dict[str, Outcome] = {}
    with progress_bar((to_s - from_s) * len(alike)) as progress:
        for number, names in enumerate(alike.values()):
            config = configs[names[0]]
            replay = FleetReplay(
                [configs[name] for name in names],
                bad,
                at_s=() if number else at_s,
                is_learned=number > 0,
                skips_quiet=traffic is not None,
                foresees_capacity=True,
            )
            with connected(config, options.data_dir) as plant, closing(_read_ahead(plant, from_s, to_s)) as past:
                for observation in past:
                    selected = balancing.applied(select_service(observation, options.service))
                    if config.fleet.actuator.balancer is None:
                        selected = with_weights(selected)
                    reading = replay.take(selected)
                    if traffic and not number:
                        traffic.add(selected, reading)
                    progress((to_s - from_s) * number + observation.plant_time_s - from_s)
                outcomes |= dict(zip(names, replay.outcomes(), strict=True))
                if not number:
                    described = backtest.describe_fleet(replay, plant.info.name)
                    moments = replay.moments
    return {**described, "at": moments, "configurations": [{"name": name, **outcomes[name]} for name in configs]}


def _read_ahead(plant: FleetPlant, from_s: float, to_s: float) -> Generator[Observation]:
    """The ticks of a past; Prometheus works on the next ones while these are replayed."""
    from concurrent.futures import ThreadPoolExecutor

    pasts = [plant.history(from_s, to_s)]
    with ThreadPoolExecutor(1) as pool:
        try:
            coming = pool.submit(list, islice(pasts[0], AHEAD_TICKS))
            while observations := coming.result():
                coming = pool.submit(list, islice(pasts[0], AHEAD_TICKS))
                yield from observations
        finally:
            pool.submit(pasts.clear)  # a store must be closed by the thread that opened it


def _of_recording(
    options: argparse.Namespace,
    configs: Mapping[str, Config],
    at_s: Sequence[float | str],
    hints: Hints,
    calendar: PlantCalendar | None,
    traffic: TrafficLog | None,
) -> Results:
    """Backtest the configurations on a recording; `traffic` gets its requests."""
    from controller.backtest import recorded_fleet
    from controller.backtest.balancing import Balancing
    from controller.recordings.plant import open_source, resolve_source

    source = resolve_source(options.source, options.data_dir)
    first_config = next(iter(configs.values()))
    with progress_bar(Path(source).stat().st_size if Path(source).is_file() else None) as progress:
        recording = open_source(source, first_config, last_s=options.last, hints=hints, progress=progress)
    first_s, last_s = float(recording.times_s[0]), float(recording.times_s[-1])
    times_s = _placed(at_s, last_s, calendar)
    if recorded_fleet.is_fleet(recording, hints):
        if options.resume:
            sys.stderr.write("servers that are compared with each other need no checkpoint: starting again\n")
        balancing = Balancing(_balancer_files(options, hints), first_config)
        with progress_bar(last_s - first_s) as progress:
            outcomes, moments, notes = recorded_fleet.judge(
                recording,
                configs,
                reference_g=first_config.gravity.critical,
                at_s=times_s,
                worse=hints.worse,
                progress=lambda now_s: progress(now_s - first_s),
                traffic=traffic,
                balancing=balancing,
            )
        notes += balancing.notes
        described = recorded_fleet.describe(replace(recording, notes=(*recording.notes, *notes)), hints.worse)
    elif traffic:
        raise BadDataError(
            f"{recording.source}: rules are compared on servers that do the same work, and these do not look alike: "
            "if they are peers, add --as compare=peers"
        )
    else:
        moments, outcomes = _of_nodes(options, recording, configs, times_s, calendar)
        described = backtest.describe(recording)
    for bad in recording.bad if options.format == "json" else ():  # the text has them below its summary
        sys.stderr.write(f"{recording.source}:{bad.line}: {visible(bad.text())}\n")
    return {**described, "at": moments, "configurations": outcomes}


def _of_nodes(
    options: argparse.Namespace,
    recording: Recording,
    configs: Mapping[str, Config],
    at_s: Sequence[float],
    calendar: PlantCalendar | None,
) -> tuple[list[SuspectsAt], list[NamedOutcome]]:
    """Backtest the configurations on nodes that have a history each; returns the suspects and the outcomes.

    It writes checkpoints to the report's directory.
    """
    from controller.replay.evidence import Evidence

    evidence, ticks = Evidence(recording), len(recording.times_s)
    checkpoint = None if options.report is None else options.report / CHECKPOINT
    if options.resume and checkpoint is not None:
        if checkpoint.exists():
            evidence.resume(checkpoint)
        sys.stderr.write(f"continuing after {evidence.done} of {ticks} ticks\n")
    with progress_bar(ticks) as progress:
        evidence.run(checkpoint, progress)
    requests = RequestedSuspects(at_s, format_time=moment if calendar is None else calendar.text)
    for evidence_then in evidence.moments():
        requests.learn(evidence_then)
    outcomes: list[NamedOutcome] = []
    unix_time_s = recorded_unix_time_s if calendar is None else calendar.unix_s
    reference_g = next(iter(configs.values())).gravity.critical
    for name, config in configs.items():
        with progress_bar(ticks) as progress:
            outcome = replay_nodes(
                recording, evidence, config, reference_g=reference_g, progress=progress, unix_time_s=unix_time_s
            )
        outcomes.append({"name": name, **outcome})
    return requests.results(), outcomes


def _calendar(options: argparse.Namespace) -> PlantCalendar | None:
    """The time of day of a run's or a daemon's seconds, from the journal beside its telemetry; None for a recording.

    Raises:
        BadDataError: there is no such run, or its journal is damaged.
    """
    source = Path(options.source)
    if not source.is_file():  # it may be the number of a run
        from controller.recordings.plant import resolve_source

        source = Path(resolve_source(options.source, options.data_dir))
    if source.name != TELEMETRY or not has_journal(journal := source.parent / JOURNAL):
        return None
    from controller.runtime.leadership.journal_access import open_stored

    return calendar_of(journal, open_stored(journal))


def _moment_s(text: str, zone: str | None, calendar: PlantCalendar | None) -> float | str:
    """Parse a time as recordings have it: seconds as they are, dates as seconds since 1970; and all that is printed.

    A run's own seconds are found by `calendar`: reports show its time of day, or "+6 min 42 s" after its start.
    A time of day without a date comes back as it is, for `_placed`.

    Raises:
        ValueError: it is none.
    """
    with suppress(ValueError):
        return duration_s(text.strip().removeprefix("+"))
    if is_time_of_day(text):
        return text
    times = Times(Hints(timezone=zone))
    at_s = times.time(without_age(text))
    try:
        times.finish(Intake())
    except BadDataError:  # it may be one of two dates
        at_s = math.nan
    if calendar is not None and at_s >= UNIX_FROM_S:
        return calendar.plant_s(at_s) or at_s
    if not math.isfinite(at_s):
        raise ValueError(f"{text[:40]!r} is not a time: write it like 2026-01-31T12:00:00Z, or in seconds")
    return at_s


def _placed(at_s: Sequence[float | str], end_s: float, calendar: PlantCalendar | None = None) -> list[float]:
    """The times that are asked for; a time of day without a date is the latest before the recording's end."""
    placed = []
    for at in at_s:
        if isinstance(at, str):
            ended_s = None if calendar is None else calendar.unix_s(end_s)
            unix_s = unix_time(at, end_s if ended_s is None else ended_s)
            placed.append(unix_s if calendar is None else calendar.plant_s(unix_s) or unix_s)
        else:
            placed.append(at)
    return placed
