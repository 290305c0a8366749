"""Reads a server's parameters for each observation, so that a route that fails or hangs stops only healing."""

import math
from collections.abc import Callable

from controller.cluster.plants import contract
from controller.cluster.plants.client import Client
from metrics.errors import PlantError
from metrics.parameters import Parameters

# After each failure in a row. A trial must read its values back soon, but a route that hangs delays every tick.
WAITS_S = (0.0, 0.0, 5.0, 15.0, 60.0)


class ParameterReader:
    """Asks `GET /parameters`, and less often while it fails.

    Attributes:
        problem: why the latest request has failed; "" if it has not.
        latest: the last answer, with the members that IACE does not know.
        is_of_program: whether the server may be an owner's program, so that no name has a meaning.
    """

    def __init__(self, client: Client, monotonic_s: Callable[[], float]) -> None:
        self.problem = ""
        self.latest = contract.ParameterValues()
        self.is_of_program = True
        self._client = client
        self._monotonic_s = monotonic_s
        self._failures = 0
        self._next_attempt_time = -math.inf

    def read(self, ends_s: float) -> Parameters:
        """The current parameters; raises `PlantError` as `Client.ask` does."""
        try:
            answer = self._client.ask(contract.PARAMETERS, ends_s)
        except PlantError as error:
            self.note_failure(error)
            raise
        self.forget_failures()
        self.latest = answer.parameters
        return answer.parameters.numbers(is_of_program=self.is_of_program)

    def read_if_due(self, ends_s: float) -> Parameters | None:
        """The current parameters; None if the route fails, or has failed a moment ago."""
        if self._monotonic_s() < self._next_attempt_time:
            return None
        try:
            return self.read(ends_s)
        except PlantError:
            return None

    def forget_failures(self) -> None:
        """Ask at the next observation, because the route has answered, or the connection is new."""
        self.problem = ""
        self._failures = 0
        self._next_attempt_time = -math.inf

    def note_failure(self, error: PlantError) -> None:
        """Postpone the next request."""
        self.problem = f"its parameters cannot be read: {error}"
        self._next_attempt_time = self._monotonic_s() + WAITS_S[min(self._failures, len(WAITS_S) - 1)]
        self._failures += 1
