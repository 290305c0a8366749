"""Reads the usual values of servers from Prometheus, and groups the servers of a service that do different work."""

import logging
import math
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from controller.readers.prometheus import promql
from controller.readers.prometheus.prometheus_client import Moment, Span
from controller.readers.prometheus.signal_kinds import Mean, Signal, Slow
from controller.sources.nodes import NodeIndex
from controller.sources.roles import ALIKE_TIMES, Levels, find_roles, name_pattern, usual_levels
from controller.sources.services import Services
from metrics.errors import PlantError
from metrics.observation import NodeId

STEP_S, STEPS = 300.0, 24
AGAIN_S = 3600.0
NEW_AGAIN_S = 30.0  # while a server has no values yet

_log = logging.getLogger(f"iace.{__name__}")


class RoleFinder:
    """Sets `Services.roles` for fleets with a mean time for a unit of work, such as inference servers.

    Servers that are compared only by a histogram have an excuse if they have always been slower.
    """

    def __init__(self, services: Services) -> None:
        self._services = services
        self._read_s = -math.inf  # time of day
        self._measured: frozenset[NodeId] = frozenset()

    def update(self, signals: Sequence[Signal], index: NodeIndex, moment: Moment) -> bool:
        """Find the roles of the nodes by the hours before a moment, if that is due; returns whether they have changed.

        If Prometheus does not answer, the former ones stay.
        """
        wait_s = AGAIN_S if self._measured.issuperset(index.names) else NEW_AGAIN_S
        if abs(moment.now_s - self._read_s) < wait_s or not any(isinstance(signal, Mean) for signal in signals):
            return False
        self._read_s, before = moment.now_s, self._services.roles
        with suppress(PlantError):
            levels = _read_levels([signal for signal in signals if isinstance(signal, Mean | Slow)], index, moment)
            has_values = np.asarray(np.isfinite(np.array([signal.usual for signal in levels])).any(axis=0))
            self._measured = frozenset(node for node, has in zip(index.names, has_values, strict=True) if has)
            roles = self._roles(index.names, levels)
            if new := sorted(set(roles.values()) - set(self._services.roles.values())):
                _log.info("servers do different work, and are compared in these groups: %s", ", ".join(new))
            self._services.set_roles(roles)
        return self._services.roles != before

    def _roles(self, nodes: Sequence[NodeId], levels: Sequence[Levels]) -> Mapping[NodeId, str]:
        """The role of each node whose peers have several."""
        groups, roles = defaultdict[object, list[int]](list), {}
        for position, node in enumerate(nodes):
            groups[self._services.configured_group(node)].append(position)
        for members in groups.values():
            names = [re.sub(r":\d+$", "", nodes[position].rpartition("/")[2]) for position in members]
            group_levels = [signal.of(members) for signal in levels]
            for position, name, role in zip(members, names, find_roles(names, group_levels) or (), strict=False):
                roles[nodes[position]] = (role.rstrip("#-_.") or role) if role == name_pattern(name) else role
        return roles


def _read_levels(signals: Sequence[Mean | Slow], index: NodeIndex, moment: Moment) -> list[Levels]:
    """The usual mean of each signal on each node."""
    queries = []
    for signal in signals:
        total = replace(signal.measure, name=f"{signal.measure.name.removesuffix('_count')}_sum")
        time = signal.time if isinstance(signal, Mean) else total
        queries.append(promql.mean(time, signal.measure, STEP_S, signal.node, ()))
    tables = moment.prometheus.ask(queries, Span(moment.now_s - (STEPS - 1) * STEP_S, STEP_S, STEPS), moment.ends_s)
    levels = []
    for signal, table in zip(signals, tables, strict=True):
        values = index.series(table.labels, signal.node).by_node(table.values, len(index.names))
        levels.append(Levels(usual_levels(values), ALIKE_TIMES, is_duration=True, by_name=isinstance(signal, Mean)))
    return levels
