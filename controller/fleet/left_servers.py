"""Checks whether the servers that an ended controller has drained are back, so that its background process can end."""

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from controller.balancers.kind import Mark
from controller.balancers.settings import KINDS
from controller.fleet.release import Outcome, release_at_each
from metrics.errors import PlantError


def are_all_back(left: Mapping[str, Any], returns: Mapping[str, float]) -> bool:
    """Return whether no balancer has a drain or a weight that this controller must undo; changes nothing.

    The arguments are those of `readmit_due`. Servers that an operator or a later controller keeps out do not count.

    Raises:
        PlantError: a balancer does not answer.
    """
    balancer = KINDS[left["kind"]].model_validate_json(left["settings"])
    epoch = int(left["epoch"])
    in_service = {*left["on_probation"], *left["reduced"]}
    journaled = {node: Mark("govern", epoch, due_s) for node, due_s in returns.items() if node not in in_service}
    releases = release_at_each(
        balancer,
        journaled,
        deadline_s=float(left["deadline_s"]),
        data_dir=Path(left["data_dir"]) if left["data_dir"] else None,
        now_s=0.0,
        grace_s=-math.inf,
        dry_run=True,
    )
    for release in releases:
        if isinstance(release, PlantError):
            raise release
        if release.outcome is not Outcome.HELD and release.mark.epoch <= epoch:
            return False
    return True
