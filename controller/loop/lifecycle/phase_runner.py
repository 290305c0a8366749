"""Runs the phases of a daemon over one connection."""

import logging
from dataclasses import dataclass, replace

from controller.loop.lifecycle import cleanup
from controller.loop.loop import Loop, ProcessedTick
from controller.loop.phases.checks import CHECKED_PHASES, can_go_on_unchecked
from controller.loop.phases.follower import Follower
from controller.loop.phases.session import Session, Ticking
from controller.loop.system_kind import SystemKind
from metrics.errors import PlantError
from state.exit_codes import CheckResult, CheckStatus, PhaseResult
from state.governor_inputs import PhaseEnded, ProbeEnded
from state.machine.event import Phase

_log = logging.getLogger(f"iace.{__name__}")


@dataclass(slots=True)
class PhaseRunner:
    """The phases and governing over one connection, until the plant is lost or the daemon stops.

    The assessor, the loop and the checks in progress belong to the connection; the durable state and the stores do not.
    """

    session: Session  # shared by the phases
    system: SystemKind  # has their checks
    follower: Follower
    checks: Ticking[None] | None = None  # the checks in progress; None while none may run

    @property
    def loop(self) -> Loop:
        """The loop of the connection."""
        return self.session.loop

    def advance(self, tick: ProcessedTick) -> None:
        """Continue the checks after a tick; an operator's pause aborts those of a phase."""
        self.follower.advance(self.session, tick)
        if self.loop.governor.state.pause is not None:
            self.abandon()
            return
        if self.checks is None:
            self.checks = self._run_checks()
            next(self.checks)
        phase = self.loop.governor.state.phase
        try:
            self.checks.send(tick)
        except PlantError as error:
            # The plant answers ticks but not this check, so only the phase has failed.
            self.abandon()
            if phase in CHECKED_PHASES:
                check = CheckResult("plant.answers", CheckStatus.ERROR, str(error))
                self._end_phase(PhaseResult(phase, (check,), self.loop.now_s, self.loop.now_s))

    def abandon(self) -> None:
        """Abort the checks in progress, and undo their changes; they are repeated from the start later."""
        if self.checks is not None:
            self.checks.close()
            self.checks = None
        self.undo_probes()

    def undo_tests(self) -> None:
        """Undo the changes of tests before a shutdown; a dry run undoes nothing.

        The end of a trial is not journaled here: the next start repeats the rollback, and verifies it.
        """
        self.abandon()
        session = self.session
        state = self.loop.governor.state
        if state.open_trials and not session.dry_run:
            name = f"{session.run_id}/stop-{state.open_trials[0].number}"
            for text in cleanup.Cleanup(session.plant, state.epoch, name).undo_tests(state).messages:
                session.console.say(text)

    def undo_probes(self) -> None:
        """Undo open probes; a failed step is repeated at the next tick. A dry run undoes nothing."""
        session = self.session
        state = self.loop.governor.state
        if session.dry_run or not state.probes:
            return
        undone = cleanup.Cleanup(session.plant, state.epoch, f"{session.run_id}/undo").undo_probes(state)
        for text in undone.messages:
            session.console.say(text)
        if undone.complete:
            for probe in list(state.probes):
                self.loop.submit(ProbeEnded(probe, {"undone": list(undone.messages)}))

    def _run_checks(self) -> Ticking[None]:
        """The checks of the current phase; there are none while governing."""
        while True:
            phase = self.loop.governor.state.phase
            checks = self.system.phases(self.follower).get(phase)
            if checks is None:
                yield
                continue
            self.session.console.phase_started(phase)
            # Each attempt has its own keys, so that the plant does not mistake it for a repetition of the previous one.
            attempt = replace(self.session, run_id=f"{self.session.run_id}/{self.loop.journal_tip[0]}")
            self._end_phase((yield from checks(attempt)))

    def _end_phase(self, result: PhaseResult) -> None:
        self.session.record.phases.append(result)
        self.session.console.phase_ended(result)
        goes_on_unchecked = can_go_on_unchecked(result, self.system.essential_checks)
        if goes_on_unchecked:
            self.session.console.say("IACE goes on without these checks; `iace status` shows what is still missing")
        self.loop.submit(PhaseEnded(result, goes_on_unchecked))
        self.follower.phase_ended(result)
        phase = self.loop.governor.state.phase
        if phase is Phase.GOVERNING:
            self.session.console.phase_started(phase)
        _log.info("%s has ended: %s", result.phase, result.verdict)
