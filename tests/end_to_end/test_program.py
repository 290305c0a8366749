"""`iace` governs an owner's program as a process, and its owner reads no word of QECS."""

import json
import re
import signal
import socket
import time

import pytest

from testbed.real.served_program import KPIS, START_S, ServedProgram
from testbed.real.waiting import until

pytestmark = pytest.mark.process

DECLARATIONS = """
[kpi.wait_ms]
side = "at_most"
healthy = 40
[kpi.query_ms]
side = "at_most"
healthy = 160
[parameters.pool]
min = 2
max = 80
whole = true
"""
QECS_WORDS = re.compile(
    r"qecs|cluster|\bnodes?\b|gravity|\bwells?\b|ledger|wallet|\bfields?\b|coupling|lambda|coheren|dissonan|entropy"
    r"|isolat|core initiali|\bharu\b|\bcaf\b|i_eff|\bgas\b|\brsi\b|[λαΔ]",
    re.IGNORECASE,
)
PERMANENT_NAMES = re.compile(rf"COHERENT_LOCK|CRITICAL_DISSONANCE|{KPIS}")


def pooled(parameters):
    """A pool of 8 ends the waits, which are published as a text."""
    return {"wait_ms": f"{300 / parameters['pool']:.1f}", "query_ms": 44}


class Owner:
    """Runs commands in one directory, and keeps all that they have shown in `texts`."""

    def __init__(self, start_iace, folder):
        self.texts = []
        self._start_iace = start_iace
        self._folder = folder
        self._options = ("--data-dir", folder / "data")
        self._env = {"IACE_CONFIG": str(folder / "iace.toml")}

    def configure(self, url, declarations=DECLARATIONS, mode="act"):
        plant = f'[plant]\nkind = "http"\nurl = "{url}"\nmode = "{mode}"\ndeadline_s = 60\nconnect_s = 60\n'
        others = "[api]\nport = 0\n[schedule]\ninterval_s = 0.02\n[store]\nfree_min_mib = 16\n"
        (self._folder / "iace.toml").write_text(plant + others + declarations)

    def ask(self, *arguments):
        result = self._start_iace(*arguments, *self._options, cwd=self._folder / "shell", env=self._env).finish()
        self.texts += [] if "json" in arguments else [result.out, result.err]
        return result

    def state(self):
        return json.loads(self.ask("status", "--format", "json").out)

    def govern(self, awaited="GOVERNING"):
        self.daemon = self._start_iace("govern", *self._options, cwd=self._folder / "daemon", env=self._env)
        self.wait_for("the API answers")
        self.wait_for(awaited)

    def log(self):
        return (self.daemon.cwd / "stderr").read_text()

    def wait_for(self, pattern):
        def find():
            assert self.daemon.poll() is None, self.log()
            return re.search(pattern, self.log())

        return until(find)

    def stop(self):
        self.daemon.send_signal(signal.SIGTERM)
        result = self.daemon.finish()
        assert result.code == 128 + signal.SIGTERM, result.err
        self.texts += [result.err, (result.cwd / "reports" / "report.md").read_text()]


@pytest.fixture
def owner(start_iace, tmp_path):
    return Owner(start_iace, tmp_path)


def test_an_owner_reads_no_word_of_qecs(owner, tmp_path):
    """That holds from the doctor over a proposal and its trial to a lost connection, and for a run."""
    with ServedProgram(pooled, {"pool": 5}) as program:
        owner.configure(program.url, mode="approve")
        assert owner.ask("doctor").code == 0
        owner.govern()
        proposal = owner.wait_for(r"proposal (\S+) written")[1]
        for command in (["status"], ["explain", "wait_ms"], ["explain", "nothing"], ["proposals", "show", proposal]):
            owner.ask(*command)
        assert "needs your approval" in owner.ask("explain", "pool").out
        until(lambda: "waiting for your approval" in owner.ask("status").out)
        assert owner.ask("proposals", "approve", proposal, "--reason", "test").code == 0
        owner.wait_for("trial 1 is kept")
        assert re.search(r"trial 1 goes on: pool \d+ → \d+: it may be better", owner.log())
        finished = " ".join(owner.ask("proposals", "show", proposal).out.split())
        assert "pool between 2 and 80" in finished
        assert "proposals approve" not in finished
        healed = program.parameters["pool"]
        assert f"pool = {healed} (set by IACE; your value is 5)" in owner.ask("explain", "pool").out
        assert re.search(rf"kept: pool 5 → {healed}\s.*KPIs: wait_ms 60 → \d", owner.ask("report").out, re.DOTALL)
        for command in (["status"], ["history"], ["anomalies"], ["watch", "--ticks", "1"], ["journal", "show"]):
            owner.ask(*command)
        assert owner.ask("report", "--html", tmp_path / "page.html").code == 0
        owner.texts.append((tmp_path / "page.html").read_text())

        program.routes[KPIS] = None
        owner.wait_for("retrying until it answers|no measurements")
        owner.ask("status")
        assert owner.ask("doctor").code == 1
        owner.stop()
        owner.ask("status")
        unreachable = owner.ask("run")

        program.routes.clear()
        program.parameters = {"pool": 5}
        owner.configure(program.url)
        healing = owner.ask("run")
        owner.texts.append((healing.cwd / "reports" / "report.md").read_text())
    assert (unreachable.code, healing.code) == (69, 0)
    assert [trial["outcome"] for trial in healing.report["healing"]] == ["kept"]
    assert {check["status"] for phase in healing.report["phases"] for check in phase["checks"]} == {"passed"}
    lines = (line for text in owner.texts for line in text.replace(str(tmp_path), "").splitlines())
    assert [line for line in lines if QECS_WORDS.search(PERMANENT_NAMES.sub("", line))] == []


def test_the_report_shows_what_a_stop_has_interrupted(owner, start_iace, tmp_path):
    """It has the values on trial, and the time without IACE. The waiting command says that it has no verdict."""
    with ServedProgram(lambda _: {"wait_ms": 3, "query_ms": 44}, {"pool": 5}) as program:
        owner.configure(program.url, DECLARATIONS + "[healing]\nmeasure_ticks = 3000\n")
        owner.govern()
        options = ("--reason", "test", "--data-dir", tmp_path / "data")
        waiting = start_iace("proposals", "try", "pool=9", *options, cwd=tmp_path / "waiting")
        owner.wait_for("trial 1: pool 5 → 9")
        owner.stop()
        assert "has no verdict" in waiting.finish().err
        time.sleep(1.0)  # shorter interruptions are not listed
        owner.govern("the API answers")
        until(lambda: "IACE did not govern from" in owner.ask("report").out)
        assert "tried: pool 9" in owner.ask("report").out
        assert program.parameters == {"pool": 5}
        owner.stop()


def test_names_of_qecs_mean_nothing_for_a_program(owner):
    """A run heals `coherence` by `alpha`, and shows both under these names."""
    names = DECLARATIONS.replace("wait_ms", "coherence").replace("query_ms", "error_ratio").replace("pool", "alpha")
    with ServedProgram(lambda values: {"coherence": 300 / values["alpha"], "error_ratio": 44}, {"alpha": 5}) as program:
        owner.configure(program.url, names)
        run = owner.ask("run")
    assert run.code == 0, run.err
    assert program.parameters["alpha"] >= 8
    assert run.report["kpis"].keys() == {"coherence", "error_ratio"}
    page = (run.cwd / "reports" / "report.md").read_text()
    assert re.search(r"alpha 5 → \d+ \| coherence 60 → [\d.]+, error_ratio 44 → 44 ", page)
    without_receipts = re.sub(r"an\s+estimated\s[^%]+%[^%]+%", "", run.err + page)
    assert not re.search("[α%]", without_receipts)


def test_a_daemon_outlasts_a_late_server_and_wild_readings(owner):
    """It starts before the program, governs while all KPIs are null, and counts 1e308 as a broken limit."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = unused.getsockname()
    owner.configure(f"http://{address[0]}:{address[1]}")
    owner.govern("retrying until it answers")
    assert owner.state()["system"] == "program"
    kpis = {"wait_ms": None, "query_ms": None}
    with ServedProgram(lambda _: kpis, {"pool": 5}, address) as program:
        owner.wait_for("GOVERNING")
        kpis["wait_ms"] = 1e308
        until(lambda: owner.state()["unhealthy"] == ["wait_ms"])
        later = program.ticks + 150
        until(lambda: program.ticks > later or owner.daemon.poll() is not None)
        assert owner.state()["unknown"] == ["query_ms"]
        owner.stop()


def test_a_run_with_an_unreadable_kpi_has_no_verdict(owner):
    with ServedProgram(lambda _: {"wait_ms": 3, "query_ms": "n/a"}, {"pool": 5}) as program:
        owner.configure(program.url)
        run = owner.ask("run", "--ticks", 5)
    assert run.code == 61
    assert "query_ms, which is no number, but 'n/a'" in run.err


def test_a_cluster_with_kpis_of_its_own_stays_a_cluster(owner):
    """The daemon has presumed a program. It turns into that of a cluster, also for a reload and after a restart."""
    with ServedProgram(lambda _: {"wait_ms": 3, "query_ms": 44, "cs": 0.97}, {"pool": 5, "lambda1": 0.3}) as cluster:
        owner.configure(cluster.url)
        owner.govern("PHASE_I: core initialisation")
        assert "coherence" in owner.ask("explain", "coherence").out
        owner.configure(cluster.url, DECLARATIONS + "[parameters.lambda1]\nmin = 1\nmax = 9\n")
        assert "within 0.01 to 1" in "".join(
            vars(owner.ask("reload", "--reason", "test"))[key] for key in ("out", "err")
        )
        owner.configure(cluster.url, DECLARATIONS + "[parameters.lambda1]\n")
        assert owner.ask("reload", "--reason", "test").code == 0
        ranges = {tunable["name"]: (tunable["min"], tunable["max"]) for tunable in owner.state()["tunables"]}
        assert ranges == {"pool": (2, 80), "lambda1": (0.01, 1)}
        owner.stop()
        owner.configure(cluster.url, DECLARATIONS + "[parameters.lambda1]\nmin = 1\nmax = 9\n")
        assert [owner.ask(command).code for command in ("run", "doctor")] == [78, 1]
    owner.configure(cluster.url)
    owner.govern("retrying until it answers")
    assert owner.state()["system"] != "program"
    owner.stop()


def test_the_trial_of_a_killed_daemon_is_rolled_back(owner):
    """The program stops ticking at the first step, so that only the background process can take that back."""
    kpis = {"wait_ms": 60, "query_ms": 44}

    def measure(parameters):
        if parameters != {"pool": 5}:
            program.routes[KPIS] = {"timestamp": START_S + program.ticks, **kpis}
        return kpis

    with ServedProgram(measure, {"pool": 5}) as program:
        owner.configure(program.url)
        owner.govern()
        until(lambda: KPIS in program.routes)
        owner.daemon.kill()
        owner.daemon.finish()
        until(lambda: program.parameters == {"pool": 5})
