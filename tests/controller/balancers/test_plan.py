"""What the pure plan decides for all balancers, and how the settings of their kinds are combined."""

import pytest
from pydantic import Field, create_model

from controller.balancers import settings
from controller.balancers.kind import Mark, Weight, WeightNote, WeightTable
from controller.balancers.plan import PROBATION, DrainState, End, Goal, Keep, Lower, Refusal, Step, plan
from controller.runtime.settings_section import Section

IN_SERVICE = DrainState(is_out=False, is_marked=False)
READMITTED = DrainState(is_out=False, is_marked=True)
ISOLATED = DrainState(is_out=True, is_marked=True)
HELD = DrainState(is_out=True, is_marked=False)
TRIAL = Mark(PROBATION, 0, 900.0)
REDUCTION = Mark("isolate-1", 1, 900.0)
RETURN = Lower("a", 0.1, TRIAL, returns=True)


def table(*values, lowered_by=None, **fields):
    """The weights of a, b and c; with `lowered_by`, IACE has changed them from 1 to 1, 15 and 15."""
    notes = (WeightNote(1, 1, 0.1, lowered_by), WeightNote(1, 15), WeightNote(1, 15)) if lowered_by else (None,) * 3
    return WeightTable(dict(zip("abc", map(Weight, values, notes, strict=True), strict=True)), 256, None, **fields)


@pytest.mark.parametrize(
    ("actual", "wanted", "is_ours", "expected"),
    [
        (IN_SERVICE, Goal.DRAINED, False, Step.DRAIN),
        (READMITTED, Goal.DRAINED, True, Step.DRAIN),
        (ISOLATED, Goal.DRAINED, True, Step.RENEW_MARK),
        (ISOLATED, Goal.DRAINED, False, Refusal.HELD),
        (HELD, Goal.DRAINED, True, Refusal.HELD),
        (IN_SERVICE, Goal.IN_SERVICE, True, Step.NOTHING),
        (READMITTED, Goal.IN_SERVICE, True, Step.REMOVE_MARK),
        (ISOLATED, Goal.IN_SERVICE, False, Step.RESTORE),
        (HELD, Goal.IN_SERVICE, True, Refusal.HELD),
        (table(1, 1, 1), RETURN, True, {"a": 1, "b": 15, "c": 15}),
        (table(5, 5, 5), RETURN, True, {"a": 1, "b": 15, "c": 15}),
        (table(100, 100, 100), RETURN, True, {"a": 6}),
        (table(5, 5, 5, may_multiply=False), RETURN, True, {"a": 1}),
        (table(1, 1, 1, held={"a"}), RETURN, True, Refusal.HELD),
        (table(0, 1, 1), RETURN, True, Refusal.NO_WEIGHT),
        (table(1, 7, 15, lowered_by=TRIAL), Lower("a", 0.5, TRIAL), True, Refusal.REWEIGHTED),
        (table(1, 15, 15, lowered_by=TRIAL), Keep({"a": (0.1, TRIAL)}), True, {}),
        (table(1, 15, 15, lowered_by=TRIAL), End("a"), True, {"a": 1, "b": 1, "c": 1}),
        (table(1, 7, 15, lowered_by=TRIAL), Keep({"a": (0.1, TRIAL)}), True, {"a": 1, "b": 7, "c": 1}),
        (table(1, 7, 15, lowered_by=REDUCTION), Keep({"a": (0.1, REDUCTION)}), True, {}),
        (table(9, 15, 15, lowered_by=REDUCTION), Keep({}), True, {"a": 9, "b": 1, "c": 1}),
    ],
)
def test_plan(actual, wanted, is_ours, expected):
    """IACE changes its own drains and weights, and never an operator's."""
    changes = plan(actual, wanted, is_ours=is_ours)
    if isinstance(changes, dict):
        changes = {node: weight.value for node, weight in changes.items()}
    assert changes == expected


@pytest.mark.parametrize("server", "abc")
def test_a_mark_is_written_first_and_removed_last(server):
    """After a crash between two writes, the mark tells the next controller that the other weights are IACE's."""
    lowering = plan(table(1, 1, 1), Lower(server, 0.1, TRIAL))
    ending = plan(WeightTable(dict(sorted(lowering.items())), 256, None), End(server))
    others = [name for name in "abc" if name != server]
    assert list(lowering) == [server, *others]
    assert list(ending) == [*others, server]


def test_a_kind_keeps_its_defaults(monkeypatch):
    """A setting with the name of another kind's has its own default, until the user sets it."""
    caddy = create_model("Caddy", __base__=Section, api=(str, "http://127.0.0.1:2019"))
    monkeypatch.setitem(settings.KINDS, "command", caddy)
    table = settings.ActuatorSettings(kind="command")
    assert table.api == table.balancer.api == "http://127.0.0.1:2019"
    assert settings.ActuatorSettings(kind="command", api="http://lb:1").balancer.api == "http://lb:1"


@pytest.mark.parametrize("api", [(int, 2019), (str, Field(default="x", min_length=1)), (str, ...)])
def test_conflicting_settings_are_rejected(api):
    """A setting needs a default, and the type and limits that it has in other kinds."""
    with pytest.raises(TypeError, match=r"fleet\.actuator\.api.* in Caddy"):
        settings.merged_fields([*settings.KINDS.values(), create_model("Caddy", __base__=Section, api=api)])
