"""Finds the servers that seem to have just begun a large fault, so that they can get fewer requests until the proof.

The rule is a heuristic on the detector's CUSUM scores. A server has an early sign in two cases:

- It became suspect within seconds, and the latest interval supports the largest fault with that symptom.
- The latest interval alone has enough errors or late requests to make it suspect.
"""

import numpy as np

from metrics.fleet.detector.detector import Detector
from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.scores import AGAINST_OWN_PAST, AGAINST_PEERS, SUSPECT_NATS
from metrics.small_arrays import has_any

SUDDEN_SHARE = 0.3  # the smallest fault, as a share of requests, for which one interval can give a sign
SIGN_BAD_MIN = 2.5  # the fewest bad requests for a sign, except for `Symptom.SLOW`
SOON_S = 6.0  # the evidence must be younger than this, and a proof of slowness must not need longer


def early_signs(detector: Detector, *, may_stall: bool) -> dict[int, Symptom]:
    """Return the symptom of each server with an early sign. If servers `may_stall`, late requests are ignored."""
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
