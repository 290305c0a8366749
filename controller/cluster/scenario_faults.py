"""Injects the faults of a scenario into a run."""

import math
from typing import cast

from controller.cluster.plants.embedded import PlannedFault
from controller.loop.phases.session import Session
from controller.loop.scenario import PlannedFaults, Scenario
from controller.runtime.plant import Plant
from metrics import errors
from state.governor_inputs import ProbeEnded, ProbeIntended
from state.machine.event import Phase


class ScenarioFaults(PlannedFaults):
    """The faults of one scenario, injected at the planned ticks of each phase; without a scenario it does nothing.

    They are injected into `plant` directly, also in a dry run: faults of a virtual plant are not actions of the
    controller.
    """

    def __init__(self, session: Session, scenario: Scenario | None, plant: Plant) -> None:
        self._session = session
        self._plant = plant
        self._planned = list(scenario.faults) if scenario is not None else []
        self._injected: dict[str, float] = {}  # by name, the ticks that each fault still lasts
        self._phase = Phase.IDLE
        self._ticks = 0

    def begin(self, phase: Phase) -> None:
        """Begin a phase."""
        self._phase = phase
        self._ticks = -1
        self.tick()

    def tick(self) -> None:
        """Inject the faults that are planned for this tick."""
        self._ticks += 1
        for name in list(self._injected):
            self._injected[name] -= 1
            if self._injected[name] < 0:  # the plant has ended it itself
                del self._injected[name]
                self._session.loop.submit(ProbeEnded(f"scenario/{name}", {"result": "ended"}))
        for planned in [fault for fault in self._planned if fault.phase == self._phase]:
            if planned.after_ticks <= self._ticks:
                self._planned.remove(planned)
                self._inject(planned)

    def end(self) -> None:
        """End all active faults; if the plant refuses, the fault has ended already."""
        for name in self._injected:
            try:
                self._plant.clear(name, key=self._key(name, "end"), epoch=self._epoch)
                result = "ended"
            except errors.PlantError as error:
                result = f"not ended: {error}"
            self._session.loop.submit(ProbeEnded(f"scenario/{name}", {"result": result}))
        self._injected.clear()

    def _inject(self, planned: PlannedFault) -> None:
        name = str(planned.fault["id"])
        self._session.loop.submit(ProbeIntended(f"scenario/{name}", {"clear": name}))
        try:
            try:
                self._plant.inject(planned.fault, key=self._key(name, "begin"), epoch=self._epoch)
            except errors.PlantRefusedError:  # a run that was killed may have left it
                self._plant.clear(name, key=self._key(name, "clear"), epoch=self._epoch)
                self._plant.inject(planned.fault, key=self._key(name, "again"), epoch=self._epoch)
        except errors.PlantRefusedError as refused:
            self._session.loop.submit(ProbeEnded(f"scenario/{name}", {"result": f"refused: {refused.reason}"}))
            raise errors.BadDataError(
                f"the scenario cannot be run on this plant: {name}: {refused.reason}"
            ) from refused
        self._injected[name] = cast("int", planned.fault.get("duration_ticks")) or math.inf

    def _key(self, name: str, step: str) -> str:
        return f"{self._session.run_id}/scenario-{name}-{step}"

    @property
    def _epoch(self) -> int:
        return self._session.loop.governor.state.epoch
