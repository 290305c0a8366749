"""Finds the access logs that show the requests of the governed upstreams, and what hides requests from them.

The `access_log` directives of a block replace all of those around it, so each place that passes requests on has its own
logs. One of them is read for each place, and as few as possible in all, so that no request counts twice.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from controller.balancers.kind import AccessLog
from controller.balancers.nginx.error_pages import error_pages
from controller.balancers.nginx.upstreams import STREAM
from controller.readers.nginx_config import Configuration, Directive, passed_to

_VARIABLE = re.compile(r"\$\{?(\w+)\}?")
# The variables that are known before a request is passed on, so that a filter by them favours no server.
_OF_REQUEST = re.compile(
    r"(http|arg|cookie|ssl|remote|realip|server|geoip)_\w+|request(_uri|_method)?|(document_)?uri|args|host|scheme"
)
# The variables with a server's own time.
_HTTP_DURATIONS = ("upstream_response_time", "upstream_header_time")
_STREAM_DURATIONS = ("upstream_first_byte_time",)
_DELAY_MAX_S = 1.0
_SECONDS = {"ms": 0.001, "": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0}


@dataclass(frozen=True, slots=True)
class LogChoice:
    """The logs to read, and what is wrong with them or with the others."""

    logs: tuple[AccessLog, ...]
    warnings: tuple[str, ...]  # each with its remedy
    # Why the requests of a place are in none of the logs, each with the upstreams that it concerns; "" may be any.
    gaps: Mapping[str, Collection[str]]
    uncovered: tuple[str, ...]  # the upstreams that are used in such places only


@dataclass(frozen=True, slots=True)
class _Log:
    """One `access_log` directive."""

    place: str
    log: AccessLog
    problem: str = ""  # why it is of no use
    warnings: tuple[str, ...] = ()


def choose_logs(configuration: Configuration, upstreams: Collection[str], prefix: Path, default: str) -> LogChoice:
    """The logs for these upstreams; relative paths start in `prefix`, and `default` is the built-in log."""
    reader = _Reader(configuration, prefix, default)
    spellings = {name.lower(): name for name in upstreams}  # nginx ignores the case of an upstream's name
    uses: list[tuple[str, Sequence[_Log]]] = []
    pages: list[tuple[str, Sequence[_Log]]] = []  # in which failed requests end
    for directive, blocks in configuration.walk():
        name = passed_to(directive)
        if name is None or not blocks:
            continue
        key = STREAM + name if blocks[0].name == "stream" else name
        key = spellings.get(key.lower(), key)
        if key in upstreams or (not name and blocks[0].name == "http"):  # a variable may name any of them
            uses.append((key, reader.logs_in(blocks)))
            if not all(log.problem for log in uses[-1][1]):
                pages += [(key, reader.logs_of_page(*page)) for page in error_pages(directive, blocks)]
    if not uses:  # yet
        uses = [("", reader.logs_in([block])) for block in configuration.directives if block.name == "http"]
    contexts = [*uses, *pages]
    usable = [[candidate for candidate in logs if not candidate.problem] for _, logs in contexts]
    chosen = _cover(usable)
    warnings = [text for logs in usable for candidate in logs if candidate.log in chosen for text in candidate.warnings]
    warnings += _mixed_formats(configuration, reader, chosen)
    for logs in usable:
        if len(twice := sorted({candidate.log.source for candidate in logs if candidate.log in chosen})) > 1:
            warnings.append(f"some requests are in {' and '.join(twice)}, and count twice: write all to one of them")
    gaps = dict[str, list[str]]()
    for (name, place_logs), good in zip(contexts, usable, strict=True):
        for log in () if good else place_logs:
            gaps.setdefault(log.problem, []).append(name)
    covered = {name for (name, _), good in zip(contexts, usable, strict=True) if good}
    uncovered = sorted({name for name, _ in uses} - covered - {""})
    return LogChoice(tuple(chosen), tuple(dict.fromkeys(warnings)), gaps, tuple(uncovered))


def _cover(contexts: Sequence[Sequence[_Log]]) -> list[AccessLog]:
    """Few logs of which each place has one; among equals, those without warnings and with more fields."""
    chosen: list[AccessLog] = []
    while contexts := [logs for logs in contexts if logs and not any(candidate.log in chosen for candidate in logs)]:
        counts = Counter(candidate.log for logs in contexts for candidate in logs)
        best = max(
            (candidate for logs in contexts for candidate in logs),
            key=lambda candidate: (
                counts[candidate.log],
                -len(candidate.warnings),
                "proxy_host" in candidate.log.format,
            ),
        )
        chosen.append(best.log)
    return chosen


def _mixed_formats(configuration: Configuration, reader: _Reader, chosen: Collection[AccessLog]) -> Iterator[str]:
    sources = {log.source for log in chosen}
    for directive, blocks in configuration.walk():
        if directive.name == "access_log" and directive.arguments and blocks:
            log_use = reader.log(directive, blocks[0].name)
            if log_use.log.source in sources and log_use.log not in chosen:
                yield f"{log_use.place} writes another format into {log_use.log.source}: give each format its own file"


class _Reader:
    """Judges the `access_log` directives of a configuration."""

    def __init__(self, configuration: Configuration, prefix: Path, default: str) -> None:
        self._configuration, self._prefix = configuration, prefix
        self._formats = {section: configuration.log_formats(section) for section in ("http", "stream")}
        self._default = _Log("", AccessLog(""), f"nginx's default log {prefix / default} does not name the server")
        self._logs: dict[tuple[str, int], _Log] = {}
        self._mapped_from: Mapping[str, str] = {
            directive.arguments[-1].removeprefix("$"): " ".join(
                [*directive.arguments[:-1], *(word for entry in directive.block or () for word in entry.arguments)]
            )
            for directive, _ in configuration.walk()
            if directive.name in ("map", "geo", "split_clients") and directive.arguments
        }

    def logs_in(self, blocks: Sequence[Directive]) -> list[_Log]:
        """The logs of the innermost of these blocks."""
        for block in reversed(blocks):
            if directives := [directive for directive in block.children("access_log") if directive.arguments]:
                off = [directive for directive in directives if directive.arguments == ("off",)]
                return [self.log(directive, blocks[0].name) for directive in off or directives]
        if blocks[0].name == "stream":
            return [_Log("", AccessLog(""), "`stream` has no `access_log`")]
        return [self._default]

    def logs_of_page(self, error_page: Directive, blocks: Sequence[Directive]) -> list[_Log]:
        """The logs of the blocks to which an `error_page` leads."""
        cause = f"the `error_page` at {self._configuration.place(error_page)} moves failed requests out of the log"
        logs = self.logs_in(blocks)
        return [replace(log, problem=f"{cause}: {log.problem}") if log.problem else log for log in logs]

    def log(self, directive: Directive, section: str) -> _Log:
        """What a directive of the section "http" or "stream" writes."""
        key = directive.file, directive.end
        if key not in self._logs:
            self._logs[key] = self._judged(directive, section)
        return self._logs[key]

    def _judged(self, directive: Directive, section: str) -> _Log:
        location = self._configuration.place(directive)
        target, name, *_ = [*directive.arguments, "combined"]
        options = dict(word.partition("=")[::2] for word in directive.arguments[2:])
        log_format = self._formats.get(section, {}).get(name)
        log = AccessLog(_VARIABLE.sub("*", str(self._prefix / target)), log_format.text if log_format else "")
        variables = set(_VARIABLE.findall(log.format))
        problems = {
            "`access_log off` hides the requests there": target == "off",
            f"its format `{name}` has no $upstream_addr": "upstream_addr" not in variables,
            f"its format `{name}` has no $status": variables.isdisjoint(("status", "upstream_status")),
            f"its format `{name}` has no $msec": variables.isdisjoint(("msec", "time_local", "time_iso8601")),
            "it goes to syslog; to let IACE listen there, use --log unix:PATH or --log udp:HOST:PORT": (
                target.startswith("syslog:")
            ),
            f"{target} is not a file that IACE can read": _is_no_file(Path(log.source)),
            "`gzip` packs its lines": "gzip" in options,
            f"`if={options.get('if')}` may hide requests by their result": not self._is_of_request(options.get("if")),
            "`buffer=` without `flush=` can delay lines indefinitely; add `flush=1s`": (
                "buffer" in options and "flush" not in options
            ),
        }
        if problem := next((text for text, applies in problems.items() if applies), ""):
            return _Log(location, log, f"{location}: {problem}")
        durations = _STREAM_DURATIONS if section == "stream" else _HTTP_DURATIONS
        warnings = {
            f"`if={options.get('if')}` hides some requests from IACE": "if" in options,
            f"with `flush={options.get('flush')}`, lines and drains come that much later: use `flush=1s` or less": (
                _seconds(options.get("flush", "0")) > _DELAY_MAX_S
            ),
            f"add ${durations[0]} to the format `{name}`, which shows a slow server best": (
                variables.isdisjoint(durations)
            ),
            f"add $upstream_status to the format `{name}`, as a retry hides a failure from $status": (
                "upstream_status" not in variables and section == "http"
            ),
        }
        return _Log(
            location, log, warnings=tuple(f"{location}: {text}" for text, applies in warnings.items() if applies)
        )

    def _is_of_request(self, condition: str | None) -> bool:
        """Whether a condition depends only on what the client has sent."""
        names, checked = _VARIABLE.findall(condition or ""), set[str]()
        while names:
            name = names.pop()
            if name in self._mapped_from and name not in checked:
                checked.add(name)
                names += _VARIABLE.findall(self._mapped_from[name])
            elif name not in checked and not name.isdecimal() and not _OF_REQUEST.fullmatch(name):
                return False
        return True


def _is_no_file(path: Path) -> bool:
    """Whether it is a device or a pipe, or a link to nginx' own output, as in its container image."""
    try:
        target = path.readlink() if path.is_symlink() else path
        return target.is_relative_to("/proc") or target.parent == Path("/dev") or (path.exists() and not path.is_file())
    except OSError, ValueError:
        return False


def _seconds(text: str) -> float:
    return sum(int(number) * _SECONDS.get(unit, 86_400.0) for number, unit in re.findall(r"(\d{1,9})([a-z]*)", text))
