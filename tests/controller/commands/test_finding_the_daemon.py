"""Every command that asks the daemon finds it, and its token, by `--data-dir`."""

import shutil
import socket

import fake_port
import pytest

from controller.cli import _parser
from controller.commands.client import client_of
from controller.commands.parser import commands_of
from controller.config.settings import ApiSettings
from controller.views.api.client import DEFAULT_URL, ApiUnreachableError
from controller.views.api.server import ApiServer
from controller.views.api.tokens import OWNER_FILE

ELSEWHERE = "http://127.0.0.1:9"  # never asked


def commands_with_api(parser, words=()):
    """The shortest command line of each command that has `--api`."""
    for name, _, command in commands_of(parser):
        yield from commands_with_api(command, (*words, name))
        flags = {flag: action for action in command._actions for flag in action.option_strings}
        if "--api" in flags:
            values = ["x=1" for action in command._actions if not action.option_strings and action.nargs in (None, "+")]
            values += ["--for", "1m"] if "--for" in flags else []
            values += ["--reason", "a test"] if "--reason" in flags and flags["--reason"].required else []
            yield [*words, name, *values]


@pytest.fixture
def server(tmp_path, monkeypatch):
    """An API at a free port, with its data in `tmp_path`."""
    for name in ("IACE_API", "IACE_API__PORT", "IACE_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    server = ApiServer(fake_port.FakePort(tmp_path), ApiSettings(rate_per_s=1e6, burst=1e6), tmp_path)
    server.start(0)
    yield server
    server.stop()


def test_every_command_finds_the_daemon_and_its_token(server, tmp_path):
    """It also does if the daemon knows the directory by another path, as in a container."""
    mounted = tmp_path / "mounted"
    mounted.mkdir()
    shutil.move(tmp_path / OWNER_FILE, mounted)
    parser = _parser()
    commands = list(commands_with_api(parser))
    assert {"status", "restore", "report", "proposals", "doctor", "mcp"} <= {words[0] for words in commands}
    for words in commands:
        client = client_of(parser.parse_args([*words, "--data-dir", str(mounted)]))
        assert client.url == server.url, words
        assert client.get("api", "tokens")["tokens"] == [], words  # only operators may ask


@pytest.mark.usefixtures("server")
def test_an_address_that_is_given_comes_first(tmp_path, monkeypatch):
    """`--api` and the environment override the directory; without a daemon there, the default counts."""

    def url(*flags):
        return client_of(_parser().parse_args(["restore", "web1", *map(str, flags)])).url

    assert url("--data-dir", tmp_path / "empty") == DEFAULT_URL
    assert url("--data-dir", tmp_path, "--api", ELSEWHERE) == ELSEWHERE
    monkeypatch.setenv("IACE_API__PORT", "9")
    assert url("--data-dir", tmp_path) == ELSEWHERE
    monkeypatch.setenv("IACE_API__PORT", "0")
    monkeypatch.setenv("IACE_API", ELSEWHERE)
    assert url("--data-dir", tmp_path) == ELSEWHERE


@pytest.mark.parametrize("place", ["variable", "iace.toml", "other.toml"])
def test_the_port_0_never_leads_to_the_default_address(server, tmp_path, monkeypatch, place):
    """The daemon's own note of its port counts, and without one nothing is asked."""
    monkeypatch.chdir(tmp_path)
    if place == "variable":
        monkeypatch.setenv("IACE_API__PORT", "0")
    else:
        (tmp_path / place).write_text("[api]\nport = 0\n")
    options = _parser().parse_args(["doctor", *(["--config", place] if place == "other.toml" else [])])
    with monkeypatch.context() as patch:
        patch.setattr(socket, "socket", lambda *_: pytest.fail("a connection was attempted"))
        with pytest.raises(ApiUnreachableError, match="no daemon has noted its port"):
            client_of(options).get("livez")
    (tmp_path / ".iace").mkdir()
    shutil.copy(tmp_path / OWNER_FILE, tmp_path / ".iace")
    assert client_of(options).url == server.url
