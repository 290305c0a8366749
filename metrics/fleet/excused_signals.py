"""Applies the detector's excuses to the signals of a fleet, for every source and every combination of sources.

An *excuse* is a reason why a proven difference may be no fault, such as a cold cache. It covers one signal. If every
bad signal of a server has an excuse, the server is *watched*: it is reported, but not drained automatically. Otherwise
the excused proofs are removed and its other signals decide, so that no drain rests on a harmless difference.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

import numpy as np

from metrics.excuses import Excuse, Excused
from metrics.fleet.detector.signals import ERRORS, REJECTED, SLOW, UNANSWERED
from metrics.fleet.difference import Difference
from metrics.fleet.peers import look_bad
from metrics.kpi import SLOW_RATIO
from metrics.observation import Fleet, Floats, NodeId, RequestCounts, Topology


def kind_of(counts: RequestCounts) -> str:
    """Return what a signal shows, whatever its source calls it."""
    if counts.kpi == SLOW_RATIO:
        return SLOW
    if counts.is_rejection:
        return REJECTED
    return UNANSWERED if counts.is_waiting else ERRORS


def excused_signals(differences: Iterable[Difference]) -> dict[NodeId, dict[str, Excused]]:
    """Map each server to the signals in which all of its differences are excused, and these to the first excuse."""
    differences = list(differences)
    faults = {(node, signal) for node, signal, excused in differences if excused is None}
    excuses: dict[NodeId, dict[str, Excused]] = {}
    for node, signal, excused in differences:
        if excused is not None and (node, signal) not in faults:
            excuses.setdefault(node, {}).setdefault(signal, excused)
    return excuses


def apply_excuses(fleet: Fleet, topology: Topology, differences: Iterable[Difference]) -> Fleet:
    """Return the fleet with the excuses of these differences, in place of any that it had."""
    excuses = excused_signals(differences)
    if not excuses:
        return replace(fleet, excuses={})
    bad_by_gauge = {
        gauge.name: look_bad(fleet.with_counts(requests=_unproven(fleet), gauges=(gauge,)), topology)
        for gauge in fleet.counts.gauges
        if any(gauge.name not in signals for signals in excuses.values())
    }
    watched: dict[NodeId, Excused] = {}
    for node, signals in excuses.items():
        index = topology.index[node]
        bad_signals = _proven_signals(fleet, index) | {name for name, is_bad in bad_by_gauge.items() if is_bad[index]}
        if bad_signals <= signals.keys():
            watched[node] = next(iter(signals.values()))
        else:
            fleet = _without_proofs(fleet, index, signals)
    return replace(fleet, excuses=watched)


def excused_differences(fleet: Fleet, topology: Topology) -> Iterator[Difference]:
    """Yield what the excuses of one source cover, so that they can be applied beside another source."""
    for node, excused in fleet.excuses.items():
        usual_signal = REJECTED if excused.excuse in (Excuse.ALWAYS_REJECTING, Excuse.SHARED) else SLOW
        for signal in sorted(_proven_signals(fleet, topology.index[node])) or [usual_signal]:
            yield Difference(node, signal, excused)


def _proven_signals(fleet: Fleet, index: int) -> set[str]:
    return {kind_of(counts) for counts in fleet.counts.requests if counts.proven and counts.proven.excess[index] > 1.0}


def _unproven(fleet: Fleet) -> tuple[RequestCounts, ...]:
    return tuple(replace(counts, proven=None) for counts in fleet.counts.requests)


def _without_proofs(fleet: Fleet, index: int, signals: Mapping[str, Excused]) -> Fleet:
    """Return the fleet without the proofs against one server in these signals."""

    def cleared(excess: Floats) -> Floats:
        return np.where(np.arange(len(excess)) == index, 0.0, excess)

    requests = list(fleet.counts.requests)
    for position, counts in enumerate(requests):
        if counts.proven and kind_of(counts) in signals:
            requests[position] = replace(counts, proven=counts.proven._replace(excess=cleared(counts.proven.excess)))
    gauges = list(fleet.counts.gauges)
    for position, gauge in enumerate(gauges):
        if gauge.lasting and gauge.name in signals:
            gauges[position] = replace(gauge, lasting=gauge.lasting._replace(excess=cleared(gauge.lasting.excess)))
    return fleet.with_counts(requests=tuple(requests), gauges=tuple(gauges))
