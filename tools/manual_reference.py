"""Turns the code and its data files into the blocks that a page asks for with `<!-- generated: KEY -->`."""

import argparse
import ast
import importlib
import inspect
import re
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from itertools import pairwise
from pathlib import Path
from unittest.mock import MagicMock

import manual_limits
from flask import Flask
from manual_figures import markdown

import qecs.routes
from controller.cli import _parser
from controller.commands.agents.tools import ActingTools, Tools
from controller.commands.parser import commands_of
from controller.config.settings import ApiSettings
from controller.readers.logs.formats import DIALECTS, Dialect
from controller.views.api.server import create_app
from controller.views.api.tokens import TokenFile
from qecs.faults import RULES, FaultKind
from qecs.scenario import load_scenario, shipped
from state.exit_codes import PRECEDENCE, ExitCode
from state.machine import server_machine
from state.machine.event import EventKind
from state.machine.event_fields import fields_of
from state.machine.return_causes import ReturnCause

TOOLS = Path(__file__).resolve().parent
TESTS = TOOLS.parent / "tests"


def commands() -> str:
    """An index of all commands, and a section for each with its arguments and examples."""
    leaves = list(_leaves("iace", _parser()))
    index = [(f"[`{name}`](#{name.replace(' ', '-')})", summary) for name, summary, _ in leaves]
    parts = [markdown([("command", "purpose"), *index])]
    for name, _, parser in leaves:
        parts += [f"## {name}", _one_line(parser.description)]
        if arguments := list(_arguments(parser)):
            parts.append(markdown([("argument", "meaning"), *arguments]))
        if parser.epilog:
            parts.append(f"```text\n{parser.epilog.strip()}\n```")
    return "\n\n".join(parts)


def _leaves(path: str, parser: argparse.ArgumentParser) -> Iterator[tuple[str, str, argparse.ArgumentParser]]:
    for name, summary, command in commands_of(parser):
        if any(commands_of(command)):
            yield from _leaves(f"{path} {name}", command)
        else:
            yield f"{path} {name}", summary % {}, command


def _arguments(parser: argparse.ArgumentParser) -> Iterator[tuple[str, str]]:
    """Not by `format_help`, whose result depends on the terminal and on the version of Python."""
    for action in parser._actions:  # noqa: SLF001 - argparse has no other way to ask
        if action.help == argparse.SUPPRESS or "--help" in action.option_strings:
            continue
        value = action.metavar or (
            f"{{{','.join(map(str, action.choices))}}}" if action.choices else action.dest.upper()
        )
        tokens = [", ".join(action.option_strings), "" if action.nargs == 0 else value]
        tokens.append("..." if action.nargs in ("+", "*") else "")
        yield f"`{' '.join(filter(None, tokens))}`", _one_line((action.help or "") % vars(action))


def exit_codes() -> str:
    """Each code with its meaning, and their precedence."""
    meanings = _member_docstrings(ExitCode)
    table = markdown([("code", "name", "meaning"), *((int(code), code.name, meanings[code.name]) for code in ExitCode)])
    order = " > ".join(str(int(code)) for code in (*PRECEDENCE, ExitCode.COHERENT_LOCK))
    rule = "If there are several causes, all are reported, and the first in this order sets the code:"
    return f"{table}\n\n{rule}\n\n    {order}"


def scenarios() -> str:
    """The shipped scenarios, with the results that a test checks."""
    results = tomllib.loads((TOOLS / "scenario_results.toml").read_text(encoding="utf-8"))
    rows = ((name, load_scenario(name).description, results[name]) for name in shipped())
    return markdown([("name", "fault", "result"), *rows])


def faults() -> str:
    """The kinds of fault that a scenario can have."""
    meanings = _member_docstrings(FaultKind)
    rows: list[tuple[object, ...]] = [("kind", "effect", "hits", "magnitude: default (range)", "may have `ramp_ticks`")]
    for kind in FaultKind:
        rules = RULES[kind]
        magnitude = "" if rules.magnitude is None else f"{rules.magnitude:g} ({rules.low:.3g} to {rules.high:.3g})"
        targets = rules.targets.value.replace("none", "the whole system")
        rows.append((f"`{kind}`", meanings[kind.name], targets, magnitude, "yes" if rules.ramps else ""))
    return markdown(rows)


def log_formats() -> str:
    """The formats of access logs, with the writer's own names for the fields that IACE needs most."""
    rows: list[tuple[str, ...]] = [("name", "writer", "form", "server", "duration", "service")]
    for name, dialect in DIALECTS.items():
        form = " or ".join(word for word, is_read in (("text", dialect.lines), ("keys", dialect.sign)) if is_read)
        fields = (("server",), ("server_time", "total_time"), ("service", "host"))
        rows.append((f"`{name}`", dialect.title, form or "columns", *(_label(dialect, names) for names in fields)))
    return markdown(rows)


def _label(dialect: Dialect, fields: tuple[str, ...]) -> str:
    """The writer's name for the first of these fields that it has."""
    labels = dict(dialect.labels)
    for field, keys in (*dialect.keys.items(), *dialect.optional_keys.items()):
        labels.setdefault(re.sub(r"_[mun]?s$", "", field), keys[0])
    return next((f"`{labels[field]}`" for field in fields if field in labels), "")


def log_additions() -> str:
    """What to add to the logs that name no server by default."""
    dialects = (dialect for dialect in DIALECTS.values() if dialect.lines_to_add)
    return "\n\n".join(
        "`{}`: {}:\n\n```text\n{}\n```".format(dialect.name, dialect.remedy, "\n".join(dialect.lines_to_add))
        for dialect in dialects
    )


def daemon_routes() -> str:
    """The routes of the daemon's API, from its OpenAPI document."""
    with tempfile.TemporaryDirectory() as folder:
        app = create_app(MagicMock(), ApiSettings(), TokenFile(Path(folder, "tokens.json")))
        document = app.test_client().get("/openapi.json").get_json()
    rows = [("route", "purpose", "parameters or fields")]
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            names = [parameter["name"] for parameter in operation.get("parameters", ()) if parameter["in"] == "query"]
            if body := operation.get("requestBody"):
                model = body["content"]["application/json"]["schema"]["$ref"].rpartition("/")[2]
                names += document["components"]["schemas"][model]["properties"]
            fields = ", ".join(f"`{name}`" for name in names)
            rows.append((f"`{method.upper()} {path}`", _one_line(operation["summary"]), fields))
    return markdown(rows)


def cluster_routes() -> str:
    """The routes of a QECS cluster."""
    app = Flask(__name__, static_folder=None)
    app.register_blueprint(qecs.routes.qecs_blueprint(MagicMock()))
    rows = [("route", "purpose")]
    for rule in app.url_map.iter_rules():
        (method,) = (rule.methods or set()) - {"HEAD", "OPTIONS"}
        _, handler = app.view_functions[rule.endpoint].args
        rows.append((f"`{method} {rule}`", _one_line(handler.__doc__.partition("\n\n")[0])))
    return markdown(rows)


def agent_tools() -> str:
    """The tools of `iace mcp`."""
    rows = [("tool", "needs `--allow-act`", "purpose")]
    for provider, acts in ((Tools, ""), (ActingTools, "yes")):
        tools = {name: tool for name, tool in vars(provider).items() if not name.startswith("_")}
        rows += [(f"`{name}`", acts, _one_line(tool.__doc__.partition("\n\n")[0])) for name, tool in tools.items()]
    return markdown(rows)


def _member_docstrings(enumeration: type[Enum]) -> Mapping[str, str]:
    """The docstring below each member, on one line."""
    texts = {}
    for member, below in pairwise(ast.parse(inspect.getsource(enumeration)).body[0].body):
        match member, below:
            case ast.Assign(targets=[ast.Name(id=name)]), ast.Expr(value=ast.Constant(value=str(text))):
                texts[name] = _one_line(text)
    return texts


def _one_line(text: str | None) -> str:
    return " ".join((text or "").split())


SOURCE_NAMES = {"counters": "counters", "log": "log", "prometheus": "Prometheus", "table": "recording"}
# Limits that follow from what a source shows, and have no row in the table of situations.
FURTHER_LIMITS = (
    ("any", "A fault that all servers share, such as a slow database, is reported, but no server is drained."),
    ("any", "In a [nearly full service](../capacity.md), a slow server is hard to tell from a long queue."),
    ("counters", "Where durations vary widely, their mean often hides a server that is twice as slow."),
    ("counters, log", "Errors of GraphQL, and of gRPC behind HAProxy, have status 200. Count them in Prometheus."),
    ("counters, log", "A fault on a rare route is lost among other requests. Prometheus finds it by a route's label."),
    ("log", "Most access logs do not name the server that failed before a retry."),
    ("log", "In a mostly quick service, routes that often take over 5 s count as long polls, and show no slowness."),
)


def detection_limits() -> str:
    """The known limits of detection by source, most of them from the table of situations that the tests run."""
    sys.path.append(str(TESTS / "situations"))
    table = importlib.import_module("table")
    rows = list(FURTHER_LIMITS)
    for sentence, sources in table.known_limits():
        names = [SOURCE_NAMES[source] for source in sources]
        rows.append(("any" if len(names) == len(SOURCE_NAMES) else ", ".join(names), sentence))
    rows.sort(key=lambda row: row[0].lower())
    return "\n".join(["| source | limit |", "|---|---|", *(f"| {source} | {limit} |" for source, limit in rows)])


def events() -> str:
    """Each kind of event, with the fields that its class declares."""
    rows = [("kind", "meaning", "fields")]
    for kind in EventKind:
        fields = fields_of(kind)
        required = ", ".join(f"`{name}`" for name in sorted(fields.__required_keys__))
        optional = ", ".join(f"`{name}`" for name in sorted(fields.__optional_keys__))
        rows.append((f"`{kind}`", fields.__doc__, " ".join(filter(None, (required, optional and f"({optional})")))))
    return markdown(rows)


def stage_diagram() -> str:
    """The life cycle of a server, as a diagram."""
    return f"```mermaid\n{server_machine.mermaid()}```"


def stage_transitions() -> str:
    """The same life cycle with all of its rows."""
    rows = [
        [
            "any" if row.sources == server_machine.EXISTING else ", ".join(row.sources),
            f"`{row.trigger}`",
            str(row.destination or "unchanged"),
        ]
        for row in server_machine.TABLE
    ]
    return markdown([("from", "trigger", "to"), *rows])


def return_causes() -> str:
    """The causes of a return, in their order."""
    answers = {True: "yes", False: "no"}
    rows = [("cause", "when", "waits for its turn", "full weight at once")]
    for cause in ReturnCause:
        row = cause.row
        rows.append((f"`{cause}`", row.meaning or row.text, answers[row.waits], answers[row.is_needed]))
    return markdown(rows)


BLOCKS: Mapping[str, Callable[[], str]] = {
    block.__name__: block
    for block in (
        *(commands, exit_codes, scenarios, faults, log_formats, log_additions, detection_limits),
        *(events, stage_diagram, stage_transitions, return_causes),
        *(daemon_routes, cluster_routes, agent_tools, *manual_limits.BLOCKS),
    )
}
