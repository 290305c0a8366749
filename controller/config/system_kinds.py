"""Finds the declaration of the configured kind of system.

Systems are plug-ins, as balancers are. The layers below them know only their interface, `SystemKind`, and a process
loads only the system that it governs.
"""

from abc import ABC, abstractmethod
from pkgutil import resolve_name
from typing import ClassVar

from controller.config.settings import Config
from metrics.assessment import PlantAssessor

SYSTEMS = {  # by `plant.kind`
    "embedded": "controller.cluster.system:EmbeddedCluster",
    "http": "controller.cluster.system:HttpCluster",
    "program": "controller.program.system:ProgramSystem",
    "replay": "controller.cluster.system:RecordedCluster",
    "fleet": "controller.fleet.system:FleetSystem",
}
COMMON_PARTS = "controller.common_parts:SystemParts"  # what every system gets


class SystemPolicies(ABC):
    """The part of `SystemKind` that says how a system is judged; backtests need no more."""

    has_parameters: ClassVar[bool]  # whether healing has anything to tune
    has_services: ClassVar[bool]  # whether its nodes belong to services with their own settings
    judges_benefit: ClassVar[bool]  # whether its measurements show that an isolation has helped

    def __init__(self, config: Config) -> None:
        self.config = config

    @abstractmethod
    def make_assessor(self) -> PlantAssessor:
        """Create what turns observations into findings and KPIs, without history."""


def declared_system(config: Config) -> SystemPolicies:
    """Load the configured kind of system."""
    kind: type[SystemPolicies] = resolve_name(SYSTEMS["program" if config.is_program else config.plant.kind])
    return kind(config)
