"""No code searches a sentence for a fact, so rewording every text changes nothing but letters."""

import json
import re
import subprocess
import sys

import pytest
import reworded
from scenario_records import DIRECTORY

pytestmark = pytest.mark.process

SCENARIOS = ("scraped-budget", "scraped-held", "scraped-modes", "scraped-two-outages", "counted-zone", "qecs-budget")
# What a line of a record says before its sentence: events, guards, answers, states and alerts.
_FACTS = re.compile(r"^ *\d+ .*?(?=: |$)", re.MULTILINE)


def facts(record):
    return _FACTS.findall(record.partition("$ iace status")[0])


@pytest.fixture(scope="module")
def results():
    command = [sys.executable, reworded.__file__, *SCENARIOS]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


@pytest.mark.parametrize("name", SCENARIOS)
def test_states_guards_and_screens_are_the_same(results, name):
    """Each fact is as recorded, and each sentence and screen has the same parts in the same places."""
    recorded, current = (DIRECTORY / f"{name}.txt").read_text(encoding="utf-8"), results["records"][name]
    assert ("IACE governs" in recorded, "IACE governs" in current) == (True, False)
    assert facts(current) == facts(recorded)
    assert re.sub("[a-zA-Z]", "x", current) == re.sub("[a-zA-Z]", "x", recorded)


def test_exit_codes_are_the_same(results):
    """A healthy fleet, a dry run with a bad server, and a limit that keeps one in service."""
    assert results["exit_codes"] == [0, 50, 51]
