"""Runs sites with a commit's product, and judges the life of each service by its references."""

import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from testbed.audit.checks import Rule
from testbed.harm import tolerated_s
from testbed.scoreboard.cache import begin_cached_map, cached_map, code_digest, digest
from testbed.scoreboard.days import claims, counts
from testbed.scoreboard.days.counts import Finding
from testbed.scoreboard.days.lives import AFTERMATH_S, Episode, Setup
from testbed.scoreboard.days.record import DayRecord, Sent, SiteRecord
from testbed.scoreboard.days.references import Reference, chance_of, reference_of
from testbed.scoreboard.days.runs import SiteRun
from testbed.scoreboard.days.sites import Site
from testbed.scoreboard.products import processes_with, product_digest, product_of
from testbed.scoreboard.runs import Variant

SUMMED_LOAD_MAX = 0.6

# The modules that a cached result depends on, besides its site and the product.
SIMULATION = (
    *("simulated/queueing_servers", "simulated/haproxy_backends", "audit/record"),
    *("scoreboard/days/lives", "scoreboard/days/living_servers", "scoreboard/days/record"),
)
REFERENCE_CODE = (*SIMULATION, "harm", "audit/slowness", "scoreboard/references", "scoreboard/days/references")
RUN_CODE = (*SIMULATION, "simulated/runtime_api", "simulated/virtual_daemon", "scoreboard/days/runs")


class Product(NamedTuple):
    """A commit, or None for the working tree, with its settings. `earlier` governs until the first upgrade."""

    commit: str | None = None
    variant: Variant = Variant()
    earlier: str | None = None


class DayScore:
    """The life of a service, as a person would judge it. IACE has started at `starts_s`.

    Attributes:
        watched, blind: by the time of each poll, the servers with traffic, and those of them without data.
        justified_s: the times of the pages for which this service gave a reason.
        chance_s: is only measured where IACE seems to do harm.
    """

    def __init__(self, day: DayRecord, reference: Reference, starts_s: Sequence[float]) -> None:
        self.day = day
        self.life = day.life
        self.reference = reference
        self.chance_s = 0.0
        users = counts.Users(day.results.unpacked(), reference.usual)
        unaided = reference.unaided_results.unpacked()
        self.stranded = list(counts.stranded(day.polls))
        self.missed = list(counts.missed(day.life, day.polls, users, day.messages, day.accepted_s))
        pages_s = [message.at_s for message in day.messages if message.is_page]
        self.justified_s = [at_s for at_s in pages_s if counts.justifies_page(day.life, users, at_s)]
        self.watched: Counter[float] = Counter()
        self.blind: Counter[float] = Counter()
        for at_s, is_blind in counts.coverage(day.polls):
            self.watched[at_s] += 1
            self.blind[at_s] += is_blind
        self.untrue = claims.untrue_in(day, users, unaided, starts_s)
        self.spared: dict[Episode, claims.Spared] = {}
        for trouble, claimed in day.spared.items():
            self.spared[trouble] = claims.spared_in(trouble, claimed, users, unaided)
            if self.spared[trouble].is_untrue:
                self.untrue.append(Finding(trouble.until_s, Rule.SPARED, str(self.spared[trouble])))

    def gains_s(self, episode: Episode | None = None) -> tuple[float, float]:
        """The summed cost that IACE saves, and that the oracle saves, up to 60 % load: in all, or in one episode.

        A service in which IACE may not act has nothing to gain.
        """
        if self.life.setup is not Setup.ACTING:
            return 0.0, 0.0
        seconds = np.arange(len(self.day.costs_s))
        is_summed = self.life.load_at(seconds) <= SUMMED_LOAD_MAX
        if episode is not None:
            is_summed &= (seconds >= episode.from_s) & (seconds < episode.until_s + AFTERMATH_S)
        unaided_s = self.reference.unaided_s[is_summed].sum()
        return unaided_s - self.day.costs_s[is_summed].sum(), unaided_s - self.reference.oracle_s[is_summed].sum()

    def messages_in(self, episode: Episode) -> list[Sent]:
        """The messages that name the service in an episode, or in its aftermath."""
        return [message for message in self.day.messages if self.life.episode_at(message.at_s) == episode]

    @property
    def harm(self) -> float:
        """The part by which IACE raises the cost, at any load; 0 unless users are worse off beyond chance."""
        unaided_s = self.reference.unaided_s.sum() / self.reference.requests
        loss_s = self.day.costs_s.sum() / self.reference.requests - unaided_s
        return float(loss_s / unaided_s) if loss_s > tolerated_s(unaided_s, self.chance_s) else 0.0


@dataclass
class SiteScore:
    """The scores of a site's services, its needless pages, and the crashes and processor time of its run."""

    site: Site
    days: list[DayScore]
    needless: list[Sent]
    crashes: list[str]
    processor_s: float


def score_sites(sites: Sequence[Site], product: Product, cache: Path, jobs: int) -> list[SiteScore]:
    """The score of each site."""
    lives = [life for site in sites for life in site.lives]
    reference_folder = cache / "references" / code_digest(REFERENCE_CODE)
    with ExitStack() as stack:
        folder = stack.enter_context(product_of(product.commit))
        earlier = stack.enter_context(product_of(product.earlier)) if product.earlier else None
        name = "-".join(
            [*map(product_digest, filter(None, (earlier, folder))), digest([repr(product.variant).encode()])]
        )
        run_folder = cache / "days" / code_digest(RUN_CODE) / name
        pool = stack.enter_context(processes_with(folder, jobs))
        # The sites take longest, so they begin first. The references fill each process that is free.
        runs = begin_cached_map(partial(_govern, product.variant, earlier), sites, run_folder, pool)
        references = dict(zip(lives, cached_map(reference_of, lives, reference_folder, pool), strict=True))
        scores = []
        for site, run in zip(sites, runs(), strict=True):
            messages = [counts.without_advice(message) for message in run.messages]
            for day in run.days:
                day.messages = [message for message in messages if day.life.name in message.services]
            days = [DayScore(day, references[day.life], run.starts_s) for day in run.days]
            needless = counts.needless_pages(messages, {day.life.name: day.justified_s for day in days})
            scores.append(SiteScore(site, days, list(needless), run.crashes, run.processor_s))
        in_doubt = [day for score in scores for day in score.days if day.harm]
        chances_s = cached_map(chance_of, [day.life for day in in_doubt], reference_folder / "chance", pool)
    for day, chance_s in zip(in_doubt, chances_s, strict=True):
        day.chance_s = chance_s
    return scores


def _govern(variant: Variant, earlier_product: Path | None, site: Site) -> SiteRecord:
    with tempfile.TemporaryDirectory(prefix="iace-days-") as data_dir:
        run = SiteRun(site, variant, Path(data_dir))
        if earlier_product is not None:
            with processes_with(earlier_product, 1) as pool:
                run = pool.submit(run.run_to_upgrade).result()
        return run.run_to_end()
