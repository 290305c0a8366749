"""Reads single numbers by the owner's PromQL queries, and says why one has none."""

import math
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import NamedTuple

from controller.config.secrets import plant_headers
from controller.config.settings import PlantSettings
from controller.program.quiet_counters import new_target_query, past_series, target_of, target_query, without_events
from controller.readers.prometheus.prometheus_client import (
    Moment,
    Prometheus,
    Sample,
    TokenRefusedError,
    scrape_interval_s,
)
from controller.readers.prometheus.promql import Selector
from controller.readers.prometheus.query_parts import QueryParts
from controller.runtime.suggestions import joined
from metrics.errors import PlantError
from metrics.readings import as_reading
from metrics.time_text import duration

USUAL_INTERVAL_S = 15.0  # until a series shows its own
STALE_INTERVALS = 3.0
STALE_MIN_S = 10.0  # a busy Prometheus, or a remote write, delivers samples late
_LABELS_NAMED = 3
_FOR_ABSENCE = frozenset({"absent", "absent_over_time"})


class Reading(NamedTuple):
    """A number; NaN with a `problem`, which is the end of a sentence that begins with its name.

    `age_s` is the time since its oldest metric was scraped. With `is_blind`, the problem says nothing of the program.
    """

    value: float = math.nan
    problem: str = ""
    age_s: float = 0.0
    is_blind: bool = False


class Queries:
    """The queries to one Prometheus. Deadlines are by `time.monotonic()`; `ConfigInvalidError` for a bad address."""

    def __init__(self, plant: PlantSettings) -> None:
        self.prometheus = Prometheus(plant.url or "", headers=plant_headers(plant), remedy="correct the query")
        self._parts: dict[str, QueryParts] = {}
        self._intervals_s: dict[Selector, float] = {}

    def find_intervals(self, queries: Iterable[str], ends_s: float) -> None:
        """Find out how often the series of these queries are scraped; `PlantError` if Prometheus does not answer.

        Earlier samples count too, since the program may be down. `read` finds the intervals of series that are new.
        """
        self._intervals_s.clear()
        self._learn_intervals(self._selectors(queries), self.prometheus.now_s(ends_s), ends_s)

    def interval_s(self, query: str) -> float | None:
        """How often the series of a query are scraped; None if that is unknown."""
        return max(filter(None, map(self._intervals_s.get, self._selectors([query]))), default=None)

    def window_s(self, query: str) -> float:
        """How old the events may be that a query's value shows."""
        return max(self.parts(query).window_s, self.interval_s(query) or USUAL_INTERVAL_S)

    def parts(self, query: str) -> QueryParts:
        """What a query reads."""
        if query not in self._parts:
            self._parts[query] = QueryParts.of(query)
        return self._parts[query]

    def read(self, queries: Iterable[str], now_s: float, ends_s: float) -> dict[str, Reading]:
        """The reading of each query at this time of Prometheus; `PlantError` if it answers none."""
        moment = Moment(self.prometheus, now_s, ends_s)
        readings, ages_s = self._read_as_written(queries, moment)
        for query, reading in readings.items():
            parts = self.parts(query)
            missing = [selector for selector in parts.selectors if selector not in ages_s]
            if missing and not reading.is_blind and _FOR_ABSENCE.isdisjoint(parts.functions):
                try:
                    readings[query] = self._with_missing(query, reading, missing, moment)
                except PlantError as error:
                    readings[query] = _failed(error)
        return readings

    def unseen_selectors(self, query: str, now_s: float, ends_s: float) -> dict[Selector, list[str]]:
        """The selectors that have lately had no series, each with its target's metrics; raises `PlantError`."""
        parts, moment, unseen = self.parts(query), Moment(self.prometheus, now_s, ends_s), {}
        for selector in parts.selectors if _FOR_ABSENCE.isdisjoint(parts.functions) else ():
            if selector.name and self._number(f"count({past_series(selector)})", moment) is None:
                target = target_of(selector)
                near = target if target.matchers else target.where("__name__", "=~", f"{selector.name[:2]}.*")
                samples = self.prometheus.send_instant(f"count by (__name__) ({near})", now_s, ends_s).result()
                unseen[selector] = [sample.labels.get("__name__", "") for sample in samples]
        return unseen

    def _with_missing(self, query: str, reading: Reading, missing: Sequence[Selector], moment: Moment) -> Reading:
        """The reading of a query that lacks series. They have had no events, or their program is down."""
        parts, stale_s = self.parts(query), _stale_s(self.interval_s(query))
        states = {selector: self._number(target_query(selector, stale_s), moment) for selector in missing}
        proven = {selector for selector, state in states.items() if state}
        if 0.0 not in states.values():
            is_alive = bool(proven) or len(missing) < len(parts.selectors)
            if not reading.problem and is_alive:
                return reading
            if (quiet := without_events(query, parts, missing, proven)) != query:
                readings, ages_s = self._read_as_written([quiet], moment)
                if not readings[quiet].problem and (proven or ages_s):
                    return readings[quiet]
            named = (selector for selector in missing if target_of(selector).matchers)
            if not reading.problem and any(self._number(new_target_query(s, stale_s), moment) for s in named):
                return reading
        cause = next((selector for selector, state in states.items() if state == 0.0), missing[0])
        problem = reading.problem if len(missing) < len(parts.selectors) else ""
        return Reading(problem=problem or _no_series(cause), is_blind=self._has_scraped_nothing(query, moment))

    def _has_scraped_nothing(self, query: str, moment: Moment) -> bool:
        """Whether Prometheus has had a gap, as after its restart. A program that pushes its metrics has no `up`."""
        scraped_s = self._number("max(timestamp(up))", moment)
        return scraped_s is not None and moment.now_s - scraped_s > _stale_s(self.interval_s(query))

    def _read_as_written(
        self, queries: Iterable[str], moment: Moment
    ) -> tuple[dict[str, Reading], dict[Selector, float]]:
        """The readings, and the age of each selector that has a series."""
        send = self.prometheus.send_instant
        answers = {query: send(query, moment.now_s, moment.ends_s) for query in dict.fromkeys(queries)}
        ages_s = self._ages_s(answers, moment.now_s, moment.ends_s)
        return {query: self._reading(query, answer, ages_s, moment) for query, answer in answers.items()}, ages_s

    def _number(self, query: str, moment: Moment) -> float | None:
        samples = self.prometheus.send_instant(query, moment.now_s, moment.ends_s).result()
        return samples[0].value if samples else None

    def _selectors(self, queries: Iterable[str]) -> list[Selector]:
        return list(dict.fromkeys(selector for query in queries for selector in self.parts(query).selectors))

    def _ages_s(self, queries: Iterable[str], now_s: float, ends_s: float) -> dict[Selector, float]:
        """The age of the latest sample of each selector that has one. Prometheus repeats it for five minutes."""
        send = self.prometheus.send_instant
        read_at_s: dict[Selector, float] = {}
        for query in queries:
            for selector, offset_s in self.parts(query).offsets_s.items():
                read_at_s[selector] = max(now_s - offset_s, read_at_s.get(selector, -math.inf))
        answers = {selector: send(f"max(timestamp({selector}))", at_s, ends_s) for selector, at_s in read_at_s.items()}
        ages_s: dict[Selector, float] = {}
        for selector, answer in answers.items():
            try:
                samples = answer.result()
            except TokenRefusedError:
                raise
            except PlantError:  # `timestamp` fails for several metrics with the same labels; the query itself may work
                ages_s |= {} if selector.name else {selector: 0.0}
                continue
            if samples:
                ages_s[selector] = read_at_s[selector] - samples[0].value
        self._learn_intervals(ages_s.keys() - self._intervals_s.keys(), now_s, ends_s)
        return ages_s

    def _learn_intervals(self, selectors: Iterable[Selector], now_s: float, ends_s: float) -> None:
        for selector in selectors:
            with suppress(PlantError):  # the series may be new
                self._intervals_s[selector] = scrape_interval_s(selector, Moment(self.prometheus, now_s, ends_s))

    def _reading(
        self, query: str, answer: Future[list[Sample]], ages_s: Mapping[Selector, float], moment: Moment
    ) -> Reading:
        try:
            samples = answer.result()
        except TokenRefusedError:
            raise
        except PlantError as error:
            return _failed(error)
        if problem := self._staleness(query, ages_s):
            return Reading(problem=problem, is_blind=self._has_scraped_nothing(query, moment))
        if problem := self._shape_problem(query, samples, ages_s):
            return Reading(problem=problem, is_blind=len(samples) > 1)
        age_s = max((ages_s.get(selector, 0.0) for selector in self.parts(query).selectors), default=0.0)
        return Reading(as_reading(samples[0].value), age_s=age_s)

    def _staleness(self, query: str, ages_s: Mapping[Selector, float]) -> str:
        """Why the value of a query would not be of the present; a rate lasts for its window after a target has died."""
        for selector in self.parts(query).selectors:
            if ages_s.get(selector, 0.0) > _stale_s(self._intervals_s.get(selector)):
                age = duration(ages_s[selector])
                return f"is stale: the latest sample of {selector} is {age} old; check its target in Prometheus"
        return ""

    def _shape_problem(self, query: str, samples: list[Sample], ages_s: Mapping[Selector, float]) -> str:
        """Why an answer is not one number."""
        if len(samples) > 1:
            names = sorted({name for sample in samples for name in sample.labels})
            differing = [name for name in names if len({sample.labels.get(name) for sample in samples}) > 1]
            labels = joined(differing, _LABELS_NAMED)
            return f"has {len(samples)} series, which differ in {labels}: select one, or put sum or max around them"
        if samples:
            return "is NaN, as after a division by 0 while there is no traffic" if math.isnan(samples[0].value) else ""
        parts, interval_s = self.parts(query), self.interval_s(query) or 0.0
        if missing := [selector for selector in parts.selectors if selector not in ages_s]:
            return _no_series(missing[0])
        if 0.0 < parts.window_s < 2.0 * interval_s:
            return f"has no series: its range is too short for a scrape every {duration(interval_s)}; use four of those"
        return "has no series, although its metrics exist: check its comparisons, and that their labels match"


def _stale_s(interval_s: float | None) -> float:
    """The age from which a sample is stale, for a scrape interval that may be unknown."""
    return max(STALE_INTERVALS * (interval_s or USUAL_INTERVAL_S), STALE_MIN_S)


def _failed(error: PlantError) -> Reading:
    return Reading(problem=f"has a query that fails: {getattr(error, 'reason', error)}", is_blind=True)


def _no_series(selector: Selector) -> str:
    return f"has no series: Prometheus has nothing for {selector}; check the name, the labels and the target"
