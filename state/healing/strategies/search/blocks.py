"""Averages the readings of a system over blocks of time, and remembers which setting was in force when."""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

import numpy as np

from metrics.observation import Floats
from metrics.parameters import Parameters
from state.healing.declarations import Target

BLOCK_S = 10.0  # the shortest time for which a setting is measured
KEPT = 64  # blocks, and stays
EARLY_SHARE = 0.05  # of a block, by which its last reading may come early
ALARM_LEVEL = 0.7  # a KPI that held, and is now so far outside its limit, ends its block early
ALARM_RISE = 0.25  # so does a mean over a window that has risen by so much just after a step


class Block(NamedTuple):
    """The mean KPIs of a time; `load` is the logarithm of the mean load, or NaN."""

    start_s: float
    end_s: float
    levels: Floats
    load: float

    @property
    def violation(self) -> float:
        """The sum of the levels outside the limits."""
        return float(self.levels.clip(0.0).sum())


class Stay(NamedTuple):
    """A setting that is in force from `start_s` until the next one."""

    start_s: float
    setting: Parameters


class Blocks:
    """The latest blocks and settings of one system.

    Attributes:
        length_s: of a block; it is at least as long as the window of each KPI.
        lasting_s: the time for which a violation must be measured to count.
        now_s: the time of the latest reading.
        held_s, broken_s: the ends of the latest blocks within the limits, and outside one; at first, the start.
    """

    def __init__(self, targets: Sequence[Target]) -> None:
        self.history: deque[Block] = deque(maxlen=KEPT)
        self.stays: deque[Stay] = deque(maxlen=KEPT)
        self._targets = targets
        self._window_s = max(target.window_s for target in targets)
        self.length_s = max(BLOCK_S, self._window_s)
        self.lasting_s = max(3.0 * BLOCK_S, 2.0 * self.length_s)
        self._readings: list[tuple[float, Mapping[str, float], float]] = []
        self._start_s = math.nan
        self.now_s = self.held_s = self.broken_s = math.nan

    def add(self, now_s: float, setting: Parameters, kpis: Mapping[str, float], load: float) -> Block | None:
        """Add a reading, with no KPIs if one is unknown; returns the block that it completes."""
        if not self.stays:
            self.now_s = self.held_s = self.broken_s = now_s - 1.0
        before_s = self.now_s
        self.now_s = now_s
        if not self.stays or self.stays[-1].setting != setting:
            self.stays.append(Stay(before_s, setting))
            self._readings.clear()
            self._start_s = before_s
        if not kpis or now_s <= before_s:
            return None
        self._readings.append((now_s - max(self._window_s, now_s - before_s), kpis, load))
        count = 1 if self._window_s else 2  # a single reading may be noise, unless it is a mean
        if self._is_alarming(count):
            del self._readings[:-count]
        elif now_s - self._start_s < (1.0 - EARLY_SHARE) * self.length_s:
            return None
        # A reading that is a mean over a window may still show an earlier block.
        readings = [reading for reading in self._readings if reading[0] >= self._start_s] or self._readings[-1:]
        levels = [target.level(fmean(kpis[target.name] for _, kpis, _ in readings)) for target in self._targets]
        mean_load = fmean(load for _, _, load in readings)
        block = Block(readings[0][0], now_s, np.array(levels), math.log(mean_load) if mean_load > 0.0 else math.nan)
        self.history.append(block)
        if block.violation:
            self.broken_s = now_s
        else:
            self.held_s = now_s
        self._readings.clear()
        self._start_s = now_s
        return block

    @property
    def present(self) -> Parameters:
        """The setting of the latest reading."""
        return self.stays[-1].setting

    @property
    def is_long(self) -> bool:
        """Whether the KPIs' windows make a block longer than `BLOCK_S`, so that each look and each wait costs more."""
        return self.length_s > BLOCK_S

    @property
    def is_broken(self) -> bool:
        """Whether a limit has been broken for long enough, so that a brief fault starts no search."""
        return self.broken_s - self.held_s >= (1.0 - EARLY_SHARE) * self.lasting_s

    @property
    def stayed_s(self) -> float:
        """For how long the present setting has been in force; whole blocks count in full."""
        return (self.now_s - self.stays[-1].start_s) / (1.0 - EARLY_SHARE)

    def setting_at(self, time_s: float) -> Parameters:
        """The setting that was in force at a time."""
        return next((stay for stay in reversed(self.stays) if stay.start_s <= time_s), self.stays[0]).setting

    def since(self, since_s: float) -> list[Block]:
        """The blocks that lie mostly after a time."""
        return [block for block in self.history if block.start_s + block.end_s > 2.0 * since_s]

    def violation_since(self, since_s: float) -> float:
        """The mean violation since a time; 0 without a block."""
        return fmean([block.violation for block in self.since(since_s)] or [0.0])

    def seconds(self, settings: Sequence[Parameters], from_s: Floats, until_s: Floats) -> Floats:
        """float64[N, S], for how long each setting was in force in each of N times."""
        # The first setting counts for all the time before it.
        starts = np.array([-math.inf, *(stay.start_s for stay in self.stays), math.inf])
        starts = np.delete(starts, 1)
        overlap_ends = np.minimum(until_s[:, None], starts[1:])
        overlap_starts = np.maximum(from_s[:, None], starts[:-1])
        overlaps = overlap_ends - overlap_starts
        columns = {setting: column for column, setting in enumerate(settings)}
        is_setting = np.array([columns.get(stay.setting, -1) for stay in self.stays])[:, None] == range(len(settings))
        return np.asarray(overlaps.clip(0.0) @ is_setting)

    def _is_alarming(self, count: int) -> bool:
        """Whether so many readings show that a KPI has just become far worse, which should not wait for the block."""
        if not self.history or len(self._readings) < count:
            return False
        last = self.history[-1]
        has_held = last.levels < 0.0
        alarms = np.where(has_held, ALARM_LEVEL, math.inf)
        if self._window_s and last.end_s <= self.stays[-1].start_s:
            alarms = np.minimum(alarms, last.levels + ALARM_RISE)
        return any(
            all(target.level(kpis[target.name]) > alarm for _, kpis, _ in self._readings[-count:])
            for target, alarm in zip(self._targets, alarms, strict=True)
        )
