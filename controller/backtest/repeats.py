"""Finds the patterns among the incidents that a backtest on metrics has had, and the time zone for all backtests."""

from collections.abc import Callable, Iterator
from datetime import datetime
from zoneinfo import ZoneInfo

from controller.backtest.documents import Results
from controller.replay.outcome import Outcome, RepetitionFields
from controller.runtime.clock import utc_offset_s
from state.journal.repetitions import Occurrence, Symptom, UtcOffset, find_repetitions


def utc_offset_in(zone: str | None) -> UtcOffset:
    """The offsets of the time zone with this name; None stands for this machine's."""
    if zone is None:
        return utc_offset_s

    def offset_s(unix_s: float) -> float:
        try:
            offset = datetime.fromtimestamp(unix_s, ZoneInfo(zone)).utcoffset()
        except OverflowError, OSError, ValueError:  # a recording may have any times
            return 0.0
        return 0.0 if offset is None else offset.total_seconds()

    return offset_s


def add_repetitions(results: Results, zone: str | None, unix_s: Callable[[float], float | None]) -> None:
    """Add the field `repetitions` to each configuration that has `server_incidents`; `unix_s` converts their times."""
    end_s = results["recording"]["last_s"]
    for outcome in results["configurations"]:
        if "server_incidents" in outcome:
            repetitions = find_repetitions(
                _occurrences(outcome, end_s, unix_s), unix_s(end_s) or end_s, utc_offset_in(zone)
            )
            outcome["repetitions"] = [
                RepetitionFields(
                    pattern=repetition.pattern.value,
                    text=repetition.text,
                    nodes=repetition.subjects,
                    incidents=repetition.indices,
                )
                for repetition in repetitions
            ]


def _occurrences(outcome: Outcome, end_s: float, unix_s: Callable[[float], float | None]) -> Iterator[Occurrence]:
    for index, incident in enumerate(outcome["server_incidents"]):
        for fault in incident["faults"]:
            until_s = end_s if fault["to_s"] is None else fault["to_s"]
            yield Occurrence(
                incident["node"],
                incident["service"],
                Symptom.of_signal(fault["signal"]),
                since_s=unix_s(fault["from_s"]) or fault["from_s"],
                until_s=unix_s(until_s) or until_s,
                lasts=fault["to_s"] is None,
                has_left=fault["has_left"],
                index=index,
            )
