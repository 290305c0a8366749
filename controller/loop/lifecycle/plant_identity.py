"""Checks that a data directory belongs to the governed system.

A fleet's directory belongs to its balancer. Its sources of evidence may change, and a fleet that was only watched may
get a balancer. Other systems are identified by their address.
"""

from collections.abc import Iterable
from pathlib import Path

from controller.fleet.balancers.kind import BalancerKind
from controller.fleet.live_log.settings import NAME_PREFIX
from controller.plant import PlantInfo
from metrics.errors import ConfigInvalidError
from state.journal.journal import Journal

PLANT_NOTE = "plant"
BALANCER_NOTE = "balancer"  # "" for a fleet without one; missing for other systems, and in journals of earlier releases
_FLEET = "fleet"


def note_plant(journal: Journal, info: PlantInfo, balancer: BalancerKind | None) -> None:
    """Store which system a journal belongs to."""
    journal.note(PLANT_NOTE, info.name)
    if info.system == _FLEET:
        journal.note(BALANCER_NOTE, _name_of(balancer) or journal.noted(BALANCER_NOTE) or "")


def require_same_plant(journal: Journal, info: PlantInfo, balancer: BalancerKind | None, data_dir: Path) -> None:
    """Raise `ConfigInvalidError` if the journal belongs to another system."""
    former = journal.noted(PLANT_NOTE)
    if former is None or _share_address(former, (info.name, *info.other_names)):
        return
    if info.system == _FLEET and _is_same_fleet(journal, former, balancer):
        return
    problem = (
        f"{data_dir} has the history of {former}, not of {info.name}: choose another directory with --data-dir, or "
        f"govern {former}. Do so too if only the address is new: IACE begins anew there, and servers that it has "
        "isolated return at their time limit"
    )
    raise ConfigInvalidError("plant", [problem])


def _is_same_fleet(journal: Journal, former: str, balancer: BalancerKind | None) -> bool:
    """Whether the journal is that of a fleet, and nothing shows that it had another balancer."""
    former_balancer = journal.noted(BALANCER_NOTE)
    if former_balancer:
        return balancer is None or _share_address(former_balancer, [_name_of(balancer)])
    if former.startswith(NAME_PREFIX) or (balancer is not None and _share_address(former, balancer.addresses())):
        return True
    systems = (entry.event.data["system"] for entry in journal.entries() if "system" in entry.event.data)
    return former.startswith(("http://", "https://")) and next(systems, _FLEET) == _FLEET


def _name_of(balancer: BalancerKind | None) -> str:
    if balancer is None:
        return ""
    return ", ".join(f"{balancer.kind} {address}" for address in balancer.addresses()) or balancer.kind


def _share_address(former: str, names: Iterable[str]) -> bool:
    """Whether one of the names has an address of the former one: balancers may be added to others, and removed."""
    addresses = set(former.split(", "))
    return any(not addresses.isdisjoint(name.split(", ")) for name in names)
