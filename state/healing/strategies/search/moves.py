"""Defines what a decision of the search rests on, and what it gives."""

from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import NamedTuple

from metrics.parameters import Parameters
from state.healing.declarations import Role, Tunable
from state.healing.strategies.search.blocks import Block, Blocks
from state.healing.strategies.search.objective import Comparison, Objective

# Probabilities by the model.
SURE = 0.95
LIKELY = 0.75
DOUBTFUL = 0.6


class Reason(StrEnum):
    """Why the search takes a step."""

    REMEDY = "these values have helped before"
    RESCUE = "these values usually end such a fault"
    LOOK = "it may be better"
    CHEAPER = "the limits may hold with less change, or at a lower price"
    ROOM = "a KPI is close to its limit"
    CHECK = "a step back shows whether the parameter is the cause"
    BASE = "the best setting so far"
    WORSE = "the system does worse than it did with your values"
    NOT_HELPING = "nothing shows that the change still helps"


KNOWN_WAYS = (Reason.REMEDY, Reason.RESCUE)  # their values become the base without a look, and need no check
RETREATS = (Reason.ROOM, Reason.WORSE, Reason.NOT_HELPING)  # so do those of a step towards the owner's values


class Move(NamedTuple):
    """A step of the search."""

    setting: Parameters
    reason: Reason


class Permissions(NamedTuple):
    """What the search may do now.

    Attributes:
        home: the owner's values.
        axes: the parameters that it may move away from those.
        may_look: whether it may try new values for a broken limit.
        may_relax: whether it may try cheaper values while the limits hold.
        needs_budget: False if only a slow KPI is outside its limit, which a brief look cannot harm.
        rescue: a step that the kind of system knows for its present state, in which looks would show nothing.
    """

    home: Parameters
    axes: Sequence[Tunable]
    may_set: Callable[[Parameters], bool]
    may_look: bool
    may_relax: bool
    needs_budget: bool = True
    rescue: Parameters | None = None


class Evidence(NamedTuple):
    """What is known after a block.

    Attributes:
        tried: the base first, then the owner's values and all others that the model has.
        delay_s: the time after which a step has probably shown.
    """

    blocks: Blocks
    objective: Objective
    tried: Comparison
    delay_s: float

    @property
    def block(self) -> Block:
        """The latest one."""
        return self.blocks.history[-1]

    @property
    def base(self) -> Parameters:
        """The setting at which the search rests."""
        return self.tried.settings[0]

    @property
    def is_slow_look(self) -> bool:
        """Whether a slow parameter differs from the base. Such a look cannot soon be repeated, so it lasts longer."""
        slow = (axis.name for axis in self.objective.space.axes if axis.role is Role.SLOW)
        return any(self.blocks.present[name] != self.base[name] for name in slow)
