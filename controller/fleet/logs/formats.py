"""The table of formats in formats.toml, and the templates that follow from nginx' `log_format`."""

import os
import re
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import tzinfo
from pathlib import Path
from typing import Any

from controller.fleet.logs.layouts import VARIABLE, Field, Layout, TextLayout
from controller.fleet.logs.requests import Format

TABLE: Mapping[str, Any] = tomllib.loads(Path(__file__).with_name("formats.toml").read_text(encoding="utf-8"))
NGINX_LOG_FORMAT: str = TABLE["formats"]["nginx"]["lines_to_add"][0].split("'")[1]  # the one that we recommend
USUAL_DESTINATION: str = TABLE["formats"]["nginx"]["lines_to_add"][1].split()[1]
TEMPLATE_MAX = 4000  # characters

_SEPARATOR, _SPECIAL = re.compile(r"[ ;{}#']"), re.compile(r'["$\\]')  # in nginx.conf; quotes do not cover the latter
_BARE_REQUEST = re.compile(r"(?<![^ ])\$request(?= |$)")  # outside quotes, it is three words


@dataclass(frozen=True, slots=True)
class Dialect:
    """An entry of formats.toml: how one program writes its lines, and what their values mean."""

    name: str
    title: str
    lines: Sequence[str] = ()  # templates of text
    sign: Sequence[str] = ()  # keys that each of its records in JSON has
    keys: Mapping[str, Sequence[str]] = field(default_factory=dict)  # the possible keys of each field
    outcomes: Mapping[str, str] = field(default_factory=dict)  # patterns of `$flags`: abandoned, failed, unserved
    abandoned_status: int = 499
    no_servers: str = ""  # a pattern of what stands in place of a server
    other_events: str = ""  # a pattern of `$event` in lines that repeat a request
    has_lists: bool = False  # as nginx: a server for each try, and the name of the service if no server was left
    remedy: str = ""
    lines_to_add: Sequence[str] = ()

    def format(self, fields: Sequence[Field], destination: str = "") -> Format:
        """What users are told about lines with these fields; `destination` is as in `LogOptions`."""
        names = {own.name for own in fields}
        names_servers, has_durations = "server" in names, not names.isdisjoint({"server_time", "total_time"})
        if names_servers and has_durations:
            return Format(self.name, self.title, names_servers, has_durations)
        remedy = self.remedy or "Add the address of the server that answered, and its time, to the format of the log"
        word = f'"{destination}"' if _SEPARATOR.search(destination) else destination
        is_usable = destination and destination.isprintable() and not _SPECIAL.search(destination)
        lines = (line.replace(USUAL_DESTINATION, word) if is_usable else line for line in self.lines_to_add)
        return Format(self.name, self.title, names_servers, has_durations, remedy, tuple(lines))


def new_log_beside(log: Path) -> str:
    """The path for a new log in the folder of a log, or in a folder of logs; "" if that is no place for one."""
    log, name = log.absolute(), Path(USUAL_DESTINATION).name
    folder = log if os.path.isdir(log) else log.parent  # noqa: PTH112 - it raises no error
    is_stream = folder == Path("/dev") or folder.name == "fd"  # such as /dev/stdin, or a pipe from the shell
    if is_stream or not os.path.isdir(folder):  # noqa: PTH112 - the same
        return ""
    return os.path.normpath(folder / (f"new-{name}" if log.name.startswith(name) else name))


def dialects_in(formats: Mapping[str, Any]) -> dict[str, Dialect]:
    """The entries of a table like [formats]."""
    return {name: Dialect(name, **entry) for name, entry in formats.items()}


DIALECTS = dialects_in(TABLE["formats"])


@dataclass(frozen=True, slots=True)
class LogOptions:
    """What is known about a log beforehand.

    Attributes:
        format: the name of a format, the text of nginx' `log_format`, or a template; "" to recognise it.
        timezone: of stamps without one; None for that of this machine.
        nginx_formats: texts of `log_format` that are tried first.
        services: the service of each server, for a log that names none.
        columns: the column or key of some fields, if the user named it.
        header: the columns of a table without a header, with commas between them.
        other_time: converts a stamp in a notation that logs do not have; NaN if it is none.
        destination: where a remedy tells the balancer to write a better log; "" for the usual place.
        dialects: the formats that are known.
    """

    format: str = ""
    timezone: tzinfo | None = None
    nginx_formats: Sequence[str] = ()
    services: Mapping[str, str] = field(default_factory=dict)
    columns: Mapping[str, str] = field(default_factory=dict)
    header: str = ""
    other_time: Callable[[str], float] | None = None
    destination: str = ""
    dialects: Mapping[str, Dialect] = field(default_factory=lambda: DIALECTS)


@dataclass(frozen=True, slots=True)
class Recognised:
    """A way to read some lines, and what was assumed for it."""

    dialect: Dialect
    layout: Layout
    notes: tuple[str, ...] = ()
    with_thousands: frozenset[Field] = frozenset()  # in these fields, a comma separates thousands
    is_guessed: bool = False  # from the values of some lines of text


def template_of(text: str) -> str:
    """The template for nginx' `log_format`, whose variables become fields; a template stays as it is."""
    meanings: Mapping[str, str] = TABLE["nginx_variables"]
    variables = [match[1] or match[3] for match in VARIABLE.finditer(text)]
    if {"time", "start"} & set(variables):
        return text
    if _BARE_REQUEST.search(text):
        return template_of(_BARE_REQUEST.sub("$request_method $request_uri $server_protocol", text))
    used: dict[str, str] = {}  # the best variable for each field
    for variable, meaning in meanings.items():
        if variable in variables:
            used.setdefault(meaning.partition(":")[0], variable)

    def replacement(match: re.Match[str]) -> str:
        variable = match[1] or match[3]
        name, colon, length = meanings.get(variable, "any").partition(":")
        if name != "_" and used.get(name) != variable:
            name = "list" if variable.startswith("upstream_") or variable.endswith("forwarded_for") else "any"
        return f"${{{name}{colon}{length}}}"

    return VARIABLE.sub(replacement, text)


def format_problem(options: LogOptions) -> str:
    """What is wrong with `options.format`; "" if nothing."""
    if not options.format or options.format in options.dialects:
        return ""
    if len(options.format) > TEMPLATE_MAX:
        return f"a format may have {TEMPLATE_MAX:,} characters"
    if "$" not in options.format:
        return f"expected one of {', '.join(options.dialects)}, the text of nginx' log_format, or a template"
    names = {own.name for own in TextLayout.parse(template_of(options.format)).fields}
    if names.isdisjoint({"time", "start"}):
        return "the format has no time: add $msec, $time_iso8601 or $time_local"
    return "the format has no status: add $status" if names.isdisjoint({"status", "server"}) else ""
