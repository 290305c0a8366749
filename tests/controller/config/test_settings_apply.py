"""Settings that delete data or limit actions have their effect, from the configuration file on."""

import os
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from controller.cli import main
from controller.config.changes import changed, fixed
from controller.config.loader import load
from controller.config.pace import paced
from controller.config.policies import governor_settings, healing_policy
from controller.loop.daemon import scheduled_jobs
from controller.loop.phases.session import warm_up
from controller.runtime.data_dir import JOURNAL, new_run, run_numbers, settle_run
from state.nodes.repair_policy.policy import ProbePolicy

DAY_S = 86_400
MIB = 2**20


@pytest.mark.parametrize(
    ("setting", "kept"),
    [
        ("", [2, 3, 4]),
        ("keep_runs_days = 50", [1, 2, 3, 4]),
        ("keep_runs_days = 10", [3, 4]),
        ("keep_runs_mib = 2", [3, 4]),
        ("keep_runs_days = 0.1\nkeep_runs_mib = 1", [4]),
    ],
)
def test_a_run_deletes_the_earlier_ones_beyond_the_limits(tmp_path, monkeypatch, setting, kept):
    """Four earlier runs have 1 MiB each, and the latest of them stays in any case."""
    monkeypatch.chdir(tmp_path)
    data_dir = tmp_path / "data"
    for age_days in (40, 20, 5, 1):
        number, directory = new_run(data_dir)
        (directory / JOURNAL).write_bytes(bytes(MIB))
        settle_run(data_dir, number)
        written_at = time.time() - age_days * DAY_S
        os.utime(directory / JOURNAL, (written_at, written_at))
    (tmp_path / "iace.toml").write_text(f"[store]\n{setting}\n[schedule]\ndeadline_s = 0.001\n", encoding="utf-8")
    main(["run", "--data-dir", "data", "--nodes", "5"])
    assert run_numbers(data_dir) == [*kept, 5]


@pytest.mark.parametrize(
    ("setting", "field"),
    [
        ("alpha_step", "slow_step"),
        ("alpha_every_s", "slow_every_s"),
        ("holdoff_model_s", "holdoff_model_s"),
        ("supply_tolerance", "supply_tolerance"),
        ("early_gain", "early_gain"),
        ("improve_every_s", "improve_every_s"),
        ("improve_gain", "improve_gain"),
    ],
)
def test_a_setting_of_healing_reaches_the_policy_of_a_cluster(setting, field):
    """Some have another name there."""
    assert getattr(healing_policy(load(None, {"healing": {setting: 0.25}}, {})), field) == 0.25


def test_a_service_overrides_the_limits_of_repairs_and_its_probe():
    """Other services keep the common ones."""
    settings = {
        "plant": {"kind": "fleet"},
        "fleet": {"actuator": {"kind": "haproxy", "sockets": ["/none"], "backends": "all"}},
        "repair": {"command": ["/bin/true"], "server_per_hour": 2},
        "services": {"shop": {"repair": {"server_per_hour": 1, "probe_protocol": "tcp"}}},
    }
    policy_of = governor_settings(load(None, settings, {}), dry_run=False, daemon=True, repairs=True).own_isolation
    policies = {service: policy_of(service, 6) for service in ("shop", "api")}
    assert {service: policy.repair.server_per_hour for service, policy in policies.items()} == {"shop": 1, "api": 2}
    assert {service: policy.probe for service, policy in policies.items()} == {
        "shop": ProbePolicy(protocol="tcp"),
        "api": ProbePolicy(),
    }


@pytest.mark.parametrize(
    ("table", "needs_restart"),
    [({"min": 1, "max": 9}, []), ({"choices": [1, 2]}, ["parameters.threads.choices"])],
)
def test_a_reload_adds_and_removes_a_parameter_of_an_adapter(table, needs_restart):
    """Only the way to read or write it needs a restart."""
    settings = {
        "plant": {"kind": "http", "url": "http://127.0.0.1:9"},
        "kpi": {"wait_ms": {"side": "at_most", "healthy": 5}},
        "parameters": {"pool": {"min": 2, "max": 80}},
    }
    fewer = load(None, settings, {})
    more = load(None, settings | {"parameters": settings["parameters"] | {"threads": table}}, {})
    for paths in (changed(fewer, more), changed(more, fewer)):
        assert paths
        assert list(filter(fixed, paths)) == needs_restart


def test_phase_one_waits_no_longer_than_its_warm_up():
    """A plant that recovers gets all of that time."""
    session = SimpleNamespace(config=load(None, {"schedule": {"warmup_ticks": 7}}, {}), recovering=True)
    tick = Mock()
    tick.assessment.kpis = {}
    tick.assessment.unpublished = ()
    waiting = warm_up(session, [tick], [])
    next(waiting)
    for _ in range(5):
        waiting.send(tick)
    with pytest.raises(StopIteration):
        waiting.send(tick)


def test_housekeeping_runs_at_its_interval():
    """It is a job of its own."""
    options = SimpleNamespace(config=load(None, {"schedule": {"housekeeping_s": 7}}, {}))
    assert {job.name: job.interval_s for job in scheduled_jobs(Mock(), options, Mock())}["housekeeping"] == 7


@pytest.mark.parametrize(("schedule", "settle_max"), [({}, 12), ({"settle_max": 40}, 40)])
def test_a_scraped_program_settles_for_as_long_as_it_takes_to_respond(schedule, settle_max):
    """Defaults in ticks shrink with scrapes every 15 s, and a value that is set stays."""

    def with_response(responds_in_s):
        settings = {
            "plant": {"kind": "http", "url": "http://127.0.0.1:9"},
            "kpi": {"wait_ms": {"side": "at_most", "healthy": 5}},
            "parameters": {"pool": {"min": 2, "max": 80, "responds_in_s": responds_in_s}},
            "schedule": schedule,
        }
        return paced(load(None, settings, {}), 15.0, {})

    slow = with_response(300)
    assert slow.healing.settle_ticks - with_response(0).healing.settle_ticks == 20
    assert slow.schedule.settle_max == settle_max


def test_a_hint_for_a_recording_that_makes_no_sense_names_its_setting(tmp_path, monkeypatch, capsys):
    """The values are those of `--as`."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "past.csv").write_text("time,server,errors\n0,web1,0\n", encoding="utf-8")
    plant = '[plant]\nkind = "replay"\nrecording = "past.csv"\nrecording_as = ["colour=red"]\n'
    (tmp_path / "iace.toml").write_text(plant, encoding="utf-8")
    assert main(["run"]) == 78
    assert "plant.recording_as" in capsys.readouterr().err
