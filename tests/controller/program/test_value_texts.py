"""IACE reads a text only if it has one meaning, and writes one that means the same to the program."""

from pathlib import Path

import pytest

from controller.config.declaration_settings import ParameterSettings
from controller.program.errors import ParameterError
from controller.program.value_lines import span_in_file, value_in_output
from controller.program.value_texts import ValueTexts


def texts(low, high, **units):
    return ValueTexts(ParameterSettings.model_validate({"min": low, "max": high, "units": units}))


@pytest.mark.parametrize(
    ("line", "content"),
    [
        ("workers = {value}", "\ufeffworkers=17\r\n"),
        ("workers = {value}", "# workers = 2\nmax_workers = 3\n  workers = 17  # two a core\n"),
        ("workers = {value}", "workers = 17 ; a comment"),
        ("workers = {value} # iace", "[a]\nworkers = 2\n[b]\nworkers = 17 # iace\n"),
        ("workers {value};", "workers  17; // a comment\n"),
        ("-Xmx{value}", "-Xms4\n-Xmx17\n"),
        ('<pool size="{value}" name="a"/>', '<pool size="3" name="b"/>\n<pool size="17" name="a"/> <!-- a -->'),
        ("{value}", "# the workers\n\n17\n"),
    ],
)
def test_the_value_of_a_plain_line_is_found(line, content):
    assert content[slice(*span_in_file(line, content, Path("app.conf")))] == "17"


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        ("workers = 2 * cores + 1", "line 1 of app.py has more"),
        ("\nworkers = 16 // 2", "line 2 of app.py has more"),
        ("workers = 4 if DEBUG else 16", "has more"),
        ("workers = 4 \\\n + 2", "has more"),
        ("workers = 4\nworkers = 8", "in the lines 1, 2"),
        ("workers = 4\nif BIG:\n    workers = 2 * cores", "in the lines 1, 3"),
        ("# workers = 4", "lacks its line"),
    ],
)
def test_a_line_with_another_meaning_is_refused(content, problem):
    with pytest.raises(ParameterError, match=problem):
        span_in_file("workers = {value}", content, Path("app.py"))


@pytest.mark.parametrize(
    ("output", "line"),
    [
        ("size = 7", None),
        ('"7"\r\n', None),
        ("size:7", None),
        ("max-size\n7\n", None),
        ("Min: 1\nSize:  7\nMax: 9", "Size: {value}"),
        ("MaxHeapSize = 7 (0.0MB)", "MaxHeapSize = {value}"),
        ("min_size|1|1|yes\nsize|7|20|yes", "size|{value}|"),
    ],
)
def test_the_value_is_found_in_the_usual_outputs(output, line):
    assert value_in_output(line, output) == "7"


@pytest.mark.parametrize(
    ("output", "line"),
    [
        ("ERROR: cannot reach 127.0.0.1:80", None),
        ("127.0.0.1:80", None),
        ("error: 80", None),
        ("10\n30\n10\n", None),
        ("", None),
        ("Size: 7\nSize: 9", "Size: {value}"),
        ("Size: 2 * cores", "Size: {value}"),
    ],
)
def test_other_output_is_no_value(output, line):
    with pytest.raises(ParameterError, match="expected"):
        value_in_output(line, output)


@pytest.mark.parametrize(
    ("declaration", "shown", "written"),
    [
        (texts("4MB", "128MB"), "67108864", "64MB"),
        (texts("4MB", "128MB"), "64000001", "64000001"),
        (texts("1MB", "1GB", kB=1), "4096", "4MB"),
        (texts("64MB", "8GB", kB=0.125), "16384", "128MB"),
        (texts("1s", "2h", ms=1), "5000", "5s"),
        (texts("1s", "2h"), "5min", "300s"),
        (texts("1s", "2h"), "0", "0s"),
        (texts("16m", "1g", m=10**6), "64000000", "64m"),
        (texts("16m", "1g", m=10**6), "67108864", "67108864"),
        (texts("16m", "1g", m=2**20), "67108864", "64m"),
        (texts("100m", "2000m", m=0.001), "1", "1000m"),
        (texts("100m", "2000m", m=0.001), "0.3", "300m"),
        (texts("128Mi", "2Gi", G=10**9), "1G", "1000000000"),
        (texts("256m", "4g"), "1g", "1024m"),
        (texts("256m", "4g"), "4001m", "4000m"),
        (texts("256m", "4g"), "4096m", "4g"),
        (texts("256m", "1.5g"), "1536m", "1500m"),
        (texts("256m", "4g", m=2**20), "4001m", "4001m"),
        (texts("16m", "2g", m=10**6), "1g", "1000m"),
    ],
)
def test_a_value_with_one_meaning_is_converted(declaration, shown, written):
    assert declaration.text(declaration.value(shown), is_step=True) == written


@pytest.mark.parametrize(
    ("declaration", "shown", "remedy"),
    [
        (texts("16m", "1g"), "64000000", "units = { m = 1048576 }"),
        (texts("100m", "2000m"), "1", "0.001"),
        (texts("16MB", "1GB"), "64m", "units = { m = 1048576 }"),
        (texts("1s", "2h"), "5000", "units = { ms = 1 }"),
        (texts("10s", "2h"), "5000", "units = { ms = 1 }"),
        (texts("64kB", "1GB"), "65536", "units = { kB = 1 }"),
        (texts("1MiB", "64MiB"), "4MB", "give min and max in MB"),
        (texts(1, 99), "2*cores", "a number without a unit"),
    ],
)
def test_a_value_with_two_meanings_says_what_to_declare(declaration, shown, remedy):
    with pytest.raises(ParameterError) as refusal:
        declaration.value(shown)
    assert remedy in str(refusal.value)


def test_a_file_without_a_unit_gets_none():
    """Its program may take none."""
    assert texts("5s", "120s").text(45.0, stored="30") == "45"
    assert texts("1s", "2h", ms=1).text(7.0, stored="5000") == "7000"
