"""Holds what a replay needs of a configuration.

Loading the configuration's models takes a tenth of the time for a large access log. A log without a configuration is
therefore searched with the defaults of `ServiceLimits`, and a test keeps these equal to the models' defaults.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from metrics.fleet.detector.warm_ups import WARM_UP_S
from metrics.observation import ServiceId
from state.governor import GovernorSettings

if TYPE_CHECKING:
    from controller.config.settings import Config
    from controller.sources.settings import FleetSettings


class ServiceLimits(NamedTuple):
    """The settings of one service by which its requests are judged; see `FleetSettings`."""

    bad_min: float = 5.0
    warm_up_s: float = WARM_UP_S
    slower_by_ms: float = 0.0

    @classmethod
    def of(cls, fleet: FleetSettings) -> ServiceLimits:
        """Return the limits in the settings of a service."""
        return cls(fleet.bad_min, WARM_UP_S if fleet.warm_up_s is None else fleet.warm_up_s, fleet.slower_by_ms)


class ReplaySettings(NamedTuple):
    """The settings of a replay.

    Attributes:
        governor: as for the daemon.
        fingerprint: of the configuration.
        of_service: returns the limits of a service of a fleet.
    """

    governor: GovernorSettings
    fingerprint: str
    of_service: Callable[[ServiceId], ServiceLimits]

    @classmethod
    def of(cls, config: Config) -> ReplaySettings:
        """Return the settings in a configuration."""
        from controller.config import loader, policies  # noqa: PLC0415 - see the module's docstring

        return cls(
            policies.governor_settings(config, dry_run=False, daemon=True),
            loader.fingerprint(config),
            lambda service: ServiceLimits.of(config.fleet_of(service)),
        )

    @property
    def gravity_critical(self) -> float:
        """The score above which a node looks bad."""
        return self.governor.isolation.gravity_critical
