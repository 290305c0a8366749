"""Checks the rules that involve several settings, or need more than a limit."""

import operator
import re
from collections.abc import Iterator, Sequence

from controller.config.check_names import ACCEPTABLE_CHECKS, checks_named_by
from controller.config.declaration_rules import Problems, likely_problems
from controller.config.marks import System, system_of
from controller.config.settings import Config, IsolationSettings, merged
from controller.config.tables import settings_by_path
from controller.runtime.clock import utc_ns
from controller.runtime.endpoint import is_service_url, parse_endpoint, parse_webhook
from controller.sources.settings import fleet_problems
from metrics.errors import ConfigInvalidError
from state.nodes.repair_policy.policy import PLACEHOLDERS

_HEADER = re.compile(r"[A-Za-z0-9-]+")

_SECRET_HEADERS = frozenset({"authorization", "proxy-authorization", "cookie"})

_PASSWORD = re.compile(r"\bpassword\s*=|^\w+://[^/@]*:[^/@]*@")

_PLACEHOLDER = re.compile(r"\{\{(\w+)\}\}")

_PROMETHEUS = "http://127.0.0.1:9090"

_ORIGIN = re.compile(r"https?://[^\s/?#@]+")

CLUSTER_NODES_MIN = 3  # fewer nodes have no majority for comparison

_ORDER = (
    ("isolation.readmit_gravity", operator.lt, "below", "gravity.critical"),
    ("isolation.ttl_s", operator.gt, "above", "isolation.verify_s"),  # or it would end before it is verified
    ("isolation.backoff_max_s", operator.ge, "at least", "isolation.backoff_base_s"),
    ("store.rollup_minute_retention_s", operator.ge, "at least", "store.retention_s"),
    ("store.rollup_hour_retention_s", operator.ge, "at least", "store.rollup_minute_retention_s"),
)


def rule_problems(config: Config) -> Problems:
    """All violated rules of a configuration whose individual fields are valid."""
    for rule in (
        _plant,
        _journal,
        _order,
        _addresses,
        _notify,
        _repairs,
        likely_problems,
        _fleet,
        _services,
        _for_servers,
    ):
        yield from rule(config)


def size_problem(sizes: Sequence[int], config: Config) -> str:
    """Why clusters with these numbers of nodes are too small for isolation; "" if they are not."""
    needed = config.isolation.evidence_nodes_min
    smallest = min(filter(None, sizes))
    if sum(sizes) >= needed and smallest >= CLUSTER_NODES_MIN:
        return ""
    return f"{sum(sizes)} nodes, {smallest} in the smallest cluster: it takes {needed}, and {CLUSTER_NODES_MIN} in each"


def _accepted_checks(patterns: Sequence[str]) -> Iterator[tuple[str, str]]:
    for pattern in patterns:
        if not checks_named_by([pattern]):
            choices = f"use a pattern such as 'ledger.probe.*', or any of {', '.join(ACCEPTABLE_CHECKS)}"
            yield "plant.accept_unchecked", f"{pattern!r} names no check that can stay without a result: {choices}"


def _order(config: Config) -> Problems:
    for path, holds, relation, other in _ORDER:
        value, limit = operator.attrgetter(path, other)(config)
        if not holds(value, limit):
            yield path, f"{value} must be {relation} {other} ({limit})"


def _fleet(config: Config) -> Problems:
    needs_prometheus = config.plant.url is not None or not config.fleet.counts_at_balancer
    needs_signal = config.plant.kind == "fleet" and needs_prometheus
    return fleet_problems(config.fleet, needs_signal=needs_signal)


def _services(config: Config) -> Problems:
    """The problems in the tables of services: of signals, and those of [isolation] that only their settings cause."""
    common = dict(_order(config))
    for service, settings in config.services.items():
        signals = settings.fleet.applied_to(config.fleet).signals
        for name, own_signal in settings.fleet.signals.items():
            path = f"services.{service}.fleet.signals.{name}"
            if name in config.fleet.signals:
                yield from ((f"{path}{key}", problem) for key, problem in signals[name].problems(name))
            elif name not in signals or own_signal.model_fields_set != {"slower_by_s"}:
                existing = f"[fleet.signals] has {', '.join(config.fleet.signals)}"
                counters = "with a balancer's own counters, only `slow.slower_by_s` can be set"
                yield path, f"there is no such signal: {existing}" if config.fleet.signals else counters
        isolation = merged(IsolationSettings, config.isolation, [settings.isolation])
        for path, problem in _order(config.model_copy(update={"isolation": isolation})):
            if path not in common:
                yield f"services.{service}.{path}", problem


def _plant(config: Config) -> Problems:
    plant = config.plant
    example = {"http": "http://127.0.0.1:8080", "program": _PROMETHEUS, "fleet": _PROMETHEUS}.get(plant.kind)
    only_balancer = plant.kind == "fleet" and not config.fleet.signals and config.fleet.counts_at_balancer
    if example is not None and plant.url is None and not only_balancer:
        yield "plant.url", f'is needed with plant.kind = "{plant.kind}", e.g. {example}'
    if plant.user is not None and plant.token_file is not None:
        yield "plant.user", "cannot be sent together with plant.token_file: leave out one of them"
    if plant.user is None and plant.password_file is not None:
        yield "plant.user", "is needed with plant.password_file"
    if problem := next(filter(None, (_header(name, value) for name, value in plant.headers.items())), ""):
        yield "plant.headers", problem
    if reserved := sorted(plant.probe_fields.keys() & {"id", "sender", "receiver", "amount"}):
        yield "plant.probe_fields", f"remove {', '.join(reserved)}, which each probe sets; see plant.probe_sender"
    yield from _accepted_checks(plant.accept_unchecked)
    if plant.kind == "replay" and plant.recording is None:
        yield "plant.recording", 'is needed with plant.kind = "replay"; set it with --from'
    if plant.kind != "embedded":
        return
    clusters_max = plant.nodes // CLUSTER_NODES_MIN
    if plant.clusters is not None and plant.clusters > clusters_max:
        problem = f"{plant.nodes} nodes are enough for {clusters_max} clusters of {CLUSTER_NODES_MIN} or more"
        yield "plant.clusters", f"{plant.clusters} is too many: {problem}"
    for name in ("evidence_nodes_min", "quorum"):
        needed = getattr(config.isolation, name)
        if needed > plant.nodes:
            problem = f"{needed} is more than the {plant.nodes} nodes of the plant, so no node could ever be isolated"
            yield f"isolation.{name}", problem


def _header(name: str, value: str) -> str:
    if not _HEADER.fullmatch(name) or not value.isascii() or not value.isprintable():
        expected = "a name of letters, digits and -, and a printable ASCII value"
        return f"{name[:60]!r} is not a valid header: expected {expected}"
    if name.lower() in _SECRET_HEADERS:
        return f"{name} must not be in the configuration: use plant.token_file, or plant.user and password_file"
    return ""


def _journal(config: Config) -> Problems:
    if config.journal.url and (problem := _shared_journal(config)):
        yield "journal.url", problem


def _shared_journal(config: Config) -> str:
    if config.plant.kind not in ("http", "program", "fleet"):
        return f"controllers can share only a plant of kind http, program or fleet, not {config.plant.kind}"
    if (kind := config.plant.kind) != "http" and not config.journal.name:
        return f"needs journal.name for a {kind}, as several of them can have the same source of measurements"
    # The address is printed and logged, so it must not contain a secret.
    if _PASSWORD.search(config.journal.url):
        return "must not contain a password; that belongs in libpq's password file (~/.pgpass, or passfile=FILE)"
    return ""


def _addresses(config: Config) -> Problems:
    for path, url in (("plant.url", config.plant.url), ("influxdb.url", config.influxdb.url)):
        try:
            parse_endpoint(url or "http://localhost")
        except ConfigInvalidError as error:
            yield path, "; ".join(error.problems)
    try:
        utc_ns(config.influxdb.base_time or "1970-01-01")
    except ValueError as error:
        yield "influxdb.base_time", str(error)
    if (config.api.tls_cert_file is None) != (config.api.tls_key_file is None):
        yield "api.tls_cert_file", "api.tls_cert_file and api.tls_key_file must be set together"
    if wrong := [number for number, origin in enumerate(config.api.cors_origins, 1) if not _ORIGIN.fullmatch(origin)]:
        example = "write it like https://grafana.example:3000, without user and path"
        yield "api.cors_origins", f"entry {wrong[0]} is not an origin: {example}"


def _notify(config: Config) -> Problems:
    settings = config.notify
    if sum(map(bool, (settings.url, settings.url_file, settings.command))) > 1:
        yield "notify", "messages go to one place: set url, url_file or command"
    url = settings.url.get_secret_value() if settings.url else ""
    try:
        if url and not is_service_url(url):  # loading Apprise would delay every command; `check_url` asks it
            parse_webhook(url)
    except ConfigInvalidError as error:
        yield "notify.url", "; ".join(error.problems)


def _repairs(config: Config) -> Problems:
    tables = {"repair": config.repair} | {f"services.{name}.repair": config.repair_of(name) for name in config.services}
    for path, settings in tables.items():
        programs = (settings.command, settings.evidence_command, *settings.further_commands)
        if any(program and (not program[0] or "{{" in program[0]) for program in programs):
            yield path, "each command must begin with a program, whose name has no placeholder"
        for name in {name for program in programs for word in program for name in _PLACEHOLDER.findall(word)}:
            if name not in PLACEHOLDERS:
                yield path, f"{{{{{name}}}}} is not a placeholder: expected one of {', '.join(PLACEHOLDERS)}"
    if not config.repair.command and config.repair.further_commands:
        yield "repair.command", "is needed as the first step, before repair.further_commands"


def _for_servers(config: Config) -> Problems:
    """The settings that a cluster would ignore. Backtests of servers use the default kind, so that may have them."""
    if (kind := config.plant.kind) not in ("http", "program"):
        return
    for path, _ in settings_by_path(config.model_dump(exclude_defaults=True)):
        if system_of(path) is System.SERVERS and path != "services.*.mode":
            yield path, f'applies only to servers behind a load balancer, and not with plant.kind = "{kind}": remove it'
