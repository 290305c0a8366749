"""Chooses the servers of a past log that the model follows, so that departed ones do not add to its cost."""

from dataclasses import replace

import numpy as np

from metrics.fleet.detector.references import PAST_S
from metrics.fleet.requests.faults import Fault
from metrics.fleet.requests.model import RequestModel
from metrics.fleet.requests.table import Bools, Indices, Requests
from metrics.observation import PerNode

DEPARTED_MAX = 32  # of each service, which keep their past in case they return


class PresentServers:
    """Translates between a server's number in the log and its position in the model.

    Attributes:
        numbers: the number of the server at each position.
    """

    def __init__(self) -> None:
        self.numbers: Indices = np.zeros(0, np.intp)
        self._named_count = 0

    def admit(self, has_requests: Bools) -> None:
        """Append the servers that the log has newly named, and those that are back. The argument is by number."""
        is_added = has_requests | (np.arange(len(has_requests)) >= self._named_count)
        is_added[self.numbers] = False
        self.numbers = np.concatenate([self.numbers, np.flatnonzero(is_added)])
        self._named_count = len(has_requests)

    def surplus(self, model: RequestModel, has_requests: Bools) -> Bools:
        """Return by position the servers that were replaced long ago, except the latest `DEPARTED_MAX` of a service."""
        last_s = model.latest.last_s
        was_replaced = model.detector.is_absent & (model.latest.count > 0)
        has_left = was_replaced & (last_s < model.at_s - PAST_S) & ~has_requests[self.numbers]
        is_surplus = np.zeros_like(has_left)
        for group in np.unique(model.group[has_left]):
            departed = np.flatnonzero(has_left & (model.group == group))
            oldest_first = departed[last_s[departed].argsort(kind="stable")]
            is_surplus[oldest_first[:-DEPARTED_MAX]] = True
        return is_surplus

    def by_position(self, requests: Requests) -> Requests:
        """Return the requests with the positions of their servers."""
        positions = np.zeros(self._named_count, requests.server.dtype)
        positions[self.numbers] = np.arange(len(self.numbers))
        return replace(requests, server=positions[requests.server])

    def by_number(self, faults: list[Fault]) -> list[Fault]:
        """Return the model's faults with the numbers of their servers."""
        numbers = self.numbers.tolist()
        return [
            fault if numbers[fault.server] == fault.server else replace(fault, server=numbers[fault.server])
            for fault in faults
        ]

    def setting(self, by_number: PerNode) -> PerNode:
        """Return a setting of the log's servers by position."""
        return by_number[self.numbers] if isinstance(by_number, np.ndarray) else by_number
