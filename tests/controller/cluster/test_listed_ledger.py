"""A server with the routes of QECS v1.5 has its ledger audited, by runs that continue each other, and by the daemon."""

import json
import subprocess
import sys
import time
from copy import deepcopy

import pytest
from problem_stage import ProblemClock

from controller.cli import main
from controller.cluster.plants.wallet_reader import BALANCES_MAX
from controller.config.settings import NotifySettings
from controller.runtime.leadership import plant_lease
from controller.views.alerting import notifications
from controller.views.alerting.messages import Delivery
from state.action import AcceptLedger
from state.exit_codes import ExitCode
from state.machine.event import EventKind
from testbed.real.governing import Governing


@pytest.fixture
def server(start_fake_qecs, monkeypatch, tmp_path):
    """As QECS v1.5, it sends all transactions as one array, and computes its wallets with floats."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(plant_lease, "LEASE_S", 3600.0)
    for name in ("CONNECT_S", "DEADLINE_S", "UNAVAILABLE_S"):
        monkeypatch.setenv(f"IACE_PLANT__{name}", "60")
    server = start_fake_qecs()
    server.wallets = {"SYSTEM_A": {"flx_balance": 10_000.0}, "USER_ALPHA": {"flx_balance": 500.5}}
    server.transactions = []
    server.theft = lambda: None
    usual_answer = server.get

    def pay(name, sender, amount):
        server.wallets.setdefault(sender, {"flx_balance": 0})["flx_balance"] -= amount
        server.wallets["USER_ALPHA"]["flx_balance"] += amount
        fields = {"id": name, "sender": sender, "receiver": "USER_ALPHA", "amount": amount}
        server.transactions.append({**fields, "status": "APPROVED"})

    def get(target):
        path = target.partition("?")[0]
        if path == "/field/curvature_metrics":
            pay(f"t{server.ticks}", "SYSTEM_A", 0.1 + server.ticks % 7)
            if server.ticks == 120:
                server.theft()
        lists = {"/wallets": server.wallets, "/transactions": server.transactions}
        return (200, lists[path]) if path in lists else usual_answer(target)

    server.pay = pay
    server.get = get
    return server


@pytest.mark.proof
@pytest.mark.parametrize(
    ("theft", "failed"),
    [
        (lambda _: None, set()),
        (lambda server: server.pay("big", "empty", 150_000.0), {"ledger.overdraft"}),
        (lambda server: server.pay("t5", "SYSTEM_A", 5.1), {"ledger.repeats"}),
        (lambda server: server.wallets.update(THIEF={"flx_balance": 0.01}), {"ledger.balances"}),
    ],
    ids=["honest", "overdraft", "repetition", "no transaction"],
)
def test_a_run_judges_the_list(server, tmp_path, theft, failed):
    """It needs no probes for a verdict, and waits for a doubt about its last ticks."""
    server.theft = lambda: theft(server)
    flags = ("--interval", "0.002", "--ticks", "10", "--data-dir", "data", "--report", "report")
    code = main(["run", "--url", server.url, *flags])
    report = json.loads((tmp_path / "report" / "report.json").read_text())
    checks = [check for phase in report["phases"] for check in phase["checks"]]
    assert {check["name"] for check in checks if check["status"] == "failed"} == failed
    assert code == (20 if failed else 0)


def test_the_doctor_says_what_a_list_cannot_show(server, capsys):
    """It also names a malformed transaction."""

    def doctor():
        main(["doctor", "--url", server.url, "--skip", "api", "--data-dir", "data", "--format", "json"])
        return json.dumps(next(check for check in json.loads(capsys.readouterr().out) if check["name"] == "plant"))

    assert "cannot see a rewritten past" in doctor()
    del server.transactions[0]["amount"]
    assert "transactions[0].amount is missing" in doctor()


def audit(server, tmp_path, *flags):
    """The exit code of a run that audits the ledger alone, and its causes."""
    arguments = ("--interval", "0.002", "--data-dir", "data", "--report", "report", "--only-ledger", *flags)
    code = main(["run", "--url", server.url, *arguments])
    return code, " ".join(json.loads((tmp_path / "report" / "report.json").read_text())["causes"])


def accept():
    return main(["ledger", "accept", "--reason", "ticket 7", "--data-dir", "data"])


def fail(server, path, status, times):
    """Let a route answer with this status so many times."""
    usual_answer = server.get
    statuses = iter([status] * times)

    def get(target):
        failure = next(statuses, None) if target.partition("?")[0] == path else None
        return usual_answer(target) if failure is None else (failure, {})

    server.get = get


@pytest.mark.proof
def test_a_theft_between_two_runs_stays_until_it_is_undone_or_accepted(server, tmp_path, capsys):
    """The verdict says what is taken on trust, and the journal has the reason."""
    code, causes = audit(server, tmp_path)
    assert (code, "taken on trust: the first balances that IACE saw of 2 accounts" in causes) == (0, True)
    assert "comparing the balances for 30 to 120 s" in capsys.readouterr().err
    assert accept() == 1
    server.wallets["THIEF"] = {"flx_balance": 0.01}
    for _ in range(2):
        code, causes = audit(server, tmp_path)
        assert (code, "THIEF holds 0.01 tokens" in causes) == (20, True)
    del server.wallets["THIEF"]
    assert audit(server, tmp_path)[0] == 0
    server.pay("big", "empty", 150_000.0)
    assert (audit(server, tmp_path)[0], accept()) == (20, 0)
    code, causes = audit(server, tmp_path)
    assert (code, "ticket 7" in causes) == (0, True)
    capsys.readouterr()
    main(["journal", "export", "--data-dir", "data"])
    events = map(json.loads, capsys.readouterr().out.splitlines())
    (command,) = (event["data"] for event in events if event["kind"] == "COMMANDED")
    assert (command["reason"], "empty paid 150000" in command["answer"]) == ("ticket 7", True)


@pytest.mark.proof
@pytest.mark.parametrize("path", ["/wallets", "/transactions"])
@pytest.mark.parametrize(("status", "times", "code"), [(503, 2, 20), (405, 1, 20), (403, 1000, 61), (404, 1000, 61)])
def test_no_failure_of_a_route_lets_a_run_pass(server, tmp_path, path, status, times, code):
    """A failure that passes is retried."""
    server.pay("big", "empty", 150_000.0)
    fail(server, path, status, times)
    assert audit(server, tmp_path)[0] == code


@pytest.mark.proof
def test_a_ledger_cannot_hide_its_findings_behind_404(server, tmp_path):
    """A damaged store does not let them vanish either."""
    server.pay("big", "empty", 150_000.0)
    assert audit(server, tmp_path)[0] == 20
    fail(server, "/wallets", 404, 1000)
    assert audit(server, tmp_path)[0] == 20
    (stored,) = (tmp_path / "data" / "ledgers").iterdir()
    stored.write_bytes(stored.read_bytes()[:100])
    assert main(["run", "--url", server.url, "--data-dir", "data", "--only-ledger"]) == 65


@pytest.fixture
def module_server(server):
    """As QECS v1.5 with its ledger module: commits appear at GET /ledger, and the list and the wallets never move."""
    commits = []
    usual_answer = type(server).get

    def get(target):
        path = target.partition("?")[0]
        answers = {
            "/wallets": server.wallets,
            "/transactions": [],
            "/ledger": {"balances": {}, "transactions": commits},
        }
        return (200, answers[path]) if path in answers else usual_answer(server, target)

    def post(_path, body):
        request = json.loads(body)
        if request.get("state", {}).get("cs", 0.9) < 0.95:
            return 400, {"status": "REJECTED", "error": "too little coherence"}
        server.commit(**request)
        return 200, {"status": "APPROVED", "tx_id": request["id"]}

    server.commit = lambda **request: commits.append({"tx_data": request, "fee": 0.01})
    server.get = get
    server.post = post
    return server


@pytest.mark.proof
def test_commits_that_reach_no_wallet_are_audited(module_server, tmp_path):
    """Honest payments pass, also with tokens that were just received; no field of a request hides a theft."""
    server = module_server
    assert audit(server, tmp_path)[0] == 61
    server.commit(id="t1", sender="SYSTEM_A", recipient="new", amount=10_000)
    server.commit(sender="new", receiver="USER_ALPHA", amount=400)
    server.commit(sender="new", receiver="USER_ALPHA", amount=400)
    code, causes = audit(server, tmp_path)
    assert (code, "taken on trust: the wallets as opening balances" in causes) == (0, True)
    server.commit(id="minted", sender=None, recipient="SYSTEM_A", amount=1000)
    assert audit(server, tmp_path)[0] == 61
    server.commit(id="t2", sender="SYSTEM_A", recipient="thief", amount=1, status="REJECTED")
    server.commit(id="t1", sender="USER_ALPHA", recipient="thief", amount=1)
    code, causes = audit(server, tmp_path)
    assert (code, "SYSTEM_A paid 1 tokens in the transaction t2" in causes, "ledger.repeats" in causes) == (
        20,
        True,
        True,
    )


@pytest.mark.proof
def test_probes_show_both_faults_of_such_a_server(module_server, tmp_path):
    """They need no settings."""
    code, causes = audit(module_server, tmp_path, "--allow-probes")
    assert (code, "ledger.probe.overdraft" in causes, "ledger.repeats" in causes) == (20, True, True)


@pytest.fixture
def govern(server, tmp_path):
    """Call it for a daemon of the server, which the test ticks."""
    started = []

    def start():
        started.append(Governing(tmp_path / "data", kind="http", url=server.url))
        return started[-1]

    yield start
    for governed in started:
        governed.daemon.stop(ExitCode.TERMINATED, "the test is over")
        governed.die()
        governed.lease.__exit__(None, None, None)


def failures(governed):
    governed.daemon._publish_status(at_once=True)
    return governed.daemon.metrics().checks.failures


@pytest.mark.proof
def test_a_daemon_continues_the_audit_of_a_run_and_takes_an_acceptance(server, govern, tmp_path):
    """The acceptance is journaled, and outlasts a crash."""
    assert audit(server, tmp_path)[0] == 0
    server.wallets["THIEF"] = {"flx_balance": 5.0}
    governed = govern()
    governed.until(lambda: "ledger.balances" in failures(governed))
    assert "THIEF holds 5 tokens" in governed.submit(AcceptLedger()).text
    assert not governed.submit(AcceptLedger()).accepted
    governed.restart()
    governed.ticks(100)
    assert (failures(governed), governed.kinds().count(EventKind.COMMANDED)) == ({}, 1)


@pytest.mark.proof
def test_each_theft_is_sent_once(server, govern, monkeypatch):
    """A standing finding hides no later one, not even of the same check."""
    messages = []
    delivered = Delivery(delivered=True, answer="200")
    monkeypatch.setattr(notifications, "deliver", lambda _, message: messages.append(message) or delivered)
    monkeypatch.setattr(notifications, "obstacle", lambda _: "")
    monkeypatch.setattr(NotifySettings, "is_configured", True)
    clock = ProblemClock(monkeypatch, time.time())
    governed = govern()
    governed.ticks(100)
    for name, sender, finding in (("big", "empty", "empty"), ("t5", "SYSTEM_A", "t5"), ("next", "poor", "poor")):
        server.pay(name, sender, 5.1)
        governed.until(lambda finding=finding: finding in str(failures(governed)))
        for _ in range(5):
            governed.ticks(20)
            clock.reports(governed.daemon, 200.0)
        assert finding in messages[-1].lines[0]
        governed.restart()
    sent = [message.fields["status"] for message in messages if message.fields["alert"] == "IaceLedgerDamaged"]
    assert sent == ["problem", "update", "update"]


@pytest.mark.proof
@pytest.mark.parametrize("status", [404, 500])
def test_an_audit_that_has_stopped_is_a_problem(server, govern, status):
    """That holds also if the route fails at the daemon's next start, and the audit goes on once it answers."""
    governed = govern().governing()
    governed.ticks(70)
    usual_answer = server.get
    fail(server, "/wallets", status, 1000)
    governed.restart()
    governed.until(lambda: "plant.modules" in failures(governed))
    server.get = usual_answer
    server.pay("big", "empty", 150_000.0)
    governed.until(lambda: failures(governed).keys() == {"ledger.overdraft"})


@pytest.mark.proof
def test_an_unreadable_entry_is_a_problem_until_it_is_accepted(server, govern):
    """It is no damage."""
    governed = govern().governing()
    server.transactions.append({"id": "odd", "sender": "ann", "receiver": "bob", "amount": "much"})
    governed.until(lambda: failures(governed))
    assert "does not judge ann, bob" in failures(governed)["plant.audit"]
    assert governed.submit(AcceptLedger()).accepted
    governed.ticks(30)
    assert failures(governed) == {}


@pytest.mark.proof
@pytest.mark.parametrize("amount", [0.01, 0.5])
def test_the_first_run_learns_busy_accounts_exactly(server, tmp_path, amount):
    """So the next one finds a small theft, although the payments repeat themselves."""
    assert audit(server, tmp_path)[0] == 0
    server.wallets["SYSTEM_A"]["flx_balance"] -= amount
    server.wallets["USER_ALPHA"]["flx_balance"] += amount
    assert audit(server, tmp_path)[0] == 20


def peak_mib(command):
    """The largest memory of a command that succeeds. A direct child would inherit the peak of this test's server."""
    measure = (
        "import resource, subprocess, sys; subprocess.run(sys.argv[1:], stdout=sys.stderr, check=True);"
        "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
    )
    return int(subprocess.check_output([sys.executable, "-c", measure, *command])) / 1024


@pytest.mark.proof
@pytest.mark.timeout(900)
def test_the_largest_ledger_fits_into_the_memory_of_the_unit(server, tmp_path):
    """That holds for its first run, and for one that continues. One more account is refused."""
    server.wallets |= {f"account-{number}": {"balance": number / 100} for number in range(BALANCES_MAX - 2)}
    command = [sys.executable, "-m", "controller", "run", "--url", server.url, "--only-ledger", "--interval", "0.002"]
    for _ in range(2):
        assert peak_mib(command) < 1024
    server.wallets["one more"] = {"balance": 0}
    code, causes = audit(server, tmp_path)
    assert (code, f"IACE audits at most {BALANCES_MAX:,}" in causes) == (61, True)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("amounts", "stolen"), [((100, 30, 5), 5), ((100, 30, 5), 35), ((100, 30, 5), 135), ((5, 5, 5), 5), ((5, 5, 5), 10)]
)
def test_a_theft_back_to_an_earlier_balance_is_named_and_can_be_accepted(server, tmp_path, amounts, stolen):
    """The ledger is idle, so by itself that balance looks like one of a replica that lags."""
    server.wallets["carol"] = {"flx_balance": 300}
    for name, sender, amount in zip("abc", ("SYSTEM_A", "carol", "SYSTEM_A"), amounts, strict=True):
        server.pay(name, sender, amount)
    idle = deepcopy({"/wallets": server.wallets, "/transactions": server.transactions})
    busy_answer = server.get
    server.get = lambda target: (200, idle[path]) if (path := target.partition("?")[0]) in idle else busy_answer(target)
    assert audit(server, tmp_path)[0] == 0
    idle["/wallets"]["USER_ALPHA"]["flx_balance"] -= stolen
    code, causes = audit(server, tmp_path)
    assert code == 20
    assert f"USER_ALPHA holds {stolen} tokens less" in causes
    assert accept() == 0
    assert audit(server, tmp_path)[0] == 0
