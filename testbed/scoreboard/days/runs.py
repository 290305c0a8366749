"""Governs a site with the real daemon, and notes the truth beside what its API and its messages say.

An operator accepts some slow releases, and pauses some services. Nobody else helps IACE: what waits for a person
keeps waiting.
"""

import json
import math
import re
import sys
import time
import traceback
from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any
from unittest import mock

from controller.replay.incidents.recorder import IncidentRecorder
from controller.views.alerting.messages import Message
from controller.views.api.port import Port
from state.action import Approve, Pause, StartDeployment
from testbed.audit.record import Claim, claim_of
from testbed.scoreboard.days.lives import AFTERMATH_S, BLUE, GREEN, HOUR_S, Setup, clock
from testbed.scoreboard.days.living_servers import LivingServers
from testbed.scoreboard.days.record import POLL_S, DayRecord, Entry, Poll, Sent, Shown, SiteRecord, StatedSpared, Truth
from testbed.scoreboard.days.sites import Chore, Site
from testbed.scoreboard.runs import Variant
from testbed.simulated.governed_queues import merged
from testbed.simulated.queueing_servers import HEALTHY
from testbed.simulated.runtime_api import RuntimeApi
from testbed.simulated.virtual_daemon import MIDNIGHT_S, VirtualDaemon, virtual_machine

CRASHES_MAX = 20
ANNOUNCED_EXTRA_S = 60.0  # by which an announcement outlasts its release
_MODES = {Setup.OBSERVING: "observe", Setup.APPROVING: "approve"}


class SiteRun:
    """A site on its way through its time. Between two daemons, it can move to a process with another product."""

    def __init__(self, site: Site, variant: Variant, data_dir: Path) -> None:
        self._site = site
        self._variant = variant
        self._data_dir = data_dir
        self._second = site.from_s
        self._services = {life.name: LivingServers(life) for life in site.lives}
        self._records = {life.name: DayRecord(life) for life in site.lives}
        self._balancer = RuntimeApi(list(self._services.values()))
        self._messages: list[Sent] = []
        self._resolved: set[str] = set()  # the services of this second's messages about an end
        self._starts_s: list[float] = []
        self._crashes: list[str] = []
        self._journal_end = 0
        self._processor_s = 0.0
        self._reloads: dict[int, Chore] = {}
        self._downtime: set[int] = set()
        for work in site.works:
            self._reloads |= dict.fromkeys(work.reloads_s, work.chore)
            if not work.reloads_s:
                self._downtime.update(range(work.from_s, work.until_s))

    def run_to_upgrade(self) -> SiteRun:
        """Govern until IACE stops for its first upgrade."""
        self._run(next((work.from_s for work in self._site.works if work.chore is Chore.UPGRADE), 0))
        return self

    def run_to_end(self) -> SiteRecord:
        """Govern for the remaining time."""
        self._run(self._site.until_s)
        for name, record in self._records.items():
            record.results = self._services[name].results()
            record.costs_s = self._services[name].summed_costs_s()
        return SiteRecord(
            list(self._records.values()), self._messages, self._starts_s, self._crashes, self._processor_s
        )

    def _run(self, until_s: int) -> None:
        began_s = time.process_time()
        # Nothing reads the recordings of incidents, and each takes as long to write as some twenty ticks.
        without_recordings = mock.patch.object(IncidentRecorder, "_write", lambda *_: None)  # noqa: PT008 - keeps no call
        with virtual_machine(lambda: self._second, self._balancer, self._receive), without_recordings:
            while self._second < until_s:
                if self._second not in self._downtime:
                    self._supervise_daemon(until_s)
                    continue
                self._simulate_second()
                if self._second % POLL_S == 0:
                    self._poll({}, {})
        self._processor_s += time.process_time() - began_s

    def _supervise_daemon(self, until_s: int) -> None:
        """Note a crash, so that a rare one rejects the commit without costing the rest of a long run."""
        try:
            self._run_daemon(until_s)
        except Exception:
            self._crashes.append(f"at {clock(self._second)}: {traceback.format_exc()}")
            if len(self._crashes) > CRASHES_MAX:
                raise

    def _run_daemon(self, until_s: int) -> None:
        self._starts_s.append(self._second + 1.0)
        with VirtualDaemon(self._data_dir, self._settings(), dry_run=self._variant.dry_run) as daemon:
            port = daemon.port
            while self._second < until_s and self._second not in self._downtime:
                self._simulate_second()
                daemon.run_jobs(self._second)
                self._announce_releases(port)
                self._accept_slowness(port)
                self._pause_before_troubles(port)
                self._read_journal(port)
                self._note_resolutions(port)
                if self._second % POLL_S == 0:
                    self._poll(_shown_servers(port), self._claims(port))
                    self._read_reports(port)

    def _settings(self) -> Mapping[str, Any]:
        """Those of the variant, with the mode of both colours of each service."""
        modes = {
            life.name + colour: {"mode": _MODES[life.setup]}
            for life in self._site.lives
            if life.setup in _MODES
            for colour in (BLUE, GREEN)
        }
        return merged({"services": modes}, self._variant.settings)

    def _simulate_second(self) -> None:
        if chore := self._reloads.get(self._second):
            for service in self._services.values():
                service.advance_to(self._second + 0.5)
            self._balancer.reload(has_state_file=chore is Chore.RELOAD)
        self._second += 1
        for service in self._services.values():
            service.advance_to(float(self._second))
        if self._second % HOUR_S == 0:
            print(f"{self._second / HOUR_S:.0f} h", end=" ", file=sys.stderr, flush=True)  # noqa: T201 - progress

    def _announce_releases(self, port: Port) -> None:
        for service in self._services.values():
            for from_s, until_s in service.life.announcements:
                if from_s != self._second:
                    continue
                for backend in service.backends:
                    command = StartDeployment(backend, until_s - from_s + ANNOUNCED_EXTRA_S)
                    port.command(command, by="pipeline", reason="a release", key=None)

    def _accept_slowness(self, port: Port) -> None:
        for service in self._services.values():
            if self._second in service.life.acceptances_s:
                port.command(Approve(service.live_backend), by="operator", reason="a new feature", key=None)

    def _pause_before_troubles(self, port: Port) -> None:
        for service in self._services.values():
            for trouble in service.life.troubles if service.life.setup is Setup.PAUSED else ():
                if self._second == trouble.from_s - POLL_S:
                    command = Pause(trouble.until_s - self._second, service.live_backend)
                    port.command(command, by="operator", reason="maintenance", key=None)

    def _receive(self, message: Message) -> None:
        tokens = re.findall(r"\w+", f"{message.fields} {message.text}")
        services = frozenset(self._records.keys() & tokens)
        further_ends = tuple(fields["alert"] for fields in message.further_ends)
        sent = Sent(self._second, message.text, _plain(message.fields), services, further_ends)
        self._messages.append(sent)
        for name in sent.services:
            self._records[name].messages.append(sent)
        if sent.fields["status"] == "resolved":
            self._resolved |= sent.services

    def _note_resolutions(self, port: Port) -> None:
        claims = self._claims(port) if self._resolved else {}
        for name in self._resolved & claims.keys():
            self._records[name].resolutions.append(claims[name])
        self._resolved.clear()

    def _read_journal(self, port: Port) -> None:
        count = port.journal_end() - self._journal_end
        if not count:
            return
        for event in port.journal(self._journal_end, count):
            data = event["data"]
            name, server = _split(data.get("node") or data.get("subject") or data.get("service") or "")
            if service := self._services.get(name):
                truth = _truth(service, server) if server in service.named else None
                entry = Entry(self._second, str(event["kind"]), server, event["text"], _plain(data), truth)
                self._records[name].entries.append(entry)
        self._journal_end += count

    def _claims(self, port: Port) -> dict[str, Claim]:
        """The claim about each service, of which the backend that gets the requests counts."""
        state = port.state()
        by_backend = {fields["service"]: fields for fields in port.services()}
        return {
            name: claim_of(float(self._second), by_backend[service.live_backend], state)
            for name, service in self._services.items()
            if service.live_backend in by_backend
        }

    def _poll(self, displays: Mapping[str, Mapping[str, Shown]], claims: Mapping[str, Claim]) -> None:
        for name, service in self._services.items():
            truth = {server: _truth(service, server) for server in service.named}
            self._records[name].polls.append(Poll(self._second, truth, displays.get(name, {}), claims.get(name)))

    def _read_reports(self, port: Port) -> None:
        """Ask for the report on each trouble at the end of its aftermath."""
        for name, record in self._records.items():
            for trouble in record.life.troubles:
                if trouble in record.spared or self._second + POLL_S <= trouble.until_s + AFTERMATH_S:
                    continue
                last_s = self._second - trouble.from_s
                reports = [port.service_report(backend, last_s) for backend in self._services[name].backends]
                record.spared[trouble] = _stated_spared([report for report in reports if report])


def simulated_s(time_text: str) -> float:
    """The second of the simulation for a time that IACE has written."""
    return datetime.fromisoformat(time_text).timestamp() - MIDNIGHT_S


def _stated_spared(reports: Sequence[Mapping[str, Any]]) -> StatedSpared:
    """The spared requests in the reports on both colours."""
    guess = sum(report["avoided_requests"] for report in reports)
    ranges = [report["totals"]["spared_range"] for report in reports]
    is_complete = not any(report["totals"]["not_estimated"] for report in reports)
    return StatedSpared(
        guess,
        least=sum(spared["least"] for spared in ranges),
        most=sum(spared.get("most", math.inf) for spared in ranges) if is_complete else math.inf,
        least_failed=sum(spared["least_failed"] for spared in ranges),
    )


def _shown_servers(port: Port) -> dict[str, dict[str, Shown]]:
    by_service = defaultdict(dict)
    for node in port.nodes():
        name, server = _split(node["node"])
        by_service[name][sys.intern(server)] = Shown(
            str(node["status"]),
            node["stage"]["name"] if "stage" in node else "serving",
            str(node["unjudged"]) if node["unjudged"] else None,
            simulated_s(node["since"]) if node["since"] else None,
        )
    return by_service


def _truth(service: LivingServers, name: str) -> Truth:
    server = service.named[name]
    is_up = server.passes_check and not server.held
    return Truth(server.fault == HEALTHY, is_up, service.share_of(name), server.by_status.total(), server.took_s)


def _split(node: str) -> tuple[str, str]:
    """The service and the server in a name such as "s7-green/web5"."""
    backend, _, server = node.partition("/")
    return backend.removesuffix(GREEN), server


def _plain(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Fields without the product's classes, which another commit may not know."""
    return json.loads(json.dumps(fields, default=dict))
