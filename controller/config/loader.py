"""Reads the configuration and reports every problem in it.

There are three layers, each with priority over the previous one: a TOML file (`--config`, else `IACE_CONFIG`, else
`iace.toml` in the working directory, else none), environment variables `IACE_SECTION__KEY`, and command-line flags.
They are validated together, and every problem is reported with its path and its layer.

Tokens are read from files that the settings name, and the only setting that may contain a secret, `notify.url`, is
hidden by its type. So the effective configuration and every message about it can be printed and logged.
"""

import hashlib
import json
import logging
import operator
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_origin

from pydantic import BaseModel, TypeAdapter, ValidationError
from pydantic_core import ErrorDetails

from controller.config.settings import Config, IsolationSettings, PlantSettings, ServiceSettings, merged
from controller.fleet.settings import fleet_problems
from controller.system.clock import BOOT_ID_VARIABLE, utc_ns
from controller.system.documents import DocumentError, load_json, load_toml
from controller.system.endpoint import Headers, basic, is_service_url, parse_endpoint, parse_webhook
from controller.system.files import RenewedFile
from controller.system.settings_section import as_table
from controller.system.text import NotTextError, decoded, suggestion, toml_key, toml_text, toml_value
from metrics.errors import ConfigInvalidError
from metrics.kpi import Side

Nested = dict[str, Any]

# Describes invalid settings: the allowed values, or the name that an unknown one may mean.


_SHOWN_CHARACTERS = 60
# Errors for a value in the place of a table.
_NO_TABLE = frozenset({"dict_type", "model_type", "model_attributes_type"})


def problem_text(detail: ErrorDetails, table: Sequence[str] = ()) -> str:
    """Describe an error of pydantic; `table` is the path of the validated table, if that is not all settings."""
    parts = [*table, *(str(part) for part in detail["loc"])]
    if detail["type"] == "extra_forbidden":
        return _unknown_key(parts, detail["input"])
    expected = "should be a table" if detail["type"] in _NO_TABLE else detail["msg"].removeprefix("Input ")
    # A token that was entered as an address or a file by mistake must not be printed.
    if parts[-1].endswith(("url", "_file")) or isinstance(detail["input"], Mapping):
        return expected
    value = repr(detail["input"])
    excerpt = value if len(value) <= _SHOWN_CHARACTERS else f"{value[:_SHOWN_CHARACTERS]}…"
    return f"{expected}, not {excerpt}"


def setting_type(parts: Sequence[str]) -> Any:  # noqa: ANN401 - any type expression
    """The type of the setting at `parts`, None if it does not exist."""
    model = _model(parts[:-1])
    field = None if model is None else model.model_fields.get(parts[-1])
    return None if field is None or as_table(field.annotation) is not None else field.annotation


def _unknown_key(parts: Sequence[str], value: object) -> str:
    *section, key = parts
    if parts[0] == "services" and setting_type(parts[2:] or [""]) is not None:
        return f"applies to all services: set it below [{'.'.join(parts[2:-1])}]"
    if parts[0] == "services" and len(parts) == 3 and isinstance(value, Mapping):  # noqa: PLR2004 - services, name, key
        return f'unknown key; a name with dots needs quotes: [services."{parts[1]}.{key}"]'
    model = _model(section) or Config
    return f"unknown key{suggestion(key, model.model_fields)}"


def _model(parts: Sequence[str]) -> type[BaseModel] | None:
    """The settings in the table at `parts`, None if it does not exist."""
    model: type[BaseModel] = Config
    remaining = iter(parts)
    for part in remaining:
        field = model.model_fields.get(part)
        table = None if field is None else as_table(field.annotation)
        if table is None or (table.named and next(remaining, None) is None):
            return None
        model = table.model
    return model


# Reads the settings of a service from texts at its balancer, such as the annotations of a Kubernetes Service.


_log = logging.getLogger(f"iace.{__name__}")


def service_settings(texts: Mapping[str, str], location: str) -> ServiceSettings:
    """The settings by their names below [services.NAME], such as {"isolation.fraction_max": "0.2"}.

    `location` names the place for messages. Raises `ConfigInvalidError` with every problem.
    """
    document = nested({tuple(name.split(".")): _value(text) for name, text in texts.items()})
    try:
        settings = ServiceSettings.model_validate(document)
    except ValidationError as error:
        problems = [
            f"{'.'.join(map(str, detail['loc']))}: {problem_text(detail, ('services', location))}"
            for detail in error.errors(include_url=False)
        ]
        raise ConfigInvalidError(location, problems) from error
    if "fleet" in document:  # queries are made for all services, when the controller starts
        raise ConfigInvalidError(location, ["fleet: set this in the configuration file, below [services.NAME.fleet]"])
    return settings


def annotated(
    services: Mapping[str, ServiceSettings], service: str, texts: Mapping[str, str]
) -> Mapping[str, ServiceSettings]:
    """The tables of all services, with those texts over the service's own table.

    If they are invalid, the service is only observed until they are corrected.
    """
    if not texts:
        return services
    if problem := annotation_problem(service, texts):
        _log.warning(problem)
    own = ServiceSettings(mode="observe") if problem else service_settings(texts, service)
    common = services.get(service, ServiceSettings())
    isolation = common.isolation.model_dump(exclude_unset=True) | own.isolation.model_dump(exclude_unset=True)
    return {
        **services,
        service: ServiceSettings.model_validate({"mode": own.mode or common.mode, "isolation": isolation}),
    }


def annotation_problem(service: str, texts: Mapping[str, str]) -> str:
    """Why a service with these texts is only observed; "" if they are valid."""
    try:
        service_settings(texts, service)
    except ConfigInvalidError as error:
        return f"{service} is only observed, because its annotations are invalid: {'; '.join(error.problems)}"
    return ""


def nested(values: Mapping[tuple[str, ...], object]) -> Nested:
    """Tables of settings by their path; a value replaces the table that another path needs at its place."""
    tables: Nested = {}
    for path in sorted(values, reverse=True):
        table = tables
        for part in path[:-1]:
            table = table.setdefault(part, {})
        table[path[-1]] = values[path]
    return tables


def _value(text: str) -> object:
    """A number or truth value as TOML has it, and any other text as it stands."""
    with suppress(DocumentError):
        return load_toml(f"value = {text}")["value"]
    return text


DEFAULT_FILE = Path("iace.toml")
ENV_PREFIX = "IACE_"
ENV_FILE = "IACE_CONFIG"
ENV_IGNORED_PREFIX = "IACE_TEST_"
# Used by the commands that query a running daemon, and by the service's unit: not settings.
ENV_OF_CLIENTS = frozenset({"IACE_API", "IACE_TOKEN", BOOT_ID_VARIABLE})
# Kubernetes sets variables for every Service in each pod; for one named iace, or iace-api, they look like settings.
_OF_KUBERNETES = re.compile(
    r"IACE(_[A-Z0-9]+)*?_(SERVICE_HOST=.*|SERVICE_PORT(_[A-Z0-9]+)*=.*|PORT(_\d+_(TCP|UDP|SCTP))?=\w+://.*"
    r"|PORT_\d+_(TCP|UDP|SCTP)_(PROTO|PORT|ADDR)=.*)"
)
FROM_COMMAND_LINE = "from the command line"
FILE_BYTES_MAX = 1_000_000  # more than any configuration needs; a wrong path must not fill the memory

# Settings without influence on decisions: two runs that differ only here must decide alike.
_WITHOUT_INFLUENCE = frozenset(
    {"log", "store", "journal", "influxdb", "prometheus", "notify", "api"}
    | {"plant.url", "plant.recording", "plant.recording_as", "plant.token_file"}
    | {"plant.user", "plant.password_file", "plant.headers", "fleet.log"}
)
_UNSET_BEFORE = frozenset({"services", "fleet.service"})  # if unset, they do not change the fingerprint


_HIDDEN = "**********"  # what pydantic shows of a secret


_Layer = tuple[Nested, str]  # the values from one source, and its name, which is formatted with the variable


def load(
    path: Path | None = None,
    overrides: Mapping[str, Mapping[str, object]] | None = None,
    environ: Mapping[str, str] = os.environ,
    *,
    overridden: str = FROM_COMMAND_LINE,
) -> Config:
    """Read and validate the configuration.

    Args:
        path: the file to read, or None to search as the module's docstring says.
        overrides: section to key to value, from the command line; None as a value means that the flag was not given. A
            function gets the file's and the variables' settings, and returns the value.
        environ: environment variables; an empty one counts as not set.
        overridden: the source of the overrides, for messages.

    Raises:
        ConfigInvalidError: the file cannot be read, a key is unknown, a value is out of range or contradicts another;
        `problems` lists everything.
    """
    return Source(path, overrides or {}, environ, overridden).load()


@dataclass(slots=True)
class Source:
    """The sources of a configuration that is read more than once.

    Once a file has been read, it is required from then on: without it the defaults would silently apply and weaken the
    guards that it had configured.

    Attributes:
        path, overrides, environ, overridden: as for `load`.
        governs: the configuration decides which plant is governed, so `check_plant_kind` applies.
    """

    path: Path | None
    overrides: Mapping[str, Mapping[str, object]]
    environ: Mapping[str, str]
    overridden: str = FROM_COMMAND_LINE
    governs: bool = False
    _is_found: bool = False

    @property
    def file(self) -> Path:
        """The path of the configuration file, whether it exists or not."""
        return chosen(self.path, self.environ) or DEFAULT_FILE

    def load(self) -> Config:
        """Read and validate the current configuration.

        Raises:
            ConfigInvalidError: as for `load`; or the file was deleted.
        """
        values = _read(self.file)
        if values is None and (self._is_found or chosen(self.path, self.environ) is not None):
            problem = "the file does not exist; to use the defaults, create an empty one"
            raise ConfigInvalidError(str(self.file), [problem])
        self._is_found = values is not None
        source = "configuration" if values is None else str(self.file)
        variables, unknown = _environment(self.environ)
        lower = _laid_over(values or {}, variables)
        flags: Nested = {}
        for section, settings in self.overrides.items():
            values_by_key = {key: value(lower) if callable(value) else value for key, value in settings.items()}
            flags[section] = {key: value for key, value in values_by_key.items() if value is not None}
        layers = (values or {}, f"in {source}"), (variables, "from {variable}"), (flags, self.overridden)
        config = _validated(layers, source, unknown)
        if self.governs:
            check_plant_kind(config, source)
        return config


def check_plant_kind(config: Config, source: str) -> None:
    """Raise `ConfigInvalidError` if the settings name a real system, while the simulated cluster is only the default.

    The kind is not guessed, as IACE would then change servers that it has left alone so far.
    """
    plant, fleet = config.plant, config.fleet
    signs = {
        "fleet.actuator names a load balancer": (fleet.actuator.balancer, "fleet"),
        "fleet.signals names the metrics of servers": (fleet.signals, "fleet"),
        "plant.recording names a recording": (plant.recording, "replay"),
        "plant.url names a server": (plant.url, 'http" for a QECS cluster, or "fleet'),
    }
    for sign, (setting, kind) in signs.items():
        if setting and "kind" not in plant.model_fields_set:
            problem = f"plant.kind: is not set, so a simulated cluster would be judged, although {sign}"
            raise ConfigInvalidError(source, [f'{problem}. Below [plant], add kind = "{kind}"'])


def chosen(path: Path | None = None, environ: Mapping[str, str] = os.environ) -> Path | None:
    """The file named by `path` or else by `IACE_CONFIG`; None without either."""
    file_name = environ.get(ENV_FILE, "").strip()
    return path or (Path(file_name) if file_name else None)


def values(config: Config) -> dict[str, dict[str, object]]:
    """The effective values by section and key, with derived defaults; None if there is no value."""
    tables: dict[str, dict[str, object]] = config.model_dump(mode="json")
    tables["healing"] |= {"auto_apply": config.auto_apply, "preventive": config.preventive}
    return tables


def effective(config: Config) -> str:
    """Format the effective values as TOML that `load` accepts, with unset ones as comments."""
    tables = values(config)
    return "\n".join(text for name, table in tables.items() for text in _printed(name, table))


def fingerprint(config: Config) -> str:
    """SHA-256 (hex) over the effective values that influence decisions."""
    tables = {
        section: {
            key: value
            for key, value in table.items()
            if f"{section}.{key}" not in _WITHOUT_INFLUENCE and (value or f"{section}.{key}" not in _UNSET_BEFORE)
        }
        for section, table in values(config).items()
        if section not in _WITHOUT_INFLUENCE and (table or section not in _UNSET_BEFORE)
    }
    return hashlib.sha256(json.dumps(tables, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


# A token may be quoted, and stand behind a name or "Bearer"; one in Base64 may end in "=", which is no name.
_TOKEN = re.compile(r"""(?:(?:export\s+)?[A-Za-z_]\w*\s*=\s*(?=[^=\s]))?(["']?)(?:Bearer\s+)?([!-~]+?)\1""")


def secret(setting: str, path: Path | None) -> str | None:
    """Read the token from the file that a setting names, also one for environment variables; None if it names none.

    Raises:
        ConfigInvalidError: the file cannot be read or holds no token.
    """
    if path is None:
        return None
    lines = [line for line in map(str.strip, _secret_text(setting, path).splitlines()) if line and line[0] != "#"]
    token = _TOKEN.fullmatch(lines[0]) if len(lines) == 1 else None
    if token is None:
        raise ConfigInvalidError(str(path), [f"{setting}: expected a file with one token and nothing else"])
    return token[2]


def _secret_text(setting: str, path: Path) -> str:
    """The text of a file; "" if it is too long for a secret."""
    try:
        raw = _content(path)
        return decoded(raw) if len(raw) <= FILE_BYTES_MAX else ""
    except (OSError, NotTextError) as error:
        raise ConfigInvalidError(str(path), [f"{setting}: cannot be read: {_reason(error)}"]) from error


def _content(path: Path) -> bytes:
    """The start of a file, one byte more than the limit if it is longer."""
    with path.open("rb") as file:
        return file.read(FILE_BYTES_MAX + 1)


def renewed_secret(setting: str, path: Path | None) -> Callable[[], str | None]:
    """A function that returns the token from the file that a setting names, also after the file was renewed.

    Raises:
        ConfigInvalidError: as for `secret`, immediately.
    """
    return RenewedFile(lambda: secret(setting, path), *([] if path is None else [path]))


def _read(path: Path) -> Nested | None:
    """Parse the file; None if it does not exist. An unreadable one is an error, as it may exist."""
    try:
        raw = _content(path)
        if len(raw) <= FILE_BYTES_MAX:
            return load_toml(toml_text(raw))
        problem = f"expected at most {FILE_BYTES_MAX} bytes of TOML, got a larger file"
    except FileNotFoundError:
        return None
    except (OSError, NotTextError) as error:
        problem = f"cannot be read: {_reason(error)}"
    except DocumentError as error:
        problem = str(error)
    raise ConfigInvalidError(str(path), [problem])


def _reason(error: Exception) -> str:
    return (error.strerror if isinstance(error, OSError) else None) or str(error)


def _environment(environ: Mapping[str, str]) -> tuple[Nested, list[str]]:
    """Read all IACE_ variables into nested tables, with a problem for each that is not a setting."""
    values, unknown = {}, []
    for name in sorted(environ):
        if not name.startswith(ENV_PREFIX) or name.startswith(ENV_IGNORED_PREFIX):
            continue
        if name == ENV_FILE or name in ENV_OF_CLIENTS or _OF_KUBERNETES.fullmatch(f"{name}={environ[name]}"):
            continue
        parts = tuple(name.removeprefix(ENV_PREFIX).lower().split("__"))
        annotation = setting_type(parts)
        if annotation is None:
            unknown.append(f"{name}: no such setting{suggestion(name, map(_variable, _paths()))}")
        elif value := environ[name].strip():  # files of variables, and secrets, end lines in several ways
            values[parts] = _typed(value, annotation)
    return nested(values), unknown


def _typed(text: str, annotation: Any) -> object:  # noqa: ANN401 - any type expression
    """Convert `text` to its setting's type; invalid text is returned as it is, for validation to refuse.

    A list is written as JSON, or with commas, and a table as JSON.
    """
    if get_origin(annotation) in (tuple, dict):
        return _listed(text)
    with suppress(ValidationError):
        return TypeAdapter(annotation).validate_strings(text)
    return text


def _listed(text: str) -> object:
    if not text.lstrip().startswith(("[", "{")):
        return [part for part in (part.strip().strip("\"'") for part in text.split(",")) if part]
    with suppress(ValueError):
        return load_json(text)
    return text


def _validated(layers: Sequence[_Layer], source: str, unknown: Sequence[str]) -> Config:
    """Merge and validate the layers; raises `ConfigInvalidError` with all problems, and the `unknown` variables.

    Rules over several settings are only checked if each setting is valid.
    """
    document: Nested = {}
    for values, _ in layers:
        document = _laid_over(document, values)
    try:
        config = Config.model_validate(document)
        problems = list(rule_problems(config))
    except ValidationError as error:
        details = error.errors(include_url=False)
        problems = [(".".join(map(str, detail["loc"])), problem_text(detail)) for detail in details]
    texts = [f"{path}: {text}{_where(path, layers)}" for path, text in problems]
    if texts or unknown:
        raise ConfigInvalidError(source, [*texts, *unknown])
    return config


def _laid_over(base: Mapping[str, Any], override: Mapping[str, Any]) -> Nested:
    """Both together; a value where the override has a table stays, so that it is reported."""
    both = dict(base)
    for key, value in override.items():
        lower = both.get(key)
        if not isinstance(value, Mapping) or lower is None:
            both[key] = value
        elif isinstance(lower, Mapping):
            both[key] = _laid_over(lower, value)
    return both


def _where(path: str, layers: Sequence[_Layer]) -> str:
    """Name the source of the value at `path`, or of the table there."""
    settings = [(setting, origin) for values, origin in reversed(layers) for setting, _ in _flat(values)]
    origins = [origin for setting, origin in settings if setting == path]
    origins += [origin for setting, origin in settings if setting.startswith(f"{path}.")]
    return f" ({origins[0].format(variable=_variable(path))})" if origins else ""


def _flat(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    """The settings in nested tables by their paths."""
    for key, value in values.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{key}.")
        elif value is not None:
            yield f"{prefix}{key}", value


def _variable(path: str) -> str:
    return ENV_PREFIX + path.upper().replace(".", "__")


def _paths(model: type[BaseModel] = Config, prefix: str = "") -> Iterator[str]:
    """Yield the path of every setting outside the tables that users name."""
    for key, field in model.model_fields.items():
        table = as_table(field.annotation)
        if table is None:
            yield f"{prefix}{key}"
        elif not table.named:
            yield from _paths(table.model, f"{prefix}{key}.")


def _printed(name: str, table: Mapping[str, object]) -> Iterator[str]:
    """Format a table as TOML, followed by the tables within it."""
    within = {key: value for key, value in table.items() if isinstance(value, dict)}
    lines = [
        f"# {key} is {'not set' if value is None else 'set, and secret'}"
        if value in (None, _HIDDEN)
        else f"{key} = {toml_value(value)}"
        for key, value in table.items()
        if key not in within
    ]
    if lines:
        yield "\n".join([f"[{name}]", *lines]) + "\n"
    for key, inner in within.items():
        yield from _printed(f"{name}.{toml_key(key)}", inner)


# Builds the headers that authenticate requests to the plant: a token, a user and password, a tenant.


def plant_headers(plant: PlantSettings) -> Headers:
    """A function that returns the current headers for the plant, also after a file was renewed.

    Raises:
        ConfigInvalidError: a file cannot be used.
    """
    bearer = renewed_secret("plant.token_file", plant.token_file)
    password = None
    if plant.password_file is not None:
        file = plant.password_file
        password = RenewedFile(lambda: _password(file), file)

    def headers() -> Mapping[str, str]:
        token = bearer()
        if token is not None:
            return {**plant.headers, "Authorization": f"Bearer {token}"}
        if plant.user is not None:
            secret = "" if password is None else password()
            return {**plant.headers, "Authorization": basic(f"{plant.user}:{secret}")}
        return plant.headers

    return headers


def parse_headers(lines: Iterable[str]) -> dict[str, str]:
    """The headers of a command line, written as for curl: `NAME: VALUE`."""
    return {name.strip(): value.strip() for name, _, value in (line.partition(":") for line in lines)}


def _password(file: Path) -> str:
    """The password in a file; a line end after it does not belong to it."""
    password = _secret_text("plant.password_file", file).rstrip("\n")
    if not password or "\n" in password:
        raise ConfigInvalidError(str(file), ["plant.password_file: expected a file with one password and nothing else"])
    return password


# Compares two configurations, and determines which changed settings need a restart.
#
# Policies, limits and the log may change while the daemon governs. The plant, files and ports may not: such a change is
# refused rather than silently ignored.


CHANGEABLE = frozenset({"isolation", "services", "healing", "gravity", "kpi", "notify", "log"})


def changed(old: Config, new: Config) -> tuple[str, ...]:
    """Paths of the settings that differ, sorted, such as "isolation.quorum"."""
    before, after = (dict(_flat(config.model_dump())) for config in (old, new))
    return tuple(sorted(path for path in before.keys() | after.keys() if before.get(path) != after.get(path)))


def fixed(path: str) -> bool:
    """Whether a change of the setting needs a restart of the daemon."""
    section, _, rest = path.partition(".")
    return section not in CHANGEABLE or (section == "services" and ".fleet." in rest)


# Checks the rules that involve several settings, or need more than a limit.


_HEADER = re.compile(r"[A-Za-z0-9-]+")


_SECRET_HEADERS = frozenset({"authorization", "proxy-authorization", "cookie"})


_PASSWORD = re.compile(r"\bpassword\s*=|^\w+://[^/@]*:[^/@]*@")


_ORIGIN = re.compile(r"https?://[^\s/?#@]+")


CLUSTER_NODES_MIN = 3  # fewer nodes have no majority for comparison


_ORDER = (
    ("isolation.readmit_gravity", operator.lt, "below", "gravity.critical"),
    ("isolation.ttl_s", operator.gt, "above", "isolation.verify_s"),  # or it would end before it is verified
    ("isolation.backoff_max_s", operator.ge, "at least", "isolation.backoff_base_s"),
    ("store.rollup_minute_retention_s", operator.ge, "at least", "store.retention_s"),
    ("store.rollup_hour_retention_s", operator.ge, "at least", "store.rollup_minute_retention_s"),
)


Problems = Iterator[tuple[str, str]]  # the path of a setting, and what is wrong with it


def rule_problems(config: Config) -> Problems:
    """All violated rules of a configuration whose individual fields are valid."""
    for rule in (_plant, _journal, _order, _addresses, _notify, _kpis, _fleet, _services):
        yield from rule(config)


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
                counters = "of a balancer's own counters only `slow.slower_by_s` can be set"
                yield path, f"there is no such signal: {existing}" if config.fleet.signals else counters
        own = merged(IsolationSettings, config.isolation, [settings.isolation])
        for path, problem in _order(config.model_copy(update={"isolation": own})):
            if path not in common:
                yield f"services.{service}.{path}", problem


def _plant(config: Config) -> Problems:
    plant = config.plant
    example = {"http": "http://127.0.0.1:8080", "fleet": "http://127.0.0.1:9090"}.get(plant.kind)
    only_balancer = plant.kind == "fleet" and not config.fleet.signals and config.fleet.counts_at_balancer
    if example is not None and plant.url is None and not only_balancer:
        yield "plant.url", f'is needed with plant.kind = "{plant.kind}", e.g. {example}'
    if plant.user is not None and plant.token_file is not None:
        yield "plant.user", "cannot be sent together with plant.token_file: leave out one of them"
    if plant.user is None and plant.password_file is not None:
        yield "plant.user", "is needed with plant.password_file"
    if problem := next(filter(None, (_header(name, value) for name, value in plant.headers.items())), ""):
        yield "plant.headers", problem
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
        return f"{name[:60]!r} is no header: expected a name of letters, digits and -, and a printable ASCII value"
    if name.lower() in _SECRET_HEADERS:
        return f"{name} must not be in the configuration: use plant.token_file, or plant.user and password_file"
    return ""


def _journal(config: Config) -> Problems:
    if config.journal.url and (problem := _shared_journal(config)):
        yield "journal.url", problem


def _shared_journal(config: Config) -> str:
    if config.plant.kind not in ("http", "fleet"):
        return f"controllers can share only a plant of kind http or fleet, not {config.plant.kind}"
    if config.plant.kind == "fleet" and not config.journal.name:
        return "needs journal.name for a fleet, as several of them can have the same Prometheus"
    # The address is printed and logged, so it must not contain a secret.
    if _PASSWORD.search(config.journal.url):
        return "must hold no password; that belongs in libpq's password file (~/.pgpass, or passfile=FILE)"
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


def _kpis(config: Config) -> Problems:
    catalogue = config.known_kpis()
    limited = ", ".join(kpi.name for kpi in catalogue.values() if kpi.alert_limit is not None)
    for name, limits in config.kpi.items():
        path, default = f"kpi.{name}", catalogue[name].alert_limit if name in catalogue else None
        if default is None:
            yield path, f"{'this KPI has no limits' if name in catalogue else 'unknown KPI'}; expected one of {limited}"
            continue
        limit, is_minimum = default.moved(limits.healthy, limits.critical), default.side is Side.AT_LEAST
        if limit.critical is None or limit.critical == limit.healthy:
            continue
        if (limit.critical > limit.healthy) is is_minimum:
            relation = "above" if is_minimum else "below"
            yield path, f"critical ({limit.critical}) must not be {relation} healthy ({limit.healthy})"
