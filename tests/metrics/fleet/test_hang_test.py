"""A server with few requests is not taken for one that hangs."""

import numpy as np
import pytest

from metrics.fleet.activity import ActivityEvidence
from metrics.observation import Activity, Count

SERVERS = ("sparse", "s1", "s2", "s3")


def proven_hangs(*, answers):
    """Whether a hang is ever proven of a server that gets a request just before every second reading."""
    evidence, group, is_proven, waiting = (
        ActivityEvidence(took_error_ms=512.0),
        np.zeros(len(SERVERS), np.int32),
        False,
        0.0,
    )
    for second in range(160):
        counts = np.zeros((len(Count), len(SERVERS)), np.float32)
        counts[[Count.STARTED, Count.ENDED, Count.ANSWERED]] = 5.0
        counts[Count.TOOK_MS] = 850.0
        if second >= 100:
            started, ended = float(second % 2 == 0), float(second % 2 == 1 and answers)
            waiting += started - ended
            counts[:, 0] = 0.0
            counts[[Count.STARTED, Count.WAITING], 0] = started, waiting
            counts[[Count.ENDED, Count.ANSWERED, Count.TOOK_MS], 0] = ended, ended, 170.0 * ended
        evidence.add(Activity(1000.0 + second, 1.0, SERVERS, counts), group)
        proven = next(signal.proven for signal in evidence.signals() if signal.is_waiting)
        is_proven |= proven is not None and proven.excess[0] > 1.0
    return is_proven


@pytest.mark.parametrize("answers", [True, False])
def test_requests_that_are_open_at_a_reading_prove_no_hang_if_they_are_answered(answers):
    """While all servers are slow, one on probation often has its only request open when the counters are read."""
    assert proven_hangs(answers=answers) == (not answers)
