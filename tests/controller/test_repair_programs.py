"""Repair programs run without a shell and within their limits, and the manual's examples restart a server."""

import getpass
import json
import os
import re
import socket
import subprocess
import sys
import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest
from real_servers import free_port
from repository import DOCS
from waiting import until

from controller.config import loader
from controller.config.service_texts import annotation_problem
from controller.loop import repair_programs
from controller.loop.repair_programs import RepairPrograms, arguments
from metrics.errors import ConfigInvalidError
from state.action import RunProgram
from state.governor_inputs import ProgramEnded, ServerListens

EXAMPLES = {
    command[0]: command
    for text in re.findall(r"```toml\n(.*?)```", (DOCS / "repair.md").read_text(encoding="utf-8"), re.DOTALL)
    if (command := tomllib.loads(text)["repair"]["command"])
}


def program(*command, address="", timeout_s=60.0):
    return RunProgram("repair-1", command, "shop/web3", "shop", address, timeout_s, 60.0)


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
    """The journal gets its end."""
    monkeypatch.setattr(repair_programs, "OUTPUT_MAX_BYTES", 10_000)
    ended = run(tmp_path, python("print('x' * 100_000)"))
    assert (len(ended.output), Path(ended.output_file).stat().st_size) == (repair_programs.JOURNAL_BYTES, 10_000)


def test_a_server_that_the_program_starts_keeps_running(tmp_path):
    """It has the program's output open, and IACE does not wait for that."""
    ended = run(tmp_path, python("import subprocess; print(subprocess.Popen(['sleep', '60']).pid)"))
    os.kill(int(ended.output), 9)
    assert (ended.exit_code, ended.problem) == (0, "")


def test_a_port_shows_when_its_server_is_up_again(tmp_path):
    """Not every balancer has health checks."""
    port, programs, reports = free_port(), RepairPrograms(tmp_path / "repairs"), []
    wait = f"import os, time\nwhile not os.path.exists({str(tmp_path / 'stopped')!r}): time.sleep(0.02)"
    with socket.create_server(("127.0.0.1", port)) as server:
        programs.start(python(wait, address=f"127.0.0.1:{port}"))
        server.accept()[0].close()
    (tmp_path / "stopped").touch()
    until(lambda: reports.extend(programs.reports()) or len(reports) == 2)
    with socket.create_server(("127.0.0.1", port)):
        until(lambda: reports.extend(programs.reports()) or len(reports) == 3)
    assert [report.is_listening for report in reports if isinstance(report, ServerListens)] == [False, True]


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


def test_the_example_for_supervisord_restarts_a_process(tmp_path, need_programs):
    """The process has another id afterwards."""
    need_programs("supervisord", "supervisorctl")
    config, port, ids = tmp_path / "supervisord.conf", free_port(), tmp_path / "ids"
    config.write_text(
        f"[supervisord]\nnodaemon=true\nlogfile={tmp_path}/log\npidfile={tmp_path}/pid\nchildlogdir={tmp_path}\n"
        f"[inet_http_server]\nport=127.0.0.1:{port}\n[supervisorctl]\nserverurl=http://127.0.0.1:{port}\n"
        "[rpcinterface:supervisor]\nsupervisor.rpcinterface_factory=supervisor.rpcinterface:make_main_rpcinterface\n"
        f"[program:web3]\ncommand=sh -c 'echo $$ >>{ids}; exec sleep 300'\n"
    )
    with ExitStack() as stack:
        started(stack, "supervisord", "-c", config)
        until(ids.exists)
        ended = run(
            tmp_path, program(*(str(config) if word.endswith(".conf") else word for word in EXAMPLES["supervisorctl"]))
        )
        assert ended.exit_code == 0, ended.output
        until(lambda: len(set(ids.read_text().split())) == 2)


def test_the_example_for_ssh_reaches_the_servers_host(tmp_path, need_programs):
    """The test's sshd only prints the command that it gets."""
    need_programs("ssh", "sshd", "ssh-keygen")
    port, key, server, client = free_port(), tmp_path / "key", tmp_path / "sshd_config", tmp_path / "ssh_config"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    server.write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\nPidFile none\n"
        'PasswordAuthentication no\nUsePAM yes\nForceCommand echo "$SSH_ORIGINAL_COMMAND"\n'
    )
    (tmp_path / "known").write_text(f"[127.0.0.1]:{port} {key.with_suffix('.pub').read_text()}")
    client.write_text(
        f"Port {port}\nUser {getpass.getuser()}\nIdentityFile {key}\nUserKnownHostsFile {tmp_path}/known\n"
    )
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)  # which root's sshd needs, and its service would make
    command = [str(client) if word.endswith("ssh_config") else word for word in EXAMPLES["ssh"]]
    with ExitStack() as stack:
        started(stack, "/usr/sbin/sshd", "-D", "-f", server)
        until(lambda: run(tmp_path, program(*command, address=f"127.0.0.1:{port}")).exit_code == 0)
        ended = run(tmp_path, program(*command, address=f"127.0.0.1:{port}"))
    assert ended.output.splitlines()[-1] == "sudo systemctl restart shop"


def test_a_qecs_node_is_repaired_in_a_run(tmp_path, iace):
    """The program gets the node's name and no address, and the run passes through HEALING."""
    calls = tmp_path / "calls"
    code = f"import sys; print(sys.argv[1:], file=open({str(calls)!r}, 'a'))"
    (tmp_path / "iace.toml").write_text(f"[repair]\ncommand = {json.dumps([sys.executable, '-S', '-c', code])}\n")
    iace("run", "--scenario", "byzantine-node", "--config", tmp_path / "iace.toml", "--data-dir", tmp_path / "data")
    assert re.fullmatch(r"\['node-\d+', ''\]\n", calls.read_text())
