"""Reads `max_fails` of each upstream from a configuration of nginx, or from the output of `nginx -T`."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

from controller.backtest.rule_formats.found import FoundRule, LeftOut, duration_in_s, rule_of_servers, whole_number
from controller.backtest.rules import MaxFails

PRODUCT = "nginx"
DEPTH_MAX = 30  # of blocks and included files
STEPS_MAX = 500_000  # directives, with those of files that are included several times, and names of files tried
_BLOCK = re.compile(r"(?:^|[{;}])[ \t]*+(?:upstream[ \t]++[^\s{]++|server)\s*+\{", re.MULTILINE)
_FILE = re.compile(r"^# configuration file (.+):\r?$", re.MULTILINE)
_TOKEN = re.compile(r"""#.*|"(?:\\.|[^"\\])*+"|'(?:\\.|[^'\\])*+'|[{};]|(?:\\.|\$\{\w++\}|[^\s{};])++""")
_MODULES = ("proxy", "grpc", "fastcgi", "uwsgi", "scgi")
_INHERITED = {
    f"{module}_{name}" for module in _MODULES for name in ("next_upstream", "next_upstream_tries", "read_timeout")
}
_UNRELATED_FILE = re.compile(r"mime\.types|modules|(proxy|fastcgi|uwsgi|scgi)_params|fastcgi\.conf|ssl")


@dataclass(slots=True)
class _Directive:
    name: str
    arguments: list[str]
    block: list["_Directive"] = field(default_factory=list)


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
    start, *parts = _FILE.split(text)
    files = {path: _parse(content) for path, content in zip(parts[::2], parts[1::2], strict=True)}
    configuration = _Configuration(files)
    configuration.read(next(iter(files.values())) if files else _parse(start), {}, depth=0)
    for name, directives in configuration.upstreams.items():
        try:
            yield _upstream(name, directives, configuration)
        except ValueError as error:
            yield LeftOut(PRODUCT, [name], f"upstream {name}: {error}")
    if not configuration.upstreams:
        yield LeftOut(PRODUCT, [], "it has no `upstream`: pass the output of `nginx -T`, which has all included files")


def _parse(text: str) -> list[_Directive]:
    blocks: list[list[_Directive]] = [[]]
    words: list[str] = []
    for token in _TOKEN.findall(text):
        if token in (";", "{"):
            blocks[-1].append(_Directive("".join(words[:1]), words[1:]))
            blocks += [blocks[-1][-1].block] if token == "{" else []  # noqa: S105 - no password
            words = []
        elif token == "}":  # noqa: S105 - no password
            blocks.pop()
            words = []  # code in Lua need not end with a semicolon
        elif not token.startswith("#"):
            words.append(token.strip("\"'"))
        if not 0 < len(blocks) <= DEPTH_MAX:
            break
    if len(blocks) != 1:
        raise ValueError(f"its braces do not match, or are over {DEPTH_MAX} deep: check it with `nginx -t`")
    return blocks[0]


class _Configuration:
    """Finds the upstreams, and the settings with which each is used."""

    def __init__(self, files: Mapping[str, Sequence[_Directive]]) -> None:
        self._files, self._steps = files, 0
        self.upstreams: dict[str, list[_Directive]] = {}
        self.uses: defaultdict[str, list[_Use]] = defaultdict(list)
        self.beside: dict[str, _Use] = {}  # the settings of the block that has each upstream
        self.missing_files: dict[str, None] = {}

    def read(
        self, block: Sequence[_Directive], outer: Mapping[str, Sequence[str]], depth: int, *, is_root: bool = False
    ) -> None:
        """Read a block. Its settings apply to all of it, wherever they stand, and replace the `outer` ones."""
        directives = list(self._included(block, depth))
        settings = {**outer, **{item.name: item.arguments for item in directives if item.name in _INHERITED}}
        for item in directives:
            module, _, verb = item.name.partition("_")
            if item.name == "upstream" and item.arguments:
                self.upstreams[item.arguments[0]] = list(self._included(item.block, depth))
                self.beside[item.arguments[0]] = _Use("proxy", settings)
            elif module in _MODULES and verb == "pass" and item.arguments:
                name = re.split(r"[/$]", item.arguments[0].rpartition("://")[2])[0]
                self.uses[name].append(_Use(module, settings, is_root))
            elif item.block:
                self.read(item.block, settings, depth + 1, is_root=item.arguments == ["/"])

    def _included(self, block: Sequence[_Directive], depth: int) -> Iterator[_Directive]:
        """The directives of a block, with those of the included files that the text has."""
        for item in block:
            pattern = "".join(item.arguments)[:200] if item.name == "include" else ""
            self._steps += 1 + (len(self._files) if pattern else 0)
            if depth > DEPTH_MAX or self._steps > STEPS_MAX:
                raise ValueError("its files include each other too often: keep only the part with the upstreams")
            if pattern and self._files:
                for path, directives in self._files.items():
                    if fnmatchcase(path, pattern if pattern.startswith("/") else f"*/{pattern.removeprefix('./')}"):
                        yield from self._included(directives, depth + 1)
                continue
            if pattern and not _UNRELATED_FILE.search(pattern):
                self.missing_files[pattern] = None
            yield item


def _upstream(name: str, directives: Sequence[_Directive], configuration: _Configuration) -> FoundRule:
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
