"""The manual is short and correct: links work, tables and diagrams match the code, and commands exist."""

import argparse
import doctest
import importlib
import importlib.util
import io
import json
import os
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from controller.cli import _parser
from state.exit_codes import PRECEDENCE, ExitCode
from state.machine.event import Phase
from state.machine.state_machine import mermaid
from state.nodes.guards.guards import Guard
from testbed.real.fleet_stack import KEEPS_STATE, FleetStack
from testbed.real.waiting import until
from testbed.repository import ROOT

DOCS = ROOT / "docs"
PARSER = _parser()
EXIT_CODES = "docs/reference/exit-codes.md"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.glob("**/*.md"), ROOT / "benchmarks" / "README.md"])
SOURCES = sorted(
    path for package in ("controller", "metrics", "qecs", "state") for path in ROOT.glob(f"{package}/**/*.py")
)
SCENARIOS = {path.stem for path in (ROOT / "qecs" / "scenarios").glob("*.toml")}

LINK = re.compile(r"\]\(([^)\s]+)\)")
HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
CODE_ROW = re.compile(r"^\| (\d+) \| ([A-Z_]+) \|", re.MULTILINE)
FILE = re.compile(r"`((?:benchmarks|controller|deploy|examples|metrics|qecs|state|testbed|tests)/[\w./-]*)`")
CITED = re.compile(r"docs/((?:[a-z]+/)?[a-z0-9-]+\.(?:md|schema\.json))(?: section (\d+))?")
SHELL = re.compile(r"```sh\n(.*?)```", re.DOTALL)
PROMPTED = re.compile(r"^(?:\$ | {4}[\w/]*?)(iace .+)$", re.MULTILINE)  # in a screen, or in an indented example
IN_A_SENTENCE = re.compile(r"`(?:sudo -u iace )?(iace\s[^`]+)`")
INCOMPLETE = re.compile(r"required|expected one argument")
EXAMPLES = {"N": "1", "DURATION": "1h", "KIND": "units", "URL": "http://example.org"}
NOT_PROSE = re.compile(r"```.*?```|`[^`]+`|\]\([^)]+\)", re.DOTALL)

# One word for one thing: each pattern, and what to write instead.
BANNED = {
    r"\bbeside\b": "compared with, or next to",
    r"\bat (?:its|their) best\b": "tuned",
    r"\bnginx'(?!s)": "nginx's",
    r"(?<!inclusion )\bproofs?\b": "confirmation, or slow test",
    r"\bserver's trial|\btrial of a server": "probation",
    r"\btransaction security": "ledger integrity and entropy burn",
    r"\bcore system initialisation": "core initialisation",
}
BANNED_FOR_SERVERS = {r"\btrials?\b": "probation; a trial is a change of a QECS cluster's parameters"}
SERVER_PAGES = re.compile(r"docs/(?:balancers/\w+|capacity|detection|isolation|logs|meshes|repair|servers)\.md")


def text(page):
    return (ROOT / page).read_text(encoding="utf-8")


def name_of(page):
    return page.relative_to(ROOT).as_posix()


def banned_words(page, content):
    """Each banned word in the prose of a page, with what to write instead."""
    prose = " ".join(NOT_PROSE.sub(" ", content).split())
    rules = BANNED | BANNED_FOR_SERVERS if SERVER_PAGES.fullmatch(page) else BANNED
    return {word: better for pattern, better in rules.items() for word in re.findall(pattern, prose, re.IGNORECASE)}


def anchors(page):
    """The anchors of a page's headings, as GitHub makes them."""
    names = (heading.replace("`", "").lower() for heading in HEADING.findall(page.read_text(encoding="utf-8")))
    return {re.sub(r"[^\w\- ]", "", name).strip().replace(" ", "-") for name in names}


def commands():
    """Yield the iace commands of all shell examples and screens, each as its page and its arguments."""
    for page in PAGES:
        content = page.read_text(encoding="utf-8")
        lines = [line for block in SHELL.findall(content) for line in block.splitlines()]
        for line in [*lines, *PROMPTED.findall(content)]:
            for arguments in _iace_arguments(line):
                yield pytest.param(arguments, id=f"{page.name}: {line.split('#')[0].strip()}")


def _iace_arguments(line):
    """Yield the arguments of each iace command in a line of a shell."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=";&|>")
    lexer.whitespace_split = True
    arguments = list(lexer)
    while "iace" in arguments:
        arguments = arguments[arguments.index("iace") + 1 :]
        operators = [at for at, word in enumerate(arguments) if set(word) <= set(";&|>")]
        yield arguments[: operators[0] if operators else None]


def refusal(command):
    """Why the parser refuses a command in a sentence, or "". It may lack arguments, or have placeholders."""
    arguments = next(_iace_arguments(command))
    message = io.StringIO()
    try:
        with redirect_stderr(message), redirect_stdout(io.StringIO()):
            PARSER.parse_args([EXAMPLES.get(word, word) for word in arguments])
    except SystemExit as end:
        usage = message.getvalue()
        flags = {word for word in arguments if word.startswith("--")}
        is_only_incomplete = INCOMPLETE.search(usage) and flags <= set(re.findall(r"--[\w-]+", usage))
        return usage if end.code and not is_only_incomplete else ""
    return ""


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_relative_links_lead_somewhere(page):
    """Each relative link names a file that is there, and its anchor a heading in it."""
    for link in LINK.findall(page.read_text(encoding="utf-8")):
        if "://" in link:
            continue
        name, _, anchor = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_files_that_are_named_exist(page):
    """Each path within the tree that a page names in backquotes is there."""
    assert not [name for name in FILE.findall(page.read_text(encoding="utf-8")) if not (ROOT / name).exists()]


def test_the_index_names_every_page():
    """The README or the manual's index links every file of the folder."""
    linked = {*LINK.findall(text("README.md")), *(f"docs/{link}" for link in LINK.findall(text("docs/README.md")))}
    pages = [path for path in (*DOCS.iterdir(), *(DOCS / "qecs").iterdir()) if path.name != "qecs"]
    assert {path.relative_to(ROOT).as_posix() for path in pages} <= linked


def test_no_page_has_a_banned_word():
    """The reference and the runbooks use the same words as the written pages."""
    assert {name: words for name in map(name_of, PAGES) if (words := banned_words(name, text(name)))} == {}


@pytest.mark.parametrize(
    ("page", "content", "words"),
    [
        ("docs/servers.md", "A Trial, nginx' log and nginx's log", {"Trial", "nginx'"}),
        ("docs/reference/model.md", "A trial, beside HAProxy at\nits best", {"beside", "at its best"}),
        ("CONTRIBUTING.md", "`make proof` and [a link](proof.md)", set()),
    ],
)
def test_banned_words_are_found_in_prose_only(page, content, words):
    """Line breaks do not hide them, and commands and addresses may have them."""
    assert banned_words(page, content).keys() == words


def test_the_readme_puts_qecs_first():
    """Its section on QECS comes before that on balancers, and is at least as long."""
    sections = re.split(r"^## ", text("README.md"), flags=re.MULTILINE)
    qecs, servers = (part for part in sections if part.startswith(("QECS", "Servers")))
    assert qecs.startswith("QECS")
    assert len(qecs.split()) >= len(servers.split())


def test_the_exit_codes_are_those_of_the_code():
    """Numbers and names in the table are the enumeration's, all of them and in order, and stand on one page."""
    assert CODE_ROW.findall(text(EXIT_CODES)) == [(str(int(code)), code.name) for code in ExitCode]
    assert [name for name in map(name_of, PAGES) if CODE_ROW.search(text(name))] == [EXIT_CODES]


def test_the_precedence_is_that_of_the_code():
    """The page lists the causes in the same order of precedence as the code."""
    assert " > ".join(str(int(code)) for code in PRECEDENCE) + " > 0" in text(EXIT_CODES)


def test_the_diagram_is_that_of_the_table():
    """The state diagram in docs/pictures/states.mmd is what `iace diagram` prints."""
    assert text("docs/pictures/states.mmd") == mermaid()


def test_the_picture_of_the_states_is_that_of_the_table(monkeypatch):
    """It shows every state but IDLE; if it is outdated, run `python tools/picture_states.py`."""
    monkeypatch.syspath_prepend(ROOT / "tools")
    picture = importlib.import_module("picture_states")
    assert text("docs/pictures/states.svg") == picture.draw()
    assert {*picture.CONNECTED, *picture.APART} == set(Phase) - {Phase.IDLE}


def test_the_life_cycle_of_the_incident_is_part_of_the_real_one():
    """Each of its arrows is in the diagram that is generated from the table."""
    pages = ("docs/incident.md", "docs/reference/stages.md")
    simple, whole = (set(re.findall(r"\w+ --> \w+", text(page))) for page in pages)
    assert simple
    assert simple <= whole


@pytest.mark.proof
@pytest.mark.process
def test_the_screens_of_the_incident_can_be_made_again(tmp_path):
    """The incident still has two messages, and the page asks for each of its screens."""
    code = "import json, manual_incident; print(json.dumps(manual_incident.record()))"
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "tools")}
    output = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=environment, timeout=1200)
    assert json.loads(output).keys() == set(re.findall(r"<!-- screen: (\S+) -->", text("docs/incident.md")))


def test_every_guard_is_explained():
    """The reference names each of them."""
    page = text("docs/reference/guards.md")
    assert not {guard for guard in Guard if f"`{guard}`" not in page}


def test_every_shipped_scenario_is_described():
    """The reference has a row for each shipped scenario and for nothing else."""
    table = text("docs/reference/scenarios.md").partition("| name |")[2].partition("\n\n")[0]
    assert set(re.findall(r"^\| `?([a-z-]+)`? \|", table, re.MULTILINE)) == SCENARIOS


def test_every_command_is_documented():
    """The reference has a section for each command, and for no other."""
    sections = re.findall(r"^## (iace .+)$", text("docs/reference/commands.md"), re.MULTILINE)
    assert sorted(sections) == sorted(_leaves(PARSER, "iace"))


@pytest.mark.parametrize("arguments", list(commands()))
def test_documented_commands_are_understood(arguments):
    """Each `iace` command in the examples is accepted by the parser."""
    assert callable(PARSER.parse_args(arguments).command)


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_commands_in_sentences_are_understood(page):
    """The parser knows each `iace` command in a sentence or a table, with its flags and their values."""
    shown_commands = set(IN_A_SENTENCE.findall(page.read_text(encoding="utf-8")))
    assert {command: reason for command in shown_commands if (reason := refusal(command))} == {}


@pytest.mark.parametrize("command", ["iace nodes --json", "iace node", "iace nodes --format xml", "iace exempt --json"])
def test_a_wrong_command_in_a_sentence_is_found(command):
    """A missing argument does not hide an unknown flag."""
    assert refusal(command)


def test_the_readme_begins_with_targets_of_make():
    """Each `make` command of the README exists, and those that need only Python come first."""
    lines = [line for block in SHELL.findall(text("README.md"))[:2] for line in block.splitlines()]
    targets = ("run", "test", "stack", "demo-heal", "demo-fleet")
    assert [line.split()[:2] for line in lines] == [["make", name] for name in targets]
    for line in lines:
        result = subprocess.run(
            ["make", "--dry-run", line.split()[1]], cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
        )
        assert result.returncode == 0, result.stderr


@pytest.mark.process
@pytest.mark.parametrize(
    "screen", re.findall(r"```console\n(.*?)```", text("README.md"), re.DOTALL), ids=lambda s: s[7:36]
)
def test_the_answers_in_the_readme_are_real(screen, tmp_path):
    """Each command prints the lines that stand below it."""
    command, *lines = screen.splitlines()
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    arguments = [sys.executable, "-m", "controller", *command.split()[2:]]
    done = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, timeout=600, check=False)
    assert not set(lines) - set((done.stdout + done.stderr).splitlines())


def test_the_demonstration_needs_no_test_tools():
    """`make demo-fleet` installs what IACE needs, and nothing for its tests."""
    code = "import sys; sys.modules['pytest'] = None; import demo_fleet"
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "examples")}
    subprocess.run([sys.executable, "-c", code], env=environment, check=True, timeout=120)


def test_the_commands_of_the_features_exist():
    """Each `iace` command in the tutorial's table of features is understood, and names a shipped scenario."""
    table = text("docs/qecs/README.md").partition("| feature | command |")[2].partition("\n\n")[0]
    parsed = [PARSER.parse_args(shlex.split(command)) for command in re.findall(r"`iace ([^`]+)`", table)]
    scenarios = {options.scenario for options in parsed if getattr(options, "scenario", None)}
    assert scenarios
    assert scenarios <= SCENARIOS


@pytest.mark.process
@pytest.mark.xdist_group("punctual")
def test_the_first_steps_lead_to_a_governed_fleet(need_programs, tmp_path):
    """With servers behind a real HAProxy the commands propose a complete configuration, and change no server."""
    need_programs("haproxy", "prometheus")
    with FleetStack(tmp_path, {"shop": KEEPS_STATE}, servers=6, rate=60.0, seconds=900) as stack:
        # A server is called slow by its own past, which takes a hundred requests.
        answered = "sum by (instance) (increase(http_request_duration_seconds_count[1h])) > 150"
        until(lambda: len(stack.query(answered)) == 6)
        (tmp_path / "haproxy" / "state").write_text(stack.ask_haproxy("show servers state"), encoding="utf-8")
        counters_alone = _iace_lines("--dry-run --haproxy")[0]
        governing = _iace_lines("proposed.toml")
        block = "\n".join([counters_alone.replace("iace run", "iace run --ticks 60"), *governing])
        block = block.replace("--ticks 60", "--ticks 20")
        block = block.replace("http://127.0.0.1:9090", stack.prometheus_url)
        *lines, last = block.replace("/run/haproxy/admin.sock", stack.socket).splitlines()
        assert last.startswith("iace govern ")  # never ends; `iace run` has the same phases
        # The first command needs no iace.toml, so it runs meanwhile in a directory that has none.
        (tmp_path / "alone").mkdir()
        with ThreadPoolExecutor() as pool:
            alone = pool.submit(_succeed, lines[0], tmp_path / "alone")
            for line in lines[1:]:
                _succeed(line, tmp_path)
            alone.result()
        assert stack.kept_out("shop") == {}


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


def _iace_lines(word):
    """The lines of the shell example in the first steps that has a word."""
    (block,) = (block for block in SHELL.findall(text("docs/servers.md")) if word in block)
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


def _succeed(line, directory):
    """Run a line, and check that it exits with 0."""
    result = _bash(line, directory)
    assert result.returncode == 0, f"{line}\n{result.stdout}\n{result.stderr}"


def _leaves(parser, name):
    """The full names of all commands that have no commands of their own."""
    inner = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    if not inner:
        return [name]
    return [leaf for action in inner for word, sub in action.choices.items() for leaf in _leaves(sub, f"{name} {word}")]


FIGURE = re.compile(r"\d+(?:\.\d+)?(?:e-\d+)?")
COURSE = re.compile("[▁▂▃▄▅▆▇█]+")


def drawn():
    """The picture as `tools/picture.py` draws it now."""
    spec = importlib.util.spec_from_file_location("picture", ROOT / "tools" / "picture.py")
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
    """It has the texts and figures of a current run; if not, run `python tools/picture.py`.

    Processors may round differently, so figures may differ by a hundredth.
    """
    committed, current = (shown(svg) for svg in ((DOCS / "pictures/run.svg").read_text(encoding="utf-8"), drawn()))
    assert committed[0] == current[0]
    assert committed[1] == pytest.approx(current[1], rel=0.01, abs=1e-5)
    assert len(committed[1]) > 50
