"""Finds the servers that seem to have just begun a large fault, so that they can get fewer requests until the proof."""

import numpy as np

from metrics.fleet.detector.detector import Detector
from metrics.fleet.detector.interval import Symptom
from metrics.fleet.detector.scores import SUSPECT_NATS

SUDDEN_SHARE = 0.3  # of the requests: the smallest fault of which a single reading gives an early sign
SIGN_BAD_MIN = 2.5  # bad requests of an early sign
SOON_S = 6.0  # within which its evidence must have come, and its proof may follow


def early_signs(detector: Detector, *, may_stall: bool) -> dict[int, Symptom]:
    """The servers with such a sign in the latest interval. Where servers `may_stall`, late requests are none."""
    hypotheses, scores = detector.hypotheses, detector.scores
    symptom = hypotheses.symptom[:, None]
    is_soon = np.maximum(scores.age_s[1], scores.needed_s[1] * (symptom == Symptom.SLOW)) < SOON_S
    is_suspect = (symptom == hypotheses.symptom) @ (detector.is_suspect & is_soon)
    has_sign = is_suspect & (detector.evidence > 0.0) & hypotheses.is_largest[:, None] & (symptom != Symptom.REFUSED)
    is_sudden = np.isin(symptom, (Symptom.ERRORS, Symptom.LATE)) & (hypotheses.size >= SUDDEN_SHARE)
    has_sign |= is_sudden & (detector.evidence >= SUSPECT_NATS)
    has_sign &= (scores.counts[1, 0] >= SIGN_BAD_MIN) | (symptom == Symptom.SLOW)
    has_sign &= ~(may_stall & (symptom == Symptom.LATE))
    return {server: Symptom(symptom[row, 0]) for row, server in np.argwhere(has_sign).tolist()[::-1]}
