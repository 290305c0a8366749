"""Installs IACE as users do, from its wheel and from a git URL, and runs its main jobs outside of this tree.

The installation has no constraints, so pip takes the newest versions that `pyproject.toml` allows. If this fails while
the tests pass, a dependency has changed: mend IACE, or exclude that version.
"""

import shutil
import sys
import tempfile
import venv
from pathlib import Path

from main_jobs import JobFailedError, run, run_all

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = ("controller", "metrics", "qecs", "state")
# Where each package comes from, and which distributions say that it is theirs.
ORIGINS = f"""
from importlib import import_module
from importlib.metadata import packages_distributions
for name in {PACKAGES}:
    print(import_module(name).__file__, *packages_distributions()[name], sep="\\t")
"""


def main() -> int:
    """Build, install, run; a failing step ends it with the step's own words and a code other than 0."""
    with tempfile.TemporaryDirectory(prefix="iace-wheel-") as directory:
        try:
            _try_installations(Path(directory))
        except JobFailedError as error:
            print(f"wheel: {error}")
            return 1
    return 0


def _try_installations(outside: Path) -> None:
    wheel = _built(outside / "dist")
    programs = outside / "venv" / "bin"
    venv.create(programs.parent, with_pip=True)
    pip = (programs / "python", "-m", "pip", "--disable-pip-version-check")
    run(outside, *pip, "install", "--quiet", "--no-compile", wheel)
    _require_wheel_alone(wheel, programs)
    pinned = (ROOT / "constraints.txt").read_text(encoding="utf-8").lower().replace("_", "-").splitlines()
    installed = run(outside, *pip, "freeze", "--exclude", "iace").lower().replace("_", "-").split()
    unpinned = [version for version in installed if version not in pinned]
    print(f"versions that differ from constraints.txt: {', '.join(unpinned) or 'none'}")
    run_all(programs, outside / "from-wheel")
    print(f"{wheel.name}: the main jobs pass")
    if not (ROOT / ".git").exists():
        print("not installed from a git URL, because this tree is no repository")
        return
    commit = run(ROOT, "git", "rev-parse", "HEAD").strip()
    run(outside, *pip, "uninstall", "--quiet", "--yes", "iace")
    run(outside, *pip, "install", "--quiet", "--no-compile", f"git+{ROOT.as_uri()}@{commit}")
    run_all(programs, outside / "from-git")
    print(f"commit {commit[:8]} from a git URL: the main jobs pass")


def _built(directory: Path) -> Path:
    """The wheel, built by the pinned backend of this environment; a copy stays in dist/."""
    run(ROOT, sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", directory)
    wheel = next(directory.glob("iace-*.whl"))
    (ROOT / "dist").mkdir(exist_ok=True)
    shutil.copy(wheel, ROOT / "dist")
    return wheel


def _require_wheel_alone(wheel: Path, programs: Path) -> None:
    """Check that the packages and the version come from the wheel."""
    environment = programs.parent
    for line in run(environment, programs / "python", "-c", ORIGINS).splitlines():
        origin, *owners = line.split("\t")
        if owners != ["iace"] or not Path(origin).is_relative_to(environment):
            raise JobFailedError(f"{origin} belongs to {owners}, not to the wheel alone")
    run(environment, programs / "iace", "--help")
    if (name_and_version := run(environment, programs / "iace", "--version").split()) != wheel.name.split("-")[:2]:
        raise JobFailedError(f"{wheel.name} calls itself {' '.join(name_and_version)}")


if __name__ == "__main__":
    sys.exit(main())
