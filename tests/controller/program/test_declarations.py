"""Parameters are declared as their programs know them, and a bad declaration is refused with its line."""

import re
from contextlib import nullcontext

import pytest

from controller.config import loader
from controller.config.pace import paced
from controller.config.policies import healing_policy
from controller.readers.prometheus.query_parts import QueryParts
from metrics.errors import ConfigInvalidError
from metrics.notation import Notation
from state.healing.strategies.search.space import moved
from testbed.recipes.stack import RECIPES

HEAD = """[plant]
kind = "program"
url = "http://prometheus.invalid"
[kpi.wait]
query = "max(wait)"
side = "at_most"
healthy = 1
[parameters."pool.size-max"]
"""
SETTER = 'set = { file = "/etc/app.conf", line = "size = {value}" }'


def load(tmp_path, text):
    (tmp_path / "iace.toml").write_text(text)
    return loader.load(tmp_path / "iace.toml", environ={})


@pytest.mark.parametrize(
    ("declared", "written", "value", "argument"),
    [
        (["64MB", "1GB"], "1gb", 2**30, "1024MB"),
        (["64MB", "1GB"], "1536 kB", 1536 * 1024, "1536kB"),
        (["64mb", "1gb"], "100000001", 100_000_001, "100000001"),
        (["64MiB", "4GiB"], "128Mi", 2**27, "134217728"),
        (["512m", "4g"], "1G", 2**30, "1024m"),
        (["30s", "5m"], "2m", 120, "120s"),
        (["1s", "1h"], "1500ms", 1.5, "1500ms"),
        (["100ms", "2s"], "0.7", 0.7, "700ms"),
        ([1.0, 8.0], "2.5", 2.5, "2.5"),
    ],
)
def test_a_value_is_written_back_exactly(declared, written, value, argument):
    notation = Notation.of(declared)
    assert (notation.value(written), notation.argument(value)) == (value, argument)
    assert notation.value(argument) == value


@pytest.mark.parametrize(
    ("values", "start", "texts"),
    [
        ('min = "64MB"\nmax = "1GB"\ngranularity = "32MB"', "100MB", ["96MB", "128MB"]),
        ("min = 0\nmax = 1\ngranularity = 0.1", 0.3, ["0.2", "0.4"]),
        ("choices = [16, 2, 4, 8]", 4, ["2", "8"]),
        ('choices = ["64MB", "256MB", "1GB"]', "1GB", ["256MB", "1024MB"]),
        ('choices = ["low", "medium", "high"]', "MEDIUM", ["low", "high"]),
    ],
)
def test_the_smallest_step_reaches_the_next_allowed_value(tmp_path, values, start, texts):
    [axis] = healing_policy(load(tmp_path, f"{HEAD}{values}\n{SETTER}")).parameters
    value = axis.notation.value(start)
    assert not axis.problem(value)
    assert [axis.notation.text(moved(axis, value, steps)) for steps in (-0.01, 0.01)] == texts


@pytest.mark.parametrize(
    ("text", "line", "problem"),
    [
        (f'min = "1MB"\nmax = "30s"\n{SETTER}', 10, "the same kind of unit"),
        (f'min = "lots"\nmax = "1GB"\n{SETTER}', 9, "expected a number"),
        (f'min = 64\nmax = "1GB"\n{SETTER}', 8, "a unit with each value"),
        (f"min = true\nmax = 3\n{SETTER}", 9, "should be a number"),
        (f"min = 1\nmax = 9\ngranularity = 2\n{SETTER}", 8, "multiples"),
        (f"choices = [2, 2]\n{SETTER}", 9, "each of them once"),
        (f"choices = [2, 4]\nmin = 1\n{SETTER}", 8, "choices replace"),
        ("choices = [2, 4]", 8, "needs a way to be set"),
        ('choices = [2, 4]\nset = { command = ["set", "{value}"] }', 8, "must read your value"),
        ('choices = [2, 4]\nset = { command = ["set"] }', 10, "expected {value}"),
        ('choices = [2, 4]\nset = { command = "set --password secret" }', 10, "there is no shell"),
        ('choices = [2, 4]\nset = { file = "app.conf", line = "{value}" }', 10, "full path"),
        ('choices = [2, 4]\nset = { file = "/app.conf" }', 10, "a line with one {value}"),
        (f'choices = ["a", "b"]\n{SETTER}\nget = {{ query = "mode" }}', 11, "cannot give a word"),
    ],
)
def test_a_bad_declaration_is_refused_with_its_line(tmp_path, text, line, problem):
    with pytest.raises(ConfigInvalidError) as refusal:
        load(tmp_path, HEAD + text)
    [message] = refusal.value.problems
    assert problem in message
    assert message.endswith(f"line {line})")
    assert "secret" not in message


@pytest.mark.parametrize("recipe", sorted(RECIPES.glob("*.toml")), ids=lambda path: path.stem)
def test_a_recipe_is_valid_and_short(recipe):
    assert loader.load(recipe, environ={}).is_program
    assert len(recipe.read_text().splitlines()) <= 30


@pytest.mark.parametrize(
    ("query", "selectors", "window_s"),
    [
        ("sum without (a) (rate(x[5m])) / on (b) group_left (c) y offset 1h", ["x", "y"], 300),
        ("max_over_time(job:errors:rate1m[10m:1m]) > 1e3", ["job:errors:rate1m"], 600),
        ("max_over_time(avg_over_time(rate(x[30s])[2m:])[5m:10s]) / rate(y[6m])", ["x", "y"], 450),
        ("rate(x[{{ 5m }}])", ["x"], 0),
        ("rate(x[2*1m])", ["x"], 120),
        ("rate(x[1m] offset 30s)", ["x"], 90),
        ("rate(x[1m]) / avg_over_time(rate(x[1m])[1h:] offset 1d) or (order_total)", ["x", "order_total"], 60),
        ("avg_over_time(irate(x[30s])[2m:]) # not y[1h]", ["x"], 150),
        ('label_replace({"a.b", c="}[1d]"}, "d", "e", "f", "g")', ['{"a.b",c="}[1d]"}'], 0),
    ],
)
def test_the_window_and_the_series_of_a_query_are_found(query, selectors, window_s):
    parts = QueryParts.of(query)
    assert (list(map(str, parts.selectors)), parts.window_s) == (selectors, window_s)


def test_defaults_follow_the_scrapes_and_settings_stay(tmp_path):
    """A step settles for a whole window, which says nothing about the program's delay."""
    config = paced(load(tmp_path, f"{HEAD}choices = [2, 4]\n{SETTER}\n[schedule]\nticks = 100"), 15.0, {"wait": 60.0})
    policy = healing_policy(config)
    assert (config.schedule.ticks, config.schedule.persistence_ticks) == (100, 5)
    assert (policy.settle_ticks, policy.response_ticks, policy.limits.own[0].window_s) == (5, 17, 60.0)
    assert (
        healing_policy(paced(load(tmp_path, f"{HEAD}choices = [2, 4]\n{SETTER}"), 1.0, {"wait": 60})).delay_factor == 1
    )


@pytest.mark.parametrize(
    "text",
    [
        'set = { command = ["set", "sesame", "{value}"], input = "AUTH sesame" }\nget.command = ["get -a sesame"]',
        'set.command = ["PASSWORD=sesame", "{value}"]\nget.query = "size"\n[plant.headers]\nAuthorization = "sesame"',
        'set = ["set", "-a", "sesame"]',
        'set = { command = ["set"], input = ["AUTH sesame"] }',
        f'{SETTER}\n[plant.headers]\nX-Key = ["sesame"]',
    ],
)
def test_neither_the_shown_settings_nor_their_refusal_has_a_password(tmp_path, text):
    try:
        shown = loader.effective(load(tmp_path, f"{HEAD}choices = [2, 4]\n{text}"))
    except ConfigInvalidError as refusal:
        shown = str(refusal)
    assert "sesame" not in shown


@pytest.mark.parametrize(
    ("query", "remedy"),
    [
        ("max(lag{a='>'}) > 5", """query = "max(lag{a='>'})", side = "at_most" and healthy = 5"""),
        ("(hits / all <= 0.9) and on () up", 'query = "hits / all", side = "at_least" and healthy = 0.9'),
        ("5 < max(lag)", 'query = "max(lag)", side = "at_most" and healthy = 5'),
        ("sum(a) # errors\\n / sum(b) > 0.1 # many", 'query = "sum(a) / sum(b)"'),
        ("lag > 5 or errors > 1", "leave the comparison out"),
        ("a / b >= 0", ""),
        ("up == 0", "leave the comparison out"),
        ("max(lag) > bool 5", ""),
        ("(errors > 0) / (all > 0)", ""),
        ("errors / all and all > 0", ""),
        ("max(lag) > 5 or vector(0)", ""),
    ],
)
def test_a_pasted_alert_is_refused_with_what_to_write(tmp_path, query, remedy):
    """A comparison that only guards or filters a value is none."""
    text = re.sub(r"(?m)^query = .*", lambda _: f'query = "{query}"', f"{HEAD}choices = [2, 4]\n{SETTER}")
    with pytest.raises(ConfigInvalidError, match=re.escape(remedy)) if remedy else nullcontext():
        assert load(tmp_path, text).kpi["wait"].query == query
