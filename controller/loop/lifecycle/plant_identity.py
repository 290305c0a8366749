"""Checks that a data directory belongs to the governed system.

A system is identified by its address, unless its kind recognises it at another one.
"""

from collections.abc import Iterable
from pathlib import Path

from controller.loop.system_kind import SystemKind
from controller.runtime.plant import PlantInfo
from controller.runtime.system_names import SYSTEM_NOTE
from metrics.errors import ConfigInvalidError
from state.journal.journal import Journal

PLANT_NOTE = "plant"


def note_plant(journal: Journal, info: PlantInfo, system: SystemKind) -> None:
    """Store which system a journal belongs to."""
    journal.note(PLANT_NOTE, info.name)
    journal.note(SYSTEM_NOTE, info.system)
    system.note_identity(journal)


def require_same_plant(journal: Journal, info: PlantInfo, system: SystemKind, data_dir: Path) -> None:
    """Raise `ConfigInvalidError` if the journal belongs to another system."""
    former = journal.noted(PLANT_NOTE)
    if former is None or share_address(former, (info.name, *info.other_names)):
        return
    if system.has_moved_from(former, journal):
        return
    problem = (
        f"{data_dir} has the history of {former}, not of {info.name}: choose another directory with --data-dir, or "
        f"govern {former}. Do so too if only the address is new: IACE begins anew there, and servers that it has "
        "isolated return at their time limit"
    )
    raise ConfigInvalidError("plant", [problem])


def share_address(former: str, names: Iterable[str]) -> bool:
    """Whether one of the names has an address of the former one: addresses may be added, and removed."""
    addresses = set(former.split(", "))
    return any(not addresses.isdisjoint(name.split(", ")) for name in names)
