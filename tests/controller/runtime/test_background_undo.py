"""The background process tries a rollback for as long as the system may come back, and no longer."""

import socket

import pytest

from controller.cluster import left_trial
from controller.runtime import readmission_process
from controller.runtime.readmission_process import GIVE_UP_S, GONE_S, RETRY_S, Undo
from metrics.errors import PlantUnavailableError


@pytest.fixture
def left(tmp_path, monkeypatch):
    """The message about an open trial at a port of the test's, at which nothing listens."""
    monkeypatch.setattr(readmission_process, "_log", lambda _: None)
    (tmp_path / left_trial.FILE).touch()
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield {
            "plant": {"kind": "http", "url": f"http://127.0.0.1:{reserved.getsockname()[1]}", "connect_s": 0.05},
            "kpis": ["wait_ms"],
            "trial": {"key": "k", "epoch": 1, "previous": {"pool": 5}, "own": [{"pool": 7}], "is_applied": True},
            "file": str(tmp_path / left_trial.FILE),
            "function": "controller.cluster.left_trial:roll_back_left",
            "patience_s": 15.0,
        }


def lifetime_s(left):
    undo, now_s = Undo(left, 0.0), 0.0
    while undo.returns:
        now_s = undo.next_s
        undo.step(now_s)
    return now_s


def test_it_gives_up_on_an_address_at_which_nothing_listens(left):
    """It first waits as long as a restart may take."""
    assert lifetime_s(left) == 15.0 + GONE_S


def test_it_tries_once_without_its_data_directory(left, tmp_path):
    (tmp_path / left_trial.FILE).unlink()
    assert lifetime_s(left) == 15.0


@pytest.mark.parametrize(("failures", "expected_s"), [(200, 200 * RETRY_S), (10_000, GIVE_UP_S)])
def test_a_system_that_fails_is_asked_for_an_hour(left, monkeypatch, failures, expected_s):
    """The values on trial may be the cause of its errors."""
    errors = [PlantUnavailableError("HTTP 503")] * failures

    def roll_back(*_):
        if errors:
            raise errors.pop()
        return {}

    monkeypatch.setattr(left_trial, "roll_back_left", roll_back)
    assert lifetime_s(left) == 15.0 + expected_s
