"""Simulates idle servers behind a HAProxy that has reflexes, and notes each request that its users lose.

With `balance="tuned"` it has `leastconn`, and repeats a failed request at another server unless that is a POST.
"""

import random
from collections.abc import Callable, Mapping
from functools import partial

from testbed.simulated.governed_queues import GovernedQueues
from testbed.simulated.queueing_servers import QueueingServers, Service

BAD = "web3"
FAULT_S = 80.0  # at which the fault begins
SLOW_S = 0.15  # a request that takes longer is lost, like one that fails
POSTS = 0.2  # share of the requests
BACKGROUND_ERRORS = 0.001
TIMEOUT_S = 5.0

# The seconds and the failure of an answer, from a random number and its usual seconds.
Answer = Callable[[float, float], tuple[float, bool]]
FAULTS: Mapping[str, Answer] = {
    "none": lambda _, usual_s: (usual_s, False),
    "slower": lambda _, usual_s: (usual_s + 0.15, False),
    "slow tail": lambda luck, usual_s: (usual_s + (luck < 0.15), False),
    "slow route": lambda luck, usual_s: (usual_s + 0.4 * (luck < 0.2), False),
    "5 % errors": lambda luck, usual_s: (0.001, True) if luck < 0.05 else (usual_s, False),
    "30 % errors": lambda luck, usual_s: (0.001, True) if luck < 0.3 else (usual_s, False),
    "only errors": lambda *_: (0.001, True),
    "hangs": lambda *_: (TIMEOUT_S, True),
}


class ReflexBalancer(QueueingServers):
    """Servers without a limit of workers, of which `BAD` answers by `fault` for a time.

    Attributes:
        lost: when each request began that failed or was slow.
        fault_s: the beginning and the end of the fault.
    """

    has_cheap_weights = True

    def __init__(self, service: Service, fault: Answer) -> None:
        super().__init__(service)
        self.lost: list[float] = []
        self.fault_s = service.fault_s
        self._fault, self._draw = fault, random.Random(service.seed)

    def weight(self, server: str) -> int:
        """The present weight of a server; usually 100."""
        return self.table[server].value

    def _ask(self, request) -> None:
        if self._draw.random() < POSTS:
            request.retried_from = self  # so that it is not repeated
        request.is_second = True  # nor by its user
        super()._ask(request)

    def _work(self, server) -> None:
        from_s, until_s = self.fault_s
        while server.queue:
            request = server.queue.popleft()
            answer = self._fault if server.name == BAD and from_s <= self.now_s < until_s else FAULTS["none"]
            took_s, is_error = answer(self._draw.random(), request.work_s)
            is_error |= self._draw.random() < BACKGROUND_ERRORS
            self._at(self.now_s + took_s, self._answer, request, server, is_error)

    def _end(self, request, *, is_good: bool) -> None:
        if request.has_user and (not is_good or self.now_s - request.at_s > SLOW_S):
            self.lost.append(request.at_s)
        super()._end(request, is_good=is_good)


def governed(fault: str, balance: str, *, rate=8.0, seed=1, lasts_s=90.0, **options) -> GovernedQueues:
    """Six servers that answer `rate` requests a second each within 23 ms, and an IACE with these `options`."""
    from_s, workers = FAULT_S + seed * 0.37 % 1.0, 1000
    service = Service(
        seed=seed,
        servers=6,
        workers=workers,
        load=0.023 * rate / workers,
        rate=rate,
        work="steady",
        balance=balance,
        fault_s=(from_s, from_s + lasts_s),
        length_s=FAULT_S + 90.0,
    )
    return GovernedQueues(service, simulate=partial(ReflexBalancer, fault=FAULTS[fault]), **options)
