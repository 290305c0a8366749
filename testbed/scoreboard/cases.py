"""Draws the scoreboard's cases. A *fleet* tries the rules for capacity, and a *situation* of the audit all the rest."""

from collections.abc import Iterable

from testbed.audit.situations import Change, Kind, Situation
from testbed.audit.surprises import draw_with_surprises
from testbed.simulated.random_fleets import Fleet, draw_fleet, with_random_users

Case = Fleet | Situation


def draw_cases(fleet_seeds: Iterable[int], situation_seeds: Iterable[int]) -> list[Case]:
    """The fleets and the situations of these seeds."""
    fleets = [Fleet(with_random_users(service), scrape_s) for service, scrape_s in map(draw_fleet, fleet_seeds)]
    return [*fleets, *map(draw_with_surprises, situation_seeds)]


def fault_of(case: Case) -> Change | None:
    """The bad servers of a case, with the time and the kind of their fault; None if it has none."""
    if isinstance(case, Situation):
        return case.fault
    service = case.service
    servers = tuple(f"web{number + 1}" for number in range(service.faulty))
    return Change(Kind.FAULT, servers, *service.fault_s, service.fault) if service.fault else None
