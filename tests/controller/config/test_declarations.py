"""A bad declaration of a KPI or a parameter is refused with its line, and so is a setting that cannot apply."""

import re

import pytest

from controller.config import loader
from metrics.errors import ConfigInvalidError

CLUSTER = '[plant]\nkind = "http"\nurl = "http://cluster.invalid"\n'


@pytest.mark.parametrize(
    ("text", "line", "problem"),
    [
        ("[kpi.wait]\nhealthy = 3", 4, "set side"),
        ('[kpi.wait]\nside = "at_most"', 4, "set healthy"),
        ('[kpi.wait]\nhealthy = 3\nside = "below"', 6, "at_most"),
        ('[kpi.wait]\nside = "at_most"\nhealthy = 3\ncritical = 2', 4, "must not be below"),
        ('[kpi.tick]\nside = "at_most"\nhealthy = 3', 4, "uses this name"),
        ('[kpi.gas]\nunit = "ms"', 4, "knows the side"),
        ('[kpi.gas]\nside = "at_most"', 4, "set healthy"),
        ('[kpi.wait]\nside = "at_most"\nhealthy = 1e15', 4, "expected limits between"),
        ("[parameters.size]\nmin = 1", 4, "needs min and max"),
        ("[parameters.size]\nmin = 5\nmax = 5", 4, "must be below max"),
        ("[parameters.size]\nmin = 0.5\nmax = 5\nwhole = true", 4, "must be whole"),
        ('[parameters.size]\nmin = 1\nmax = 5\nmode = "off"', 7, "observe"),
        ('[parameters."pool size"]\nmin = 1\nmax = 5', 4, "expected a name"),
        ("[parameters.lambda1]\nmax = 2", 4, "within 0.01 to 1"),
    ],
)
def test_a_bad_declaration_is_refused_with_its_line(tmp_path, text, line, problem):
    file = tmp_path / "iace.toml"
    file.write_text(CLUSTER + text)
    with pytest.raises(ConfigInvalidError, match=re.escape(problem)) as refusal:
        loader.load(file)
    assert f"line {line})" in str(refusal.value)


def test_a_cluster_refuses_a_setting_for_servers(tmp_path):
    file = tmp_path / "iace.toml"
    file.write_text(CLUSTER + '[services.web]\nmode = "observe"')
    with pytest.raises(ConfigInvalidError, match="applies only to servers"):
        loader.load(file)
