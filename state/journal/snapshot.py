"""Copies the durable state, so that other threads can read it while the governor goes on."""

from collections.abc import Callable
from copy import copy
from dataclasses import fields
from functools import cache
from operator import attrgetter
from typing import Any

from state.journal.records import DurableState, GroupState, ServiceRecord


def snapshot_of(state: DurableState) -> DurableState:
    """A copy that later events do not change. Unlike the slow `deepcopy`, it shares what events only replace."""
    snapshot = copy(state)
    snapshot.machine = copy(state.machine)
    for field in fields(state)[1:]:
        setattr(snapshot, field.name, _copied(getattr(state, field.name)))
    return snapshot


def _copied(value: Any) -> Any:  # noqa: ANN401 - records, and what they hold
    if isinstance(value, dict):
        return {name: _copied(member) for name, member in value.items()}
    if isinstance(value, set | list):
        return value.copy()
    if not hasattr(value, "__dataclass_fields__"):
        return value
    values = _values_getter(value.__class__)(value)
    if isinstance(value, ServiceRecord | GroupState):  # these contain records
        return type(value)(*map(_copied, values))
    return type(value)(*values)


@cache
def _values_getter(record: type) -> Callable[[object], tuple[Any, ...]]:
    return attrgetter(*(field.name for field in fields(record)))
