"""Reads the health checks of each backend from a haproxy.cfg.

Source: HAProxy 2.6's configuration manual, sections 2, 4 and 5.2.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from controller.backtest.rules.formats.found import (
    DURATION_MIN_S,
    FoundRule,
    LeftOut,
    duration_in_s,
    rule_of_servers,
    target_of,
    whole_number,
)
from controller.backtest.rules.models import HealthCheck, Target

PRODUCT = "HAProxy"
TRACKS_MAX = 10  # servers in a chain of `track`
TEMPLATE_NAMES_MAX = 20  # of the servers of a `server-template`, which are enough to recognise their service
_SECTIONS = {
    *("global", "defaults", "frontend", "backend", "listen", "peers", "resolvers", "ring", "userlist", "cache"),
    *("mailers", "program", "http-errors", "fcgi-app", "log-forward", "crt-store", "traces", "acme"),
}
_VARIABLE = re.compile(r"\$\{?(\w+)(?:-([^}\s]{1,80}))?\}?")  # with its default
_WORD = re.compile(r"""#.*|(?>\\.|"(?>\\.|[^"\\])*+"|'[^']*+'|[^\s#])++""")
_VALUES = {
    *("inter", "fastinter", "downinter", "fall", "rise", "observe", "error-limit", "on-error"),
    *("port", "addr", "track", "slowstart"),
}
_SWITCHES = {
    **{name: (name, "on") for name in ("check", "backup", "agent-check", "disabled")},
    **{f"no-{name}": (name, "") for name in ("check", "backup", "agent-check")},
    "enabled": ("disabled", ""),
}
_CHECK_OPTION = re.compile(r"httpchk|smtpchk|ssl-hello-chk|(tcp|external|mysql|pgsql|redis|ldap|spop)-check")
_USUAL_EXPECTATION = re.compile(r"status [23]\d\d([-,][23]\d\d)*|rstatus \^?(2|\[23\]|\(2\|3\))[^|]*|! rstatus \^5")
_NOT_REPLAYED = ("downinter", "slowstart", "agent-check", "retry-on", "http-check expect", "observe layer4")

Settings = dict[str, str]


@dataclass(slots=True)
class _Section:
    name: str = ""  # "" unless it is a backend
    options: Settings = field(default_factory=dict)  # which apply to all its servers, wherever they stand
    default_server: Settings = field(default_factory=dict)  # which applies only to the lines below it
    servers: dict[str, Settings] = field(default_factory=dict)


def haproxy_rules(text: str) -> Iterator[FoundRule | LeftOut]:
    """The rule of each backend; nothing for another kind of text."""
    sections = _sections(text)
    backends = {section.name: section for section in sections}
    for section in sections:
        if section.servers or (section.name and section.default_server.get("check")):
            try:
                yield _backend(section, backends)
            except ValueError as error:
                yield LeftOut(PRODUCT, [section.name, *section.servers], f"backend {section.name}: {error}")


def _lines(text: str) -> Iterator[list[str]]:
    """The words of each line that has any, with the values of the variables that the file sets."""
    variables: Settings = {}
    for line in text.splitlines():
        filled = _VARIABLE.sub(lambda use: variables.get(use[1], use[2] or use[0]), line)
        tokens = [re.sub(r"[\"']", "", word) for word in _WORD.findall(filled) if not word.startswith("#")]
        match tokens:
            case ["setenv", name, value, *_]:
                variables[name] = value[:80]
            case ["presetenv", name, value, *_]:
                variables.setdefault(name, value[:80])
            case [_, *_]:
                yield tokens


def _sections(text: str) -> list[_Section]:
    """All sections; the first has the lines before any, as in a part of a file."""
    sections, defaults, conditions = [_Section()], {"": _Section()}, 0  # the latest defaults are also under ""
    for keyword, *arguments in _lines(text):
        section = sections[-1]
        conditions = max(0, conditions + {".if": 1, ".endif": -1}.get(keyword, 0))
        if keyword in _SECTIONS:
            source = dict(pairwise(arguments)).get("from")
            parent = _Section() if source is None and keyword == "defaults" else defaults.get(source or "")
            parent = parent or _Section(options={"problem": f"`defaults {source}` is not in this file"})
            name = arguments[0] if arguments else ""
            sections.append(_Section("", dict(parent.options), dict(parent.default_server)))
            if keyword == "defaults":
                defaults[""] = defaults[name] = sections[-1]
            elif keyword in ("backend", "listen"):
                sections[-1].name = name
            continue
        options = _options([keyword, *arguments], section.options)
        section.options |= options
        if keyword == "default-server":
            section.default_server |= _server_settings(arguments)
        elif keyword in ("server", "server-template"):
            servers = _servers(keyword, arguments, section.default_server)
            if section.name or (len(sections) == 1 and any(":" in server["address"] for server in servers.values())):
                section.servers |= servers
        elif not options:
            continue
        if conditions:
            section.options["problem"] = "its checks depend on `.if`: keep only the branch that applies"
    return sections


def _server_settings(arguments: Sequence[str]) -> Settings:
    values = {word: value for word, value in pairwise(arguments) if word in _VALUES}
    return values | dict(_SWITCHES[word] for word in arguments if word in _SWITCHES)


def _servers(keyword: str, arguments: Sequence[str], default_server: Settings) -> dict[str, Settings]:
    """The settings of the servers of one line, by name."""
    match keyword, arguments:
        case "server", [name, address, *words]:
            names = [name]
        case "server-template", [prefix, numbers, address, *words] if re.fullmatch(r"(\d{1,6}-)?\d{1,6}", numbers):
            first, _, last = numbers.rpartition("-")
            names = [f"{prefix}{number}" for number in range(int(first or 1), int(last) + 1)[:TEMPLATE_NAMES_MAX]]
        case _:
            return {}
    return {name: {**default_server, **_server_settings(words), "address": address} for name in names}


def _options(tokens: Sequence[str], before: Settings) -> Settings:
    """The options of a backend that a line sets."""
    following, options = dict(pairwise(tokens)), Settings()
    match tokens:
        case ["option", "httpchk", *arguments]:
            path = arguments[1] if len(arguments) > 1 else "".join(arguments)
            options = {"protocol": "httpchk", "path": path or "/"}
        case ["option", protocol, *_] if _CHECK_OPTION.fullmatch(protocol):
            options = {"protocol": protocol}
        case ["no", "option", protocol, *_] if protocol == before.get("protocol"):
            options = {"protocol": ""}
        case ["http-check", "send", *_] if uri := following.get("uri", following.get("uri-lf")):
            options = {"uri": uri}
        case ["http-check" | "tcp-check", "connect", *_]:
            options = {name: following[name] for name in ("port", "addr") if name in following}
        case ["http-check", "expect", *pattern] if not _USUAL_EXPECTATION.fullmatch(" ".join(pattern)):
            options = {"http-check expect": "on"}
        case ["tcp-check", "expect", *_]:
            options = {"dialogue": "on"}
        case ["timeout", "check", value, *_]:
            options = {"timeout check": value}
        case ["retry-on", *_]:
            options = {"retry-on": "on"}
    return options


def _backend(section: _Section, backends: Mapping[str, _Section]) -> FoundRule:
    """The rule of the servers that usually get requests; `ValueError` if it is not understood."""
    active = {
        name: server for name, server in section.servers.items() if not (server.get("backup") or server.get("disabled"))
    }
    rules, notes = [], []
    for name, server in (active or section.servers or {"": section.default_server}).items():
        settings = _checked_settings(section, server, backends)
        rules.append(([alias for alias in (name, server.get("address")) if alias], _health_check(settings)))
        settings["observe layer4"] = "on" if settings.get("observe") == "layer4" else ""
        notes += [f"not replayed: `{key}`" for key in _NOT_REPLAYED if settings.get(key)]
    return rule_of_servers(PRODUCT, section.name, rules, notes)


def _checked_settings(section: _Section, server: Settings, backends: Mapping[str, _Section]) -> Settings:
    """The settings of the check that decides on a server: its own, or that of the server that it tracks."""
    host, _, port = server.get("address", "").rpartition(":")
    checked = server
    for _ in range(TRACKS_MAX):
        if problem := section.options.get("problem"):
            raise ValueError(problem)
        if "track" not in checked:
            break
        backend, _, name = checked["track"].rpartition("/")
        section = backends.get(backend, _Section()) if backend else section
        if name not in section.servers:
            raise ValueError(f"it tracks {checked['track'][:80]}, which is not in this file")
        checked = section.servers[name]
    else:
        raise ValueError("its servers track each other")
    settings = {**checked, **section.options}
    checked_host, _, checked_port = checked.get("address", "").rpartition(":")
    if (settings.get("addr", checked_host), settings.get("port", checked_port)) != (host, port):
        settings["elsewhere"] = "on"
    if checked is not server:  # `observe` sees only the requests that the tracked server gets in its own backend
        settings.pop("observe", None)
    return settings


def _health_check(settings: Settings) -> HealthCheck:
    def seconds(key: str, usual: str, least_s: float = DURATION_MIN_S) -> float:
        value = settings.get(key, usual)
        return duration_in_s(key, f"{value}ms" if value.isdigit() else value, least_s)

    inter = settings.get("inter", "2s")
    interval_s, fast_s = seconds("inter", inter), seconds("fastinter", inter)
    fall, rise, limit = (
        whole_number(key, settings.get(key, usual), 1) for key, usual in (("fall", 3), ("rise", 2), ("error-limit", 10))
    )
    timeout_s = seconds("timeout check", "0", 0.0) or interval_s
    check = HealthCheck(Target.NOTHING, interval_s, timeout_s, fall, rise, fast_s)
    if not settings.get("check"):
        return check
    modes = {"mark-down": 1, "sudden-death": min(2, fall), "fail-check": fall, "fastinter": 0}
    if (needed := modes.get(settings.get("on-error", "fail-check"))) is None:
        raise ValueError(f"on-error: expected one of {', '.join(modes)}, got {settings['on-error'][:40]!r}")
    if needed and settings.get("observe") == "layer7":
        check = replace(check, error_limit=limit, limits_needed=needed)
    target, detail = _target(settings)
    return replace(check, target=target, detail=detail)


def _target(settings: Settings) -> tuple[Target, str]:
    """What a check tests, and the words of the file that show it."""
    protocol = settings.get("protocol", "")
    if protocol in ("", "ssl-hello-chk") or (protocol == "tcp-check" and "dialogue" not in settings):
        return Target.PORT, ""
    if protocol != "httpchk":
        return Target.ENDPOINT, protocol
    path = settings.get("uri", settings["path"])[:80]
    if "$" in path:
        raise ValueError(f"the path of its check, {path}, has a variable that the file does not set")
    if "elsewhere" in settings:  # another program answers there, which does not fail with the requests
        return Target.ENDPOINT, f"{path} at another port or address"
    return target_of(path), path
