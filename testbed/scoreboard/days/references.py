"""Runs a life without IACE, and with an oracle. Neither depends on the product's rules.

The oracle knows when a single server is bad. It tries a drain and each lower weight for that time. Load and leaks
change during a long trouble, so each ten minutes count with the action that was best in them.
"""

import pickle
import statistics
import time
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from testbed.audit.slowness import Usual
from testbed.harm import RERUNS
from testbed.scoreboard.days.lives import AFTERMATH_S, DAY_S, Episode, Life
from testbed.scoreboard.days.living_servers import LivingServers
from testbed.scoreboard.days.record import PackedResults
from testbed.scoreboard.references import DRAIN, LOWER_WEIGHTS
from testbed.simulated.queueing_servers import HEALTHY

CHOICE_S = 600
CALM_S = 1200.0  # of a run that shows the usual response times


class Reference(NamedTuple):
    """The summed costs of each second without IACE and with the oracle, and what else is known without IACE."""

    unaided_s: Floats
    oracle_s: Floats
    unaided_results: PackedResults
    requests: int
    usual: Usual
    processor_s: float = 0.0


def reference_of(life: Life) -> Reference:
    """Run a life without IACE, and each trouble of one server with each action of the oracle."""
    began_s = time.process_time()
    servers = LivingServers(life)
    trials = {}
    for trouble in life.troubles:
        if trouble.server:
            servers.advance_to(trouble.from_s)
            saved = pickle.dumps(servers)
            trials[trouble] = [_costs_with(action.share, trouble, saved) for action in (DRAIN, *LOWER_WEIGHTS)]
    results = servers.results()
    unaided_s = servers.summed_costs_s()
    oracle_s = unaided_s.copy()
    for trouble, costs_s in trials.items():
        end_s = int(trouble.until_s + AFTERMATH_S)
        starts_s = range(int(trouble.from_s), int(trouble.until_s), CHOICE_S)
        for part in map(
            slice, starts_s, [*starts_s[1:], end_s], strict=False
        ):  # the last one has the queues that remain
            oracle_s[part] = min((trial_s[part] for trial_s in (unaided_s, *costs_s)), key=np.sum)
    usual = _usual(life)
    return Reference(unaided_s, oracle_s, results, servers.result().requests, usual, time.process_time() - began_s)


def chance_of(life: Life) -> float:
    """The standard deviation of a request's mean cost without IACE, s, as for the short cases."""
    return statistics.stdev(LivingServers(life, shuffle + 1).result().cost_s for shuffle in range(RERUNS))


def _costs_with(share: float, trouble: Episode, saved: bytes) -> Floats:
    servers: LivingServers = pickle.loads(saved)  # noqa: S301 - written by the caller
    for step in sorted(servers.life.steps, key=lambda step: step.at_s):
        if step.server == trouble.server and trouble.from_s <= step.at_s <= trouble.until_s:
            servers.advance_to(step.at_s)
            servers.give_share(step.server, 1.0 if step.fault == HEALTHY else share)
    servers.advance_to(trouble.until_s + AFTERMATH_S + 2.0 * servers.service.patience_s)
    return servers.summed_costs_s()


def _usual(life: Life) -> Usual:
    """The median of a calm night, and the longest times of a calm peak. So the daily curve alone is never slowness."""
    service = replace(life.service, length_s=CALM_S)
    at_peak = LivingServers(Life(service, peak_s=0.0)).results().unpacked()
    at_night = LivingServers(Life(service, peak_s=DAY_S / 2)).results().unpacked()
    night = Usual.of(at_night)
    peak = Usual.of(at_peak)
    return Usual(night.median_s, peak.longest_s, (night.means_s[0], peak.means_s[0]))
