"""Defines the phases, and the durable events from which the state is rebuilt; `state_machine.py` connects them.

An event is a past fact and carries plant time, so that the same run gives the same journal; only what a person has
limited in time also carries its end on that person's clock. Everything that the durable state needs is in `data` as
plain JSON values; applying the same events again gives the same state.
"""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Self, TypedDict, cast


class EventKind(StrEnum):
    """Every kind of durable event."""

    RUN_STARTED = "RUN_STARTED"
    RESTARTED = "RESTARTED"
    PLANT_LOST = "PLANT_LOST"
    PHASE_PASSED = "PHASE_PASSED"
    PHASE_FAILED = "PHASE_FAILED"
    PHASE_UNDECIDED = "PHASE_UNDECIDED"
    GRAVITY_WELL_CONFIRMED = "GRAVITY_WELL_CONFIRMED"
    GRAVITY_WELL_GONE = "GRAVITY_WELL_GONE"
    ISOLATION_BLOCKED = "ISOLATION_BLOCKED"
    PRECAUTION_TAKEN = "PRECAUTION_TAKEN"
    PRECAUTION_ENDED = "PRECAUTION_ENDED"
    ISOLATION_INTENDED = "ISOLATION_INTENDED"
    RENEWAL_INTENDED = "RENEWAL_INTENDED"
    MAINTENANCE_INTENDED = "MAINTENANCE_INTENDED"
    MAINTENANCE_VERIFIED = "MAINTENANCE_VERIFIED"
    MAINTENANCE_ENDED = "MAINTENANCE_ENDED"
    POD_RELEASED = "POD_RELEASED"
    POD_EVICTED = "POD_EVICTED"
    RESTORATION_INTENDED = "RESTORATION_INTENDED"
    ACTION_APPLIED = "ACTION_APPLIED"
    ACTION_REFUSED = "ACTION_REFUSED"
    ACTION_UNKNOWN = "ACTION_UNKNOWN"
    ISOLATION_VERIFIED = "ISOLATION_VERIFIED"
    RENEWAL_VERIFIED = "RENEWAL_VERIFIED"
    RESTORATION_VERIFIED = "RESTORATION_VERIFIED"
    ISOLATION_FAILED = "ISOLATION_FAILED"
    RENEWAL_FAILED = "RENEWAL_FAILED"
    ACTION_ABANDONED = "ACTION_ABANDONED"
    ISOLATION_EXPIRED = "ISOLATION_EXPIRED"
    ISOLATION_JUDGED = "ISOLATION_JUDGED"
    LEFT_IN_ENDED = "LEFT_IN_ENDED"
    NODE_TAKEN_OVER = "NODE_TAKEN_OVER"
    NODE_HANDED_BACK = "NODE_HANDED_BACK"
    ISOLATION_REQUESTED = "ISOLATION_REQUESTED"
    ISOLATION_REQUEST_ENDED = "ISOLATION_REQUEST_ENDED"
    ZONE_SHIFT_STARTED = "ZONE_SHIFT_STARTED"
    ZONE_SHIFT_ENDED = "ZONE_SHIFT_ENDED"
    HOST_FOUND_BAD = "HOST_FOUND_BAD"
    CORDON_REQUESTED = "CORDON_REQUESTED"
    CORDON_INTENDED = "CORDON_INTENDED"
    CORDON_VERIFIED = "CORDON_VERIFIED"
    HOST_CLEARED = "HOST_CLEARED"
    ACTIONS_SETTLED = "ACTIONS_SETTLED"
    PROBATION_ADVANCED = "PROBATION_ADVANCED"
    NODE_READMITTED = "NODE_READMITTED"
    OFFENCE_FORGIVEN = "OFFENCE_FORGIVEN"
    NODE_LEFT = "NODE_LEFT"
    NODE_RETIRED = "NODE_RETIRED"
    RETIREMENT_ENDED = "RETIREMENT_ENDED"
    NODE_FORGOTTEN = "NODE_FORGOTTEN"
    NODE_FLAPPING = "NODE_FLAPPING"
    FLAPPING_ENDED = "FLAPPING_ENDED"
    REPAIR_REQUESTED = "REPAIR_REQUESTED"
    REPAIR_BLOCKED = "REPAIR_BLOCKED"
    REPAIR_STARTED = "REPAIR_STARTED"
    REPAIR_PROGRAM_INTENDED = "REPAIR_PROGRAM_INTENDED"
    REPAIR_PROGRAM_ENDED = "REPAIR_PROGRAM_ENDED"
    REPAIR_TRIAL_BEGAN = "REPAIR_TRIAL_BEGAN"
    REPAIR_JUDGED = "REPAIR_JUDGED"
    REPAIR_ABANDONED = "REPAIR_ABANDONED"
    REPAIR_FAULT_ENDED = "REPAIR_FAULT_ENDED"
    REPAIRS_BEGAN = "REPAIRS_BEGAN"
    REPAIRS_ENDED = "REPAIRS_ENDED"
    TRIAL_STARTED = "TRIAL_STARTED"
    TRIAL_STEERED = "TRIAL_STEERED"
    TRIAL_APPLIED = "TRIAL_APPLIED"
    TRIAL_KEPT = "TRIAL_KEPT"
    ROLLBACK_INTENDED = "ROLLBACK_INTENDED"
    TRIAL_ROLLED_BACK = "TRIAL_ROLLED_BACK"
    ROLLBACK_FAILED = "ROLLBACK_FAILED"
    ROLLBACK_REPEATED = "ROLLBACK_REPEATED"
    ROLLBACK_COMPLETED = "ROLLBACK_COMPLETED"
    KPIS_VANISHED = "KPIS_VANISHED"
    SILENCE_REVIEWED = "SILENCE_REVIEWED"
    HEALING_UNDONE = "HEALING_UNDONE"
    HEALING_REVIEWED = "HEALING_REVIEWED"
    PARAMETERS_RESET = "PARAMETERS_RESET"
    HEALING_EXHAUSTED = "HEALING_EXHAUSTED"
    LIMITS_RECOVERED = "LIMITS_RECOVERED"
    LEDGER_REPLACED = "LEDGER_REPLACED"
    STORM_DETECTED = "STORM_DETECTED"
    SENSORS_DOUBTED = "SENSORS_DOUBTED"
    INVARIANT_BREACHED = "INVARIANT_BREACHED"
    SAFE_MODE_LEFT = "SAFE_MODE_LEFT"
    PAUSE_REQUESTED = "PAUSE_REQUESTED"
    PAUSED = "PAUSED"
    RESUMED = "RESUMED"
    SERVICE_PAUSED = "SERVICE_PAUSED"
    SERVICE_RESUMED = "SERVICE_RESUMED"
    DEPLOYMENT_STARTED = "DEPLOYMENT_STARTED"
    DEPLOYMENT_ENDED = "DEPLOYMENT_ENDED"
    SLOWNESS_ACCEPTED = "SLOWNESS_ACCEPTED"
    PROBLEM_OPENED = "PROBLEM_OPENED"
    PROBLEM_CHANGED = "PROBLEM_CHANGED"
    PROBLEM_ENDED = "PROBLEM_ENDED"
    COMMANDED = "COMMANDED"
    COMMAND_REFUSED = "COMMAND_REFUSED"
    REQUESTS_REFUSED = "REQUESTS_REFUSED"
    CONFIG_RELOADED = "CONFIG_RELOADED"
    NODE_EXEMPTED = "NODE_EXEMPTED"
    EXEMPTION_ENDED = "EXEMPTION_ENDED"
    PROPOSAL_DECIDED = "PROPOSAL_DECIDED"
    PROBE_INTENDED = "PROBE_INTENDED"
    PROBE_ENDED = "PROBE_ENDED"
    WINDOW_ENDED = "WINDOW_ENDED"
    PROPOSAL_WRITTEN = "PROPOSAL_WRITTEN"
    RUN_ENDED = "RUN_ENDED"
    STOPPED = "STOPPED"
    SNAPSHOT = "SNAPSHOT"


class Fields(TypedDict):
    """The data of an event whose kind is not known. `is_a` in `event_fields.py` gives access to its fields."""


@dataclass(frozen=True, slots=True)
class Event[F: Fields = Fields]:
    """One durable fact.

    Attributes:
        kind: what happened.
        at_s: plant time, s.
        data: the fields that `event_fields.py` declares for its kind, as JSON values; numbers are finite.
    """

    kind: EventKind
    at_s: float
    data: F = field(default_factory=lambda: cast("F", {}))

    @property
    def node(self) -> str:
        """The server that it names; "" if it names none."""
        return self._text("node") or ""

    @property
    def subject(self) -> str:
        """The server or the bad group that it names; "" if it names none."""
        return self._text("node") or self._text("subject") or ""

    @property
    def service(self) -> str | None:
        """The short name of the service that it names, which is "" for the only one; None if it names none."""
        return self._text("service")

    @property
    def key(self) -> str:
        """The idempotency key of its action or command; "" if it has none."""
        return self._text("key") or ""

    @property
    def by(self) -> str | None:
        """Who has decided it; None if it does not say."""
        return self._text("by")

    @property
    def reason(self) -> str | None:
        """Why it has happened; None if it does not say."""
        return self._text("reason")

    @property
    def stored(self) -> Mapping[str, object]:
        """Its data as a JSON object, for code that treats all fields alike."""
        return self.data

    def _text(self, name: str) -> str | None:
        return cast("str | None", self.stored.get(name))

    @property
    def is_echo(self) -> bool:
        """Whether it only repeats the event before it under another kind, for programs that wait for that kind.

        An action that has failed and will be retried gives `ACTION_ABANDONED`, and then such an `ISOLATION_FAILED`.
        """
        return self.kind is EventKind.ISOLATION_FAILED and bool(self.stored.get("is_retried"))

    def canonical(self) -> bytes:
        """The one byte form that is hashed: sorted keys, no spaces, UTF-8, shortest floats.

        Raises:
            ValueError: a number is NaN or infinite, which JSON cannot carry.
        """
        if not math.isfinite(self.at_s):
            raise ValueError(f"expected a finite event time, got {self.at_s}")
        body = {"kind": self.kind.value, "at_s": self.at_s, "data": self.data}
        return json.dumps(body, sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode()


class Phase(StrEnum):
    """The phase of the controller.

    Dashboards and alerts store the numbers, so a number is never reused, and a new phase takes a new one.

    Attributes:
        number: the permanent number of the state.
        meaning: a short description.
    """

    number: int
    meaning: str

    IDLE = "IDLE", 0, "nothing governed yet"
    PHASE_I = "PHASE_I", 1, "core initialisation"
    PHASE_II = "PHASE_II", 2, "ledger integrity and entropy burn"
    PHASE_III = "PHASE_III", 3, "field security"
    GOVERNING = "GOVERNING", 4, "gravity-well daemon"
    ISOLATING = "ISOLATING", 5, "an isolation or re-admission is not yet verified"
    HEALING = "HEALING", 6, "a parameter trial or a repair is under way"
    PHASE_IV = "PHASE_IV", 7, "proposals and self-healing"
    SAFE_MODE = "SAFE_MODE", 8, "observes and alerts, but starts no action"
    PAUSED = "PAUSED", 9, "held by an operator"
    COHERENT_LOCK = "COHERENT_LOCK", 200, "all phases passed, KPIs within limits"
    CRITICAL_DISSONANCE = "CRITICAL_DISSONANCE", 500, "the run ended without coherent lock"

    def __new__(cls, name: str, number: int = 0, meaning: str = "") -> Self:
        """Create a phase whose value is its name."""
        phase = str.__new__(cls, name)
        phase._value_, phase.number, phase.meaning = name, number, meaning
        return phase

    @property
    def final(self) -> bool:
        """True where a run has ended."""
        return self in (Phase.COHERENT_LOCK, Phase.CRITICAL_DISSONANCE)


BEFORE_GOVERNING = (Phase.IDLE, Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III)  # nodes are not yet watched over
