"""Lists what an installation offers to scripts: commands with flags, settings, routes with fields, and metrics.

    surface.py VENV_BIN                  prints it as JSON
    surface.py VENV_BIN --against OLD    prints what OLD offered and this one lacks; exits with 1 if there is any

It starts `iace govern` on the embedded cluster for some seconds. Run it in a folder without an iace.toml.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from testbed.real.waiting import until


def surface(iace: Path, commands: Iterable[str] | None = None) -> dict[str, Any]:
    """The surface of a program, with these `commands` or all that its help lists; one that is gone is left out."""
    helps = {name: _output(iace, *name.removeprefix("iace").split(), "--help") for name in commands or _commands(iace)}
    flags = {name: sorted(set(re.findall(r"(?<![\w-])--[a-z][a-z-]+", text))) for name, text in helps.items() if text}
    return {"commands": flags, "settings": sorted(set(_settings(iace))), **_served(iace)}


def missing(old: Any, new: Any, prefix: str = "") -> Iterator[str]:
    """The entries of one surface that another lacks; both are nested tables of lists of names."""
    if not isinstance(old, dict):
        yield from (f"{prefix}{name}" for name in old if name not in new)
        return
    for key, value in old.items():
        yield from missing(value, new[key], f"{prefix}{key}: ") if key in new else [f"{prefix}{key}"]


def _output(*command: str | Path) -> str:
    environment = {**os.environ, "COLUMNS": "200", "NO_COLOR": "1"}
    return subprocess.run(command, capture_output=True, text=True, env=environment, check=False).stdout


def _commands(iace: Path) -> Iterator[str]:
    yield "iace"
    for command in _listed(_output(iace, "help")):
        yield command
        yield from (f"{command} {action}" for action in _listed(_output(iace, command, "--help")))


def _listed(help_text: str) -> list[str]:
    """The commands or actions in a help text."""
    table = re.search(r"^  (?:COMMAND|ACTION)\n((?:    .*\n)+)", help_text, re.MULTILINE)
    return [] if table is None else re.findall(r"^    ([a-z][a-z-]*)", table[1], re.MULTILINE)


def _settings(iace: Path) -> Iterator[str]:
    section = ""
    for line in _output(iace, "config", "show").splitlines():
        if heading := re.match(r"\[([\w.]+)\]", line):
            section = f"{heading[1]}."
        elif setting := re.match(r"#? ?([a-z_]\w*) *=", line):
            yield section + setting[1]


def _served(iace: Path) -> dict[str, Any]:
    """The routes and metrics of a running daemon."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def get(path: str) -> str:
        with opener.open(url + path, timeout=60) as response:
            return response.read().decode()

    with tempfile.TemporaryDirectory() as directory, (log := Path(directory, "log")).open("wb") as output:
        command = [iace, "govern", "--nodes", "20"]
        environment = {**os.environ, "IACE_API__PORT": "0"}
        with subprocess.Popen(command, cwd=directory, env=environment, stdout=output, stderr=output) as daemon:
            try:
                url = until(lambda: re.search(r"answers at (http://\S+)", log.read_text()))[1]
                until(lambda: (json.loads(get("/api/control/state"))["data"]["tick"] or 0) >= 5)
                api = json.loads(get("/openapi.json"))
                metrics = get("/metrics")
            finally:
                daemon.terminate()
    routes = {}
    for path, operations in api["paths"].items():
        for method, operation in operations.items():
            answers = operation["responses"].values()
            schemas = [media.get("schema", {}) for answer in answers for media in answer.get("content", {}).values()]
            names = {name for schema in schemas for name in _fields(schema, api["components"]["schemas"])}
            routes[f"{method.upper()} {path}"] = sorted(names)
    return {"routes": routes, "metrics": sorted(set(re.findall(r"^# TYPE (\w+)", metrics, re.MULTILINE)))}


def _fields(schema: Mapping[str, Any], models: Mapping[str, Any], parents: tuple[str, ...] = ()) -> Iterator[str]:
    """The path of every property that an answer may have."""
    if model := schema.get("$ref", "").rpartition("/")[2]:
        if model not in parents:
            yield from _fields(models.get(model, {}), models, (*parents, model))
        return
    for name, inner in schema.get("properties", {}).items():
        yield name
        yield from (f"{name}.{path}" for path in _fields(inner, models, parents))
    for inner in (schema.get("items"), *schema.get("anyOf", []), *schema.get("allOf", [])):
        if isinstance(inner, dict):
            yield from _fields(inner, models, parents)


def main() -> int:
    """Print the surface, or what it lacks."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("venv_bin", type=Path)
    parser.add_argument("--against", type=Path)
    options = parser.parse_args()
    iace = options.venv_bin.absolute() / "iace"
    if options.against is None:
        sys.stdout.write(json.dumps(surface(iace), indent=1, sort_keys=True) + "\n")
        return 0
    old = json.loads(options.against.read_text(encoding="utf-8"))
    gone = list(missing(old, surface(iace, old["commands"])))
    sys.stdout.write(("\n".join(gone) or "everything is still there") + "\n")
    return int(bool(gone))


if __name__ == "__main__":
    sys.exit(main())
