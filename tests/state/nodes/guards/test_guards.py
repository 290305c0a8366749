"""Every candidate passes the one table of guards, whatever its origin."""

import re
import textwrap
import tomllib

import pytest
from cookie_site import cookie_site
from fleet_stage import FleetStage
from virtual_fleet import ServerFault

from controller.config.settings import ServiceSettings
from controller.views.report.event_text import texts
from state.action import Approve, Exempt, ExemptionKind, Isolate, Pause
from state.governor_inputs import Commanded
from state.machine.event import EventKind
from state.nodes.guards import guards
from state.nodes.guards.candidate import Origin
from state.nodes.guards.guards import Guard, Row
from state.nodes.isolation import Mode
from state.nodes.repair_policy.policy import RepairPolicy
from testbed.repository import ROOT
from testbed.simulated.governed_queues import GovernedQueues, by_counters
from testbed.simulated.idle_service import BROKEN, FAILING, WeightedStage
from testbed.simulated.queueing_servers import Service

BUSY = {"fault_s": (90.0, 220.0), "length_s": 200.0}
SPARE_WORKERS = Service(workers=32, rate=20.0, load=0.2, work="steady", fault="30 % errors", **BUSY)
NO_SPARE_SERVER = Service(servers=4, workers=4, rate=8.0, load=0.8, work="steady", fault="five times as slow", **BUSY)


@pytest.mark.parametrize("guard", Guard)
def test_each_row_is_complete(guard):
    """A guard has a text for operators, says when it refuses, and gives a reason for its exemptions."""
    row = guard.row
    checks = [check for check in (row.isolation, row.budget, row.readmission, row.repair, row.all_actions) if check]
    assert guard in texts()["reasons"], f"add a text for {guard} to [reasons] in texts.toml"
    assert all(check.__doc__ for check in checks)
    assert checks or row.note
    assert bool(row.exempt) == bool(row.because)


def by_detector():
    stage = WeightedStage(6)
    stage.suffer(10, web1=FAILING)
    return stage


def by_operator():
    stage = WeightedStage(6)
    stage.command(Isolate("web1"))
    return stage


def by_approval():
    stage = WeightedStage(6, {"mode": Mode.APPROVE})
    stage.suffer(10, web1=FAILING)
    stage.command(Approve("web1"))
    return stage


def by_zone():
    stage = WeightedStage(6, {"zone_mode": "act"}, zones="abc")
    stage.suffer(25, web1=BROKEN, web4=BROKEN)
    return stage


def by_backup():
    stage = WeightedStage(2, {"backup_mode": "act"}, backup="web2")
    stage.suffer(25, web1=BROKEN)
    return stage


def by_lower_weight():
    stage = WeightedStage(3, {"backoff_base_s": 20.0, "probation_ticks": 10}, rate=10.0)  # idle, so without steps
    stage.suffer(10, web2=FAILING)
    stage.suffer(10, web1=FAILING, web2=FAILING)
    stage.suffer(60, web1=FAILING)
    return stage


def by_next_step():
    return GovernedQueues(SPARE_WORKERS).run(135.0)


def by_repair():
    governed = GovernedQueues(NO_SPARE_SERVER)
    governed.governor.configure(governed.settings.with_isolation(repair=RepairPolicy((("restart",),))))
    return governed.run(130.0)


def by_sessions():
    return cookie_site(servers=2).run(60.0)


# For each origin a situation in which it isolates web1.
SITUATIONS = {
    Origin.DETECTOR: by_detector,
    Origin.OPERATOR: by_operator,
    Origin.APPROVAL: by_approval,
    Origin.ZONE: by_zone,
    Origin.BACKUP: by_backup,
    Origin.LOWER_WEIGHT: by_lower_weight,
    Origin.NEXT_STEP: by_next_step,
    Origin.REPAIR: by_repair,
    Origin.SESSIONS: by_sessions,
}


def isolates(origin):
    """Whether this origin isolates web1 in its situation. A higher weight is no isolation, and passes no guard."""
    changes = (event.data for event in SITUATIONS[origin]().of(EventKind.ISOLATION_INTENDED))
    return ("web1", origin.name.lower()) in {
        (data["node"], data["cause"]) for data in changes if "raised_from" not in data
    }


@pytest.mark.parametrize("is_exempt", [False, True])
@pytest.mark.parametrize("origin", Origin)
def test_a_new_row_applies_to_every_origin(origin, is_exempt, monkeypatch):
    """One more row prevents the isolation, unless it exempts the origin."""
    row = Row("new", lambda candidate: candidate.origin is origin, exempt=(origin,) if is_exempt else ())
    monkeypatch.setattr(guards, "_ROWS", (*guards._ROWS, (row.name, row)))
    assert isolates(origin) == is_exempt


@pytest.fixture
def example_test(monkeypatch):
    """Add the guard of CONTRIBUTING.md with its text, and return the page's test."""
    section = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8").partition("## Add a guard")[2]
    check, row, text, test, *_ = map(textwrap.dedent, re.findall(r"```\w+\n(.*?) *```", section, re.DOTALL))
    names = vars(guards) | {
        "governed": lambda **changes: FleetStage(8, **changes),
        "errors_of": lambda servers, first_s: ServerFault(first_s, 10_000, "errors", servers, share=0.3),
    }
    exec(check + row + test, names)  # noqa: S102 - the project's own page
    name = names["YOUNG"].name
    monkeypatch.setattr(guards, "_ROWS", (*guards._ROWS, (name, names["YOUNG"])))
    monkeypatch.setitem(texts()["reasons"], name, tomllib.loads(text)[name])
    return names["test_a_young_server_stays"]


def test_the_example_of_a_guard_passes_its_test(example_test):
    """It keeps a young server in service, and the status names it."""
    example_test()


@pytest.mark.usefixtures("example_test")
@pytest.mark.parametrize("origin", Origin)
def test_the_example_of_a_guard_leaves_other_tests_alone(origin):
    """The servers of these situations have all just started, and are isolated nevertheless."""
    assert isolates(origin)


def test_an_operator_hears_of_a_pause_first():
    """To end the exemption would not help while IACE is paused."""
    stage = WeightedStage(6)
    stage.command(Exempt("web1", ExemptionKind.VETO, 600.0))
    assert stage.command(Isolate("web1")).refusal.guard is Guard.VETO
    stage.command(Pause(600.0))
    assert stage.command(Isolate("web1")).refusal.guard is Guard.PAUSED


def test_an_operator_isolates_a_server_while_all_are_down():
    """No server counts for the budgets then, and the command is refused."""
    stage = WeightedStage(3)
    for server in stage.servers.servers:
        server.fails_check = True
    stage.tick(2)
    assert stage.command(Isolate("web1")).guard is Guard.IN_FLIGHT


def approved(service):
    """The governed service, and the answer to the approval of the first request."""

    def in_approval_mode(servers):
        evidence, config = by_counters(servers)
        return evidence, config.model_copy(update={"services": {"*": ServiceSettings(mode="approve")}})

    governed = GovernedQueues(service, in_approval_mode).run(90.0)
    while not governed.governor.state.requests and governed.servers.now_s < service.length_s:
        governed.run(governed.servers.now_s + 1.0)
    governed.submit(Commanded(Approve("web1"), "ada", "it is bad"))
    return governed


def test_one_approval_covers_all_steps():
    """The others are busy, so the approved isolation begins with a lower weight, and ends with a drain by itself."""
    governed = approved(SPARE_WORKERS).run(140.0)
    steps = [event.data.get("weight_share", 0.0) for event in governed.of(EventKind.ISOLATION_INTENDED)]
    assert (steps[0] > 0.0, steps[-1], len(governed.of(EventKind.ISOLATION_REQUESTED))) == (True, 0.0, 1)


def test_an_approval_does_not_overload_the_others():
    """It is refused if they queue already, and the request stays open."""
    governed = approved(Service(workers=2, rate=20.0, load=0.92, work="wide", fault="5 % errors", **BUSY))
    (refused,) = governed.of(EventKind.COMMAND_REFUSED)
    assert (refused.data["guard"], list(governed.governor.state.requests)) == (Guard.CAPACITY, ["web1"])
