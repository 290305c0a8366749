"""Governs a server that has only KPIs and parameters with a daemon's governor, in virtual time and without any I/O."""

from __future__ import annotations

from typing import Protocol

from metrics.assessment import PERSISTENCE_TICKS, Assessment
from metrics.kpi import CATALOGUE, Persistence
from metrics.observation import Capability, Parameters
from state.action import ApplyParameters, Reply
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor import Governor, GovernorSettings
from state.governor_inputs import Assessed, PhaseEnded, Replied, Restarted, Started, Stimulus
from state.healing import HealingPolicy
from state.journal.journal import restored
from state.machine.event import Event, EventKind, Phase
from state.nodes.isolation import IsolationPolicy

CAPABILITIES = frozenset({Capability.PARAMETERS})


class Server(Protocol):
    """A server without nodes."""

    parameters: Parameters

    def step(self) -> dict[str, float]:
        """Advance by one tick, and return the KPIs."""


class GovernedKpis:
    """A server under a daemon that has passed the first three phases.

    Attributes:
        events: all of them so far.
        kpis, settings: what the server has published in each tick, and its parameters then.
    """

    def __init__(self, server: Server, healing: HealingPolicy | None = None) -> None:
        self.server = server
        self.events: list[Event] = []
        self.kpis: list[dict[str, float]] = []
        self.settings: list[Parameters] = []
        self._policies = GovernorSettings(IsolationPolicy(), healing or HealingPolicy(preventive=False), daemon=True)
        self._persistence = {name: Persistence(kpi, PERSISTENCE_TICKS) for name, kpi in CATALOGUE.items()}
        self.governor = Governor(self._policies)
        self.submit(Started(1, CAPABILITIES, {}))
        for phase in (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III):
            self.submit(PhaseEnded(PhaseResult(phase, (CheckResult("assumed", CheckStatus.PASSED, "assumed"),))))

    def run(self, ticks: int) -> None:
        """Govern for so many ticks."""
        for _ in range(ticks):
            self.kpis.append(self.server.step())
            self.settings.append(self.server.parameters)
            verdicts = {name: self._persistence[name].update(value) for name, value in self.kpis[-1].items()}
            tick = len(self.kpis)
            self.submit(Assessed(Assessment(tick, tick, tick, verdicts, None, None, None), self.server.parameters))

    def restart(self) -> None:
        """Replace the governor by one that knows only the journal, as after a crash."""
        state = restored(self.governor.state.as_plain(), daemon=True)
        self.governor = Governor(self._policies, state)
        self.submit(Restarted(epoch=state.epoch + 1, capabilities=CAPABILITIES, received_s=len(self.kpis), facts={}))

    def of_kind(self, kind: EventKind) -> list[Event]:
        """The events of one kind."""
        return [event for event in self.events if event.kind is kind]

    def submit(self, stimulus: Stimulus) -> None:
        """Let the governor decide, and carry its decision out."""
        now_s = float(len(self.kpis))
        decision = self.governor.step(stimulus, now_s)
        self.events += decision.events
        for action in decision.actions:
            assert isinstance(action, ApplyParameters)
            self.server.parameters = action.applied_to(self.server.parameters)
            self.submit(Replied(action.key, Reply.APPLIED, "", now_s))
