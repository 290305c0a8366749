"""Says what IACE would have done in a log, by giving each service with a finding to a daemon of its own.

So the decisions in one service do not depend on what else the log holds. A log without findings starts no daemon, and
does not load its modules.
"""

import math
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

from controller.backtest.logs.backlog import of_service
from controller.backtest.logs.membership import servers_of
from controller.replay.settings import ServiceLimits
from controller.replay.shadow_governor import periods_out
from metrics.findings import SHOWN_CRITICAL
from metrics.fleet.requests.faults import FaultKind

if TYPE_CHECKING:
    from pathlib import Path

    from controller.backtest.balancing import Balancing
    from controller.backtest.logs.daemon import ServiceDaemon
    from controller.backtest.logs.past import LogPast
    from controller.backtest.logs.verdicts import Verdict
    from controller.config.settings import Config
    from controller.readers.logs.requests import Requests
    from controller.replay.outcome import Decided, Outcome, Tolerated

_NAMING_FIELDS = ("node", "subject", "worse")  # of an event


class LogReplay:
    """The daemons of one configuration; None stands for the defaults, whose models take long to load.

    Attributes:
        verdicts: what has been found in the log under this configuration, as far as it has been read.
    """

    def __init__(self, config: Config | None, balancer_files: Sequence[Path] = ()) -> None:
        self.verdicts: list[Verdict] = []
        self._config = config
        self._balancer_files = balancer_files
        self._balancing: Balancing | None = None  # read for the first daemon
        self._daemons: dict[int, ServiceDaemon] = {}

    @property
    def notes(self) -> Sequence[str]:
        """What the daemons would have known, and this replay could not find out."""
        return () if self._balancing is None else self._balancing.notes

    def limits(self, service: str) -> ServiceLimits:
        """Return the settings by which the requests of a service are judged."""
        return ServiceLimits() if self._config is None else ServiceLimits.of(self._config.fleet_of(service))

    def advance(self, past: LogPast, blocks: Sequence[Requests]) -> None:
        """Govern the time of these blocks, which leave the backlog. Their latest requests may not be complete."""
        for service, verdicts in self._by_service(past).items():
            requests = of_service(blocks, service)
            if len(requests):
                until_s = math.floor(requests.end_s[len(requests) // 2])
                self._daemon(past, service, requests, verdicts).run(until_s, verdicts, is_last=False)

    def finish(self, past: LogPast, services: Container[str] | None = None, until_s: float = math.inf) -> Decided:
        """Govern some services or all, at most until the end of the log; returns the JSON values of every backtest."""
        nodes = past.nodes()
        outcomes = []
        for service, verdicts in self._by_service(past).items():
            if services is not None and past.names.services[service] not in services:
                continue
            requests = of_service(past.backlog.blocks, service)
            if not len(requests) and service not in self._daemons:
                continue
            daemon = self._daemon(past, service, requests, verdicts)
            daemon.run(math.floor(min(until_s, past.last_s)) + 1, verdicts, is_last=True)
            servers = zip(past.names.servers, nodes, strict=True)
            names = {server.name: node for server, node in servers if server.service == service}
            outcome = _renamed(daemon.outcome(), names)
            outcome["tolerated"] += self._below_limits(past, service, verdicts)
            outcomes.append(outcome)
        return _combined(past, outcomes, self._fingerprint())

    def _by_service(self, past: LogPast) -> dict[int, list[Verdict]]:
        by_service = defaultdict(list)
        for verdict in self.verdicts:
            by_service[past.names.servers[verdict.fault.server].service].append(verdict)
        return by_service

    def _daemon(self, past: LogPast, service: int, requests: Requests, verdicts: Sequence[Verdict]) -> ServiceDaemon:
        """Give further requests to the daemon of a service, and return it."""
        from controller.backtest.balancing import Balancing  # noqa: PLC0415 - see the module's docstring
        from controller.backtest.logs.daemon import ServiceDaemon  # noqa: PLC0415 - the same
        from controller.config import loader  # noqa: PLC0415 - the same

        servers = servers_of(service, requests, past.servers, (verdict.fault for verdict in verdicts))
        if service in self._daemons:
            self._daemons[service].extend(requests, servers)
        else:
            self._config = self._config or loader.load(None, environ={})
            self._balancing = self._balancing or Balancing(self._balancer_files, self._config)
            requests = of_service([*past.backlog.sample, requests], service)
            self._daemons[service] = ServiceDaemon(
                self._config, past.names.services[service], requests, servers, self._balancing
            )
        return self._daemons[service]

    def _fingerprint(self) -> str:
        if self._config is None:
            return ""
        from controller.config import loader  # noqa: PLC0415 - see the class's docstring

        return loader.fingerprint(self._config)

    def _below_limits(self, past: LogPast, service: int, verdicts: Sequence[Verdict]) -> Iterator[Tolerated]:
        """Yield the faults that are smaller than a setting requires. This explains, and decides nothing."""
        bad_min = self.limits(past.names.services[service]).bad_min
        critical = SHOWN_CRITICAL if self._config is None else self._config.gravity.critical
        for verdict in verdicts:
            fault = verdict.fault
            if fault.excuse or fault.kind is FaultKind.SILENT:
                continue
            if verdict.bad < bad_min:
                reason = f"{verdict.bad:,} of its requests were bad, and a drain needs {bad_min:,.0f} (fleet.bad_min)"
            elif (score := SHOWN_CRITICAL * fault.excess) <= critical:
                reason = f"its score was {score:.1f}, and a drain needs more than {critical:g} (gravity.critical)"
            else:
                continue
            yield {
                "node": past.nodes()[fault.server],
                "since_s": fault.since_s,
                "until_s": verdict.until_s,
                "reason": reason,
                "finding": past.text_of(fault),
            }


def _renamed(outcome: Outcome, names: Mapping[str, str]) -> Outcome:
    """Give the servers of one service the names that they have in the whole log, which only its end shows."""
    for decision in outcome["decisions"]:
        data = decision["data"]
        decision["subject"] = names.get(decision["subject"], decision["subject"])
        decision["data"] = {**data, **{key: names[data[key]] for key in _NAMING_FIELDS if data.get(key) in names}}
    for refusal in outcome["withheld"]:
        refusal["subject"] = names.get(refusal["subject"], refusal["subject"])
    for period in outcome["tolerated"]:
        period["node"] = names[period["node"]]
    return outcome


def _combined(past: LogPast, outcomes: Sequence[Outcome], fingerprint: str) -> Decided:
    """Join the outcomes of the services, and measure them by the faults that were found."""
    nodes = past.nodes()
    decisions = sorted((decision for part in outcomes for decision in part["decisions"]), key=itemgetter("at_s"))
    periods = {
        node: [(from_s, min(to_s, past.last_s)) for from_s, to_s, _ in times_out if from_s < past.last_s]
        for node, times_out in periods_out(decisions).items()
    }
    bad: dict[str, list[tuple[float, float]]] = {}
    for fault in past.faults:
        bad.setdefault(nodes[fault.server], []).append((fault.since_s, fault.until_s))
    either_s = sum(_length_s([*bad.get(node, ()), *periods.get(node, ())]) for node in {*bad, *periods})
    out_s = {node: _length_s(times_out) for node, times_out in periods.items()}
    totals = [part["totals"] for part in outcomes]
    return {
        "decisions": decisions,
        "withheld": [refusal for part in outcomes for refusal in part["withheld"]],
        "tolerated": [period for part in outcomes for period in part["tolerated"]],
        "anomalies": [],
        "totals": {
            "wells": sum(part["wells"] for part in totals),
            "isolations": sum(part["isolations"] for part in totals),
            "blocked": sum(part["blocked"] for part in totals),
            "storms": sum(part["storms"] for part in totals),
            "trials": sum(part["trials"] for part in totals),
            "anomalies": 0,
            "exposure_node_s": either_s - sum(out_s.values()),
            "collateral_node_s": either_s - sum(map(_length_s, bad.values())),
        },
        "out_s": out_s,
        "fingerprint": fingerprint,
        "incidents": [],
    }


def _length_s(periods: Sequence[tuple[float, float]]) -> float:
    """The time that any of these periods covers."""
    length_s, reached_s = 0.0, -math.inf
    for from_s, to_s in sorted(periods):
        length_s, reached_s = length_s + max(to_s - max(from_s, reached_s), 0.0), max(reached_s, to_s)
    return length_s
