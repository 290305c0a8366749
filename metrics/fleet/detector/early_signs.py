"""Finds the servers that seem to have just begun a large fault, so that they can get fewer requests until the proof."""

import numpy as np

from metrics.fleet.detector.detector import Detector
from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.scores import AGAINST_OWN_PAST, AGAINST_PEERS, SUSPECT_NATS
from metrics.small_arrays import has_any

SUDDEN_SHARE = 0.3  # of the requests: the smallest fault of which a single reading gives an early sign
SIGN_BAD_MIN = 2.5  # bad requests of an early sign
SOON_S = 6.0  # within which its evidence must have come, and its proof may follow


def early_signs(detector: Detector, *, may_stall: bool) -> dict[int, Symptom]:
    """The servers with such a sign in the latest interval. Where servers `may_stall`, late requests are none."""
    if not (has_any(detector.is_suspect) or has_any(detector.latest_nats >= SUSPECT_NATS)):
        return {}
    hypotheses = detector.hypotheses
    scores = detector.scores
    symptom = hypotheses.symptom[:, None]
    is_slow = symptom == Symptom.SLOW
    # A recent suspicion of any size counts if the latest interval speaks for the largest fault with that symptom.
    is_soon = np.maximum(scores.age_s[AGAINST_OWN_PAST], scores.needed_s[AGAINST_OWN_PAST] * is_slow) < SOON_S
    has_same_symptom = symptom == hypotheses.symptom
    is_suspect = has_same_symptom @ (detector.is_suspect & is_soon)
    has_sign = is_suspect & (detector.latest_nats > 0.0) & hypotheses.is_largest[:, None] & (symptom != Symptom.REFUSED)
    # A single interval counts if it has many errors or late requests.
    is_sudden = np.isin(symptom, (Symptom.ERRORS, Symptom.LATE)) & (hypotheses.size >= SUDDEN_SHARE)
    has_sign |= is_sudden & (detector.latest_nats >= SUSPECT_NATS)

    has_sign &= (scores.bad[AGAINST_PEERS] >= SIGN_BAD_MIN) | is_slow
    if may_stall:
        has_sign &= symptom != Symptom.LATE
    signs: dict[int, Symptom] = {}
    for hypothesis, server in reversed(np.argwhere(has_sign).tolist()):  # the first hypothesis of a server counts
        signs[server] = Symptom(hypotheses.symptom[hypothesis])
    return signs
