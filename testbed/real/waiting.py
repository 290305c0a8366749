"""Waits for other threads and processes."""

import time

PATIENCE_S = 120.0  # a machine that is busier than this is broken
PAUSE_MIN_S = 0.01
PAUSE_MAX_S = 0.1


def until(reached, situation=lambda: "no details", patience_s=PATIENCE_S):
    """Wait until `reached` returns something true, and return it; a failure describes the `situation`."""
    ends_s = time.monotonic() + patience_s
    while True:
        asked_s = time.monotonic()
        if result := reached():
            return result
        now_s = time.monotonic()
        assert now_s < ends_s, f"not reached within {patience_s:g} s: {situation()}"
        # Asking takes processor time from the other side, so it gets a tenth of the time.
        time.sleep(min(max(9.0 * (now_s - asked_s), PAUSE_MIN_S), PAUSE_MAX_S))


def sent(outbox):
    """Wait until an outbox has nothing left to send, or fails."""
    until(lambda: outbox.failure or not outbox.accounts().buffered)
