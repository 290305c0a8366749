"""`iace run` on a fleet ends with the documented exit codes, with a real Prometheus and HAProxy."""

import pytest
from governed_fleet import SideBySide

from state.exit_codes import ExitCode
from testbed.real.fleet_servers import MANY_ERRORS, ONLY_ERRORS

pytestmark = [pytest.mark.process, pytest.mark.xdist_group("punctual")]
BAD = "s3"
NOT_SLOW_S = 1.0  # with so many processes, healthy servers may be slower than usual at the end of a run
RATES = {"test_a_bad_server_kept_by_a_budget_ends_in_51": 30.0}  # with fewer requests it may look healthy at the end
together = SideBySide()


def run(fleet, *options, **settings):
    """Run `iace run` for half a minute, and return its exit code and report."""
    return fleet.run("--ticks", "30", *options, **{"fleet__signals__slow__slower_by_s": NOT_SLOW_S, **settings})


@together.test
def test_a_healthy_fleet_ends_in_0(fleet):
    """No server is isolated, and every phase passes."""
    code, report = run(fleet)
    assert code == ExitCode.COHERENT_LOCK, report
    assert fleet.states() == {}


@together.test
def test_a_bad_server_is_isolated_at_the_end(fleet):
    """Without it there are no errors."""
    fleet.suffer(ONLY_ERRORS, BAD)
    code, report = run(fleet, isolation__backoff_base_s=3000)  # or it is on probation again by then
    assert code == ExitCode.COHERENT_LOCK, report
    assert fleet.states() == {BAD: "drain"}


@together.test
def test_errors_of_all_servers_end_in_50(fleet):
    """The fleet is outside its limits, and isolating a server would not help."""
    fleet.suffer(MANY_ERRORS)
    code, report = run(fleet)
    assert code == ExitCode.CRITICAL_DISSONANCE, report
    assert fleet.states() == {}


@together.test
def test_a_bad_server_kept_by_a_budget_ends_in_51(fleet):
    """It stays in service, and the report names it with the budget."""
    fleet.suffer(ONLY_ERRORS, BAD)
    code, report = run(fleet, isolation__absolute_max=0)
    assert code == ExitCode.ISOLATION_BLOCKED, report
    assert fleet.states() == {}


@together.test
def test_a_dry_run_changes_nothing(fleet):
    """HAProxy gets no command that changes anything, even with a bad server."""
    fleet.suffer(ONLY_ERRORS, BAD)
    commands = []
    fleet.relay.before["set "] = lambda: commands.append("set")
    code, report = run(fleet, "--dry-run")
    assert code == ExitCode.CRITICAL_DISSONANCE, report.get("causes", report)
    assert commands == []
    assert fleet.states() == {}


@together.test
def test_a_selector_that_matches_nothing_ends_in_69(fleet):
    """The report names the selector and a remedy."""
    code, report = run(fleet, fleet__signals__slow__histogram='no_such_histogram{job="shop"}')
    assert code == ExitCode.PLANT_UNAVAILABLE, report
    assert "no_such_histogram" in str(report)


@together.test
def test_a_run_next_to_a_daemon_only_observes(fleet):
    """The run names the governing daemon and isolates no server; the daemon does."""
    fleet.govern()
    fleet.suffer(ONLY_ERRORS, BAD)
    _, report = run(fleet)
    assert report["run"]["held_by"].startswith("iace govern on "), report
    assert report["isolations"] == []
    fleet.until_out(BAD)
