"""The path of docs/balancers/nginx.md, with a real nginx."""

import json
import os
import re
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from testbed.real.fleet_servers import SLOW
from testbed.real.nginx_fleet import NginxFleet
from testbed.real.waiting import until
from testbed.repository import ROOT

pytestmark = [pytest.mark.process, pytest.mark.xdist_group("punctual")]


def test_a_slow_server_is_drained_and_returns_after_a_crash(tmp_path):
    """Doctor prints the lines of the page, their log suffices, and after `kill -9` the file is as it was."""
    with ExitStack() as running:
        fleet = NginxFleet(tmp_path, running, build="debian", servers=6, rate=60, seconds=600)
        nginx, before = fleet.nginx, fleet.nginx.upstreams.read_text()
        nginx.edit(r"access\.log timed", "access.log", nginx.config)
        nginx.reload()
        page = (ROOT / "docs" / "balancers" / "nginx.md").read_text(encoding="utf-8")
        lines = re.findall(r"```nginx\n(.*?)```", page, re.DOTALL)[0].replace("/var/log/nginx", str(nginx.directory))
        doctor = fleet.iace("doctor", "--skip", "api")
        assert doctor.returncode == 1
        assert all(line in doctor.stdout for line in lines.splitlines()), doctor.stdout
        nginx.edit("  include", f"{lines}  include", nginx.config)
        nginx.reload()
        doctor = fleet.iace("doctor", "--skip", "api", "--format", "json")
        assert doctor.returncode == 0, json.loads(doctor.stdout)

        iace = fleet.govern(settings={"isolation.ttl_s": 15})
        fleet.suffer("s3", SLOW)
        assert until(fleet.drained, iace.output) == ["s3"]
        controller = Path(f"/proc/{iace.pid}/task/{iace.pid}/children").read_text()
        os.kill(int(controller), signal.SIGKILL)
        until(lambda: nginx.upstreams.read_text() == before)


@pytest.mark.proof
def test_the_configuration_of_the_page_repairs_a_slow_server(tmp_path):
    """The page's `iace.toml` needs no flag, and a program gets the placeholders that docs/repair.md lists for nginx."""
    with ExitStack() as running:
        fleet = NginxFleet(tmp_path, running, build="debian", servers=6, rate=60, seconds=600)
        page = (ROOT / "docs" / "balancers" / "nginx.md").read_text(encoding="utf-8")
        (settings,) = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
        called = tmp_path / "called"
        program = [
            sys.executable,
            "-c",
            "import sys; open(sys.argv[1], 'w').write(' '.join(sys.argv[2:]))",
            str(called),
        ]
        command = json.dumps([*program, "{{name}}", "{{service}}", "{{server}}", "{{host}}:{{port}}"])
        (tmp_path / "iace").mkdir()
        settings = settings.replace("/etc/nginx/nginx.conf", str(fleet.nginx.config))
        (tmp_path / "iace" / "iace.toml").write_text(f"{settings}[repair]\ncommand = {command}\n")
        fleet.flags = []

        iace = fleet.govern()
        fleet.suffer("s3", SLOW)
        address = fleet.addresses["s3"]
        words = until(lambda: called.exists() and called.read_text().split(), iace.output)
        assert words == [f"shop/{address}", "shop", address, address]
