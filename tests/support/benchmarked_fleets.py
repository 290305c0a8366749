"""Runs a single fleet of `random_fleets.py` with a daemon of its own, and without IACE."""

from contextlib import closing
from functools import partial
from typing import NamedTuple

import numpy as np

from state.machine.event import EventKind
from testbed.real.real_servers import need
from testbed.real.writable_prometheus import WritablePrometheus
from testbed.scoreboard.references import chance_of, reference_of
from testbed.scoreboard.runs import Run
from testbed.scoreboard.scores import Score
from testbed.simulated.governed_queues import GovernedQueues, by_counters
from testbed.simulated.queueing_servers import Service, SimulatedHAProxy
from testbed.simulated.random_fleets import draw_fleet
from testbed.simulated.scraped_service import by_prometheus

SHOWN = {
    EventKind.PRECAUTION_TAKEN,
    EventKind.ISOLATION_INTENDED,
    EventKind.RESTORATION_INTENDED,
    EventKind.ISOLATION_JUDGED,
    EventKind.ISOLATION_BLOCKED,
    EventKind.STORM_DETECTED,
}


class Accused(NamedTuple):
    """Some servers, and how many of them IACE has accused; a named one is also suspect and shown."""

    servers: int
    suspect: int
    shown: int
    named: int


def run_governed(governed: GovernedQueues, service: Service, faulty: set[str]) -> tuple[Accused, Accused]:
    """Govern a service to its end, and count what IACE has said of its bad servers and of its healthy ones."""
    suspect, shown, named = set[str](), set[str](), set[str]()
    while (now_s := governed.servers.now_s) < service.length_s:
        if (latest := governed.run(now_s + 0.01).latest) is None:
            continue
        findings, state, nodes = latest.findings, governed.governor.state, latest.topology.nodes
        ignored = set() if service.fault_s[0] < governed.servers.now_s < service.fault_s[1] else faulty
        hanging = {node for item in findings.missing_data() if item.may_hang for node in item.nodes}
        named |= {*state.wells, *state.out_of_service(), *hanging}.intersection(nodes) - ignored
        slower = {node for node in findings.counts.slower if findings.score[nodes.index(node)] <= findings.critical}
        shown |= named | (slower - ignored)
        suspect |= named | ({nodes[index] for index in np.flatnonzero(findings.score > findings.critical)} - ignored)
    bad, healthy = (
        Accused(len(own), len(own & suspect), len(own & shown), len(own & named))
        for own in (faulty, {server.name for server in governed.servers.servers} - faulty)
    )
    return bad, healthy


class Comparison(NamedTuple):
    """A fleet with IACE and without it.

    Attributes:
        bad, healthy: what IACE has said of these servers.
        found: the bad servers that were drained, or got a lower weight, during their fault.
        healthy_drained: how often a server without a fault was drained.
        healthy_lowered: how often one got a lower weight.
        share: as in `Score`.
        is_worse: whether users fare worse with IACE, beyond chance.
    """

    bad: Accused
    healthy: Accused
    found: int
    healthy_drained: int
    healthy_lowered: int
    share: float | None
    is_worse: bool


def compared(seed: int, directory) -> Comparison:
    """Run the fleet of a seed, and print what IACE did."""
    need("prometheus")
    service, scrape_s = fleet = draw_fleet(seed)
    faulty = {f"web{index + 1}" for index in range(service.faulty)} if service.fault else set()
    with WritablePrometheus(directory) as prometheus:
        source = partial(by_prometheus, prometheus, 0, scrape_s) if scrape_s else by_counters
        with closing(GovernedQueues(service, source, simulate=SimulatedHAProxy)) as governed:
            accused = run_governed(governed, service, faulty)
    for event in (event for event in governed.events if event.kind in SHOWN):
        facts = {name: event.data.get(name) for name in ("node", "weight_share", "reason", "helped", "guard")}
        print(f"{event.at_s:5.0f} s {event.kind}", *(value for value in facts.values() if value is not None))  # noqa: T201
    isolations = governed.of(EventKind.ISOLATION_INTENDED)
    of_faulty = [event for event in isolations if event.data["node"] in faulty and event.at_s > service.fault_s[0]]
    found = {event.data["node"] for event in of_faulty if event.at_s < service.fault_s[1]}
    is_drain = ["weight_share" not in event.data for event in isolations if event not in of_faulty]
    score = Score(fleet, Run(governed.servers.costs_s(), [], [], 0, None), reference_of(fleet))
    if score.harm:
        score.chance_s = chance_of(fleet)
    return Comparison(*accused, len(found), sum(is_drain), is_drain.count(False), score.share, bool(score.harm))
