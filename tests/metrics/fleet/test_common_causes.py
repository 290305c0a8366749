"""What bad servers share is named, and what chance explains is not."""

import itertools
import math
import random

import pytest
from night import at_night

from metrics.fleet.common_causes import CHANCE_MAX, common_causes


def fleet(services, size, **attributes):
    """Servers "service/number" with their services, and attributes as functions of these two numbers."""
    numbers = {f"{service}/{number}": (service, number) for service in range(services) for number in range(size)}
    values = {name: {server: str(value(*own)) for server, own in numbers.items()} for name, value in attributes.items()}
    return values, {server: service for server, (service, _) in numbers.items()}


def on(*numbers, services=5):
    return {f"{service}/{number}" for service in range(services) for number in numbers}


CLUSTER = fleet(5, 12, node=lambda _, n: n, zone=lambda _, n: n % 3, image=lambda s, n: f"{s}:{1 + (n >= 8)}")
CASES = {
    "a node, and another server": (CLUSTER, on(4) | {"0/0"}, [("node", "4", 5)]),
    "two nodes of a zone": (CLUSTER, on(1, 4), [("node", "1", 5), ("node", "4", 5)]),
    "a zone": (CLUSTER, on(1, 4, 7, 10) - {"2/4"}, [("zone", "1", 19)]),
    "a release": (CLUSTER, on(8, 9, 10, 11, services=1), [("image", "0:2", 4)]),
    "a release and a node": (CLUSTER, on(8, 9, 10, 11, services=1) | on(2), [("node", "2", 5), ("image", "0:2", 4)]),
    "a whole service": (CLUSTER, on(*range(12), services=1), []),
    "three with the usual image": (CLUSTER, on(0, 1, 2, services=1), []),
    "two in a zone": (CLUSTER, {"0/0", "1/3"}, []),
    "one": (CLUSTER, {"0/0"}, []),
    "the only node": (fleet(5, 4, node=lambda *_: 1), on(0), []),
    "unknown values": (fleet(5, 12, node=lambda _, n: "a" * (n == 4)), on(4), []),
}


@pytest.mark.parametrize(("servers", "bad", "expected"), CASES.values(), ids=CASES)
def test_the_best_explanation_is_named(servers, bad, expected):
    """It is the attribute that separates bad and healthy servers best, within each service."""
    attributes, service_of = servers
    causes = common_causes(attributes, bad, service_of)
    assert [(cause.attribute, cause.value, len(cause.servers)) for cause in causes] == expected


def test_the_chance_is_exact():
    """Of all ways to choose three of nine servers, three are a whole zone; the same zones by another name add none."""
    attributes, service_of = fleet(1, 9, zone=lambda _, n: n % 3, rack=lambda _, n: n % 3)
    named = [
        cause for bad in itertools.combinations(service_of, 3) for cause in common_causes(attributes, bad, service_of)
    ]
    assert [(cause.attribute, cause.chance) for cause in named] == [("zone", pytest.approx(3 / math.comb(9, 3)))] * 3


def false_names(services, size, bad_count, trials):
    """The share of trials with a cause, if servers with eight random attributes fail at random."""
    generator, named = random.Random(bad_count), 0
    value_counts = (2, 2, 3, 3, 5, max(2, size // 2), size, services * size // 2)
    for _ in range(trials):
        attributes, service_of = fleet(
            services, size, **{f"a{at}": lambda *_, n=n: generator.randrange(n) for at, n in enumerate(value_counts)}
        )
        named += bool(common_causes(attributes, generator.sample(list(service_of), bad_count), service_of))
    return named / trials


@pytest.mark.proof
@pytest.mark.parametrize(
    ("services", "size", "bad_count"), [(1, 9, 3), (5, 10, 2), at_night(5, 10, 6), at_night(3, 40, 12)]
)
def test_unrelated_servers_rarely_get_a_cause(services, size, bad_count):
    """The measured rate of false names is about the promised one, within the error of the simulation."""
    rate = false_names(services, size, bad_count, trials=2000)
    print(f"{bad_count} bad of {services} x {size} servers: {rate:.1%} false names")  # noqa: T201 - for the docs
    assert rate < 2 * CHANCE_MAX
