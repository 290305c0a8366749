"""One history of isolations serves reports, explanations, backtests and counters."""

import math
from dataclasses import replace

import pytest
from fleet_stage import FleetStage
from virtual_fleet import ServerFault

from controller.replay.fleet import BadNodes, FleetReplay
from controller.replay.incidents.settings import config_of
from controller.replay.shadow_governor import periods_out
from controller.views.history.history import History
from controller.views.history.isolations import Ending
from controller.views.report.event_text import shown_kind, texts
from state.journal.moves import GONE
from state.journal.records import EXPIRY
from state.machine.event import Event, EventKind as E
from state.nodes.actions.verification import BACK_IN_SERVICE
from state.nodes.guards import guards


def event(kind, at_s, **data):
    return Event(kind, at_s, {"node": "web1", **data})


def step(at_s, share=None, *, is_next_step=False):
    """The events of a verified drain, or of a lower weight."""
    key = f"isolate-{at_s}"
    intent = event(E.ISOLATION_INTENDED, at_s, key=key, until_s=900.0, weight_share=share, is_next_step=is_next_step)
    return [intent, event(E.ISOLATION_VERIFIED, at_s + 1, key=key)]


def restored(**facts):
    return [event(E.RESTORATION_INTENDED, 199.0, reason="any", **facts), event(E.RESTORATION_VERIFIED, 200.0)]


IN_STEPS = [*step(100.0, 0.6), *step(110.0, 0.3, is_next_step=True), *step(120.0, is_next_step=True)]
NO_HELP = event(E.ISOLATION_JUDGED, 150.0, helped=False, before=0.1, after=0.1, signal="errors")
ENDINGS = {
    None: [],
    Ending.BY_IACE: restored(),
    Ending.INEFFECTIVE: [NO_HELP, *restored()],
    Ending.HARMFUL: restored(harm_before_s=0.1, harm_after_s=2.0),
    Ending.NEEDED: restored(cause="peer_lost"),
    Ending.BY_OPERATOR: restored(by="ann"),
    Ending.TIME_LIMIT: restored(by=EXPIRY),
    Ending.AT_BALANCER: [event(E.ISOLATION_EXPIRED, 200.0, reason=BACK_IN_SERVICE)],
    Ending.WHILE_AWAY: [Event(E.RESTARTED, 199.0, {}), event(E.ISOLATION_EXPIRED, 200.0, reason=BACK_IN_SERVICE)],
    Ending.SERVER_GONE: [event(E.ISOLATION_EXPIRED, 200.0, reason=GONE)],
    Ending.TAKEN_OVER: [event(E.NODE_TAKEN_OVER, 200.0, reason="any")],
    Ending.REPLACED: step(200.0),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_steps_are_one_isolation_whose_end_is_a_code(ending):
    """Three steps begin with the first and have the weight of the last."""
    isolation = History.of([*IN_STEPS, *ENDINGS[ending]]).isolations.all[0]
    assert [step.weight_share for step in isolation.steps] == [0.6, 0.3, None]
    assert (isolation.started_at_s, isolation.weight_share) == (100.0, None)
    assert (isolation.ending, isolation.ended_at_s) == (ending, ending and 200.0)


@pytest.mark.parametrize(("verdict", "helped", "ending"), [(True, True, Ending.NEEDED), (None, False, Ending.HARMFUL)])
def test_an_undo_stands_in_only_for_a_missing_verdict(verdict, helped, ending):
    """The figures of the overload are kept either way."""
    judged = replace(NO_HELP, data={**NO_HELP.data, "helped": verdict})
    (isolation,) = History.of([*IN_STEPS, judged, *ENDINGS[Ending.HARMFUL]]).isolations.all
    assert (isolation.helped, isolation.ending, isolation.undone_at_s) == (helped, ending, 199.0)


def test_no_operator_is_blamed_for_a_time_limit_or_a_pod_that_was_given_back():
    """The cause says how an isolation ended, whoever had ordered it."""
    ordered = [*step(100.0), *restored(by="ann", cause="time_limit")]
    intent, verified = step(300.0)
    given_back = event(E.ISOLATION_EXPIRED, 400.0, reason="any", is_given_back=True)
    pod = [replace(intent, data={**intent.data, "replaces_first": True}), verified, given_back]
    isolations = History.of([*ordered, *pod]).isolations.all
    assert [isolation.ending for isolation in isolations] == [Ending.TIME_LIMIT, Ending.ABANDONED]


def test_every_ending_has_a_text():
    """The page of `iace report --html` words each."""
    assert texts()["endings"].keys() == {"none", *Ending}


def test_a_daemon_keeps_only_open_isolations():
    """The history of the counters does not grow."""
    history = History(keeps_past=False)
    open_after = [
        history.apply(item).isolation is not None and history.isolations.current("web1")
        for item in [*IN_STEPS, *restored()]
    ]
    assert list(map(bool, open_after)) == [True] * 7 + [False]
    assert (
        history.isolations.all,
        history.isolations.steps,
        history.apply(event(E.NODE_READMITTED, 300.0)).isolation,
    ) == ([], [], None)


def test_an_isolation_from_before_a_snapshot_continues():
    """A journal without its oldest events still knows which servers are out."""
    stage = FleetStage(8, faults=[ServerFault(20, 500, "errors", ["s1"], share=0.5)])
    stage.until(E.ISOLATION_VERIFIED)
    history = History.of([Event(E.SNAPSHOT, stage.now_s, {"state": stage.state.as_plain()})])
    assert (history.isolations.current("s1").node, history.isolations.current("s2"), history.isolations.all) == (
        "s1",
        None,
        [],
    )


def test_a_backtest_has_a_period_for_each_weight():
    """Each step lasts until the next one."""
    decisions = [
        {"kind": item.kind.value, "at_s": item.at_s, "subject": "web1", "data": item.data} for item in IN_STEPS
    ]
    assert [period[:2] for period in periods_out(decisions)["web1"]] == [(100, 110), (110, 120), (120, math.inf)]


def test_guards_see_the_wall_clock_in_a_stage_and_a_backtest(monkeypatch):
    """A stage has a fixed date, and a backtest that of its past."""
    times_s = []
    forbid = guards.forbid

    def watched(candidate, **options):
        times_s.append(candidate.unix_time_s - candidate.now_s)
        return forbid(candidate, **options)

    monkeypatch.setattr(guards, "forbid", watched)
    faults = [ServerFault(20, 500, "errors", ["s1"], share=0.5)]
    stage = FleetStage(8, faults=faults)
    stage.until(E.ISOLATION_VERIFIED)
    assert set(times_s) == {stage.started_unix_s}
    times_s.clear()
    plant = FleetStage(8, faults=faults).plant
    replay = FleetReplay([config_of({})], BadNodes(1.5))
    for _ in range(60):
        (observation,) = plant.observe()
        replay.take(replace(observation, plant_time_s=stage.started_unix_s + observation.plant_time_s))
    assert set(times_s) == {0.0}


@pytest.mark.parametrize("is_next_step", [False, True])
def test_an_isolation_outlasts_a_failed_step(is_next_step):
    """It keeps the weight of its earlier step, and a later return ends it."""
    failed = event(E.ACTION_ABANDONED, 121.0, key="isolate-120.0", reason="refused", stage="reduced")
    history = History.of([*step(100.0, 0.3), step(120.0, is_next_step=is_next_step)[0], failed])
    isolation = history.isolations.current("web1")
    assert (isolation.weight_share, [item.out for item in history.isolations.steps]) == (0.3, [True, False])
    for later in restored():
        history.apply(later)
    assert (isolation.ending, isolation.ended_at_s) == (Ending.BY_IACE, 200.0)


@pytest.mark.parametrize(
    ("facts", "ending", "kind"),
    [({"failed": True}, Ending.FAILED, E.ISOLATION_FAILED), ({}, Ending.ABANDONED, E.ACTION_ABANDONED)],
)
def test_a_drain_that_is_tried_again_has_failed(facts, ending, kind):
    """The journal calls it abandoned, like one that IACE no longer wants."""
    intent, _ = step(100.0)
    end = event(E.ACTION_ABANDONED, 101.0, key=intent.data["key"], reason="it is busy", **facts)
    (isolation,) = History.of([intent, end]).isolations.all
    assert (isolation.ending, shown_kind(end)) == (ending, kind)
    assert isolation.steps[0].failure == ("it is busy" if facts else None)
