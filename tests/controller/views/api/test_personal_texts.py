"""Without a token, no answer has the names of operators, what they wrote, or examples of requests."""

import json
import stat
from contextlib import closing

import pytest
from governed_fleet import GoverningFleet

from controller import cli
from controller.cluster.ledger.replicas import REPLICATION
from controller.cluster.phases.monitoring import AUDIT
from controller.config.settings import ApiSettings
from controller.runtime.leadership import plant_lease
from controller.views.alerting.alerts import by_name
from controller.views.api.client import ApiClient
from controller.views.api.personal_texts import HIDDEN, PersonalTexts
from controller.views.api.server import STREAM, ApiServer, create_app
from controller.views.api.tokens import Role, TokenFile
from controller.views.report import report_files
from metrics.errors import StoreFailedError
from state import action
from state.exit_codes import ExitCode
from state.journal.journal import Journal
from state.operator_commands import accepted_findings
from testbed.real.governing import Governing

PERSONAL = ("zoltana", "quillon", "xyzzy", "plugh", "wombat")
REASONS = ("xyzzy", 'Ticket #7:  "plugh" asked\tfor it.', "(wombat) é")


@pytest.fixture(params=["cluster", "fleet"])
def governed(request, tmp_path, monkeypatch):
    """A daemon that was given every kind of command, also before a restart."""
    monkeypatch.setattr(plant_lease, "LEASE_S", 3600.0)
    governed = Governing(tmp_path) if request.param == "cluster" else GoverningFleet(tmp_path, monkeypatch)
    governed.governing().ticks(40)
    governed.submit(action.Pause(1.0), by="quillon (local)", reason="plugh", key="quillon (local):1")
    governed.daemon.stop(ExitCode.NOT_LEADER, "wombat requested that another controller leads: a new rack")
    governed.restart()
    governed.ticks(40)
    first, second, *_ = (node["node"] for node in governed.daemon.nodes())
    commands = (
        action.Resume(),
        action.Isolate(first, 600.0),
        action.Exempt(second, action.ExemptionKind.VETO, 600.0),
        action.Restore(second),
        action.StartDeployment("shop", 600.0),
        action.Pause(600.0),
    )
    for number, command in enumerate(commands):
        governed.submit(command, by="zoltana", reason=REASONS[number % len(REASONS)], key=f"zoltana:{number}")
        governed.ticks(3)
    governed.daemon.journal_problems()
    yield governed
    governed.daemon.stop(ExitCode.TERMINATED, "TERMINATED")
    governed.die()
    governed.lease.__exit__(None, None, None)


def all_answers(governed, headers):
    """The text of each route that reads, by its address."""
    daemon = governed.daemon
    tokens = TokenFile(governed.directory / "tokens.json")
    app = create_app(daemon, ApiSettings(rate_per_s=1e6, burst=1e6, anonymous_read=True), tokens)
    paths = [rule.rule for rule in app.url_map.iter_rules() if "GET" in rule.methods and not rule.arguments]
    paths = [path for path in paths if path.startswith("/api") and "stream" not in path]
    subjects = [*(node["node"] for node in daemon.nodes()), "shop", *range(1, daemon.journal_end() + 1)]
    paths += ["/readyz", "/metrics", "/api/services/shop", "/api/report?service=shop", "/api/events?by=zoltana"]
    paths += [f"/api/explain/{subject}" for subject in subjects]
    paths.append(f"/api/events/stream?after=0&limit={daemon.journal_end()}")
    answers = {}
    for path in paths:
        with closing(app.test_client().get(path, headers=headers)) as response:
            assert response.status_code != 500
            answers[path] = response.text.lower()
    app.extensions[STREAM].stop()
    return answers


@pytest.mark.proof
def test_no_route_has_anything_personal_without_a_token(governed):
    """With a token, the same routes have all of it."""
    for path, text in all_answers(governed, {}).items():
        assert [word for word in PERSONAL if word in text] == [], path
    token = TokenFile(governed.directory / "tokens.json").create("dashboard", Role.VIEWER)
    journal = all_answers(governed, {"Authorization": f"Bearer {token}"})["/api/journal"]
    assert all(word in journal for word in PERSONAL)


@pytest.mark.parametrize("fault", [{"kind": "inflation", "magnitude": 1}, {"kind": "tampering"}], ids=str)
def test_no_route_has_the_findings_in_a_ledger_without_a_token(tmp_path, fault):
    """They name accounts and amounts. Everybody still learns that the ledger is damaged."""
    governed = Governing(tmp_path).governing()
    governed.inject({"id": "fault", **fault})
    governed.ticks(40)
    governed.daemon._publish_status(at_once=True)
    governed.daemon.journal_problems()
    findings = [json.dumps(text.lower())[1:30] for text in governed.daemon.metrics().checks.ledger_failures.values()]
    anonymous = all_answers(governed, {})
    token = TokenFile(governed.directory / "tokens.json").create("dashboard", Role.VIEWER)
    state = all_answers(governed, {"Authorization": f"Bearer {token}"})["/api/control/state"]
    governed.daemon.stop(ExitCode.TERMINATED, "TERMINATED")
    governed.die()
    governed.lease.__exit__(None, None, None)
    assert {finding in state for finding in findings} == {True}
    assert [path for path, text in anonymous.items() if any(finding in text for finding in findings)] == []
    assert 'iace_status{alert="iaceledgerdamaged"' in anonymous["/metrics"]


@pytest.mark.parametrize(
    "answer",
    [
        by_name()["IaceClusterCheckFailed"].sentence.format(subject=REPLICATION, what="a balance of acme"),
        by_name()["IaceClusterCheckFailed"].sentence.format(subject=AUDIT, what="IACE does not judge acme"),
        accepted_findings("the account acme holds 5 tokens"),
        {"unchecked": [{"check": "ledger.balances", "reason": "acme holds 5 tokens"}]},
    ],
)
def test_other_texts_with_accounts_are_hidden_too(answer):
    """They are no damage, or not any more."""
    hidden = json.dumps(PersonalTexts().hidden_in(answer))
    assert ("acme" in hidden, HIDDEN in hidden) == (False, True)


@pytest.mark.parametrize("governed", ["fleet"], indirect=True)
def test_other_accounts_cannot_read_the_reports_of_a_daemon(governed):
    """That includes those which replace the readable ones of an earlier release."""
    reports = governed.directory / "reports"
    governed.daemon.write_report(reports)
    for path in reports.iterdir():
        path.chmod(0o644)
    governed.daemon.write_report(reports)
    assert cli.main(["report", "--html", str(reports / "page.html"), "--data-dir", str(governed.directory)]) == 0
    assert "zoltana" in (reports / "page.html").read_text()
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in reports.iterdir()}
    assert modes == dict.fromkeys((*report_files.FILES, "page.html"), 0o600)


def test_the_status_hides_them_while_the_journal_cannot_be_read(governed, monkeypatch):
    """It stays available, and keeps what is not personal."""

    def unreadable(_journal):
        raise StoreFailedError("away")

    monkeypatch.setattr(Journal, "reader", unreadable)
    state = governed.daemon.personal_texts().hidden_in(governed.daemon.state())
    assert [word for word in PERSONAL if word in json.dumps(state).lower()] == []
    assert state["phase"] == governed.phase


def test_the_commands_of_the_daemons_account_see_everything(governed):
    """They repeat an incomplete answer with the owner's token."""
    server = ApiServer(governed.daemon, ApiSettings(), governed.directory)
    client = ApiClient(f"http://127.0.0.1:{server.start(0)}")
    try:
        assert "zoltana" in json.dumps(client.get("api", "control", "state"))
    finally:
        server.stop()


def test_common_words_as_names_and_reasons_leave_other_values_alone():
    """A client can still read names of servers and statuses."""
    texts = PersonalTexts()
    texts.learn_fields([{"by": "web", "reason": "slow"}, {"by": "policy", "reason": "errors"}])
    unchanged = {"service": "web", "status": "slow", "text": "web/web1 is slow, with errors", "by": "policy"}
    assert texts.hidden_in(unchanged) == unchanged
    hidden = texts.hidden_in({"by": "web", "reason": "slow", "text": "isolating web1 by web: slow"})
    assert hidden == {"by": HIDDEN, "reason": HIDDEN, "text": f"isolating web1 by {HIDDEN}: {HIDDEN}"}


def test_examples_of_requests_are_left_out():
    """So are routes, which may contain a name. The numbers by status stay."""
    recent = {"statuses": {"500": 3}, "routes": [{"route": "GET /blog/alice"}], "examples": [{"route": "GET /a"}]}
    expected = {"statuses": {"500": 3}, "routes": [], "examples": []}
    assert PersonalTexts().hidden_in({"recent_requests": recent}) == {"recent_requests": expected}
    finding = {"route": "GET /blog/alice", "text": "9 % of requests for GET /blog/alice, peers 0 %"}
    assert PersonalTexts().hidden_in(finding) == {"route": HIDDEN, "text": f"9 % of requests for {HIDDEN}, peers 0 %"}
