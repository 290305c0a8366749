"""Turns the files in `benchmarks/results/` into the blocks that a page asks for with `<!-- figures: KEY -->`.

KEY is one of:

- `NAME`: all tables of `NAME.json`, and how they were measured
- `NAME.TABLE`: one table
- `NAME.origin`: the command, commit, date and hardware
- `cluster.headline`, `rivals.headline`: the README's summaries of these two
"""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "benchmarks"))
from figures import RESULTS, Origin, markdown

HEADLINE_FAULTS = ("150 ms slower", "30 % errors", "only 404")
HEADLINE_BALANCERS = ("HAProxy, round robin", "HAProxy, tuned", "nginx, tuned")

Tables = Mapping[str, Sequence[Sequence[str]]]


class MissingBlockError(Exception):
    """A page asks for a block that cannot be generated."""


def block(root: Path, key: str) -> str:
    """The Markdown for a key, from the results in the repository at `root`."""
    name, _, part = key.partition(".")
    file = RESULTS / f"{name}.json"
    if not (root / file).exists():
        raise MissingBlockError(f"{file} is missing: run its benchmark with --save, or delete the section")
    result = json.loads((root / file).read_text(encoding="utf-8"))
    tables = result.pop("tables")
    origin = _origin_text(Origin(**result))
    if not part:
        return "\n\n".join([*map(_table_text, tables.values()), origin])
    if part == "origin":
        return origin
    try:
        return _HEADLINES[key](tables) if key in _HEADLINES else _table_text(tables[part])
    except KeyError as error:
        raise MissingBlockError(f"{file} lacks {error}: run its benchmark with that, or change the page") from error


def _table_text(rows: Sequence[Sequence[str]]) -> str:
    return markdown(rows) if rows[1:] else f"There was no {rows[0][0]}."


def _origin_text(origin: Origin) -> str:
    command = f"`{origin.command}`" if origin.command else "**Not reproducible from this repository.** Measured"
    return f"{command} at commit {origin.commit[:8]}, on {origin.date}, with {origin.hardware}."


def _cluster_headline(tables: Tables) -> str:
    _, runs, well, named, wrong = tables["endings"][-1]
    _, isolated, delay, others, _ = tables["isolation"][1]
    rounds = tables["rounds"][1:]
    healthy = [int(ended_well) for _, _, ended_well, *_ in rounds]
    return (
        f"Of {runs} simulated runs, {well} ended with a healthy cluster: {min(healthy)} to {max(healthy)} in each of "
        f"{len(rounds)} rounds, which differ in seeds, sizes and timing. In {named}, IACE named a fault that "
        f"remained, and {wrong} ended wrongly. In the runs where nodes failed while it governed, it isolated "
        f"{isolated} bad nodes, after a median of {delay} ticks, and {others} other nodes."
    )


def _rivals_headline(tables: Tables) -> str:
    """Give each balancer one row alone and one with IACE. With several seeds, a cell has their range."""
    header, *rows = tables.get("range") or tables["lost"]
    by_fault = {row[0]: row for row in rows}
    columns = {title: number for number, title in enumerate(header[:-1]) if header[number + 1] == "with IACE"}
    lines = [["failed or slow requests, %", *HEADLINE_FAULTS]]
    for title in HEADLINE_BALANCERS:
        lines.append([title, *(by_fault[fault][columns[title]] for fault in HEADLINE_FAULTS)])
        lines.append(["**with IACE**", *(by_fault[fault][columns[title] + 1] for fault in HEADLINE_FAULTS)])
    return markdown(lines)


_HEADLINES = {"cluster.headline": _cluster_headline, "rivals.headline": _rivals_headline}
