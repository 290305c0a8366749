"""The streaming detector from its users' view: which rows raise alarms, and what it saves and restores."""

import io

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st
from hypothesis.extra.numpy import arrays

from metrics.anomaly.detector import ONSET_SCORE, VIEWS, WARMUP_ROWS, StateMismatchError, StreamingDetector, View
from testbed.repository import DATA

MINUTE_S = 60.0


def run(values, *, times=None, detector=None):
    """All scores of ``values`` (rows, series), one a minute unless ``times`` says otherwise."""
    values = np.asarray(values, float)
    detector = detector or StreamingDetector(values.shape[1])
    times = np.arange(len(values)) * MINUTE_S if times is None else times
    return [detector.update(t, row) for t, row in zip(times, values, strict=True)]


def column(scores, name, series=0):
    return np.array([getattr(score, name)[series] for score in scores])


def noise(rows, series=1, seed=3):
    return np.random.default_rng(seed).normal(100.0, 2.0, (rows, series))


@pytest.mark.parametrize("sign", [1.0, -1.0])
def test_a_spike_is_one_onset_with_its_reason(sign):
    """A single spike raises one onset in its row, with its view, its side and its beginning."""
    values = noise(600)
    values[500] += sign * 40.0
    scores = run(values)
    assert np.flatnonzero(column(scores, "onset")).tolist() == [500]
    spike = scores[500]
    assert spike.score[0] > 0.99
    assert sign * spike.distance[0] > 10.0
    assert sign * spike.deviation[0] > 5.0
    assert spike.since[0] == 500 * MINUTE_S
    assert spike.view[0] in VIEWS
    assert not spike.shift[0]


def test_noise_alarms_rarely():
    """Stationary Gaussian noise raises at most one false alarm in a thousand rows of a series."""
    scores = run(noise(2000, series=100))
    alarms = sum(int(s.onset.sum()) for s in scores)
    assert alarms <= 200


def test_the_unit_of_measurement_does_not_matter():
    """Milliseconds and seconds give the same scores."""
    values = noise(500)
    values[450] += 30.0
    seconds, milliseconds = run(values), run(values * 1000.0)
    np.testing.assert_allclose(column(seconds, "evidence"), column(milliseconds, "evidence"), rtol=1e-6, atol=1e-6)


def test_missing_values_teach_nothing():
    """Rows of NaN between the others change no later score, and score 0 themselves."""
    values = noise(400)
    values[390] += 30.0
    gappy = np.full((800, 1), np.nan)
    gappy[::2] = values
    times = np.arange(800) * MINUTE_S / 2
    complete, holed = run(values), run(gappy, times=times)
    for name in ("evidence", "news", "deviation", "distance", "onset"):
        assert column(holed, name)[::2].tolist() == column(complete, name).tolist()
        assert not column(holed, name)[1::2].any()
    assert not column(holed, "seen")[1::2].any()


def test_a_series_may_start_late():
    """A series that starts late warms up on its own rows, not on the common ones."""
    values = noise(600, series=2)
    values[:300, 1] = np.nan
    late = column(run(values), "evidence", 1)
    assert not late[: 300 + WARMUP_ROWS].any()
    alone = run(values[300:, [1]], times=np.arange(300, 600) * MINUTE_S)
    assert column(alone, "evidence").tolist() == late[300:].tolist()


def test_a_level_shift_alarms_once_and_becomes_normal():
    """A lasting step is one onset, is called a shift, fades, and its end is news again."""
    values = noise(1500, seed=5)
    values[600:1200] += 20.0
    scores = run(values)
    onsets = np.flatnonzero(column(scores, "onset"))
    assert 600 in onsets
    assert not [row for row in onsets if 605 < row < 1200]
    shift = column(scores, "shift")
    assert not shift[:630].any()
    assert shift[640:660].all()
    assert column(scores, "since")[650] == 600 * MINUTE_S
    assert column(scores, "score")[1000:1200].max() < ONSET_SCORE
    assert column(scores, "onset")[1200:1210].any()


def test_evidence_does_not_depend_on_news():
    """Without news everything else of a row is the same, also after a restart, in a fraction of the memory."""
    values = noise(400, series=2)
    values[300, 1] += 40.0
    first, second = StreamingDetector(2, news=False), StreamingDetector(2, news=False)
    scores = run(values[:350], detector=first)
    second.restore(first.state())
    scores += run(values[350:], times=np.arange(350, 400) * MINUTE_S, detector=second)
    for without, complete in zip(scores, run(values), strict=True):
        for name in ("evidence", "view", "distance", "deviation", "since", "shift", "seen"):
            np.testing.assert_array_equal(getattr(without, name), getattr(complete, name))
        assert not without.score.any()
        assert not without.onset.any()
    sizes = [sum(array.nbytes for array in detector.state().values()) for detector in (first, StreamingDetector(2))]
    assert sizes[0] < sizes[1] / 4


def test_an_event_that_grows_alarms_once():
    """Rising rows each exceed the strongest before, and only the first of them is an alarm within ten rows."""
    values = noise(600)
    values[500:506, 0] += 20.0 * np.arange(1, 7)
    assert np.flatnonzero(column(run(values), "onset")).tolist() == [500]


@pytest.mark.parametrize(("row", "value", "is_news"), [(650, 150.0, False), (1500, 160.0, True)])
def test_a_spike_is_news_unless_a_recent_one_was_as_strong(row, value, is_news):
    """The second spike always has a high score, and raises an alarm once the first is forgotten."""
    values = noise(1600)
    values[600] = 160.0
    values[row] = value
    scores = run(values)
    assert column(scores, "onset")[600]
    assert column(scores, "score")[row] > ONSET_SCORE
    assert column(scores, "onset")[row] == is_news


def test_what_looks_like_the_past_needs_to_be_stronger():
    """A moderate spike raises an alarm in series without earlier ones, and rarely if weaker ones are usual."""
    values = noise(1401, series=40, seed=11)
    values[400:1300:12, 20:] += 14.0
    values[1400] += 16.0
    onset = run(values)[1400].onset
    assert onset[:20].all()
    assert onset[20:].mean() < 0.4


def test_a_daily_peak_is_habit_and_its_absence_is_not():
    """A peak at the same hour of every day stops alarming; a day without it raises an alarm."""
    rng = np.random.default_rng(9)
    rows_a_day, days = 288, 14
    day = np.zeros(rows_a_day)
    day[120:180] = 50.0
    values = (np.tile(day, days) + rng.normal(10.0, 1.0, rows_a_day * days))[:, None]
    absent = 12 * rows_a_day + 120
    values[absent : absent + 60] -= 50.0
    scores = run(values, times=np.arange(len(values)) * 300.0)
    onset = column(scores, "onset")
    assert onset[8 * rows_a_day : absent].sum() <= 2
    first = absent + int(np.argmax(onset[absent : absent + 60]))
    assert onset[first]
    assert View(scores[first].view[0]) in {View.DAY, View.WEEK}
    assert scores[first].distance[0] < 0.0


def test_rounding_errors_do_not_alarm():
    """A constant whose last digits vary raises no alarm."""
    values = np.full((500, 1), 0.3)
    values[::7] += 1e-15
    values[400] -= 2e-15
    assert not column(run(values), "onset").any()


def test_restart_continues_bit_for_bit():
    """A detector restored from a saved file continues exactly like the saved one."""
    values = noise(900, series=4)
    values[700, 1] += 50.0
    values[640:660, 2] = np.nan
    first = StreamingDetector(4)
    run(values[:650], detector=first)
    file = io.BytesIO()
    np.savez(file, **first.state())
    file.seek(0)
    second = StreamingDetector(4)
    with np.load(file) as saved:
        second.restore(saved)
    times = np.arange(650, 900) * MINUTE_S
    for restored, original in zip(
        run(values[650:], times=times, detector=first), run(values[650:], times=times, detector=second), strict=True
    ):
        for name in restored.__slots__:
            assert getattr(restored, name).tobytes() == getattr(original, name).tobytes()
    for name, array in first.state().items():
        assert array.tobytes() == second.state()[name].tobytes()


def without_rows(state):
    return {name: array for name, array in state.items() if name != "rows"}


@pytest.mark.parametrize(
    ("state", "field"),
    [
        (StreamingDetector(3).state(), "rows"),
        (without_rows(StreamingDetector(2).state()), "rows"),
        (StreamingDetector(2).state() | {"mood": np.zeros(2)}, "mood"),
    ],
)
def test_a_state_that_does_not_fit_is_refused(state, field):
    """Other series, or missing or additional arrays, are refused by name, and nothing is changed."""
    detector = StreamingDetector(2)
    run(noise(100, series=2), detector=detector)
    state_before = detector.state()
    with pytest.raises(StateMismatchError) as caught:
        detector.restore(state)
    assert caught.value.field == field
    for name, array in detector.state().items():
        assert array.tobytes() == state_before[name].tobytes()


@pytest.mark.parametrize("release", ["6d8effc", "b90c078"])
def test_the_state_of_an_earlier_release_begins_afresh(release):
    """What an earlier release saved of two series is accepted, and what follows raises no false alarm."""
    detector = StreamingDetector(2)
    with np.load(DATA / f"detector-{release}.npz") as saved:
        assert saved["rows"].tolist() == [400.0, 400.0]
        detector.restore(saved)
        with pytest.raises(StateMismatchError):
            StreamingDetector(3).restore(saved)
    values = noise(400, series=2, seed=4)
    values[300, 1] += 40.0
    onsets = np.array([scores.onset for scores in run(values, detector=detector)])
    assert np.argwhere(onsets).tolist() == [[300, 1]]


@pytest.mark.parametrize(("t", "x"), [(0.0, np.zeros(3)), (np.zeros(3), np.zeros(2)), (0.0, np.zeros((1, 2)))])
def test_rows_of_another_shape_are_refused(t, x):
    """A row that does not fit the number of series raises ValueError."""
    with pytest.raises(ValueError, match="expected values of shape"):
        StreamingDetector(2).update(t, x)


@settings(max_examples=30, deadline=None)
@given(arrays(float, (120, 2), elements=st.floats(width=64, allow_nan=True, allow_infinity=True)))
def test_any_input_gives_finite_scores(values):
    """Whatever floats arrive, scores stay finite, in range and without warnings."""
    for score in run(values):
        assert ((score.score >= 0.0) & (score.score <= 1.0)).all()
        assert np.isfinite(score.evidence).all()
        assert np.isfinite(score.deviation).all()
        assert ((score.news == 0.0) | (score.news == score.score)).all()
