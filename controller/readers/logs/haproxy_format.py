"""Reads HAProxy's `log-format`: finds it in a configuration, and makes the layout of its lines."""

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from controller.readers.logs.layouts import VARIABLE, Field, JsonLayout, Key
from controller.readers.logs.patterns import FREE, FREE_NOT_EMPTY, Part, PatternLayout

_HTTP = "%ci:%cp [%tr] %ft %b/%s %TR/%Tw/%Tc/%Tr/%Ta %ST %B %CC %CS %tsc %ac/%fc/%bc/%sc/%rc %sq/%bq %hr %hs %{+Q}r"
_TLS = "%[fc_err]/%[ssl_fc_err,hex]/%[ssl_c_err]/%[ssl_c_ca_err]/%[ssl_fc_is_resumed] %[ssl_fc_sni]/%sslv/%sslc"
_TCP = "%ci:%cp [%t] %ft %b/%s %Tw/%Tc/%Tt %B %ts %ac/%fc/%bc/%sc/%rc %sq/%bq"
_STANDARD_FORMATS = {"HTTP": _HTTP, "HTTPS": f"{_HTTP} {_TLS}", "TCP": _TCP}
_STANDARD = re.compile(r"\$\{?HAPROXY_(HTTPS?|TCP)_LOG_FMT\}?")
_ENVIRONMENT = re.compile(r"\$\{[^}]*\}|\$\w+")  # a variable, whose value is unknown here

# The tag that has the same value as a sample.
_TAG_OF_SAMPLE = {
    "[txn.timer.total]": "Ta",
    "[txn.timer.user]": "Tu",
    "[fc.timer.total]": "Tt",
    "[res.timer.hdr]": "Tr",
    "[txn.conn_retries]": "rc",
    "[bytes_out]": "B",
}
_DATE_SAMPLE = re.compile(r"\[(request_date|accept_date|date)\b")

_TAG = re.compile(
    r"""%%|%(?:\((?P<key>[^):]*)[^)]*\))?(?:\{(?P<flags>[^}]*)\})?"""
    r"""(?:(?P<tag>Ts\.?%ms|HPO?%HQ|[A-Za-z]+)|\[(?P<sample>(?:[^]"']|"[^"]*"|'[^']*')*)\])"""
)
_WORD = re.compile(r"""(?:\\.|"(?:\\.|[^"\\])*"|'[^']*'|[^\s"'\\#])+|#.*""")  # of the configuration
_WORD_PIECE = re.compile(r""""((?:\\.|[^"\\])*)"|'([^']*)'|((?:\\.|[^"'\\])+)""")
_ESCAPE = re.compile(r"""\\(x[\dA-Fa-f]{2}|[ #\\'"$tnr])""")

_WHOLLY_JSON = re.compile(r"%\{[^}]*\+json[^}]*\}o")

_NUMBER = rb"[-+]?\d+"
_HEXADECIMAL = rb"[\dA-F]+|-"
_EMPTY = rb'|(?=")'  # a missing value is a dash, unless it has quotes
_NAME = rb"[\w.:<>~-]+" + _EMPTY
_ADDRESS = rb"[\da-fA-F.:]+|unix|-" + _EMPTY
_DATE = rb"\d\d/\w{3}/\d{4}:\d\d:\d\d:\d\d(?:\.\d{3}| [-+]\d{4})"
_CAPTURES = rb"\{[^{}]*+\}"  # HAProxy encodes the braces and quotes of clients


def _each(tags: str, form: bytes) -> dict[str, bytes]:
    return dict.fromkeys(tags.split(), form)


# What HAProxy writes for each tag and sample that no client chooses. The flag +Q quotes the `_STRINGS`.
_NEVER_QUOTED = {
    **_each("B ST Ta Tc Td Th Ti Tq TR Tr Ts Tt Tu Tw U ac bc bq fc lc ms pid rc rt sc sq", _NUMBER),
    **_each("bp cp fp sp", rb"\d+|-"),
    **_each("t T Tl tr trg trl", _DATE),
    **_each("Ts.%ms Ts%ms", rb"\d{10}\.?\d{3}"),
    "ts": rb"[-A-Za-z]{2}",
    "tsc": rb"[-A-Za-z]{4}",
}
_STRINGS = {
    **_each("b f ft s H sslc sslv [be_name] [srv_name]", _NAME),
    **_each("bi ci fi si [src]", _ADDRESS),
    **_each("[status] [txn.status]", rb"\d{3}|-" + _EMPTY),
}
_IN_HEXADECIMAL = frozenset({"bi", "bp", "ci", "cp", "fi", "fp", "si", "sp", "Ts", "ms", "lc", "pid", "rt"})  # by +X
_REQUEST_WORDS = frozenset({"HM", "HP", "HPO", "HQ", "HU", "HV", "HP%HQ", "HPO%HQ"})  # without spaces and quotes
_FORWARDED = re.compile(r"(?i)(?:(?:req\.)?f?hdr(?:_ip)?|var)\(.*(?:forwarded|xff)")

# The tags and samples for each field, the best first.
_SOURCES = {
    "start": ("tr", "t", "Ts.%ms", "Ts%ms", "trg", "trl", "T", "Tl", "Ts", "request_date", "accept_date"),
    "time": ("date",),
    "status": ("ST", "[status]", "[txn.status]"),
    "server": ("s", "[srv_name]", "si"),
    "service": ("b", "[be_name]"),
    "frontend": ("ft", "f"),
    "server_time_ms": ("Tr",),
    "total_time_ms": ("Ta", "Tu", "Tt"),
    "flags": ("tsc", "ts"),
    "retries": ("rc",),
    "sent_bytes": ("B",),
    "client": ("ci", "[src]"),
    "request": ("r",),
    "method": ("HM", "[capture.req.method]", "[method]"),
    "path": ("HP", "HPO", "HU", "HP%HQ", "HPO%HQ", "[capture.req.uri]", "[path]"),
}


class _Tag(NamedTuple):
    """A tag without its percent sign, or a sample expression in brackets; `key` is its name in JSON."""

    name: str
    flags: frozenset[str]
    key: str

    @property
    def escapes_quotes(self) -> bool:
        return not self.flags.isdisjoint({"E", "json"}) or re.search(r",\s*json(?:\(\w*\))?\]$", self.name) is not None


class HAProxyFormat(NamedTuple):
    """How to cut the lines of a `log-format`, and what it calls each field."""

    layout: PatternLayout | JsonLayout
    sources: Mapping[str, str]


def is_haproxy_format(text: str) -> bool:
    """Whether a format is written with HAProxy's tags, and not with variables."""
    text = _STANDARD.sub("%s", text)
    return len(_TAG.findall(text)) > len(VARIABLE.findall(text))


def formats_in(config: Iterable[str]) -> list[str]:
    """The text of each `log-format` in a configuration; the longest first, since it may begin with another."""
    texts: dict[str, None] = {}
    for line in config:
        match _words(line) if "format" in line else []:
            case ["log-format", text, *_] | ["on", "any" | "close", "format", text, *_]:  # the latter in a log-profile
                texts[text] = None
    return sorted(filter(is_haproxy_format, texts), key=len, reverse=True)


@lru_cache(64)
def parse(text: str) -> HAProxyFormat:
    """Read a format, which may have its keyword, quotes and backslashes as in haproxy.cfg."""
    text = _STANDARD.sub(lambda match: _STANDARD_FORMATS[match[1]], _unquoted(text.strip()))
    tags, literals = _tags(_ENVIRONMENT.sub("%{-Q}[env]", text))
    fields = _fields(tags)
    sources = {field.name: f"%{tags[index].name}" for index, field in fields.items()}
    if _WHOLLY_JSON.search(text):
        keys = tuple((field, Key(tags[index].key)) for index, field in fields.items() if tags[index].key)
        return HAProxyFormat(JsonLayout(keys), sources)
    for index, tag in enumerate(tags):
        if _is_quoted(tag):
            literals[index] += '"'
            literals[index + 1] = '"' + literals[index + 1]
    parts = [
        Part(fields.get(index, Field(_kind_of(tag))), _form(tag, literal), literal)
        for index, (tag, literal) in enumerate(zip(tags, literals[1:], strict=True))
    ]
    if sum(part.is_free for part in parts) > 1:  # a client can move the border between two of its texts
        parts = [part._replace(field=Field("any")) if _is_free_forwarded(part) else part for part in parts]
    has_bare_backslashes = any(
        part.literal.startswith('"') and tag.name in _REQUEST_WORDS and not tag.escapes_quotes
        for tag, part in zip(tags, parts, strict=True)
    )
    return HAProxyFormat(PatternLayout(literals[0], tuple(parts), (), has_bare_backslashes), sources)


def _unquoted(text: str) -> str:
    """The format itself, if the text is a line of the configuration or the last word of that line."""
    tokens = _words(text)
    is_line = tokens[:1] == ["log-format"]
    is_word = len(tokens) == 1 and " " in text and (text.startswith(("'", '"')) or "\\ " in text)
    return tokens[-1] if is_line or is_word else text


def _words(line: str) -> list[str]:
    """The words of a line of the configuration, as HAProxy reads them."""

    def character(escape: re.Match[str]) -> str:
        code = escape[1]
        return chr(int(code[1:], 16)) if code.startswith("x") else {"t": "\t", "n": "", "r": ""}.get(code, code)

    def plain(piece: re.Match[str]) -> str:
        return piece[2] or _ESCAPE.sub(character, piece[1] or piece[3] or "")

    return [_WORD_PIECE.sub(plain, word) for word in _WORD.findall(line) if not word.startswith("#")]


def _tags(text: str) -> tuple[list[_Tag], list[str]]:
    """The tags of a format, and the literal texts before, between and after them."""
    tags = []
    literals = [""]
    common_flags = frozenset[str]()
    position = 0
    for match in _TAG.finditer(text):
        literals[-1] += text[position : match.start()]
        position = match.end()
        changes = [flag.strip() for flag in (match["flags"] or "").split(",")]
        added = {flag[1:] for flag in changes if flag.startswith("+")}
        flags = (common_flags | added) - {flag[1:] for flag in changes if flag.startswith("-")}
        if match[0] == "%%":
            literals[-1] += "%"
        elif match["tag"] == "o":
            common_flags = flags
        else:
            name = match["tag"] or f"[{match['sample']}]"
            tags.append(_Tag(_TAG_OF_SAMPLE.get(name, name), flags, match["key"] or ""))
            literals.append("")
    literals[-1] += text[position:]
    return tags, literals


def _fields(tags: Sequence[_Tag]) -> dict[int, Field]:
    """The meaning of the tags that IACE uses, by their indices."""
    index_of: dict[str, int] = {}
    for index, tag in enumerate(tags):
        if date := _DATE_SAMPLE.match(tag.name):
            index_of.setdefault(date[1], index)
        elif tag.name.startswith("["):
            is_forwarded = _FORWARDED.match(tag.name, 1) is not None
            index_of.setdefault("forwarded" if is_forwarded else re.sub(r",\s*json.*\]$", "]", tag.name), index)
        elif "X" not in tag.flags or tag.name in {"ci", "si"} or tag.name.partition(".")[0] not in _IN_HEXADECIMAL:
            index_of.setdefault(tag.name, index)
    sources: dict[str, Sequence[str]] = {**_SOURCES, "forwarded": ("forwarded",)}
    if not index_of.keys().isdisjoint(_SOURCES["start"]):
        del sources["time"]
    if "r" in index_of:
        del sources["method"], sources["path"]
    if index_of.keys().isdisjoint({"s", "[srv_name]"}):
        sources["server_port"] = ("sp",)
    if "tr" not in index_of and index_of.keys() >= {"Tr", "Tt"} and not index_of.keys().isdisjoint({"t", "Ts.%ms"}):
        sources["total_time_ms"] = ("Tt",)  # like these dates, it begins with the idle time before the request
    best = {field: next(filter(index_of.__contains__, names), "") for field, names in sources.items()}
    return {index_of[name]: Field.parse(field) for field, name in best.items() if name}


def _is_free_forwarded(part: Part) -> bool:
    return part.is_free and part.field.name == "forwarded"


def _kind_of(tag: _Tag) -> str:
    """The field for a tag that IACE does not use: a cookie, another text of a client, or a value of HAProxy."""
    if tag.name in {"CC", "CS"}:
        return "cookie"
    return "_" if tag.name in _NEVER_QUOTED or tag.name in _STRINGS else "any"


def _is_quoted(tag: _Tag) -> bool:
    """Whether HAProxy always puts the tag in a pair of quotes."""
    if "json" in tag.flags:
        return _NEVER_QUOTED.get(tag.name) != _NUMBER
    is_hexadecimal = "X" in tag.flags and tag.name in _IN_HEXADECIMAL
    may_be_absent = tag.name in {"hr", "hs", "hrl", "hsl"}
    return "Q" in tag.flags and tag.name not in _NEVER_QUOTED and not is_hexadecimal and not may_be_absent


def _date_form(name: str) -> bytes | None:
    """The expression for a sample of a date, which has the spaces of its pattern; None for any other tag."""
    return b" ".join([rb"[\w:./+-]+"] * (1 + name.count(" "))) if _DATE_SAMPLE.match(name) else None


def _form(tag: _Tag, following: str) -> bytes:
    """The expression for the values of a tag; a free one if a client can write the literal text `following` it."""
    name = tag.name
    if "X" in tag.flags and name in _IN_HEXADECIMAL:
        return _HEXADECIMAL + b'|""'
    if form := _NEVER_QUOTED.get(name) or _STRINGS.get(name) or _date_form(name):
        return form
    if name in {"hr", "hs"}:
        return b'"%b"|' % _CAPTURES if "Q" in tag.flags else _CAPTURES + b"|"
    is_request = name == "r" or name in _REQUEST_WORDS
    if following.startswith('"') and (is_request or tag.escapes_quotes):
        return rb'[^"]*+'
    if is_request and following[:1] in {"", " "}:
        return rb"<BADREQ>|\S++ \S++ \S++" if name == "r" else rb"\S*+"
    return FREE_NOT_EMPTY if following.startswith(" ") and name not in {"hrl", "hsl"} else FREE
