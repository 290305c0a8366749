"""Creates the configured plant, its actuator and its lease keeper."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from controller.config.secrets import plant_headers
from controller.config.settings import Config
from controller.fleet.balancers.kind import Actuator
from controller.fleet.balancers.settings import KINDS, ActuatorSettings
from controller.leadership.plant_lease import LeaseKeeper
from controller.plant import Plant
from controller.system.clock import SystemClock, VirtualClock
from controller.system.data_dir import SERVERS
from metrics.errors import ConfigInvalidError
from metrics.observation import NodeId
from metrics.store.sqlite import BYTES_A_MIB

if TYPE_CHECKING:
    from controller.fleet.evidence_source import EvidenceSource


def make_plant(
    config: Config,
    virtual: VirtualClock,
    *,
    bodies_max: int | None = None,
    ours: Callable[[], frozenset[NodeId]] | None = None,
    data_dir: Path | None = None,
    is_daemon: bool = False,
) -> Plant:
    """Create the configured plant.

    Args:
        config: the current configuration.
        virtual: the clock of a simulated or replayed plant, which advances it.
        bodies_max: limits the ledger of an embedded plant, see `EmbeddedPlant`.
        ours: returns the nodes whose isolation is in the journal, see `FleetPlant`.
        data_dir: the folder for a fleet's history; None to store none.
        is_daemon: whether a fleet starts without a source of measurements that is unusable, if it has another.

    Each adapter is imported only when it is used, as its dependencies are large: an embedded plant imports a complete
    simulated system.

    Raises:
        ConfigInvalidError: the address, the token file or the size of the embedded cluster is invalid.
        BadDataError: the recording has no usable data.
        StoreFailedError: the store with the recording does not answer.
        NotPermittedError: the recording may not be read.
    """
    plant = config.plant
    if plant.kind == "http":
        from controller.systems.cluster.plants.http import HttpPlant  # noqa: PLC0415 - as the docstring says

        headers, clock_s = plant_headers(plant), SystemClock().monotonic_s
        return HttpPlant(plant.url or "", deadline_s=plant.deadline_s, headers=headers, monotonic_s=clock_s)
    if plant.kind == "fleet":
        from controller.systems.fleet.plant import FleetPlant  # noqa: PLC0415 - as the docstring says

        evidence, actuator = make_evidence(config, data_dir, is_daemon=is_daemon), make_actuator(config.fleet.actuator)
        if actuator is not None and data_dir is not None:
            actuator.keep_notes_in(data_dir)
        clock_s = SystemClock().monotonic_s  # which continues while the machine is suspended
        return FleetPlant(evidence, config.fleet, actuator, deadline_s=plant.deadline_s, ours=ours, monotonic_s=clock_s)
    if plant.kind == "replay":
        from controller.recordings.plant import replay  # noqa: PLC0415 - as the docstring says

        return replay(config, virtual)
    from controller.systems.cluster.plants.embedded import EmbeddedPlant  # noqa: PLC0415 - as the docstring says

    return EmbeddedPlant(plant.nodes, plant.clusters, plant.seed, clock=virtual, bodies_max=bodies_max)


def make_evidence(config: Config, data_dir: Path | None, *, is_daemon: bool = False) -> EvidenceSource:
    """Create the source of the metrics of a fleet's servers; errors as for `make_plant`."""
    from controller.fleet.detection.by_counters import BalancerEvidence  # noqa: PLC0415 - the same
    from controller.fleet.detection.by_metrics import PrometheusEvidence  # noqa: PLC0415 - the same
    from controller.fleet.detection.combined import CombinedEvidence  # noqa: PLC0415 - the same
    from controller.fleet.services import Services  # noqa: PLC0415 - the same
    from metrics.store.activity_store import ActivityStore  # noqa: PLC0415 - the same

    plant, fleet = config.plant, config.fleet
    services = Services(fleet, config.fleet_of)
    counters: EvidenceSource | None = None
    metrics, free_min_bytes = None, config.store.free_min_mib * BYTES_A_MIB
    store = ActivityStore(data_dir / SERVERS, config.store.retention_s, free_min_bytes) if data_dir else None
    if fleet.sources and fleet.actuator.balancer is not None:
        counters = BalancerEvidence(fleet.sources[0].make_counters(fleet.actuator.balancer), services, store)
    if fleet.has_log:
        from controller.fleet.detection.by_log import with_logs  # noqa: PLC0415 - the same

        counters = with_logs(fleet, services, counters, store, is_needed=plant.url is None)
    if plant.url is not None:
        client = fleet.metrics_sources[0].make_client(plant.url, plant_headers(plant))
        metrics = PrometheusEvidence(client, fleet, services)
    if metrics is not None and counters is not None:
        prefixes = tuple(kind.metric_prefix for kind in KINDS.values() if kind.metric_prefix)
        by_balancer = [name for name, signal in fleet.signals.items() if (signal.of or "").startswith(prefixes)]
        return CombinedEvidence(metrics, counters, by_balancer=by_balancer, is_daemon=is_daemon)
    source = metrics or counters
    if source is None:
        raise ConfigInvalidError("plant.url", ["is needed, as the balancer counts no requests"])
    return source


def make_actuator(settings: ActuatorSettings) -> Actuator | None:
    """Create the fleet's actuator; None if none is configured.

    Raises:
        ConfigInvalidError: an address or a name is invalid.
    """
    return None if settings.balancer is None else settings.balancer.make_actuator()


def make_lease_keeper(config: Config, host: object | None = None) -> LeaseKeeper | None:
    """Create the lease keeper of the plant; None if no other controller can act on it.

    Args:
        config: the current configuration.
        host: the cluster of an embedded plant that other controllers can reach.

    Raises:
        ConfigInvalidError: an address or the token file is invalid.
    """
    plant, balancer = config.plant, config.fleet.actuator.balancer
    if plant.kind == "http":
        from controller.systems.cluster.plants.http import HttpLeaseKeeper  # noqa: PLC0415 - as for the plant

        return HttpLeaseKeeper(plant.url or "", headers=plant_headers(plant))
    if plant.kind == "fleet" and balancer is not None:
        return balancer.make_lease_keeper()
    if plant.kind == "embedded" and host is not None:
        from controller.systems.cluster.plants.embedded import EmbeddedLeaseKeeper  # noqa: PLC0415 - as for the plant

        return EmbeddedLeaseKeeper(host)
    return None
