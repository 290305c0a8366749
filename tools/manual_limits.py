"""Makes the manual's tables of limits on input, and of the versions of stored data, from the constants in force."""

# ruff: noqa: SLF001 - some of these constants are private to their modules
from manual_figures import markdown

import qecs.chain
import qecs.routes
import qecs.scenario
from controller.backtest.rules import files as rule_files, traffic
from controller.backtest.rules.formats import alerts
from controller.balancers.haproxy import runtime_api, variables
from controller.balancers.kubernetes import pod_logs
from controller.balancers.nginx import shared_folder
from controller.cluster import left_trial
from controller.cluster.ledger import ledger_audit
from controller.cluster.phases import findings
from controller.cluster.plants import wallet_reader
from controller.commands import backtest, canary
from controller.config import files as config_files
from controller.program import write_record
from controller.proposals import builder
from controller.readers import nginx_config
from controller.readers.logs import (
    files,
    follower,
    formats,
    holes,
    layouts,
    masking,
    parser,
    recognition,
    routes,
    servers,
    streams,
    tries,
)
from controller.recordings import json_reader, recording, samples, sections, tables
from controller.replay.incidents import incident
from controller.runtime import (
    command_runner,
    documents,
    http_client,
    pipes,
    processes,
    readmission_process,
    strict_json,
    text,
)
from controller.runtime.leadership import journal_access
from controller.sources import usual_store
from controller.sources.live_log import files as live_files, lines, syslog
from controller.views.alerting import stored_notices
from controller.views.api import tokens
from controller.views.report import report_files
from metrics.anomaly import detector
from metrics.fleet.spared import estimate
from metrics.store import activity_store, recent, spool, sqlite
from state.journal import journal, records
from state.nodes.changes import watch

_UNITS = (("GB", 10**9), ("MB", 10**6), ("MiB", 2**20), ("KiB", 2**10), ("bytes", 1))


def _size(number: int) -> str:
    return next(f"{number // factor:,} {unit}" for unit, factor in _UNITS if number % factor == 0)


def size_limits() -> str:
    """Of files, answers and requests."""
    rows = {
        "input": "at most",
        "configuration, file with a token or password": _size(config_files.FILE_BYTES_MAX),
        "scenario": _size(qecs.scenario._BYTES_MAX),
        "configuration of nginx, with its included files": f"{_size(documents.FILE_BYTES_MAX)}; "
        f"{nginx_config.STEPS_MAX:,} directives; {nginx_config.DEPTH_MAX} levels of blocks and includes",
        "file of rules for `--against`": f"{_size(rule_files.BYTES_MAX)}; {alerts.ALERTS_MAX:,} alerts, each with "
        f"{alerts.EXPRESSION_MAX:,} characters and {alerts.OPERATORS_MAX} operators",
        "Envoy's endpoints, Traefik's services, kubeconfig, proposal, schedule": _size(documents.FILE_BYTES_MAX),
        "answer over HTTP": f"{_size(http_client.ANSWER_MAX_BYTES)}; more for a QECS cluster with many nodes",
        "wallets of a ledger": f"{wallet_reader.BALANCES_MAX:,} balances, sent within {wallet_reader.TIMEOUT_S:g} s",
        "answer of HAProxy": _size(runtime_api.ANSWER_MAX_BYTES),
        "output of a program": _size(processes.OUTPUT_MAX_BYTES),
        "request to IACE's API": "the setting `api.body_max_bytes`",
        "request to the reference cluster": _size(qecs.routes.BODY_BYTES_MAX),
    }
    return markdown(rows.items())


def structure_limits() -> str:
    """Of JSON, YAML and TOML."""
    levels, digits = f"{documents.DEPTH_MAX} levels", f"integers of {documents.DIGITS_MAX} digits"
    rows = {
        "format": "at most",
        "JSON": f"{levels}; {documents.JSON_CONTAINERS_MAX:,} lists and objects; {documents.JSON_VALUES_MAX:,} values, "
        "except in answers of a QECS cluster",
        "JSON in a request to the API, or in a proposal": f"{strict_json.DEPTH_MAX} levels",
        "YAML": f"{levels}; {documents.YAML_VALUES_MAX:,} values and {documents.YAML_CHARACTERS_MAX:,} characters, "
        f"with every alias counted as its value; no alias within its own value; {digits}",
        "TOML": f"{levels}; {documents.KEY_PARTS_MAX} parts in a key; {documents.TOML_DOTS_MAX:,} dots in all keys and "
        f"numbers; {digits}",
    }
    return markdown(rows.items())


def recording_limits() -> str:
    """Of the tables that a backtest reads."""
    gzip = f"{text.UNPACKED_TIMES_MAX} times the packed size; {_size(text.UNPACKED_FREE_BYTES)} is always allowed"
    line = f"{text.LINE_MAX:,} characters, {tables.COLUMNS_MAX:,} columns"
    no_data = (
        f"{sections.SKIPPED_LINES_MAX:,}; {sections.TEXT_LINES_MAX:,} before a table's first row, and "
        f"{json_reader.EMPTY_MAX:,} before the first record of JSON"
    )
    cells = (
        f"{recording.CELLS_MAX:,}; above {recording.SPARSE_CELLS_MAX:,}, at least one in {recording.SPARSE_TIMES} must "
        "have a value"
    )
    span = f"{traffic.LONG_PAST_S / 86_400:g} days, if rows are more than {traffic.STEP_MAX_S / 60:g} minutes apart"
    rows = (
        ("what", "at most", "if yours has more"),
        ("text", _size(text.TEXT_BYTES_MAX), "export a shorter time"),
        ("unpacked gzip", gzip, "`gzip -dc FILE | iace backtest --from -`"),
        ("a line of a table", line, "export a row for each server and time"),
        ("different headers", f"{tables.HEADERS_MAX:,}", "export one table"),
        ("one answer in JSON", f"{json_reader.VALUE_CHARACTERS_MAX:,} characters", "append several shorter answers"),
        ("blank lines", f"{text.BLANK_LINES_MAX:,} more than other lines", "remove them"),
        ("lines in a row without data", no_data, "remove them"),
        ("series", f"{samples.SERIES_MAX:,}", "check which column names the server (`--as node=LABEL`)"),
        ("values", f"{samples.SAMPLES_MAX:,}", "export a shorter time, or fewer metrics"),
        ("times × servers × metrics", cells, "export a shorter time, or fewer metrics"),
        ("time covered, for comparing rules", span, "export shorter intervals"),
    )
    return markdown(rows)


def log_limits() -> str:
    """Of access logs."""
    line = f"{_size(streams.LINE_BYTES_MAX)}; {_size(parser.SAMPLE_BYTES_MAX)} to recognise its format"
    names = f"{servers.SERVERS_MAX:,} and {servers.SERVICES_MAX:,}; names are cut to {masking.NAME_MAX} characters"
    paths = f"{routes.ROUTES_MAX:,}, from the first {routes.PATH_BYTES} bytes and {routes.DEPTH_MAX} segments of a path"
    retries = f"{layouts.ROUNDS_MAX} in a list of nginx; {tries.RETRIES_MAX} counted retries"
    columns = f"{recognition.COLUMNS_MAX}; {recognition.KEY_DEPTH_MAX} levels of JSON"
    overlap = f"{files.FILES_MAX:,}, of which {files.OPEN_FILES_MAX} may overlap in time"
    head = f"{_size(pipes.HEAD_BYTES)}; with `--as format=`, {files.UNREAD_MAX:,} lines"
    packed_zeros = _size(holes.PACKED_FREE_BYTES)
    live = (
        f"{_size(follower.READ_BYTES_MAX)} and {lines.LINES_MAX:,} lines in a tick; {live_files.FILES_MAX} files or "
        f"{pod_logs.PODS_MAX} pods; datagrams of {_size(syslog.DATAGRAM_BYTES_MAX)}"
    )
    rows = (
        ("what", "at most", "beyond it"),
        ("a line", line, "the line counts as unread"),
        (
            "zero bytes of a truncated log",
            f"{holes.STORED_BYTES_MAX >> 30} GiB, in bzip2, xz or zstd {packed_zeros}; any number in a sparse file",
            "refused",
        ),
        ("servers, services", names, "refused; in a live log, lines with further ones count as unread"),
        ("routes", paths, "further ones are one route, `(other)`"),
        ("tries of one request", retries, "further ones are left out"),
        ("columns of a table, keys of a record", columns, "the table is not recognised; further keys are not read"),
        ("a template in `--as format=`", f"{formats.TEMPLATE_MAX:,} characters", "refused"),
        ("files", overlap, "refused; further overlapping ones are read later"),
        ("an answer of Loki", _size(files.LOKI_BYTES_MAX), "refused"),
        ("gzip, bzip2, xz, zstd", "as gzip for recordings", "refused"),
        ("text before a file's first request", head, "the file is not taken for a log"),
        ("each source of a live log", live, "the excess is skipped"),
    )
    return markdown(rows)


def stored_versions() -> str:
    """The version of each stored format, and where it stands."""
    in_json, in_sqlite = "`schema_version`", "`user_version`"
    in_note = "`version`; the log says if the note is discarded"
    rows = (
        ("format", "version", "stands in"),
        ("`journal.db`, and a shared journal", journal.SCHEMA_VERSION, "`schema_version` in the table `meta`"),
        ("the state in a journal's snapshots", records.STATE_VERSION, "`version` in the event `SNAPSHOT`"),
        ("`ledgers/*.gz`, and the journal's note `ledger_audit`", ledger_audit.FORMAT, f"{in_json} in its first line"),
        ("the journal's note `findings`", findings.FORMAT, "`format`; with another one only failed probes are kept"),
        ("the journal's note `notifications`", stored_notices.STORED_VERSION, f"{in_note}; a note without one has 1"),
        ("the journal's note `service_changes`", watch.STORED_VERSION, in_note),
        ("the journal's note `spared_requests`", estimate.STORED_VERSION, in_note),
        ("`telemetry.db`", len(sqlite._UPGRADES), in_sqlite),
        ("the same while a daemon's latest samples wait in the table `recent`", recent.SCHEMA_GATHERING, in_sqlite),
        ("`servers.db`", len(activity_store._UPGRADES), in_sqlite),
        ("`usual.db`", len(usual_store._UPGRADES), in_sqlite),
        ("`queue.db`", len(spool._UPGRADES), in_sqlite),
        ("`incidents/<event>.json.gz`, and the file of `iace explain --save`", incident.VERSION, in_json),
        ("`tokens.json`", tokens._SCHEMA_VERSION, in_json),
        ("`owner-token.json`", tokens._OWNER_VERSION, in_json),
        ("`weights-*.json`", variables.NOTES_VERSION, in_json),
        ("`shared-journal.json`", journal_access._POINTER_VERSION, in_json),
        ("`balancer.json`", readmission_process.FILE_VERSION, in_json),
        ("`trial.json`", left_trial.FILE_VERSION, in_json),
        ("`parameters/*.json`", write_record.FILE_VERSION, in_json),
        ("`repairs/*.json`", command_runner.RESULT_VERSION, in_json),
        ("the files in the shared folder of several nginx", shared_folder.VERSION, in_json),
        ("`report.json`", report_files.SCHEMA_VERSION, in_json),
        ("`backtest.json`", backtest.SCHEMA_VERSION, in_json),
        ("`canary.json`", canary.SCHEMA_VERSION, in_json),
        ("`proposals/<id>.json`", builder.SCHEMA_VERSION, in_json),
        ("`backtest.checkpoint.npz`, and `state()` in Python", detector.STATE_VERSION, "the array `schema_version`"),
        ("the ledger of `iace qecs serve`", qecs.chain._FORMAT, "`format` in its state"),
    )
    return markdown(rows)


BLOCKS = (size_limits, structure_limits, recording_limits, log_limits, stored_versions)
