"""The generated parts of the manual are current, and a benchmark saves its figures only for a known commit."""

import importlib
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib

import pytest

from controller.balancers.settings import KINDS
from controller.config.reference import with_settings
from testbed.repository import ROOT

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "tools")
    generate_docs = importlib.import_module("generate_docs")

BENCHMARK = """\
import argparse, figures
parser = argparse.ArgumentParser()
parser.add_argument("--seed")
figures.add_save_option(parser)
figures.publish("demo", {"times": [("fault", "delay"), ("a|b", 4)]}, parser.parse_args().save)
"""
GIT = ("git", "-c", "user.name=Test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false")


@pytest.mark.parametrize("page", generate_docs.pages(ROOT), ids=lambda page: page.relative_to(ROOT).as_posix())
def test_a_page_is_current(page):
    """`make docs` would not change it, and can fill each block that it asks for."""
    text, problems = generate_docs.current(ROOT, page)
    assert text == page.read_text(encoding="utf-8"), "run: make docs"
    assert not problems


def record_paths(part, path=()):
    """Yield the path of each object in a schema that lists fields; conditions only repeat some of them."""
    if isinstance(part, dict) and "properties" in part and not {"if", "then", "else"}.intersection(path):
        yield "/".join(path)
    if isinstance(part, dict | list):
        for key, child in part.items() if isinstance(part, dict) else enumerate(part):
            yield from record_paths(child, (*path, str(key)))


@pytest.mark.parametrize("file", sorted(ROOT.glob("docs/*.schema.json")), ids=lambda file: file.name)
def test_every_record_of_a_published_schema_comes_from_a_type(file):
    """A list of fields that is kept by hand could forbid a field that IACE writes."""
    records = generate_docs.document_schemas.RECORDS[f"docs/{file.name}"]
    assert set(record_paths(json.loads(file.read_text("utf-8")))) == set(records)


def test_every_block_of_the_reference_is_on_a_page():
    """A generator that no page asks for would go unchecked."""
    blocks = [
        block for page in generate_docs.pages(ROOT) for block in generate_docs.BLOCK.findall(page.read_text("utf-8"))
    ]
    assert {key for kind, key in blocks if kind == "generated"} == set(generate_docs.manual_reference.BLOCKS)


@pytest.mark.parametrize("kind", KINDS)
def test_defaults_that_are_lists_are_toml(kind):
    """A reader can copy them into a configuration."""
    rows = re.findall(r"^\| `fleet\.actuator\.(\w+)` \| `(.+?)` \|.*\| list of", with_settings("", kind), re.MULTILINE)
    defaults = {name: field.default for name, field in KINDS[kind].model_fields.items()}
    expected = {name: [*default] for name, default in defaults.items() if isinstance(default, tuple) and default}
    assert tomllib.loads("\n".join(f"{name} = {default}" for name, default in rows)) == expected


@pytest.fixture
def clone(tmp_path):
    """A repository with one commit, which has a product and a benchmark."""
    (tmp_path / "benchmarks").mkdir()
    (tmp_path / "controller").mkdir()
    (tmp_path / "controller" / "__init__.py").touch()
    (tmp_path / "benchmarks" / "bench_demo.py").write_text(BENCHMARK)
    shutil.copy(ROOT / "benchmarks" / "figures.py", tmp_path / "benchmarks")
    for arguments in (["init", "-q"], ["add", "."], ["commit", "-qm", "Start"]):
        subprocess.run([*GIT, *arguments], cwd=tmp_path, check=True)
    return tmp_path


def run_benchmark(clone, *arguments, product=None):
    environment = os.environ | {"PYTHONPATH": str(product or clone)}
    command = [sys.executable, "-B", clone / "benchmarks" / "bench_demo.py", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=120)


def test_saved_figures_reach_the_page_with_their_origin(clone):
    """An earlier result does not count as an uncommitted change."""
    assert [run_benchmark(clone, "--seed", seed, "--save").returncode for seed in "12"] == [0, 0]
    (clone / "README.md").write_text("Before\n<!-- figures: demo -->\nstale\n<!-- end -->\nAfter\n")
    assert generate_docs.main(clone) == 0
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=clone, text=True)[:8]
    page = (clone / "README.md").read_text()
    assert page.startswith("Before\n<!-- figures: demo -->\n\n| fault | delay |\n|---|---|\n| a\\|b | 4 |\n\n")
    assert f"`python benchmarks/bench_demo.py --seed 2 --save` at commit {commit}" in page
    assert page.endswith("<!-- end -->\nAfter\n")


@pytest.mark.parametrize("changed", ["controller/__init__.py", "controller/new.py", "benchmarks/new.py"])
def test_uncommitted_code_is_measured_but_not_saved(clone, changed):
    """With `--save` the benchmark stops before it runs, and names the file."""
    (clone / changed).write_text("# changed\n")
    refused = run_benchmark(clone, "--save")
    assert (refused.returncode, refused.stdout) == (2, "")
    assert changed in refused.stderr
    assert "| fault | delay |" in run_benchmark(clone).stdout
    assert not (clone / "benchmarks" / "results").exists()


def test_a_product_from_another_folder_is_not_saved(clone):
    """The commit would be that of other code."""
    refused = run_benchmark(clone, "--save", product=ROOT)
    assert refused.returncode == 2
    assert f"PYTHONPATH={clone}" in refused.stderr


@pytest.mark.parametrize(("key", "named"), [("other", "other.json is missing"), ("demo.other", "lacks 'other'")])
def test_a_missing_result_is_named_and_the_others_are_filled(clone, capsys, key, named):
    """The exit code is 1."""
    run_benchmark(clone, "--save")
    (clone / "README.md").write_text(f"<!-- figures: {key} -->\n<!-- end -->\n<!-- figures: demo -->\n<!-- end -->\n")
    assert generate_docs.main(clone) == 1
    assert named in capsys.readouterr().err
    assert "| fault | delay |" in (clone / "README.md").read_text()


def test_the_headline_of_the_balancers_pairs_their_columns(tmp_path):
    """It has each balancer alone and with IACE, for three faults, as the range of the seeds."""
    titles = ("HAProxy, round robin", "HAProxy, tuned", "nginx, tuned")
    header = ["fault", *(cell for title in titles for cell in (title, "with IACE"))]
    faults = ("none", "150 ms slower", "30 % errors", "only 404")
    rows = [[fault, *(f"{row}.{column} to 9" for column in range(6))] for row, fault in enumerate(faults)]
    origin = dict.fromkeys(("command", "commit", "date", "hardware"), "")
    (tmp_path / "benchmarks" / "results").mkdir(parents=True)
    means = [[cell.replace("to", "±") for cell in row] for row in rows]
    tables = {"lost": [header, *means], "range": [header, *rows]}
    (tmp_path / "benchmarks/results/rivals.json").write_text(json.dumps(origin | {"tables": tables}))
    lines = generate_docs.manual_figures.block(tmp_path, "rivals.ranges").splitlines()
    assert len(lines) == 5
    assert lines[-1] == "| nginx, tuned | 1.4 to 9 → **1.5 to 9** | 2.4 to 9 → **2.5 to 9** | 3.4 to 9 → **3.5 to 9** |"


def test_the_headline_on_harm_covers_all_samples(tmp_path):
    """It adds their cases, and takes the worst harm of any."""
    results = shutil.copytree(ROOT / "benchmarks" / "results", tmp_path / "benchmarks" / "results")
    totals = [["all", "cases", "worse off", "worst"], ["fleets", "1,000", "1", "9 %"], ["audit", "120", "2", "25 %"]]
    origin = dict.fromkeys(("command", "commit", "date", "hardware"), "")
    (results / "scoreboard.json").write_text(json.dumps(origin | {"tables": {"totals": totals}}))
    sentence = generate_docs.manual_figures.block(tmp_path, "headlines").splitlines()[-1]
    assert re.findall(r"\d[\d,]*", sentence) == ["1,120", "3", "25"]
