"""Defines what a QECS cluster and an owner's program share: both are reached over HTTP, at `plant.url`."""

# ruff: noqa: PLC0415 - each function imports what it needs, so that a command loads no more

from abc import ABC
from collections.abc import Sequence
from typing import TYPE_CHECKING

from controller.config.secrets import plant_headers
from controller.config.settings import Config
from controller.loop.system_kind import PlantOptions, SystemKind
from controller.runtime.clock import SystemClock
from controller.runtime.plant import Plant

if TYPE_CHECKING:
    from controller.cluster.plants.http import HttpPlant
    from controller.runtime.leadership.plant_lease import LeaseKeeper

ESSENTIAL_CHECKS = ("plant.answers", "telemetry.round_trip")  # an error here puts all measurements in doubt


class HttpSystem(SystemKind, ABC):
    """A server at `plant.url`. Both kinds have the same adapter, which finds out the kind when it connects."""

    essential_checks = ESSENTIAL_CHECKS

    @property
    def plant_name(self) -> str:
        """Its address."""
        from controller.runtime.endpoint import parse_endpoint

        return parse_endpoint(self.config.plant.url or "").name

    @property
    def lock_names(self) -> Sequence[str]:
        """Its address, if it may be an owner's program."""
        from controller.runtime.leadership.machine_lock import program_at

        return [program_at(self.config.plant.url or "")] if self.config.may_be_program else []

    def make_plant(self, options: PlantOptions) -> Plant:
        """Create its client; `ConfigInvalidError` if the address or the token file is invalid."""
        del options
        return http_plant(self.config, deadline_s=self.config.plant.deadline_s)

    def make_lease_keeper(self, host: object | None) -> LeaseKeeper | None:
        """Keep the lease at the server."""
        from controller.cluster.plants.http import HttpLeaseKeeper

        del host
        return HttpLeaseKeeper(self.config.plant.url or "", headers=plant_headers(self.config.plant))


def http_plant(config: Config, *, deadline_s: float, is_thorough: bool = False) -> HttpPlant:
    """Create the client of the configured server; arguments and errors as for `HttpPlant`."""
    from controller.cluster.plants.http import HttpPlant

    return HttpPlant(
        config.plant.url or "",
        deadline_s=deadline_s,
        headers=plant_headers(config.plant),
        monotonic_s=SystemClock().monotonic_s,
        is_thorough=is_thorough,
        own_kpis=(*config.own_kpis, *filter(None, [config.plant.load])),
    )
