"""Proposals for the record of a run, each checked against the published schema."""

import json

from jsonschema import Draft202012Validator

from controller.config.loader import load
from controller.proposals.builder import Situation, encode, propose
from controller.views.report.run_record import Recorded
from state.machine.event import Event
from testbed.repository import DOCS

SCHEMA = json.loads((DOCS / "proposal.schema.json").read_text(encoding="utf-8"))
TIP = (31, "ab" * 32)
COMMAND = "iace run --seed 7"


def situation(overrides=None, *, tip=TIP, command=COMMAND, **options):
    return Situation(600.0, tip, load(None, overrides or {}, {}), command, **options)


def proposals(record, overrides=None, **options):
    proposed = propose(record, situation(overrides, **options))
    for item in proposed:
        Draft202012Validator(SCHEMA).validate(json.loads(encode(item)))
    return proposed


def of_kind(proposals_, kind):
    return [item for item in proposals_ if item["kind"] == kind]


def add(record, kind, at_s, **data):
    """Add an event to the record."""
    record.events.append(Recorded(len(record.events) + 1, "0" * 64, Event(kind, at_s, data)))
