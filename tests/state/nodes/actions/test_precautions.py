"""At the first clear sign of a fault a server gets a lower weight for some seconds, and the drain after the proof."""

from dataclasses import replace

import pytest

from controller.views.report.event_text import sentence
from controller.views.report.progress import texts
from state.journal.journal import restored
from state.machine.event import EventKind as E
from state.nodes.actions.precautions import PRECAUTION_S
from state.nodes.capacity.peers import Peers
from testbed.simulated.governed_queues import GovernedQueues, by_counters
from testbed.simulated.reflex_balancer import BAD, FAULT_S, governed

LATE_S = FAULT_S - 15.0  # a start of IACE that is early enough for errors


def failing(**options) -> GovernedQueues:
    """A service in which `BAD` has just begun to answer only errors."""
    return governed("only errors", "roundrobin", from_s=LATE_S, **options)


def with_settings(**changes):
    def source(servers):
        evidence, config = by_counters(servers)
        return evidence, config.model_copy(update={"isolation": config.isolation.model_copy(update=changes)})

    return source


def test_a_precaution_saves_requests_until_the_drain():
    """The drain follows as one isolation, and users lose far fewer requests than with the setting off."""
    early, late = (
        failing().run(FAULT_S + 5.0),
        failing(source=with_settings(takes_precautions=False)).run(FAULT_S + 5.0),
    )
    (precaution,), (drain,) = early.of(E.PRECAUTION_TAKEN), early.drains()
    assert precaution.data["node"] == drain.data["node"] == BAD
    assert precaution.at_s < drain.at_s == late.drains()[0].at_s
    assert (early.governor.state.nodes[BAD].offences, early.governor.state.precautions) == (1, {})
    assert not late.of(E.PRECAUTION_TAKEN)
    assert len(early.servers.lost) <= len(late.servers.lost) - 8


def test_a_precaution_without_a_proof_ends_by_itself():
    """A burst of errors leaves no isolation, no record and no line in the log."""
    service = failing(lasts_s=0.6).run(FAULT_S + 3.0)
    state = service.governor.state
    assert service.servers.weight(BAD) < 30
    assert restored(state.as_plain(), daemon=True).precautions == state.precautions != {}
    assert service.governor.status().servers == {}
    service.run(FAULT_S + 3.0 + PRECAUTION_S)
    assert (service.servers.weight(BAD), state.nodes, state.precautions) == (100, {}, {})
    events = [event for event in service.events if event.at_s > FAULT_S]
    assert [event.kind for event in events] == [E.PRECAUTION_TAKEN, E.PRECAUTION_ENDED]
    assert all(BAD in sentence(event) and event.kind not in texts()["milestones"] for event in events)


def test_a_precaution_in_vain_is_not_repeated_soon():
    """The next fault gets the usual drain."""
    service = failing(lasts_s=0.6).run(FAULT_S + 20.0)
    service.servers.fault_s = (FAULT_S + 20.3, FAULT_S + 90.0)
    assert [drain.data["node"] for drain in service.run(FAULT_S + 25.0).drains()] == [BAD]
    assert len(service.of(E.PRECAUTION_TAKEN)) == 1


@pytest.mark.parametrize("obstacle", ["guard", "dry run", "reload", "queues", "nearly full"])
def test_no_precaution_is_taken(obstacle, monkeypatch):
    """It needs guards that allow the drain, cheap weights, and peers with room."""
    source = with_settings(absolute_max=0) if obstacle == "guard" else by_counters
    service = failing(source=source, rate=30.0 if obstacle in ("queues", "nearly full") else 8.0)
    if obstacle == "dry run":
        service.governor.configure(replace(service.settings, dry_run=True))
    elif obstacle == "reload":
        service.servers.has_cheap_weights = False
    elif obstacle == "queues":
        monkeypatch.setattr(Peers, "cost_s", lambda _, rates: (rates / rates[-1]) ** 8)
    elif obstacle == "nearly full":
        monkeypatch.setattr(Peers, "capacity", lambda *_, **__: 1.0)
    service.run(FAULT_S + 4.0)
    assert service.of(E.GRAVITY_WELL_CONFIRMED)
    assert not service.of(E.PRECAUTION_TAKEN)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("fault", "within_s", "lost_max"), [("slow route", 40.0, 21), ("slow tail", 15.0, 10), ("hangs", 40.0, 10)]
)
def test_a_server_that_leastconn_starves_is_drained(fault, within_s, lost_max):
    """Also behind retries, and with a precaution, the proof arrives.

    A slow route adds less in a second than HAProxy's rounding hides, so its proof takes 8 to 35 s, depending on chance.
    """
    service = governed(fault, "tuned", from_s=10.0).run(FAULT_S + within_s)
    assert [drain.data["node"] for drain in service.drains()] == [BAD]
    assert sum(at_s > FAULT_S for at_s in service.servers.lost) <= lost_max
