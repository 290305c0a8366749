"""The pictures of a run: kpis.png, its axes and its encoding."""

import io
import math

import numpy as np
import pytest
from PIL import Image

from controller.config.settings import Config, PlantSettings
from controller.views.report import chart
from controller.views.report.chart import Axis
from controller.views.report.plots import MARKS, PLOTTED, kpis_png, spans
from controller.views.report.run_record import KpiHistory
from controller.views.report.run_summary import limit_text
from metrics.kpi import CATALOGUE
from state.machine.event import Phase


def pixels(png):
    with Image.open(io.BytesIO(png)) as picture:
        return np.asarray(picture)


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


def test_the_font_has_every_character_in_use():
    """No character of a KPI, unit or label is missing in the font, for any kind of plant, bold or not."""
    kinds = [CATALOGUE, *(Config(plant=PlantSettings(kind=kind)).catalogue() for kind in ("embedded", "fleet"))]
    texts = {f"{kpi.name}{kpi.unit}{kpi.meaning}{limit_text(kpi)}" for catalogue in kinds for kpi in catalogue.values()}
    texts |= {mark.label for mark in MARKS.values()} | {"·λΔσ−≤≥äéßж"}
    for bold in (False, True):
        font = chart.font(9.0, bold=bold)
        missing = bytes(font.getmask("\uffff"))
        assert [sign for sign in set("".join(texts)) - {" "} if bytes(font.getmask(sign)) == missing] == []


def test_a_time_axis_has_round_times():
    """Unix time has labels at full minutes, hours or days, plant time at round seconds."""
    start_s = 1_766_200_000.0
    for span_s, step_s in ((45.0, 5), (86_400.0, 10_800), (7 * 86_400.0, 86_400), (30 * 86_400.0, 4 * 86_400)):
        ticks = chart.named_times(chart.time_axis(start_s, start_s + span_s, 0, 100))
        assert 2 <= len(ticks) <= 10
        assert {tick % step_s for tick in ticks} == {0.0}
    assert chart.named_times(chart.time_axis(0.0, 45.0, 0, 100)) == [5.0 * step for step in range(10)]


@pytest.mark.parametrize(
    ("low", "high", "intervals", "whole_numbers", "expected"),
    [
        (0.0, 570.0, 9, False, ["0", "100", "200", "300", "400", "500"]),
        (0.891, 0.976, 4, False, ["0.900", "0.925", "0.950", "0.975"]),
        (0.0, 1.15, 4, True, ["0", "1"]),
        (0.0, 11.5, 4, True, ["0", "5", "10"]),
        (-0.5, 0.5, 2, False, ["-0.5", "0.0", "0.5"]),
    ],
)
def test_an_axis_has_round_values(low, high, intervals, whole_numbers, expected):
    """There are no more than fit, whole numbers if requested, with equally many decimals."""
    axis = Axis(low, high, 0.0, 100.0)
    assert axis.labels(axis.ticks(intervals, whole_numbers=whole_numbers)) == expected


def test_a_logarithmic_axis_has_powers_of_ten():
    """Equal ratios are equal distances, and values without a logarithm are at the start."""
    axis = Axis(0.01, 100.0, 0.0, 100.0, logarithmic=True)
    assert axis.labels(axis.ticks(4)) == ["0.01", "1", "100"]
    assert [axis.at(value) for value in (0.0, 0.01, 1.0, 100.0)] == pytest.approx([0.0, 0.0, 50.0, 100.0])
    assert Axis(0.04, 0.09, 0.0, 100.0, logarithmic=True).ticks(4) == []
