"""Tells from the settings whether IACE will lack response times, and what it cannot do then."""

from controller.config.settings import Config
from controller.readers.prometheus.signal_settings import SignalKind

WITHOUT_RESPONSE_TIMES = (
    "without response times, IACE cannot see an overload. It drains a server only if the others get at most "
    "about a tenth more, and lowers no weight. In a small service, a bad server is therefore only reported. "
    "Add a histogram of durations (fleet.signals.slow.histogram), "
    "an access log (fleet.log.sources) or a load gauge (fleet.load.gauge): see docs/capacity.md#what-iace-needs"
)


def needs_response_times(config: Config) -> bool:
    """Whether IACE isolates servers, and has no other way to tell how much room their peers have."""
    fleet = config.fleet
    isolates = config.plant.kind == "fleet" and fleet.actuator.balancer is not None
    return isolates and config.isolation.checks_capacity and fleet.load.gauge is None


def lacks_response_times(config: Config) -> bool:
    """Whether it needs them, and no configured source can have any."""
    has_histogram = any(signal.kind is SignalKind.SLOW for signal in config.fleet.signals.values())
    return needs_response_times(config) and not has_histogram and not config.fleet.counts_at_balancer
