"""Paths of the checkout and of the files beside it."""

import runpy
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
DATA = ROOT / "tests" / "data"
SERIES = runpy.run_path(str(ROOT / "deploy" / "package_version.py"))["SERIES"]  # such as "2.1"
SHARED = ROOT.parent / "shared"  # what earlier releases stored, cases and data; not everybody has it
