"""Lets the configured kind of system create its plant and its lease keeper."""

from collections.abc import Callable
from pathlib import Path

from controller.config.settings import Config
from controller.loop.system_kind import PlantOptions, system_of
from controller.runtime.clock import VirtualClock
from controller.runtime.leadership.machine_lock import MachineLocks
from controller.runtime.leadership.plant_lease import LeaseKeeper
from controller.runtime.plant import Plant
from metrics.observation import NodeId


def make_plant(
    config: Config,
    virtual: VirtualClock,
    *,
    bodies_max: int | None = None,
    isolated_nodes: Callable[[], frozenset[NodeId]] | None = None,
    data_dir: Path | None = None,
    is_daemon: bool = False,
    on_trial: Callable[[], frozenset[str]] = frozenset,
) -> Plant:
    """Create the configured plant; `PlantOptions` describes the arguments.

    Raises:
        ConfigInvalidError: the address, the token file or the size of a simulated plant is invalid.
        BadDataError: the recording has no usable data.
        StoreFailedError: the store with the recording does not answer.
        NotPermittedError: the recording may not be read.
    """
    options = PlantOptions(virtual, bodies_max, isolated_nodes, data_dir, is_daemon, on_trial)
    return system_of(config).make_plant(options)


def make_lease_keeper(config: Config, host: object | None = None) -> LeaseKeeper | None:
    """Create the lease keeper of the plant; None if no other controller can act on it.

    Args:
        config: the current configuration.
        host: the system of a simulated plant that other controllers can reach.

    Raises:
        ConfigInvalidError: an address or the token file is invalid.
    """
    return system_of(config).make_lease_keeper(host)


def make_machine_lock(config: Config, name: str) -> MachineLocks | None:
    """Create the lock on an owner's program for the controller with this display name; None for other systems."""
    lock_names = system_of(config).lock_names
    return MachineLocks(lock_names, name) if lock_names else None
