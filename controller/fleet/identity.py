"""Recognises the data directory of a fleet, which belongs to its balancer.

Its sources of evidence may change, and a fleet that was only watched may get a balancer.
"""

from controller.balancers.kind import BalancerKind
from controller.loop.lifecycle.plant_identity import share_address
from controller.sources.live_log.settings import NAME_PREFIX
from state.journal.journal import Journal
from state.machine import event_fields as ev
from state.machine.event_fields import only

BALANCER_NOTE = "balancer"  # "" for a fleet without one; missing for other systems, and in journals of earlier releases
_FLEET = "fleet"


def note_balancer(journal: Journal, balancer: BalancerKind | None) -> None:
    """Store which balancer a journal belongs to."""
    journal.note(BALANCER_NOTE, _name_of(balancer) or journal.noted(BALANCER_NOTE) or "")


def is_same_fleet(journal: Journal, former: str, balancer: BalancerKind | None) -> bool:
    """Whether the journal is that of a fleet, and nothing shows that it had another balancer."""
    former_balancer = journal.noted(BALANCER_NOTE)
    if former_balancer:
        return balancer is None or share_address(former_balancer, [_name_of(balancer)])
    if former.startswith(NAME_PREFIX) or (balancer is not None and share_address(former, balancer.addresses())):
        return True
    starts = only((entry.event for entry in journal.entries()), ev.Beginning)
    systems = (start.data["system"] for start in starts if "system" in start.data)
    return former.startswith(("http://", "https://")) and next(systems, _FLEET) == _FLEET


def _name_of(balancer: BalancerKind | None) -> str:
    if balancer is None:
        return ""
    return ", ".join(f"{balancer.kind} {address}" for address in balancer.addresses()) or balancer.kind
