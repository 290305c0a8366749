"""The rows of the dashboards' first screens; tests/dashboards/test_story.py has what they say."""

from metrics.export.snapshot import Durations, ExportSnapshot, ProblemSample, StatusRow, Urgency

REPORTED = (ProblemSample("IaceOutage", "api", "api", "", "api: all 2 servers fail", "Look"),)


def verdicts(**fields):
    none = Durations((1.0,), (0, 0), 0.0)
    return ExportSnapshot("GOVERNING", (), none, none, **{"plant_up": True, "problems_open": 0} | fields).verdict


def test_a_problem_that_is_still_reported_but_over_is_only_watched():
    """An alert lasts for minutes after its cause, in which nobody has to hurry."""
    row = StatusRow("IaceOutage", "api", "api: all 2 servers fail", "Look", Urgency.NOW, 0.0)
    assert verdicts(problems=REPORTED, statuses=(row,)) == {"": 0, "api": 3}
    assert verdicts(problems=REPORTED) == {"": 0, "api": 1}


def test_neither_a_blind_controller_nor_a_standby_gives_an_all_clear():
    assert verdicts(plant_up=False) == {"": 4}
    assert verdicts(problems_open=None) == {}
