"""Shows kinds of cases in rows of their own, since a mean over all of them hides what each gets.

Two rows need further runs: of fleets with a long fault, and of situations without their restart. These are copies of
drawn cases with daemons of their own, so they change no other figure. `at_night` makes cases for a run of their own.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace

from testbed.audit.situations import Situation
from testbed.scoreboard.cases import Case
from testbed.scoreboard.scores import Score
from testbed.scoreboard.totals import parts
from testbed.simulated.queueing_servers import Service
from testbed.simulated.random_fleets import Fleet

LONG_FAULT_S = 1800.0
FLEETS_PER_LONG_FAULT = 16
LONG_SERVERS_MAX = 10  # larger fleets take long to simulate
CALM_LOAD_MAX = 0.5
PEAK_S = 900.0
NIGHT_FAULT_S = (1080.0, 1280.0)  # the forecast has forgotten the peak by then
NIGHT_SHARES = (0.3, 0.6)


@dataclass(frozen=True)
class AfterPeak(Service):
    """A service that has its load until `PEAK_S`, and then only `night_share` of its requests."""

    night_share: float = NIGHT_SHARES[0]

    def requests(self) -> list[tuple[float, float, float]]:
        draw = random.Random(self.seed)
        return [request for request in super().requests() if request[0] < PEAK_S or draw.random() < self.night_share]


def at_night(cases: Sequence[Case]) -> list[Fleet]:
    """The small fleets with a fault and HAProxy's counters. Their load becomes a peak, and the fault follows it."""
    fleets = []
    for fleet in cases:
        service = fleet.service
        if isinstance(fleet, Fleet) and service.fault and service.servers <= LONG_SERVERS_MAX and not fleet.scrape_s:
            service = replace(service, quiet_s=0.0, fault_s=NIGHT_FAULT_S, length_s=NIGHT_FAULT_S[1] + 50.0)
            night_share = NIGHT_SHARES[service.seed % len(NIGHT_SHARES)]
            fleets.append(Fleet(AfterPeak(**vars(service), night_share=night_share), fleet.scrape_s))
    return fleets


def with_long_faults(cases: Sequence[Case]) -> list[Fleet]:
    """Some fleets that are not busy and have HAProxy's counters, with a fault that lasts to the end of the run."""
    fleets = [case for case in cases if isinstance(case, Fleet)]
    copies = []
    for fleet in fleets:
        service = fleet.service
        if service.fault and service.servers <= LONG_SERVERS_MAX and not fleet.scrape_s and not _is_busy(fleet):
            from_s = service.fault_s[0]
            until_s = from_s + LONG_FAULT_S
            copies.append(Fleet(replace(service, fault_s=(from_s, until_s), length_s=until_s), fleet.scrape_s))
    return copies[: len(fleets) // FLEETS_PER_LONG_FAULT]


def without_restarts(cases: Sequence[Case]) -> list[Situation]:
    """The situations in which IACE restarts, without that."""
    restarted = [case for case in cases if isinstance(case, Situation) and case.restarts_iace]
    return [replace(situation, restarts_iace=False, down_s=0.0) for situation in restarted]


def by_kind(scores: Sequence[Score], copies: Sequence[Score]) -> dict[str, list[Score]]:
    """The scores of each row that has any; `copies` are those of the further runs."""
    fleets = parts(scores)["fleets"]
    calm = [score for score in fleets if not _is_busy(score.case)]
    rows = {
        "short faults, up to 50 % load": calm,
        "faults of 30 minutes, up to 50 % load": parts(copies)["fleets"],
        "busy services: from 70 % load, or with a surge": [score for score in fleets if _is_busy(score.case)],
        "services of two servers, at any load": [score for score in fleets if score.case.service.servers == 2],
        "situations with a restart of IACE": [score for score in parts(scores)["audit"] if score.case.restarts_iace],
        "the same situations without it": parts(copies)["audit"],
    }
    return {name: members for name, members in rows.items() if members}


def _is_busy(fleet: Fleet) -> bool:
    return fleet.service.load > CALM_LOAD_MAX or fleet.service.surge > 1.0
