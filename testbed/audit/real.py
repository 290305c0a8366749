"""Runs situations at a real HAProxy, nginx or Envoy beside `iace govern`, and reads its claims from its API.

The situations of a setup are the services of one balancer. A second balancer without IACE gets the same requests at the
same time. People's changes, restarts of IACE and messages are audited only in simulation.
"""

import asyncio
import gc
import itertools
import json
import math
import sys
import time
import urllib.request
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import replace
from pathlib import Path

from state.journal.journal import Journal
from state.machine.event import Event
from testbed.audit.real_traffic import RealService
from testbed.audit.record import Record, Results, claim_of
from testbed.audit.situations import AUDITED_FROM_S, LENGTH_S, Affinity, Kind, Setup, Situation, draw
from testbed.real import background_processes, child_process
from testbed.real.envoy_stage import EnvoyServer, endpoints, file_cluster
from testbed.real.fleet_governor import iace_environment
from testbed.real.haproxy_server import HAProxyServer
from testbed.real.nginx_stage import NginxServer
from testbed.real.real_servers import Daemon, free_port
from testbed.simulated.queueing_servers import FAILURE_S, TIMEOUT_S

SETUPS = (Setup.HAPROXY, Setup.NGINX, Setup.ENVOY)
LOAD_MAX = 0.5  # above it, queues depend so much on chance that a single run without IACE is no measure
RATE = 12.0  # requests a second of a service, so that one process can run two dozen without delaying them
SERVER_RATE_MIN = 2.5
_KINDS = (Kind.FAULT, Kind.BACKEND, Kind.CLIENT, Kind.RESTART)


def situations(setup: Setup, seed: int, count: int) -> list[Situation]:
    """The first situations from a seed on that can be run here, and in which something happens."""

    def is_possible(situation: Situation) -> bool:
        service, kinds = situation.service, {change.kind for change in situation.changes}
        is_usual = situation.affinity is not Affinity.HASH and service.balance != "tuned" and service.load <= LOAD_MAX
        return is_usual and bool(kinds) and kinds.issubset(_KINDS)

    seeds = itertools.count(seed + SETUPS.index(setup), len(SETUPS))
    drawn = (_lighter(draw(number, setup)) for number in seeds)
    return list(itertools.islice(filter(is_possible, drawn), count))


def _lighter(situation: Situation) -> Situation:
    """The situation at `RATE`, and without a restart of IACE."""
    service = replace(situation.service, rate=max(RATE / situation.service.servers, SERVER_RATE_MIN))
    return replace(situation, service=service, restarts_iace=False)


def run(all_situations: Sequence[Situation], directory: Path) -> list[Record]:
    """The record of each situation, in their order. All run at the same time."""
    records = [Record(situation) for situation in all_situations]
    background_processes.mark()
    gc.freeze()  # a full collection would stall all servers
    try:
        asyncio.run(_run(records, directory))
    finally:
        gc.unfreeze()
        background_processes.end()  # the processes that IACE leaves behind to readmit servers
    return records


async def _run(records: Sequence[Record], directory: Path) -> None:
    groups = {setup: [record for record in records if record.situation.setup is setup] for setup in SETUPS}
    sites = [_Site(setup, group, directory / setup.name.lower()) for setup, group in groups.items() if group]
    async with AsyncExitStack() as stack:
        for site in sites:
            await site.start(stack)
        await asyncio.gather(*(site.run() for site in sites))


class _Site:
    """Two balancers of one kind, and the IACE beside the first."""

    def __init__(self, setup: Setup, records: Sequence[Record], directory: Path) -> None:
        self._configure = {Setup.HAPROXY: _haproxy, Setup.NGINX: _nginx, Setup.ENVOY: _envoy}[setup]
        self._directory = directory
        self._records = {f"s{number}": record for number, record in enumerate(records)}
        self._governed = [RealService(name, record.situation) for name, record in self._records.items()]
        self._unaided = [RealService(name, record.situation) for name, record in self._records.items()]
        self._api_port = free_port()

    async def start(self, stack: AsyncExitStack) -> None:
        for service in (*self._governed, *self._unaided):
            await service.listen(stack)
        # asyncio leaks a connection that it has just accepted if the listener closes first. So the loop must run
        # between the end of the balancers, with their health checks, and that of the listeners.
        stack.push_async_callback(asyncio.sleep, 1.0)
        balancer, flag = self._configure(self._directory / "a", self._governed)
        for daemon in (balancer, self._configure(self._directory / "b", self._unaided)[0]):
            await asyncio.to_thread(stack.enter_context, daemon)
        iace = child_process.ChildProcess(
            [sys.executable, "-m", "controller", "govern", "--data-dir=data", flag],
            self._directory,
            lambda: "connected" in (self._directory / "output").read_text(),
            2.0 * LENGTH_S,
            iace_environment({"api.port": self._api_port}),
        )
        stack.callback(iace.stop)
        await asyncio.to_thread(iace.start)

    async def run(self) -> None:
        started_at = time.time()
        for service in (*self._governed, *self._unaided):
            service.started_at = started_at
        await asyncio.gather(
            asyncio.to_thread(self._note_claims, started_at),
            *(service.send_all() for service in (*self._governed, *self._unaided)),
        )
        with closing(Journal(self._directory / "data" / "govern" / "journal.db", read_only=True)) as journal:
            events = [entry.event for entry in journal.entries() if entry.event.at_s < started_at + LENGTH_S]
        for record, governed, unaided in zip(self._records.values(), self._governed, self._unaided, strict=True):
            record.events = _events_of(governed, events)
            record.results = Results(governed.results)
            record.unaided = Results(unaided.results)
            record.withheld_s = governed.withheld_s
            # Which requests meet the bad server differs between the two balancers.
            record.chance_s = FAILURE_S * math.sqrt(2.0 * record.unaided.has_failed.sum()) / len(unaided.results)

    def _note_claims(self, started_at: float) -> None:
        time.sleep(AUDITED_FROM_S)
        while time.time() < started_at + LENGTH_S:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._api_port}/api/control/state", timeout=60) as answer:
                state = json.load(answer)["data"]
            for service in state["services"]:
                self._records[service["service"]].claims.append(claim_of(time.time() - started_at, service, state))
            time.sleep(1.0)


def _events_of(service: RealService, events: Sequence[Event]) -> list[Event]:
    """The events about the servers of a service, which a balancer knows by their names or addresses."""
    names = {f"{service.name}/{key}": name for name, address in service.addresses.items() for key in (name, address)}
    return [
        Event(event.kind, event.at_s - service.started_at, {**event.data, "node": name})
        for event in events
        if (name := names.get(event.data.get("node") or event.data.get("subject")))
    ]


def _port(url: str) -> int:
    return int(url.rpartition(":")[2])


def _haproxy(directory: Path, services: Sequence[RealService]) -> tuple[Daemon, str]:
    backends = {
        service.name: {name: f"{address} weight 100 check cookie {name}" for name, address in service.addresses.items()}
        for service in services
    }
    haproxy = HAProxyServer(directory, backends)
    text = haproxy.config.read_text().replace("timeout server 60s", f"timeout server {TIMEOUT_S:.0f}s")
    for service in services:
        head = f"\nbackend {service.name}\n"
        cookie = "  cookie server insert preserve\n" if service.situation.sticky_share else ""
        text = text.replace(head, f"{head}  balance {service.situation.service.balance}\n{cookie}")
        service.port = _port(haproxy.fronts[service.name])
    haproxy.config.write_text(text)
    return haproxy, f"--haproxy={haproxy.socket}"


def _nginx(directory: Path, services: Sequence[RealService]) -> tuple[Daemon, str]:
    lines = []
    for service in services:
        service.port = free_port()
        lines += [
            f"upstream {service.name} {{",
            *(["  least_conn;"] if service.situation.service.balance == "leastconn" else []),
            *(f"  server {address};" for address in service.addresses.values()),
            "}",
            f"server {{ listen 127.0.0.1:{service.port}; location / {{ proxy_pass http://{service.name}; }} }}\n",
        ]
    nginx = NginxServer(directory, "\n".join(lines))
    nginx.edit("proxy_pass http://shop", "return 404", nginx.config)
    return nginx, f"--nginx={nginx.config}"


def _envoy(directory: Path, services: Sequence[RealService]) -> tuple[Daemon, str]:
    envoy = EnvoyServer(directory)
    envoy.clusters = []
    for service in services:
        file = directory / f"{service.name}.json"
        servers = endpoints(service.addresses.values(), cluster=service.name, zones=True, load_balancing_weight=100)
        file.write_text(json.dumps(servers, indent=2))
        policy = "LEAST_REQUEST" if service.situation.service.balance == "leastconn" else "ROUND_ROBIN"
        envoy.clusters.append(file_cluster(service.name, file, lb_policy=policy))
        service.port = _port(envoy.front)
    return envoy, f"--envoy={envoy.url}"
