"""Turns the requests and journals of `bench_rivals.py` into results, and these into tables and missed goals."""

import json
import math
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from controller.sources.detection import suspect_servers
from state.machine.event import Event
from testbed.real.rivals_traffic import BAD_SERVER, FAULTS, LATE_S, SLOW_S, Row, Service

WITH_IACE = "+iace"
TITLES = {
    "round-robin": "HAProxy, round robin",
    "haproxy": "HAProxy, tuned",
    "nginx": "nginx, tuned",
    "envoy": "Envoy, tuned",
    "traefik": "Traefik, tuned",
}
PLACES = ("before the first action", "at a lower weight", "on probation", "elsewhere")
NAMED_COLUMNS = (
    "runs with the server named",
    "median time to the first action",
    "unnamed, with at most one bad answer",
    "healthy servers named",
)
BEHIND_MAX = 0.2  # points that HAProxy with IACE may lose, compared with the best balancer alone
FEWER_404_MIN = 10.0
TICK_S = 1.0  # an event has the time at which its tick was due, and the counters are read later
LATE_SHARE_MAX = 0.001  # of the requests, which is half of `BEHIND_MAX`
STUDENT_T = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26)  # for 95 %, from one degree of freedom on
SUSPECT_LINE = re.compile(rf"^\[(.+?)\] WARNING iace\.{re.escape(suspect_servers.__name__)}: (\S+): (.*)", re.MULTILINE)


class Step(NamedTuple):
    """A finding or an action of IACE; `at_s` counts from the start of the fault."""

    at_s: float
    server: int
    kind: str  # "finding", "precaution", "weight", "drain" or "return"
    reason: str


@dataclass(frozen=True, slots=True)
class Result:
    """What the users of one setup got during the fault of one row.

    Attributes:
        setup: a key of `TITLES`, perhaps followed by `WITH_IACE`.
        row: the fault, the load and the seed.
        requests: how many were sent; 0 if the run was broken off.
        failed: those without status 200.
        lost: those that failed or were slow, for each of `PLACES`.
        steps: what IACE found and did, also before the fault.
        lag_max_s: the longest delay of the benchmark's own loop.
        flaw: why the result is not to be trusted; else "".
        bad_answers: the tries that the fault has hit; None if that is unknown.
    """

    setup: str
    row: Row
    requests: int
    failed: int
    lost: Sequence[int]
    steps: Sequence[Step] = ()
    lag_max_s: float = 0.0
    flaw: str = ""
    bad_answers: int | None = None

    @property
    def has_no_evidence(self) -> bool:
        """Whether the bad server stayed unnamed after at most one bad answer, which healthy servers give too."""
        return not self.is_named and self.bad_answers is not None and self.bad_answers <= 1

    @property
    def lost_percent(self) -> float:
        """The requests that failed or were slow."""
        return 100.0 * sum(self.lost) / self.requests

    @property
    def is_named(self) -> bool:
        """Whether IACE has reported the bad server during its fault, or acted against it."""
        return any(map(self._is_right, self._naming_steps))

    @property
    def wrongly_named(self) -> set[int]:
        """The healthy servers that IACE has reported, or acted against."""
        return {step.server for step in self._naming_steps if not self._is_right(step)}

    @property
    def _naming_steps(self) -> list[Step]:
        """A precaution names no server: it expires, and causes no message."""
        return [step for step in self.steps if step.kind != "precaution"]

    def _is_right(self, step: Step) -> bool:
        return step.server == BAD_SERVER and step.at_s > -TICK_S and self.row.fault != "none"


def steps_of(events: Iterable[Event], addresses: Sequence[str], fault_at_s: float, output: str = "") -> list[Step]:
    """The steps in a journal that concern these servers, and the suspects that IACE's `output` names."""
    kinds = {
        "GRAVITY_WELL_CONFIRMED": "finding",
        "PRECAUTION_TAKEN": "precaution",
        "ISOLATION_INTENDED": "drain",
        "RESTORATION_INTENDED": "return",
    }
    steps = []
    for event in events:
        address = _address(event.data.get("node") or event.data.get("subject") or "")
        if event.kind in kinds and address in addresses:
            kind = "weight" if kinds[event.kind] == "drain" and "weight_share" in event.data else kinds[event.kind]
            at_s = round(event.at_s - fault_at_s, 2)
            steps.append(Step(at_s, addresses.index(address), kind, event.data.get("reason", "")))
    for stamp, node, reason in SUSPECT_LINE.findall(output):
        if (address := _address(node)) in addresses:
            at_s = round(datetime.fromisoformat(stamp).timestamp() - fault_at_s, 2)
            steps.append(Step(at_s, addresses.index(address), "finding", reason))
    return sorted(steps, key=lambda step: step.at_s)


def _address(node: str) -> str:
    """HAProxy's names have a dash in place of the colon."""
    return node.rpartition("/")[2].replace("-", ":")


def place_of(at_s: float, steps: Sequence[Step], *, reached_bad: bool) -> int:
    """The index in `PLACES` of a lost request that was sent at this time."""
    kinds = [step.kind for step in steps if step.server == BAD_SERVER and -TICK_S < step.at_s <= at_s]
    if not reached_bad:
        return 3
    if "return" in kinds:
        return 2
    return 1 if "weight" in kinds or "precaution" in kinds else 0  # also while a drain is on its way


def result_of(setup: str, row: Row, service: Service, steps: Sequence[Step], lag_s: Sequence[float]) -> Result:
    """Count the requests of a service that has run."""
    times_s = service.requests.at_s
    numbers = [number for number, at_s in enumerate(times_s) if at_s >= 0.0]
    losses_by_phase = Counter(
        place_of(times_s[number], steps, reached_bad=service.reached_bad[number])
        for number in numbers
        if service.status[number] != 200 or service.took_s[number] > SLOW_S
    )
    late_share, flaw = sum(lag > LATE_S for lag in lag_s) / len(numbers), ""
    if 200 not in service.status[: numbers[0]]:
        flaw = "a balancer answered nothing before the fault"
    elif late_share > LATE_SHARE_MAX:
        flaw = f"the loop was over {1000 * LATE_S:.0f} ms late for {100 * late_share:.1f} % of the requests"
    failed = sum(service.status[number] != 200 for number in numbers)
    lost = [losses_by_phase[phase] for phase in range(len(PLACES))]
    return Result(setup, row, len(numbers), failed, lost, steps, max(lag_s, default=0.0), flaw, service.bad_answers)


def save(results: Iterable[Result], path: Path) -> None:
    """Write results as JSON."""
    path.write_text(json.dumps([asdict(result) for result in results]), encoding="utf-8")


def load(path: Path) -> list[Result]:
    """Read what `save` has written."""
    return [
        Result(**fields | {"row": Row(**fields["row"]), "steps": [Step(*step) for step in fields["steps"]]})
        for fields in json.loads(path.read_text(encoding="utf-8"))
    ]


def merged(results: Iterable[Result]) -> list[Result]:
    """The results without those that a later run has repeated."""
    return [*{(result.row, result.setup): result for result in results}.values()]


Cells = Mapping[str, Sequence[Result]]  # a line of a table: the results of all seeds, by setup


def tables(results: Sequence[Result]) -> dict[str, Iterable[Sequence[object]]]:
    """For each variant its load, the lost requests, the named servers, and the places of the losses."""
    variants: defaultdict[str, dict[str, Cells]] = defaultdict(dict)
    for row, cells in _lines(results).items():
        variants[_variant(row)][FAULTS[row.fault].title] = cells
    by_name: dict[str, Iterable[Sequence[object]]] = {}
    for number, (variant, lines) in enumerate(variants.items()):
        present = {setup for cells in lines.values() for setup in cells}
        setups = [name + suffix for name in TITLES for suffix in ("", WITH_IACE) if name + suffix in present]
        seeds = sorted({result.row.seed for cells in lines.values() for runs in cells.values() for result in runs})
        suffix = str(number + 1) if number else ""
        by_name[f"load{suffix}"] = [("load", "seeds"), (variant, ", ".join(map(str, seeds)))]
        by_name[f"lost{suffix}"] = _table("failed or slow requests, %", lines, setups, _lost)
        if len(seeds) > 1:
            by_name[f"range{suffix}"] = _table("lowest to highest of the seeds, %", lines, setups, _lost_range)
        if governed := [setup for setup in setups if setup.endswith(WITH_IACE)]:
            by_name[f"named{suffix}"] = _details(NAMED_COLUMNS, lines, governed, _named)
            by_name[f"places{suffix}"] = _details([f"lost {phase}" for phase in PLACES], lines, governed, _places)
    return by_name


def interval(values: Sequence[float]) -> float:
    """Half the width of the 95 % confidence interval of the mean of two or more values."""
    return STUDENT_T[min(len(values) - 2, len(STUDENT_T) - 1)] * statistics.stdev(values) / math.sqrt(len(values))


def flaws(results: Iterable[Result]) -> list[str]:
    """A line for each run that has to be repeated."""
    return [*dict.fromkeys(f"{_title(run.row)}, seed {run.row.seed}: {run.flaw}" for run in results if run.flaw)]


def missed_goals(results: Sequence[Result]) -> list[str]:
    """A line for each goal that a line of the table misses."""
    return [f"{_title(row)}: {miss}" for row, cells in _lines(results).items() for miss in _misses(row, cells)]


def _misses(row: Row, cells: Cells) -> Iterator[str]:
    alone = {setup: runs for setup, runs in cells.items() if not setup.endswith(WITH_IACE)}
    if alone and (haproxy := cells.get(f"haproxy{WITH_IACE}")):
        best = min(alone, key=lambda setup: _mean(alone[setup]))
        if (behind := _mean(haproxy) - _mean(alone[best])) > BEHIND_MAX:
            yield f"haproxy{WITH_IACE} is {behind:.2f} points behind {best} alone"
    for setup, runs in cells.items():
        if setup in alone:
            continue
        if (rival := alone.get(setup.removesuffix(WITH_IACE))) and _is_worse(runs, rival):
            yield f"{setup} is worse than the balancer alone: {_mean(runs):.2f} % against {_mean(rival):.2f} %"
        rivals = alone.values() if setup == f"haproxy{WITH_IACE}" else [rival] if rival else []
        failed, fewest = _failed(runs), min(map(_failed, rivals), default=math.inf)
        if row.fault == "all-404" and FEWER_404_MIN * failed > fewest:
            yield f"{setup} has {failed:.2f} % failed requests, and a balancer alone {fewest:.2f} %"
        if row.fault != "none" and (unnamed := sum(not (run.is_named or run.has_no_evidence) for run in runs)):
            yield f"{setup} did not name the bad server in {unnamed} of {len(runs)} runs"
        if wrong := sum(len(result.wrongly_named) for result in runs):
            yield f"{setup} named healthy servers: {wrong}"


def _is_worse(results: Sequence[Result], rival_results: Sequence[Result]) -> bool:
    """Whether more requests were lost, by over two standard deviations of independent losses."""
    variance = sum(
        sum(sum(result.lost) for result in runs) / sum(result.requests for result in runs) ** 2
        for runs in (results, rival_results)
    )
    return _mean(results) - _mean(rival_results) > 200.0 * math.sqrt(variance)


def _lines(results: Iterable[Result]) -> dict[Row, Cells]:
    lines: defaultdict[Row, defaultdict[str, list[Result]]] = defaultdict(lambda: defaultdict(list))
    for result in sorted(results, key=lambda result: [*FAULTS].index(result.row.fault)):
        lines[replace(result.row, seed=0)][result.setup].append(result)
    return {row: dict(cells) for row, cells in lines.items()}


def _variant(row: Row) -> str:
    servers = f"{row.workers} workers" if row.workers else "no queue"
    return f"{row.rate:g} requests a second for each server, {servers}, faults of {row.fault_s:g} s"


def _title(row: Row) -> str:
    return f"{FAULTS[row.fault].title} ({_variant(row)})"


def _table(
    heading: str, lines: Mapping[str, Cells], setups: Sequence[str], cell: Callable[[Sequence[Result]], str]
) -> Iterator[Sequence[str]]:
    titles = []
    for setup in setups:
        balancer = setup.removesuffix(WITH_IACE)
        governed_title = "with IACE" if balancer in setups else f"{TITLES[balancer]}, with IACE"
        titles.append(TITLES.get(setup, governed_title))
    yield heading, *titles
    for fault, cells in lines.items():
        yield fault, *(cell(cells[setup]) if setup in cells else "" for setup in setups)


def _details(
    columns: Sequence[str],
    lines: Mapping[str, Cells],
    setups: Sequence[str],
    figures: Callable[[Sequence[Result]], Sequence[str]],
) -> Iterator[Sequence[str]]:
    """Yield a table with a row for each fault and setup, and a column for each figure."""
    yield "fault", "IACE behind", *columns
    for fault, cells in lines.items():
        for setup in setups:
            if setup in cells:
                yield fault, TITLES[setup.removesuffix(WITH_IACE)], *figures(cells[setup])


def _mean(results: Sequence[Result]) -> float:
    return statistics.fmean(result.lost_percent for result in results)


def _failed(results: Sequence[Result]) -> float:
    return statistics.fmean(100.0 * result.failed / result.requests for result in results)


def _lost(results: Sequence[Result]) -> str:
    mean = _mean(results)
    digits = 2 if mean < 1.0 else 1
    spread = f" ± {interval([result.lost_percent for result in results]):.{digits}f}" if len(results) > 1 else ""
    return f"{mean:.{digits}f}{spread}"


def _lost_range(results: Sequence[Result]) -> str:
    percents = [result.lost_percent for result in results]
    lowest, highest = (f"{value:.{2 if value < 1.0 else 1}f}" for value in (min(percents), max(percents)))
    return lowest if lowest == highest else f"{lowest} to {highest}"


def _named(results: Sequence[Result]) -> Sequence[str]:
    """Return the cells for `NAMED_COLUMNS`."""
    has_fault = results[0].row.fault != "none"
    actions = (
        [step.at_s for step in run.steps if step.server == BAD_SERVER and step.kind != "finding"] for run in results
    )
    first_s = [times_s[0] for times_s in actions if times_s]
    return (
        f"{sum(result.is_named for result in results)} of {len(results)}" if has_fault else "",
        f"{statistics.median(first_s):.1f} s" if first_s else "",
        str(sum(result.has_no_evidence for result in results)) if has_fault else "",
        str(sum(len(result.wrongly_named) for result in results)),
    )


def _places(results: Sequence[Result]) -> Sequence[str]:
    losses_by_phase = zip(*(result.lost for result in results), strict=True)
    return [f"{statistics.fmean(counts):.0f}" for counts in losses_by_phase]
