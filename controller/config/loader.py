"""Reads the configuration and reports every problem in it.

There are three layers, each with priority over the previous one: a TOML file (`--config`, else `IACE_CONFIG`, else
`iace.toml` in the working directory, else none), environment variables `IACE_SECTION__KEY`, and command-line flags.
They are validated together, and every problem is reported with its path and its layer.

Tokens are read from files that the settings name, and the only setting that may contain a secret, `notify.url`, is
hidden by its type. So the effective configuration and every message about it can be printed and logged.
"""

import hashlib
import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple, get_origin

from pydantic import BaseModel, TypeAdapter, ValidationError

from controller.config.files import DEFAULT_FILE, ENV_FILE, ENV_PREFIX, FILE_BYTES_MAX, read_failure, read_start
from controller.config.marks import System, system_of
from controller.config.problem_text import problem_text, setting_type
from controller.config.rehearsal import is_rehearsal, without_production
from controller.config.rules import rule_problems
from controller.config.secret_variables import program_name
from controller.config.settings import Config
from controller.config.sizes import PAIR, for_size
from controller.config.tables import Nested, nested, settings_by_path
from controller.runtime.clock import BOOT_ID_VARIABLE
from controller.runtime.documents import DocumentError, load_json, load_toml
from controller.runtime.operating_system import IS_POSIX, NEEDS_LINUX
from controller.runtime.settings_section import as_table
from controller.runtime.suggestions import suggestion
from controller.runtime.text import NotTextError
from controller.runtime.toml_text import toml_key, toml_text, toml_value
from metrics.errors import ConfigInvalidError

ENV_IGNORED_PREFIX = "IACE_TEST_"
# Used by the commands that query a running daemon, and by the service's unit: not settings.
ENV_OF_CLIENTS = frozenset({"IACE_API", "IACE_TOKEN", BOOT_ID_VARIABLE})
# Kubernetes sets variables for every Service in each pod; for one named iace, or iace-api, they look like settings.
_OF_KUBERNETES = re.compile(
    r"IACE(_[A-Z0-9]+)*?_(SERVICE_HOST=.*|SERVICE_PORT(_[A-Z0-9]+)*=.*|PORT(_\d+_(TCP|UDP|SCTP))?=\w+://.*"
    r"|PORT_\d+_(TCP|UDP|SCTP)_(PROTO|PORT|ADDR)=.*)"
)
FROM_COMMAND_LINE = "from the command line"

# Settings without influence on decisions: two runs that differ only here must decide alike.
_WITHOUT_INFLUENCE = frozenset(
    {"log", "store", "journal", "influxdb", "prometheus", "problems", "notify", "api"}
    | {"plant.url", "plant.recording", "plant.recording_as", "plant.token_file"}
    | {"plant.user", "plant.password_file", "plant.headers", "plant.probe_fields", "fleet.log"}
)
_UNSET_BEFORE = frozenset({"services", "parameters", "fleet.service"})  # if unset, they do not change the fingerprint


# Unless they are set, these follow the size of a service, or the pace of the plant.
_FITTED = {"isolation": {*for_size(PAIR), *for_size(PAIR, quorum=1)}, "schedule": {"deadline_s"}}
_LINES_TRIED = 50  # each needs the file to be parsed again
_HIDDEN = "**********"  # what pydantic shows of a secret
_TENANT_HEADER = "x-scope-orgid"
_COMMANDS = frozenset({"command", "reload"})


class _Layer(NamedTuple):
    """The values from one source."""

    values: Nested
    origin: str  # it is formatted with the variable
    text: str = ""  # of a file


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
        governs: the configuration decides which plant is governed, so `check_plant_kind` and `rehearsal.py` apply.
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
        values, text = _read(self.file)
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
        if self.governs and is_rehearsal(lower, flags):
            values = without_production(values or {})
            variables = without_production(variables)
        layers = (
            _Layer(values or {}, f"in {source}", text),
            _Layer(variables, "from {variable}"),
            _Layer(flags, self.overridden),
        )
        config = _validated(layers, source, unknown)
        if self.governs:
            check_plant_kind(config, source)
        return config


def check_plant_kind(config: Config, source: str) -> None:
    """Raise `ConfigInvalidError` if the settings name a real system, while the simulated cluster is only the default.

    The kind is not guessed, as IACE would then change servers that it has left alone so far. It is also an error if
    this operating system cannot govern that kind.
    """
    plant, fleet = config.plant, config.fleet
    if not IS_POSIX and config.has_setters:
        raise ConfigInvalidError(source, [f"setting a parameter by a command or a file {NEEDS_LINUX}"])
    if not IS_POSIX and (plant.kind == "fleet" or config.journal.url):
        feature = "journal.url: a shared journal" if config.journal.url else "governing servers behind a load balancer"
        raise ConfigInvalidError(source, [f"{feature} {NEEDS_LINUX}"])
    signs = {
        "fleet.actuator names a load balancer": (fleet.actuator.balancer, "fleet"),
        "fleet.signals names the metrics of servers": (fleet.signals, "fleet"),
        "a KPI has a query": (any(table.query for table in config.kpi.values()), "program"),
        "plant.recording names a recording": (plant.recording, "replay"),
        "plant.url names a server": (plant.url, 'http" for an adapter or a QECS cluster, or "fleet'),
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
    return _loaded_values(config.with_all_settings())


def _loaded_values(config: Config) -> dict[str, dict[str, object]]:
    tables: dict[str, dict[str, object]] = config.model_dump(mode="json")
    tables["healing"] |= {"auto_apply": config.auto_apply, "preventive": config.preventive}
    return tables


def effective(config: Config, *, complete: bool = False) -> str:
    """Format the effective values as TOML that `load` accepts, with unset and secret ones as comments.

    Defaults that IACE fits to the system are comments too, as a value that is set would no longer be fitted.
    Unless `complete`, a fleet's text has only those settings of QECS clusters that are set.
    """
    tables, notes = values(config), []
    for section, keys in _FITTED.items():
        unset = keys - getattr(config, section).model_fields_set
        tables[section] |= {key: _Fitted(tables[section][key]) for key in unset}
    if config.plant.kind == "fleet" and "flap_offences" not in config.isolation.model_fields_set:
        tables["isolation"]["flap_offences"] = None
    if config.plant.kind == "fleet" and not complete:
        tables = {name: _without_qecs_defaults(config, name, table) for name, table in tables.items()}
        notes = [
            "# Settings for QECS and healing are left out unless they are set; `iace config show --all` has them.\n"
        ]
    return "\n".join([*(text for name, table in tables.items() for text in _printed(name, table)), *notes])


def _without_qecs_defaults(config: Config, section: str, table: Mapping[str, object]) -> dict[str, object]:
    return {
        key: value
        for key, value in table.items()
        if system_of(f"{section}.{key}") in (System.ALL, System.SERVERS)
        or key in getattr(config, section).model_fields_set
    }


def fingerprint(config: Config) -> str:
    """SHA-256 (hex) over the effective values that influence decisions."""
    loaded = _loaded_values(config)
    if config.fleet.actuator.balancer is None:
        del loaded["fleet"]["actuator"]
    tables = {}
    for section, table in loaded.items():
        if _has_influence(section, table):
            tables[section] = {key: value for key, value in table.items() if _has_influence(f"{section}.{key}", value)}
    return hashlib.sha256(json.dumps(tables, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def _has_influence(path: str, value: object) -> bool:
    is_unset = path in _UNSET_BEFORE and not value
    return path not in _WITHOUT_INFLUENCE and not is_unset


def _read(path: Path) -> tuple[Nested | None, str]:
    """The file's values, or None without a file, and its text. An unreadable one is an error, as it may exist."""
    try:
        raw = read_start(path)
        if len(raw) <= FILE_BYTES_MAX:
            text = toml_text(raw)
            return load_toml(text), text
        problem = f"expected at most {FILE_BYTES_MAX} bytes of TOML, got a larger file"
    except FileNotFoundError:
        return None, ""
    except (OSError, NotTextError) as error:
        problem = f"cannot be read: {read_failure(error)}"
    except DocumentError as error:
        problem = str(error)
    raise ConfigInvalidError(str(path), [problem])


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
    for layer in layers:
        document = _laid_over(document, layer.values)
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
    exact = (layer for layer in reversed(layers) if path in dict(settings_by_path(layer.values)))
    layer = next(chain(exact, (layer for layer in reversed(layers) if _has(layer.values, path))), None)
    if layer is None:
        return ""
    return f" ({layer.origin.format(variable=_variable(path))}{_line_of(path, layer.text)})"


def _has(values: Mapping[str, Any], path: str) -> bool:
    """Whether there is a setting or a table at this path; a name may have dots."""
    tables = (
        (key, value) for key, value in values.items() if isinstance(value, Mapping) and path.startswith(f"{key}.")
    )
    return path in values or any(_has(table, path.removeprefix(f"{key}.")) for key, table in tables)


def _line_of(path: str, text: str) -> str:
    """Name the line of a file that declares a KPI or a parameter, or sets a key of it; "" for any other setting."""
    if not path.startswith(("kpi.", "parameters.")):
        return ""
    lines = text.splitlines()
    numbers = (number for number, line in enumerate(lines, 1) if path.rpartition(".")[2] in line)
    for number in islice(numbers, _LINES_TRIED):
        with suppress(DocumentError):
            if _has(load_toml("\n".join(lines[:number])), path):
                return f", line {number}"
    return ""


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


@dataclass(frozen=True, slots=True)
class _Fitted:
    """The usual value of a setting that is not set, and that IACE fits to the system."""

    usual: object


def _line(key: str, value: object) -> str:
    if isinstance(value, _Fitted):
        return f"# {key} = {toml_value(value.usual)}  # not set: IACE may fit it to the system"
    if key in _COMMANDS and isinstance(value, list) and value and value != [program_name(value)]:
        return f"# {key} runs {toml_value(program_name(value))}, with arguments that may be secret"
    if value in (None, _HIDDEN):
        return f"# {key} is {'not set' if value is None else 'set, and secret'}"
    return f"{key} = {toml_value(value)}"


def _may_be_secret(table: str, key: str) -> bool:
    if table == "plant.headers":
        return key.lower() != _TENANT_HEADER
    return table.startswith("parameters.") and key == "input"


def _printed(name: str, table: Mapping[str, object]) -> Iterator[str]:
    """Format a table as TOML, followed by the tables within it."""
    table = {key: _HIDDEN if value and _may_be_secret(name, key) else value for key, value in table.items()}
    within = {key: value for key, value in table.items() if isinstance(value, dict)}
    lines = [_line(key, value) for key, value in table.items() if key not in within]
    if lines:
        yield "\n".join([f"[{name}]", *lines]) + "\n"
    for key, inner in within.items():
        yield from _printed(f"{name}.{toml_key(key)}", inner)
