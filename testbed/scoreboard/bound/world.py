"""Simulates a service in which a server answers only what it holds, and a balancer that may then ask the next one."""

from dataclasses import replace
from http import HTTPStatus

from metrics.server_choice import ANY_SERVER, Choice, Chooser
from testbed.audit.situations import LENGTH_S, session_of
from testbed.audit.world import World
from testbed.scoreboard.bound.services import Binding, BoundService
from testbed.simulated.logging_servers import START_S
from testbed.simulated.queueing_servers import WRONG_S

UNPOPULAR = 0.08  # how often the files of web1 are wanted after the change, beside 1 for those of each other server


class BoundWorld(World):
    """One service. A user for whom no server has an answer has failed, also with a 404."""

    def __init__(self, bound: BoundService, *, is_governed: bool = True) -> None:
        super().__init__(bound.situation, is_governed=is_governed)
        self.bound = bound
        self._holders = {}  # by key, the server with its state, once that has moved
        self._declined = {}  # by request, the status with which the chosen server is going to decline it
        self._earlier_tries = {}  # by request, the servers that have declined it, each with its status
        self._logged = None  # the request whose line is being written
        if bound.busy_key is not None:
            self.add_client(bound.busy_key, bound.change_s, LENGTH_S)

    # What the servers hold

    def _refusal(self, request, server) -> int | None:
        """The status with which a server declines a request; None if it can answer."""
        has_changed = self.now_s >= self.bound.change_s
        match self.bound.binding:
            case Binding.STANDBYS:
                return None if server is self.servers[-1 if has_changed else 0] else HTTPStatus.SERVICE_UNAVAILABLE
            case Binding.FILES:
                first_share = UNPOPULAR if request.at_s >= self.bound.change_s else 1.0
                position = (request.first_luck or request.luck) * 7919 % 1 * (first_share + len(self.servers) - 1)
                return None if server is self.servers[int(position + 1.0 - first_share)] else HTTPStatus.NOT_FOUND
        key = session_of(self.situation, request.luck, request.client.server if request.client else "")
        holder = self._holders.get(key) or self.servers[key % len(self.servers)]
        if self.bound.can_rebuild:
            self._holders[key] = server
        return None if server is holder else HTTPStatus.NOT_FOUND

    def _work(self, server) -> None:
        if server.queue and server.queue[-1] in self._declined:
            request = server.queue.pop()
            self._at(self.now_s + WRONG_S, self._decline, request, server, self._declined.pop(request))
        super()._work(server)

    # The balancer

    def _choose(self, request):
        tried = self._earlier_tries.get(request)
        if tried:  # as nginx does, it goes on with the turns among the remaining servers
            weights = self._weights
            self._weights = [(server, weight) for server, weight in weights if server not in tried] or weights
            server = super()._choose(request)
            self._weights = weights
        else:
            server = super()._choose(request)
        is_working = server is not None and server.fault.stuck < 1.0 and request.luck >= server.fault.errors
        if is_working and (status := self._refusal(request, server)):
            self._declined[request] = int(status)
        return server

    def _decline(self, request, server, status: int) -> None:
        tried = self._earlier_tries.get(request, {})
        has_next = any(other is not server and other not in tried for other, _ in self._weights)
        if self.bound.binding in (Binding.FILES, Binding.STANDBYS) and has_next and request.is_open:
            self._earlier_tries[request] = {**tried, server: status}
            server.open -= 1
            self._queue.appendleft(request)
            self._send_queued()
        else:
            request.status = status
            self._answer(request, server, status >= HTTPStatus.INTERNAL_SERVER_ERROR)

    def _answer(self, request, server, is_error):
        self._logged = request
        super()._answer(request, server, is_error)

    def _end(self, request, *, is_good):
        self._logged = request
        super()._end(request, is_good=is_good and request.status < HTTPStatus.BAD_REQUEST)

    def log(self, server, status, took_s, client=None, path="/"):
        """Add a line with all tries of a request. Each key has many clients."""
        del client
        earlier = self._earlier_tries.pop(self._logged, {})
        if not self._has_log:
            return
        status = max(status, self._logged.status)
        tries = [*((tried.name, code, WRONG_S) for tried, code in earlier.items()), (server, status, took_s)]
        addresses = ", ".join(self._address(name) for name, _, _ in tries)
        statuses = ", ".join("-" if code == 499 else str(code) for _, code, _ in tries)
        times = ", ".join(f"{try_s:.3f}" for _, _, try_s in tries)
        total_s = took_s + WRONG_S * len(earlier)
        self.lines.append(
            f'198.51.{self._draw.randrange(250)}.1 [{START_S + self.now_s:.3f}] "GET {path}" {status} {total_s:.3f} '
            f'"{self.upstream}" "{addresses}" "{statuses}" "{times}"\n'
        )

    # What its driver reports

    def nodes(self, *details):
        members = super().nodes(*details)
        choice = {
            Binding.FILES: Choice(Chooser.CONTENT, "`proxy_next_upstream http_404`", is_presumed=True),
            Binding.STANDBYS: ANY_SERVER,
        }.get(self.bound.binding, Choice(Chooser.KEY, "the room"))
        return [replace(member, choice=choice) for member in members]
