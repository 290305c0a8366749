"""Keeps a bounded list of the latest changes of each service.

Changes of one kind in quick succession are merged, and a server's return replaces the record of its absence. A full
list drops the oldest change of its most frequent kind, but spares those that may explain a current problem.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace

from metrics.observation import ServiceId
from state.nodes.changes.change import Change, ChangeKind, just_before

CHANGES_MAX = 16  # the most changes that are kept for a service
NAMES_MAX = 20  # the most server names that are kept for a change
GONE_SERVICES_MAX = 100  # the most vanished services that keep their lists; one may be scaled to zero for a while
TOGETHER_S = 120.0  # changes of one kind that are closer are one change, such as the restarts of a rollout
LENGTH_MAX_S = 1800.0  # the longest time that a merged change may span
IN_TURN_S = 5.0  # restarts this far apart are rolling; health checks may spread simultaneous ones by less
_ABSENCES = (ChangeKind.WENT_DOWN, ChangeKind.LEFT)
_RETURNS = (ChangeKind.RESTARTED, ChangeKind.RETURNED, ChangeKind.FAILED_CHECK)


class ChangeLog:
    """The changes of all services.

    Attributes:
        by_service: the changes of each service that has any, oldest first. It is replaced, and never changed.
    """

    def __init__(self) -> None:
        self.by_service: Mapping[ServiceId, tuple[Change, ...]] = {}

    def add(self, new: Collection[tuple[ServiceId, Change]], onsets_s: Mapping[ServiceId, float]) -> None:
        """Add changes. A full list keeps those from just before its service's problem, however long that lasts."""
        if not new:
            return
        by_service = dict(self.by_service)
        for service, change in new:
            changes = _with_change(by_service.pop(service, ()), change)
            if len(changes) > CHANGES_MAX:
                changes.remove(_least_needed(changes, onsets_s.get(service, math.inf)))
            by_service[service] = tuple(changes)
        self.by_service = by_service

    def forget_gone(self, present: Collection[ServiceId]) -> None:
        """Forget the services that no longer exist, except those with the latest changes."""
        gone = [service for service in self.by_service if service not in present]
        if forgotten := set(gone[:-GONE_SERVICES_MAX]):
            self.by_service = {name: changes for name, changes in self.by_service.items() if name not in forgotten}


def _least_needed(changes: list[Change], onset_s: float) -> Change:
    """The oldest change of the most frequent kind, so that autoscaling does not displace the last release."""
    needed = just_before(changes, onset_s)
    counts = Counter(change.kind for change in changes)
    return min(changes[:-1], key=lambda change: (change in needed, -counts[change.kind]))


def _with_change(earlier: tuple[Change, ...], change: Change) -> list[Change]:
    changes = _without_absence(earlier, change) if change.kind in _RETURNS else list(earlier)
    position = next((index for index in reversed(range(len(changes))) if changes[index].kind is change.kind), None)
    if position is None or not _continues(changes[position], change):
        return [*changes, change]
    previous = changes[position]
    changes[position] = replace(
        previous,
        from_s=min(previous.from_s, change.from_s),
        until_s=max(previous.until_s, change.until_s),
        servers=(*previous.servers, *change.servers)[:NAMES_MAX],
        count=previous.count + change.count,
        is_rolling=previous.is_rolling or _is_next_in_turn(previous, change),
        repaired=(*previous.repaired, *change.repaired)[:NAMES_MAX],
    )
    return changes


def _is_next_in_turn(previous: Change, change: Change) -> bool:
    """Whether a server has both stopped and returned after the earlier ones."""
    later_s = min(change.from_s - previous.from_s, change.until_s - previous.until_s)
    return change.kind is ChangeKind.RESTARTED and later_s >= IN_TURN_S


def _without_absence(changes: tuple[Change, ...], back: Change) -> list[Change]:
    """The changes without the absence that a return ends, since the return says both."""
    remaining = []
    for change in changes:
        is_absence = change.kind in _ABSENCES and change.from_s <= back.until_s and back.from_s <= change.until_s
        away = tuple(server for server in change.servers if not is_absence or server not in back.servers)
        if away or not change.servers:
            remaining.append(replace(change, servers=away, count=change.count - len(change.servers) + len(away)))
    return remaining


def _continues(previous: Change, change: Change) -> bool:
    is_close = change.from_s - previous.until_s <= TOGETHER_S and change.until_s - previous.from_s <= LENGTH_MAX_S
    return is_close and bool(change.servers) and set(change.servers).isdisjoint(previous.servers)
