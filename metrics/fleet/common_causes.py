"""Finds what bad servers have in common, such as a zone, a host or a version, unless chance explains it.

Each value of each attribute gets a one-sided Fisher's exact test, stratified by service (the exact form of the
Cochran-Mantel-Haenszel test). The null hypothesis is that the bad servers of a service are a random sample of its
servers. So an image is not blamed just because only one service has a problem.

The p-value, here called `chance`, is adjusted for all values tried by the discrete Bonferroni method: each test adds
its largest attainable p-value that does not exceed the observed one. Causes are then chosen greedily. The servers that
the best attribute explains are removed, and the search repeats.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache, reduce

import numpy as np

from metrics.observation import Floats, NodeId

CHANCE_MAX = 0.01  # significance level: the probability of naming any cause if the bad servers are unrelated
# A match is perfect if all bad servers have the value and no healthy one does, such as 3 of 9 in one zone.
PERFECT_TIMES = 5.0  # factor on the significance level for a perfect match
PERFECT_MIN = 3  # bad servers that a perfect match needs
SERVERS_MIN = 2  # bad servers that must share a value
TIMES_MIN = 4.0  # least relative risk: how many times as often servers with the value are bad as the others
_ROUNDING = 1.0 + 1e-9  # tolerance when p-values are compared

_Strata = tuple[tuple[int, int, int], ...]  # of each service: its servers, its bad ones, and those with the value


class Attribute(StrEnum):
    """What may be known about a server. Of attributes that explain the same, the first is named."""

    NODE = "kubernetes_node"
    HOST = "host"
    ZONE = "zone"
    RACK = "rack"
    REGION = "region"
    VERSION = "version"
    IMAGE = "image"
    REVISION = "revision"  # of a pod's template
    KERNEL = "kernel"
    CPU = "cpu_model"
    MACHINE_TYPE = "machine_type"
    STARTED = "start_time"  # time of day, s
    ADDRESS = "address"  # no cause: it identifies a process that belongs to several services


Attributes = Mapping[NodeId, Mapping[str, str]]
"""The known attributes of each server."""


@dataclass(frozen=True, slots=True)
class CommonCause:
    """A value of an attribute that bad servers share."""

    attribute: str
    value: str
    servers: frozenset[NodeId]  # the bad servers that have the value
    healthy: int  # number of healthy servers that have it
    chance: float  # upper bound of the probability that unrelated bad servers share any value so clearly


def common_causes(
    attributes: Mapping[str, Mapping[NodeId, str]],
    bad: Collection[NodeId],
    service_of: Mapping[NodeId, Hashable],
    chance_max: float = CHANCE_MAX,
) -> list[CommonCause]:
    """What the bad servers share, the best explanation first; each server has one cause at most.

    Args:
        attributes: for each attribute the value of each server, if it is known. Of attributes that explain the same,
            the first is named.
        bad: the bad servers.
        service_of: the service of each server that is known to be bad or healthy. Other servers do not count.
        chance_max: the accepted probability of a false name; see also `PERFECT_TIMES`.
    """
    causes: list[CommonCause] = []
    unexplained = {server for server in bad if server in service_of}
    while len(unexplained) >= SERVERS_MIN:
        explanations = defaultdict[str, list[CommonCause]](list)
        for cause in _significant(attributes, unexplained, service_of, chance_max):
            explanations[cause.attribute].append(cause)
        if not explanations:
            break
        # Two bad hosts are a better explanation than their zone if the rest of the zone is healthy.
        best = max(
            explanations.values(),
            key=lambda explanation: sum(len(cause.servers) - cause.healthy - 1 for cause in explanation),
        )
        causes += sorted(best, key=lambda cause: (-len(cause.servers), cause.value))
        explained = {server for cause in best for server in cause.servers}
        unexplained -= explained
        service_of = {server: service for server, service in service_of.items() if server not in explained}
    return causes


def _significant(
    attributes: Mapping[str, Mapping[NodeId, str]],
    bad: set[NodeId],
    service_of: Mapping[NodeId, Hashable],
    chance_max: float,
) -> Iterator[CommonCause]:
    """The values that bad servers share more often than chance explains."""
    affected = {service_of[server] for server in bad}
    compared = [server for server, service in service_of.items() if service in affected]
    tests: dict[tuple[frozenset[NodeId], _Strata], None] = {}  # an image and its version are one test
    candidates = []
    for attribute, values in attributes.items():
        for value, servers, strata in _values(values, compared, bad, service_of):
            tests[servers, strata] = None
            if len(shared := servers & bad) >= SERVERS_MIN and _is_large(len(shared), strata):
                candidates.append((attribute, value, shared, len(servers - bad), _tail(strata)[len(shared)]))
    tried = Counter(strata for _, strata in tests)
    for attribute, value, shared, healthy, own_chance in candidates:
        is_perfect = shared == bad and len(bad) >= PERFECT_MIN and not healthy
        limit = chance_max * (PERFECT_TIMES if is_perfect else 1.0)
        if own_chance <= limit and (chance := _any_as_extreme(tried, own_chance)) <= limit:
            yield CommonCause(attribute, value, shared, healthy, chance)


def _values(
    values: Mapping[NodeId, str], servers: Sequence[NodeId], bad: set[NodeId], service_of: Mapping[NodeId, Hashable]
) -> Iterator[tuple[str, frozenset[NodeId], _Strata]]:
    """Each value of an attribute that several servers have, in services with both bad and healthy servers."""
    with_value = [server for server in servers if values.get(server)]
    totals = Counter(service_of[server] for server in with_value)
    bad_totals = Counter(service_of[server] for server in with_value if server in bad)
    by_value = defaultdict[str, list[NodeId]](list)
    for server in with_value:
        if 0 < bad_totals[service_of[server]] < totals[service_of[server]]:
            by_value[values[server]].append(server)
    for value, members in by_value.items():
        if len(members) >= SERVERS_MIN:
            counts = Counter(service_of[server] for server in members).items()
            yield value, frozenset(members), tuple(sorted((totals[name], bad_totals[name], n) for name, n in counts))


def _is_large(shared: int, strata: _Strata) -> bool:
    """Whether servers with the value are bad far more often than the other servers of their services."""
    servers, bad, with_value = map(sum, zip(*strata, strict=True))
    return shared * (servers - with_value) >= TIMES_MIN * (bad - shared) * with_value


def _any_as_extreme(tried: Mapping[_Strata, int], chance: float) -> float:
    """The adjusted p-value: an upper bound of the probability that any test has a p-value of at most `chance`."""
    tails = ((_tail(strata), count) for strata, count in tried.items())
    return sum(count * float(tail[tail <= chance * _ROUNDING].max(initial=0.0)) for tail, count in tails)


@lru_cache(maxsize=4096)
def _tail(strata: _Strata) -> Floats:
    """The p-value for each k: the probability that at least k bad servers have the value by chance."""
    distribution = reduce(np.convolve, (_hypergeometric(*stratum) for stratum in strata))
    return np.cumsum(distribution[::-1])[::-1]


@lru_cache(maxsize=4096)
def _hypergeometric(servers: int, bad: int, with_value: int) -> Floats:
    """For each number, the probability that so many of a service's bad servers have the value by chance."""
    probabilities = np.zeros(min(bad, with_value) + 1)
    for shared in range(max(0, bad + with_value - servers), len(probabilities)):
        ways = _log_choose(with_value, shared) + _log_choose(servers - with_value, bad - shared)
        probabilities[shared] = math.exp(ways - _log_choose(servers, bad))
    return probabilities


def _log_choose(count: int, chosen: int) -> float:
    return math.lgamma(count + 1) - math.lgamma(chosen + 1) - math.lgamma(count - chosen + 1)
