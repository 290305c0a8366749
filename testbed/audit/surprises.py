"""Draws the scoreboard's situations: those of `situations.py`, with complications that IACE does not expect."""

import random
from dataclasses import replace

from testbed.audit.situations import BEGIN_S, LENGTH_S, Affinity, Change, Kind, Setup, Situation, draw
from testbed.simulated.queueing_servers import Service
from testbed.simulated.random_fleets import with_random_users

DOWN_S = 20.0
DAEMON_SEEDS = 50  # among so many seeds, situations with the same setup can share a daemon
SITE_SEEDS = 400  # among so many seeds, every `ON_SITE_EVERY`th is a service on the same six hosts
ON_SITE_EVERY = 11


def draw_with_surprises(seed: int) -> Situation:
    """The situation of a seed."""
    situation = _on_shared_hosts(seed) if seed % ON_SITE_EVERY == 0 else _complicated(draw(seed))
    return replace(situation, service=with_random_users(situation.service))


def surprises(situation: Situation) -> list[str]:
    """The names of the complications in a situation."""
    kinds = {change.kind for change in situation.changes}
    applies = {
        "a failing client": Kind.CLIENT in kinds,
        "a slow client": Kind.SLOW_CLIENT in kinds,
        "a refused command": Kind.REFUSAL in kinds,
        "a host under many services": bool(situation.site),
        "histograms without `_sum`": not situation.has_sums,
        "a restart of IACE": situation.restarts_iace,
    }
    return [name for name, is_present in applies.items() if is_present]


def _complicated(situation: Situation) -> Situation:
    seed = situation.service.seed
    chance = random.Random(f"surprises {seed}")
    changes = list(situation.changes)
    if chance.random() < 0.2 and all(change.kind is not Kind.CLIENT for change in changes):
        changes.append(
            Change(Kind.SLOW_CLIENT, (chance.choice(situation.names),), BEGIN_S + chance.randrange(60), LENGTH_S)
        )
    if chance.random() < 0.12 and (fault := situation.fault):
        changes.append(Change(Kind.REFUSAL, fault.servers, fault.from_s + chance.choice((0.0, 8.0)), LENGTH_S))
    if situation.affinity is Affinity.COOKIE and chance.random() < 0.5:
        situation = replace(situation, affinity=Affinity.VISIT, sticky_share=1.0)
    # The setups take turns, so that a small sample has both kinds of daemon too.
    turn = seed // DAEMON_SEEDS + list(Setup).index(situation.setup)
    restarts = turn % 3 == 0
    return replace(
        situation,
        changes=tuple(changes),
        restarts_iace=restarts,
        down_s=DOWN_S if restarts else 0.0,
        has_sums=situation.setup is not Setup.PODS or turn % 2 == 1,
    )


def _on_shared_hosts(seed: int) -> Situation:
    """One service of a site. It has a server on each of six hosts, and the first host fails."""
    site = f"site{seed // SITE_SEEDS}"
    shared = random.Random(site)
    setup = shared.choice((Setup.HAPROXY, Setup.ENVOY, Setup.NGINX))
    name = shared.choice(("30 % errors", "60 % errors", "only errors", "resets connections"))
    fault = Change(Kind.FAULT, ("web1",), BEGIN_S + shared.randrange(60), LENGTH_S, name)
    load = random.Random(seed).choice((0.05, 0.1, 0.3, 0.5))
    service = Service(seed, servers=6, workers=4, load=load, rate=4.0, work="steady", faulty=0, length_s=LENGTH_S)
    return Situation(setup, service, (fault,), site=site)
