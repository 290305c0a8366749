"""The checks of `iace doctor`, one for each thing that a controller depends on.

They never act on the plant, and write only a test point to InfluxDB. The fleet is read once for all checks of it. A
check that depends on a failed one is skipped, and says so.
"""

import argparse
import json
import math
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from email.utils import parsedate_to_datetime
from functools import cached_property
from http import HTTPStatus
from itertools import chain
from typing import Any
from urllib.parse import urlencode

import numpy as np

from controller.backtest.fleet import isolation_summary, judge_past
from controller.commands.backtest import connected
from controller.commands.daemon import client_of, show
from controller.commands.run import balancer_overrides
from controller.commands.tables import progress_bar
from controller.config import loader as configuration
from controller.config.settings import PAIR, Config, IsolationSettings, unused
from controller.fleet import promql
from controller.fleet.balancers.kind import BalancerKind, Member
from controller.fleet.missing_data import signals_with_data
from controller.fleet.nodes import NO_NODE, NodeIndex, Services, node_text
from controller.fleet.prometheus_client import Moment, Prometheus
from controller.fleet.prometheus_source import PrometheusEvidence
from controller.fleet.survey import Survey, falling_counters, survey
from controller.loop.leadership.election import INSTALL, Database, SharedLease, require_driver
from controller.loop.leadership.journal_access import Access, access_to, controllers_of, open_stored
from controller.loop.leadership.plant_lease import Identity
from controller.loop.lifecycle.daemon import NOTIFY_NOTE
from controller.loop.plants.factory import make_actuator, make_plant
from controller.loop.plants.fleet_plant import FleetPlant
from controller.system.clock import VirtualClock
from controller.system.data_dir import DAEMON, JOURNAL, TELEMETRY, has_journal, journal_path, run_directory, run_numbers
from controller.system.doctor_findings import CheckFailedError, NotApplicableError, remedy, require, require_none
from controller.system.documents import load_json
from controller.system.endpoint import parse_endpoint
from controller.system.files import network_file_system
from controller.system.http_client import NoAnswerError, Transport
from controller.views.alerting.delivery import obstacle
from controller.views.api.auth import FILE, Role, TokenFile, TokenStatus, rights_of_others
from controller.views.api.client import ApiClient, ApiRefusedError, ApiUnreachableError
from controller.views.report.event_text import named
from controller.views.telemetry.sinks import DIRECTORY, target
from metrics.errors import BadDataError, ConfigInvalidError, IaceError, JournalAwayError, PlantError, StoreFailedError
from metrics.fleet.common_causes import Attribute
from metrics.number_text import counted
from metrics.observation import FleetSignals, Topology
from metrics.shell_text import shell_command
from metrics.store.influx import InfluxClient
from metrics.store.spool import refused_lines
from metrics.store.sqlite import SqliteStore
from state.machine.event import EventKind

SKEW_MAX_S = 5.0
FREE_BYTES_MIN = 200 * 1024 * 1024
_DEADLINE_S = 5.0
_QUIET_TICKS = 120  # the latest ones are all judged, and as many of the older ones, since each takes milliseconds
_NEW_POD_SCRAPES = 12  # until a pod is found by Prometheus, and has had enough requests
_SYNCHRONISE = "synchronise both by NTP, e.g. chrony"


def examine(options: argparse.Namespace) -> int:
    """Run the checks and print their results; returns the exit code."""
    client = client_of(options)
    config = configuration.load(options.config, balancer_overrides(options))
    if config.plant.kind == "embedded" and (governed := governed_plant(client)):
        config = configuration.load(options.config, governed)
    configuration.check_plant_kind(config, str(configuration.chosen(options.config) or "configuration"))
    with Doctor(config, client, options) as doctor:
        results = [doctor.check(name) for name in CHECKS]
    is_fleet = config.plant.kind == "fleet"  # which has checks of other names
    show(options, results, "tables.findings", [item for item in results if not (is_fleet and item["name"] == "plant")])
    return int(any(result["standing"] == "finding" for result in results))


def governed_plant(client: ApiClient) -> dict[str, dict[str, object]]:
    """The settings for the plant that a running daemon was given by flags; empty if there is none."""
    try:
        state = client.get("api", "control", "state")["data"]
    except IaceError:
        return {}
    plant = str(state.get("plant"))
    if state.get("system") != "fleet":
        return {"plant": {"kind": "http", "url": plant}} if "://" in plant else {}
    addresses = plant.split(", ")
    if "://" not in plant:
        return balancer_overrides(argparse.Namespace(haproxy=addresses))
    with suppress(CheckFailedError):
        if "hot_restart_version" in _fetched(addresses[0], "/server_info", "")[2]:
            return balancer_overrides(argparse.Namespace(envoy=addresses))
    return {}  # a Prometheus, whose signals only a file can name


class Doctor(ExitStack):
    """Runs single checks, and caches what several of them read; a context manager that closes the connections."""

    def __init__(self, config: Config, api: ApiClient, options: argparse.Namespace) -> None:
        super().__init__()
        self.config = config  # the current configuration
        self.api = api  # asks the daemon
        self.options = options  # the data directory, and further servers to check
        self._failed: set[str] = set()

    def check(self, name: str) -> dict[str, str]:
        """The name, standing, text and remedy of a check; unexpected errors are findings, and others still run."""
        result = {"name": name, "standing": "skipped", "text": "skipped by --skip", "mend": ""}
        if name in self.options.skip:
            return result
        try:
            text, *advice = self._run(name).splitlines()  # further lines propose improvements
            return result | {"standing": "ok", "text": text, "mend": ". ".join(advice)}
        except NotApplicableError as reason:
            return result | {"text": str(reason)}
        except Exception as error:  # noqa: BLE001 - as the docstring says
            self._failed.add(name)
            mend = getattr(error, "mend", "fix what the message names")
            return result | {"standing": "finding", "text": str(error) or type(error).__name__, "mend": mend}

    def _run(self, name: str) -> str:
        """Run a check, unless there is no fleet for it or a check that it needs has failed."""
        check, *needs = CHECKS[name]
        if name.startswith("fleet.") and self.config.plant.kind != "fleet":
            raise NotApplicableError("to check your servers, add --haproxy SOCKET, --envoy URL or --config FILE")
        if failed := [need for need in needs if need in self._failed]:
            raise NotApplicableError(f"needs {failed[0]}, which did not pass")
        return check(self)

    @property
    def end_time(self) -> float:
        """Deadline of a query that starts now, monotonic time in s."""
        return time.monotonic() + self.config.plant.connect_s

    @property
    def balancer(self) -> BalancerKind:
        """The settings of the balancer; a check that needs it is skipped without one."""
        balancer = self.config.fleet.actuator.balancer
        if balancer is None:
            raise NotApplicableError("no balancer is configured (fleet.actuator.kind is none)")
        return balancer

    @cached_property
    def prometheus(self) -> Prometheus:
        """The client of the fleet's Prometheus; a check that needs it is skipped without one."""
        plant = self.config.plant
        if plant.url is None:
            raise NotApplicableError("no Prometheus is configured (plant.url): the balancer's own counters are used")
        return self.enter_context(closing(Prometheus(plant.url, headers=configuration.plant_headers(plant))))

    @cached_property
    def members(self) -> Sequence[Member] | None:
        """The servers of the balancers; None without a balancer."""
        actuator = make_actuator(self.config.fleet.actuator)
        if actuator is None:
            return None
        with closing(actuator), remedy("see fleet.balancer", PlantError):
            return actuator.nodes(frozenset(), self.config.plant.connect_s)

    @cached_property
    def survey(self) -> Survey:
        """The signals, with the labels that identify their nodes."""
        return survey(self.config.fleet, self.members, self.moment())

    @cached_property
    def starting(self) -> set[str]:
        """The pods that are starting, or that became ready too recently to have metrics."""
        recent_s = _NEW_POD_SCRAPES * self.survey.interval_s
        pods = [member for member in self.members or () if Attribute.NODE in member.attributes]
        new = {pod.name for pod in pods if pod.waiting or pod.unchanged_s < recent_s}
        return new if len(new) < len(pods) else set()

    @cached_property
    def plant(self) -> FleetPlant:
        """The fleet as it would be governed."""
        return self.enter_context(connected(self.config, self.options.data_dir))

    @cached_property
    def latest(self) -> tuple[Topology, FleetSignals]:
        """The servers and their signals, as they would be compared now."""
        return self._observe(self.plant)

    @cached_property
    def scraped(self) -> tuple[Topology, FleetSignals]:
        """The servers and their signals, as Prometheus alone has them."""
        config = self.config
        if not config.fleet.has_counters:
            return self.latest
        source = PrometheusEvidence(self.prometheus, config.fleet, Services(config.fleet, config.fleet_of))
        plant = self.enter_context(closing(FleetPlant(source, config.fleet, make_actuator(config.fleet.actuator))))
        plant.connect(config.plant.connect_s)
        return self._observe(plant)

    def _observe(self, plant: FleetPlant) -> tuple[Topology, FleetSignals]:
        latest = plant.observe(self.config.plant.connect_s)[-1]
        assert latest.topology is not None  # noqa: S101 - every observation of a fleet has both
        assert latest.fleet is not None  # noqa: S101 - the same
        return latest.topology, latest.fleet

    def label_sets(self, measure: promql.Selector, labels: Sequence[str]) -> Sequence[Mapping[str, str]]:
        """The values of these labels in the recent series of a selector."""
        (table,) = self.moment().ask(promql.label_sets(measure, promql.windows_s(self.survey.interval_s)[0], labels))
        return table.labels

    def moment(self) -> Moment:
        """Now, by Prometheus' clock."""
        return Moment(self.prometheus, self.prometheus.now_s(self.end_time), self.end_time)


def _permissions(doctor: Doctor) -> str:
    directory = doctor.options.data_dir
    existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
    writable = f"chown it to uid {os.geteuid()}, or choose another --data-dir"
    require(os.access(existing, os.W_OK | os.X_OK), f"{existing} is not writable", writable)
    kind = network_file_system(existing)
    text = f"{existing} is on a network file system ({kind}), where SQLite can lose or damage the journal"
    require(not kind, text, "name a local directory with --data-dir")
    free = shutil.disk_usage(existing).free
    text = f"only {free / 2**20:.0f} MiB free under {existing}"
    require(free >= FREE_BYTES_MIN, text, "free some space, or choose another --data-dir")
    return f"{directory} is writable, {free / 2**30:.1f} GiB free"


def _stores(doctor: Doctor) -> str:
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
    with remedy("correct it: docs/high-availability.md has an example", ConfigInvalidError, text="journal.url: {}"):
        database = Database(settings.url, settings.deadline_s)
    away = (
        "start PostgreSQL, or correct journal.url; a password belongs into libpq's password file, ~/.pgpass of the "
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
    wait = f"nothing if another controller is on standby ({len(recent)} are), because it takes over now"
    silent = f"{leader}, but has been silent for {lease_s:g} s"
    require(row.holder in recent, silent, f"{wait}; otherwise start `iace govern`")
    another = "start `iace govern` on another machine, with the same [journal]"
    require(len(recent) > 1, f"{leader}, but no controller is on standby", another)
    return f"{leader}, and {len(recent) - 1} {'is' if len(recent) == 2 else 'are'} on standby"  # noqa: PLR2004 - with the leader


def _plant(doctor: Doctor) -> str:
    config = doctor.config
    if config.plant.kind == "fleet":
        raise NotApplicableError("covered by the fleet checks below")
    if config.plant.kind != "http":
        return f"{config.plant.kind}: needs no server"
    mend = "start the cluster, or correct plant.url and plant.token_file"
    with closing(make_plant(config, VirtualClock())) as plant, remedy(mend, IaceError):
        info = plant.connect(config.plant.connect_s)
    return f"{info.name} ({info.system}) offers {', '.join(sorted(info.capabilities)) or 'nothing but its KPIs'}"


def _api(doctor: Doctor) -> str:
    url = doctor.api.url
    try:
        with remedy("see the daemon's log, then restart it", ApiRefusedError, text=f"{url} is unhealthy: {{}}"):
            doctor.api.get("livez")
    except IaceError as error:
        if isinstance(error, ApiUnreachableError) and not _expects_daemon(doctor.options):
            raise NotApplicableError(f"`iace govern` is not running at {url}") from error
        raise CheckFailedError(str(error), "start iace govern, or give its address with --api") from error
    with remedy("run iace status; it shows the way out", ApiRefusedError, text=f"{url} is not governing: {{}}"):
        doctor.api.get("readyz")
    return (
        f"{url} is healthy and {'ready: it governs, or could take over' if doctor.config.journal.url else 'governing'}"
    )


def _expects_daemon(options: argparse.Namespace) -> bool:
    """Whether the operator has named a daemon, or the daemon of the data directory was never stopped."""
    if options.api or os.environ.get("IACE_API", "").strip():
        return True
    with suppress(IaceError), closing(open_stored(journal_path(options.data_dir, DAEMON))) as journal:
        return any(entry.event.kind is not EventKind.STOPPED for entry in journal.entries(max(1, journal.tip.seq)))
    return False


def _tokens(doctor: Doctor) -> str:
    path = doctor.options.data_dir / FILE
    is_private = not path.exists() or not rights_of_others(path)
    require(is_private, f"{path} is accessible to other users", shell_command("chmod", "600", path))
    with remedy("restore the file, or remove it and create new tokens", IaceError):
        tokens = TokenFile(path).tokens()
    if not tokens:
        return "no API tokens are set: every local user may read the status, and only IACE's user may give commands"
    now_s = time.time()
    valid = [token for token in tokens if token.status_at(now_s) is TokenStatus.VALID]
    text = "there is no valid operator token, so the daemon cannot be controlled"
    require(any(token.role is Role.OPERATOR for token in valid), text, "iace token create NAME --role operator")
    return f"{len(valid)} of {len(tokens)} valid"


def _notify(doctor: Doctor) -> str:
    reason = obstacle(doctor.config.notify)
    require(not reason, f"messages about problems cannot be delivered: {reason}", "correct [notify] or --notify")
    path = doctor.options.data_dir / DAEMON / JOURNAL
    if has_journal(path):
        with closing(open_stored(path)) as journal:
            failure = json.loads(journal.noted(NOTIFY_NOTE) or "{}").get("failure")
        mend = "correct notify.url or --notify, then: iace notify --test"
        require(not failure, f"messages about problems cannot be delivered: {failure}", mend)
    if not doctor.config.notify.is_configured:
        raise NotApplicableError("notify.url is not set")
    return "no message about a problem has failed; to test it: iace notify --test"


def _influxdb(doctor: Doctor) -> str:
    if doctor.config.influxdb.url is None:
        raise NotApplicableError("influxdb.url is not set")
    server = target(doctor.config)
    mend = "start the server, or correct [influxdb]: url, bucket, org, token_file, ca_file"
    with remedy(mend, StoreFailedError), closing(InfluxClient(server)) as client:
        refused = client.send([f"iace_doctor written=1 {time.time_ns()}".encode()])
    reason = refused[0].reason if refused else ""
    require(not refused, f"{server.name} refuses a test point: {reason}", "see the server's log")
    rejected = len(refused_lines(doctor.options.data_dir / DIRECTORY))
    mend = "see the reason with `iace influxdb resend --dry-run`; without --dry-run the points are sent again"
    require(not rejected, f"{server.name} takes a test point, but has refused {rejected} points", mend)
    return f"{server.name} takes a test point"


def _metrics_server(doctor: Doctor) -> str:
    url, job = doctor.options.prometheus, doctor.options.job
    if url is None:
        raise NotApplicableError("not checked without --prometheus URL")
    mend = "start Prometheus, or correct --prometheus"
    status, _, _ = _fetched(url, "/-/ready", mend)
    require(status == HTTPStatus.OK, f"{url} is not ready (status {status})", mend)
    query = urlencode({"query": f'up{{job="{job}"}}'})
    _, _, answer = _fetched(url, f"/api/v1/query?{query}", mend)
    up = [sample.get("value", [0, "0"])[1] for sample in answer.get("data", {}).get("result", [])]
    mend = "let Prometheus scrape /metrics with a viewer's token, as in prometheus/prometheus.yml"
    require("1" in up, f"{url} {'cannot scrape job' if up else 'has no scrape job'} {job}", mend)
    return f"{url} scrapes {job}"


def _grafana(doctor: Doctor) -> str:
    url = doctor.options.grafana
    if url is None:
        raise NotApplicableError("not checked without --grafana URL")
    status, _, answer = _fetched(url, "/api/health", "start Grafana, or correct --grafana")
    is_healthy = status == HTTPStatus.OK and answer.get("database") == "ok"
    require(is_healthy, f"{url} is unhealthy (status {status}, database {answer.get('database')})", "see Grafana's log")
    return f"{url} is healthy, version {answer.get('version')}"


def _clock(doctor: Doctor) -> str:
    """Compare this machine's clock with those of the servers."""
    addresses = {
        "the cluster": doctor.config.plant.url if doctor.config.plant.kind == "http" else None,
        "InfluxDB": doctor.config.influxdb.url,
        "Prometheus": doctor.options.prometheus,
        "Grafana": doctor.options.grafana,
    }
    skews = {}
    for name, url in addresses.items():
        with suppress(CheckFailedError, KeyError, ValueError):  # without an answer or its date
            date = _fetched(url, "/", "")[1]["date"] if url else ""
            skews[name] = time.time() - parsedate_to_datetime(date).timestamp()
    if not skews:
        raise NotApplicableError("no server to compare the clock with")
    name, worst = max(skews.items(), key=lambda item: abs(item[1]))
    text = f"this machine's clock differs by {worst:+.0f} s from that of {name}"
    require(abs(worst) <= SKEW_MAX_S, text, _SYNCHRONISE)
    return f"within {abs(worst):.0f} s of {', '.join(skews)}"


def _fetched(url: str, route: str, mend: str) -> tuple[int, Mapping[str, str], dict[str, Any]]:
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


def _counters(doctor: Doctor) -> str:
    if not doctor.balancer.uses_counters:
        raise NotApplicableError("the balancer counts no requests")
    return doctor.balancer.check_counters(doctor.config.plant.connect_s)


def _prometheus(doctor: Doctor) -> str:
    url = doctor.prometheus.url
    with remedy("start Prometheus, or correct plant.url and plant.token_file", PlantError):
        skew_s = time.time() - doctor.prometheus.now_s(doctor.end_time)
    text = f"{url} answers, but this machine's clock differs by {skew_s:+.0f} s from its own"
    require(abs(skew_s) <= SKEW_MAX_S, text, f"{_SYNCHRONISE}: the age of samples is measured by Prometheus' clock")
    return f"{url} answers, the clocks agree"


def _selectors(doctor: Doctor) -> str:
    with remedy("correct the selectors in [fleet]; `iace init --prometheus URL` proposes some that match", PlantError):
        fleet_survey = doctor.survey
    require_none(
        list(falling_counters(fleet_survey.signals, doctor.moment())),
        "name a counter, which usually ends in _total or _count, and put a gauge into `value`; let the client library "
        "add up its worker processes, in Python by PROMETHEUS_MULTIPROC_DIR",
    )
    names, delay_s = ", ".join(signal.name for signal in fleet_survey.signals), fleet_survey.delay_s
    late = f"; samples arrive {delay_s:g} s late, and so does every verdict" if delay_s else ""
    return "\n".join([f"{names}: all match, scraped every {fleet_survey.interval_s:g} s{late}", *_merged(doctor)])


def _merged(doctor: Doctor) -> Iterator[str]:
    """Warn of scrape targets that count as one server, because `fleet.node` does not distinguish them."""
    signal = doctor.survey.signals[0]
    if doctor.config.fleet.node and "instance" not in signal.node:
        label_sets = doctor.label_sets(signal.measure, ("instance", *signal.node))
        targets = Counter(node_text(labels, signal.node) for labels in label_sets)
        if names := sorted(name for name, count in targets.items() if count > 1):
            yield (
                f"several scrape targets count as one server: {named(names)}. If they are different servers, name the "
                "label of their service in fleet.service, or add a label to fleet.node"
            )


def _signals(doctor: Doctor) -> str:
    """Check that all signals cover the same servers."""
    _require_all_jobs(doctor)
    topology, signals = doctor.scraped
    nodes = np.array(topology.nodes)
    has_data = signals_with_data(signals)
    reasons = {counts.name: counts.unknown for counts in signals.counts}
    problems = [
        f"{counts.name}: `bad` counts {named(only_bad)}, and `of` does not"
        for counts in signals.counts
        if (only_bad := nodes[np.isfinite(counts.bad[-1]) & ~has_data[counts.name]].tolist())
    ]
    for name, covered in has_data.items():
        if not covered.any():
            problems.append(f"{name}: has no data on any server yet; {reasons.get(name) or 'no series has a value'}")
    lacking = (item for item in signals.missing_data if item.nodes)
    problems += [f"{named(sorted(item.nodes))}: {item.text}. {item.to_do}" for item in lacking]
    mend = "take all selectors from the same targets, and check on Prometheus' page /targets that all are scraped"
    require_none(problems, mend)
    return f"all signals cover the same {len(nodes)} servers"


def _servers(doctor: Doctor) -> str:
    doctor.balancer  # noqa: B018 - skips the check without one
    _require_all_jobs(doctor)
    topology, signals = doctor.scraped
    unknown = np.array(topology.nodes)[~np.any([*signals_with_data(signals).values()], axis=0)].tolist()
    problems = [f"Prometheus has no data on the server {node}" for node in unknown if node not in doctor.starting]
    problems += [f"{node} is not a server of the configured backend" for node in _other_nodes(doctor)]
    require_none(
        problems,
        "let Prometheus scrape every server at its address, or set fleet.node to the label that holds the address; "
        "narrow the selectors to the servers of this backend",
    )
    new = f", except those that have just started: {named(unknown)}" if unknown else ""
    return f"all {len(topology.nodes)} servers are found in Prometheus{new}"


def _require_all_jobs(doctor: Doctor) -> None:
    """Check that the selectors leave out no server just because another job scrapes it, such as another PodMonitor."""
    signal = doctor.survey.signals[0]
    matchers = tuple(matcher for matcher in signal.measure.matchers if matcher.label != "job")
    if not doctor.members or not signal.measure.has_name or matchers == signal.measure.matchers:
        return
    label_sets = doctor.label_sets(replace(signal.measure, matchers=matchers), ("job", *signal.node))
    series, servers = NodeIndex(doctor.members).pairs([node_text(labels, signal.node) for labels in label_sets])
    jobs = np.array([labels.get("job", "") for labels in label_sets], np.str_)[series]
    is_left_out = ~np.isin(servers, servers[np.isin(jobs, doctor.survey.jobs)])
    count, other_jobs = counted(len(set(servers[is_left_out])), "server"), sorted(set(jobs[is_left_out].tolist()))
    text = f"Prometheus scrapes {count} in the job {named(other_jobs)}, which the selectors leave out"
    mend = "remove the condition on `job` from the selectors in [fleet.signals], or add these jobs"
    require(not other_jobs, text, mend)


def _other_nodes(doctor: Doctor) -> list[str]:
    """Nodes that Prometheus scrapes, but that match no server of the balancers.

    Signals that have every server do not count, since their other nodes may belong to services of other controllers.
    """
    members, signals = doctor.members or (), doctor.survey.signals
    expected = {position for position, member in enumerate(members) if member.name not in doctor.starting}
    index, unknown = NodeIndex(members), set[str]()
    for signal in signals:
        names = [node_text(labels, signal.node) for labels in doctor.label_sets(signal.measure, signal.node)]
        if not expected.issubset(index.pairs(names)[1].tolist()):
            positions = index.places(names).tolist()
            unknown |= {name for name, position in zip(names, positions, strict=True) if position == NO_NODE}
    return sorted(unknown)


def _services(doctor: Doctor) -> str:
    config, (topology, _) = doctor.config, doctor.latest
    if not config.services and not config.backends:
        raise NotApplicableError("no service has its own settings ([services])")
    names = [service or config.only_service for service in topology.services]
    mend = "correct the name; or ignore this, if the service does not exist yet"
    require_none(unused(config.services, config.backends, names), mend)
    return "every backend and service in the configuration exists"


def _groups(doctor: Doctor) -> str:
    doctor.balancer  # noqa: B018 - skips the check without one
    topology, signals = doctor.latest
    backed_up = sorted(signals.has_backup)
    problems, pairs, usable = list[str](), list[str](), list[int]()
    for number, service in enumerate(topology.services):
        groups = np.unique(topology.cluster_of[topology.service_of == number]).tolist()
        sizes = {topology.clusters[group]: int(topology.sizes[group]) for group in groups}
        policy = doctor.config.isolation_of(service, sum(sizes.values()))
        group_problems = list(_too_small(policy, sizes))
        if sum(sizes.values()) == PAIR and policy.quorum >= PAIR:
            pairs += sizes
            continue
        if any(topology.service_of[topology.index[node]] == number for node in backed_up):
            continue
        problems += group_problems
        usable += [] if group_problems else sizes.values()
    # Where all backends are governed some are small by nature, and the others are governed all the same.
    if not ((usable or pairs or backed_up) and len(topology.services) > 1):
        require_none(problems, "add servers, group by fewer labels (fleet.group), or lower the limit that is named")
    sizes_text = " to ".join(map(str, sorted({*sorted(usable)[:1], *sorted(usable)[-1:]})))
    texts = {
        f"{counted(len(usable), 'group')} of {sizes_text} servers: one server of each may be isolated": usable,
        f"{named(pairs)}: with only two servers, a bad one is not drained but gets a lower weight, if possible": pairs,
        f"{named(backed_up)}: if it fails, IACE can drain it in favour of its backup": backed_up,
        f"{len(problems)} too small for an isolation: {named(problems)}": problems,
    }
    return "; ".join(text for text, groups in texts.items() if groups)


def _too_small(policy: IsolationSettings, sizes: Mapping[str, int]) -> Iterator[str]:
    """Say why no node of a service may be isolated; `sizes` has the number of servers in each of its groups."""
    servers, needed = sum(sizes.values()), policy.evidence_nodes_min
    if servers < needed:
        yield f"{next(iter(sizes))} has {counted(servers, 'server')}, and needs {needed} (isolation.evidence_nodes_min)"
        return
    if servers * policy.fraction_max < 1:
        yield f"one server out of {servers} is more than isolation.fraction_max allows ({policy.fraction_max:g})"
    for group, size in sizes.items():
        if size <= policy.quorum <= servers:
            yield f"group {group} has {size} servers, of which {policy.quorum} must stay in service (isolation.quorum)"


def _traffic(doctor: Doctor) -> str:
    topology, signals = doctor.scraped
    if not signals.counts:
        raise NotApplicableError("no signal counts requests")
    window_s, bad_min = signals.counts[0].windows_s[-1], float(np.max(signals.bad_min))
    most = np.fmax.reduce([np.nan_to_num(counts.of[-1]) for counts in signals.counts], axis=0)
    # A gauge needs no requests.
    quiet = np.zeros_like(signals.serving) if signals.gauges else signals.serving & (most < signals.bad_min)
    quiet &= ~np.isin(topology.nodes, [*doctor.starting])
    require_none(
        [f"{topology.nodes[node]} ({most[node]:.0f}) requests in {window_s:g} s" for node in np.flatnonzero(quiet)],
        f"lower fleet.bad_min ({bad_min:g}), or add a gauge as a signal, such as requests in flight; or ignore "
        f"this, if faults of these servers may go unnoticed while they have few requests",
    )
    return f"every server in service has had {bad_min:g} requests or more in {window_s:g} s"


def _load(doctor: Doctor) -> str:
    settings = doctor.config.fleet.load
    if settings.gauge is None:
        raise NotApplicableError("the load of the servers is not measured (fleet.load.gauge)")
    topology, signals = doctor.scraped
    if signals.load is None:
        raise NotApplicableError("the load of the servers does not matter, as no server is ever isolated")
    silent = np.flatnonzero(signals.serving & ~np.isfinite(signals.load)).tolist()
    mend = "let Prometheus scrape the gauge of every server; if half of them have none, no server is isolated"
    require_none([f"{topology.nodes[index]} does not report its load" for index in silent], mend)
    busy = float(np.mean(signals.load[signals.serving])) if signals.serving.any() else 0.0
    text = f"the servers are {busy:.0%} busy on average"
    mend = "add servers, or correct the gauge, which must be a share of the capacity; until then IACE isolates none"
    require(busy <= settings.limit, f"{text}, above fleet.load.limit ({settings.limit:g})", mend)
    return f"{text}, and may be {settings.limit:.0%}"


def _quiet(doctor: Doctor) -> str:
    config, span_s = doctor.config, doctor.config.fleet.quiet_check_s
    if span_s <= 0:
        raise NotApplicableError("switched off (fleet.quiet_check_s = 0)")
    to_s, interval_s = time.time(), doctor.plant.info.interval_s
    past, recent_s = None, min(span_s, _QUIET_TICKS * interval_s)
    step = max(1, math.ceil((span_s - recent_s) / interval_s / _QUIET_TICKS))
    older = doctor.plant.history(to_s - span_s, to_s - recent_s - interval_s, step)
    with progress_bar(((span_s - recent_s) / step + recent_s) / interval_s) as progress, suppress(BadDataError):
        past = judge_past(chain(older, doctor.plant.history(to_s - recent_s, to_s)), config, progress)
    if past is None or not past.nodes:
        raise NotApplicableError("there is no history of these servers yet")
    text = isolation_summary(len(past.isolated), past.nodes, past.span_s + interval_s)
    different = named([f"{node} ({reason})" for node, reason in past.different.items()])
    require(
        past.is_comparable,
        f"{text}; bad during the whole time: {different}",
        "if these servers do different work, group them by a label (fleet.group); if they were faulty, repair them; "
        "`iace backtest --from prometheus` shows when",
    )
    return text


_SURVEYED = ("fleet.prometheus", "fleet.selectors")

# For each check its function, and the checks that have to pass before it.
CHECKS: Mapping[str, tuple[Callable[[Doctor], str], *tuple[str, ...]]] = {
    "permissions": (_permissions,),
    "stores": (_stores,),
    "journal": (lambda doctor: shared_journal(doctor.config),),
    "plant": (_plant,),
    "api": (_api,),
    "tokens": (_tokens,),
    "notify": (_notify,),
    "influxdb": (_influxdb,),
    "prometheus": (_metrics_server,),
    "grafana": (_grafana,),
    "clock": (_clock,),
    "fleet.counters": (_counters,),
    "fleet.prometheus": (_prometheus,),
    "fleet.balancer": (lambda doctor: doctor.balancer.check_access(doctor.config.plant.connect_s),),
    "fleet.reload": (lambda doctor: doctor.balancer.check_reload(doctor.config.plant.connect_s),),
    "fleet.selectors": (_selectors, "fleet.prometheus"),
    "fleet.signals": (_signals, *_SURVEYED),
    "fleet.servers": (_servers, *_SURVEYED),
    "fleet.services": (_services, *_SURVEYED),
    "fleet.groups": (_groups, *_SURVEYED),
    "fleet.traffic": (_traffic, *_SURVEYED, "fleet.servers"),
    "fleet.load": (_load, *_SURVEYED),
    "fleet.quiet": (_quiet, *_SURVEYED),
}
