"""Balancers that are controlled by an operator's own program."""

import json
import os
import re
import runpy
import subprocess
import sys
import time
from pathlib import Path

import pytest

from controller.balancers.command import Command, CommandKind
from controller.balancers.kind import Mark
from controller.runtime.doctor_findings import CheckFailedError
from controller.runtime.processes import OUTPUT_MAX_BYTES, run_program
from metrics.errors import PlantRefusedError, PlantUnavailableError
from metrics.server_choice import Chooser
from testbed.real.command_stage import PROGRAMS, ConsulStage, ListenerRuleStage, NginxStage, TargetGroupStage

DEADLINE_S = 60.0
MARK = Mark("run/isolate-1", 2, 1_800_000_000.0)


def program(text):
    """An actuator that runs this Python code, where `verb` and `rest` are the program's arguments."""
    return Command([sys.executable, "-c", f"import os, sys, time\nverb, *rest = sys.argv[1:]\n{text}"])


def listing(text):
    return program(f"print({text!r})").nodes(frozenset({"ours"}), DEADLINE_S)


def test_states_and_addresses():
    """A line has a name and a state, and may have a mark and an address; a name with a port is an address."""
    members = listing(f"a in\n\nb down h:1\nours isolated {MARK.text} h:2\nc:3 isolated\n[::1]:4 held")
    flags = ("admitted", "serving", "held", "drained")
    assert {member.name: {flag for flag in flags if getattr(member, flag)} for member in members} == {
        "a": {"admitted", "serving"},
        "b": {"admitted"},
        "ours": {"drained"},
        "c:3": {"held", "drained"},
        "[::1]:4": {"held"},
    }
    assert [member.address for member in members] == [None, "h:1", "h:2", "c:3", "[::1]:4"]


@pytest.mark.parametrize(
    ("reported", "configured", "chooser"),
    [
        ("", "unknown", Chooser.UNKNOWN),
        ("choice=later", "unknown", Chooser.UNKNOWN),
        ("choice=nothing", "unknown", Chooser.NOTHING),
        ("choice=unknown", "client", Chooser.CLIENT),
        ("", "nothing", Chooser.NOTHING),
        ("choice=key", "nothing", Chooser.KEY),
    ],
)
def test_the_choice_is_unknown_unless_the_program_or_the_setting_names_it(reported, configured, chooser):
    """What the program has read outranks the setting."""
    kind = CommandKind(command=(sys.executable, "-c", f"print('a in {reported}')"), choice=configured)
    assert [member.choice.chooser for member in kind.read_members(DEADLINE_S)] == [chooser]


@pytest.mark.parametrize(("peer", "is_waiting"), [("in", True), ("down", False)])
def test_a_backup_waits_while_another_server_serves(peer, is_waiting):
    """The return of a drained server could take the requests from it."""
    drained, _, backup = listing(f"ours isolated {MARK.text}\npeer {peer}\nspare in backup=true")
    assert (drained.is_backed_up, backup.is_backup, backup.waiting) == (True, True, is_waiting)


@pytest.mark.parametrize(
    "line", ["a", "a up", "--all in", "a in h:1 h:2", f"a isolated {MARK.text} {MARK.text}", "b held"]
)
def test_invalid_line_is_an_error(line):
    """One invalid line, or a name that occurs twice, makes the whole answer invalid."""
    with pytest.raises(PlantUnavailableError, match=r"expected NAME STATE \[ADDRESS\] \[MARK\]|lists a node twice"):
        listing(f"b in\n{line}")


@pytest.mark.parametrize(("code", "error"), [(77, PlantRefusedError), (1, PlantUnavailableError)])
def test_exit_codes(code, error):
    """Only exit code 77 means that nothing was changed; the error has the text from standard error."""
    actuator = program(f"print('a in')\nif verb != 'nodes': sys.exit('no rights' if {code} == 1 else {code})")
    with pytest.raises(error, match="no rights" if code == 1 else "gives no reason"):
        actuator.isolate("a", MARK, DEADLINE_S)


def test_arguments_are_passed_without_a_shell(tmp_path):
    """The name is passed unchanged, and the mark is the last argument."""
    name = "$(touch${IFS}x);'"
    actuator = program(f"print({name!r}, 'in')\nif rest: open({str(tmp_path / 'arguments')!r}, 'w').write(repr(rest))")
    actuator.isolate(name, MARK, DEADLINE_S)
    assert (tmp_path / "arguments").read_text() == repr([name, MARK.text])


def test_deadline_ends_child_processes(tmp_path):
    """At the deadline the program ends together with its child processes."""
    child = f"import time; time.sleep(2); open({str(tmp_path / 'alive')!r}, 'w')"
    actuator = program(f"import subprocess\nsubprocess.Popen([sys.executable, '-c', {child!r}])\nprint('a in')")
    with pytest.raises(PlantUnavailableError, match="did not end in time"):
        actuator.nodes(frozenset(), 0.5)
    time.sleep(2.5)
    assert not (tmp_path / "alive").exists()


def test_oversized_output_is_refused():
    """Output over the size limit is not read to its end."""
    with pytest.raises(ValueError, match=f"limit of {OUTPUT_MAX_BYTES} bytes"):
        run_program([sys.executable, "-c", "while True: print('x' * 1_000_000)"], time.monotonic() + DEADLINE_S)


def test_missing_program_is_named(tmp_path):
    """The error names a program that does not exist or is not executable, and the setting."""
    (tmp_path / "plain").write_text("")
    for name in ("none", "plain"):
        with pytest.raises(PlantUnavailableError, match=rf"{name} nodes` failed: .*; see fleet.actuator.command"):
            Command([str(tmp_path / name)]).nodes(frozenset(), DEADLINE_S)


def test_isolations_in_a_batch_share_a_listing(tmp_path, monkeypatch):
    """Fifty bad servers among thousands are isolated quickly; after the batch, each change reads again."""
    monkeypatch.setattr("controller.balancers.driver.READING_MAX_S", DEADLINE_S)
    log = tmp_path / "log"
    actuator = program(f"open({str(log)!r}, 'a').write(verb + ' ')\nif verb == 'nodes': print('a in\\nb in\\nc in')")
    actuator.begin_batch(("a", "b", "c"))
    for node in ("a", "b", "c"):
        actuator.isolate(node, MARK, DEADLINE_S)
    actuator.end_batch(DEADLINE_S)
    actuator.isolate("a", MARK, DEADLINE_S)
    assert log.read_text().split() == ["nodes", "isolate", "isolate", "isolate", "nodes", "isolate"]


@pytest.mark.parametrize("text", ["iace", "iace/x/1/k", "iace/-/x/k", "other/-/1/k", "iace/2026-01-01T00:00:00Z/1", ""])
def test_other_texts_are_not_marks(text):
    """Text in another format is not read as a mark of IACE."""
    assert Mark.read(text) is None


def test_marks_have_no_spaces():
    """A mark is a single word and is read back unchanged, whatever its key is."""
    for mark in (MARK, Mark("a b;\n'$x/ä", 0), Mark("k", 7, 1_800_000_000.0)):
        assert Mark.read(mark.text) == mark
        assert subprocess.run(["echo", mark.text], capture_output=True, text=True, check=True).stdout.split() == [
            mark.text
        ]


def test_example_for_keepalived_is_valid(need_programs, tmp_path):
    """Keepalived accepts the configuration lines of the example program, if their names match."""
    need_programs("keepalived")
    text = (PROGRAMS / "keepalived.py").read_text()
    tracks, server = re.findall(r"^    ((?:track_file|real_server) .*)$", text, re.MULTILINE)
    config = f"{tracks}\nvirtual_server 10.0.0.9 80 {{\n  lb_algo rr\n  lb_kind NAT\n  protocol TCP\n  {server}\n}}\n"
    for content, is_valid in (
        (config, True),
        (config.replace("CHECK { track_file s1", "CHECK { track_file s2"), False),
    ):
        (tmp_path / "keepalived.conf").write_text(content)
        command = ["keepalived", "--config-test", "--use-file", str(tmp_path / "keepalived.conf")]
        result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert (result.returncode == 0) is is_valid, result.stderr
    assert "inhibit_on_failure" in server  # without it, open connections break


@pytest.fixture
def nginx(tmp_path):
    """Three servers in a file that a real nginx includes."""
    with NginxStage(tmp_path) as stage:
        yield stage


def choosers(stage):
    return {member.choice.chooser for member in stage.kind().read_members(DEADLINE_S)}


@pytest.mark.proof
@pytest.mark.parametrize(
    ("old", "new", "chooser"),
    [
        ("upstream shop {", "upstream shop { least_conn; # hash $uri;\n", Chooser.NOTHING),
        ("upstream shop {", "upstream other { hash $uri; server 127.0.0.1:1; } upstream shop {", Chooser.NOTHING),
        ("upstream shop {", "upstream shop { ip_hash;", Chooser.CLIENT),
        ("upstream shop {", "upstream shop { hash $arg_room consistent;", Chooser.KEY),
        ("upstream shop {", "upstream shop { include /nonexistent/*.conf;", Chooser.UNKNOWN),
        ("upstream shop {", "upstream shop { unfinished", Chooser.UNKNOWN),
        ("proxy_pass", "proxy_next_upstream error http_404; proxy_pass", Chooser.CONTENT),
    ],
)
def test_the_program_for_nginx_reports_the_choice(nginx, old, new, chooser):
    """It is unknown if a part of the upstream cannot be read."""
    config = nginx.directory / "nginx.conf"
    config.write_text(config.read_text().replace(old, new))
    assert choosers(nginx) == choosers(nginx) == {chooser}


def test_the_programs_for_aws_report_sticky_clients(tmp_path):
    """AWS binds requests to targets in no other way."""
    for name in ("group", "rule"):
        (tmp_path / name).mkdir()
    with TargetGroupStage(tmp_path / "group") as group:
        assert choosers(group) == {Chooser.NOTHING}
        group.change(sticky="true")
        assert choosers(group) == {Chooser.CLIENT}
    with ListenerRuleStage(tmp_path / "rule") as rule:
        assert choosers(rule) == {Chooser.NOTHING}
        (rule.directory / "rule.json").write_text(json.dumps({**rule.stored(), "sticky": True}))
        assert choosers(rule) == {Chooser.CLIENT}


@pytest.mark.parametrize(
    ("scheduler", "choice"), [("wlc", "nothing"), ("rr persistent 300 FFFFFFFF", "client"), ("sh", "unknown")]
)
def test_the_program_for_keepalived_reports_the_choice(tmp_path, monkeypatch, capsys, scheduler, choice):
    """It reads the kernel's list of virtual servers."""
    (tmp_path / "10.0.0.1:80").write_text("0")
    kernel = {
        "/proc/net/ip_vs": f"IP Virtual Server\nTCP  0A000009:0050 {scheduler}\n  -> 0A000001:0050   Masq  1  0  0\n"
    }
    read_text, exists = Path.read_text, Path.exists
    monkeypatch.setattr(Path, "read_text", lambda path: kernel.get(str(path)) or read_text(path))
    monkeypatch.setattr(Path, "exists", lambda path: str(path) in kernel or exists(path))
    monkeypatch.setattr(sys, "argv", ["keepalived.py", str(tmp_path), "nodes"])
    runpy.run_path(str(PROGRAMS / "keepalived.py"))
    assert capsys.readouterr().out.split() == ["10.0.0.1:80", "in", f"choice={choice}"]


@pytest.mark.proof
def test_edit_after_an_interrupted_call_is_kept(nginx):
    """Somebody edits the servers before nginx has read our change: nothing is written over it, and nodes are listed."""
    servers, loaded = nginx.directory / "shop.servers", nginx.directory / "shop.servers.loaded"
    loaded.write_text(servers.read_text())
    servers.write_text("  server 10.0.0.9:80 unfinished")
    assert all(member.serving for member in nginx.actuator().nodes(frozenset(), DEADLINE_S))
    with pytest.raises(PlantRefusedError, match="nginx was not reloaded"):
        nginx.actuator().isolate(nginx.nodes[0], MARK, DEADLINE_S)
    assert servers.read_text() == "  server 10.0.0.9:80 unfinished"


@pytest.mark.proof
def test_consul_agent_that_cannot_be_reached_is_named(tmp_path):
    """The first agent lists all instances, but an isolation goes to the agent of its own node."""
    with ConsulStage(tmp_path) as consul:
        assert "lists 3 nodes" in consul.kind().check_access(DEADLINE_S)
        consul.add_silent_agent()
        with pytest.raises(CheckFailedError, match=r"with 1: https://127\.0\.0\.2:.* every agent has to answer"):
            consul.kind().check_access(DEADLINE_S)


@pytest.fixture
def target_group(tmp_path):
    """A target group whose deregistered targets drain for a while."""
    with TargetGroupStage(tmp_path) as stage:
        stage.change(drains=True)
        yield stage


def test_address_of_a_replaced_task_is_not_registered(target_group):
    """If another machine has the address of an isolated server by now, its requests stay with that machine."""
    actuator, node = target_group.actuator(), target_group.nodes[0]
    actuator.isolate(node, MARK, DEADLINE_S)
    address = node.partition(":")[0]
    target_group.change(health={}, interfaces=[["eni-3", address, "vpc-shop"], ["eni-2", address, "vpc-test"]])
    actuator.restore(node, MARK, DEADLINE_S)
    assert target_group.state()["health"] == {}
    assert target_group.state()["tags"] == {"team": "shop"}


def test_group_whose_tag_was_deleted_stays_out_with_a_remedy(tmp_path):
    """Terraform deletes unknown tags. An operator may have done so too, so neither IACE nor the program readmits it."""
    with ListenerRuleStage(tmp_path) as stage:
        actuator, node = stage.actuator(), stage.nodes[0]
        actuator.isolate(node, MARK, DEADLINE_S)
        stage.weigh_manually(node, 0, removed_tag=f"iace/{node}")
        for ours in (frozenset({node}), frozenset()):
            member = actuator.nodes(ours, DEADLINE_S)[0]
            assert member.held
            assert "ignore_tags" in member.note.to_do
        ended = run_program([*stage.command, "restore", node], time.monotonic() + DEADLINE_S)
        assert (ended.code, "ignore_tags" in ended.errors, stage.serves(node)) == (77, True, False)
        stage.enable_manually(node)
        assert actuator.nodes(frozenset(), DEADLINE_S)[0].note is None


def test_reason_of_aws_is_named(target_group):
    """A throttled call can be repeated, and `iace doctor` says which right is missing, without leaving a trace."""
    target_group.change(throttled=["register-targets"] * 2, drains=False)
    with pytest.raises(CheckFailedError, match=r"(?s)Rate exceeded.*raise schedule\.interval_s"):
        target_group.kind().check_access(DEADLINE_S)
    actuator, node = target_group.actuator(), target_group.nodes[0]
    actuator.isolate(node, MARK, DEADLINE_S)
    with pytest.raises(PlantUnavailableError, match="Rate exceeded"):
        actuator.restore(node, MARK, DEADLINE_S)
    actuator.restore(node, MARK, DEADLINE_S)
    assert target_group.serves(node)
    with pytest.raises(CheckFailedError, match=r"AccessDenied.* add-tags"):
        target_group.forbidden_kind().check_access(DEADLINE_S)
    assert "lists 3 nodes" in target_group.kind().check_access(DEADLINE_S)
    assert target_group.state()["tags"] == {"team": "shop"}


@pytest.mark.parametrize("reason", ["may not read and write it", "has no file for a server"])
def test_files_that_keepalived_has_created_are_no_empty_service(tmp_path, monkeypatch, reason):
    """A missing folder, or files that only root may read, are an error with its remedy."""
    if "read" in reason:
        (tmp_path / "10.0.0.1:80").write_text("0")
    monkeypatch.setattr(os, "access", lambda *_: False)  # root could read everything
    monkeypatch.setattr(sys, "argv", ["keepalived.py", str(tmp_path), "nodes"])
    with pytest.raises(SystemExit, match=reason):
        runpy.run_path(str(PROGRAMS / "keepalived.py"))


@pytest.mark.parametrize(
    ("server", "listed"), [("10.0.0.1:80", "0A000001"), ("[fd00::1]:80", "[fd00:0000:0000:0000:0000:0000:0000:0001]")]
)
def test_server_whose_clients_would_stay_is_not_isolated(tmp_path, monkeypatch, capsys, server, listed):
    """With `persistence_timeout` the kernel sends known clients to a server of weight 0, unless a setting ends that."""
    (tmp_path / server).write_text("0")
    services = f"IP Virtual Server\nTCP  0A000009:0050 rr persistent 300 FFFFFFFF\n  -> {listed}:0050   Masq  1  0  0\n"
    kernel = {"/proc/net/ip_vs": services, "/proc/sys/net/ipv4/vs/expire_quiescent_template": "0\n"}
    read_text, exists = Path.read_text, Path.exists
    monkeypatch.setattr(Path, "read_text", lambda path: kernel.get(str(path)) or read_text(path))
    monkeypatch.setattr(Path, "exists", lambda path: str(path) in kernel or exists(path))
    monkeypatch.setattr(sys, "argv", ["keepalived.py", str(tmp_path), "isolate", server, "mark"])
    with pytest.raises(SystemExit, match="77"):
        runpy.run_path(str(PROGRAMS / "keepalived.py"))
    assert "run sysctl net.ipv4.vs.expire_quiescent_template=1" in capsys.readouterr().err
    assert read_text(tmp_path / server) == "0"
    kernel["/proc/sys/net/ipv4/vs/expire_quiescent_template"] = "1\n"
    runpy.run_path(str(PROGRAMS / "keepalived.py"))
    assert read_text(tmp_path / server) == "1"


@pytest.mark.parametrize(
    ("name", "state", "verb", "file", "text"),
    [
        ("nginx.py", "shop.servers", "isolate", "shop.servers", "server 10.0.0.1:80;\nserver 10.0.0.2:80;\n"),
        ("keepalived.py", "", "restore", "10.0.0.1:80", "1\n"),
    ],
)
def test_full_disk_does_not_change_the_file(tmp_path, name, state, verb, file, text):
    """The program fails on a full disk, and the balancer's file keeps its content."""
    (tmp_path / file).write_text(text)
    full = """
import resource, runpy, sys
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
del sys.argv[0]
runpy.run_path(sys.argv[0])
"""
    arguments = [PROGRAMS / name, tmp_path / state, verb, "10.0.0.1:80", "iace/mark"]
    result = subprocess.run([sys.executable, "-c", full, *arguments], capture_output=True, text=True, check=False)
    assert "File too large" in result.stderr
    assert (tmp_path / file).read_text() == text


def test_processes_of_a_program_are_reaped():
    """As the first process of a container, IACE reaps the processes that a program leaves behind."""
    code = """
import ctypes, os, time
from pathlib import Path
from controller.runtime.doctor_findings import CheckFailedError
from controller.runtime.processes import run_program
ctypes.CDLL(None).prctl(36, 1)  # PR_SET_CHILD_SUBREAPER: as the first process of a container
children = Path(f"/proc/self/task/{os.getpid()}/children")
for seconds, script in ((60, "sleep 0 >&- 2>&- &"), (0.2, "sleep 60; true")):
    try:
        run_program(["sh", "-c", script], time.monotonic() + seconds)
    except TimeoutError:
        print("killed")
while children.read_text():
    run_program(["true"], time.monotonic() + 60)
"""
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=120)
    assert result.stdout == "killed\n"
