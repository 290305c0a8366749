"""Finds the periods of series from the peaks in their spectra.

A peak counts if it has many times the median power of the bins around it, since coloured noise has a sloping spectrum
and no peak. A period must last at least five rows, and repeat at least four times.
"""

import numpy as np

from metrics.observation import Floats

BINS_AROUND = 15  # bins on either side, whose median is the background of a bin
PROMINENCE = 25.0  # power over that median of a peak; white noise exceeds it in about one spectrum of 10^5
CYCLES_MIN = 4
PERIOD_MIN = 5  # rows
SAME = 0.02  # relative difference up to which two periods count as the same
HARMONIC = 0.04  # relative difference up to which one counts as a multiple of another


def strongest_periods(rows: Floats, most: int) -> Floats:
    """float64[K, most], the periods in rows of the finite values float64[T, K]; NaN in unused places."""
    periods = np.full((rows.shape[1], most), np.nan)
    if len(rows) <= 2 * BINS_AROUND:
        return periods
    power = _spectrum(rows)
    prominence = power / _surroundings(power)
    prominence[:CYCLES_MIN] = prominence[len(rows) // PERIOD_MIN :] = 0.0
    for k in np.flatnonzero((prominence > PROMINENCE).any(axis=0)):
        periods[k] = padded(_peaks(power[:, k], prominence[:, k], len(rows), most), most)
    return periods


def is_multiple(long: float, short: float) -> bool:
    """Whether one period is a whole multiple of the other, or the same."""
    ratio = long / short
    return ratio > 1.0 - SAME and abs(ratio / max(round(ratio), 1) - 1.0) < HARMONIC


def padded(periods: Floats | list[float], size: int) -> Floats:
    """float64[size], the first periods, and NaN in the remaining places."""
    row = np.full(size, np.nan)
    row[: len(periods[:size])] = periods[:size]
    return row


def _spectrum(rows: Floats) -> Floats:
    """float64[T/2 + 1, K], power of detrended and tapered rows."""
    time = np.linspace(-1.0, 1.0, len(rows))[:, np.newaxis]
    rest = rows - rows.mean(axis=0)
    rest -= time * (time * rest).sum(axis=0) / (time**2).sum()
    spread = rest.std(axis=0)
    rest /= np.where(spread > 0.0, spread, 1.0)
    # An outlier has a flat spectrum that hides peaks. A sine reaches only 1.4 standard deviations and is not clipped.
    np.clip(rest, -3.0, 3.0, out=rest)
    windowed = rest * np.hanning(len(rows))[:, np.newaxis]
    spectrum = np.fft.rfft(windowed, axis=0)
    power: Floats = np.abs(spectrum) ** 2
    return power


def _surroundings(power: Floats) -> Floats:
    """Median of the bins around each bin, the same shape, positive."""
    mirrored = np.pad(power, ((BINS_AROUND, BINS_AROUND), (0, 0)), mode="reflect")
    windows = np.lib.stride_tricks.sliding_window_view(mirrored, 2 * BINS_AROUND + 1, axis=0)
    floor = 1e-12 * power.sum(axis=0) + 1e-300
    around: Floats = np.maximum(np.median(windows, axis=-1), floor)
    return around


def _peaks(power: Floats, prominence: Floats, rows: int, most: int) -> Floats:
    """Periods in values of the strongest prominent peaks of one spectrum, none a harmonic of another."""
    periods: list[float] = []
    for peak in np.argsort(power)[::-1]:
        if len(periods) == most:
            break
        is_peak = prominence[peak] > PROMINENCE and power[peak] >= max(power[peak - 1], power[peak + 1])
        if not is_peak:
            continue
        # The vertex of a parabola through the logarithms of three bins, which fits the main lobe of a Hann window.
        left, top, right = np.log(power[peak - 1 : peak + 2] + 1e-300)
        shift = 0.5 * (left - right) / min(left - 2.0 * top + right, -1e-12)
        period = rows / (peak + float(np.clip(shift, -0.5, 0.5)))
        # A signal with periods of 12 h and 24 h has a period of 24 h: of multiples only the longest is kept.
        family = [p for p in periods if is_multiple(period, p) or is_multiple(p, period)]
        periods = [p for p in periods if p not in family] + [max([period, *family])]
    return np.array(periods)
