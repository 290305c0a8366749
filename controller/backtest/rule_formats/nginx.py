"""Reads `max_fails` of each upstream from a configuration of nginx, or from the output of `nginx -T`."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from controller.backtest.rule_formats.found import FoundRule, LeftOut, duration_in_s, rule_of_servers, whole_number
from controller.backtest.rules import MaxFails
from controller.fleet.nginx_config import PROXY_MODULES, Directive, parse_configuration, passed_to

PRODUCT = "nginx"
_BLOCK = re.compile(r"(?:^|[{;}])[ \t]*+(?:upstream[ \t]++[^\s{]++|server)\s*+\{", re.MULTILINE)
_INHERITED = {
    f"{module}_{name}" for module in PROXY_MODULES for name in ("next_upstream", "next_upstream_tries", "read_timeout")
}
_UNRELATED_FILE = re.compile(r"mime\.types|modules|(proxy|fastcgi|uwsgi|scgi)_params|fastcgi\.conf|ssl")


@dataclass(frozen=True, slots=True)
class _Use:
    """A place that passes requests to an upstream."""

    module: str
    settings: Mapping[str, Sequence[str]]
    is_root: bool = False  # whether it is `location /`


def is_nginx(text: str) -> bool:
    """Whether the text has a block of nginx."""
    return _BLOCK.search(text) is not None


def nginx_rules(text: str) -> Iterator[FoundRule | LeftOut]:
    """The rule of each upstream; `ValueError` if the braces do not match, or the text is beyond the limits."""
    configuration = _Configuration()
    configuration.read(parse_configuration(text).directives, {})
    for name, directives in configuration.upstreams.items():
        try:
            yield _upstream(name, directives, configuration)
        except ValueError as error:
            yield LeftOut(PRODUCT, [name], f"upstream {name}: {error}")
    if not configuration.upstreams:
        yield LeftOut(PRODUCT, [], "it has no `upstream`: pass the output of `nginx -T`, which has all included files")


class _Configuration:
    """Finds the upstreams, and the settings with which each is used."""

    def __init__(self) -> None:
        self.upstreams: dict[str, Sequence[Directive]] = {}
        self.uses: defaultdict[str, list[_Use]] = defaultdict(list)
        self.beside: dict[str, _Use] = {}  # the settings of the block that has each upstream
        self.missing_files: dict[str, None] = {}

    def read(self, block: Sequence[Directive], outer: Mapping[str, Sequence[str]], *, is_root: bool = False) -> None:
        """Read a block. Its settings apply to all of it, wherever they stand, and replace the `outer` ones."""
        settings = {**outer, **{item.name: item.arguments for item in block if item.name in _INHERITED}}
        for item in block:
            if item.name == "upstream" and item.arguments:
                self.upstreams[item.arguments[0]] = item.block or ()
                self.beside[item.arguments[0]] = _Use("proxy", settings)
            elif (name := passed_to(item)) is not None:
                self.uses[name].append(_Use(item.name.partition("_")[0], settings, is_root))
            elif item.name == "include":
                pattern = "".join(item.arguments)[:200]
                if pattern and not _UNRELATED_FILE.search(pattern):
                    self.missing_files[pattern] = None
            elif item.block:
                self.read(item.block, settings, is_root=item.arguments == ("/",))


def _upstream(name: str, directives: Sequence[Directive], configuration: _Configuration) -> FoundRule:
    """The rule of the servers that usually get requests; `ValueError` if it is not understood."""
    servers = [item.arguments for item in directives if item.name == "server" and item.arguments]
    active = [words for words in servers if not {"backup", "down"} & {*words}]
    if not active or any(item.name == "include" for item in directives):
        raise ValueError("its servers are not in this file: pass the output of `nginx -T`")
    notes = [f"not replayed: `{item.name}`" for item in directives if item.name == "check"]
    uses = configuration.uses.get(name, [])
    use = max(uses, key=lambda own: own.is_root, default=configuration.beside[name])
    statuses, timeout_s = failures = _failures(use)
    if not uses:
        notes.append(f"no `proxy_pass` names {name}, so the `proxy_next_upstream` beside it applies, or the default")
    elif any(_failures(other) != failures for other in uses):
        notes.append(f"the locations of {name} count different failures; `location /` applies, or the first one")
    if configuration.missing_files:
        notes.append(f"not read: {', '.join([*configuration.missing_files][:3])}; `nginx -T` prints all files")
    if statuses:
        notes.append("not replayed: nginx also sends a failed request to the next server, which spares users more")
    rules = []
    for address, *words in active:
        values = dict(word.partition("=")[::2] for word in words)
        max_fails = whole_number("max_fails", values.get("max_fails", 1))
        fail_timeout_s = _seconds("fail_timeout", values.get("fail_timeout", "10s"))
        if len(servers) == 1 and re.fullmatch(r"[\d.:]+|\[.*|unix:.*", address):  # a name may stand for several
            max_fails = 0
        rules.append(([address], MaxFails(max_fails, fail_timeout_s, statuses, timeout_s)))
    return rule_of_servers(PRODUCT, name, rules, notes)


def _failures(use: _Use) -> tuple[tuple[int, ...], float]:
    """The statuses 5xx that count as failures, and the time after which a request does."""
    conditions, tries, timeout = (
        use.settings.get(f"{use.module}_{name}", ())
        for name in ("next_upstream", "next_upstream_tries", "read_timeout")
    )
    # An answer is a failure only if nginx goes on to another server.
    is_off = "off" in conditions or list(tries) == ["1"]
    statuses = () if is_off else tuple(code for code in MaxFails.STATUSES if f"http_{code}" in conditions)
    return statuses, _seconds(f"{use.module}_read_timeout", "".join(timeout) or "60s")


def _seconds(name: str, value: str) -> float:
    return duration_in_s(name, f"{value}s" if value.isdigit() else value, 0.0)
