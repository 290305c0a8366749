"""Runs a case without IACE, and with an oracle. Neither depends on the product's rules.

The oracle knows the bad servers and the time of their fault. It tries each action that IACE has at this balancer for
the whole fault, and keeps the best one. It has none of IACE's limits. But its action is fixed, so IACE can beat it.
"""

import pickle
import statistics
from typing import NamedTuple

from metrics.observation import Floats
from testbed.audit.record import Results
from testbed.audit.situations import Affinity, Change, Situation
from testbed.audit.world import World
from testbed.harm import RERUNS
from testbed.scoreboard.cases import Case, fault_of
from testbed.simulated.queueing_servers import QueueingServers


class Action(NamedTuple):
    """What the oracle does to the bad servers: `share` is the part of their weight that they keep."""

    share: float
    moves_sessions: bool = False


NOTHING = Action(1.0)
DRAIN = Action(0.0)
MAINTENANCE = Action(0.0, moves_sessions=True)
LOWER_WEIGHTS = (Action(0.15), Action(0.4), Action(0.7))


class Reference(NamedTuple):
    """The users' costs in each second without IACE and with the oracle; a situation also has its clients' records."""

    unaided_s: Floats
    oracle_s: Floats
    action: Action
    unaided_results: Results | None


def reference_of(case: Case) -> Reference:
    """Run a case without IACE, and with each action of the oracle."""
    servers = _simulation(case)
    with_action = {}
    if fault := fault_of(case):
        servers.advance_to(fault.from_s)
        saved = pickle.dumps(servers)
        for action in possible_actions(case):
            with_action[action] = _costs_with(action, fault, pickle.loads(saved))  # noqa: S301 - written above
    costs_s = {NOTHING: servers.costs_s(), **with_action}
    best = min(costs_s, key=lambda action: costs_s[action].sum())
    return Reference(costs_s[NOTHING], costs_s[best], best, servers.results() if isinstance(servers, World) else None)


def chance_of(case: Case) -> float:
    """The standard deviation of the cost without IACE, s, if the balancer passes over one turn in fifty."""
    return statistics.stdev(float(_simulation(case, shuffle + 1).costs_s().sum()) for shuffle in range(RERUNS))


def possible_actions(case: Case) -> list[Action]:
    """What IACE could do at the balancer of this case."""
    actions = [DRAIN]
    if case.service.has_weights:
        actions += LOWER_WEIGHTS
    if isinstance(case, Situation) and case.setup.is_haproxy and case.affinity not in (Affinity.NONE, Affinity.HASH):
        actions.append(MAINTENANCE)
    return actions


def _simulation(case: Case, shuffle: int = 0) -> QueueingServers:
    return (
        World(case, shuffle, is_governed=False)
        if isinstance(case, Situation)
        else QueueingServers(case.service, shuffle)
    )


def _costs_with(action: Action, fault: Change, servers: QueueingServers) -> Floats:
    while servers.now_s < fault.until_s:
        for name in fault.servers:  # again each second, since a person's maintenance replaces a drain
            servers.give_share(name, action.share)
            if action.moves_sessions:
                servers.move_sessions(name)
        servers.advance_to(servers.now_s + 1.0)
    for name in fault.servers:
        servers.give_share(name, 1.0)
    return servers.costs_s()
