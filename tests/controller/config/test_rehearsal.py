"""A rehearsal takes the limits of production, but neither its modes nor its outputs."""

import pytest

from controller.config.loader import Source

PRODUCTION = """
mode = "approve"
[isolation]
fraction_max = 0.2
[services."*"]
mode = "observe"
[parameters.lambda1]
mode = "observe"
[repair]
command = ["/bin/true"]
[notify]
url = "http://127.0.0.1:1/hook"
"""
REAL = 'kind = "http"\nurl = "http://127.0.0.1:1"'


@pytest.mark.parametrize(
    ("plant", "flags", "is_rehearsal"),
    [
        (REAL, {"kind": "embedded"}, True),
        ("", {"kind": "embedded"}, True),
        (REAL, {"kind": "replay", "recording": "recorded.csv"}, True),
        (REAL, {}, False),
        ("", {"kind": "http", "url": "http://127.0.0.1:1"}, False),
        ("", {}, False),
        ('kind = "embedded"', {"kind": "embedded"}, False),
    ],
)
def test_only_a_rehearsal_leaves_out_production(tmp_path, plant, flags, is_rehearsal):
    """That holds for the file and for variables."""
    (tmp_path / "iace.toml").write_text(f"[plant]\n{plant}{PRODUCTION}")
    variables = {"IACE_INFLUXDB__URL": "http://127.0.0.1:1"}
    config = Source(tmp_path / "iace.toml", {"plant": flags}, variables, governs=True).load()
    is_taken = {
        "modes": config.plant.mode == "approve" or config.mode_of("shop") != "act",
        "mode of a parameter": config.parameters["lambda1"].mode is not None,
        "repair": bool(config.repair.command),
        "notify": config.notify.is_configured,
        "influxdb": config.influxdb.url is not None,
    }
    assert is_taken == dict.fromkeys(is_taken, not is_rehearsal)
    assert config.isolation.fraction_max == 0.2


def test_the_settings_of_a_pair_can_be_rehearsed(tmp_path):
    """A simulated cluster cannot share a journal."""
    (tmp_path / "iace.toml").write_text(f'[plant]\n{REAL}\n[journal]\nurl = "postgresql://127.0.0.1:1/iace"\n')
    assert not Source(tmp_path / "iace.toml", {"plant": {"kind": "embedded"}}, {}, governs=True).load().journal.url
