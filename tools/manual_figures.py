"""Turns the files in `benchmarks/results/` into the blocks that a page asks for with `<!-- figures: KEY -->`.

KEY is one of:

- `NAME`: all tables of `NAME.json`, and how they were measured
- `NAME.TABLE`: one table
- `NAME.origin`: the command, commit, date and hardware
- a key of `_SUMMARIES`, such as `rivals.ranges`: a sentence or a small table that is made from the saved ones
- `headlines`: the README's list
"""

import json
import sys
from collections.abc import Iterable, Mapping, Sequence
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
    if key == "headlines":
        return _headlines(root)
    name, _, part = key.partition(".")
    tables, origin = _saved(root, name)
    if not part:
        return "\n\n".join([*map(_table_text, tables.values()), _origin_text(origin)])
    if part == "origin":
        return _origin_text(origin)
    try:
        return _SUMMARIES[key](tables) if key in _SUMMARIES else _table_text(tables[part])
    except KeyError as error:
        raise MissingBlockError(
            f"{name}.json lacks {error}: run its benchmark with that, or change the page"
        ) from error


def _saved(root: Path, name: str) -> tuple[Tables, Origin]:
    file = RESULTS / f"{name}.json"
    if not (root / file).exists():
        raise MissingBlockError(f"{file} is missing: run its benchmark with --save, or delete the section")
    result = json.loads((root / file).read_text(encoding="utf-8"))
    return result.pop("tables"), Origin(**result)


def _table_text(rows: Sequence[Sequence[str]]) -> str:
    return markdown(rows) if rows[1:] else f"There was no {rows[0][0]}."


def _origin_text(origin: Origin) -> str:
    return f"`{origin.command}` at commit {origin.commit[:8]}, on {origin.date}, with {origin.hardware}."


def _cells(rows: Sequence[Sequence[str]]) -> dict[str, dict[str, str]]:
    """The cells of a table, by the first cell of their row and the title of their column."""
    header, *body = rows
    return {row[0]: dict(zip(header[1:], row[1:], strict=True)) for row in body}


def _headlines(root: Path) -> str:
    """The README's figures, in words that need no glossary."""
    cluster, healing, ledgers, rivals, scoreboard = (
        _saved(root, name)[0] for name in ("cluster", "healing", "ledgers", "rivals", "scoreboard")
    )
    _, isolated, _, other_nodes, _ = cluster["isolation"][1]
    oracle = _cells(healing["oracle"])
    runs, without, with_iace = (
        sum(map(int, oracle[row].values())) for row in ("runs", "collapsed without IACE", "collapsed with IACE")
    )
    thefts = _cells(*ledgers.values())["**all**"]["thefts found within a minute"]
    alone, aided = _pair(rivals["lost"], HEADLINE_BALANCERS[0], HEADLINE_FAULTS[0])
    return "\n".join(
        [
            f"- In simulated clusters, IACE isolated {isolated} bad nodes, and {other_nodes} healthy ones.",
            f"- Strong faults collapsed {without} of {runs} simulated clusters without IACE, and {with_iace} with it.",
            f"- It found {thefts} thefts in simulated ledgers within a minute.",
            f"- Behind a real HAProxy with one slow server of six, slow requests fell from {alone} % to {aided} %.",
            f"- {_scoreboard_harm(scoreboard)}",
        ]
    )


def _cluster_endings(tables: Tables) -> str:
    _, runs, well, fault_named, wrong = tables["endings"][-1]
    return (
        f"Of {runs} runs with every kind of fault, {well} ended healthy. In {fault_named}, IACE named a fault that "
        f"remained, and {wrong} ended wrongly, with a fault or a broken limit unnamed."
    )


def _forecasts_headline(tables: Tables) -> str:
    totals = _cells(tables["drifts"])["**all reference clusters**"]
    return (
        f"IACE warned at least 30 ticks ahead in {totals['warned 30 ticks ahead']} drifts, and "
        f"{totals['ranges that hold']} of its ranges held the true time."
    )


def _scoreboard_harm(tables: Tables) -> str:
    """Sum all samples."""
    samples = _cells(tables["totals"]).values()
    worse_off = _total(samples, "worse off")
    worst = max((sample["worst"] for sample in samples), key=lambda cell: float(cell.removesuffix("%")))
    harm = f"{worse_off} worse, by up to {worst}" if worse_off else "none worse"
    return f"Of {_total(samples, 'cases'):,} simulated services with random trouble, it made {harm}."


def _total(rows: Iterable[Mapping[str, str]], column: str) -> int:
    return sum(int(row[column].replace(",", "")) for row in rows)


def _bound_headline(tables: Tables) -> str:
    header, *_, last = tables["totals"]
    totals = dict(zip(header, last, strict=True))
    return (
        f"In {totals['cases']} such services, IACE reported {totals['reported']} of {totals['bad servers']} bad "
        f"servers. The number of services that it harmed was {totals['worse off']}."
    )


def _pair(table: Sequence[Sequence[str]], balancer: str, fault: str) -> list[str]:
    """A balancer's figure alone, and the one with IACE, which is in the next column."""
    column = table[0].index(balancer)
    (row,) = (row for row in table if row[0] == fault)
    return [cell.partition(" ±")[0] for cell in row[column : column + 2]]


def _rivals_ranges(tables: Tables) -> str:
    """Give each balancer one row. With several seeds, each figure is their range."""
    table = tables.get("range") or tables["lost"]
    rows = (
        [balancer, *("{} → **{}**".format(*_pair(table, balancer, fault)) for fault in HEADLINE_FAULTS)]
        for balancer in HEADLINE_BALANCERS
    )
    return markdown([["failed or slow requests, %: alone → with IACE", *HEADLINE_FAULTS], *rows])


def _canary_summary(tables: Tables) -> str:
    """The verdicts of each judge at any traffic. Only the first row of a group has its name."""
    rows = []
    group = ""
    for row in tables["traffic"]:
        group = row[0] or group
        if "requests/s" not in group:
            rows.append(row)
    return markdown(rows)


_SUMMARIES = {
    "bound_services.headline": _bound_headline,
    "canary.summary": _canary_summary,
    "cluster.endings_text": _cluster_endings,
    "forecasts.headline": _forecasts_headline,
    "rivals.ranges": _rivals_ranges,
}
