"""Parameters are read and set by real commands and files. These never harm the program, and a failure loses nothing."""

import logging
import math
import os
import signal
import stat
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from controller.config.declaration_settings import ParameterSettings
from controller.program import installed_unit, parameter as parameter_module
from controller.program.commands import Commands
from controller.program.parameter import Parameter
from controller.program.parameters import DeclaredParameters
from controller.program.secret_words import masked
from metrics.parameters import Parameters
from state.action import ApplyParameters, Reply
from testbed.real.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="commands need Linux")

CONTENT = b"# caf\xe9\r\n[pool]\r\nsize=04  # ours\r\nmax_size = 9\r\n"
LOG_RELOAD = "open('reloads', 'a').write(open('app.conf', errors='replace').read().split('size=')[1].split()[0] + ' ')"
ACL_NAME, ANY = "system.posix_acl_access", 0xFFFFFFFF
ACL_ENTRIES = [(0x01, 6, ANY), (0x02, 4, 4242), (0x04, 0, ANY), (0x10, 4, ANY), (0x20, 0, ANY)]
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in ACL_ENTRIES)
GET_LIVE = {"command": ["cat", "live"]}


def python(code, *arguments):
    return [sys.executable, "-S", "-c", f"import os, sys, time; {code}", *arguments]


def after_file(name):
    return f"for i in $(seq 1200); do [ -e {name} ] && break; sleep 0.05; done"


def declared(directory, **tables):
    """The parameters of a new process."""
    settings = {
        name: ParameterSettings.model_validate({"min": 1, "max": 99, **table}) for name, table in tables.items()
    }
    commands = Commands(str(directory))
    return DeclaredParameters(
        [Parameter(name, table, commands, None, directory / "records") for name, table in settings.items()]
    )


def in_file(directory, reload=LOG_RELOAD, get=None, **more):
    if not (file := directory / "app.conf").exists():
        file.write_bytes(CONTENT)
    setter = {"file": str(file), "line": "size = {value}", "reload": python(reload) if reload else [], **more}
    return declared(directory, size={"set": setter, "get": get or {}})


def by_script(directory, script, **more):
    if not (directory / "live").exists():
        (directory / "live").write_text("4")
    return {"get": GET_LIVE, "set": {"command": ["sh", "-c", script, "sh", "{value}"], **more}}


def change(old, new, name="size"):
    return ApplyParameters("key", Parameters.of({name: new}), ({name: old},))


def reply_of(parameters):
    replies = []
    until(lambda: replies.extend(parameters.replies(0.0)) or replies)
    return replies[0]


def step(parameters, old, new):
    parameters.start(change(old, new), is_step=True)
    return reply_of(parameters)


def roll_back(parameters, old, new):
    parameters.start(change(old, new), is_step=False)
    return reply_of(parameters)


def is_alive(process_id):
    status = Path(f"/proc/{process_id}/stat")
    return status.exists() and status.read_text().rpartition(")")[2].split()[0] != "Z"


# --- files


@pytest.mark.parametrize("is_watched", [False, True])
@pytest.mark.parametrize("peculiarity", ["symbolic link", "hard link", "ACL", "default ACL", "other owner"])
def test_a_file_keeps_all_but_the_value(tmp_path, peculiarity, is_watched):
    """Another process restores the owner's own text, and an unchanged value causes no reload."""
    real, named = tmp_path / "real.conf", tmp_path / "app.conf"
    real.write_bytes(CONTENT)
    real.chmod(0o640)
    (named.hardlink_to if peculiarity == "hard link" else named.symlink_to)(real)
    try:
        if peculiarity == "ACL":
            os.setxattr(real, ACL_NAME, ACL)
        elif peculiarity == "default ACL":
            os.setxattr(tmp_path, "system.posix_acl_default", ACL)
        elif peculiarity == "other owner":
            os.chown(real, 4242, 4243)
    except OSError:
        pytest.skip(f"a file cannot have this here: {peculiarity}")

    def metadata():
        status = real.stat()
        attributes = {name: os.getxattr(real, name) for name in os.listxattr(real)}
        return stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid, attributes

    before, reload = metadata(), "" if is_watched else LOG_RELOAD
    (tmp_path / "reloads").touch()
    for _ in range(2):
        assert step(in_file(tmp_path, reload), 4, 9).reply is Reply.APPLIED
    assert (real.read_bytes(), metadata()) == (CONTENT.replace(b"=04", b"=9"), before)
    roll_back(in_file(tmp_path, reload), 9, 4)
    assert (real.read_bytes(), metadata(), (tmp_path / "reloads").read_text()) == (CONTENT, before, reload and "9 04 ")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["app.conf", "real.conf", "records", "reloads"]


@pytest.mark.parametrize(
    ("failure", "message"), [("sys.exit('too large')", "has ended with 1"), ("time.sleep(60)", "was stopped")]
)
def test_a_failed_reload_of_a_step_restores_the_file(tmp_path, failure, message):
    """The program may have the step all the same, so the rollback reloads."""
    parameters = in_file(tmp_path, f"{LOG_RELOAD}; b'=12' in open('app.conf', 'rb').read() and {failure}", timeout_s=3)
    assert message in step(parameters, 4, 12).reason
    assert (tmp_path / "app.conf").read_bytes() == CONTENT
    roll_back(parameters, 12, 4)
    assert ((tmp_path / "reloads").read_text(), parameters.read(math.inf)) == ("12 04 ", {"size": 4})


def test_a_rollback_counts_only_once_its_reload_has_worked(tmp_path):
    """The file has the last good value meanwhile, for a restart. Another process sees that the reload is due."""
    step(in_file(tmp_path), 4, 12)
    assert roll_back(in_file(tmp_path, "sys.exit(1)"), 12, 4).reply is Reply.REFUSED
    assert (tmp_path / "app.conf").read_bytes() == CONTENT
    parameters = in_file(tmp_path)
    assert parameters.read(math.inf) == {"size": 12}
    roll_back(parameters, 12, 4)
    assert ((tmp_path / "reloads").read_text(), parameters.read(math.inf)) == ("12 04 ", {"size": 4})


@pytest.mark.parametrize("write", [step, roll_back])
def test_an_edit_that_is_not_loaded_yet_stays(tmp_path, write):
    """IACE neither overwrites it nor puts it into force, and says what to do."""
    (tmp_path / "live").write_text("12")
    parameters = in_file(tmp_path, get=GET_LIVE)
    assert "has 4, and the program runs with 12: reload" in write(parameters, 12, 8).reason
    assert ((tmp_path / "app.conf").read_bytes(), (tmp_path / "reloads").exists()) == (CONTENT, False)
    assert parameters.read(math.inf) == {}


def test_a_rollback_writes_only_what_the_trial_has_changed(tmp_path):
    """Not even a parameter that cannot be read is set."""
    other = {"get": {"command": ["false"]}, "set": {"command": ["touch", "set-{value}"]}}
    parameters = declared(tmp_path, size=by_script(tmp_path, "echo $1 >live"), other=other)
    parameters.roll_back(ApplyParameters("key", Parameters.of({"size": 2, "other": 5}), ({"size": 4, "other": 5},)), 60)
    assert ((tmp_path / "live").read_text(), list(tmp_path.glob("set-*"))) == ("2\n", [])


def test_a_file_that_a_container_has_mounted_is_not_replaced(tmp_path):
    """The container would keep the old one, as this open file does."""
    parameters = in_file(tmp_path)
    with (tmp_path / "app.conf").open("rb") as mounted:
        step(parameters, 4, 12)
        assert mounted.read() == CONTENT.replace(b"=04", b"=12")


def test_parameters_with_the_same_reload_share_one_run(tmp_path):
    """The program never starts with only a part of a step."""
    (file := tmp_path / "app.conf").write_text("a 1\nb 2\n")
    setter = {"file": str(file), "reload": ["sh", "-c", "cat app.conf >>starts"]}
    parameters = declared(tmp_path, **{name: {"set": setter | {"line": f"{name} {{value}}"}} for name in "ab"})
    parameters.start(ApplyParameters("key", Parameters.of({"a": 3, "b": 4}), ({"a": 1, "b": 2},)), is_step=True)
    assert (reply_of(parameters).reply, (tmp_path / "starts").read_text()) == (Reply.APPLIED, "a 3\nb 4\n")


def test_a_persons_value_stays_although_it_cannot_be_read_any_more(tmp_path):
    parameters = declared(tmp_path, size=by_script(tmp_path, "touch set"))
    assert parameters.read(math.inf) == {"size": 4}
    (tmp_path / "live").unlink()
    assert (roll_back(parameters, 9, 2).reply, (tmp_path / "set").exists()) == (Reply.APPLIED, False)


@pytest.mark.parametrize(("shown", "is_mended"), [(9, True), (12, False)])
def test_new_commands_stand_in_only_if_they_show_the_trials_value(tmp_path, shown, is_mended):
    """Otherwise they may be for another program, and its value would verify the rollback."""
    former = declared(tmp_path, size=by_script(tmp_path, "echo $1 >live"))
    step(former, 4, 9)
    (tmp_path / "live").unlink()
    new = declared(tmp_path, size={"get": {"command": ["echo", str(shown)]}, "set": {"command": ["true", "{value}"]}})
    parameters = DeclaredParameters(new.declared.values(), former.declared.values(), lambda: frozenset({"size"}))
    assert [parameters.read(math.inf) for _ in range(2)] == [{}, {"size": 9} if is_mended else {}]


def test_a_missing_file_says_what_to_write(tmp_path):
    parameters = declared(tmp_path, size={"set": {"file": str(tmp_path / "app.conf"), "line": "size = {value}"}})
    assert parameters.read(math.inf) == {}
    assert 'does not exist: write the line "size = {value}"' in str(parameters.problems["size"])


@pytest.mark.parametrize(
    ("drop_in", "obstacle"),
    [
        ("", "add ReadWritePaths="),
        ("ReadWritePaths=-{}", "nobody, the account"),
        ("ReadWritePaths=/a \\\n {}\nUser=root", ""),
    ],
)
def test_the_doctor_knows_what_the_installed_unit_may_write(tmp_path, monkeypatch, drop_in, obstacle):
    """A file that the unit's settings do not name is none of its business."""
    if os.geteuid():
        pytest.skip("the file must belong to root")
    monkeypatch.setattr(installed_unit, "FOLDERS", (tmp_path,))
    file, settings = tmp_path / "app.conf", tmp_path / "iace.toml"
    file.touch(0o644)
    settings.write_text(f'set.file = "{file}"')
    (tmp_path / "iace.service").write_text(
        f"ExecStart=iace govern --config {settings}\nUser=nobody\nProtectSystem=strict"
    )
    (tmp_path / "iace.service.d").mkdir()
    (tmp_path / "iace.service.d" / "override.conf").write_text(drop_in.format(tmp_path))
    found = installed_unit.unit_obstacle(file)
    assert (obstacle in found, bool(found)) == (True, bool(obstacle))
    assert not installed_unit.unit_obstacle(settings)


# --- commands


@pytest.mark.parametrize("ending", ["exit 0", "exit 1", "exec sleep 60"])
def test_a_program_that_a_command_has_started_lives_on(tmp_path, ending):
    """It can write to the output that it has inherited, even after all of IACE's processes were killed."""
    program = f"{after_file('go')}; echo hello && touch wrote; exec sleep 120"
    script = f"echo $PPID >runner; sh -c '{program}' & echo $! >pid; {ending}"
    reply = step(declared(tmp_path, size=by_script(tmp_path, script, timeout_s=3)), 4, 9).reply
    process_id = int((tmp_path / "pid").read_text())
    try:
        os.kill(int((tmp_path / "runner").read_text()), signal.SIGKILL)
        (tmp_path / "go").touch()
        until((tmp_path / "wrote").exists)
        assert (reply is Reply.APPLIED, is_alive(process_id)) == (ending == "exit 0", True)
    finally:
        os.kill(process_id, signal.SIGKILL)


def test_a_script_that_has_become_a_server_is_not_killed(tmp_path):
    """That is a restart script which ends with `exec program`."""
    code = "import socket; server = socket.create_server(('127.0.0.1', 0)); print(os.getpid(), file=open('pid', 'w'))"
    setter = {"command": python(f"{code}; time.sleep(120)", "{value}"), "timeout_s": 5}
    reply = step(declared(tmp_path, size=by_script(tmp_path, "") | {"set": setter}), 4, 9).reply
    process_id = int((tmp_path / "pid").read_text())
    try:
        assert (reply, is_alive(process_id)) == (Reply.APPLIED, True)
    finally:
        os.kill(process_id, signal.SIGKILL)


@pytest.mark.parametrize(("units", "bytes_each"), [({"kB": 1}, 8192), ({}, 1024)])
def test_a_step_that_shows_a_wrong_unit_is_rolled_back_to_the_true_value(tmp_path, units, bytes_each):
    """The program takes kB, and shows pages or kB without saying so. IACE then leaves the parameter alone."""
    owners = str(2**20 if not units else 1024)
    (tmp_path / "live").write_text(owners)
    table = by_script(tmp_path, f"echo $((${{1%kB}} * 1024 / {bytes_each})) >live")
    parameters = declared(tmp_path, size=table | {"min": "512kB", "max": "64MB", "units": units})
    assert step(parameters, 2**20, 2**24).around_step == ({"size": 2**20}, {})
    roll_back(parameters, 2**24, 2**20)
    assert ((tmp_path / "live").read_text().strip(), parameters.read(math.inf)) == (owners, {})
    assert "Correct its units" in str(parameters.problems["size"])


def test_a_rollback_waits_for_the_command_of_a_killed_controller(tmp_path):
    """So that command cannot undo it."""
    table = by_script(tmp_path, f"touch began; [ $1 = 4 ] || {{ {after_file('go')}; }}; echo $1 >live")
    code = f"from test_parameters import *; step(declared(Path({str(tmp_path)!r}), size={table!r}), 4, 9)"
    with subprocess.Popen(
        [sys.executable, "-c", code],
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(Path(__file__).parent), *sys.path])},
    ) as first:
        until((tmp_path / "began").exists)
        first.kill()
    parameters = declared(tmp_path, size=table)
    parameters.start(change(9, 4), is_step=False)
    assert (parameters.read(), parameters.in_doubt.running) == ({}, {"size"})
    (tmp_path / "go").touch()
    assert reply_of(parameters).around_step == ({"size": 9}, {"size": 4})
    assert not parameters.in_doubt.concern(["size"])


def test_a_failed_step_stays_in_doubt_until_it_shows(tmp_path):
    """The next process knows that too."""
    table = by_script(tmp_path, "exit 1")
    step(declared(tmp_path, size=table), 4, 9)
    parameters = declared(tmp_path, size=table)
    assert (parameters.read(math.inf), parameters.in_doubt.failed) == ({"size": 4}, {"size"})
    (tmp_path / "live").write_text("9")
    assert (parameters.read(math.inf), parameters.in_doubt.failed) == ({"size": 9}, set())


def test_a_slow_command_holds_up_no_other_parameter(tmp_path):
    slow = by_script(tmp_path, after_file("go"))
    parameters = declared(
        tmp_path, slow=slow, size={"get": GET_LIVE, "set": by_script(tmp_path, "echo $1 >live")["set"]}
    )
    parameters.start(change(4, 5, "slow"), is_step=True)
    assert step(parameters, 4, 9).around_step == ({"size": 4}, {"size": 9})
    assert parameters.in_doubt.running == {"slow"}
    (tmp_path / "go").touch()
    reply_of(parameters)


def test_a_command_gets_one_argument_and_no_secret(tmp_path, monkeypatch):
    monkeypatch.setenv("IACE_TOKEN", "secret")
    monkeypatch.setenv("REDISCLI_AUTH", "its own")
    code = "print(sys.argv[1:], input(), os.getenv('IACE_TOKEN'), os.getenv('REDISCLI_AUTH'), file=open('seen', 'w'))"
    setter = {"command": python(code, "a b; {value} $HOME"), "input": "set {value}"}
    table = {"min": "1MB", "max": "512MB", "set": setter, "get": {"command": python("print('maxmemory\\n1048576')")}}
    step(declared(tmp_path, size=table), 2**20, 2**27)
    assert (tmp_path / "seen").read_text() == "['a b; 128MB $HOME'] set 128MB None its own\n"


def test_a_reading_that_hangs_or_fails_costs_the_others_nothing(tmp_path):
    """A slow one counts in a later tick, and what a reading leaves behind is not waited for."""
    getters = {
        "good": "sleep 5 & echo 7",
        "slow": f"{after_file('go')}; echo 8",
        "hangs": "echo wait; sleep 60",
        "fails": "echo ERR no",
    }
    tables = {
        name: {"get": {"command": ["sh", "-c", script], "timeout_s": 60 if name == "slow" else 3}}
        | {"set": {"command": [name]}}
        for name, script in getters.items()
    }
    parameters = declared(tmp_path, **tables)
    until(lambda: parameters.read() == {"good": 7})
    (tmp_path / "go").touch()
    assert parameters.read(math.inf) == {"good": 7, "slow": 8}
    assert 'stopped after 3 s (get.timeout_s); it has printed "wait"' in parameters.problems["hangs"].private_text
    assert '"ERR no"' in parameters.problems["fails"].private_text


def test_an_error_with_exit_code_0_is_reported_once_the_value_has_not_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(parameter_module, "SHOWN_WITHIN_S", 0.0)
    parameters = declared(tmp_path, size=by_script(tmp_path, "echo ERR unknown"))
    step(parameters, 4, 9)
    assert parameters.read(math.inf) == {"size": 4}
    assert parameters.problems["size"].private_text.endswith('for 9 has ended with 0; it has printed "ERR unknown"')


@pytest.mark.parametrize(("other", "is_same"), [("a/set", True), ("a/../a/set", True), ("b/set", False)])
def test_the_lock_is_for_what_a_setter_changes(tmp_path, other, is_same):
    """The same words in another folder are another command, and other words may be the same one."""
    for folder in "ab":
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "set").touch(0o755)
    first = declared(tmp_path / "a", size={"set": {"command": ["./set", "{value}"]}})
    second = declared(tmp_path, workers={"set": {"command": [f"./{other}", "{value}"], "timeout_s": 5}})
    assert (first.declared["size"].setter.identity == second.declared["workers"].setter.identity) == is_same


# --- secrets


def test_only_the_log_has_the_output_and_not_even_that_a_password(tmp_path, caplog):
    table = by_script(tmp_path, "")
    table["set"] = {"command": ["sh", "-c", 'echo "no way to $1"; exit 1', "sh", "pg://app:hunter2@db/shop", "{value}"]}
    parameters = declared(tmp_path, size=table)
    logger = logging.getLogger("iace")
    logger.addHandler(caplog.handler)
    try:
        reason = step(parameters, 4, 9).reason
    finally:
        logger.removeHandler(caplog.handler)
    assert reason == "size was not set to 9: sh has ended with 1 (IACE's log has its output)"
    assert "no way to pg://app:***@db/shop" in caplog.text
    assert not any(b"hunter2" in path.read_bytes() for path in (tmp_path / "records").iterdir())


@pytest.mark.parametrize(
    "arguments",
    [
        ["-a", "sesame"],
        ["-psesame"],
        ["--password=sesame"],
        ["--token", "sesame"],
        ["-u", "app:sesame"],
        ["-H", "Authorization: Bearer sesame"],
        ["host=db password=sesame dbname=shop"],
        ["host=db password='open sesame'"],
        ["https://db/set?api_key=sesame&size=9"],
        ["app:sesame@tcp(db:3306)/shop"],
        ["AUTH sesame"],
        ["-uapp:sesame"],
        ["password = sesame"],
        ['{"token":"sesame"}'],
    ],
)
def test_the_secrets_of_arguments_are_masked(arguments):
    assert masked(f"cannot run {arguments} at db", arguments).count("sesame") == 0
    assert masked("no way to db", arguments) == "no way to db"
