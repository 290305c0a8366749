"""Has the terms that the daemon shares with the proposals."""

from metrics.errors import IaceError

# How a proposal is carried out.
TRIAL = "trial"
RELOAD = "reload"
MANUAL = "people"


class ProposalFailedError(IaceError):
    """The proposals could not be written: Phase IV has failed; free space or give permission, then run again."""
