"""Messages say that servers are drained, and that QECS nodes are isolated."""

import re

import pytest

from controller.views.alerting.alerts import by_name
from controller.views.report.drain_words import in_words_of


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Isolated servers stay isolated.", "Drained servers stay drained."),
        ("IACE isolates none; let IACE isolate it", "IACE drains none; let IACE drain it"),
        ("To isolate it: iace isolate web1", "To drain it: iace isolate web1"),
        ("its isolation waits (isolation.quorum)", "its drain waits (isolation.quorum)"),
        ("[services.shop.isolation]", "[services.shop.isolation]"),
        ("in isolated-pool and isolated/web1", "in isolated-pool and isolated/web1"),
    ],
)
def test_commands_settings_and_names_keep_their_words(text, expected):
    """A QECS cluster keeps the whole text."""
    assert (in_words_of(text, is_fleet=True), in_words_of(text, is_fleet=False)) == (expected, text)


def test_no_alert_about_servers_says_isolated():
    """Neither does the change of a word leave a wrong article."""
    for alert in by_name().values():
        worded = alert.in_system(is_fleet=True)
        text = f"{worded.does} {worded.does_not} {worded.to_do} {worded.sentence}"
        assert not re.search(r"(?i)isolat(ed|es|ing|ions)|\ban drain", text), alert.name
    assert "isolated" in by_name()["IaceStorm"].in_system(is_fleet=False).does
