"""Repair programs run without a shell and within their limits, and the manual's examples restart a server."""

import getpass
import json
import os
import pwd
import re
import subprocess
import sys
import tempfile
import tomllib
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from controller.config import loader
from controller.config.service_texts import annotation_problem
from controller.fleet.repair import programs as repair_programs
from controller.fleet.repair.programs import RepairPrograms, arguments
from controller.runtime import command_runner
from metrics.errors import ConfigInvalidError
from state.action import RunProgram
from state.governor_inputs import ProgramEnded
from testbed.real.real_servers import free_port
from testbed.real.waiting import until
from testbed.repository import DOCS, ROOT

MANUAL = (DOCS / "repair.md").read_text(encoding="utf-8")
USER = pwd.getpwuid(os.geteuid()) if os.geteuid() else pwd.getpwnam("nobody")  # in place of the user iace
AS_USER = (
    ()
    if os.geteuid()
    else ("setpriv", f"--reuid={USER.pw_uid}", f"--regid={USER.pw_gid}", "--clear-groups", "--no-new-privs")
)
EXAMPLES = {
    command[0]: command
    for text in re.findall(r"```toml\n(.*?)```", MANUAL, re.DOTALL)
    if (command := tomllib.loads(text)["repair"]["command"])
}


def program(*command, address="", timeout_s=60.0):
    return RunProgram("repair-1", command, "shop/web3", "shop", address, timeout_s)


def python(code, **fields):
    return program(sys.executable, "-S", "-c", code, **fields)


def run(directory, to_run):
    """The result of a program."""
    programs = RepairPrograms(directory / "repairs")
    programs.start(to_run, wait=True)
    return next(report for report in programs.reports() if isinstance(report, ProgramEnded))


def test_the_name_and_the_address_are_arguments(tmp_path):
    """Output and errors are kept, and an exit code is a problem."""
    ended = run(tmp_path, python("import sys; print(sys.argv[1:], flush=True); sys.exit('no')", address="/run/web3"))
    assert (ended.output, ended.exit_code, bool(ended.problem)) == ("['shop/web3', '/run/web3']\nno", 1, True)
    assert Path(ended.output_file).read_text().strip() == ended.output


@pytest.mark.parametrize(
    ("example", "expected"),
    [("systemctl", ["--no-ask-password", "restart", "shop@web3.service"]), ("docker", ["restart", "web3"])],
)
def test_placeholders_take_the_place_of_further_arguments(example, expected):
    """These programs would take an address for another server."""
    assert arguments(program(*EXAMPLES[example], address="[::1]:80"))[1:] == expected
    assert arguments(program("x", "{{host}} {{port}}", address="[::1]:80")) == ["x", "::1 80"]


def test_a_program_is_killed_at_its_time_limit(tmp_path):
    """It has run, unlike one that does not exist."""
    ended = run(tmp_path, python("import time; time.sleep(60)", timeout_s=0.2))
    assert (ended.exit_code, ended.has_run, run(tmp_path, program(str(tmp_path / "none"))).has_run) == (-9, True, False)


def test_output_is_limited(tmp_path, monkeypatch):
    """The result has its end."""
    monkeypatch.setattr(repair_programs, "OUTPUT_MAX_BYTES", 10_000)
    ended = run(tmp_path, python("print('x' * 100_000, end='')"))
    assert (len(ended.output), Path(ended.output_file).stat().st_size) == (command_runner.TAIL_BYTES, 10_000)


def test_a_server_that_the_program_starts_keeps_running(tmp_path):
    """It has the program's output open, and IACE does not wait for that."""
    ended = run(tmp_path, python("import subprocess; print(subprocess.Popen(['sleep', '60']).pid)"))
    os.kill(int(ended.output), 9)
    assert (ended.exit_code, ended.problem) == (0, "")


def after_file(path, code):
    """Code that waits for a file first."""
    return f"import os, time\nwhile not os.path.exists({str(path)!r}): time.sleep(0.01)\n{code}"


def test_the_output_of_such_a_server_is_limited_and_private(tmp_path, monkeypatch):
    """Its writes still succeed."""
    monkeypatch.setattr(repair_programs, "OUTPUT_MAX_BYTES", 10_000)
    server = after_file(tmp_path / "go", f"print('x' * 1_000_000, flush=True); os.mkdir({str(tmp_path / 'done')!r})")
    ended = run(tmp_path, python(f"import os\nif os.fork(): os._exit(0)\n{server}"))
    (tmp_path / "go").touch()
    until(lambda: (tmp_path / "done").exists() and Path(ended.output_file).stat().st_size)
    assert Path(ended.output_file).stat().st_size == 10_000
    assert {file.stat().st_mode & 0o777 for file in (tmp_path / "repairs").iterdir()} == {0o600}


@pytest.mark.parametrize("passed", [(), ("IACE_TOKEN", "PGPASSWORD")])
def test_a_program_inherits_all_but_iaces_own_secrets(tmp_path, monkeypatch, passed):
    """The operator can pass those on too."""
    secrets = ["IACE_TOKEN", "IACE_NOTIFY__URL", "IACE_notify__url", "IACE_PLANT__HEADERS__KEY", "PGPASSWORD"]
    others = ["PGHOST", "PGPASSFILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_SECRET_ACCESS_KEY", "IACE_CONFIG"]
    for name in secrets + others:
        monkeypatch.setenv(name, "marked")
    for name in ("DATABASE", "IACE_PLANT__URL"):
        monkeypatch.setenv(name, "http://user:marked@db.example")
    printing = python("import os; print(*(name for name, value in os.environ.items() if 'marked' in value))")
    ended = run(tmp_path, replace(printing, pass_variables=passed))
    assert set(ended.output.split()) == {*others, "DATABASE", *passed}


@pytest.mark.parametrize(
    ("code", "problem"),
    [
        ("pass", ""),
        ("os._exit(3)", "it ended with exit code 3"),
        ("os.kill(os.getppid(), 15)", ""),
        ("os.kill(os.getppid(), 9)", repair_programs.INTERRUPTED),
    ],
)
def test_the_next_controller_learns_the_result(tmp_path, code, problem):
    """It waits while the program runs. The process beside the program outlasts a SIGTERM."""
    RepairPrograms(tmp_path).start(python(after_file(tmp_path / "go", code)))
    successor = RepairPrograms(tmp_path)
    assert list(successor.reports(["repair-1", "repair-elsewhere"])) == []
    (tmp_path / "go").touch()
    until(lambda: list(successor.reports(["repair-1"])))
    assert [ended.problem for ended in successor.reports(["repair-1"])] == [problem]


@pytest.mark.proof
def test_the_time_limit_outlasts_a_killed_controller(tmp_path):
    """The shipped unit leaves the process alone that enforces it."""
    hanging = python("import time; time.sleep(60)", timeout_s=1.0)
    controller = (
        "import os, pathlib; from controller.fleet.repair.programs import RepairPrograms, RunProgram\n"
        f"RepairPrograms(pathlib.Path({str(tmp_path)!r})).start({hanging!r})\n"
        "os.kill(os.getpid(), 9)"
    )
    assert subprocess.run([sys.executable, "-c", controller], check=False).returncode == -9
    successor = RepairPrograms(tmp_path)
    until(lambda: list(successor.reports(["repair-1"])))
    assert ["time limit" in ended.problem for ended in successor.reports(["repair-1"])] == [True]
    assert "KillMode=process" in (ROOT / "deploy" / "iace.service").read_text().splitlines()


def test_a_program_runs_without_room_for_its_files(tmp_path):
    """Its own controller still gets the result."""
    (tmp_path / "repairs").touch()
    ended = run(tmp_path, python("print('done')"))
    assert (ended.exit_code, ended.output, ended.output_file) == (0, "done", "")


def test_only_the_configuration_file_names_programs():
    """A service may have its own or none, and an annotation at the balancer may not name one."""
    services = {"shop": {"repair": {"command": ["b"]}}, "db": {"repair": {"command": []}}}
    config = loader.load(None, {"repair": {"command": ["a"], "timeout_s": 5}, "services": services}, {})
    assert [config.repair_of(name).command for name in ("api", "shop", "db")] == [("a",), ("b",), ()]
    assert config.repair_of("shop").timeout_s == 5
    assert annotation_problem("shop", {"repair.command": '["rm"]'})


@pytest.mark.parametrize(
    "repair", [{"command": ["{{name}}"]}, {"command": ["a", "{{nme}}"]}, {"further_commands": [["a"]]}]
)
def test_a_wrong_command_is_refused_at_the_start(repair):
    """A repair is rare, so its first run must not be the first check."""
    with pytest.raises(ConfigInvalidError, match="repair"):
        loader.load(None, {"repair": repair}, {})


def started(stack, *command):
    """Start a server that ends with the test."""
    process = stack.enter_context(subprocess.Popen(["timeout", "300", *map(str, command)], stdout=subprocess.DEVNULL))
    stack.callback(process.terminate)


@pytest.fixture
def folder():
    """One that other users can read."""
    with tempfile.TemporaryDirectory() as path:
        Path(path).chmod(0o755)
        yield Path(path)


@pytest.mark.proof
@pytest.mark.parametrize(("has_permission", "group"), [(True, ""), (True, "shop"), (False, "")])
def test_the_example_for_supervisord_restarts_a_process(folder, need_programs, has_permission, group):
    """It runs without privileges, and works with the permissions that the manual names, but not with Debian's."""
    need_programs("supervisord", "supervisorctl")
    if not has_permission and not AS_USER:
        pytest.skip("only root can start supervisord as another user than the program's")
    config, ids = folder / "supervisord.conf", folder / "ids"
    permissions = "\n".join(re.findall(r"`(ch(?:own|mod)=.*?)`", MANUAL)).replace(
        "root:iace", f"{os.geteuid()}:{USER.pw_gid}"
    )
    config.write_text(
        f"[supervisord]\nnodaemon=true\nlogfile={folder}/log\npidfile={folder}/pid\nchildlogdir={folder}\n"
        f"[unix_http_server]\nfile={folder}/socket\n{permissions if has_permission else 'chmod=0700'}\n"
        f"[supervisorctl]\nserverurl=unix://{folder}/socket\n"
        "[rpcinterface:supervisor]\nsupervisor.rpcinterface_factory=supervisor.rpcinterface:make_main_rpcinterface\n"
        f"[program:web3]\ncommand=sh -c 'echo $$ >>{ids}; exec sleep 300'\n"
        + (f"[group:{group}]\nprograms=web3\n" if group else "")
    )
    *command, name = (str(config) if word.endswith(".conf") else word for word in EXAMPLES["supervisorctl"])
    with ExitStack() as stack:
        started(stack, "supervisord", "-c", config)
        until(ids.exists)
        ended = run(folder, program(*AS_USER, *command, f"{group}:{name}" if group else name))
        assert (not ended.problem) == has_permission, ended.output
        until(lambda: len(set(ids.read_text().split())) == 1 + has_permission)


@pytest.mark.proof
def test_the_example_for_ssh_reaches_the_servers_host(folder, need_programs):
    """It runs without privileges. The test's sshd only prints the command that it gets."""
    need_programs("ssh", "sshd", "ssh-keygen")
    port, key, server, client = free_port(), folder / "key", folder / "sshd_config", folder / "ssh_config"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    os.chown(key, USER.pw_uid, USER.pw_gid)
    server.write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\nPidFile none\n"
        'PasswordAuthentication no\nUsePAM yes\nForceCommand echo "$SSH_ORIGINAL_COMMAND"\n'
    )
    (folder / "known").write_text(f"[127.0.0.1]:{port} {key.with_suffix('.pub').read_text()}")
    client.write_text(f"Port {port}\nUser {getpass.getuser()}\nIdentityFile {key}\nUserKnownHostsFile {folder}/known\n")
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)  # which root's sshd needs, and its service would make
    command = [*AS_USER, *(str(client) if word.endswith("ssh_config") else word for word in EXAMPLES["ssh"])]
    with ExitStack() as stack:
        started(stack, "/usr/sbin/sshd", "-D", "-f", server)
        until(lambda: run(folder, program(*command, address=f"127.0.0.1:{port}")).exit_code == 0)
        ended = run(folder, program(*command, address=f"127.0.0.1:{port}"))
    assert ended.output.splitlines()[-1] == "sudo systemctl restart shop"


def test_a_qecs_node_is_repaired_in_a_run(tmp_path, iace):
    """The program gets the node's name and no address, and the run passes through HEALING."""
    calls = tmp_path / "calls"
    code = f"import sys; print(sys.argv[1:], file=open({str(calls)!r}, 'a'))"
    (tmp_path / "iace.toml").write_text(f"[repair]\ncommand = {json.dumps([sys.executable, '-S', '-c', code])}\n")
    iace("run", "--scenario", "byzantine-node", "--config", tmp_path / "iace.toml", "--data-dir", tmp_path / "data")
    assert re.fullmatch(r"\['node-\d+', ''\]\n", calls.read_text())
