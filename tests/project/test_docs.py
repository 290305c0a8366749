"""The documentation is correct: links work, tables and diagrams match the code, and commands exist."""

import argparse
import doctest
import importlib
import importlib.util
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from fleet_stack import KEEPS_STATE, FleetStack
from repository import ROOT
from waiting import until

from controller.cli import _parser
from controller.views.report.guard_reference import with_guards
from state.exit_codes import PRECEDENCE, ExitCode
from state.machine.event import Phase
from state.machine.state_machine import mermaid
from state.nodes.guards import Guard

DOCS = ROOT / "docs"
PARSER = _parser()
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.glob("**/*.md")])
SOURCES = sorted(
    path for package in ("controller", "metrics", "qecs", "state") for path in ROOT.glob(f"{package}/**/*.py")
)
SCENARIOS = {path.stem for path in (ROOT / "qecs" / "scenarios").glob("*.toml")}

LINK = re.compile(r"\]\(([^)\s]+)\)")
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
CODE_ROW = re.compile(r"^\| (\d+) \| ([A-Z_]+) \|", re.MULTILINE)
FILE = re.compile(r"`((?:benchmarks|controller|deploy|metrics|qecs|state|tests)/[\w./-]*)`")
CITED = re.compile(r"docs/((?:qecs/)?[a-z0-9-]+\.(?:md|schema\.json))(?: section (\d+))?")
SHELL = re.compile(r"```sh\n(.*?)```", re.DOTALL)


def text(page):
    return (ROOT / page).read_text(encoding="utf-8")


def anchors(page):
    """The anchors of a page's headings, as GitHub makes them."""
    names = (heading.replace("`", "").lower() for heading in HEADING.findall(page.read_text(encoding="utf-8")))
    return {re.sub(r"[^\w\- ]", "", name).strip().replace(" ", "-") for name in names}


def commands():
    """Yield the iace commands of all shell examples, each as its page and its arguments."""
    for page in PAGES:
        for block in SHELL.findall(page.read_text(encoding="utf-8")):
            for line in block.splitlines():
                lexer = shlex.shlex(line, posix=True, punctuation_chars=";&|>")
                lexer.whitespace_split = True
                arguments = list(lexer)
                while "iace" in arguments:
                    arguments = arguments[arguments.index("iace") + 1 :]
                    operators = [at for at, word in enumerate(arguments) if set(word) <= set(";&|>")]
                    yield pytest.param(
                        arguments[: operators[0] if operators else None],
                        id=f"{page.name}: {line.split('#')[0].strip()}",
                    )


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_relative_links_lead_somewhere(page):
    """Each relative link names a file that is there, and its anchor a heading in it."""
    for link in LINK.findall(page.read_text(encoding="utf-8")):
        if "://" in link:
            continue
        name, _, anchor = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_files_that_are_named_exist(page):
    """Each path within the tree that a page names in backquotes is there."""
    assert not [name for name in FILE.findall(page.read_text(encoding="utf-8")) if not (ROOT / name).exists()]


def test_the_index_names_every_page():
    """The README or the manual's index links every file of the folder."""
    linked = {*LINK.findall(text("README.md")), *(f"docs/{link}" for link in LINK.findall(text("docs/README.md")))}
    pages = [path for path in (*DOCS.iterdir(), *(DOCS / "qecs").iterdir()) if path.name != "qecs"]
    assert {path.relative_to(ROOT).as_posix() for path in pages} <= linked


def test_the_readme_is_short_and_puts_qecs_first():
    """It has at most 900 words, and at least as many on QECS as on balancers."""
    sections = re.split(r"^## ", text("README.md"), flags=re.MULTILINE)
    qecs, servers = (next(part for part in sections if part.startswith(title)) for title in ("QECS", "Servers"))
    assert len(text("README.md").split()) <= 900
    assert len(qecs.split()) >= len(servers.split())


def test_the_exit_codes_are_those_of_the_code():
    """Numbers and names in the table are the enumeration's, all of them and in order, and stand on one page."""
    assert CODE_ROW.findall(text("docs/exit-codes.md")) == [(str(int(code)), code.name) for code in ExitCode]
    assert [page.name for page in PAGES if CODE_ROW.search(page.read_text(encoding="utf-8"))] == ["exit-codes.md"]


def test_the_precedence_is_that_of_the_code():
    """The page lists the causes in the same order of precedence as the code."""
    assert " > ".join(str(int(code)) for code in PRECEDENCE) + " > 0" in text("docs/exit-codes.md")


def test_the_diagram_is_that_of_the_table():
    """The state diagram in docs/states.mmd is what `iace diagram` prints."""
    assert text("docs/states.mmd") == mermaid()


def test_the_picture_of_the_states_is_that_of_the_table(monkeypatch):
    """It shows every state but IDLE; if it is outdated, run `python benchmarks/picture_states.py`."""
    monkeypatch.syspath_prepend(ROOT / "benchmarks")
    picture = importlib.import_module("picture_states")
    assert text("docs/states.svg") == picture.draw()
    assert {*picture.CONNECTED, *picture.APART} == set(Phase) - {Phase.IDLE}


def test_the_states_keep_their_numbers():
    """docs/architecture.md lists each state with its permanent number."""
    rows = re.findall(r"^\| ([A-Z_]+) \| (\d+) \|", text("docs/architecture.md"), re.MULTILINE)
    assert rows == [(phase.value, str(phase.number)) for phase in Phase]


def test_every_guard_of_an_isolation_is_explained():
    """The table in docs/isolation.md is the one that the rows of the guards generate."""
    page = text("docs/isolation.md")
    assert page == with_guards(page), "run: python -m controller.views.report.guard_reference docs/isolation.md"
    assert not {guard for guard in Guard if f"`{guard}`" not in page}


def test_every_shipped_scenario_is_described():
    """The table of docs/qecs/scenarios.md has a row for each shipped scenario and for nothing else."""
    table = text("docs/qecs/scenarios.md").partition("| name |")[2].partition("\n\n")[0]
    assert set(re.findall(r"^\| ([a-z-]+) \|", table, re.MULTILINE)) == SCENARIOS


def test_every_command_is_documented():
    """docs/interfaces.md has each command in a row, and no other."""
    cells = re.findall(r"^\| (`iace [^|]+) \|", text("docs/interfaces.md"), re.MULTILINE)
    rows = [command for cell in cells for command in re.findall(r"`(iace [a-z -]+)`", cell)]
    assert sorted(rows) == sorted(_leaves(PARSER, "iace"))


@pytest.mark.parametrize("arguments", list(commands()))
def test_documented_commands_are_understood(arguments):
    """Each `iace` command in the examples is accepted by the parser."""
    assert callable(PARSER.parse_args(arguments).command)


def test_the_readme_begins_with_targets_of_make():
    """Each `make` command of the README exists, and those that need only Python come first."""
    lines = [line for block in SHELL.findall(text("README.md"))[:2] for line in block.splitlines()]
    assert [line.split()[:2] for line in lines] == [["make", name] for name in ("run", "test", "stack", "demo-fleet")]
    for line in lines:
        result = subprocess.run(
            ["make", "--dry-run", line.split()[1]], cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
        )
        assert result.returncode == 0, result.stderr


def test_the_demonstration_needs_no_test_tools():
    """`make demo-fleet` installs what IACE needs, and nothing for its tests."""
    code = "import sys; sys.modules['pytest'] = None; import demo_fleet"
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "benchmarks")}
    subprocess.run([sys.executable, "-c", code], env=environment, check=True, timeout=120)


def test_the_commands_of_the_features_exist():
    """Each `iace` command in the README's table of features is understood, and names a shipped scenario."""
    table = text("README.md").partition("| feature | command |")[2].partition("\n\n")[0]
    parsed = [PARSER.parse_args(shlex.split(command)) for command in re.findall(r"`iace ([^`]+)`", table)]
    scenarios = {options.scenario for options in parsed if getattr(options, "scenario", None)}
    assert scenarios
    assert scenarios <= SCENARIOS


@pytest.mark.proof
@pytest.mark.process
@pytest.mark.parametrize(
    ("feature", "code", "shown_text"),
    [
        ("Audit the ledger", 20, r"ledger\.fork"),
        ("gravity well", 0, r"\nIsolations.*Still isolated"),
        ("HARU λ", 0, r"\nHealing.*kept +HARU λ1.* gas "),
        ("CAF α", 0, r"\nHealing.*kept +CAF α"),
        ("I_eff", 0, r"\nHealing.*kept +I_eff limit"),
        ("anomalies", 0, r"\nAnomalies.*transaction_rate"),
        ("improvements", 0, r"\nProposals.*Repair node-"),
    ],
)
def test_the_readme_shows_each_feature(tmp_path, feature, code, shown_text):
    """The command in each row of its table shows that feature on the screen, and the verdict once."""
    (command,) = re.findall(rf"^\|[^|]*{feature}[^|]*\| `(iace run [^`]+)`", text("README.md"), re.MULTILINE)
    result = _bash(command, tmp_path)
    assert result.returncode == code
    assert re.search(shown_text, result.stderr, re.DOTALL)
    assert result.stderr.count(ExitCode(code).name) == 1


@pytest.mark.process
@pytest.mark.xdist_group("punctual")
def test_the_readme_leads_to_a_governed_fleet(need_programs, tmp_path):
    """With servers behind a real HAProxy its commands propose a complete configuration, and change no server."""
    need_programs("haproxy", "prometheus")
    with FleetStack(tmp_path, {"shop": KEEPS_STATE}, servers=6, rate=120.0, seconds=900) as stack:
        # A server is called slow by its own past, which takes a hundred requests.
        answered = "sum by (instance) (increase(http_request_duration_seconds_count[1h])) > 150"
        until(lambda: len(stack.query(answered)) == 6)
        (tmp_path / "haproxy" / "state").write_text(stack.ask_haproxy("show servers state"), encoding="utf-8")
        counters_alone = _iace_lines("--dry-run --haproxy")[-2]
        governing = _iace_lines("tee iace.toml", "docs/fleet.md")
        block = "\n".join([counters_alone.replace("iace run", "iace run --ticks 60"), *governing])
        block = block.replace("--ticks 60", "--ticks 20")
        block = block.replace("http://127.0.0.1:9090", stack.prometheus_url)
        *lines, last = block.replace("/run/haproxy/admin.sock", stack.socket).splitlines()
        assert last.startswith("iace govern ")  # never ends; `iace run` has the same phases
        for line in lines:
            result = _bash(line, tmp_path)
            # A machine that gets busy slows all servers down, and a run is right to report that.
            are_all_slow = line.startswith("iace run") and result.returncode == ExitCode.CRITICAL_DISSONANCE
            assert result.returncode == 0 or are_all_slow, f"{line}\n{result.stdout}\n{result.stderr}"
        assert set(stack.admin_states("shop").values()) == {0}


def test_code_cites_pages_and_sections_that_exist():
    """Whatever a docstring or comment cites of docs/ is there, with the section it names."""
    for source in SOURCES:
        # A citation may be broken over two lines of a docstring.
        plain = re.sub(r"\s*\n\s*(?:# )?", " ", source.read_text(encoding="utf-8"))
        for name, section in CITED.findall(plain):
            assert (DOCS / name).exists(), f"{source} cites docs/{name}"
            if section:
                assert f"\n## {section}. " in text(f"docs/{name}"), f"{source} cites section {section}"


def test_examples_in_docstrings_work():
    """Each doctest of the packages gives what it shows."""
    with_examples = [path for path in SOURCES if ">>> " in path.read_text(encoding="utf-8")]
    assert with_examples
    for path in with_examples:
        module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
        assert doctest.testmod(module).failed == 0, path


def _iace_lines(word, page="README.md"):
    """The lines of the page's shell example that has a word."""
    (block,) = (block for block in SHELL.findall(text(page)) if word in block)
    return block.splitlines()


def _bash(line, directory):
    """What came of a line, with the `iace` of the tests."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return subprocess.run(
        ["bash", "-o", "pipefail", "-c", line],
        cwd=directory,
        env={**os.environ, "PATH": path},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )


def _leaves(parser, name):
    """The full names of all commands that have no commands of their own."""
    inner = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    if not inner:
        return [name]
    return [leaf for action in inner for word, sub in action.choices.items() for leaf in _leaves(sub, f"{name} {word}")]


FIGURE = re.compile(r"\d+(?:\.\d+)?(?:e-\d+)?")
COURSE = re.compile("[▁▂▃▄▅▆▇█]+")


def drawn():
    """The picture as `benchmarks/picture.py` draws it now."""
    spec = importlib.util.spec_from_file_location("picture", ROOT / "benchmarks" / "picture.py")
    picture = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(picture)
    svg, code = picture.draw()
    assert code == 0
    return svg


def shown(svg):
    """What is read in a picture: its words, and its figures."""
    text = COURSE.sub("", re.sub(r"<style.*?</style>|<[^>]+>", " ", svg, flags=re.DOTALL))
    return " ".join(FIGURE.sub("#", text).split()), [float(number) for number in FIGURE.findall(text)]


def test_the_picture_of_a_run_is_up_to_date():
    """It has the texts and figures of a current run; if not, run `python benchmarks/picture.py`.

    Processors may round differently, so figures may differ by a hundredth.
    """
    committed, current = (shown(svg) for svg in ((DOCS / "run.svg").read_text(encoding="utf-8"), drawn()))
    assert committed[0] == current[0]
    assert committed[1] == pytest.approx(current[1], rel=0.01, abs=1e-5)
    assert len(committed[1]) > 50
