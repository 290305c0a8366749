"""Defines the record in which every source reports a server that is worse than its peers.

An *excuse* is a reason why that may be no fault, such as a cold cache. `excused_signals.py` applies the excuses.
"""

from typing import NamedTuple

from metrics.excuses import EXCUSED, Excuse, Excused
from metrics.observation import NodeId


class Difference(NamedTuple):
    """A server is proven to be worse than its peers.

    Attributes:
        node: the server.
        signal: the kind of signal that shows it, as by `excused_signals.kind_of`; or the name of a gauge.
        excused: why that may be no fault; None if it is one.
    """

    node: NodeId
    signal: str
    excused: Excused | None

    @classmethod
    def of(cls, node: NodeId, signal: str, excuse: Excuse | None) -> Difference:
        """Return a difference with the usual sentence for its excuse."""
        return cls(node, signal, None if excuse is None else EXCUSED[excuse])
