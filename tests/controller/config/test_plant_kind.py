"""Settings of a real system never lead to a verdict on the simulated cluster without a word."""

import pytest

from controller.cli import main

BALANCER = '[fleet.actuator]\nkind = "haproxy"\nsockets = ["{folder}/none.sock"]\nbackends = "all"\n'
SIGNALS = '[fleet.signals.errors]\nbad = "errors_total"\nof = "requests_total"\n'


@pytest.fixture
def iace(tmp_path, monkeypatch, capsys):
    """Call it with the text of iace.toml and a command, for the exit code and the output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("IACE_API", "http://127.0.0.1:1")

    def call(settings, command):
        (tmp_path / "iace.toml").write_text(settings.format(folder=tmp_path))
        return main(command.split()), " ".join("".join(capsys.readouterr()).split())

    return call


@pytest.mark.parametrize(
    ("settings", "kind"),
    [
        (BALANCER, "fleet"),
        (SIGNALS, "fleet"),
        ('[plant]\nurl = "http://127.0.0.1:1"\n', "http"),
        ('[plant]\nrecording = "six.csv"\n', "replay"),
    ],
)
def test_a_real_system_needs_its_kind(iace, settings, kind):
    """The message has the line to add."""
    code, output = iace(settings, "config check")
    assert code == 78
    assert f'Below [plant], add kind = "{kind}"' in output


@pytest.mark.parametrize("command", ["run --dry-run", "govern --dry-run", "doctor"])
def test_no_command_judges_the_simulated_cluster_instead(iace, command):
    """They refuse the configuration before they start."""
    assert iace(BALANCER, command)[0] == 78


@pytest.mark.parametrize("settings", [f'[plant]\nkind = "embedded"\n{BALANCER}', "[fleet]\nbad_min = 7\n"])
def test_a_chosen_simulation_and_mere_tuning_are_valid(iace, settings):
    """Tuning may be meant for a balancer that a flag names."""
    assert iace(settings, "config check")[0] == 0
