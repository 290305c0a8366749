"""Checks what IACE itself depends on: its files, journal, API, tokens, notifications, dashboards and clock."""

import argparse
import os
import shutil
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any
from urllib.parse import urlencode

from controller.config.settings import Config
from controller.fleet.doctor.readings import SKEW_MAX_S, SYNCHRONISE, Doctor
from controller.runtime.data_dir import (
    DAEMON,
    INFLUXDB,
    JOURNAL,
    TELEMETRY,
    has_journal,
    journal_path,
    run_directory,
    run_numbers,
)
from controller.runtime.doctor_findings import CheckFailedError, NotApplicableError, remedy, require
from controller.runtime.documents import load_json
from controller.runtime.endpoint import parse_endpoint
from controller.runtime.files import network_file_system
from controller.runtime.http_client import NoAnswerError, Transport
from controller.runtime.leadership.election import INSTALL, Database, SharedLease, require_driver
from controller.runtime.leadership.journal_access import Access, access_to, controllers_of, open_stored
from controller.runtime.leadership.plant_lease import Identity
from controller.runtime.operating_system import IS_POSIX
from controller.views.alerting.delivery import obstacle
from controller.views.alerting.stored_notices import NOTIFY_NOTE, read_notices
from controller.views.answers.status import StateFields
from controller.views.api.client import ApiClient, ApiRefusedError, ApiUnreachableError
from controller.views.api.tokens import FILE, Role, TokenFile, TokenStatus, rights_of_others
from controller.views.telemetry.sinks import target
from metrics.errors import ConfigInvalidError, IaceError, JournalAwayError, StoreFailedError
from metrics.shell_text import shell_command
from metrics.store.influx import InfluxClient
from metrics.store.spool import refused_lines
from metrics.store.sqlite import SqliteStore
from state.machine.event import BEFORE_GOVERNING, EventKind

FREE_BYTES_MIN = 200 * 1024 * 1024
_DEADLINE_S = 5.0


def check_permissions(doctor: Doctor) -> str:
    """Check that the data directory can be written and has room."""
    directory = doctor.options.data_dir
    existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
    writable = f"chown it to uid {os.geteuid()}" if IS_POSIX else "allow this account to write there"
    writable += ", or choose another --data-dir"
    require(os.access(existing, os.W_OK | os.X_OK), f"{existing} is not writable", writable)
    kind = network_file_system(existing)
    text = f"{existing} is on a network file system ({kind}), where SQLite can lose or damage the journal"
    require(not kind, text, "name a local directory with --data-dir")
    free = shutil.disk_usage(existing).free
    text = f"only {free / 2**20:.0f} MiB free under {existing}"
    require(free >= FREE_BYTES_MIN, text, "free some space, or choose another --data-dir")
    return f"{directory} is writable, {free / 2**30:.1f} GiB free"


def check_stores(doctor: Doctor) -> str:
    """Check that the journal and the telemetry can be read."""
    data_dir = doctor.options.data_dir
    directory = data_dir / DAEMON
    if not has_journal(directory / JOURNAL):
        numbers = run_numbers(data_dir)
        if not numbers:
            raise NotApplicableError(f"no journal under {data_dir} yet")
        directory = run_directory(data_dir, numbers[-1])
    with closing(open_stored(directory / JOURNAL)) as journal:
        events = sum(1 for _ in journal.entries())
    telemetry = directory / TELEMETRY
    if telemetry.exists():
        with closing(SqliteStore(telemetry)) as store:
            store.check()
    return (
        f"{directory}: journal of {events} events intact, {'telemetry too' if telemetry.exists() else 'no telemetry'}"
    )


def shared_journal(config: Config) -> str:
    """Check the shared journal; returns which controller leads, and how many are on standby."""
    settings = config.journal
    if not settings.url:
        raise NotApplicableError("journal.url is not set, so the journal is a local file")
    with remedy(INSTALL, ConfigInvalidError, text="journal.url needs the package psycopg"):
        require_driver()
    with remedy("correct it: docs/operation.md has an example", ConfigInvalidError, text="journal.url: {}"):
        database = Database(settings.url, settings.deadline_s)
    away = (
        "start PostgreSQL, or correct journal.url; a password belongs in libpq's password file, ~/.pgpass of the "
        "user who runs iace"
    )
    with closing(database), remedy("see the log of PostgreSQL", StoreFailedError), remedy(away, JournalAwayError):
        access = access_to(database)
        _require_use(database.name, access)
        if not access.has_tables:
            return f"{database.name} answers; `iace govern` creates its tables there"
        return f"{database.name} may be written to; {_leader(database, config)}"


def _require_use(name: str, access: Access) -> None:
    """Check that a controller could keep its journal there."""
    user, unsafe, denied = access.user, ", ".join(access.unsafe_settings), ", ".join(access.denied)
    durable = f"turn it on; for synchronous_commit this is enough: ALTER ROLE {user} SET synchronous_commit = on"
    primary = "name every server in journal.url, with target_session_attrs=read-write"
    create = f"GRANT USAGE, CREATE ON SCHEMA {access.schema} TO {user}"
    write = f"GRANT SELECT, INSERT, UPDATE, DELETE ON iace_lease, iace_journal, iace_meta TO {user}"
    require(not access.read_only, f"{name} is read-only, because it is a replica", primary)
    require(not unsafe, f"{name} can lose events that it has acknowledged: {unsafe}", durable)
    may_create = access.has_tables or access.can_create
    require(may_create, f"{name} has no tables of IACE, and {user} may not create them", create)
    require(not denied, f"{name}: {user} lacks {denied}", write)


def _leader(database: Database, config: Config) -> str:
    """The leader, and the number of controllers on standby."""
    plant, lease_s = config.journal_name(), config.journal.lease_s
    row = SharedLease(database, plant, identity=Identity(""), name="", lease_s=lease_s).read_row()
    if row is None:
        return f"no controller has led {plant} yet"
    require(row.holder, f"no controller leads {plant}: {row.name} has stepped down", "start `iace govern`")
    if database.is_pooled():
        text = f"{row.name} was the last to lead {plant}; a connection pooler hides which controllers run now"
        raise NotApplicableError(text)
    recent, leader = controllers_of(database, plant, lease_s), f"{row.name} leads {plant}"
    wait = f"do nothing if another controller is on standby ({len(recent)} are), because it takes over now"
    silent = f"{leader}, but has been silent for {lease_s:g} s"
    require(row.holder in recent, silent, f"{wait}; otherwise start `iace govern`")
    another = "start `iace govern` on another machine, with the same [journal]"
    require(len(recent) > 1, f"{leader}, but no controller is on standby", another)
    return f"{leader}, and {len(recent) - 1} {'is' if len(recent) == 2 else 'are'} on standby"  # noqa: PLR2004 - with the leader


def check_api(doctor: Doctor) -> str:
    """Check that the daemon answers, if one should run, and that it governs or is starting."""
    url = doctor.api.url
    try:
        with remedy("see the daemon's log, then restart it", ApiRefusedError, text=f"{url} is unhealthy: {{}}"):
            doctor.api.get("livez")
    except IaceError as error:
        if isinstance(error, ApiUnreachableError) and not _expects_daemon(doctor.options):
            raise NotApplicableError(f"`iace govern` is not running at {url}") from error
        raise CheckFailedError(str(error), "start iace govern, or give its address with --api") from error
    if step := _start_step(doctor.api):
        return f"{url} is healthy and still starting: {step}"
    with remedy("run iace status; it shows the way out", ApiRefusedError, text=f"{url} is not governing: {{}}"):
        doctor.api.get("readyz")
    return (
        f"{url} is healthy and {'ready: it governs, or could take over' if doctor.config.journal.url else 'governing'}"
    )


def _start_step(api: ApiClient) -> str:
    """What a starting daemon is doing; "" if it has started, if something holds it up, or if it does not say."""
    try:
        state: StateFields = api.get("api", "control", "state")["data"]
        is_connected, phase = state["connected"], state["phase"]
    except IaceError:
        return ""
    is_disk_full = any(problem["alert"] == "IaceDiskFull" for problem in state.get("problems", ()))
    if is_disk_full or state.get("held_by") or state.get("undecided") or state.get("unreachable") or state["safe_mode"]:
        return ""
    if not is_connected:
        return "it is connecting"
    return f"it governs once its checks have passed, and is now in {phase}" if phase in BEFORE_GOVERNING else ""


def _expects_daemon(options: argparse.Namespace) -> bool:
    """Whether the operator has named a daemon, or the daemon of the data directory was never stopped."""
    if options.api or os.environ.get("IACE_API", "").strip():
        return True
    with suppress(IaceError), closing(open_stored(journal_path(options.data_dir, DAEMON))) as journal:
        return any(entry.event.kind is not EventKind.STOPPED for entry in journal.entries(max(1, journal.tip.seq)))
    return False


def check_tokens(doctor: Doctor) -> str:
    """Check the file of API tokens."""
    path = doctor.options.data_dir / FILE
    is_private = not path.exists() or not rights_of_others(path)
    require(is_private, f"{path} is accessible to other users", shell_command("chmod", "600", path))
    with remedy("restore the file, or remove it and create new tokens", IaceError):
        tokens = TokenFile(path).tokens()
    if not tokens:
        return "no API tokens are set: every local user may read the status, but nothing personal, and give no commands"
    now_s = time.time()
    valid = [token for token in tokens if token.status_at(now_s) is TokenStatus.VALID]
    text = "there is no valid operator token, so the daemon cannot be controlled"
    require(any(token.role is Role.OPERATOR for token in valid), text, "iace token create NAME --role operator")
    return f"{len(valid)} of {len(tokens)} valid"


def check_notify(doctor: Doctor) -> str:
    """Check that notifications can be delivered."""
    reason = obstacle(doctor.config.notify)
    require(not reason, f"messages about problems cannot be delivered: {reason}", "correct [notify] or --notify")
    path = doctor.options.data_dir / DAEMON / JOURNAL
    if has_journal(path):
        with closing(open_stored(path)) as journal:
            failure = read_notices(journal.noted(NOTIFY_NOTE)).failure
        mend = "correct notify.url or --notify, then: iace notify --test"
        require(not failure, f"messages about problems cannot be delivered: {failure}", mend)
    if not doctor.config.notify.is_configured:
        raise NotApplicableError("notify.url is not set")
    return "no message about a problem has failed; to test it: iace notify --test"


def check_influxdb(doctor: Doctor) -> str:
    """Check that InfluxDB accepts a test point."""
    if doctor.config.influxdb.url is None:
        raise NotApplicableError("influxdb.url is not set")
    server = target(doctor.config)
    mend = "start the server, or correct [influxdb]: url, bucket, org, token_file, ca_file"
    with remedy(mend, StoreFailedError), closing(InfluxClient(server)) as client:
        refused = client.send([f"iace_doctor written=1 {time.time_ns()}".encode()])
    reason = refused[0].reason if refused else ""
    require(not refused, f"{server.name} refuses a test point: {reason}", "see the server's log")
    rejected = len(refused_lines(doctor.options.data_dir / INFLUXDB))
    mend = "see the reason with `iace influxdb resend --dry-run`; without --dry-run the points are sent again"
    require(not rejected, f"{server.name} takes a test point, but has refused {rejected} points", mend)
    return f"{server.name} takes a test point"


def check_metrics_server(doctor: Doctor) -> str:
    """Check that a Prometheus scrapes IACE."""
    url, job = doctor.options.prometheus, doctor.options.job
    if url is None:
        raise NotApplicableError("not checked without --prometheus URL")
    mend = "start Prometheus, or correct --prometheus"
    status, _, _ = fetch(url, "/-/ready", mend)
    require(status == HTTPStatus.OK, f"{url} is not ready (status {status})", mend)
    query = urlencode({"query": f'up{{job="{job}"}}'})
    _, _, answer = fetch(url, f"/api/v1/query?{query}", mend)
    up = [sample.get("value", [0, "0"])[1] for sample in answer.get("data", {}).get("result", [])]
    mend = "let Prometheus scrape /metrics with a viewer's token, as in prometheus/prometheus.yml"
    require("1" in up, f"{url} {'cannot scrape job' if up else 'has no scrape job'} {job}", mend)
    return f"{url} scrapes {job}"


def check_grafana(doctor: Doctor) -> str:
    """Check that Grafana answers."""
    url = doctor.options.grafana
    if url is None:
        raise NotApplicableError("not checked without --grafana URL")
    status, _, answer = fetch(url, "/api/health", "start Grafana, or correct --grafana")
    is_healthy = status == HTTPStatus.OK and answer.get("database") == "ok"
    require(is_healthy, f"{url} is unhealthy (status {status}, database {answer.get('database')})", "see Grafana's log")
    return f"{url} is healthy, version {answer.get('version')}"


def check_clock(doctor: Doctor) -> str:
    """Compare this machine's clock with those of the servers."""
    addresses = {
        "the governed system": doctor.config.plant.url if doctor.config.plant.kind in ("http", "program") else None,
        "InfluxDB": doctor.config.influxdb.url,
        "Prometheus": doctor.options.prometheus,
        "Grafana": doctor.options.grafana,
    }
    skews = {}
    for name, url in addresses.items():
        with suppress(CheckFailedError, KeyError, ValueError):  # without an answer or its date
            date = fetch(url, "/", "")[1]["date"] if url else ""
            skews[name] = time.time() - parsedate_to_datetime(date).timestamp()
    if not skews:
        raise NotApplicableError("no server to compare the clock with")
    name, worst = max(skews.items(), key=lambda server_skew: abs(server_skew[1]))
    text = f"this machine's clock differs by {worst:+.0f} s from that of {name}"
    require(abs(worst) <= SKEW_MAX_S, text, SYNCHRONISE)
    return f"within {abs(worst):.0f} s of {', '.join(skews)}"


def fetch(url: str, route: str, mend: str) -> tuple[int, Mapping[str, str], dict[str, Any]]:
    """Status, headers by lower-case name, and the JSON object of an answer (empty where it is none)."""
    try:
        with remedy(mend, ConfigInvalidError, text="invalid address: {}"):
            endpoint = parse_endpoint(url)
        with closing(Transport(endpoint)) as transport:
            answer = transport.request("GET", route, deadline_s=_DEADLINE_S, repeatable=True)
    except NoAnswerError as error:
        raise CheckFailedError(f"{url} does not answer: {error.cause}", mend) from error
    document = None
    with suppress(ValueError):
        document = load_json(answer.body)
    return answer.status, answer.headers, document if isinstance(document, dict) else {}
