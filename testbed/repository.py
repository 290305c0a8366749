"""Paths of the checkout and of the files beside it."""

import runpy
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
DATA = ROOT / "tests" / "data"
SERIES = runpy.run_path(str(ROOT / "deploy" / "package_version.py"))["SERIES"]  # such as "2.1"
RELEASED = DATA / "released"  # samples of earlier releases
SHARED = ROOT.parent / "shared"  # other people's data, and new samples of releases; not everybody has it


def unpack(archive: Path, directory: Path) -> None:
    """Unpack one of our own archives; Debian 12's Python has no filters for that, and later ones warn without."""
    with tarfile.open(archive) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)
        packed.extractall(directory)  # noqa: S202 - see above
