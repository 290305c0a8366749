"""Says what the detector's excuses mean in a backtest, for tables and logs alike."""

from metrics.excuses import EXCUSED, Excuse, Excused


def is_fault(excuse: Excuse | None) -> bool:
    """Whether a proven difference is reported. A server is not at fault because its peers have become quicker."""
    return excuse is not Excuse.OVERTAKEN


def accepted(excuse: Excuse | None) -> Excused | None:
    """The excuse that keeps a server in service, or None.

    A backtest accepts those that the daemon accepts, except one: a server that is slower from the first row on may have
    become so before the recording began.
    """
    return None if excuse is None or excuse is Excuse.ALWAYS_SLOWER else EXCUSED[excuse]
