"""Runs today's test bed with the product of any commit."""

import gc
import logging
import multiprocessing
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from shutil import copyfile, copytree

from testbed.repository import ROOT, unpack
from testbed.scoreboard.cache import digest

PACKAGES = ("controller", "metrics", "qecs", "state")
SHIPPED = ("docs", "prometheus")  # the daemon reads files in these
# The test bed assembles a controller with these modules. They also work with the loop of a product that lacks them.
LENT = ("controller/loop/controller.py", "controller/loop/outputs.py", "controller/loop/programs.py")
# Modules that the test bed imports, each with its name in earlier products.
MOVED = {
    "controller/systems/fleet/plant.py": "controller.loop.plants.fleet_plant",
    "controller/systems/fleet/readmission.py": "controller.loop.lifecycle.cleanup",
    "state/machine/return_causes.py": "state.nodes.return_causes",
}


@contextmanager
def product_of(commit: str | None) -> Iterator[Path]:
    """A folder with a copy of the product of a commit, or of the working tree, which may then change meanwhile."""
    with tempfile.TemporaryDirectory(prefix="iace-product-") as name:
        folder = Path(name)
        if commit is None:
            for part in (*PACKAGES, *SHIPPED):
                copytree(ROOT / part, folder / part)
        else:
            archive = folder / "product.tar"
            subprocess.run(["git", "archive", "-o", archive, commit, *PACKAGES, *SHIPPED], cwd=ROOT, check=True)
            unpack(archive, folder)
            _adapt(folder)
        yield folder


def product_digest(folder: Path) -> str:
    """A hash of the product's code and tables."""
    files = sorted(file for package in PACKAGES for file in (folder / package).rglob("*"))
    code = (file for file in files if file.suffix in (".py", ".toml", ".json"))
    return digest(bytes(file.relative_to(folder)) + file.read_bytes() for file in code)


@contextmanager
def processes_with(folder: Path, jobs: int) -> Iterator[Executor]:
    """Processes that import the product from this folder, and the test bed from the checkout."""
    sys.path.insert(0, str(folder))  # a spawned process begins with its parent's path
    pool = ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), _prepare, (folder,))
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)
        sys.path.remove(str(folder))


def _adapt(folder: Path) -> None:
    """Give an earlier product the modules that today's test bed imports."""
    for path in LENT:
        if (ROOT / path).exists() and not (folder / path).exists():
            copyfile(ROOT / path, folder / path)
    for path, former_name in MOVED.items():
        module = folder / path
        if not module.exists():
            module.parent.mkdir(parents=True, exist_ok=True)
            module.write_text(f"from {former_name} import *\n", encoding="utf-8")


def _prepare(folder: Path) -> None:
    for package in map(import_module, PACKAGES):
        assert Path(package.__file__).is_relative_to(folder), f"expected the product in {folder}, got {package}"
    logging.disable(logging.CRITICAL)  # IACE's log
    gc.set_threshold(50_000, 20, 20)  # the requests of a daemon's services are a million objects
