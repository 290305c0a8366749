"""Lists the jobs of the gate, and those of `make check`. A job is a target of make, or the slow tests under a path."""

import json
import math
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
SECONDS_FILE = ROOT / ".ci" / "seconds.json"
QUICK_TESTS = "make test"
SCOREBOARDS = ("make score", "make score-days")
UNFAMILIAR_CLUSTERS = "make score-clusters"
PROGRAMS = "make score-programs"
BUILDS = ("make lint", "make wheel", "make deb deb-test")
TARGETS = (*BUILDS, QUICK_TESTS, *SCOREBOARDS, UNFAMILIAR_CLUSTERS, PROGRAMS)

PART_MAX_S = 150.0  # a file that needs more processor time runs in parts
PUNCTUAL_PART_MAX_S = 280.0  # so does a file of punctual tests that takes longer
UNMEASURED = {"cpu_s": 30.0, "wall_s": 30.0}


class Job(NamedTuple):
    """A target of make, or a part of the slow tests under a path. Punctual tests depend on real time."""

    name: str
    part: str = "1/1"
    is_punctual: bool = False
    may_be_empty: bool = False

    def __str__(self) -> str:
        return self.name if self.part == "1/1" else f"{self.name} --part {self.part}"

    def in_parts(self, parts: int) -> list[Job]:
        """Divide the job's tests among several jobs."""
        return [self._replace(part=f"{part}/{parts}") for part in range(1, parts + 1)]


GATE = (
    Job("make lint"),
    Job("make wheel"),
    Job(QUICK_TESTS),
    *map(Job, SCOREBOARDS),
    Job(UNFAMILIAR_CLUSTERS),
    Job(PROGRAMS),
    Job("tests/end_to_end/test_live_logs.py", is_punctual=True),  # drains a server at a real HAProxy
    *Job("tests/state/").in_parts(6),
    Job("tests/project/test_released_behaviour.py"),
    Job("tests/project/test_docs.py"),
)


def all_jobs() -> list[Job]:
    """Return every job. By the times in `seconds.json`, long files start first, and run in parts."""
    seconds = json.loads(SECONDS_FILE.read_text(encoding="utf-8"))
    jobs = [Job(target) for target in TARGETS]
    for path in sorted(ROOT.glob("tests/**/test_*.py")):
        name = path.relative_to(ROOT).as_posix()
        times = seconds.get(name, UNMEASURED)
        is_punctual = 'xdist_group("punctual")' in path.read_text(encoding="utf-8")
        parts = math.ceil(times["wall_s"] / PUNCTUAL_PART_MAX_S if is_punctual else times["cpu_s"] / PART_MAX_S)
        jobs += Job(name, is_punctual=is_punctual, may_be_empty=True).in_parts(parts)  # it may have only quick tests
    return sorted(jobs, key=lambda job: -seconds.get(job.name, UNMEASURED)["wall_s"])
