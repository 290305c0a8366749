"""Computes the evidence against each node at each recorded moment: the detector's pass over a recording.

Where |g| was recorded it is the evidence. Elsewhere it is made from the node's metrics: the node's strength in
effective deviations (`metrics/anomaly/watch.py`), less the median of its last `HABIT_ROWS` rows, because some nodes
always deviate, divided by `DEVIATIONS_PER_G`. So the critical |g| of 1.5 is a node that stands six effective deviations
above its own habit. On a day of a real system of ten nodes, faults left out, 1 in 100 rows of a node rises by 3.4, and
1 in 200 by 4.5. A single metric that lasts and is not shared counts the same, from `FAR` on (`SingleMetrics`): it
is critical at twelve deviations. A node is trusted after `WARM_UP_ROWS` of its rows.

The pass depends on no configuration. It can be interrupted, and continues from its checkpoint to the same result.
Source: docs/logs.md.
"""

import io
import json
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from zipfile import BadZipFile

import numpy as np
from numpy.typing import NDArray

from controller.recordings.samples import GRAVITY, Floats
from controller.replay.moments import Moment
from controller.replay.outcome import Why
from controller.runtime.files import write_atomically
from metrics.anomaly.detector import (
    VALUE_MAX,
    NewerStateError,
    Persistent,
    Scores,
    StateMismatchError,
    StreamingDetector,
    state_version,
)
from metrics.anomaly.watch import Reason, strangeness, strength, verdict
from metrics.errors import BadDataError

if TYPE_CHECKING:
    from controller.recordings.recording import Recording

LASTING_VALUES = 3
FAR = 6.0  # standard deviations; with five, memory that grows by one percent comes close to being critical
# So many count, 2.5 g: a node with several strange metrics ranks before one with a single one, and of several with a
# single one the policy isolates one at a time.
FARTHEST = 16.0
KNOWN_ROWS = 120  # of a metric, before which its deviations say little


class SingleMetrics(Persistent):
    """Finds nodes with a single metric far from its usual level, which the mean of all their metrics would hide.

    A metric counts while each of its last `LASTING_VALUES` values was `FAR` deviations out, with the farthest of them,
    because the detector soon learns what lasts. It does not count while half of the other nodes that have the metric
    show it as well, as after a deployment.
    """

    def __init__(self, nodes: int, metrics: int) -> None:
        # Deviations of the last values, the newest last; 0 for a value below `FAR`, which cancels the earlier ones.
        self.latest = np.zeros((LASTING_VALUES, nodes * metrics))
        self._shape = nodes, metrics

    def update(self, detector: StreamingDetector, values: Floats) -> Floats:
        """Take in a row, float64[nodes * metrics], node by node, before the detector of the same series learns from it.

        Returns float64[nodes], by how many deviations the farthest metric exceeds `FAR`; -inf without one. A
        missing value does not change its metric.
        """
        with np.errstate(over="ignore"):
            deviation = np.abs(detector.deviations(values))
        is_established = detector.rows >= KNOWN_ROWS
        far = (deviation >= FAR) & is_established
        changed = np.flatnonzero((far | (self.latest[-1] > 0.0)) & (np.abs(values) < VALUE_MAX))
        self.latest[:-1, changed] = self.latest[1:, changed]
        self.latest[-1, changed] = np.minimum(deviation[changed], FARTHEST) * far[changed]
        nodes, metrics = self._shape
        excess = np.full(nodes, -np.inf)
        recent = np.flatnonzero(self.latest[-1])
        persistent = recent[self.latest[:, recent].all(axis=0)]
        if persistent.size:
            affected = np.bincount(persistent % metrics, minlength=metrics) - 1
            # A node without the metric is no evidence that the others are healthy.
            peers = np.count_nonzero(is_established.reshape(nodes, metrics), axis=0) - 1
            alone = persistent[2 * affected[persistent % metrics] < np.maximum(peers, 1)[persistent % metrics]]
            np.maximum.at(excess, alone // metrics, self.latest[:, alone].max(axis=0) - FAR)
        return excess


HABIT_ROWS = 30
DEVIATIONS_PER_G = 4.0
WARM_UP_ROWS = 120
EXPLAINED_G = 0.75  # from which a node's reasons are kept
CHECKPOINT_EVERY_S = 5.0


class Evidence(Persistent):
    """The evidence of the processed rows of a recording.

    `rise` is float64[T, N], signed, in units of g, by which nodes are ranked; NaN where nothing was recorded.
    """

    def __init__(self, recording: Recording) -> None:
        self._recording = recording
        rows, nodes, metrics = recording.values.shape
        self.detector = StreamingDetector(nodes * metrics, news=False)
        self.single = SingleMetrics(nodes, metrics)
        self.strength = np.full((rows, nodes), np.nan)
        self.rise = np.full((rows, nodes), np.nan)
        self._why: dict[str, list[Why]] = {}
        self.done = 0

    @property
    def gravity(self) -> Floats:
        """float64[T, N], never negative."""
        gravity: Floats = np.maximum(self.rise, 0.0)
        return gravity

    @property
    def trusted(self) -> NDArray[np.bool_]:
        """bool[T, N]: the node has evidence, and enough earlier rows to rely on it."""
        warm_up_rows = WARM_UP_ROWS if self._recording.gravity is None else 0
        trusted: NDArray[np.bool_] = np.isfinite(self.rise) & (self.samples > warm_up_rows)
        return trusted

    @property
    def samples(self) -> NDArray[np.int32]:
        """int32[T, N]: the number of rows with evidence of each node, including this row."""
        row_counts: NDArray[np.int32] = np.cumsum(np.isfinite(self.rise), axis=0, dtype=np.int32)
        return row_counts

    def moments(self) -> Iterator[Moment]:
        """The evidence row by row."""
        topology = self._recording.topology
        for row, (at_s, trusted) in enumerate(zip(self._recording.times_s.tolist(), self.trusted, strict=True)):
            yield Moment(at_s, topology, self.rise[row], trusted, partial(self.why, row))

    def why(self, row: int, node: int) -> list[Why]:
        """The reasons of a node that was strange in a row, strongest first."""
        return self._why.get(f"{row}/{node}", [])

    def run(self, checkpoint: Path | None = None, progress: Callable[[int], None] = lambda _row: None) -> None:
        """Process all remaining rows, leaving a checkpoint every few seconds, and when interrupted."""
        saved_s = time.monotonic()
        try:
            while self.done < len(self.rise):
                self._process_row(self.done)
                self.done += 1
                progress(self.done)
                if checkpoint is not None and time.monotonic() - saved_s > CHECKPOINT_EVERY_S:
                    self.save(checkpoint)
                    saved_s = time.monotonic()
        except KeyboardInterrupt:
            if checkpoint is not None:
                self.save(checkpoint)
            raise

    def save(self, path: Path) -> None:
        """Write a checkpoint; raises OSError if it cannot be written."""
        buffer = io.BytesIO()
        why = np.frombuffer(json.dumps(self._why).encode(), np.uint8)
        arrays = {"done": np.int64(self.done), "identity": self.identity(), "why": why, **self.state()}
        np.savez(buffer, **arrays)  # type: ignore[arg-type]  # the stub takes the names for its own options
        write_atomically(path, buffer.getvalue())

    def resume(self, path: Path) -> None:
        """Continue from a checkpoint, or begin again if it is of an earlier release; BadDataError if it is unusable."""
        try:
            with np.load(io.BytesIO(path.read_bytes()), allow_pickle=False) as checkpoint:
                saved = dict(checkpoint)
            done, identity, why = (saved.pop(name) for name in ("done", "identity", "why"))
        except (OSError, EOFError, KeyError, ValueError, BadZipFile, zlib.error) as error:
            raise BadDataError(f"{path} is not a checkpoint of this recording: start without --resume") from error
        try:
            state_version(saved)
        except NewerStateError as error:
            raise BadDataError(f"{path}: {error}, or start without --resume") from error
        if identity.tolist() != self.identity().tolist():
            raise BadDataError(f"{path} is the checkpoint of another recording: start without --resume")
        with suppress(StateMismatchError):  # its evidence cannot be combined with ours
            self.restore(saved)
            self._why = json.loads(why.tobytes())
            self.done = int(done)

    def identity(self) -> Floats:
        """Numbers that no two different recordings are likely to share."""
        recording = self._recording
        sums = [np.nansum(recording.values), np.nansum(recording.times_s), recording.rows, *recording.values.shape]
        sums += [] if recording.gravity is None else [np.nansum(recording.gravity)]
        return np.array(sums, dtype=np.float64)

    def _process_row(self, row: int) -> None:
        recording, metrics = self._recording, self._recording.metrics
        reasons: dict[str, list[Why]] = {}
        if metrics:
            values = recording.values[row].ravel()
            single = self.single.update(self.detector, values)
            scores = self.detector.update(float(recording.times_s[row]), values)
            nats = strangeness(scores, len(metrics))
            current = np.where(np.isnan(nats).all(axis=1), np.nan, strength(nats))
            habit = _median(self.strength[max(0, row - HABIT_ROWS) : row], current)
            self.strength[row] = current
            self.rise[row] = np.maximum(current - habit, single) / DEVIATIONS_PER_G
            strange = np.flatnonzero(self.rise[row] >= EXPLAINED_G)
            if strange.size:
                series = (strange[:, np.newaxis] * len(metrics) + np.arange(len(metrics))).ravel()
                anomalous_scores = Scores(**{part.name: getattr(scores, part.name)[series] for part in fields(scores)})
                verdicts = verdict(anomalous_scores, [recording.nodes[node] for node in strange], metrics)
                reasons = {
                    node_verdict.node: list(map(_reason_fields, node_verdict.reasons)) for node_verdict in verdicts
                }
        if recording.gravity is not None:
            self.rise[row] = recording.gravity[row]
        for node in np.flatnonzero(self.rise[row] >= EXPLAINED_G).tolist():
            recorded: list[Why] = []
            if recording.gravity is not None:
                recorded = [{"kpi": GRAVITY, "value": float(recording.gravity[row, node])}]
            self._why[f"{row}/{node}"] = recorded + reasons.get(recording.nodes[node], [])


def _median(recent: Floats, otherwise: Floats) -> Floats:
    """The median of each column without its NaN; `otherwise` for a column of NaN only.

    The same as `np.nanmedian`, which takes ten times as long for a thousand nodes.
    """
    if not len(recent):
        return otherwise.copy()
    ranked = np.sort(np.ascontiguousarray(recent.T), axis=1)  # NaN come last
    value_counts = np.count_nonzero(np.isfinite(ranked), axis=1)
    nodes = np.arange(len(ranked))
    middle = (ranked[nodes, (value_counts - 1) // 2] + ranked[nodes, value_counts // 2]) / 2.0
    median: Floats = np.where(value_counts > 0, middle, otherwise)
    return median


def _reason_fields(reason: Reason) -> Why:
    return {
        "kpi": reason.kpi,
        "share": reason.share,
        "deviation": reason.deviation,
        "view": None if reason.view is None else reason.view.name.lower(),
        "distance": reason.distance,
        "since_s": reason.since,
        "new_level": reason.shift,
    }
