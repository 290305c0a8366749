"""Finds a change's own slow tests, for `make changed`."""

import re
from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath

from gate_jobs import PROGRAMS, ROOT, SCOREBOARDS, TARGETS, UNFAMILIAR_CLUSTERS, Job

# These jobs judge the whole product, so neither their names nor their imports show what they depend on.
PATHS_BY_JOB = {
    "make deb deb-test": ("deploy/debian/",),
    PROGRAMS: ("state/healing/", "testbed/programs/"),
    UNFAMILIAR_CLUSTERS: ("state/healing/", "state/qecs/", "state/nodes/effect/", "testbed/cluster/unfamiliar"),
    "tests/situations/test_audit.py": ("state/nodes/",),
    "tests/situations/test_repair_audit.py": (
        "state/nodes/repair",
        "state/nodes/guards/repair_",
        "state/nodes/evidence/start",
    ),
}
SCORED_PATHS = (
    *("state/nodes/", "state/governor", "controller/loop/loop.py", "controller/fleet/plant.py"),
    *("controller/config/settings.py", "controller/balancers/weights.py"),
    *("metrics/fleet/", "controller/sources/detection/", "controller/sources/kinds/", "controller/readers/prometheus/"),
    *("testbed/audit/", "testbed/scoreboard/", "testbed/simulated/", "benchmarks/scoreboard.py"),
)


def jobs_of_change(jobs: Sequence[Job], paths: Sequence[str]) -> list[Job]:
    """Return the jobs that test these changed paths.

    A test file counts if it has changed, imports a changed module, or is named after a changed file or its folder.
    """
    files = list(map(PurePosixPath, paths))
    names = [re.compile(pattern) for file in files for pattern in _name_patterns(file)]
    imports = [re.compile(_import_pattern(file)) for file in files if file.suffix == ".py"]

    def tests_the_change(job: Job) -> bool:
        judged_paths = SCORED_PATHS if job.name in SCOREBOARDS else PATHS_BY_JOB.get(job.name, ())
        if any(path.startswith(judged_paths) for path in paths):
            return True
        if job.name in TARGETS:
            return False
        source = (ROOT / job.name).read_text(encoding="utf-8")
        is_named = any(pattern.search(job.name) for pattern in names)
        return is_named or any(pattern.search(source) for pattern in imports)

    return list(filter(tests_the_change, jobs))


def _name_patterns(file: PurePosixPath) -> Iterator[str]:
    """For `evidence/start_watch.py`, they find `test_start_watch.py`, `test_starts.py` and `test_evidence.py`."""
    if file.name == "conftest.py":
        yield re.escape(f"{file.parent}/")
    elif file.parts[0] == "tests":
        yield re.escape(str(file))
    else:
        for word in filter(None, (file.stem.partition("_")[0], file.parent.name)):
            yield rf"/test_{re.escape(word)}s?[_.]"


def _import_pattern(file: PurePosixPath) -> str:
    module = ".".join(file.with_suffix("").parts).removeprefix("tests.support.").removesuffix(".__init__")
    package, _, name = map(re.escape, module.rpartition("."))
    return rf"(?m)^(?:from|import) {re.escape(module)}\s|^from {package} import .*\b{name}\b"
