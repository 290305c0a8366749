"""`iace report` says how often operators undid an isolation, and which servers a limit kept in service."""

import io
from types import SimpleNamespace

import pytest
from rich.console import Console

from controller.commands import tables
from controller.views.history.history import History
from controller.views.report.event_text import harm
from controller.views.report.request_totals import totals_fields
from controller.views.status.isolation_review import AT_BALANCER, kept_in_service, undone_isolations
from controller.views.status.reported_period import _by_service
from state.machine.event import Event, EventKind as E

RESTARTED = Event(E.RESTARTED, 300.0, {})


def isolated(by="policy"):
    data = {"key": "i", "node": "web1", "cluster": "all", "gravity": 3.0, "reason": "errors", "offence": 1}
    return [
        Event(E.ISOLATION_INTENDED, 100.0, {**data, "components": {}, "until_s": 400.0, "by": by}),
        Event(E.ISOLATION_VERIFIED, 100.0, data),
    ]


def in_steps(*shares):
    events = []
    for number, share in enumerate(shares):
        step = {"key": f"i{number}", "weight_share": share, "is_next_step": number > 0}
        events += [Event(event.kind, event.at_s + number, {**event.data, **step}) for event in isolated()]
    return events


def abandoned(events, **facts):
    """These events, with the last step given up instead of verified."""
    data = {"key": events[-1].data["key"], "node": "web1", "reason": "nginx cannot be reloaded", **facts}
    return [*events[:-1], Event(E.ACTION_ABANDONED, 110.0, data)]


def restored(at_s, by):
    data = {"key": "r", "node": "web1", "reason": "a load test", "by": by}
    return [Event(E.RESTORATION_INTENDED, at_s, data), Event(E.RESTORATION_VERIFIED, at_s + 1, data)]


def found_in_service(at_s):
    return [Event(E.ISOLATION_EXPIRED, at_s, {"node": "web1", "reason": "the plant shows it in service"})]


@pytest.mark.parametrize(
    ("events", "total", "reasons"),
    [
        pytest.param(isolated() + restored(200.0, "ann"), 1, ["a load test"], id="by an operator"),
        pytest.param(isolated() + found_in_service(200.0), 1, [AT_BALANCER], id="at the balancer"),
        pytest.param([*isolated(), RESTARTED, *found_in_service(301.0)], 1, [], id="while IACE was away"),
        pytest.param([*isolated(), RESTARTED, *found_in_service(390.0)], 1, [AT_BALANCER], id="after its return"),
        pytest.param(isolated() + found_in_service(401.0), 1, [], id="at its time limit"),
        pytest.param(isolated() + restored(2000.0, "ann"), 1, [], id="much later"),
        pytest.param(isolated() + restored(200.0, "policy"), 1, [], id="by IACE"),
        pytest.param(isolated("bob") + restored(200.0, "ann"), 0, [], id="isolated by an operator"),
        pytest.param(in_steps(0.5, 0.1, None), 1, [], id="in three steps"),
        pytest.param(in_steps(0.5, None) + restored(200.0, "ann"), 1, ["a load test"], id="in steps, by an operator"),
        pytest.param(
            abandoned(in_steps(0.5, None), stage="reduced") + restored(200.0, "ann"), 1, ["a load test"], id="one step"
        ),
        pytest.param(abandoned(isolated()), 0, [], id="never carried out"),
        pytest.param(restored(200.0, "ann"), 0, [], id="isolated before the report begins"),
    ],
)
def test_only_early_returns_by_people_count_as_undone(events, total, reasons):
    """The figure says how often people disagreed with IACE."""
    undone = undone_isolations(History.of(events))
    assert (undone["of"], undone["times"], [item["reason"] for item in undone["reasons"]]) == (
        total,
        len(reasons),
        reasons,
    )


def test_a_restart_counts_for_each_of_several_services():
    """Its event names none of them."""
    events = [*isolated(), RESTARTED, *found_in_service(301.0)]
    histories = _by_service(SimpleNamespace(view=None), events, lambda node: "shop" if node else "")
    undone = undone_isolations(histories["shop"])
    assert (undone["of"], undone["times"]) == (1, 0)


def test_the_report_names_gains_objections_and_limits():
    """A server that the same limit kept in service twice is listed once."""
    data = {"subject": "web2", "gravity": 3.0, "guard": "quorum", "observed": 1.0, "limit": 2.0}
    blocked = [Event(E.ISOLATION_BLOCKED, at_s, data) for at_s in (150.0, 160.0)]
    document = {
        "service": "shop",
        "mode": "act",
        "since": None,
        "isolated": [],
        "would_isolate": [],
        "avoided_requests": 300.2,
        "avoided": [{"node": "web1", "requests": 300.2, "spared_range": {"least": 300, "least_failed": 300}}],
        "undone": undone_isolations(History.of(isolated() + restored(200.0, "ann"))),
        "kept_in_service": kept_in_service(History.of(blocked), lambda _at_s: "2026-01-31T12:00:00+00:00"),
    }
    console = Console(file=io.StringIO(), width=200)
    console.print(tables.reports([document | {"totals": totals_fields(1, {}, [])}], 1))
    text = console.file.getvalue()
    assert "Bad requests that this spared clients: at least 300 at web1" in text
    assert "undid 1 of 1 isolation within 15 min:\n  once: a load test" in text
    assert text.count("too few other servers would be left") == 1


def test_the_report_names_harm_and_claims_no_benefit_then():
    """An isolation that was undone is listed with what it did to the users of the other servers."""
    at = "2026-01-31T12:00:00+00:00"
    figures = harm({"harm_before_s": 0.2, "harm_after_s": 3.1})
    isolation = {"node": "web1", "at": at, "by": "policy", "reason": "slow", "harm": figures, "undone_at": at}
    document = {"service": "shop", "mode": "act", "since": None, "isolated": [isolation], "would_isolate": []}
    console = Console(file=io.StringIO(), width=300)
    console.print(tables.reports([document | {"totals": totals_fields(1, {}, [])}], 1))
    text = console.file.getvalue()
    assert "3,100 ms instead of 200 ms" in text
    assert "Users fared worse after 1 of 1 isolation" in text
    assert "spared" not in text


def test_the_report_shows_an_undo_beside_the_verdict():
    """An isolation that had helped does not count as one that made users fare worse."""
    at = "2026-01-31T12:00:00+00:00"
    undo = {"harm": harm({"harm_before_s": 0.2, "harm_after_s": 3.1}), "undone_at": at}
    isolation = {"node": "web1", "at": at, "by": "policy", "reason": "slow", "helped": True, **undo}
    document = {"service": "shop", "mode": "act", "since": None, "isolated": [isolation], "would_isolate": []}
    console = Console(file=io.StringIO(), width=300)
    console.print(tables.reports([document | {"totals": totals_fields(1, {}, [])}], 1))
    text = console.file.getvalue()
    assert "that helped, until IACE undid it for an overload" in text
    assert "fared worse" not in text


@pytest.mark.parametrize("only_observes", [False, True])
def test_only_a_report_on_an_observed_service_speaks_of_permission(only_observes):
    """A server that had to wait while IACE could act was not part of a dry run."""
    waited = {"node": "web1", "from": "2026-01-31T12:00:00+00:00", "requests": 2.0, "reason": "errors"}
    document = {"service": "shop", "mode": "act", "only_observes": only_observes, "since": None, "isolated": []}
    document |= {"would_isolate": [waited], "avoidable_requests": 2.0, "healthy": []}
    console = Console(file=io.StringIO(), width=300)
    console.print(tables.reports([document | {"totals": totals_fields(1, {}, [])}], 1))
    assert ("allowed to act" in console.file.getvalue()) == only_observes


def test_a_lower_weight_in_place_of_a_drain_counts_as_kept_in_service():
    """The report names the limit that forbade the drain."""
    event, _ = isolated()
    lowered = Event(event.kind, event.at_s, {**event.data, "weight_share": 0.1, "instead_of": "quorum"})
    kept = kept_in_service(History.of([event, lowered]), str)
    assert [(item["node"], item["guard"]) for item in kept] == [("web1", "quorum")]
