"""The marks of settings, the reference that they order, and what `iace config show` prints for a fleet."""

import re
import tomllib

import pytest

from controller.cli import main
from controller.config import reference
from controller.config.loader import effective, load, values
from controller.config.marks import COMMON, ONLY_FOR, System, mark, system_of
from controller.config.settings import Config

FLEET = (
    '[plant]\nkind = "fleet"\n[fleet.actuator]\nkind = "haproxy"\nbackend = "web"\nsockets = ["/nowhere/admin.sock"]\n'
)
PAGE = reference.reference()
PARTS = dict(zip(System, PAGE.split("\n## For ")[1:], strict=True))


def rows(text):
    """The settings in the tables of a text, each with its second cell."""
    return re.findall(r"^\| `(\w+\.[\w.]+)` \| ([^|]+) \|", text, re.MULTILINE)


def test_marks_name_only_settings_that_exist():
    """A setting that is renamed does not lose its mark unnoticed."""
    existing = {path for path, _ in rows(PAGE)} | set(Config.model_fields)
    assert {*COMMON, *(path for paths in ONLY_FOR.values() for path in paths)} <= existing


def test_the_reference_keeps_the_kinds_apart():
    """It begins with the common settings, and then has every setting once, with its mark, in its part."""
    assert [path for path, _ in rows(PAGE)[: len(COMMON)]] == list(COMMON)
    for system, part in PARTS.items():
        assert [path for path, cell in rows(part) if system_of(path) is not system or cell != mark(path)] == []
    listed = [path for part in PARTS.values() for path, _ in rows(part)]
    assert len(listed) == len(set(listed))
    tables = values(Config())
    plain = {f"{name}.{key}" for name in tables for key, value in tables[name].items() if not isinstance(value, dict)}
    assert plain <= set(listed)
    assert {path.partition(".")[0] for path in listed} == set(tables) - {"kpi"}


@pytest.mark.parametrize(("own", "shown"), [("", None), ("[healing]\nstep = 1.5\n", {"step": 1.5})])
def test_a_fleet_shows_only_the_qecs_settings_that_are_set(tmp_path, capsys, own, shown):
    """The text gives the same values when it is read again, and `--all` leaves nothing out."""
    file, again = tmp_path / "iace.toml", tmp_path / "again.toml"
    file.write_text(FLEET + own)
    assert main(["config", "show", "--config", str(file)]) == 0
    again.write_text(capsys.readouterr().out)
    tables = tomllib.loads(again.read_text())
    assert tables.get("healing") == shown
    assert set(tables["gravity"]) == {"critical"}
    assert values(load(again)) == values(load(file))

    assert main(["config", "show", "--all", "--config", str(file)]) == 0
    assert set(tomllib.loads(capsys.readouterr().out)["healing"]) == set(values(Config())["healing"])


def test_a_cluster_shows_every_setting():
    """Nothing is left out for the other kinds of plant."""
    assert effective(Config()) == effective(Config(), complete=True)


@pytest.mark.parametrize("complete", [False, True])
@pytest.mark.parametrize("own", ["", "[isolation]\nquorum = 1\n", "[isolation]\nquorum = 3\nfraction_max = 0.3\n"])
def test_shown_settings_still_fit_small_services(tmp_path, own, complete):
    """Defaults that IACE fits to the system stay unset when the text is read again, and set values stay set."""
    file, again = tmp_path / "iace.toml", tmp_path / "again.toml"
    file.write_text(FLEET + own)
    config = load(file)
    again.write_text(effective(config, complete=complete))
    reloaded = load(again)
    for servers in range(1, 8):
        assert reloaded.isolation_of("web", servers).model_dump() == config.isolation_of("web", servers).model_dump()
    assert "deadline_s" not in reloaded.schedule.model_fields_set
    assert "# evidence_nodes_min = 5  # not set" in again.read_text()
