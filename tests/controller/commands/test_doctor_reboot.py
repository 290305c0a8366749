"""`iace doctor` says when nothing would readmit drained servers after a reboot."""

from types import SimpleNamespace

import pytest

from controller.commands.doctor import run_check
from controller.config import loader
from controller.fleet.doctor import reboot_check
from testbed.real.haproxy_server import HAProxyServer

PROGRAM = {"kind": "command", "command": ["/none"]}


@pytest.fixture(autouse=True)
def units(tmp_path, monkeypatch):
    """The folder of a systemd without any enabled unit."""
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setattr(reboot_check, "UNITS", tmp_path / "units")
    (tmp_path / "units" / "timers.target.wants").mkdir(parents=True)
    return tmp_path / "units"


def has_advice(actuator):
    config = loader.load(
        None, {"plant": {"kind": "fleet"}, "fleet": {"actuator": actuator, "log": {"sources": ["/none"]}}}, {}
    )
    doctor = SimpleNamespace(config=config, balancer=config.fleet.actuator.balancer, options=SimpleNamespace(skip=()))
    result = run_check(doctor, "fleet.reboot")
    assert result["standing"] == "ok", result
    return "iace release" in result["mend"]


def test_a_unit_counts_once_it_is_enabled(units):
    """One that is only installed does not start."""
    (units / "iace-release.timer").touch()
    assert has_advice(PROGRAM)
    (units / "timers.target.wants" / "iace-release.timer").symlink_to(units / "iace-release.timer")
    assert not has_advice(PROGRAM)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("keep_state", "is_local", "needs_unit"), [(False, True, False), (True, True, True), (False, False, True)]
)
def test_a_haproxy_on_this_machine_forgets_drains_without_a_state_file(tmp_path, keep_state, is_local, needs_unit):
    """One behind a TCP socket may run elsewhere."""
    with HAProxyServer(tmp_path / "h", {"shop": {"s1": "127.0.0.1:1"}}, keep_state=keep_state) as haproxy:
        sockets = [haproxy.socket if is_local else haproxy.tcp]
        assert has_advice({"kind": "haproxy", "sockets": sockets, "backend": "shop"}) == needs_unit
