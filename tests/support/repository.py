"""Paths of the checkout and of the files beside it."""

import runpy
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
DATA = ROOT / "tests" / "data"
SERIES = runpy.run_path(str(ROOT / "deploy" / "package_version.py"))["SERIES"]  # such as "2.1"
RELEASED = DATA / "released"  # samples of earlier releases
SHARED = ROOT.parent / "shared"  # other people's data, and new samples of releases; not everybody has it
