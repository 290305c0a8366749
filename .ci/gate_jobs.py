"""Chooses the jobs of the gate. A job is a target of make, or the slow tests of one file.

`seconds.json` says how long each job takes. Only the checkout and its history decide the selection.
"""

import json
import math
import re
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
SECONDS_FILE = ROOT / ".ci" / "seconds.json"
QUICK_TESTS = "make test"
SCOREBOARD = "make score"
HAPROXY_DRAIN = "tests/end_to_end/test_live_logs.py"
ALWAYS = ("make lint", "make wheel", QUICK_TESTS, HAPROXY_DRAIN)
BUILDS = ("make lint", "make wheel", "make deb deb-test", "make versions")
TARGETS = (*BUILDS, QUICK_TESTS, SCOREBOARD)
AUDITS = {
    "state/nodes/repair": "tests/situations/test_repair_audit.py",
    "state/nodes/guards/repair_": "tests/situations/test_repair_audit.py",
    "state/nodes/evidence/start": "tests/situations/test_repair_audit.py",
    "state/nodes/": "tests/situations/test_audit.py",
}
# Decisions, detection, and the scoreboard itself.
SCORED = (
    *("state/nodes/", "state/governor", "controller/loop/loop.py", "controller/systems/fleet/plant.py"),
    *("controller/config/settings.py", "controller/fleet/balancers/weights.py"),
    *("metrics/fleet/", "controller/fleet/detection/", "controller/fleet/sources/", "controller/fleet/prometheus/"),
    *("testbed/audit/", "testbed/scoreboard/", "testbed/simulated/", "benchmarks/scoreboard.py"),
)

WORKERS = 3  # for two cores, since many tests wait for servers; one more runs the punctual tests
BUDGET_S = 900.0  # of elapsed time, for the jobs that do not always run
REQUIRED_MAX_S = 240.0  # a change's own tests must all end if they need no more, which even a slow machine has left
SHARES = 12  # every test file runs once in so many commits
PART_MAX_S = 150.0  # a file that needs more processor time runs in parts
PUNCTUAL_PART_MAX_S = 280.0  # so does a file of punctual tests that takes longer
UNMEASURED = {"cpu_s": 30.0, "wall_s": 30.0}


class Job(NamedTuple):
    """A target of make or a part of a test file, with its expected times. Punctual tests depend on real time.

    A required job starts however late it is, and fails the gate if it does not end in time.
    """

    name: str
    cpu_s: float
    wall_s: float
    is_punctual: bool = False
    part: str = "1/1"
    is_required: bool = False

    def __str__(self) -> str:
        return self.name if self.part == "1/1" else f"{self.name} --part {self.part}"


def all_jobs() -> list[Job]:
    """Return every job, with the times from `seconds.json`."""
    seconds = json.loads(SECONDS_FILE.read_text(encoding="utf-8"))
    jobs = [Job(target, **seconds.get(target, UNMEASURED)) for target in TARGETS]
    for path in sorted(ROOT.glob("tests/**/test_*.py")):
        name = path.relative_to(ROOT).as_posix()
        times = seconds.get(name, UNMEASURED)
        is_punctual = 'xdist_group("punctual")' in path.read_text(encoding="utf-8")
        parts = math.ceil(times["wall_s"] / PUNCTUAL_PART_MAX_S if is_punctual else times["cpu_s"] / PART_MAX_S)
        job = Job(name, times["cpu_s"] / parts, times["wall_s"] / parts, is_punctual)
        jobs += [job._replace(part=f"{part}/{parts}") for part in range(1, parts + 1)]
    return jobs


def select(jobs: Sequence[Job], changes: Sequence[Sequence[str]], commit_number: int) -> list[Job]:
    """Return the jobs of the gate, in the order in which they start. `changes` are lists of paths, the newest first.

    These are the jobs in `ALWAYS`, the scoreboard, the changes' own tests, one share of all test files in rotation,
    and what `folders.toml` names. The budget limits the own tests and those of the folders.
    """
    paths = list(dict.fromkeys(path for change in changes for path in change))
    optional = sorted((job for job in jobs if job.name not in ALWAYS), key=lambda job: (job.is_punctual, job.wall_s))
    rotation = [job for job in optional if job.name not in TARGETS][commit_number % SHARES :: SHARES]
    scoreboard = [job for job in optional if job.name == SCOREBOARD and any(path.startswith(SCORED) for path in paths)]
    own = list(_matching(optional, _own_tests(paths)))
    of_folders = list(_matching(optional, _tests_of_folders(paths)))
    always = [job for job in jobs if job.name in ALWAYS]
    required = own if expected_s(set(own)) <= REQUIRED_MAX_S else []
    chosen = {*scoreboard, *required, *rotation}
    for job in dict.fromkeys([*own, *of_folders]):
        if expected_s(chosen | {job}) <= BUDGET_S:
            chosen.add(job)
    ordered = dict.fromkeys(job for job in (*scoreboard, *own, *reversed(rotation), *of_folders) if job in chosen)
    return [job._replace(is_required=job in always or job in required) for job in (*always, *ordered)]


def expected_s(jobs: set[Job]) -> float:
    """Estimate how long these jobs take together: the two cores, the workers or the punctual tests limit that."""
    tests = [job for job in jobs if job.name not in TARGETS]
    return math.fsum(job.cpu_s for job in jobs if job.name in TARGETS) / 2 + max(
        math.fsum(job.cpu_s for job in tests) / 2,
        math.fsum(job.wall_s for job in tests if not job.is_punctual) / WORKERS,
        math.fsum(job.wall_s for job in tests if job.is_punctual),
    )


def _own_tests(paths: Sequence[str]) -> Iterator[str]:
    """Patterns for the test files of these paths, the closest first.

    `state/nodes/evidence/start_watch.py` has the files in `tests/state/` that are named after `start_watch`, then its
    audit, then the files that are named after `start` or `evidence`. A test file is its own test.
    """
    modules = [PurePosixPath(path) for path in paths if path.endswith(".py")]
    for module in modules:
        yield rf"tests/{re.escape(module.parts[0])}/(.*/)?test_{re.escape(module.stem)}s?\.py"
        yield re.escape(str(module))
    for path in paths:
        if folder := next(filter(path.startswith, AUDITS), None):
            yield re.escape(AUDITS[folder])
    for module in modules:
        for word in filter(None, (module.stem.partition("_")[0], module.parent.name)):
            yield rf"tests/{re.escape(module.parts[0])}/(.*/)?test_{re.escape(word)}s?[_.]"


def _tests_of_folders(paths: Sequence[str]) -> Iterator[str]:
    folders = tomllib.loads((ROOT / ".ci" / "folders.toml").read_text(encoding="utf-8"))
    for path in paths:
        yield from map(re.escape, folders[max(filter(path.startswith, folders), key=len)])


def _matching(jobs: Sequence[Job], patterns: Iterable[str]) -> Iterator[Job]:
    for pattern in map(re.compile, dict.fromkeys(patterns)):
        yield from (job for job in jobs if pattern.match(job.name))
