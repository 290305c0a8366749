"""Checks that a QECS cluster answers, and lists what IACE can do with it."""

from collections.abc import Collection, Iterator
from contextlib import closing

from controller.loop.plants.factory import make_plant
from controller.system.clock import VirtualClock
from controller.system.doctor_findings import NotApplicableError, remedy
from controller.systems.cluster.support import BASIC_FEATURES, features_within_reach
from controller.systems.fleet.doctor.readings import Doctor
from metrics.errors import IaceError
from metrics.observation import Capability


def check_plant(doctor: Doctor) -> str:
    """Check that the governed cluster answers; further lines say which route would add what."""
    config = doctor.config
    if config.plant.kind == "fleet":
        raise NotApplicableError("covered by the fleet checks below")
    if config.plant.kind != "http":
        return f"{config.plant.kind}: needs no server"
    mend = "start the cluster, or correct plant.url and plant.token_file"
    with closing(make_plant(config, VirtualClock())) as plant, remedy(mend, IaceError):
        info = plant.connect(config.plant.connect_s)
        observations = plant.observe(config.plant.connect_s)
    limited = [name for name, kpi in config.catalogue().items() if kpi.limit is not None]
    unpublished = [name for name in limited if observations and name not in observations[-1].kpis]
    features = features_within_reach(info.capabilities)
    working = [feature.name for capability, feature in features.items() if capability in info.capabilities]
    text = f"{info.name} ({info.system}) offers enough for {', '.join([BASIC_FEATURES, *working])}"
    return "\n".join([text, *_additions(info.capabilities, unpublished)])


def _additions(capabilities: Collection[Capability], unpublished: Collection[str]) -> Iterator[str]:
    """What the cluster would have to offer for each missing feature that it could add next."""
    features = features_within_reach(capabilities)
    missing = [capability for capability in features if capability not in capabilities]
    if missing:
        yield "Further routes are optional"
    for capability in missing:
        reason = "The cluster shows no nodes: " if capability is Capability.NODES else ""
        yield f"{reason}{features[capability].routes} would add {features[capability].name}"
    if missing:
        yield f"GET /capabilities must announce these routes as {', '.join(missing)}"
    if unpublished:
        route = "/observations" if Capability.NODES in capabilities else "/system/status"
        yield f"IACE would also judge {' and '.join(unpublished)} if GET {route} had these KPIs"
