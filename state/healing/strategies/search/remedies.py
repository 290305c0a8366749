"""Remembers the values that have healed each limit, so that they are the first step when it breaks again."""

from collections.abc import Iterable, Sequence

from metrics.parameters import Parameters
from state.healing.declarations import Role, Tunable
from state.healing.strategies.search.space import towards
from state.journal.records import RemediesByKpi


class Remedies:
    """The remedies of one system.

    Attributes:
        by_kpi: as the journal keeps them.
        last_healthy: the latest setting that has held all limits for a while, until it has been tried again.
    """

    def __init__(self) -> None:
        self.by_kpi: RemediesByKpi = {}
        self.last_healthy: Parameters | None = None
        self._is_used = False  # since the limits last held

    def learn(self, kpis: Iterable[str], setting: Parameters, home: Parameters) -> None:
        """Remember that a setting has helped these KPIs, where the owner had the values of `home`."""
        changes = {name: [home[name], value] for name, value in setting.items() if value != home[name]}
        self.by_kpi = self.by_kpi | dict.fromkeys(kpis, changes)
        self.note_use()

    def healed_by(self, setting: Parameters) -> list[str]:
        """The KPIs whose remedy this setting is."""
        return [
            kpi
            for kpi, changes in self.by_kpi.items()
            if all(setting.get(name) == healed for name, (_, healed) in changes.items())
        ]

    def forget(self, kpis: Iterable[str]) -> None:
        """Drop the remedies that no longer help these KPIs."""
        self.by_kpi = {kpi: changes for kpi, changes in self.by_kpi.items() if kpi not in kpis}

    def recall(
        self, broken: Sequence[str], present: Parameters, home: Parameters, axes: Iterable[Tunable]
    ) -> Parameters | None:
        """The first step for these broken limits; None if there is none, or if it was taken.

        What was saved on a parameter is given back. A remedy does not replace a value that a person has chosen since.
        """
        if self._is_used or not broken:
            return None
        saved = (axis.name for axis in axes if (present[axis.name] - home[axis.name]) * axis.prefer > 0)
        setting = present | home.only([*saved])
        for kpi in broken:
            changes = self.by_kpi.get(kpi, {})
            setting |= {name: healed for name, (usual, healed) in changes.items() if home.get(name) == usual}
        return None if setting == present else setting

    def way_back(self, present: Parameters, axes: Iterable[Tunable]) -> Parameters | None:
        """The values with which the limits last held, if they have been changed since; a slow one moves by a step."""
        healthy = self.last_healthy or present
        values = {
            axis.name: towards(axis, present[axis.name], axis.clamped(healthy[axis.name]), axis.steps_max)
            if axis.role is Role.SLOW
            else axis.clamped(healthy[axis.name])
            for axis in axes
            if healthy.get(axis.name, present[axis.name]) != present[axis.name]
        }
        return present | values if values else None

    def note_use(self) -> None:
        """Note that the broken limits have had their remedy."""
        self._is_used = True
        self.last_healthy = None

    def rearm(self) -> None:
        """Let the next broken limit have its remedy."""
        self._is_used = False
