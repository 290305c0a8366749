"""Parses a configuration of nginx with its included files, and keeps the position of each directive.

`read_configuration` reads it from the disk by nginx' own rules. `parse_configuration` takes a text: the output of
`nginx -T`, or a part of a configuration. Both raise `DocumentError` with the place of a mistake. They know the syntax
only, so `nginx -t` may still reject what they accept.
"""

import glob
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from pathlib import Path

from controller.runtime.documents import FILE_BYTES_MAX, DocumentError, LimitError, read_file

DEPTH_MAX = 30  # of blocks and included files
STEPS_MAX = 500_000  # directives, with those of files that are included several times, and names of files tried
COMBINED = (
    '$remote_addr - $remote_user [$time_local] "$request" $status $body_bytes_sent "$http_referer" "$http_user_agent"'
)
PROXY_MODULES = ("proxy", "grpc", "fastcgi", "uwsgi", "scgi", "memcached")  # each has a directive MODULE_pass

_FILE = re.compile(r"^# configuration file (.+):\r?$", re.MULTILINE)
_QUOTED = r""""(?>\\.|[^"\\])*+"|'(?>\\.|[^'\\])*+'"""
# To nginx, a closing brace within a word is a letter. In a text it ends the word, as templates have such braces.
_TOKEN = re.compile(rf"#[^\n]*+|{_QUOTED}|[{{}};]|(?>\\.|\$\{{|[^ \t\r\n{{;])++", re.DOTALL)
_TOKEN_IN_TEXT = re.compile(rf"#[^\n]*+|{_QUOTED}|[{{}};]|(?>\\.|\$\{{\w++\}}|[^\s{{}};])++", re.DOTALL)
_LUA_TOKEN = re.compile(rf"(?:--)?\[(=*+)\[.*?(?:\]\1\]|\Z)|--[^\n]*+|{_QUOTED}|\\.|[{{}}]", re.DOTALL)
_ESCAPE = re.compile(r"""\\(["'\\trn])""")
_ESCAPED = {"t": "\t", "r": "\r", "n": "\n"}
_HOST_END = re.compile(r"/|\$\{?(?:\w*(?:uri|path|args)\w*|\d)")  # any other variable may be part of the name
_PATTERN = re.compile(r"[*?\[]")


@dataclass(frozen=True, slots=True)
class Directive:
    """A directive, such as `server 10.0.0.1:80 down;` or `http { … }`. Positions count the characters of its file."""

    name: str
    arguments: tuple[str, ...]  # without quotes and escapes
    block: tuple[Directive, ...] | None = None  # None if it ends with a semicolon
    file: str = ""  # a key of `Configuration.files`
    spans: tuple[tuple[int, int], ...] = ()  # start and end of its name, and of each argument with its quotes
    end: int = 0  # behind its semicolon or closing brace

    def children(self, name: str) -> list[Directive]:
        """The directives of this name directly in its block."""
        return [directive for directive in self.block or () if directive.name == name]


@dataclass(frozen=True, slots=True)
class LogFormat:
    """A `log_format`, with its strings joined."""

    name: str
    text: str
    escape: str = "default"  # or "json", "none"


@dataclass(frozen=True, slots=True)
class Configuration:
    """A configuration in which each `include` is replaced by the directives of its files, if these are known."""

    directives: tuple[Directive, ...]
    files: Mapping[str, str]  # the text of each, by its path, in the order of reading; the main file is the first
    includes: tuple[str, ...] = ()  # the paths and patterns that `include` names

    def walk(self) -> Iterator[tuple[Directive, tuple[Directive, ...]]]:
        """Each directive in the order of the text, with the blocks around it, the outermost first."""
        return _walk(self.directives, ())

    def place(self, directive: Directive) -> str:
        """Where a directive stands, as "FILE:LINE"."""
        return _place(directive.file, self.files[directive.file], directive.spans[0][0])

    def log_formats(self, section: str = "http") -> dict[str, LogFormat]:
        """The formats of the section "http" or "stream" by their names; the first has the built-in "combined"."""
        formats = {"combined": LogFormat("combined", COMBINED)} if section == "http" else {}
        for directive, blocks in self.walk():
            is_in_stream = bool(blocks) and blocks[0].name == "stream"
            if directive.name == "log_format" and directive.arguments[1:] and is_in_stream == (section == "stream"):
                name, *strings = directive.arguments
                escape = strings.pop(0).removeprefix("escape=") if strings[0].startswith("escape=") else "default"
                formats[name] = LogFormat(name, "".join(strings), escape)
        return formats


def read_configuration(
    path: Path,
    *,
    read: Callable[[Path], bytes] = read_file,
    parse: Callable[[str, str], tuple[Directive, ...]] | None = None,
    skip_missing: bool = False,
) -> Configuration:
    """Read a main file and all that it includes.

    Args:
        path: the main file; relative paths of included files start in its folder.
        read: returns the content of a file.
        parse: takes the place of `parse_file`, for a caller that has a cache.
        skip_missing: keep the `include` of a file that cannot be read, as in a copy from another machine.

    Raises:
        OSError: a file cannot be read.
        DocumentError: the syntax is wrong, or the configuration is beyond the limits.
    """
    main = path.absolute()
    files: dict[str, str] = {}
    parsed: dict[str, tuple[Directive, ...]] = {}
    size = 0

    def load(name: str) -> tuple[Directive, ...]:
        nonlocal size
        if name not in parsed:
            files[name] = decode(read(Path(name)))
            size += len(files[name])
            if size > FILE_BYTES_MAX:
                raise LimitError(f"its files have more than {FILE_BYTES_MAX:,} bytes, which is the limit")
            parsed[name] = (parse or parse_file)(files[name], name)
        return parsed[name]

    def resolve(pattern: str) -> list[Sequence[Directive]] | None:
        try:
            return [load(name) for name in included_files(str(main.parent / pattern))]
        except OSError:
            if skip_missing:
                return None
            raise

    expansion = _Expansion(resolve)
    directives = tuple(expansion.expand(load(str(main)), depth=0))
    return Configuration(directives, files, tuple(str(main.parent / pattern) for pattern in expansion.patterns))


def parse_configuration(text: str) -> Configuration:
    """Parse the output of `nginx -T`, or any part of a configuration, whose `include` directives then stay."""
    start, *parts = _FILE.split(text)
    files = dict(zip(parts[::2], parts[1::2], strict=True)) or {"": start}
    parsed = {name: parse_file(content, name, is_exact=False) for name, content in files.items()}

    def resolve(pattern: str) -> list[Sequence[Directive]] | None:
        pattern = pattern[:200] if pattern.startswith("/") else f"*/{pattern[:200].removeprefix('./')}"
        return [directives for name, directives in parsed.items() if fnmatchcase(name, pattern)] if parts else None

    expansion = _Expansion(resolve, steps_per_include=len(files))
    directives = tuple(expansion.expand(next(iter(parsed.values())), depth=0))
    return Configuration(directives, files, tuple(expansion.patterns))


def passed_to(directive: Directive) -> str | None:
    """The upstream or host that a directive such as `proxy_pass` names; "" if a variable does; else None."""
    module, _, verb = directive.name.partition("_")
    if module not in PROXY_MODULES or verb != "pass" or not directive.arguments:
        return None
    name = _HOST_END.split(directive.arguments[0].rpartition("://")[2])[0]
    return "" if "$" in name else name


def included_files(pattern: str) -> list[str]:
    """The files that `include` reads for an absolute path or pattern, in its order."""
    if not _PATTERN.search(pattern):
        return [pattern]
    return sorted(glob.glob(pattern.replace("[^", "[!")), key=os.fsencode)  # noqa: PTH207 - Path would find hidden files


def decode(content: bytes) -> str:
    """The text of a file in any encoding; `encode` returns the same bytes."""
    return content.decode(errors="surrogateescape")


def encode(text: str) -> bytes:
    """The content of a file with this text."""
    return text.encode(errors="surrogateescape")


def parse_file(text: str, file: str = "", *, is_exact: bool = True) -> tuple[Directive, ...]:
    """The directives of one file. Unless `is_exact`, words that no semicolon ends are left out, and are no error."""
    pattern, position = _TOKEN if is_exact else _TOKEN_IN_TEXT, 0
    blocks: list[list[Directive]] = [[]]
    tokens: list[re.Match[str]] = []

    def mistake(problem: str, at: int) -> DocumentError:
        return DocumentError(f"{problem} ({_place(file, text, at)}): check it with `nginx -t`")

    while match := pattern.search(text, position):
        position, symbol = match.end(), match[0]
        if symbol in (";", "{"):
            blocks[-1].append(_directive(tokens or [match], file, position))
            tokens = []
            if symbol == "{" and blocks[-1][-1].name.endswith("_by_lua_block"):
                position = _end_of_lua(text, position)
                blocks[-1][-1] = replace(blocks[-1][-1], block=(), end=position)
            elif symbol == "{":
                blocks.append([])
        elif symbol == "}":
            if tokens and is_exact:
                raise mistake("a directive has no semicolon", tokens[0].start())
            block, tokens = tuple(blocks.pop()), []
            if blocks:
                blocks[-1][-1] = replace(blocks[-1][-1], block=block, end=position)
        elif not symbol.startswith("#"):
            tokens.append(match)
        if not 0 < len(blocks) <= DEPTH_MAX or len(blocks[-1]) + len(tokens) > STEPS_MAX:
            break
    if blocks and len(blocks[-1]) + len(tokens) > STEPS_MAX:
        raise LimitError(f"it has more than {STEPS_MAX:,} directives, which is the limit")
    if len(blocks) != 1:
        raise mistake(f"its braces do not match, or are over {DEPTH_MAX} deep", position)
    if tokens and is_exact:
        raise mistake("a directive has no semicolon", tokens[0].start())
    return tuple(blocks[0])


def _directive(tokens: Sequence[re.Match[str]], file: str, end: int) -> Directive:
    name, *arguments = (_value(word[0]) for word in tokens)
    return Directive(name, tuple(arguments), None, file, tuple(word.span() for word in tokens), end)


def _value(word: str) -> str:
    if word[0] in "\"'":
        word = word[1:].removesuffix(word[0])
    return _ESCAPE.sub(lambda match: _ESCAPED.get(match[1], match[1]), word) if "\\" in word else word


def _end_of_lua(text: str, start: int) -> int:
    """The position behind the brace that closes a block of Lua, which has its own strings and comments."""
    depth = 1
    for match in _LUA_TOKEN.finditer(text, start):
        depth += {"{": 1, "}": -1}.get(match[0], 0)
        if not depth:
            return match.end()
    return len(text)


def _place(file: str, text: str, position: int) -> str:
    line = text.count("\n", 0, position) + 1
    return f"{file}:{line}" if file else f"line {line}"


def _walk(
    directives: Sequence[Directive], blocks: tuple[Directive, ...]
) -> Iterator[tuple[Directive, tuple[Directive, ...]]]:
    for directive in directives:
        yield directive, blocks
        if directive.block:
            yield from _walk(directive.block, (*blocks, directive))


@dataclass(slots=True)
class _Expansion:
    """Replaces each `include` by the directives of its files; `resolve` returns None if these are unknown."""

    resolve: Callable[[str], list[Sequence[Directive]] | None]
    steps_per_include: int = 0
    steps: int = 0
    patterns: dict[str, list[Sequence[Directive]] | None] = field(default_factory=dict)

    def expand(self, block: Sequence[Directive], depth: int) -> Iterator[Directive]:
        for directive in block:
            is_include = directive.name == "include" and directive.block is None and bool(directive.arguments)
            self.steps += 1 + (self.steps_per_include if is_include else 0)
            if depth > DEPTH_MAX or self.steps > STEPS_MAX:
                raise LimitError(
                    f"its files include each other too often: at most {STEPS_MAX:,} directives and {DEPTH_MAX} levels "
                    "are read"
                )
            if is_include and directive.arguments[0] not in self.patterns:
                self.patterns[directive.arguments[0]] = self.resolve(directive.arguments[0])
            if is_include and (files := self.patterns[directive.arguments[0]]) is not None:
                for directives in files:
                    yield from self.expand(directives, depth + 1)
            else:
                yield (
                    replace(directive, block=tuple(self.expand(directive.block, depth + 1)))
                    if directive.block
                    else directive
                )
