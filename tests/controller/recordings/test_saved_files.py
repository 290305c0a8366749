"""Files as programs and people save them give the same measurements, and the same bad server.

saved_files.toml has a template for each file. `<t>…</t>` is repeated for each time, `<back>…</back>` the same with the
newest first, and `<n>…</n>` for each server; `<n,>` puts commas in between. `$NAME` is one of `fields`, and `$(%F)` is
the time in that format. A tilde ends a name, as in `$v~ms`.
"""

import re
import tomllib
from datetime import UTC, datetime
from functools import cache
from pathlib import Path

import numpy as np
import pytest

from controller.backtest import recorded_fleet
from controller.config.settings import Config
from controller.replay.fleet import would_be_isolated

NODES = tuple(f"web-{number}" for number in range(1, 7))
TIMES_S = [1796284800 + 60 * row for row in range(30)]  # from 2026-12-03 08:00:00Z
VALUES, OTHER_VALUES = np.random.default_rng(1).uniform(19.0, 22.0, (2, len(TIMES_S), len(NODES))).round(2)
VALUES[15:, 3] += 60.0
GROUPS = tomllib.loads(Path(__file__).with_name("saved_files.toml").read_text(encoding="utf-8"))
TEMPLATES = {f"{group}: {name}": text for group, templates in GROUPS.items() for name, text in templates.items()}
LOOP = re.compile(r"<(t|back|n)(,?)>(.*?)</\1>", re.DOTALL)
FIELD = re.compile(r"\$\((.*?)\)|\$([a-z]+)~?")


@cache
def fields(row, column):
    """What a template may use of one server at one time."""
    value, at_s = VALUES[row, column], TIMES_S[row]
    return {
        "node": NODES[column],
        "i": column + 1,
        "row": row * len(NODES) + column,
        "s": at_s,
        "iso": f"{datetime.fromtimestamp(at_s, UTC):%FT%TZ}",
        "days": f"{at_s / 86400 + 25569:.8f}",
        "v": f"{value:.2f}",
        "w": f"{OTHER_VALUES[row, column]:.2f}",
        "comma": f"{value:.2f}".replace(".", ","),
        "e": f"{value:.10e}",
        "ecomma": f"{value:.10e}".replace(".", ","),
        "count": round(100 * value),
        "sum": f"{VALUES[row].sum():.2f}",
        "total": round(100 * VALUES[: row + 1, column].sum()),
        "requests": 60_000 * (row + 1) + row % 3,
    }


def filled(template, row=0, column=0):
    """The text of a file."""

    def repeat(loop):
        places = [(row, own) for own in range(len(NODES))]
        if loop[1] != "n":
            places = [(own, column) for own in range(len(TIMES_S))][:: -1 if loop[1] == "back" else 1]
        return loop[2].join(filled(loop[3], *place) for place in places)

    def replace(field):
        if field[1]:
            return datetime.fromtimestamp(TIMES_S[row], UTC).strftime(field[1])
        return str(fields(row, column)[field[2]])

    return FIELD.sub(replace, LOOP.sub(repeat, template))


def has_metric(recording, expected):
    """Whether a metric has these values in any unit; a counter has none in the first row."""
    ratios = recording.values[1 : len(TIMES_S)] / expected[1:, :, None]
    return np.isclose(ratios, ratios[0, 0]).all(axis=(0, 1)).any()


@pytest.fixture(scope="module")
def decided():
    """Returns what a backtest of a recording does to which servers; equal recordings share one backtest."""
    results = {}
    config = Config()

    def backtest(recording):
        arrays = (recording.times_s - TIMES_S[0], recording.values)
        names = (recording.metrics, recording.services, recording.only_service, recording.by_status, recording.totals)
        key = (repr(names), *(array.round(2).tobytes() for array in arrays))
        if key not in results:
            outcomes, _, _ = recorded_fleet.judge(recording, {"default": config}, reference_g=1.5)
            refused = {refusal["subject"]: refusal["guard"] for refusal in outcomes[0]["withheld"]}
            results[key] = refused | dict.fromkeys(would_be_isolated(outcomes[0]), "isolated")
        return results[key]

    return backtest


@pytest.mark.parametrize("name", TEMPLATES)
def test_saved_file_is_read_correctly(read, decided, name):
    """The servers, times and values are right without any option, and only the bad server is isolated.

    HAProxy's statistics have requests without their durations here, so the room of the peers is unknown.
    """
    recording = read(filled(TEMPLATES[name]))
    assert recording.nodes == NODES
    np.testing.assert_allclose(recording.times_s[: len(TIMES_S)], TIMES_S, rtol=0, atol=0.01)
    assert has_metric(recording, VALUES)
    assert "$w" not in TEMPLATES[name] or has_metric(recording, OTHER_VALUES)
    assert decided(recording) == {"web-4": "capacity_unknown" if "$requests" in TEMPLATES[name] else "isolated"}
