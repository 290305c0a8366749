"""A balancer that is down or hangs delays no other."""

import threading
import time

import pytest

from controller.fleet.balancers import fan_out
from metrics.errors import PlantRefusedError, PlantUnavailableError
from testbed.real.waiting import until


def test_a_hanging_balancer_is_only_probed_until_it_answers(monkeypatch):
    """It is named meanwhile, and is asked again afterwards."""
    monkeypatch.setattr(fan_out, "SLOW_FAILURE_S", -1.0)
    is_back = threading.Event()
    balancers = fan_out.FanOut(lambda *_: is_back.wait(60))
    questions = []

    def ask(name, _deadline):
        questions.append(name)
        if name == "north" and not is_back.is_set():
            raise PlantUnavailableError("no answer in time")

    def answering():
        return list(balancers.ask_each(["north", "south"], ask, time.monotonic() + 60))

    assert [answering() for _ in range(3)] == [["south"]] * 3
    assert (questions.count("north"), list(balancers.errors)) == (1, ["north"])
    is_back.set()
    until(lambda: answering() == ["north", "south"])
    assert balancers.errors == {}


def test_without_any_answer_the_error_is_raised():
    """It keeps its kind, which decides the exit code."""

    def refuse(*_):
        raise PlantRefusedError("a connection", "Permission denied")

    with pytest.raises(PlantRefusedError):
        fan_out.FanOut(refuse).ask_each(["north", "south"], refuse, time.monotonic() + 60)
