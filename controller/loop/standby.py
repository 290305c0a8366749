"""Waits until this controller leads, if several share a journal.

A standby serves `/livez`, `/readyz` and `/metrics` itself. Every other request is answered with 503 and the leader's
address in `leader`. The commands of `iace` follow that address, so they work with any controller's API.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from http import HTTPStatus
from typing import Any, NoReturn
from urllib.parse import urlsplit

from controller.config.settings import Config
from controller.loop.daemon import GovernJob
from controller.loop.lifecycle.late_api import LateApi, serve_api
from controller.loop.lifecycle.plant_connection import new_record
from controller.loop.lifecycle.shared_leadership import SharedLeadership
from controller.runtime import signals
from controller.runtime.clock import PROCESS_STARTED_S, SystemClock
from controller.runtime.leadership.election import LeaseRow
from controller.runtime.leadership.plant_lease import describe_process, identify
from controller.runtime.threads import ThreadFailures
from controller.views.answers.control import ErrorDetails
from controller.views.api.auth import ApiError
from controller.views.report.progress import RunConsole
from controller.views.telemetry.counters import Meter
from controller.views.telemetry.prometheus_snapshot import snapshot
from metrics.export.snapshot import ExportSnapshot
from metrics.store.frame_stream import Telemetry
from state.exit_codes import ExitCode

RETRY_AFTER_S = 5


class StandbyPort:
    """Implements `controller.views.api.port.Port` for a standby controller."""

    def __init__(self, config: Config, now_s: Callable[[], float]) -> None:
        self.leader: LeaseRow | None = None  # the latest lease; None while the database does not answer
        self.telemetry = Telemetry()
        self.system = ""  # a standby governs nothing
        self._config = config
        self._now_s = now_s
        self._lease_read_at_s = now_s()
        self._meter = Meter(config)
        self._record = new_record(config, "standby", dry_run=True)
        self.catalogue = self._record.catalogue

    def see(self, row: LeaseRow | None) -> None:
        """Store the latest lease."""
        self.leader = row
        self._lease_read_at_s = self._now_s()

    def metrics(self) -> ExportSnapshot:
        """The metrics, which show that this controller does not lead."""
        values = snapshot(self._meter, self._record, self._config)
        return replace(values, journal_shared=True, started_s=PROCESS_STARTED_S)

    def live(self) -> bool:
        """Whether it still checks the lease."""
        return self._now_s() - self._lease_read_at_s < 2 * self._config.journal.lease_s

    def not_ready(self) -> Sequence[str]:
        """What prevents it from taking over; empty if it could."""
        return () if self.leader is not None else ("the journal's database does not answer",)

    def refuse_request(self, why: str) -> None:
        """Do nothing: only the leader can journal refused requests."""

    def _refer_to_leader(self, *_: object, **__: object) -> NoReturn:
        leader = self.leader
        fields: ErrorDetails = {}
        if leader is None or not leader.holder:
            text = "this controller stands by, and none leads at the moment: try again shortly"
        else:
            address = f"at {leader.address}" if leader.address else "on its own machine"
            text = f"this controller stands by; {leader.name} leads: ask it {address}"
            fields = {"leader": {"name": leader.name, "url": leader.address or None}}
        raise ApiError(HTTPStatus.SERVICE_UNAVAILABLE, text, fields=fields, retry_after_s=RETRY_AFTER_S)

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - of any type
        """Refer every other query, and every command, to the leader."""
        return self._refer_to_leader


def stand_by(
    job: GovernJob, console: RunConsole, *, yielding: bool, failures: ThreadFailures
) -> SharedLeadership | ExitCode:
    """Wait until this controller leads its plant; returns the exit code if a signal arrives first.

    Raises:
        IaceError: the journal's database or the API cannot be used as configured.
    """
    stopped: list[ExitCode] = []
    config = job.config
    data_dir = job.data_dir
    port = StandbyPort(config, SystemClock().monotonic_s)
    with ExitStack() as stack:
        stack.enter_context(signals.stopping(stopped.append))
        server = LateApi(lambda: serve_api(port, config, data_dir), console.say, "the standby's API")
        stack.callback(server.stop)
        api_port = None
        if job.api:
            server.start()
            api_port = urlsplit(server.url).port if server.url else config.api.port
        leadership = SharedLeadership(
            config, data_dir, identity=identify(data_dir), name=describe_process("iace govern"), port=api_port
        )
        last_message = ""

        def see(row: LeaseRow | None) -> None:
            nonlocal last_message
            failures.require_none()
            if job.api:
                server.start()
            port.see(row)
            if row is None:
                message = "standing by: the journal's database does not answer"
            else:
                message = f"standing by: {row.name or 'no controller'} leads {leadership.plant}"
            if message != last_message:
                last_message = message
                console.say(message)

        try:
            if leadership.lead(lambda: bool(stopped), see, yielding=yielding):
                console.say(f"leading {leadership.plant}")
                return leadership
        except BaseException:
            leadership.close()
            raise
        leadership.close()
        return stopped[0]
