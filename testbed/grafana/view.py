"""Shows a dashboard as an operator would see it: as a picture, or as the texts and colours of its panels.

Grafana's libraries compute them, in Chromium. Where they lack a rule, it is here, with the page of Grafana's
documentation that states it.
"""

import json
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from testbed.grafana.dashboards import filled, is_prometheus, panels_of, thresholds
from testbed.grafana.sources import with_labels
from testbed.real.downloads import cached, run

PACKAGE = Path(__file__).parent
ROW_PX = 38
HEAD_PX = 88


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
    """Yields a function that sends a request to `page.jsx` in Chromium, and returns its answer."""

    def install(folder):
        for file in PACKAGE.glob("package*.json"):
            shutil.copy(file, folder)
        run("npm", "ci", "--legacy-peer-deps", "--ignore-scripts", "--no-audit", "--no-fund", cwd=folder)

    def bundle(folder):
        (folder / "node_modules").symlink_to(modules)
        for file in scripts:
            shutil.copy(file, folder)
        run("node", "browser.mjs", "build", cwd=folder)

    lock = (PACKAGE / "package-lock.json").read_text()
    modules = cached("grafana", lock, install) / "node_modules"
    scripts = [PACKAGE / "page.jsx", PACKAGE / "browser.mjs"]
    folder = cached("grafana-page", lock + "".join(file.read_text() for file in scripts), bundle)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "encoding": "utf-8"}
    with subprocess.Popen(["node", "browser.mjs", shutil.which("chromium")], cwd=folder, **pipes) as node:

        def ask(request):
            print(json.dumps(request), file=node.stdin, flush=True)
            answer = json.loads(node.stdout.readline())
            assert "error" not in answer, answer["error"]
            return answer

        yield ask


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
        self._chosen = chosen
        self._variables = {}
        self._texts = {}  # of the variables' values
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

    def frames(self, panel, **repeated):
        """Return the answers to a panel's queries; `repeated` has the value for one copy of a repeated panel."""
        return self._sources.frames(panel, self._variables | repeated, self._time_range)

    def draw(self, file, width, *, opens_rows=False):
        """Write the dashboard as a PNG that is so many pixels wide, and return what cannot be read in it."""
        items = []
        shift = 0  # by opened rows, and by further lines of a repeated panel
        for top in self._board["panels"]:
            for panel in (top, *(top.get("panels", ()) if opens_rows else ())):
                copies = list(self._copies(panel, panel["gridPos"] | {"y": panel["gridPos"]["y"] + shift}))
                shift += copies[-1]["y"] - copies[0]["y"]
                items += copies
            if top["type"] == "row":
                shift = max(item["y"] + item["h"] for item in items) - top["gridPos"]["y"] - 1
        variables = (variable for variable in self._board["templating"]["list"] if variable["name"] in self.options)
        controls = [f"{variable['label']}: {self._shown(variable)}" for variable in variables]
        controls += (f"{mark['name']}: {mark['iconColor']} marks" for mark in self._board["annotations"]["list"])
        height = HEAD_PX + ROW_PX * max(item["y"] + item["h"] for item in items)
        screen = {"title": self._board["title"], "controls": [*controls, self._board["links"][0]["title"]]}
        screen |= {"file": str(Path(file).absolute()), "width": width, "height": height, "range": self._time_range}
        return self._display(screen | {"items": items})["faults"]

    def _copies(self, panel, place):
        """Yield a panel with its place and its data. "Configure repeating panels": one for each value, side by side."""
        if panel["type"] == "row":
            yield place | {"panel": {"type": "row", "title": panel["title"]}}
            return
        marks = [
            {"at_s": at_s, "colour": mark["iconColor"]}
            for mark in self._board["annotations"]["list"]
            if panel["id"] in mark["filter"]["ids"]
            for at_s, _ in self.annotations(mark["name"])
        ]
        name = panel.get("repeat")
        values = (name and self._variables[name]) or [""]
        in_line = min(len(values), panel.get("maxPerRow", 1))
        for number, value in enumerate(values):
            repeated = {name: [value]} if name else {}
            texts = {
                key: self._texts.get(chosen[0], chosen[0])
                for key, chosen in (self._variables | repeated).items()
                if chosen
            }
            width = place["w"] / in_line
            yield place | {
                "x": place["x"] + number % in_line * width,
                "y": place["y"] + number // in_line * place["h"],
                "w": width,
                "panel": panel | {"title": filled(panel["title"], texts)},
                "frames": self.frames(panel, **repeated),
                "marks": marks,
            }

    def _shown(self, variable):
        is_all = variable.get("includeAll") and variable["name"] not in self._chosen
        return "All" if is_all else " + ".join(self._variables[variable["name"]])

    def _displayed(self, title):
        return self._display({"panel": self.panels[title], "frames": self.frames(self.panels[title])})

    def _value(self, variable, chosen):
        """Return a variable's selected options, or its custom text for "All"."""
        name = variable["name"]
        if variable["type"] == "custom":
            options = variable["query"].split(",")
        else:
            texts = self._sources.options(variable, self._variables, self._time_range)
            self._texts |= texts
            options = list(texts)
        if not variable.get("hide"):
            self.options[name] = options
        if name in chosen:
            return [chosen[name]]
        return variable.get("allValue", options) if variable.get("includeAll") else options[:1]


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
