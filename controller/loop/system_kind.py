"""Defines what a kind of governed system declares about itself.

Each kind has a `system.py` in its folder, and `controller/config/system_kinds.py` lists them. Backtests
read the declarations too, so their methods import what they need.
"""

from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Protocol, cast

from controller.config.settings import Config
from controller.config.system_kinds import SystemPolicies, declared_system
from controller.loop.scenario import PlannedFaults, Scenario
from controller.runtime.clock import VirtualClock
from controller.runtime.plant import Plant, PlantInfo
from metrics.observation import NodeId

if TYPE_CHECKING:
    from controller.loop.phases.checks import Checks
    from controller.loop.phases.follower import Follower, Surroundings
    from controller.loop.phases.session import Session, Ticking
    from controller.runtime.leadership.plant_lease import LeaseKeeper
    from metrics.spared_estimate import SparedEstimate
    from state.exit_codes import PhaseResult
    from state.journal.journal import Journal


@dataclass(frozen=True, slots=True)
class PlantOptions:
    """What the adapter of a plant may need besides the configuration."""

    virtual: VirtualClock  # the clock of a simulated or replayed plant, which advances it
    bodies_max: int | None = None  # the most ticks for which a simulated plant keeps its transactions
    ours: Callable[[], frozenset[NodeId]] | None = None  # returns the nodes that the journal holds isolated
    data_dir: Path | None = None  # for the plant's history; None to store none
    is_daemon: bool = False  # a daemon starts without an unusable source of measurements, if it has another
    on_trial: Callable[[], frozenset[str]] = frozenset  # returns the parameters that may have an unverified value


class ServedPlant(Protocol):
    """A simulated plant that a daemon offers to other controllers."""

    @property
    def host(self) -> object:
        """The simulated system."""


class SystemKind(SystemPolicies):
    """One kind of governed system, with the configuration at the start."""

    name: ClassVar[str] = "unknown"  # in reports, until the plant has described itself
    is_virtual: ClassVar[bool] = False  # whether its plant runs in this process, and advances a virtual clock
    essential_checks: ClassVar[tuple[str, ...]] = ()  # a daemon does not govern after an error in one of these
    no_daemon: ClassVar[str] = ""  # why a daemon cannot govern it; "" if it can
    no_verdict: ClassVar[str] = ""  # why a run stays undecided even if its phases pass; "" if it does not

    @property
    def plant_name(self) -> str:
        """The name that a plant with parameters will have once it is connected."""
        return self.config.plant.kind

    @property
    def lock_names(self) -> Sequence[str]:
        """What a controller locks on this machine, since the system may grant no lease."""
        return ()

    @abstractmethod
    def make_plant(self, options: PlantOptions) -> Plant:
        """Create the adapter that observes the system, and acts on it."""

    @abstractmethod
    def make_follower(self, surroundings: Surroundings) -> Follower:
        """Create the `Follower`, which does this system's own work beside the loop."""

    @abstractmethod
    def phases(self, follower: Follower) -> Checks:
        """The checks of phases I to III, in order; `follower` is that of `make_follower`."""

    def ledger_phase(self, follower: Follower) -> Callable[[Session], Ticking[PhaseResult]] | None:
        """The checks of a run that audits the ledger alone; None if the system has none."""
        del follower
        return None

    def make_lease_keeper(self, host: object | None) -> LeaseKeeper | None:
        """Create the lease keeper; None if no other controller can act. `host` comes from `served_plant`."""
        del host
        return None

    def make_spared_estimate(self) -> SparedEstimate:
        """Create the estimate of the requests that isolations spare users."""
        from metrics.spared_estimate import SparedEstimate  # noqa: PLC0415 - as the top says

        return SparedEstimate()

    def served_plant(self, adapter: Plant) -> ServedPlant | None:
        """The adapter, if a daemon offers its system to other controllers."""
        del adapter
        return None

    def planned_faults(self, session: Session, scenario: Scenario | None, plant: Plant) -> PlannedFaults:
        """Create the schedule that injects the faults of a scenario into `plant`."""
        del session, scenario, plant
        return PlannedFaults()

    def note_identity(self, journal: Journal) -> None:
        """Store what identifies the system besides its address."""
        del journal

    def has_moved_from(self, former_name: str, journal: Journal) -> bool:
        """Whether the journal of a plant with another address belongs to this system."""
        del former_name, journal
        return False

    def connected_text(self, info: PlantInfo, epoch: int, phase: str) -> str:
        """What a daemon says when it has connected."""
        return f"governing {info.name} ({info.system}), epoch {epoch}, {phase}"

    def check_plant(self, data_dir: Path | None = None) -> str:
        """Make the check `plant` of `iace doctor`, and return its text."""
        del data_dir
        return f"{self.config.plant.kind}: needs no server"


def system_of(config: Config) -> SystemKind:
    """The configured kind of system."""
    return cast("SystemKind", declared_system(config))
