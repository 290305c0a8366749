"""Tests and benchmarks share code only through the test bed."""

import re

import pytest

from testbed.repository import ROOT


@pytest.mark.parametrize(
    ("folder", "forbidden"),
    [("testbed", "tests"), ("testbed", "benchmarks"), ("benchmarks", "tests"), ("tests", "benchmarks")],
)
def test_imports_lead_only_down_to_the_test_bed(folder, forbidden):
    """That also holds for a module that is found through `sys.path`."""
    names = "|".join([forbidden, *(path.stem for path in (ROOT / forbidden).rglob("[a-z]*.py"))])
    pattern = re.compile(rf"^ *(from ({names})(\.\S+)? import |import ({names})$)", re.MULTILINE)
    assert [path for path in (ROOT / folder).rglob("*.py") if pattern.search(path.read_text(encoding="utf-8"))] == []
