"""Keeps `FleetSignals`, in which programs for earlier releases pass the servers and counts of a fleet together."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

import numpy as np
from numpy.typing import NDArray

from metrics.observation import (
    BalancerNote,
    Counts,
    Fleet,
    Floats,
    GaugeValues,
    MissingData,
    MissingSource,
    NodeId,
    PerNode,
    RequestCounts,
    Servers,
)


@dataclass(frozen=True, slots=True, eq=False)
class FleetSignals:
    """The fields of `Servers` and `Counts` side by side; `counts` is `Counts.requests`."""

    counts: tuple[RequestCounts, ...]
    gauges: tuple[GaugeValues, ...]
    admitted: NDArray[np.bool_]
    serving: NDArray[np.bool_]
    held: NDArray[np.bool_]
    evidence_s: Floats
    wider: NDArray[np.int32] | None = None
    bad_min: PerNode = 5.0
    partly: NDArray[np.bool_] | None = None
    load: Floats | None = None
    up_s: Floats | None = None
    warm_up_s: PerNode = 0.0
    repeated: NDArray[np.bool_] | None = None
    notes: Mapping[NodeId, BalancerNote] = field(default_factory=dict)
    replaced: frozenset[NodeId] = frozenset()
    restarted: frozenset[NodeId] = frozenset()
    watched_only: Mapping[NodeId, str] = field(default_factory=dict)
    not_judged: Mapping[NodeId, BalancerNote] = field(default_factory=dict)
    missing: tuple[str, ...] = ()
    missing_data: tuple[MissingData, ...] = ()
    unused: Mapping[NodeId, BalancerNote] = field(default_factory=dict)
    rollbacks: Mapping[NodeId, str] = field(default_factory=dict)
    disposable: frozenset[NodeId] = frozenset()
    adjustable: frozenset[NodeId] = frozenset()
    reduced: frozenset[NodeId] = frozenset()
    reweighted: frozenset[NodeId] = frozenset()
    has_backup: frozenset[NodeId] = frozenset()
    attributes: Mapping[NodeId, Mapping[str, str]] = field(default_factory=dict)

    def split(self) -> Fleet:
        """The same as today's code takes it."""
        values: dict[str, Any] = {field.name: getattr(self, field.name) for field in fields(self)}
        values["requests"] = self.counts
        values["missing"] = tuple(MissingSource(text, text) for text in self.missing)
        servers, counts = (
            {field.name: values[field.name] for field in fields(part) if field.name in values}
            for part in (Servers, Counts)
        )
        return Fleet(Servers(**servers), Counts(**counts))
