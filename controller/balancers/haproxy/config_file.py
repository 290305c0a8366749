"""Parses HAProxy's configuration, and compares it with what a running HAProxy shows."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import takewhile
from typing import NamedTuple

STATE_FILE_TRAP = (
    "HAProxy takes the servers' ports from its state file, and silently ignores new ones in its configuration. Before "
    "a reload that changes a port, empty that file. IACE does not need `load-server-state-from-file`"
)
_PROXIES = frozenset({"defaults", "backend", "listen", "frontend"})  # sections of a configuration
_OTHER_SECTIONS = frozenset(
    {"global", "peers", "resolvers", "userlist", "mailers", "program", "http-errors", "ring", "cache", "fcgi-app"}
    | {"log-forward", "log-profile", "crt-store", "traces", "acme", "healthcheck"}
)
_DEFAULT_ALGORITHMS = ("roundrobin", "random")  # depending on the version
_UNNAMED_ALGORITHMS = ("", "none", "unknown")
_VARIABLE = re.compile(r"\$(?:\{[^}]*\}|\w+)")
ANY_BACKEND = "*"
_NBSRV = re.compile(r"(?:(?P<comma>,)|^|(?<=\[))nbsrv(?:\((?P<argument>[^)]*)\))?(?![\w.-])")
_STEPS = {"lt": (0,), "ge": (0,), "le": (1,), "gt": (1,), "eq": (0, 1)}  # from a compared number to such counts
_ANY_COUNT = range(10_000)
# These write a number into a log or an answer, where no rule reads it.
_OUTPUTS = frozenset(
    {"log-format", "log-format-sd", "error-log-format", "http-after-response", "http-response", "return"}
)

Lines = Sequence[tuple[str, ...]]  # the words of each line


class ConditionalLine(tuple[str, ...]):
    """The words of a line between `.if` and `.endif`, which HAProxy may have skipped."""

    __slots__ = ()


class RunningSetup(NamedTuple):
    """What the socket shows of a configuration."""

    algorithms: Mapping[str, str]  # of all backends
    servers: Mapping[str, Sequence[str]]  # by backend
    socket_paths: Collection[str]


def loads_state_file(config: Iterable[str]) -> bool:
    """Whether any backend loads a state file at HAProxy's start, by all lines of the configuration."""
    latest = ({line[0]: line[1:] for line in lines} for lines in backend_settings(config).values())
    return any(settings.get("load-server-state-from-file", ("none",)) != ("none",) for settings in latest)


def backend_settings(config: Iterable[str]) -> dict[str, list[tuple[str, ...]]]:
    """The words of each line of each backend, after those of its `defaults`, by all lines of the configuration."""
    sections: dict[tuple[str, str], list[tuple[str, ...]]] = {}  # by their kind and name
    defaults = ("defaults", "")
    lines: list[tuple[str, ...]] = []
    conditions = 0  # around the present line
    for keyword, *arguments in _split(config):
        conditions += (keyword == ".if") - (keyword == ".endif")
        if keyword in _PROXIES:
            name = "" if arguments[:1] in ([], ["from"]) else arguments[0]
            inherits = ("defaults", arguments[-1]) if arguments[-2:-1] == ["from"] else defaults
            is_new_default = keyword == "defaults" and "from" not in arguments and not conditions
            if conditions and (keyword, name) in sections:  # either version of the section may be in force
                inherits = (keyword, name)
            lines = sections[keyword, name] = [] if is_new_default else [*sections.get(inherits, ())]
            defaults = (keyword, name) if keyword == "defaults" else defaults
        elif keyword in _OTHER_SECTIONS:
            lines = []
        else:
            lines.append((ConditionalLine if conditions else tuple)((keyword, *arguments)))
    return {name: section_lines for (kind, name), section_lines in sections.items() if kind in ("backend", "listen")}


def counts_in_rules(config: Sequence[str]) -> dict[str, set[int]]:
    """For each backend, the numbers of servers at which a rule with `nbsrv` may change if one more leaves.

    What cannot be evaluated is unknown: a rule may then count `ANY_BACKEND`, and change at any number.
    """
    counts: dict[str, set[int]] = {}
    for section, lines in {"": _split(config), **backend_settings(config)}.items():
        for line in lines:
            for position, word in enumerate(line):
                is_only_output = "%[" in word and not _OUTPUTS.isdisjoint(line[:2])
                for match in () if is_only_output else _NBSRV.finditer(word):
                    is_compared = match.end() == len(word)
                    numbers = _changing_counts(line[position + 1 :]) if is_compared else _ANY_COUNT
                    counts.setdefault(_counted_backend(match, section), set()).update(numbers)
    return counts


def _counted_backend(match: re.Match[str], section: str) -> str:
    """The backend that a match of `_NBSRV` counts. As a converter, it takes the name from what is before it."""
    name = match["argument"] or section
    if match["comma"]:
        literal = re.fullmatch(r"str\(([^()]+)\)", match.string[: match.start()])
        name = literal[1] if literal else ANY_BACKEND
    return ANY_BACKEND if "$" in name else name


def _changing_counts(words: Sequence[str]) -> Collection[int]:
    """The numbers at which a comparison such as `lt 2` or `-m int 0 2:3` changes with one less; it ends at a brace."""
    operator = "eq"
    numbers: set[int] = set()
    for word in takewhile("}".__ne__, words):
        if word in _STEPS:
            operator = word
        elif word.isdecimal():
            numbers.update(int(word) + step for step in _STEPS[operator])
        elif bounds := re.fullmatch(r"(\d*):(\d*)", word):
            numbers.update(int(bound) + step for step, bound in enumerate(bounds.groups()) if bound)
        elif word not in ("-m", "int", "--"):
            return _ANY_COUNT
    return numbers or _ANY_COUNT


def differences(config: Sequence[str], running: RunningSetup) -> Iterator[str]:
    """What shows that a running HAProxy has another configuration than these lines."""
    all_lines = _split(config)
    socket_lists = ["".join(line[2:3]) for line in all_lines if line[:2] == ("stats", "socket")]
    sockets = [address.removeprefix("unix@") for addresses in socket_lists for address in addresses.split(",")]
    prefix = "*" if any(line[0] == "unix-bind" for line in all_lines) else ""
    for path in running.socket_paths:
        if not _is_among(path, (prefix + address for address in sockets)):
            yield f"it has no `stats socket` {path}"
    backends = backend_settings(config)
    for name, algorithm in running.algorithms.items():
        if name in backends:
            yield from _backend_differences(name, backends[name], algorithm, running.servers.get(name, ()))
        elif not _is_among(name, backends):
            yield f"it has no backend {name}"
    has_conditions = any(line[0] == ".if" for line in all_lines)
    for name, lines in backends.items():
        may_be_missing = has_conditions or "$" in name or ("disabled",) in lines
        if name not in running.algorithms and not may_be_missing:
            yield f"HAProxy has no backend {name}"


def _backend_differences(name: str, lines: Lines, algorithm: str, servers: Sequence[str]) -> Iterator[str]:
    methods = [line[1].partition("(")[0] for line in lines if line[0] == "balance" and line[1:]]
    if algorithm not in _UNNAMED_ALGORITHMS and not _is_among(algorithm, methods or _DEFAULT_ALGORITHMS):
        yield f"{name} runs with `balance {algorithm}`"
    written = [line[1] for line in lines if line[0] == "server" and line[1:]]
    written += [f"{line[1]}*" for line in lines if line[0] == "server-template" and line[1:]]
    # Servers can be added and deleted over the socket, so one in common is enough.
    if written and servers and not any(_is_among(server, written) for server in servers):
        yield f"{name} has other servers"


def _is_among(value: str, tokens: Iterable[str]) -> bool:
    """Whether one of these words can mean the value. An environment variable may stand for any text."""
    return any(value == word or fnmatchcase(value, _VARIABLE.sub("*", word)) for word in tokens)


def _split(config: Iterable[str]) -> Lines:
    """The words of each line that has some, without comments and quotes."""
    lines = (line.partition("#")[0].replace('"', "").replace("'", "").split() for line in config)
    return [tuple(tokens) for tokens in lines if tokens]
