"""The limits within which the sensors of a QECS cluster are believed; its assessment and its anomalies share them."""

COUNT_MAX = 1e15  # transactions in a tick; larger counts are invalid, and would dominate the sums
DISAGREEMENT_MAX = 0.03  # healthy sensors: at most .010, .026 under wash trading; corrupted ones: .1 to .3
GOOD_SENSORS_SHARE = 1.0 / 3.0  # of the sensors must work, so that the others can be left out
REPORT_NOISE = 0.05  # rad, of the phase that a good sensor reports
SENSOR_TAU_TICKS = 15.0
