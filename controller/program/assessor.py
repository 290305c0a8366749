"""Assesses a program at one tick: its KPIs against their limits, their anomalies, and their forecasts."""

import math
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType

import numpy as np

from metrics.anomaly.watch import AnomalyWatch, IncidentDetector
from metrics.assessment import UNKNOWN, Assessment, PlantAssessor
from metrics.kpi import PERSISTENCE_TICKS, Kpi, Persistence
from metrics.limit_forecast import LimitForecaster
from metrics.observation import Observation


class ProgramAssessor(PlantAssessor):
    """Turns observations of one program, in order, into assessments.

    Args:
        catalogue: the declared KPIs. One that the program does not publish is unknown, like one that is null.
        persistence_ticks: number of values that determine the persistent status.
    """

    def __init__(self, catalogue: Mapping[str, Kpi], persistence_ticks: int = PERSISTENCE_TICKS) -> None:
        super().__init__(lambda: _ProgramState(catalogue, persistence_ticks))


class _ProgramState:
    """The learned state of a program between two restarts."""

    def __init__(self, catalogue: Mapping[str, Kpi], persistence_ticks: int) -> None:
        self.last: Assessment | None = None
        self._persistence = {name: Persistence(kpi, persistence_ticks) for name, kpi in catalogue.items()}
        self._detector = IncidentDetector(len(catalogue))
        self._anomaly_watch = AnomalyWatch(catalogue)
        self._limit_forecaster = LimitForecaster(catalogue, persistence_ticks)

    def assess_nodes(self, observation: Observation) -> Assessment:
        """An empty verdict, since a program has no nodes."""
        return Assessment(
            tick=observation.tick,
            plant_time_s=observation.plant_time_s,
            received_s=observation.received_s,
            kpis=UNKNOWN,
            topology=None,
            findings=None,
            active=None,
            is_of_program=True,
        )

    def assess_rest(self, observation: Observation, nodes: Assessment) -> Assessment:
        """The KPIs, anomalies and forecasts."""
        at_s = observation.plant_time_s
        verdicts = {
            name: persistence.update(observation.kpis.get(name, math.nan))
            for name, persistence in self._persistence.items()
        }
        scores = self._detector.update(at_s, np.array([verdict.value for verdict in verdicts.values()]))
        anomalies = self._anomaly_watch.of_kpis(verdicts, scores, at_s, is_settling=bool(observation.own_changes))
        self.last = replace(
            nodes,
            kpis=MappingProxyType(verdicts),
            anomalies=tuple(anomalies),
            scores=MappingProxyType(dict(zip(verdicts, scores.score.tolist(), strict=True))),
            limit_forecasts=self._limit_forecaster.update(observation, verdicts),
        )
        return self.last
