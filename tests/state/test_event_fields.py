"""Each kind of event has one declaration, against which its writers, readers and sentences are checked."""

import subprocess
import sys
from pathlib import Path
from string import Formatter

import pytest

from controller.views.report import event_text
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind


@pytest.mark.parametrize("kind", EventKind)
def test_a_kind_has_its_own_class(kind):
    """Its docstring is the meaning in the manual."""
    assert ev.kinds_of(ev.fields_of(kind)) == {kind}
    assert ev.fields_of(kind).__doc__


def test_a_group_of_fields_stands_for_all_kinds_that_have_it():
    """A reader of `key` need not list the answers to an action."""
    assert ev.is_a(Event(EventKind.ACTION_REFUSED, 0.0), ev.ActionReply)
    assert not ev.is_a(Event(EventKind.ACTIONS_SETTLED, 0.0), ev.ActionReply)


def test_only_a_required_field_is_stored_as_null():
    """So an event has the same bytes as before its kind got an optional field."""
    event = ev.new_event(
        1.0, ev.ProposalWritten, id="p", sha256="", expires_s=None, parameters=None, settings={}, direction=None
    )
    assert event == Event(
        EventKind.PROPOSAL_WRITTEN,
        1.0,
        {"id": "p", "sha256": "", "expires_s": None, "parameters": None, "settings": {}},
    )


def templates(value):
    if isinstance(value, str):
        yield value
    else:
        for member in value.values() if isinstance(value, dict) else value:
            yield from templates(member)


@pytest.mark.parametrize("system", ["cluster", "fleet", "program"])
def test_sentences_name_only_declared_fields(system):
    """A sentence with a misspelt field would silently give way to the next one."""
    terms = event_text.vocabulary(system)
    in_system_terms = {"changed_parameters", "measured_text", "guard_reason", "plain_guard_reason"}
    computed = {*terms.words, *event_text._COMPUTED, *event_text._OF_ANY_EVENT, *in_system_terms}
    unknown = {}
    for kind, alternatives in {**event_text.texts()["sentences"], **terms.sentences}.items():
        declared = set(ev.fields_of(EventKind(kind)).__annotations__)
        times = {"until", *(f"{name.removesuffix('_s')}_time" for name in declared)}
        names = {name for text in templates(alternatives) for _, name, _, _ in Formatter().parse(text) if name}
        if undeclared := {name.partition("[")[0] for name in names} - declared - times - computed:
            unknown[kind] = undeclared
    assert unknown == {}


@pytest.mark.process
@pytest.mark.proof
def test_mypy_refuses_a_misspelt_field(tmp_path):
    """That holds for a writer, for a reader, and for one that has not asked for the kind."""
    source = tmp_path / "misspelt.py"
    source.write_text(
        "from state.machine import event_fields as ev\n"
        "event = ev.new_event(0.0, ev.NodeLeft, nod='web1')\n"
        "event.data['node']\n"
        "if ev.is_a(event, ev.NodeLeft):\n"
        "    event.data['node'].upper()\n"
        "    event.data.get('reason')\n"
    )
    # Workers would write their status files into the checkout, which fails the tests that run meanwhile.
    command = [sys.executable, "-m", "mypy", "--num-workers=0", "--cache-dir", tmp_path / "cache", source]
    output = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False).stdout
    assert {line.split(":")[1] for line in output.splitlines() if ": error:" in line} == {"2", "3", "6"}
