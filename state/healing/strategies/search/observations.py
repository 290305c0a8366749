"""Says in words what a search has tried and seen, for the message with which it gives up."""

from state.healing.declarations import Tunable
from state.healing.strategies.search.moves import LIKELY
from state.healing.strategies.search.objective import MARGIN, Objective
from state.healing.strategies.search.search import Search


def observations(search: Search) -> str:
    """One clause for each parameter, about the KPI that is furthest outside its limit; "" without a model."""
    if search.evidence is None:
        return ""
    objective = search.evidence.objective
    return "; ".join(filter(None, (_observation(search, objective, axis) for axis in search.space.axes)))


def _observation(search: Search, objective: Objective, axis: Tunable) -> str:
    name, base = axis.name, search.base
    values = sorted({setting[name] for setting in objective.posterior.model.settings} | {base[name]})
    if len(values) == 1:
        return ""
    comparison = objective.compare(base, *(base | {name: value} for value in values))
    medians = comparison.medians
    kpi = int(medians[:, 0].argmax())
    label = _label(search, kpi)
    levels = comparison.levels[kpi]
    is_better = (levels < levels[:, :1]).mean(axis=0) >= LIKELY
    is_worse = (levels > levels[:, :1]).mean(axis=0) >= LIKELY
    for index in is_better.nonzero()[0]:
        if len(broken := ((medians[:, 0] <= 0.0) & (medians[:, index] > 0.0)).nonzero()[0]):
            value, other = comparison.settings[index][name], _label(search, int(broken[0]))
            return f"{name} = {value:g} would help {label}, but break the limit of {other}"
    tried = f"{name} from {values[0]:g} to {values[-1]:g}"
    if abs(medians[kpi] - medians[kpi, 0]).max() < MARGIN / 3.0:
        return f"{tried} has hardly moved {label}"
    if base[name] in (axis.low, axis.high) and is_worse[1:].all():
        return f"{label} still improves at the end of the range of {name}, {base[name]:g}"
    return f"of {tried}, no value is proven better than {base[name]:g}"


def _label(search: Search, kpi: int) -> str:
    return search.targets[kpi].label or search.targets[kpi].name
