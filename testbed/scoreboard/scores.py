"""Runs cases with a commit's product, and joins each run with its references."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import chain
from pathlib import Path

from testbed.audit.checks import Violation, broken_promises, untrue_claims
from testbed.audit.slowness import untrue_claims_of_speed
from testbed.harm import tolerated_s
from testbed.scoreboard.cache import cached_map, code_digest, digest
from testbed.scoreboard.cases import Case
from testbed.scoreboard.products import processes_with, product_digest, product_of
from testbed.scoreboard.references import Reference, chance_of, reference_of
from testbed.scoreboard.runs import Run, Variant, batches, govern

# The modules that a cached result depends on, besides its case and the product.
SIMULATION = (
    *("simulated/queueing_servers", "simulated/logging_servers"),
    *("audit/world", "audit/situations", "audit/record"),
)
REFERENCE_CODE = (*SIMULATION, "harm", "scoreboard/cases", "scoreboard/references")
RUN_CODE = (
    *SIMULATION,
    *("simulated/loop_stage", "simulated/governed_queues", "simulated/governed_estate", "simulated/queueing_estate"),
    *("real/writable_prometheus", "audit/simulated", "scoreboard/runs"),
)


@dataclass
class Score:
    """A case with IACE, without it, and with the oracle. `chance_s` is only measured where IACE seems to do harm."""

    case: Case
    run: Run
    reference: Reference
    chance_s: float = 0.0

    @cached_property
    def unaided_s(self) -> float:
        """The mean cost of a request without IACE."""
        return float(self.reference.unaided_s.sum())

    @cached_property
    def gain_s(self) -> float:
        """By how much IACE lowers the mean cost."""
        return self.unaided_s - float(self.run.costs_s.sum())

    @cached_property
    def possible_s(self) -> float:
        """By how much the oracle lowers the mean cost."""
        return self.unaided_s - float(self.reference.oracle_s.sum())

    @cached_property
    def share(self) -> float | None:
        """IACE's part of the oracle's gain, at most 1; None if the oracle gains too little."""
        return min(1.0, self.gain_s / self.possible_s) if self.possible_s > tolerated_s(self.unaided_s) else None

    @property
    def harm(self) -> float:
        """The part by which IACE raises the cost; 0 unless users are worse off beyond chance."""
        return -self.gain_s / self.unaided_s if -self.gain_s > tolerated_s(self.unaided_s, self.chance_s) else 0.0

    @cached_property
    def untrue(self) -> list[Violation]:
        """The first untrue claim of each kind."""
        if (record := self.run.record) is None:
            return []
        record.unaided = self.reference.unaided_results
        return [*untrue_claims(record), *untrue_claims_of_speed(record)]

    @cached_property
    def broken(self) -> list[Violation]:
        """The healthy servers that IACE has kept out, and the changes of people that it has undone."""
        return [] if self.run.record is None else list(broken_promises(self.run.record))


def score_all(cases: Sequence[Case], commit: str | None, variant: Variant, cache: Path, jobs: int) -> list[Score]:
    """The score of each case with the product of a commit, or with that of the working tree."""
    reference_folder = cache / "references" / code_digest(REFERENCE_CODE)
    groups = sorted(batches(cases), key=len, reverse=True)  # so that the processes end together
    with product_of(commit) as product, processes_with(product, jobs) as pool:
        name = f"{product_digest(product)}-{digest([repr(variant).encode()])}"
        governed = cached_map(partial(govern, variant), groups, cache / "runs" / code_digest(RUN_CODE) / name, pool)
        runs = dict(zip(chain(*groups), chain(*governed), strict=True))
        references = cached_map(reference_of, cases, reference_folder, pool)
        scores = [Score(case, runs[case], reference) for case, reference in zip(cases, references, strict=True)]
        in_doubt = [score for score in scores if score.harm]
        chances_s = cached_map(chance_of, [score.case for score in in_doubt], reference_folder / "chance", pool)
    for doubted, chance_s in zip(in_doubt, chances_s, strict=True):
        doubted.chance_s = chance_s
    return scores
