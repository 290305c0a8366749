"""Describes the daemon's anomalies as JSON, for `/api/anomalies`."""

import math

from controller.views.answers.events import AnomalyFields
from controller.views.report.event_text import with_time
from controller.views.report.plant_calendar import PlantCalendar
from metrics.assessment import Anomaly
from metrics.time_text import iso_time


def described(anomaly: Anomaly, calendar: PlantCalendar) -> AnomalyFields:
    """One anomaly with the fields that a report has for it, and its times of day."""
    since_s = anomaly.at_s if anomaly.since_s is None else anomaly.since_s
    return {
        "kpi": anomaly.kpi,
        "node": anomaly.node,
        "severity": str(anomaly.severity),
        "score": float(anomaly.score) if math.isfinite(anomaly.score) else None,
        "reason": with_time(anomaly.reason, anomaly.since_s, calendar.text),
        "at_s": anomaly.at_s,
        "at": _time_of_day(anomaly.at_s, calendar),
        "since_s": since_s,
        "since": _time_of_day(since_s, calendar),
    }


def _time_of_day(at_s: float, calendar: PlantCalendar) -> str | None:
    unix_s = calendar.sample_unix_s(at_s)
    return None if unix_s is None else iso_time(unix_s)
