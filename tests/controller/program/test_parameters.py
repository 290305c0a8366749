"""Parameters are read and set by commands and files, and a failure loses nothing."""

import os
import stat
import sys
import time

import pytest

from controller.config.declaration_settings import ParameterSettings
from controller.program import parameters as module
from controller.program.commands import Commands
from controller.program.parameters import DeclaredParameters
from metrics.errors import PlantRefusedError, PlantUnavailableError
from metrics.parameters import Parameters

pytestmark = pytest.mark.skipif(os.name != "posix", reason="commands need POSIX")

CONTENT = b"# caf\xe9\r\n[pool]\r\nsize=4  # ours\r\nmax_size = 9\r\n"
LOG_RELOAD = "open('reloads', 'a').write(open('app.conf', errors='replace').read().split('size=')[1].split()[0] + ' ')"


def python(code, *arguments):
    return [sys.executable, "-S", "-c", f"import os, sys, time; {code}", *arguments]


def declared(directory, **tables):
    settings = {
        name: ParameterSettings.model_validate({"min": 1, "max": 99, **table}) for name, table in tables.items()
    }
    return DeclaredParameters(settings, Commands(str(directory)), None)


def in_file(directory, reload=LOG_RELOAD, **more):
    if not (file := directory / "app.conf").exists():
        file.write_bytes(CONTENT)
    setter = {"file": str(file), "line": "size = {value}", "reload": python(reload), **more}
    return declared(directory, size={"set": setter})


def write(parameters, *, trial, **values):
    parameters.parameters()
    parameters.apply(Parameters.of(values), key="key", epoch=1, trial=trial)


def test_a_file_keeps_all_but_the_value(tmp_path):
    """So do its mode and a link to it, and an unchanged value causes no reload."""
    (tmp_path / "real.conf").write_bytes(CONTENT)
    (tmp_path / "real.conf").chmod(0o664)
    (tmp_path / "app.conf").symlink_to("real.conf")
    parameters = in_file(tmp_path)
    for _ in range(2):
        write(parameters, trial=True, size=12)
    assert (tmp_path / "real.conf").read_bytes() == CONTENT.replace(b"=4", b"=12")
    assert stat.S_IMODE((tmp_path / "real.conf").stat().st_mode) == 0o664
    assert sorted(path.name for path in tmp_path.iterdir()) == ["app.conf", "real.conf", "reloads"]
    assert (tmp_path / "reloads").read_text() == "12 "


@pytest.mark.parametrize(
    ("failure", "message"),
    [("sys.exit('too large')", 'has ended with 1, and has printed "too large"'), ("time.sleep(60)", "was stopped")],
)
def test_a_failed_reload_of_a_step_restores_the_file(tmp_path, failure, message):
    parameters = in_file(tmp_path, f"{LOG_RELOAD}; b'=12' in open('app.conf', 'rb').read() and {failure}", timeout_s=3)
    with pytest.raises(PlantRefusedError, match=message):
        write(parameters, trial=True, size=12)
    assert (tmp_path / "app.conf").read_bytes() == CONTENT
    assert ((tmp_path / "reloads").read_text(), parameters.parameters()) == ("12 4 ", {"size": 4})


def test_a_rollback_counts_only_once_its_reload_has_worked(tmp_path):
    """The file has the last good value meanwhile, for a restart. Another process sees that the reload is due."""
    write(in_file(tmp_path), trial=True, size=12)
    with pytest.raises(PlantRefusedError):
        write(in_file(tmp_path, "sys.exit(1)"), trial=False, size=4)
    assert (tmp_path / "app.conf").read_bytes() == CONTENT
    parameters = in_file(tmp_path)
    assert parameters.parameters() == {"size": 12}
    write(parameters, trial=False, size=4)
    assert ((tmp_path / "reloads").read_text(), parameters.parameters()) == ("12 4 ", {"size": 4})


def test_a_missing_file_says_what_to_write(tmp_path):
    parameters = declared(tmp_path, size={"set": {"file": str(tmp_path / "app.conf"), "line": "size = {value}"}})
    with pytest.raises(PlantUnavailableError, match=r'does not exist: write the line "size = \{value}"'):
        parameters.parameters()


def test_a_command_gets_one_argument_and_no_secret(tmp_path, monkeypatch):
    monkeypatch.setenv("IACE_TOKEN", "secret")
    monkeypatch.setenv("REDISCLI_AUTH", "its own")
    code = "print(sys.argv[1:], input(), os.getenv('IACE_TOKEN'), os.getenv('REDISCLI_AUTH'), file=open('seen', 'w'))"
    setter = {"command": python(code, "a b; {value} $HOME"), "input": "set {value}"}
    table = {"min": "1MB", "max": "1GB", "set": setter, "get": {"command": python("print('maxmemory\\n1048576')")}}
    write(declared(tmp_path, size=table), trial=True, size=2**27)
    assert (tmp_path / "seen").read_text() == "['a b; 128MB $HOME'] set 128MB None its own\n"


@pytest.mark.parametrize(
    ("output", "line"),
    [("size = 7", None), ('"7"\r\n', None), ("size:7", None), ("Min: 1\nSize:  7\nMax: 9", "Size: {value}")],
)
def test_the_value_is_found_in_the_usual_outputs(tmp_path, output, line):
    getter = {"command": python("print(sys.argv[1])", output), "line": line}
    assert declared(tmp_path, size={"set": {"command": ["unused"]}, "get": getter}).parameters() == {"size": 7}


def test_a_reading_that_hangs_or_fails_costs_the_others_nothing(tmp_path):
    getters = {"good": "print(7)", "hangs": "print('wait', flush=True); time.sleep(60)", "fails": "print('ERR no')"}
    tables = {name: {"get": {"command": python(code), "timeout_s": 3}} for name, code in getters.items()}
    parameters = declared(tmp_path, **tables)
    started_s = time.monotonic()
    assert parameters.parameters() == {"good": 7}
    assert time.monotonic() - started_s < 30
    assert 'stopped after 3 s, and has printed "wait"' in parameters.problems["hangs"]
    assert '"ERR no"' in parameters.problems["fails"]


def test_an_error_with_exit_code_0_is_reported_once_the_value_has_not_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "SHOWN_WITHIN_S", 0.0)
    table = {"set": {"command": python("print('ERR unknown')", "{value}")}, "get": {"command": python("print(7)")}}
    parameters = declared(tmp_path, size=table)
    write(parameters, trial=True, size=9)
    assert parameters.parameters() == {"size": 7}
    assert parameters.problems["size"].endswith('for 9 has ended with 0, and has printed "ERR unknown"')
