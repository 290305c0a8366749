"""Follows the evidence of a past from moment to moment, and keeps its incidents and their suspects."""

import math
from collections.abc import Callable, Container, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from controller.replay.outcome import IncidentFields, Suspect, SuspectsAt, Unseen, Why
from metrics.errors import BadDataError
from metrics.findings import SILENT_TICKS
from metrics.number_text import moment as as_text
from metrics.observation import Floats, NodeId, Topology

SUSPECT_ROWS = 4
SUSPECTS_MAX = 5


class Moment(NamedTuple):
    """The evidence against each node at one time of a past."""

    at_s: float
    topology: Topology
    gravity: Floats  # float64[N], by which nodes are ranked; NaN without evidence
    trusted: NDArray[np.bool_]
    why: Callable[[int], list[Why]]  # the reasons of a node, strongest first


class Suspects:
    """The nodes with the highest |g| above `least_g` in the next `rows` moments, worst first."""

    def __init__(self, rows: int = SUSPECT_ROWS, least_g: float = -math.inf) -> None:
        self._rows, self._least_g = rows, least_g
        self._worst: dict[int, Suspect] = {}
        self._first: Moment | None = None
        self.recovers = False  # whether the worst node only returns to normal: its value moves back towards its mean

    def learn(self, moment: Moment) -> None:
        """Rank the nodes by the next moment; those after the last one do not count."""
        if not self._rows:
            return
        self._rows -= 1
        self._first = self._first or moment
        above = np.flatnonzero(moment.gravity > self._least_g)  # False for NaN
        for index in above[np.argsort(-moment.gravity[above], kind="stable")][:SUSPECTS_MAX].tolist():
            node, gravity = moment.topology.nodes[index], float(moment.gravity[index])
            if index not in self._worst or gravity > self._worst[index]["g"]:
                self._worst[index] = {"node": node, "g": gravity, "at_s": moment.at_s, "why": moment.why(index)}
        ranked = sorted(self._worst.items(), key=lambda suspect: (-suspect[1]["g"], suspect[0]))
        self._worst = dict(ranked[:SUSPECTS_MAX])
        reasons: Sequence[Why] = self._first.why(ranked[0][0])[:1] if ranked else ()
        self.recovers = any("deviation" in why and why["deviation"] * why["distance"] < 0 for why in reasons)
        if not self._rows:
            self._first = None  # which would keep its whole piece in memory

    def results(self) -> list[Suspect]:
        """The suspects as JSON values."""
        return list(self._worst.values())


class Incidents:
    """The periods in which any trusted node was above `critical_g`, each with its first suspects.

    If a node is only reported, or was isolated for an incident that goes on, further bad periods extend it.
    """

    def __init__(self, critical_g: float, new_suspects: Callable[[], Suspects] = Suspects) -> None:
        self._critical_g = critical_g
        self._new_suspects = new_suspects
        self._periods: list[tuple[IncidentFields, Suspects]] = []
        self._of_node: dict[NodeId, IncidentFields] = {}  # the latest incident of each
        self._is_open = False

    def learn(self, moment: Moment, on_record: Container[NodeId] = ()) -> None:
        """Take the next moment, and the nodes that are only reported or have an incident that goes on."""
        was_open, self._is_open = self._is_open, False
        gravity = moment.gravity.copy()
        for index in np.flatnonzero(moment.trusted & (gravity > self._critical_g)).tolist():
            node = moment.topology.nodes[index]
            if node not in on_record or node not in self._of_node:
                if not (was_open or self._is_open):
                    period: IncidentFields = {"from_s": moment.at_s, "to_s": moment.at_s, "suspects": []}
                    self._periods.append((period, self._new_suspects()))
                self._of_node[node] = self._periods[-1][0]
                self._is_open = True
            else:
                gravity[index] = np.nan  # no suspect in the incidents of others
            self._of_node[node]["to_s"] = moment.at_s
        for _, suspects in self._periods[-SUSPECT_ROWS:]:  # earlier ones are complete
            suspects.learn(moment._replace(gravity=gravity))

    def results(self) -> list[IncidentFields]:
        """All incidents, as JSON values; a return to normal is not an incident."""
        return [
            {**period, "suspects": suspects.results()} for period, suspects in self._periods if not suspects.recovers
        ]


class RequestedSuspects:
    """The suspects at the times `at_s`, even without an incident; raises BadDataError if the past has no such time."""

    def __init__(
        self,
        at_s: Sequence[float],
        new_suspects: Callable[[], Suspects] = Suspects,
        format_time: Callable[[float], str] = as_text,
    ) -> None:
        self._at_s, self._pending_s = at_s, sorted(set(at_s))
        self._new_suspects = new_suspects
        self._format_time = format_time
        self._found: dict[float, Suspects] = {}
        self._last_s = math.nan

    def learn(self, moment: Moment) -> None:
        """Take the next moment."""
        if math.isnan(self._last_s) and self._pending_s and self._pending_s[0] < moment.at_s:
            raise self._outside(f"before the replayed period, which begins at {self._format_time(moment.at_s)}")
        self._last_s = moment.at_s
        while self._pending_s and self._pending_s[0] <= moment.at_s:
            self._found[self._pending_s.pop(0)] = self._new_suspects()
        for suspects in self._found.values():
            suspects.learn(moment)

    def results(self) -> list[SuspectsAt]:
        """The suspects at each time, as JSON values."""
        if self._pending_s:
            raise self._outside(f"after the replayed period, which ends at {self._format_time(self._last_s)}")
        return [{"at_s": at_s, "suspects": self._found[at_s].results()} for at_s in self._at_s]

    def _outside(self, relation: str) -> BadDataError:
        return BadDataError(f"{self._format_time(self._pending_s[0])} is {relation}")


class LastEvidence:
    """Records when each node of the latest moment last had evidence."""

    def __init__(self) -> None:
        self._nodes: tuple[NodeId, ...] = ()
        self._at_s = np.zeros(0)
        self._silent_ticks = np.zeros(0, dtype=np.int64)

    def learn(self, moment: Moment) -> None:
        """Take the next moment."""
        nodes = moment.topology.nodes
        if nodes != self._nodes:
            previous = dict(zip(self._nodes, zip(self._at_s, self._silent_ticks, strict=True), strict=True))
            latest = [previous.get(node, (np.nan, SILENT_TICKS)) for node in nodes]
            self._nodes = nodes
            self._at_s = np.array([at_s for at_s, _ in latest])
            self._silent_ticks = np.array([ticks for _, ticks in latest])
        self._silent_ticks += 1
        self._at_s[moment.trusted], self._silent_ticks[moment.trusted] = moment.at_s, 0

    def unseen(self) -> list[Unseen]:
        """The nodes without evidence in the latest ticks, with the time of their last evidence; null without any."""
        return [
            {"node": self._nodes[index], "last_s": None if np.isnan(self._at_s[index]) else float(self._at_s[index])}
            for index in np.flatnonzero(self._silent_ticks > SILENT_TICKS).tolist()
        ]
