"""Shows a dashboard as an operator would see it: the texts and colours of its tiles, tables and timelines.

Grafana's library `@grafana/data` computes them, under Node. The panels' drawing code is not in it, so the rules that
matter are here, each with the page of Grafana's documentation that states it.
"""

import json
import os
import shutil
import subprocess
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import quote

from dashboards import is_prometheus, panels_of, thresholds
from grafana_sources import with_labels

from testbed.real.downloads import cached, run
from testbed.repository import ROOT

PACKAGE = ROOT / "tests" / "dashboards" / "grafana"


class Shown(NamedTuple):
    """A text with the name of its colour, or the colour's code if Grafana has no name for it."""

    text: str
    colour: str


class Cell(NamedTuple):
    """A cell of a table; `link` is its address, with the cell's value filled in."""

    text: str
    colour: str
    value: object
    link: str


@contextmanager
def grafana_library():
    """Yields a function that applies a panel's settings to data frames; see display.cjs."""

    def install(folder):
        for file in PACKAGE.glob("package*.json"):
            shutil.copy(file, folder)
        run("npm", "ci", "--legacy-peer-deps", "--ignore-scripts", "--no-audit", "--no-fund", cwd=folder)

    modules = cached("grafana", (PACKAGE / "package-lock.json").read_text(), install) / "node_modules"
    environment = os.environ | {"NODE_PATH": str(modules), "LC_ALL": "en_US.UTF-8"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "encoding": "utf-8"}
    with subprocess.Popen(["node", PACKAGE / "display.cjs"], env=environment, **pipes) as node:

        def display(panel, frames):
            print(json.dumps({"panel": panel, "frames": frames}), file=node.stdin, flush=True)
            answer = json.loads(node.stdout.readline())
            assert "error" not in answer, answer["error"]
            return answer

        yield display


class View:
    """A dashboard with a time range, and with the `chosen` value of some variables; the others have their default.

    Attributes:
        panels: by their titles, also those in closed rows.
        options: what each selection box offers. No other value can be chosen.
    """

    def __init__(self, display, sources, board, time_range, chosen):
        self._display = display
        self._sources = sources
        self._board = board
        self._time_range = time_range
        self._variables = {}
        self.panels = {panel["title"]: panel for panel in panels_of(board)}
        self.options = {}
        for variable in board["templating"]["list"]:
            if variable["type"] in {"query", "custom"}:
                self._variables[variable["name"]] = self._value(variable, chosen)
        for name, value in chosen.items():
            assert value in self.options[name], f"{name} offers only {self.options[name]}"

    def tiles(self, title):
        """Return what a stat panel shows, by the name of each tile."""
        is_coloured = self.panels[title]["options"]["colorMode"] != "none"  # "Stat": Color mode
        tiles = self._displayed(title)["tiles"]
        return {tile["name"]: Shown(tile["text"], tile["colour"] if is_coloured else "") for tile in tiles}

    def tile(self, title):
        """Return what a stat panel with a single tile shows."""
        (shown,) = self.tiles(title).values()
        return shown

    def table(self, title):
        """Return the rows of a table in their order, each with a `Cell` by the name of its column."""
        fields, *others = self._displayed(title)["frames"] or [[]]
        assert not others, "a table shows one frame, and hides the others behind a selection box"  # "Table": Datasets
        columns = {field["name"]: list(_cells(field)) for field in fields}
        rows = [dict(zip(columns, cells, strict=True)) for cells in zip(*columns.values(), strict=True)]
        for order in self.panels[title]["options"].get("sortBy", ()):
            rows.sort(key=lambda row, order=order: row[order["displayName"]].value or 0, reverse=order["desc"])
        return rows

    def rows(self, title, *columns):
        """Return the texts in some columns of a table."""
        return [tuple(row[column].text.strip() for column in columns) for row in self.table(title)]

    def timeline(self, title):
        """Return the successive states in each row of a state timeline; None is a gap.

        "State timeline": a state lasts until the next value, and a null ends it.
        """
        rows = {}
        for _, field in self._displayed(title)["frames"]:
            states = list(_states(self.panels[title], field))
            rows[field["name"]] = [now for before, now in zip([None, *states], states, strict=False) if now != before]
        return rows

    def graph(self, title):
        """Return the values of each line, set of bars or row of a heat map, by its name in the legend."""
        return {field["name"]: [value for value in field["values"] if value is not None] for field in self.lines(title)}

    def lines(self, title):
        """Return the fields that a graph draws, with their settings."""
        return [field for _, field in self._displayed(title)["frames"]]

    def annotations(self, name):
        """Return the Unix time at which each annotation of a kind begins, and its text."""
        (annotation,) = [item for item in self._board["annotations"]["list"] if item["name"] == name and item["enable"]]
        marks = []
        for frame in self.frames({"targets": [annotation["target"]]}):
            times, *fields = frame["fields"]
            if is_prometheus(annotation):  # successive values above 0 are one region
                values = fields[0]["values"]
                title = with_labels(annotation["titleFormat"], fields[0]["labels"])
                texts = [title if now and not before else "" for before, now in zip([0, *values], values, strict=False)]
            else:
                (texts,) = [field["values"] for field in fields if field["name"] == annotation["target"]["textColumn"]]
            marks += [(at_ms / 1000, text) for at_ms, text in zip(times["values"], texts, strict=True) if text]
        return sorted(marks)

    def frames(self, panel):
        """Return the answers to a panel's queries."""
        return self._sources.frames(panel, self._variables, self._time_range)

    def _displayed(self, title):
        return self._display(self.panels[title], self.frames(self.panels[title]))

    def _value(self, variable, chosen):
        """Return a variable's selected options, or its custom text for "All"."""
        name = variable["name"]
        if variable["type"] == "custom":
            options = [option.rpartition(" : ")[2] for option in variable["query"].split(",")]
        else:
            options = self._sources.options(variable, self._variables, self._time_range)
        if not variable.get("hide"):
            self.options[name] = options
        if name in chosen:
            return [chosen[name]]
        return variable.get("allValue", options) if variable["includeAll"] else options[:1]


def _cells(field):
    """Yield the cells of a column. "Table": only a coloured cell type shows the colour of a value."""
    is_coloured = field["config"].get("custom", {}).get("cellOptions", {}).get("type", "").startswith("color-")
    address = "".join(link["url"] for link in field["config"].get("links", ()))
    for value, shown in zip(field["values"], field["shown"], strict=True):
        link = address.replace("${__value.raw}", str(value))
        link = link.replace("${__value.raw:percentencode}", quote(str(value), safe=""))
        yield Cell(shown["text"], shown["colour"] if is_coloured else "", value, link)


def _states(panel, field):
    """Yield the state at each time.

    "State timeline": with the colour scheme "thresholds" and merged values, numbers become the ranges of the
    thresholds, so their value mappings do not apply.
    """
    is_by_thresholds = field["config"]["color"]["mode"] == "thresholds" and panel["options"]["mergeValues"]
    for value, shown in zip(field["values"], field["shown"], strict=True):
        if value is None:
            yield None
        elif is_by_thresholds and field["type"] == "number":
            least, colour = max(step for step in thresholds(field["config"]) if step[0] <= value)
            yield Shown(f"{least:g}+", colour)
        else:
            yield Shown(**shown)
