"""Follows which of the optional node signals a cluster reports, and so what can be concluded from them.

A signal counts as reported once any node has had a value. From then on, a missing value is a silent sensor.
"""

import math
from dataclasses import replace

import numpy as np

from metrics.observation import Observation

PHASE_SIGNALS = ("retries", "phase")  # only the retries can show that a phase sensor is wrong
_NEUTRAL_VALUES = {"participation": 1.0, "invalid": 0.0}  # equal for all nodes, so they single out none


class ReportedSignals:
    """The signals of one cluster."""

    def __init__(self) -> None:
        self._missing = {*PHASE_SIGNALS, *_NEUTRAL_VALUES}

    @property
    def has_phases(self) -> bool:
        """Whether the nodes' phases are known, and can be verified."""
        return self._missing.isdisjoint(PHASE_SIGNALS)

    def update(self, observation: Observation) -> None:
        """Note the signals that have a value in this tick."""
        if observation.signals is not None:
            self._missing = {name for name in self._missing if np.isnan(getattr(observation.signals, name)).all()}

    def for_comparison(self, observation: Observation) -> Observation:
        """The observation with neutral values for missing signals, and without phases that cannot be verified."""
        signals = observation.signals
        if signals is None or not self._missing:
            return observation
        values = {name: value for name, value in _NEUTRAL_VALUES.items() if name in self._missing}
        if not self.has_phases:
            values["phase"] = math.nan
        columns = {name: np.full(len(signals.active), value) for name, value in values.items()}
        return replace(observation, signals=replace(signals, **columns))
