"""Reads the upstreams of a configuration, and changes the lines of their servers without touching anything else.

A drain and a lower weight look like this, as they do with deploy/actuators/nginx.py:

    server 10.0.0.2:8080 down; # iace/2026-12-22T08:15:00Z/3/govern/isolate-7 # a person's comment
    server 10.0.0.3:8080 weight=10; # iace-weight 1/10

A `down` without the mark is a person's, and so is a second `down`. If more follows on the line, it is broken behind the
comment, and joined again later.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from controller.balancers.backends import GovernedBackends
from controller.balancers.kind import Mark, Weight, WeightNote
from controller.balancers.nginx.choice import UpstreamChoices
from controller.balancers.plan import DrainState
from controller.readers.nginx_config import Configuration, Directive
from controller.runtime.doctor_findings import listed
from metrics.server_choice import ANY_SERVER, Choice

STREAM = "stream:"  # begins the name of an upstream in the section `stream`
_HASHES = ("hash", "consistent_hash", "ip_hash", "sticky")
_METHODS = (*_HASHES, "least_time", "least_conn", "random", "fair", "balancer_by_lua_block", "balancer_by_lua_file")
_WAS_ONE, _CONTINUES = " # was weight=1", " # line continues"
_COMMENTS = re.compile(
    r"(?:[ \t]*#[ \t]*(?P<mark>iace/[^\s#]+))?(?:[ \t]*# iace-weight (?P<note>[^\s#]+))?"
    rf"(?P<was_one>{_WAS_ONE})?(?P<continues>{_CONTINUES}[ \t]*\r?\n)?(?=(?P<rest>[ \t\r]*[^\n]?))"
)


@dataclass(frozen=True, slots=True)
class Server:
    """A server of an upstream; it may have several lines."""

    address: str  # as written
    weight: int = 1
    is_down: bool = False
    is_backup: bool = False
    follows_dns: bool = False  # nginx resolves its name again while it runs
    mark: str = ""  # of an isolation
    note: str = ""  # on its weight
    lines: int = 1
    problem: str = ""  # why its line must not be changed

    @property
    def state(self) -> DrainState:
        """The state of its drain."""
        return DrainState(self.is_down, bool(self.mark))


@dataclass(frozen=True, slots=True)
class Upstream:
    """A group of servers."""

    name: str
    servers: tuple[Server, ...]
    method: str = ""  # the directive that chooses among them; "" for round robin
    choice: Choice = field(default=ANY_SERVER, compare=False)  # by the files on the disk; no record has it

    @property
    def is_hashed(self) -> bool:
        """Whether clients keep their server, so that other weights would move them."""
        return self.method in _HASHES

    @property
    def deals_requests(self) -> bool:
        """Whether an idle server gets its share of the requests, whichever clients send them."""
        return self.method in ("", "least_conn", "random") and not self.name.startswith(STREAM)


@dataclass(frozen=True, slots=True)
class Edit:
    """The state that a server gets."""

    sets_state: bool = False
    mark: Mark | None = None  # with `sets_state`: drain it with this mark, or without one return it
    weight: Weight | None = None


ServerKey = tuple[str, str]  # the name of its upstream, and its address


def governed_upstreams(upstreams: Mapping[str, Upstream], governed: GovernedBackends) -> list[Upstream]:
    """The governed ones. "all" leaves out those of `stream`, whose connections say little about their servers."""
    return [
        upstream
        for name, upstream in upstreams.items()
        if name in governed and (not name.startswith(STREAM) or governed.names(name))
    ]


class Upstreams:
    """The upstreams of a configuration, as `by_name`."""

    def __init__(self, configuration: Configuration) -> None:
        self._files = configuration.files
        self._lines: defaultdict[ServerKey, list[_Line]] = defaultdict(list)
        self._users: defaultdict[tuple[str, int], set[str]] = defaultdict(set)  # the upstreams that include a line
        methods: dict[str, str] = {}
        choices: dict[str, Choice] = {}
        upstream_choices = UpstreamChoices(configuration)
        for section in configuration.directives:
            for block in section.children("upstream") if section.name in ("http", "stream") else ():
                name = (STREAM if section.name == "stream" else "") + "".join(block.arguments)
                methods[name] = next((method for method in _METHODS if block.children(method)), "")
                choices[name] = upstream_choices.of(block)
                for directive in filter(lambda server: server.arguments, block.children("server")):
                    self._lines[name, directive.arguments[0]].append(_Line(directive, self._files[directive.file]))
                    self._users[directive.file, directive.end].add(name)
        servers: defaultdict[str, list[Server]] = defaultdict(list)
        for (name, _), lines in self._lines.items():
            servers[name].append(self._server(lines, methods[name]))
        self.by_name: Mapping[str, Upstream] = {
            name: Upstream(name, tuple(upstream_servers), methods[name], choices[name])
            for name, upstream_servers in servers.items()
        }

    def files_of(self, server: ServerKey) -> set[str]:
        """The files with the lines of a server."""
        return {line.directive.file for line in self._lines.get(server, ())}

    def edited(self, edits: Mapping[ServerKey, Edit]) -> dict[str, str]:
        """The new text of each file that these edits change."""
        lines = {
            (line.directive.file, line.directive.end): (line, edit)
            for server, edit in edits.items()
            for line in self._lines.get(server, ())
        }
        texts: dict[str, str] = {}
        for (file, _), (line, edit) in sorted(lines.items(), reverse=True):  # so that positions stay valid
            text = texts.get(file, self._files[file])
            texts[file] = text[: line.directive.spans[0][0]] + line.edited(edit) + text[line.end :]
        return {file: text for file, text in texts.items() if text != self._files[file]}

    def _server(self, lines: Sequence[_Line], method: str) -> Server:
        servers = [line.server for line in lines]
        # The line that says most about its requests stands for all.
        server = min(servers, key=lambda line: (line.is_down, line.state.is_held, line.is_backup))
        users = {name for line in lines for name in self._users[line.directive.file, line.directive.end]}
        problem = ""
        if len(users) > 1:
            problem = (
                f"the upstreams {listed(sorted(users))} include the same line, so a drain would affect all of them: "
                "give each its own list of servers"
            )
        elif method.startswith("balancer_by_lua"):
            problem = "Lua code chooses the servers of its upstream, and ignores `down`"
        return replace(server, lines=len(lines), problem=problem)


class _Line:
    """One directive `server`, with IACE's comments behind it."""

    def __init__(self, directive: Directive, text: str) -> None:
        comments = _COMMENTS.match(text, directive.end)
        assert comments is not None  # noqa: S101 - each part of the pattern is optional
        self.directive, self.end = directive, comments.end()
        self._text, self._comments = text, comments
        address, *parameters = directive.arguments
        weight = [word.removeprefix("weight=") for word in ("weight=1", *parameters) if word.startswith("weight=")][-1]
        is_marked = parameters.count("down") <= 1 and Mark.read(comments["mark"] or "") is not None
        self.server = Server(
            address,
            weight=int(weight) if weight.isdecimal() and len(weight) < 20 else 1,  # noqa: PLR2004 - nginx' own limit
            is_down="down" in parameters or "drain" in parameters,
            is_backup="backup" in parameters,
            follows_dns="resolve" in parameters,
            mark=comments["mark"] if is_marked and "drain" not in parameters else "",
            note=comments["note"] if WeightNote.read(comments["note"] or "") else "",
        )

    def edited(self, edit: Edit) -> str:
        """Its text after an edit."""
        server, directive = self.server, self.directive
        if server.state.is_held and edit.weight is None:
            return self._text[directive.spans[0][0] : self.end]
        starts = (directive.spans[0][0], *(end for _, end in directive.spans))
        # Each word with the space before it, and its value.
        values = (directive.name, *directive.arguments)
        tokens = [(self._text[start:end], value) for start, end, value in zip(starts, starts[1:], values, strict=False)]
        mark, note, was_one = self._comments["mark"], self._comments["note"], bool(self._comments["was_one"])
        if edit.sets_state and not server.state.is_held:
            mark = edit.mark.text if edit.mark else ""
            if bool(mark) != server.is_down:
                _set_parameter(tokens, "down", "down" if mark else "")
        if edit.weight is not None:
            was_one |= not note and any(value == "weight=1" for _, value in tokens[2:])
            note = edit.weight.note.text if edit.weight.note else ""
            if edit.weight.value != server.weight:
                is_default = edit.weight.value == 1 and not was_one
                _set_parameter(tokens, "weight", "" if is_default else f"weight={edit.weight.value}")
        comments = f" # {mark}" if mark else ""
        if note:
            comments += f" # iace-weight {note}{_WAS_ONE if was_one else ''}"
        return "".join(text for text, _ in tokens) + self._text[starts[-1] : directive.end] + self._closed(comments)

    def _closed(self, comments: str) -> str:
        """Our comments with what keeps the meaning of the rest of the line."""
        rest = self._comments["rest"].strip()
        if not self._comments["continues"] and (not rest or rest.startswith("#")):
            return comments
        if self._comments[0] and not self._comments["continues"]:  # a person has added words to our comment
            return f"{comments} #"
        line_end = "\r\n" if "\r\n" in self._text else "\n"
        return f"{comments}{_CONTINUES}{line_end}" if comments else ""


def _set_parameter(tokens: list[tuple[str, str]], name: str, parameter: str) -> None:
    """Replace the last parameter of this name, or add it; "" removes it."""
    positions = [index for index, (_, value) in enumerate(tokens) if index > 1 and value.partition("=")[0] == name]
    if not positions:
        tokens.append((f" {parameter}" if parameter else "", parameter))
        return
    space, _, quote = tokens[positions[-1]][0].rpartition(tokens[positions[-1]][1])
    text = space + parameter + quote if parameter else space.removesuffix(quote).removesuffix(" ")
    tokens[positions[-1]] = (text, parameter)
