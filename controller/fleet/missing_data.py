"""Says of which servers each signal has data; `detection/missing_data.py` looks for the reasons."""

import numpy as np

from metrics.observation import Bools, Fleet


def signals_with_data(fleet: Fleet) -> dict[str, Bools]:
    """For each signal bool[N], of which servers it has data."""
    has_data = {counts.name: np.isfinite(counts.of[counts.middle]) for counts in fleet.counts.requests}
    return has_data | {gauge.name: np.isfinite(gauge.value) for gauge in fleet.counts.gauges}
