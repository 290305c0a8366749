"""Every permanent exit code, reached by the real process."""

import json
import re
import resource
import signal
from pathlib import Path

import iace_process
import pytest
from jsonschema import Draft202012Validator
from night import at_night

from controller.cli import main
from controller.cluster.plants.embedded import load_scenario
from state.exit_codes import ExitCode
from testbed.real.real_servers import small_disk, without_root_privileges
from testbed.real.waiting import until
from testbed.repository import DOCS

pytestmark = pytest.mark.process

SHORT = ("--nodes", 10, "--ticks", 20)  # enough where it ends before the governing window
SCHEMA = DOCS / "report.schema.json"


def is_valid(report, code):
    """The report follows its published schema, and has this exit code."""
    Draft202012Validator(json.loads(SCHEMA.read_text(encoding="utf-8"))).validate(report)
    assert (report["exit_code"], report["exit_name"]) == (code, ExitCode(code).name)
    assert report["status_code"] == ("200_COHERENT_LOCK" if code == 0 else "500_CRITICAL_DISSONANCE")


def is_consistent(result, code):
    """The exit code equals the report's, and no traceback is printed."""
    assert result.code == code, result.err[-3000:]
    is_valid(result.report, code)
    assert "Traceback" not in result.err
    assert "Traceback" not in result.out


def checks(report, status):
    return {check["name"] for phase in report["phases"] for check in phase["checks"] if check["status"] == status}


def governed(report):
    """The isolations of the governing window, without that of Phase III."""
    return [isolation for isolation in report["isolations"] if isolation["probe"] is None]


def journal(result):
    """The events of the latest run, from its export."""
    return iace_process.exported_events(result.cwd)


def test_a_healthy_cluster_ends_in_coherent_lock(iace):
    """A healthy run ends in 0 with every check passed, four report files and a whole journal."""
    result = iace("run", "--ticks", 60, new_interpreter=True)
    is_consistent(result, 0)
    assert result.out == "200_COHERENT_LOCK exit 0 COHERENT_LOCK\n"
    assert checks(result.report, "passed") == {c["name"] for p in result.report["phases"] for c in p["checks"]}
    assert {path.name for path in (result.cwd / "reports").iterdir() if path.is_file()} == {
        "report.json",
        "report.md",
        "junit.xml",
        "kpis.png",
    }
    assert governed(result.report) == []
    last = journal(result)[-1]
    assert (last["kind"], last["hash"]) == ("RUN_ENDED", result.report["journal_tip"]["hash"])


def test_usage(iace):
    """A command line that argparse rejects ends in 2 with the usage."""
    for arguments in (["fly"], [], ["run", "--ticks", "many"], ["run", "--format", "xml"], ["journal"]):
        result = iace(*arguments)
        assert result.code == 2
        assert result.err.startswith("usage: iace")
        assert result.out == ""


@pytest.mark.parametrize(
    ("limit", "code", "failed"),
    [("[kpi.coherence]\nhealthy = 0.999\n", 10, "kpi.coherence"), ("[gravity]\ncritical = 50\n", 30, "field.gating")],
)
def test_a_phase_fails_by_a_limit_that_cannot_be_met(iace, tmp_path, limit, code, failed):
    """With a limit that no cluster can meet the run ends with that phase and names the check."""
    config = tmp_path / "strict.toml"
    config.write_text(limit)
    result = iace("run", "--config", config, *SHORT)
    is_consistent(result, code)
    assert checks(result.report, "failed") == {failed}
    assert failed in result.report["causes"][0]


def test_a_run_that_fails_leaves_no_proposals_of_an_earlier_one(iace, tmp_path):
    """The report lists none, and their folder has none; other files there are left alone."""
    folder = tmp_path / "reports" / "proposals"
    folder.mkdir(parents=True)
    for name in ("p-0123456789ab.json", "notes.txt"):
        (folder / name).write_text("{}")
    result = iace("run", "--scenario", "ledger-tampering", *SHORT, cwd=tmp_path)
    is_consistent(result, 20)
    assert result.report["proposals"] == []
    assert [path.name for path in folder.iterdir()] == ["notes.txt"]


def test_phase_iv_fails_where_proposals_cannot_be_written(iace, tmp_path):
    """A file at the path reports/proposals fails Phase IV: 40, and the rest of the report is written."""
    (tmp_path / "run" / "reports").mkdir(parents=True)
    (tmp_path / "run" / "reports" / "proposals").write_text("not a directory")
    result = iace("run", *SHORT)
    is_consistent(result, 40)
    assert checks(result.report, "failed") == {"improvement.proposal"}
    assert (result.cwd / "reports" / "kpis.png").exists()


def test_kpis_outside_their_limits_at_the_end_are_critical(iace):
    """A dry run leaves a bad node among five in service, so the KPIs stay outside their limits: 50 and no action."""
    result = iace("run", "--dry-run", "--scenario", "byzantine-node", "--nodes", 5, "--ticks", 150)
    is_consistent(result, 50)
    assert result.report["run"]["dry_run"]
    assert (result.report["isolations"], result.report["healing"]) == ([], [])
    intended = {event["kind"] for event in journal(result)} & {"ISOLATION_INTENDED", "TRIAL_STARTED"}
    assert intended == set()


def test_the_deadline_ends_a_run_without_a_verdict(iace):
    """A run that exceeds its wall-clock deadline ends in 61, and the reason names the deadline."""
    result = iace("run", *SHORT, "--deadline", 0.001)
    is_consistent(result, 61)
    assert "--deadline" in result.report["causes"][0]


def test_an_internal_error_leaves_a_file_and_the_report(iace):
    """A bug ends in 70: the traceback is in a file that standard error names, and the report is still written."""
    result = iace("run", *SHORT, env={"IACE_TEST_FAIL": "internal"})
    is_consistent(result, 70)
    (crash,) = (result.cwd / "reports").glob("iace-crash-*.txt")
    assert f"reports/{crash.name}" in result.err
    assert "Traceback" in crash.read_text()
    assert "internal error requested by" in crash.read_text()
    assert [phase["phase"] for phase in result.report["phases"]] == ["PHASE_I", "PHASE_II", "PHASE_III"]
    assert {"junit.xml", "report.md", "kpis.png"} <= {path.name for path in (result.cwd / "reports").iterdir()}
    assert journal(result)[-1]["data"]["exit_code"] == 70


def test_a_full_disk_ends_in_store_failed(iace):
    """A journal that cannot grow ends in 74 with the message of the store, and no traceback."""

    def small_files():
        resource.setrlimit(resource.RLIMIT_FSIZE, (96 * 1024, 96 * 1024))

    result = iace("run", *SHORT, preexec_fn=small_files)
    assert result.code == 74, result.err[-3000:]
    assert "Traceback" not in result.err
    assert "Free space or repair the disk" in result.err


def test_a_full_file_system_ends_in_store_failed(iace, tmp_path):
    """The same on a real file system of 200 KiB; the report, elsewhere, is written."""
    with small_disk(tmp_path / "disk", "200k") as disk:
        is_consistent(iace("run", *SHORT, "--data-dir", disk), 74)


def test_output_that_cannot_be_written_ends_in_store_failed(iace):
    """A standard output on a full device ends in 74, not in a traceback."""
    with Path("/dev/full").open("wb") as full:
        result = iace("diagram", stdout=full)
    assert result.code == 74
    assert result.err == "iace: the output cannot be written: No space left on device: free some space\n"


def test_a_second_controller_on_one_data_directory_is_refused(iace, start_iace, tmp_path):
    """While a run uses a data directory, another one ends in 75 and names the process that uses it."""
    first = start_iace("run", "--nodes", 10, "--ticks", 100_000, cwd=tmp_path / "first")
    data = tmp_path / "first" / ".iace"
    until((data / "runs" / "1" / "journal.db").exists)
    result = iace("run", *SHORT, "--data-dir", data)
    assert result.code == 75
    assert f"held by another controller (process {first.pid})" in result.err
    assert result.report is None
    first.send_signal(signal.SIGTERM)
    ended = first.finish()
    is_consistent(ended, 143)


def test_a_data_directory_without_permission_is_not_permitted(iace, tmp_path):
    """A data directory without write permission ends in 77 with a remedy."""
    data = tmp_path / "read-only"
    data.mkdir()
    data.chmod(0o500)
    result = iace("run", *SHORT, "--data-dir", data, preexec_fn=without_root_privileges)
    assert result.code == 77, result.err
    assert result.err == (
        f"iace: {data}/lock: Permission denied: give write permission, or name another with --data-dir\n"
    )


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_virtual_run_stops_in_order(start_iace, number, code):
    """A signal in the middle of a run on the embedded plant ends it in 130 or 143, with journal and report."""
    running = start_iace("run", "--nodes", 10, "--ticks", 100_000)
    until(lambda: "GOVERNING" in (running.cwd / "stderr").read_text())
    running.send_signal(number)
    result = running.finish()
    is_consistent(result, code)
    last = journal(result)[-1]
    assert (last["kind"], last["data"]["exit_code"]) == ("RUN_ENDED", code)


ROWS = [
    [cell.strip() for cell in line.strip("|").split("|")]
    for line in (DOCS / "reference" / "scenarios.md").read_text(encoding="utf-8").splitlines()
    if re.match(r"\| [a-z-]+ \| .* \| \d+(:|\s)", line)
]


def told(name, code, report):
    """The result of a run, as the figures of the page."""
    begun_s = {phase["phase"]: phase["ended_s"] for phase in report["phases"]}.get("PHASE_III", 0.0)
    if code == 0 and (isolations := governed(report)):
        (fault,) = load_scenario(name).faults
        return f"0: isolated after {isolations[0]['intended_at_s'] - begun_s - fault.after_ticks:.0f} ticks"
    if code == 0 and any(trial["outcome"] == "kept" and trial["diagnosis"]["breached"] for trial in report["healing"]):
        return "0: healed by parameter trials"
    return str(code)


DAMAGE = {  # the check that finds it
    "ledger-tampering": "ledger.roots",
    "ledger-fork": "ledger.fork",
    "supply-inflation": "ledger.supply",
    "entropy-spike": "kpi.delta_entropy",
}

# The rows of the tutorial's table of features, by their scenario: a word of the row, and what the screen must show.
FEATURES = {
    "ledger-fork": ("Audit the ledger", r"ledger\.fork"),
    "byzantine-node": ("gravity well", r"\nIsolations.*Still isolated"),
    "heal-lambda": ("HARU λ", r"\nHealing.*kept +HARU λ1.* gas .*code 0.*healed by λ1 .*GAS\s+0"),
    "heal-alpha": ("CAF α", r"\nHealing.*kept +CAF α.*code 0.*healed by α 0 → .*ΔH 0"),
    "heal-i-eff": ("I_eff", r"\nHealing.*kept +I_eff limit.*code 0.*healed by I_lim .*I_eff 0"),
    "slow-drift": ("Forecast", r"\nProposals.*before a limit.*code 0.*GAS will break its limit"),
    "demand-surge": ("anomalies", r"\nAnomalies.*transaction_rate"),
    "slow-node": ("improvements", r"\nProposals.*Repair node-"),
}


@pytest.mark.parametrize(("name", "end"), [(row[0], row[2]) for row in ROWS], ids=[row[0] for row in ROWS])
def test_a_scenario_ends_as_the_page_says(name, end, tmp_path, capsys):
    """Exit code, time to the isolation, and whether it was healed are what a run of 50 nodes with seed 0 gives.

    A bad node is isolated with evidence, a fault of all nodes isolates none, and that of a cluster only as many as the
    budget allows. Damage to the ledger is found by the check for it. The screen shows what the tutorial promises.
    """
    report = tmp_path / "report"
    code = main(["run", "--scenario", name, "--data-dir", str(tmp_path / "data"), "--report", str(report)])
    document = json.loads((report / "report.json").read_text(encoding="utf-8"))
    is_valid(document, code)
    assert end.startswith(told(name, code, document))
    isolated = {isolation["node"] for isolation in governed(document)}
    assert len(isolated) == 1 if name.endswith("-node") else len(isolated) <= (15 if name == "cluster-fault" else 0)
    assert all(isolation["verified"] and isolation["gravity"] > 1.5 for isolation in governed(document))
    if name in DAMAGE:
        expected = {DAMAGE[name], "ledger.balances"} if name == "supply-inflation" else {DAMAGE[name]}
        assert expected <= checks(document, "failed") <= {*expected, "ledger.supply"}
        assert [phase["phase"] for phase in document["phases"]] == ["PHASE_I", "PHASE_II"]
    for guard in re.findall("`(.+?)`", end):
        assert guard in {blocked["guard"] for blocked in document["blocked"]}
    if name in FEATURES:
        screen = capsys.readouterr().err
        assert re.search(FEATURES[name][1], screen, re.DOTALL)
        assert screen.count(ExitCode(code).name) == 1
        if [proposal["kind"] for proposal in document["proposals"]] == ["none"]:
            page = (report / "report.md").read_text(encoding="utf-8")
            assert not re.search("See the proposals|proposal p-|Change nothing", screen + page)


def test_every_feature_of_the_tutorial_is_checked():
    """Each row of its table has the command of one of these scenarios."""
    page = (DOCS / "qecs" / "README.md").read_text(encoding="utf-8")
    rows = {name: row for row, name in re.findall(r"^\|([^|]*)\| `iace run --scenario ([\w-]+)`", page, re.MULTILINE)}
    assert rows.keys() == FEATURES.keys() <= {row[0] for row in ROWS}
    assert all(word in rows[name] for name, (word, _) in FEATURES.items())
    codes = dict(re.findall(r"--scenario ([\w-]+)` \|.*\| (\d+) \|$", page, re.MULTILINE))
    assert codes == {row[0]: row[2].partition(":")[0] for row in ROWS if row[0] in FEATURES}


def test_every_row_is_checked():
    """The page's table is read whole."""
    table = (DOCS / "reference" / "scenarios.md").read_text(encoding="utf-8").partition("## Kinds of fault")[0]
    assert len(ROWS) == table.count("\n| ") - 1  # without its header


@pytest.fixture
def traces(iace):
    """The exported journal of a run, and its proposals by the names of their files."""

    def read(run, *options, reports="reports"):
        export = iace("journal", "export", *options, cwd=run.cwd).out
        return export, {path.name: path.read_bytes() for path in (run.cwd / reports / "proposals").iterdir()}

    return read


@pytest.mark.parametrize(
    ("scenario", "nodes", "seed"),
    [
        at_night("byzantine-node", 20, 3),
        ("frequency-drift", 10, 1),
        at_night("cluster-fault", 20, 2),  # the next test repeats this run as well
    ],
)
def test_equal_runs_leave_equal_traces(iace, traces, tmp_path, scenario, nodes, seed):
    """Two equal runs differ only in the run's id and in wall-clock fields."""
    arguments = ("run", "--scenario", scenario, "--nodes", nodes, "--ticks", 120, "--seed")
    first = iace(*arguments, seed, cwd=tmp_path / "first")
    second = iace(*arguments, seed, cwd=tmp_path / "second", new_interpreter=True)  # whose sets have another order
    assert first.code == second.code
    export, proposals = traces(first)
    assert (export, proposals) == traces(second)
    assert len(export.splitlines()) > 10
    assert proposals
    reports = [
        {key: value for key, value in run.report.items() if key not in ("run_id", "wall")} for run in (first, second)
    ]
    assert reports[0] == reports[1]
    assert first.report["run_id"] != second.report["run_id"]
    for name in ("junit.xml", "kpis.png"):
        assert (first.cwd / "reports" / name).read_bytes() == (second.cwd / "reports" / name).read_bytes()


def test_names_of_files_and_the_way_of_saying_it_leave_no_trace(iace, traces):
    """The same settings from flags or variables, with other directories, give the same journal and proposals."""
    ran = ("run", "--scenario", "cluster-fault", "--ticks", 60)
    first = iace(*ran, "--seed", 2, "--nodes", 20)
    elsewhere = ("--data-dir", "kept/here", "--report", "told/there", "--textfile", "end.prom")
    second = iace(*ran, *elsewhere, env={"IACE_PLANT__SEED": "2", "IACE_PLANT__NODES": "20"}, new_interpreter=True)
    export, proposals = traces(first)
    assert (export, proposals) == traces(second, "--data-dir", "kept/here", reports="told/there")
    assert "PROPOSAL_WRITTEN" in export


def test_another_seed_is_another_run(iace, tmp_path):
    """The seed changes what happens."""
    run = ("run", "--nodes", 10, "--ticks", 1, "--seed")
    reports = [iace(*run, seed, cwd=tmp_path / str(seed)).report for seed in (1, 2)]
    assert reports[0]["journal_tip"]["hash"] != reports[1]["journal_tip"]["hash"]
