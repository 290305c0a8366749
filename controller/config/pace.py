"""Fits the settings that count ticks to a program that Prometheus scrapes.

Their defaults are for a tick a second. With a scrape every 15 s, they would take fifteen times as long.
"""

import math
from collections.abc import Mapping

from pydantic import BaseModel

from controller.config.settings import Config
from state.healing import DELAY_MAX_S

# The least number of ticks for each setting, since a few readings are needed however long they take.
_SCHEDULE = {"ticks": 12, "warmup_ticks": 8, "settle_max": 12, "persistence_ticks": 5}
_HEALING = {"baseline_ticks": 4, "settle_ticks": 1, "measure_ticks": 8}


def paced(config: Config, interval_s: float, windows_s: Mapping[str, float]) -> Config:
    """The settings for ticks of this length, and KPIs that are means over these windows. What is set stays."""
    kpis = {
        name: table.model_copy(update={"window_s": table.window_s or windows_s.get(name)})
        for name, table in config.kpi.items()
    }
    # A step has settled once every window is free of the time before it.
    window_s = max((table.window_s or 0.0 for table in kpis.values()), default=0.0)
    response_s = max((table.responds_in_s or 0.0 for table in config.parameters.values()), default=0.0)
    added_s = {"settle_ticks": window_s + response_s, "measure_ticks": window_s}
    schedule = _scaled(config.schedule, _SCHEDULE, interval_s, {})
    healing = _scaled(config.healing, _HEALING, interval_s, added_s)
    config = config.model_copy(update={"kpi": kpis, "schedule": schedule, "healing": healing})
    is_known = all(table.responds_in_s is not None for table in config.parameters.values())
    return config.with_response_ticks(healing.settle_ticks + (0 if is_known else math.ceil(DELAY_MAX_S / interval_s)))


def _scaled[Model: BaseModel](
    section: Model, ticks_min: Mapping[str, int], interval_s: float, added_s: Mapping[str, float]
) -> Model:
    """The section with new defaults, which still count as not set."""
    model, values = type(section), dict(section)
    for name in ticks_min.keys() - section.model_fields_set:
        seconds = model.model_fields[name].default + added_s.get(name, 0.0)
        values[name] = max(ticks_min[name], math.ceil(seconds / interval_s))
    return model.model_construct(section.model_fields_set, **values)
