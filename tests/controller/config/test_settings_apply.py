"""Settings that delete data or limit actions have their effect, from the configuration file on."""

import os
import time

import pytest

from controller.cli import main
from controller.config.changes import changed, fixed
from controller.config.loader import load
from controller.config.policies import governor_settings, healing_policy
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
