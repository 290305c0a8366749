"""Draws sites: services behind one HAProxy, with its reloads and the restarts of their IACE."""

import random
from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import NamedTuple

from testbed.scoreboard.days.lives import DAY_S, FIRST_EPISODE_S, Life, draw_life

SERVICES_MAX = 20  # of a site; with two colours each, the status still names all healthy backends


class Chore(StrEnum):
    """Routine that concerns all services of a site. A reload without a state file forgets all drains and weights."""

    RELOAD = "the balancer reloads, with a state file"
    RELOADS = "the balancer reloads every few seconds"
    REWRITES = "a template rewrites the balancer's file"
    RESTART = "IACE restarts"
    UPGRADE = "IACE is upgraded"


PER_DAY = {Chore.RELOAD: 8, Chore.RELOADS: 2, Chore.REWRITES: 4, Chore.RESTART: 3, Chore.UPGRADE: 1}
LASTS_S = {
    Chore.RELOAD: (1, 1),
    Chore.RELOADS: (300, 1200),
    Chore.REWRITES: (60, 600),
    Chore.RESTART: (3, 20),
    Chore.UPGRADE: (30, 90),
}
RELOAD_EVERY_S = {Chore.RELOAD: (1, 1), Chore.RELOADS: (2, 6), Chore.REWRITES: (15, 60)}


class Work(NamedTuple):
    """A chore with its time. IACE does not run during one that has no reloads."""

    chore: Chore
    from_s: int
    until_s: int
    reloads_s: tuple[int, ...] = ()


class Site(NamedTuple):
    """The services of one daemon, and the work on their balancer and on IACE, in the order of its times."""

    lives: tuple[Life, ...]
    works: tuple[Work, ...] = ()

    @property
    def from_s(self) -> int:
        """When IACE starts for the first time."""
        return int(self.lives[0].from_s)

    @property
    def until_s(self) -> int:
        """When the lives end."""
        return int(self.lives[0].service.length_s)

    def only(self, seeds: Sequence[int]) -> Site:
        """The site without the services of other seeds."""
        return self._replace(lives=tuple(life for life in self.lives if life.service.seed in seeds))

    def split(self, services: int) -> list[Site]:
        """Sites with at most so many of its services each, and with the same works."""
        firsts = range(0, len(self.lives), services)
        return [self._replace(lives=self.lives[first : first + services]) for first in firsts]

    def between(self, from_s: float, until_s: float) -> Site:
        """A part of its time."""
        works = tuple(work for work in self.works if work.until_s > from_s and work.from_s < until_s)
        return Site(tuple(life.between(from_s, until_s) for life in self.lives), works)


def draw_sites(first_seed: int, services: int, length_s: float) -> Iterator[Site]:
    """The sites of so many services, which have consecutive seeds."""
    all_seeds = range(first_seed, first_seed + services)
    for first in range(0, services, SERVICES_MAX):
        seeds = all_seeds[first : first + SERVICES_MAX]
        yield Site(tuple(draw_life(seed, length_s) for seed in seeds), tuple(_draw_works(seeds[0], length_s)))


def _draw_works(seed: int, length_s: float) -> Iterator[Work]:
    """Each chore occurs at least once, and has a part of the time to itself. An upgrade comes first."""
    chance = random.Random(f"site {seed}")
    chores = []
    for chore, count in PER_DAY.items():
        chores += [chore] * max(1, round(count * length_s / DAY_S))
    chores.remove(Chore.UPGRADE)
    chance.shuffle(chores)
    chores.insert(0, Chore.UPGRADE)
    part_s = int(length_s - FIRST_EPISODE_S) // len(chores)
    for number, chore in enumerate(chores):
        lasts_s = min(chance.randint(*LASTS_S[chore]), part_s // 3)
        from_s = int(FIRST_EPISODE_S) + number * part_s + chance.randrange(part_s - lasts_s)
        reloads_s = []
        at_s = from_s
        while chore in RELOAD_EVERY_S and at_s < from_s + lasts_s:
            reloads_s.append(at_s)
            at_s += chance.randint(*RELOAD_EVERY_S[chore])
        yield Work(chore, from_s, from_s + lasts_s, tuple(reloads_s))
