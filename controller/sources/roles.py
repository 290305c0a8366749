"""Finds servers of one service that do different work, so that each is only compared with its own kind.

There are three signs, none of which a single bad server can give:

- Two sets of servers have different names, such as "db-1" and "web-1", and different usual values.
- Some servers take far longer for one kind of work, and far less time for another. A fault makes nothing faster.
- At least a quarter of the servers, and two, have a common level of their own from the beginning to the end.
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from metrics.observation import Floats

BEFORE_FAULT = 0.25  # quantile of a server's values that shows its level, also if it fails for most of the time
OPPOSITE_TIMES = 3.0  # by which one kind is slower at some work, and faster at other work
ALIKE_TIMES = 2.0  # by which the usual values of servers that do the same work differ at most
KIND_SHARE_MIN = 0.25  # of the servers
SERVERS_MIN = 2

_POD = re.compile(r"-[a-z0-9]{6,10}-[a-z0-9]{5}$")  # what Kubernetes adds to the name of a deployment
_TRACK = re.compile(r"[-_](?:canary|stable|primary|preview|blue|green)\b")  # the version in the name of a deployment


@dataclass(frozen=True, slots=True)
class Levels:
    """What each server usually has of one signal, for which higher is worse."""

    usual: Floats  # float64[N], NaN where unknown
    times: float  # the multiple of its peers' value that a server may have
    is_duration: bool = False
    is_errors: bool = False
    by_name: bool = True  # whether different names and different values of this signal are enough
    least: Floats | None = None  # float64[N], the lowest values of the whole time; None if only a part of it is known
    first: Floats | None = None  # float64[N], the values at the beginning of that time

    def of(self, servers: Sequence[int] | NDArray[np.intp]) -> Levels:
        """Those of the servers at these indices."""
        least, first = (None if values is None else values[servers] for values in (self.least, self.first))
        return replace(self, usual=self.usual[servers], least=least, first=first)


def usual_levels(values: Floats, quantile: float = BEFORE_FAULT) -> Floats:
    """float64[N], the level of each server in float64[T, N]; NaN without values."""
    has_values, levels = np.isfinite(values).any(axis=0), np.full(values.shape[1], np.nan)
    if has_values.any():
        levels[has_values] = np.nanquantile(values[:, has_values], quantile, axis=0)
    return levels


def name_pattern(name: str) -> str:
    """What the names of the servers of one role share: "web-#" for "web-12"."""
    return re.sub(r"\d+", "#", _TRACK.sub("", _POD.sub("", name)))


def find_roles(names: Sequence[str], signals: Sequence[Levels]) -> list[str] | None:
    """The role of each server; None if all do the same work."""
    patterns = np.array([name_pattern(name) for name in names])
    if _differ_by_name(patterns, signals):
        return [str(pattern) for pattern in patterns]
    durations = [signal.usual for signal in signals if signal.is_duration]
    is_second_kind = _opposite(np.array(durations)) if len(durations) > 1 else None
    is_second_kind = _on_own_level(signals) if is_second_kind is None else is_second_kind
    if is_second_kind is None:
        return None
    is_known = np.isfinite(np.array([signal.usual for signal in signals])).any(axis=0)
    if set(patterns[is_second_kind]).isdisjoint(patterns[~is_second_kind & is_known]):
        kinds = [set(patterns[members]) for members in (is_second_kind, ~is_second_kind & is_known)]
        if all(len(kind) == 1 for kind in kinds):
            return [str(pattern) for pattern in patterns]
    return ["kind 2" if is_other else "kind 1" for is_other in is_second_kind]


def _differ_by_name(patterns: NDArray[np.str_], signals: Sequence[Levels]) -> bool:
    """Whether all servers with some name are well above the usual server with another name."""
    roles = [patterns == pattern for pattern, count in Counter(patterns.tolist()).items() if count >= SERVERS_MIN]
    for signal in (signal for signal in signals if signal.by_name):
        role_levels = [
            levels for role in roles if (levels := signal.usual[role & np.isfinite(signal.usual)]).size >= SERVERS_MIN
        ]
        lowest = min((float(np.median(levels)) for levels in role_levels), default=np.inf)
        if (lowest > 0.0 or signal.is_duration) and any(levels.min() > signal.times * lowest for levels in role_levels):
            return True
    return False


def _opposite(durations: Floats) -> NDArray[np.bool_] | None:
    """bool[N], the servers that are both far slower and far faster than the others, by float64[K, N]; None for none."""
    measured_servers = np.flatnonzero(np.isfinite(durations).all(axis=0))
    if measured_servers.size < SERVERS_MIN:
        return None
    typical = durations[
        :,
        measured_servers[np.argsort(durations[0, measured_servers], kind="stable")[measured_servers.size // 2]],
        np.newaxis,
    ]
    is_slower, is_faster = durations > OPPOSITE_TIMES * typical, OPPOSITE_TIMES * durations < typical
    is_opposite = is_slower.any(axis=0) & is_faster.any(axis=0)
    if not is_opposite.any():
        return None
    # The names of the kinds must not depend on which has more servers.
    return np.asarray(is_opposite if is_faster[:, is_opposite].any(axis=1).argmax() == 0 else ~is_opposite)


def _on_own_level(signals: Sequence[Levels]) -> NDArray[np.bool_] | None:
    """bool[N], the servers that have always been on a common level above the rest, without more errors; or None."""
    for signal in signals:
        if signal.is_errors or signal.least is None or not np.isfinite(signal.usual).any():
            continue
        lower = float(np.nanquantile(signal.usual, KIND_SHARE_MIN, method="lower"))
        is_upper = signal.least > signal.times * lower
        upper, count = signal.usual[is_upper], np.count_nonzero(np.isfinite(signal.usual))
        has_both = max(SERVERS_MIN, KIND_SHARE_MIN * count) <= upper.size <= count - SERVERS_MIN
        if not has_both or not (lower > 0.0 or signal.is_duration) or upper.max() > ALIKE_TIMES * upper.min():
            continue
        is_apart = upper.min() > signal.times * np.nanmedian(signal.usual[~is_upper])
        if signal.first is not None:  # the rest may have become quicker since, because their requests fail at once
            first_upper, first_lower = (np.median(signal.first[kind]) for kind in (is_upper, ~is_upper))
            is_apart &= not first_upper < np.sqrt(signal.times) * first_lower
        errors = [np.nan_to_num(error_signal.usual) for error_signal in signals if error_signal.is_errors]
        if is_apart and not any(
            np.median(ratios[is_upper]) > ALIKE_TIMES * ratios[~is_upper].max() for ratios in errors
        ):
            return np.asarray(is_upper)
    return None
