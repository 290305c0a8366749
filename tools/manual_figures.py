"""Turns the files in `benchmarks/results/` into the blocks that a page asks for with `<!-- figures: KEY -->`.

KEY is one of:

- `NAME`: all tables of `NAME.json`, and how they were measured
- `NAME.TABLE`: one table
- `NAME.origin`: the command, commit, date and hardware
- a key of `_SUMMARIES`, such as `rivals.headline`: a sentence or a small table that is made from the saved ones
"""

import json
import re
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
        if key in _SUMMARIES:
            return _SUMMARIES[key](tables) + _other_product(result["command"])
        return _table_text(tables[part])
    except KeyError as error:
        raise MissingBlockError(f"{file} lacks {error}: run its benchmark with that, or change the page") from error


def _table_text(rows: Sequence[Sequence[str]]) -> str:
    return markdown(rows) if rows[1:] else f"There was no {rows[0][0]}."


def _origin_text(origin: Origin) -> str:
    command = f"`{origin.command}`" if origin.command else "**Not reproducible from this repository.** Measured"
    return f"{command} at commit {origin.commit[:8]}, on {origin.date}, with {origin.hardware}."


def _other_product(command: str) -> str:
    """A summary stands without its origin, so it must say if the benchmark has run another commit's product."""
    match = re.search(r"--commit[ =](\S+)", command or "")
    return f"\n\nThese figures are for commit {match[1]}." if match else ""


def _cells(rows: Sequence[Sequence[str]]) -> dict[str, dict[str, str]]:
    """The cells of a table, by the first cell of their row and the title of their column."""
    header, *body = rows
    return {row[0]: dict(zip(header[1:], row[1:], strict=True)) for row in body}


def _cluster_isolated(tables: Tables) -> str:
    runs = tables["isolation"][0][0]
    _, isolated, delay, other_nodes, _ = tables["isolation"][1]
    return (
        f"In {runs} of simulated clusters, IACE isolated {isolated} bad nodes, after a median of {delay} ticks, and "
        f"{'no' if other_nodes == '0' else other_nodes} other nodes."
    )


def _cluster_headline(tables: Tables) -> str:
    _, runs, well, fault_named, wrong = tables["endings"][-1]
    return (
        f"{_cluster_isolated(tables)} Of {runs} runs with every kind of fault, {well} ended healthy. In {fault_named}, "
        f"IACE named a fault that remained, and {wrong} ended wrongly, for example with a fault unnamed."
    )


def _healing_collapsed(tables: Tables) -> str:
    cells = _cells(tables["oracle"])
    runs, without, with_iace = (
        sum(map(int, cells[row].values())) for row in ("runs", "collapsed without IACE", "collapsed with IACE")
    )
    return f"Strong faults collapsed {without} of {runs} clusters without IACE, and {with_iace or 'none'} with it."


def _healing_headline(tables: Tables) -> str:
    as_modelled, off_model = _cells(tables["oracle"])["IACE's share of the oracle's gain"].values()
    return (
        f"{_healing_collapsed(tables)} Healing got {as_modelled} of an oracle's gain, and {off_model} where the "
        "cluster differed from IACE's model."
    )


def _forecasts_headline(tables: Tables) -> str:
    totals = _cells(tables["drifts"])["**all reference clusters**"]
    return (
        f"IACE warned at least 30 ticks ahead in {totals['warned 30 ticks ahead']} drifts, and "
        f"{totals['ranges that hold']} of its ranges held the true time."
    )


def _scoreboard_harm(tables: Tables) -> str:
    """Sum all samples. Only some of them are audited for untrue claims."""
    samples = _cells(tables["totals"]).values()
    audited = [sample for sample in samples if sample["untrue"].isdecimal()]
    worse_off = _total(samples, "worse off")
    worst = max((sample["worst"] for sample in samples), key=lambda cell: float(cell.removesuffix("%")))
    harm = f"{worse_off} worse, by up to {worst}" if worse_off else "none worse"
    return (
        f"Of {_total(samples, 'cases'):,} short random simulations, IACE made {harm}. It made an untrue claim in "
        f"{_total(audited, 'untrue') or 'none'} of the {_total(audited, 'cases'):,} that were audited."
    )


def _total(rows: Iterable[Mapping[str, str]], column: str) -> int:
    return sum(int(row[column].replace(",", "")) for row in rows)


def _days_headline(tables: Tables) -> str:
    """Give each sample a column."""
    header, *totals = tables["totals"]
    samples = [dict(zip(header, row, strict=True)) for row in totals if row[0] != "all"]
    titles = {
        "gain": "share of the oracle's gain, at up to 60 % load",
        "services worse off": "services made worse",
        "stranded": "healthy servers left out",
        "missed": "missed problems",
        "needless pages": "needless pages",
        "untrue": "untrue claims",
    }
    rows = [[f"in {samples[0]['service-days']} service-days", *(f"sample {n + 1}" for n in range(len(samples)))]]
    rows += [[title, *(sample[column] for sample in samples)] for column, title in titles.items()]
    return markdown(rows)


def _unfamiliar_headline(tables: Tables) -> str:
    header, *_, last = tables["harm"]
    totals = dict(zip(header, last, strict=True))
    return (
        f"Of {totals['clusters']} unfamiliar clusters, which may respond late or not at all, IACE made "
        f"{totals['over 15 % worse']} over 15 % worse. The largest harm was {totals['largest harm']}."
    )


def _bound_headline(tables: Tables) -> str:
    header, *_, last = tables["totals"]
    totals = dict(zip(header, last, strict=True))
    return (
        f"Of {totals['cases']} services with keys, own files or standbys, IACE made {totals['worse off']} worse and "
        f"{totals['better off']} better. It reported {totals['reported']} of their {totals['bad servers']} bad servers."
    )


def _rivals_pairs(table: Sequence[Sequence[str]], title: str) -> str:
    """Give each balancer one row, in which a cell has its figure alone and with IACE."""
    header, *rows = table
    by_fault = {row[0]: [cell.partition(" ±")[0] for cell in row] for row in rows}
    columns = {name: number for number, name in enumerate(header[:-1]) if header[number + 1] == "with IACE"}
    lines = [[title, *HEADLINE_FAULTS]]
    for balancer in HEADLINE_BALANCERS:
        pairs = (by_fault[fault][columns[balancer] : columns[balancer] + 2] for fault in HEADLINE_FAULTS)
        lines.append([balancer, *(f"{alone} → **{with_iace}**" for alone, with_iace in pairs)])
    return markdown(lines)


def _rivals_headline(tables: Tables) -> str:
    return _rivals_pairs(tables["lost"], "failed or slow requests, %")


def _rivals_ranges(tables: Tables) -> str:
    """With several seeds, each figure is their range."""
    return _rivals_pairs(tables.get("range") or tables["lost"], "failed or slow requests, %: alone → with IACE")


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
    "cluster.headline": _cluster_headline,
    "cluster.isolated": _cluster_isolated,
    "days.headline": _days_headline,
    "forecasts.headline": _forecasts_headline,
    "healing.collapsed": _healing_collapsed,
    "healing.headline": _healing_headline,
    "rivals.headline": _rivals_headline,
    "rivals.ranges": _rivals_ranges,
    "scoreboard.harm": _scoreboard_harm,
    "unfamiliar.headline": _unfamiliar_headline,
}
