"""Accompanies the controller of a cluster in another process."""

from typing import Any

from controller.cluster.phases.monitoring import ClusterMonitor
from controller.cluster.trial_follower import TrialFollower
from controller.config.settings import Config
from controller.loop.phases.follower import Surroundings


class HttpClusterFollower(TrialFollower, ClusterMonitor):
    """Repeats the checks, and keeps a process ready that rolls an open trial back after a crash."""

    def __init__(self, config: Config, surroundings: Surroundings, *arguments: Any, **options: Any) -> None:  # noqa: ANN401 - those of the monitor
        TrialFollower.__init__(self, config, surroundings)
        ClusterMonitor.__init__(self, *arguments, **options)
