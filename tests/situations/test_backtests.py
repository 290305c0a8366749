"""A backtest decides as the daemon does, up to the first action, in random situations.

The daemon's loop governs simulated servers. The same traffic then passes without IACE, and `iace backtest` reads it.
"""

import random
import statistics
from dataclasses import replace

import pytest
from night import at_night

from testbed.simulated.logging_servers import LoggingServers
from testbed.simulated.queueing_servers import FAULTS, Client, Fault, Service, idle, late
from testbed.simulated.situation import ALWAYS, Change, Risk, Situation, Source, Visit, Want
from testbed.simulated.situation_runs import backtests_of_logs, outcomes

pytestmark = pytest.mark.proof

DOWN = Fault(is_down=True)
LENGTH_S = 450.0


class Pods(LoggingServers):
    """Behind a balancer that lists only the servers that run."""

    def nodes(self, *details):
        return [member for member in super().nodes(*details) if not self.named[member.name].fault.is_down]

    def schedule(self, at_s, fault, *names):
        """A pod that does not exist at the beginning must get no requests before the first health check either."""
        if at_s:
            super().schedule(at_s, fault, *names)
        else:
            self.suffer(fault, *names)


def random_changes(draw):
    """Return what happens to the servers in each kind of situation."""
    slow = Fault(times=draw.uniform(6.0, 12.0))
    slower = Fault(times=draw.uniform(2.6, 3.4))
    errors = Fault(errors=draw.uniform(0.2, 1.0))
    redirects = Fault(wrong=1.0, status=302)
    far = late(draw.uniform(40.0, 90.0))
    restart = Change(DOWN, until_s=30)
    period_s = draw.randrange(70, 150)
    return {
        "nothing": [],
        "errors": [Change(errors)],
        "slow": [Change(slow)],
        "slower": [Change(slower)],
        "missing pages": [Change(Fault(wrong=1.0))],
        "far zone": [Change(far, from_s=ALWAYS)],
        "far zone, then errors": [Change(far, from_s=ALWAYS), Change(far._replace(errors=0.5))],
        "standbys": [Change(redirects, (1, 2), ALWAYS)],
        "most begin to redirect": [Change(redirects, (1, 2, 3, 4), until_s=draw.uniform(100.0, 600.0))],
        "warm-up": [restart, Change(slow, (1,), 30, draw.uniform(60.0, 180.0))],
        "slow after a restart": [restart, Change(slow, from_s=30)],
        "slower after a restart": [restart, Change(slower, from_s=30)],
        "log: rollout": [
            Change(DOWN, (1, 2, 3, 4), ALWAYS),
            *(Change(DOWN, (number + 4,), 3 * number) for number in (1, 2, 3, 4)),
            *(Change(slower if number == 2 else Fault(), (number,), 3 * number) for number in (1, 2, 3, 4)),
        ],
        "log: lost workers": [
            change
            for at_s in range(0, 400, period_s)
            for change in (Change(Fault(refuses=True), from_s=at_s), Change(slow, from_s=at_s + 2))
        ],
        "log: failing client": [Visit(Client(draw.uniform(2.0, 8.0), status=500), ALWAYS), Change(Fault(errors=0.15))],
        "log: sticky client": [Visit(Client(draw.uniform(1.0, 4.0), status=500, server="web1"))],
        "log: hang": [Change(FAULTS["hangs"])],
        "log: pair, errors": [Change(errors)],
        "log: pair, slow": [Change(slow)],
        "log: busy, errors": [Change(errors)],
        "log: busy, slow": [Change(slow)],
        "log: busy, nothing": [],
    }


def random_service(name, draw):
    """Return the service for a kind of situation. A pair may lose no server, and busy peers may lack the capacity."""
    if "busy" in name:
        return Service(servers=draw.randint(3, 5), load=draw.uniform(0.5, 0.85), rate=8.0, work="steady")
    servers = 8 if "rollout" in name else 2 if "pair" in name else draw.randint(5, 7)
    return idle(draw.uniform(15.0, 30.0), servers, draw.uniform(4.0, 8.0))


def random_situations(seed, *, with_log):
    """Return one situation of each kind; only a log shows clients, queues, and starts that take seconds."""
    draw = random.Random(seed)
    situations = []
    for name, changes in random_changes(draw).items():
        balancer = Pods if "rollout" in name else LoggingServers
        service = replace(random_service(name, draw), seed=draw.randrange(10**6))
        seconds = dict.fromkeys(Source, LENGTH_S)
        if with_log or not name.startswith("log:"):
            situations.append(
                Situation(name, Risk.HARM, service, tuple(changes), seconds, (1,), Want.RELIEVED, balancer=balancer)
            )
    return situations


def first_actions(situations, results):
    """Return the time of each situation's first action, by the situation, the server and the kind of action."""
    actions = {}
    for situation, outcome in zip(situations, results, strict=True):
        if times_s := outcome.first_s[Want.RELIEVED]:
            server = min(times_s, key=times_s.get)
            kind = "drain" if outcome.first_s[Want.DRAINED].get(server) == times_s[server] else "lower weight"
            actions[situation.name, server, kind] = times_s[server]
    return actions


@pytest.mark.parametrize("seed", [1, at_night(2), at_night(3)])
def test_the_backtest_of_a_log_decides_as_the_daemon(seed):
    """Both begin with the same action on the same server, or take none, within ten seconds; mostly within one."""
    situations = random_situations(seed, with_log=True)
    by_daemon = first_actions(situations, outcomes(situations, Source.LOG))
    assert {kind for _, _, kind in by_daemon} == {"drain", "lower weight"}
    assert 0 < len(by_daemon) < len(situations)
    by_backtest = first_actions(situations, backtests_of_logs(situations))
    assert by_backtest == pytest.approx(by_daemon, abs=10.0)
    assert statistics.median(abs(by_backtest[action] - at_s) for action, at_s in by_daemon.items()) <= 1.0


@pytest.mark.parametrize("seed", [1, at_night(2), at_night(3)])
def test_the_backtest_of_a_table_decides_as_the_daemon(seed):
    """The daemon reads the same servers from Prometheus, which takes it up to five scrapes longer."""
    situations = random_situations(seed, with_log=False)
    by_daemon = first_actions(situations, outcomes(situations, Source.PROMETHEUS))
    assert 0 < len(by_daemon) < len(situations)
    assert first_actions(situations, outcomes(situations, Source.TABLE)) == pytest.approx(by_daemon, abs=75.0)
