"""The pictures of a run: kpis.png, its axes and its encoding."""

import io
import math

import numpy as np
from PIL import Image

from controller.views.report import chart
from controller.views.report.plots import MARKS, PLOTTED, kpis_png, spans
from controller.views.report.run_record import KpiHistory
from metrics.kpi import CATALOGUE
from state.machine.event import Phase


def pixels(png):
    with Image.open(io.BytesIO(png)) as picture:
        return np.asarray(picture.convert("RGB"))


def test_the_picture_shows_isolations_and_trials(healthy_run, eventful_run):
    """Their colours are in the picture of an eventful run only."""

    def has(picture, colour):
        return bool(np.any(np.all(picture == [int(colour[i : i + 2], 16) for i in (1, 3, 5)], axis=-1)))

    quiet, eventful = pixels(kpis_png(healthy_run)), pixels(kpis_png(eventful_run))
    assert quiet.shape[1] == eventful.shape[1] == 1210
    isolated = next(mark.colour for mark in MARKS.values() if mark.label == "isolated")
    assert has(eventful, isolated)
    assert not has(quiet, isolated)


def test_harm_gets_a_row_only_in_a_run_with_a_bad_node(healthy_run, eventful_run):
    def grows(record):
        height = len(pixels(kpis_png(record)))
        record.history.harm = [2.0] * len(record.history.plant_time_s)
        return len(pixels(kpis_png(record))) > height

    assert (grows(healthy_run), grows(eventful_run)) == (False, True)


def test_a_run_with_a_bad_server_is_not_green(healthy_run, eventful_run):
    """A successful run has a green title only if no bad node was isolated; test faults do not count."""

    def has_green_title(record):
        title = pixels(kpis_png(record))[: chart.DPI // 2].astype(int)
        return bool(np.any(title[..., 1] - title[..., 0] > 60))

    assert healthy_run.outcome.coherent
    assert has_green_title(healthy_run)
    eventful_run.outcome = healthy_run.outcome
    assert not has_green_title(eventful_run)


def test_a_run_with_little_data_has_a_picture(healthy_run):
    """No history, a single tick and unknown values are drawn without an error."""
    healthy_run.history = KpiHistory()
    assert kpis_png(healthy_run).startswith(b"\x89PNG")
    healthy_run.history = KpiHistory([0.0], [Phase.PHASE_I], {name: [math.nan] for name in PLOTTED})
    assert kpis_png(healthy_run).startswith(b"\x89PNG")


def test_extreme_values_and_unusual_names_are_drawn(healthy_run):
    """A peak of many times the limit, zeros on a logarithmic axis, and a scenario name that looks like mathematics."""
    healthy_run.history.values["action_cost"] = [0.0, 50.0] * 280
    healthy_run.scenario = "$x_{"
    healthy_run.outcome = None
    assert kpis_png(healthy_run).startswith(b"\x89PNG")


def test_the_plotted_kpis_are_in_the_catalogue():
    """Every plotted KPI exists, and every one with a limit is plotted."""
    assert set(PLOTTED) <= set(CATALOGUE)
    assert {name for name, kpi in CATALOGUE.items() if kpi.limit is not None} <= set(PLOTTED)


def test_spans_are_the_states_in_order():
    """Consecutive ticks in one state are one span, which ends at the start of the next."""
    history = KpiHistory([0.0, 1.0, 2.0, 3.0], [Phase.IDLE, Phase.PHASE_I, Phase.PHASE_I, Phase.GOVERNING])
    assert list(spans(history)) == [(Phase.IDLE, 0.0, 1.0), (Phase.PHASE_I, 1.0, 3.0), (Phase.GOVERNING, 3.0, 3.0)]
