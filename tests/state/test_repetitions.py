"""Faults that repeat are one finding, and faults at random times have no pattern."""

import random
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from state.journal.repetitions import Occurrence, Pattern, Symptom, find_repetitions

DAY, HOUR = 86_400, 3600
MONDAY = datetime(2026, 12, 7, tzinfo=UTC).timestamp()
BERLIN = ZoneInfo("Europe/Berlin")


def fault(since_s, length_s, subject="web3", symptom=Symptom.SLOW, **fields):
    return Occurrence(subject, "shop", symptom, MONDAY + since_s, MONDAY + since_s + length_s, **fields)


def texts(faults, after_s=60, zone=None):
    offset = zone and (lambda unix_s: datetime.fromtimestamp(unix_s, zone).utcoffset().total_seconds())
    return [item.text for item in find_repetitions(faults, max(item.until_s for item in faults) + after_s, offset)]


def nightly(days, start_s=2 * HOUR, length_s=1800, **fields):
    return [fault(day * DAY + start_s + day % 3 * 9, length_s, **fields) for day in days]


def leaving(count, **fields):
    return [
        fault(120 * number, 7.5, f"web{number}", Symptom.FAILING, has_left=True, **fields) for number in range(count)
    ]


EVERY_NIGHT = "web3 is slow every night from 02:00 to 02:30 UTC, {} times so far"
CASES = {
    "three nights": (nightly(range(3)), [EVERY_NIGHT.format(3)]),
    "two nights": (nightly(range(2)), []),
    "among other faults": ([*nightly(range(6)), fault(9 * HOUR, 60), fault(3.6 * DAY, 900)], [EVERY_NIGHT.format(6)]),
    "with relapses": (
        [*nightly(range(4), length_s=600), *nightly(range(4), 2 * HOUR + 800, 1000)],
        [EVERY_NIGHT.format(4)],
    ),
    "on workdays": (
        nightly([0, 1, 2, 3, 4, 7, 8], 12 * HOUR),
        ["web3 was slow on 7 of 9 days from 12:00 to 12:30 UTC"],
    ),
    "around midnight": (
        nightly(range(4), DAY - 10),
        ["web3 is slow every night from 00:00 to 00:30 UTC, 4 times so far"],
    ),
    "until a probation": (
        nightly(range(3), length_s=2450, ends_with_proof=True),
        ["web3 is slow every night from 02:00 UTC until 02:41 at the latest, 3 times so far"],
    ),
    "of changing length": (
        [fault(day * DAY + 2 * HOUR, 600 * (day + 1)) for day in range(3)],
        ["web3 is slow every night from 02:00 UTC for 10 min to 30 min, 3 times so far"],
    ),
    "weekly": (nightly([6, 13, 20]), ["web3 is slow every Sunday from 02:00 to 02:30 UTC, 3 times so far"]),
    "at changing servers": (
        [fault(day * DAY + 2 * HOUR, 1800, f"pod-{day}") for day in range(3)],
        ["a server of shop is slow every night from 02:00 to 02:30 UTC, 3 times so far"],
    ),
    "hourly": (
        [fault(hour * HOUR, 300) for hour in range(168)],
        ["web3 has been slow 168 times in 7 d, about every 1 h"],
    ),
    "often, long after a single fault": (
        [fault(start_s, 20, symptom=Symptom.FAILING) for start_s in (-3 * DAY, *(n * n * 12.38 for n in range(18)))],
        ["web3 has failed 18 times in 1 h"],
    ),
    "three times in a week": ([fault(start_s, 60) for start_s in (0, 1.3 * DAY, 5.8 * DAY)], []),
    "leaving": (leaving(40), ["40 servers failed in their last 8 s; drain them before they stop"]),
    "two that leave": (leaving(2), []),
    "replaced after long faults": (
        [fault(n * n * HOUR, 900, f"web{n}", has_left=True) for n in range(5)],
        [],
    ),
    "restarted in turn": (
        [fault(60 * number, 5, f"web{number}", Symptom.FAILING) for number in range(8)],
        ["8 servers failed for up to 5 s each, 8 times in 8 min, about every 1 min"],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_pattern_is_one_sentence(case):
    """It says only what holds for its faults."""
    faults, expected = CASES[case]
    assert texts(faults) == expected


def test_a_job_that_has_stopped_is_in_the_past():
    """A night without the fault contradicts "every night"."""
    (text,) = texts(nightly(range(3)), after_s=2 * DAY)
    assert text.startswith("web3 was slow on 3 nights in a row from 02:00 to 02:30 UTC, last at 2026-12-09")


@pytest.mark.parametrize(("job_zone", "hours"), [(BERLIN, "04:00 to 04:30 UTC+01:00"), (UTC, "04:00 to 04:30 UTC,")])
def test_a_job_keeps_its_hour_when_the_clocks_change(job_zone, hours):
    """It may follow local time or UTC."""
    starts_s = [datetime(2026, 10, day, 4, tzinfo=job_zone).timestamp() - MONDAY for day in range(22, 29)]
    (text,) = texts([fault(start_s, 1800) for start_s in starts_s], zone=BERLIN)
    assert f"every night from {hours}" in text
    assert "7 times" in text


@pytest.mark.parametrize("job_zone", ["Europe/Berlin", "America/Los_Angeles", "Australia/Sydney"])
@pytest.mark.parametrize("first_day", [(2026, 9, 26), (2026, 10, 17), (2027, 3, 6), (2027, 3, 20)], ids=str)
@pytest.mark.parametrize("period_days", [1, 7])
def test_a_job_in_another_zone_stays_one_pattern_when_its_clocks_change(job_zone, first_day, period_days):
    """IACE's machine runs in UTC. No night begins a new pattern, which would be reported again."""
    first = datetime(*first_day, 4, tzinfo=ZoneInfo(job_zone))
    days = range(-7 * period_days, 22, period_days)
    faults = [fault((first + timedelta(days=day)).timestamp() - MONDAY, 600) for day in days]
    for count in range(4, len(faults) + 1):
        (repetition,) = find_repetitions(faults[:count], faults[count - 1].until_s)
        assert len(repetition.occurrences) == count


def test_a_fault_an_hour_late_in_winter_is_no_repeat():
    """No clocks change then."""
    faults = [*nightly(range(5)), fault(5 * DAY + 3 * HOUR, 1800)]
    assert texts(faults) == [EVERY_NIGHT.format(5)]


def test_night_is_a_local_time():
    """02:00 UTC is midday in Sydney."""
    (text,) = texts(nightly(range(3)), zone=ZoneInfo("Australia/Sydney"))
    assert "every day from 13:00 to 13:30 UTC+11:00" in text


@pytest.mark.parametrize(("a_day", "days"), [(0.3, 28), (1, 3), (1, 28), (5, 7), (30, 7)])
def test_random_faults_have_no_schedule(a_day, days):
    """Of 300 servers, at most one shows a time or a rhythm. Up to one fault a day is not frequent either."""
    draw = random.Random(1)
    claims = 0
    for _ in range(300):
        faults = [fault(draw.uniform(0, days * DAY), 60) for _ in range(round(a_day * days))]
        repetitions = find_repetitions(faults, MONDAY + days * DAY)
        claims += any(
            a_day <= 1 or item.pattern is not Pattern.FREQUENT or "every" in item.text for item in repetitions
        )
    assert claims <= 1


def test_a_few_departures_among_many_faults_are_chance():
    """Where servers come and go, some faults end with a departure."""
    others = [fault(50 + 120 * number, 7.5, f"web{number}", Symptom.FAILING) for number in range(40)]
    assert Pattern.LEAVING not in {item.pattern for item in find_repetitions([*leaving(4), *others], MONDAY + DAY)}
