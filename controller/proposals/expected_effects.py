"""Estimates the effect of a change on each KPI, with its interval, confidence and method.

There are two methods, never mixed: the gray box, which predicts the KPIs under other couplings (docs/reference/model.md
section 6), and backtests of this run's own telemetry, for settings (docs/logs.md).
A KPI that the method does not cover is marked as not estimated.

The intervals assume that errors are normal, and that KPIs, which are smoothed over 15 ticks, count as one sample in
that time. The model's recent error may vanish with the change, persist, or anything between: for a plant out of lock
the model's error is large, for the same plant back in lock it is small.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from controller.config.settings import Config
from controller.proposals.documents import EstimateFields
from metrics.averages import median
from metrics.errors import IaceError

if TYPE_CHECKING:
    from controller.recordings.recording import Recording

Z_90 = 1.645  # quantile of a normal distribution, for an interval that contains 90 %
REPLAYED = ("isolations", "blocked", "storms", "exposure_node_s", "collateral_node_s")
LEVELS = ("low", "medium", "high")


@dataclass(frozen=True, slots=True)
class Effect:
    """An expected change with its 90 % interval; without interval if the error is unknown."""

    change: float
    low: float | None = None
    high: float | None = None


@dataclass(frozen=True, slots=True)
class Confidence:
    """A level, "low", "medium" or "high", with its reason."""

    level: str
    because: str


@dataclass(frozen=True, slots=True)
class Estimate:
    """The expected effect of a change."""

    method: str  # "gray_box", "backtest" or "none"
    basis: str  # data and assumptions, for the reader; for "none" the reason why there is no estimate
    effects: Mapping[str, Effect] = field(default_factory=dict)  # by KPI, or figure of a backtest
    confidence: Confidence = Confidence("low", "no estimate")  # confidence in the estimate
    # the model's recent error by KPI; empty for other methods
    bias: Mapping[str, float] = field(default_factory=dict)

    def document(self, kpis: Iterable[str]) -> EstimateFields:
        """As JSON values; each of `kpis` without an estimate is null."""
        effects = {name: asdict(effect) for name, effect in self.effects.items()}
        return {
            "estimated": self.method != "none",
            "method": self.method,
            "basis": self.basis,
            "effects": {**{name: effects.get(name) for name in kpis}, **effects},
            "bias": dict(self.bias),
            "confidence": asdict(self.confidence),
        }


def not_estimated(because: str = "this run has no data on its effect") -> Estimate:
    """An estimate without effects, with the reason."""
    return Estimate("none", f"not estimated: {because}")


def replayed(current: Mapping[str, Any], changed: Mapping[str, Any], basis: str) -> Estimate:
    """The difference between two outcomes of `replay_nodes`, with the current and with other settings."""
    before, after = (cast("Mapping[str, float]", outcome["totals"]) for outcome in (current, changed))
    return Estimate(
        "backtest",
        basis,
        {name: Effect(float(after[name] - before[name])) for name in REPLAYED},
        Confidence("medium", "exact for the recorded data, but a recording does not react to other actions"),
    )


def within(change: float, half: float) -> Effect:
    """An effect with an interval of `half` on each side."""
    return Effect(change, change - half, change + half)


TICKS_MAX = 600
CELLS_MAX = 180_000  # ticks times nodes
TICKS_MIN = 120
CHANGES_MAX = 4  # maximum number of replayed changes for one set of proposals
PER_CLUSTER = "isolation.cluster_fraction_max"

Outcome = Mapping[str, Any]


class NotReplayedError(IaceError):
    """A change was not replayed; the message has the reason. Nothing else fails."""


class SettingsReplay:
    """The backtests of one run.

    The last ticks of |g|, KPIs and parameters are replayed from the run's own store through the real policy, with the
    current settings and with each change. The amount depends only on the size of the plant, not on a clock, so that
    equal runs give equal proposals. If too few ticks would fit, there is no replay, and the proposal says so.

    Args:
        open_recording: returns the recording of the last seconds of the run, given their number.
        config: the current settings.
        nodes: number of nodes of the plant.
        tick_s: plant time between two ticks.
    """

    def __init__(
        self, open_recording: Callable[[float], Recording], config: Config, *, nodes: int, tick_s: float
    ) -> None:
        self._open = open_recording
        self._config = config
        self._nodes = nodes
        self._tick_s = tick_s
        self._left = CHANGES_MAX
        self._ready: tuple[Callable[[Config], Outcome], Outcome, str] | None = None

    def compare(self, settings: Mapping[str, object]) -> tuple[Outcome, Outcome, str]:
        """The outcomes with the current settings and with `settings` (by path), and a description of the replayed data.

        Raises:
            NotReplayedError: it was not replayed, with the reason.
        """
        if PER_CLUSTER in settings:
            raise NotReplayedError("a replay treats all nodes as one cluster")
        if self._config.plant.kind == "fleet":
            # The recording has only |g| of the nodes, but a fleet is judged by its requests.
            raise NotReplayedError("a run does not record a fleet's requests; use iace backtest")
        if self._left == 0:
            raise NotReplayedError(f"{CHANGES_MAX} other changes were replayed, and more would take too long")
        judge, now, basis = self._ready = self._ready or self._prepare()
        self._left -= 1
        return now, judge(with_settings(self._config, settings)), basis

    def _prepare(self) -> tuple[Callable[[Config], Outcome], Outcome, str]:
        from controller.replay.cluster import replay_nodes  # noqa: PLC0415 - most runs replay nothing
        from controller.replay.evidence import Evidence  # noqa: PLC0415 - as above

        ticks = min(TICKS_MAX, CELLS_MAX // max(1, self._nodes))
        if ticks < TICKS_MIN:
            raise NotReplayedError(
                f"a replay of {TICKS_MIN} ticks of {self._nodes} nodes would take too long: run iace backtest instead"
            )
        try:
            recording = self._open(ticks * self._tick_s)
        except IaceError as error:
            raise NotReplayedError(f"its telemetry cannot be read: {error}") from error
        if recording.gravity is None or len(recording.times_s) < TICKS_MIN:
            raise NotReplayedError(f"fewer than {TICKS_MIN} ticks of |g| were recorded")
        evidence = Evidence(recording)
        evidence.run()
        reference_g = self._config.gravity.critical

        def judge(config: Config) -> Outcome:
            return replay_nodes(recording, evidence, config, reference_g=reference_g)

        basis = (
            f"backtest of the last {len(recording.times_s)} ticks of this run's own telemetry, "
            f"{len(recording.nodes)} nodes, with the old and the new setting"
        )
        return judge, judge(self._config), basis


def with_settings(config: Config, settings: Mapping[str, object]) -> Config:
    """`config` with other values at some paths, such as "isolation.quorum"."""
    values = config.model_dump()
    for path, value in settings.items():
        section, _, name = path.partition(".")
        values[section][name] = value
    return Config.model_validate(values)


def tick_s(times_s: Sequence[float]) -> float:
    """The usual plant time between two ticks; 1 for fewer than two ticks."""
    return median(np.diff(times_s[-TICKS_MIN:])) if len(times_s) > 1 else 1.0
