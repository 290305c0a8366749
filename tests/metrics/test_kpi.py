"""The KPI catalogue: names, limits and what a value means."""

import math
import shutil
from contextlib import closing

import pytest

from metrics.kpi import CATALOGUE, KpiStatus, Limit, Side, with_limits
from metrics.parameters import PARAMETER_BOUNDS, Parameters
from metrics.store.rollups import Point
from metrics.store.sqlite import SqliteStore
from metrics.time_text import age, date_time, date_time_and_age, duration, duration_s, unix_time
from state.journal.journal import Journal


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("coherence", 0.90, KpiStatus.HEALTHY),
        ("coherence", 0.899, KpiStatus.WARNING),
        ("coherence", 0.849, KpiStatus.CRITICAL),
        ("gas", 0.949, KpiStatus.WARNING),
        ("gas", 0.899, KpiStatus.CRITICAL),
        ("rsi", 0.0, KpiStatus.WARNING),
        ("action_cost", 0.05, KpiStatus.HEALTHY),
        ("action_cost", 0.051, KpiStatus.WARNING),
        ("action_cost", 0.101, KpiStatus.CRITICAL),
        ("delta_entropy", 0.0021, KpiStatus.WARNING),
        ("coherence", math.nan, KpiStatus.UNKNOWN),
        ("action_cost", math.inf, KpiStatus.UNKNOWN),
    ],
)
def test_status(name, value, expected):
    """A value on the limit is healthy, outside it is not, and a value that is not finite is unknown."""
    limit = CATALOGUE[name].limit
    assert limit is not None
    assert limit.status(value) is expected


def test_with_limits_replaces_only_what_is_asked_for():
    """Overriding one limit keeps the side, the other limit, the other KPIs and the catalogue itself."""
    catalogue = with_limits({"coherence": {"healthy": 0.92}})
    assert catalogue["coherence"].limit == Limit(Side.AT_LEAST, 0.92, 0.85)
    assert catalogue["gas"] is CATALOGUE["gas"]
    assert CATALOGUE["coherence"].limit == Limit(Side.AT_LEAST, 0.90, 0.85)


@pytest.mark.parametrize("name", ["nonsense", "supply"])
def test_with_limits_refuses_what_has_no_limit(name):
    """An unknown KPI, or one without a limit, cannot get one."""
    with pytest.raises(KeyError):
        with_limits({name: {"healthy": 1.0}})


def test_a_limit_reads_as_people_write_it():
    """Reasons and reports show a limit by its sign and numbers."""
    assert str(CATALOGUE["coherence"].limit) == "≥ 0.9, critical 0.85"
    assert str(CATALOGUE["delta_lambda"].limit) == "≤ 0.01"


def test_parameters_survive_a_round_trip():
    """Parameters parse from what they print, and their defaults are within their bounds."""
    parameters = Parameters(lambda1=0.4, lambda2=0.3, alpha=0.9, action_cost_limit=0.06)
    assert Parameters.of(parameters.as_dict()) == parameters
    assert all(low <= Parameters().as_dict()[name] <= high for name, (low, high) in PARAMETER_BOUNDS.items())


NOON = 1_769_860_800.0  # 2026-01-31 12:00:00Z


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.25, "0.25 s"),
        (5.0, "5 s"),
        (45.0, "45 s"),
        (90.0, "1 min 30 s"),
        (1800.0, "30 min"),
        (5400.0, "1 h 30 min"),
        (2 * 86_400.0, "2 d"),
        (90_061.0, "1 d 1 h 1 min 1 s"),
    ],
)
def test_a_duration_is_written_in_units_of_people_and_read_again(seconds, text):
    """Whatever is printed as a duration can be typed as one."""
    assert duration(seconds) == text
    assert duration_s(text) == seconds


@pytest.mark.parametrize(
    ("away_s", "text"),
    [
        (0.3, "now"),
        (7.0, "7 s ago"),
        (200.0, "3 min 20 s ago"),
        (754.0, "13 min ago"),
        (5 * 3600.0 + 62, "5 h 1 min ago"),
        (14.4 * 3600, "14 h ago"),
        (-1500.0, "in 25 min"),
        (-3599.9, "in 1 h"),
    ],
)
def test_an_age_is_as_fine_as_it_helps(away_s, text):
    """Seconds matter for minutes, and not for hours."""
    assert age(NOON - away_s, NOON) == text


def test_a_moment_names_its_zone():
    """The text includes the time zone, and is never later than the time itself."""
    assert date_time(NOON + 0.9) == "2026-01-31 12:00:00Z"
    assert date_time_and_age(NOON - 60, NOON) == "2026-01-31 11:59:00Z (1 min ago)"
    assert [date_time(wrong) for wrong in (math.nan, math.inf, 1e300)] == ["nan s", "inf s", "1e+300 s"]


@pytest.mark.parametrize(
    "text",
    [
        date_time(NOON),
        date_time_and_age(NOON, NOON + 754),
        "2026-01-31T12:00:00.000+00:00",
        "2026-01-31T12:00Z",
        "2026-01-31 12:00",
        "2026-01-31 12:00:00 UTC",
        "2026-01-31 13:30:00+01:30",
        "1769860800",
    ],
)
def test_every_moment_that_is_printed_can_be_typed(text):
    """Text, JSON and seconds are all taken, with the age or without it."""
    assert unix_time(text) == NOON


@pytest.mark.parametrize(
    ("text", "away_s"),
    [
        ("now", 0),
        ("3 min 20 s ago", -200),
        ("in 25 min", 1500),
        ("12:00:00Z", 0),
        ("12:00:01Z", 1 - 86_400),
        ("11:59", -60),
    ],
)
def test_what_is_told_from_now_is_read_from_now(text, away_s):
    """An age counts from now, and a time of day is the latest one."""
    assert unix_time(text, NOON) == NOON + away_s


@pytest.mark.parametrize("text", ["", "noon", "12:00:00Z", "now", "2026-13-01", "2026-01-31T", "31.01.2026", "x ago"])
def test_what_is_no_moment_is_refused(text):
    """Anything else is refused with an example of what is meant."""
    with pytest.raises(ValueError, match="is not a time: write it like 2026-01-31T12:00:00Z"):
        unix_time(text)


def test_what_a_daemon_closes_keeps_the_space_of_its_log(tmp_path):
    """The logs stay on the disk, also when a reader closes the file last; the data is in the file itself."""
    journal, store = Journal(tmp_path / "journal.db"), SqliteStore(tmp_path / "telemetry.db", keep_log=True)
    journal.reserve()
    journal.note("run_name", "first")
    store.write([Point("kpi", 1, 2.0)])
    for file in (journal, store, Journal(journal.path, read_only=True), SqliteStore(tmp_path / "telemetry.db")):
        file.close()
    for name in ("journal.db", "telemetry.db"):
        assert (tmp_path / f"{name}-wal").stat().st_size > 0
        (tmp_path / "copy").mkdir(exist_ok=True)
        shutil.copy(tmp_path / name, tmp_path / "copy")
    with closing(Journal(tmp_path / "copy" / "journal.db")) as copy:
        assert copy.noted("run_name") == "first"
    with closing(SqliteStore(tmp_path / "copy" / "telemetry.db")) as copy:
        assert copy.latest("kpi").value == 2.0


def test_the_files_of_a_run_leave_no_log(tmp_path):
    """They are not opened for writing again, and many runs would fill the disk."""
    for file in (Journal(tmp_path / "journal.db"), SqliteStore(tmp_path / "telemetry.db")):
        file.close()
    assert not list(tmp_path.glob("*-wal"))
