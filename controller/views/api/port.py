"""Defines what the API needs of a running daemon, and how a request to it can fail."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from controller.views.answers.events import AnomalyFields, EntryFields
from controller.views.answers.explanation import ExplanationFields
from controller.views.answers.proposals import ProposalFields
from controller.views.answers.records import ApprovalFields
from controller.views.answers.servers import ClusterFields, NodeFields, NodeStanding
from controller.views.answers.service_report import ProblemReportFields, ServiceReportFields
from controller.views.answers.services import ServiceFields
from controller.views.answers.status import StateFields
from controller.views.report.event_text import named
from metrics.export.snapshot import ExportSnapshot
from metrics.kpi import Kpi
from metrics.store.frame_stream import Telemetry
from metrics.store.rollups import Store
from state.action import Command
from state.governor_inputs import Answer

if TYPE_CHECKING:
    from controller.views.api.personal_texts import PersonalTexts
    from controller.views.report.plant_calendar import PlantCalendar


COMMAND_WAIT_S = 5.0


@dataclass(frozen=True, slots=True)
class Commanded:
    """The result of a command: the answer, and the journal's sequence number and hash after it."""

    answer: Answer
    seq: int
    hash: str


class RequestError(Exception):
    """The daemon did not execute a request."""


class BusyError(RequestError):
    """The daemon was busy for longer than a command may wait: nothing was done, try again."""


class FailedError(RequestError):
    """A command failed during its execution: the journal shows what was done."""


class AmbiguousNameError(Exception):
    """Several services have a server of that name: `candidates` are the full names."""

    def __init__(self, name: str, candidates: Sequence[str]) -> None:
        self.candidates = candidates
        super().__init__(f"{len(candidates)} services have a server {name}; name one in full: {named(candidates)}")


class Port(Protocol):
    """A running daemon, as seen from outside.

    Every method is safe from any thread and returns plain JSON values or values of the packages below. None of them
    delays a tick: queries use the state after the last tick, and a command waits until it can run between two ticks,
    for at most `COMMAND_WAIT_S`.
    """

    @property
    def telemetry(self) -> Telemetry:
        """The stream of frames, one per tick."""

    @property
    def catalogue(self) -> Mapping[str, Kpi]:
        """The KPIs with their current limits."""

    @property
    def system(self) -> str:
        """The governed system, such as "qecs 1.5"; "" while it is unknown."""

    def history(self) -> Store:
        """A store to read history from, for the calling thread, which must close it."""

    def metrics(self) -> ExportSnapshot:
        """The values for /metrics, all from the same moment."""

    @property
    def calendar(self) -> PlantCalendar:
        """Converts plant times to times of day."""

    def is_ledger_damaged(self) -> bool:
        """Whether the audit of a cluster's ledger has found damage."""

    def outdated(self) -> str | None:
        """Why there are no current measurements; None if the latest tick is current."""

    def anomalies(self) -> Sequence[AnomalyFields]:
        """The anomalies since the start, the newest first."""

    def state(self) -> StateFields:
        """The controller's state."""

    def clusters(self) -> Sequence[ClusterFields]:
        """Each cluster, or group of a fleet, the worst first."""

    def services(self) -> Sequence[ServiceFields]:
        """Each service of a fleet, those with a problem first."""

    def service(self, name: str) -> ServiceFields | None:
        """One service, with its `servers` that are not healthy; None if there is none of that name."""

    def service_report(self, service: str, last_s: float) -> ServiceReportFields | None:
        """The isolations in a service in the last `last_s` seconds, and what further ones would have gained.

        None if there is no such service.
        """

    def problem_report(self, last_s: float) -> ProblemReportFields:
        """The problems that were reported in the last `last_s` seconds."""

    def approvals(self) -> Sequence[ApprovalFields]:
        """The isolations that wait for approval."""

    def names(self) -> Sequence[str]:
        """All names that `explain` accepts."""

    def nodes(self, names: Collection[str] | None = None) -> Sequence[NodeFields]:
        """All nodes, or those with these names."""

    def standings(self) -> Sequence[NodeStanding]:
        """Each node without its texts."""

    def explain(self, subject: str) -> ExplanationFields | None:
        """Explain the status of a node, cluster or KPI, the meaning of an alert, or the reason for an event.

        None if nothing is known about the subject.

        Raises:
            AmbiguousNameError: several services have a server of that short name.
        """

    def journal(self, after: int, limit: int) -> Sequence[EntryFields]:
        """Up to `limit` events with a sequence number above `after`, oldest first."""

    def journal_end(self) -> int:
        """The sequence number of the latest event."""

    def personal_texts(self) -> PersonalTexts:
        """The names and reasons of operators, up to the latest event."""

    def service_of(self, subject: str) -> str:
        """The service of a server or group; "" if it has no name."""

    def proposals(self) -> Sequence[ProposalFields]:
        """The improvement proposals (docs/proposal.schema.json) with their `status`, the newest first."""

    def command(self, command: Command, *, by: str, reason: str, key: str | None) -> Commanded:
        """Decide on an operator's command, journal the decision, and start its execution.

        Raises:
            AmbiguousNameError: several services have a server of that short name; nothing was done.
            BusyError: the daemon was busy for too long; nothing was done.
            FailedError: the execution failed.
        """

    def reload(self, *, by: str) -> Answer:
        """Reload the configuration; an invalid one changes nothing and is reported.

        Raises:
            BusyError, FailedError: as for `command`.
        """

    def step_down(self, *, by: str, reason: str) -> Answer:
        """Let another controller of the plant lead; refused if the journal is not shared."""

    def refuse_request(self, reason: str) -> None:
        """Count a refused request; the counts go into the journal once a minute."""

    def live(self) -> bool:
        """Whether the daemon is ticking."""

    def not_ready(self) -> Sequence[str]:
        """The reasons why it cannot govern (plant, phases, journal); empty if it is ready.

        Anybody may ask, so they name no address, path or person.
        """
