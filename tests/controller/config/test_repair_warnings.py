"""`iace config check` names the repairs that cannot run, and the secrets that repair programs inherit."""

import pytest

from controller.cli import main

ERRORS = """
[plant]
kind = "fleet"
url = "http://127.0.0.1:1"
[fleet.signals.errors]
bad = "errors_total"
of = "requests_total"
"""
HAPROXY = '[fleet.actuator]\nkind = "haproxy"\nbackend = "shop"\nsockets = ["lb.sock"]\n'
WITHOUT_TIMES = HAPROXY + "counters = false\n"
OF_HOST = 'command = ["true", "{{host}}"]\n'


@pytest.fixture
def warnings(tmp_path, monkeypatch, capsys):
    """Call it with settings for the warnings of the check, which change neither its output nor its exit code."""

    def check(settings):
        monkeypatch.chdir(tmp_path)
        (tmp_path / "iace.toml").write_text(ERRORS + settings)
        assert main(["config", "check"]) == 0
        output = capsys.readouterr()
        assert output.out == "the configuration is valid\n"
        return output.err

    return check


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (f"{HAPROXY}[repair]\n{OF_HOST}", []),
        (f"[repair]\n{OF_HOST}", ["no balancer"]),
        (f'{HAPROXY}[repair]\n{OF_HOST}further_commands = [["./reboot"]]', ["./reboot cannot run"]),
        (f'{WITHOUT_TIMES}[repair]\ncommand = ["true"]', ["keeps some"]),
        (f"{WITHOUT_TIMES}[repair]\n{OF_HOST}", ["keeps some", "one in six"]),
        (f"{WITHOUT_TIMES}[services.shop.repair]\n{OF_HOST}", ["[services.shop.repair]", "one in six"]),
    ],
)
def test_repairs_that_cannot_run_are_named(warnings, settings, expected):
    """Each warning begins with the table of its program."""
    lines = [line for line in warnings(settings).splitlines() if line.startswith("warning: [")]
    for words, line in zip(expected, lines, strict=True):
        assert words in line


def test_inherited_secrets_are_named_without_their_values(warnings, monkeypatch):
    """IACE's own are withheld, and one in `pass_variables` is meant to be inherited."""
    for name in ("CONSUL_HTTP_TOKEN", "DATABASE_URL", "IACE_TOKEN", "DEPLOY_KEY"):
        monkeypatch.setenv(name, "postgres://shop:made-up@db")
    assert warnings(HAPROXY) == ""
    text = warnings(f'{HAPROXY}[repair]\n{OF_HOST}pass_variables = ["DEPLOY_KEY"]')
    words = ("CONSUL_HTTP_TOKEN", "DATABASE_URL", "IACE_TOKEN", "DEPLOY_KEY", "made-up")
    assert [word for word in words if word in text] == ["CONSUL_HTTP_TOKEN", "DATABASE_URL"]
