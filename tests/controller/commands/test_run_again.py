"""The command that a proposal gives for another such run."""

import shlex

import pytest

from controller.cli import _parser
from controller.commands.plant_options import overrides
from controller.commands.run import _again
from controller.config.loader import fingerprint, load


@pytest.mark.parametrize(
    "arguments",
    [
        "--seed 7 --nodes 20 --clusters 2 --ticks 50",
        "--plant http --url http://127.0.0.1:8600 --interval 0.2 --allow-probes --allow-fault-injection --take-over",
        "--scenario=cluster-fault --deadline 30 --dry-run --report here --data-dir there -v --format json",
        "--from 'my file.csv' --as node=host --as dates=day-first",
        "--haproxy /run/haproxy/a.sock --haproxy /run/haproxy/b.sock",
    ],
    ids=["embedded", "http", "directories", "replay", "haproxy"],
)
def test_it_repeats_the_run_that_proposed_it(arguments):
    """It has the same configuration and scenario, acts, and names no file that the run has left."""
    options = _parser().parse_args(["run", *shlex.split(arguments)])
    config = load(None, overrides(options), {})
    command = _again(options, config)
    repeated = _parser().parse_args(shlex.split(command)[1:])
    again = load(None, overrides(repeated), {})
    assert fingerprint(again) == fingerprint(config)
    assert (again.plant, repeated.scenario) == (config.plant, options.scenario)
    assert repeated.take_over is options.take_over
    assert not repeated.dry_run
    assert not {"here", "there"} & set(shlex.split(command.replace("=", " ")))
    assert _again(repeated, again) == command


def test_it_has_the_settings_of_variables():
    """A shell in which it is repeated may not have them."""
    options = _parser().parse_args(["run", "--nodes", "20"])
    config = load(None, overrides(options), {"IACE_PLANT__SEED": "7", "IACE_SCHEDULE__TICKS": "9"})
    assert _again(options, config).startswith("iace run --nodes 20 --seed 7 --ticks 9 ")


@pytest.mark.parametrize(
    ("selected", "backend", "backends"),
    [
        ("", None, ("all",)),
        ('kind = "haproxy"\nbackend = "shop"', "shop", ()),
        ('kind = "haproxy"\nsockets = ["/run/other.sock"]\nbackends = ["shop-*"]', None, ("shop-*",)),
        ('kind = "kubernetes"\nservice = "shop"', None, ("all",)),
    ],
)
def test_the_address_of_a_haproxy_keeps_the_configured_backends(tmp_path, selected, backend, backends):
    """`--haproxy` governs every backend, but never more than a configuration file selects."""
    (tmp_path / "iace.toml").write_text(f"[fleet.actuator]\n{selected}\n")
    options = _parser().parse_args(["govern", "--haproxy", "/run/a.sock"])
    actuator = load(tmp_path / "iace.toml", overrides(options), {}).fleet.actuator
    assert (actuator.kind, actuator.sockets) == ("haproxy", ("/run/a.sock",))
    assert (actuator.backend, actuator.backends) == (backend, backends)


def test_places_for_metrics_that_a_pipeline_leaves_empty_are_not_given():
    """A shipped pipeline passes "$PUSHGATEWAY_URL", which is empty where there is no Pushgateway."""
    options = _parser().parse_args(["run", "--pushgateway", "", "--textfile", ""])
    assert (options.pushgateway, options.textfile) == (None, None)
