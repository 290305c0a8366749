"""Holds what a replay needs of a configuration.

Loading the configuration's models takes a tenth of the time for a large access log. A log without a configuration
therefore gets `OF_UNCONFIGURED_FLEET`, and a test keeps that equal to the models' defaults.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from controller.config.sizes import for_size
from metrics.observation import ServiceId
from state.governor import GovernorSettings
from state.healing import HealingPolicy
from state.nodes.isolation import IsolationPolicy

if TYPE_CHECKING:
    from controller.config.settings import Config


class ReplaySettings(NamedTuple):
    """The settings of a replay.

    Attributes:
        governor: as for the daemon.
        fingerprint: of the configuration; "" without one.
        bad_min, warm_up_s: these settings of a service of a fleet.
    """

    governor: GovernorSettings
    fingerprint: str
    bad_min: Callable[[ServiceId], float]
    warm_up_s: Callable[[ServiceId], float | None]

    @classmethod
    def of(cls, config: Config, *, as_fleet: bool = False) -> ReplaySettings:
        """From a configuration; `as_fleet` replays servers even if it is for another kind of plant."""
        from controller.config import loader, policies  # noqa: PLC0415 - see the module's docstring

        governed = config
        if as_fleet and config.plant.kind != "fleet":
            governed = config.model_copy(update={"plant": config.plant.model_copy(update={"kind": "fleet"}), "kpi": {}})
        return cls(
            policies.governor_settings(governed, dry_run=False, daemon=True),
            loader.fingerprint(config),
            lambda service: config.fleet_of(service).bad_min,
            lambda service: config.fleet_of(service).warm_up_s,
        )

    @property
    def gravity_critical(self) -> float:
        """The score above which a node looks bad."""
        return self.governor.isolation.gravity_critical


_BAD_MIN = 5.0  # requests
_ISOLATION = IsolationPolicy(judges_benefit=True)

OF_UNCONFIGURED_FLEET = ReplaySettings(
    GovernorSettings(
        _ISOLATION,
        HealingPolicy(preventive=False),
        auto_apply=False,
        daemon=True,
        own_isolation=lambda _service, nodes: replace(_ISOLATION, **for_size(nodes)),  # type: ignore[arg-type]
        has_parameters=False,
    ),
    fingerprint="",
    bad_min=lambda _service: _BAD_MIN,
    warm_up_s=lambda _service: None,
)
